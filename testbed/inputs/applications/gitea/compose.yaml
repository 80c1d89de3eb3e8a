x-gitea: &gitea
  GITEA__database__DB_TYPE: postgres
  GITEA__database__HOST: db:5432
  GITEA__database__NAME: gitea
  GITEA__database__USER: gitea
  GITEA__database__PASSWD: ${PASSWORD:?set it in .env}
  GITEA__security__INSTALL_LOCK: "true"
  GITEA__server__ROOT_URL: https://gitea.example/
  GITEA__server__DISABLE_SSH: "true"

services:
  web:
    image: gitea/gitea
    restart: always
    environment:
      <<: *gitea
      RELEASE: ${RELEASE:-1}
    volumes:
      - files:/data
    labels:
      - traefik.http.routers.gitea.rule=Host(`gitea.example`)
      - traefik.http.services.gitea.loadbalancer.server.port=3000
    x-service:
      HealthyWithin: 20min
    depends_on:
      migrate:
        condition: service_completed_successfully

  migrate:
    image: gitea/gitea
    command: gitea migrate ${MIGRATION:-}
    environment: *gitea
    depends_on:
      db:
        condition: service_healthy

  db:
    image: postgres
    restart: always
    environment:
      POSTGRES_USER: gitea
      POSTGRES_PASSWORD: ${PASSWORD}
      POSTGRES_DB: gitea
    volumes:
      - db:/var/lib/postgresql/data
    healthcheck:
      test: ["CMD", "pg_isready", "-U", "gitea"]
      interval: 30s
      timeout: 30s
      start_period: 15m

volumes:
  files:
  db:
