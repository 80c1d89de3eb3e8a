# The application of `cargo xtask try`. Its one image comes from the lab's registry, and has
# Debian's PostgreSQL and busybox.
name: guestbook

services:
  web:
    image: 10.99.0.1:5000/postgres
    command: httpd -f -v -p 8080 -h /www
    init: true
    volumes: [./www:/www:ro]
    # The image is also that of the database, and has its VOLUME.
    x-scratch: [/var/lib/postgresql/data]
    environment:
      TITLE: ${TITLE:-Guestbook}
      PGHOST: db
      PGUSER: guestbook
      PGPASSWORD: ${GUESTBOOK_PASSWORD}
      PGCONNECT_TIMEOUT: 20
    expose: [8080]
    depends_on: [db]
    deploy:
      replicas: 2
    x-service:
      Route: Host(`127.0.0.1`) || Host(`localhost`)
      HealthyAfter: 1s
      # Emulated machines pull and answer slowly, and each check starts a process.
      HealthyWithin: 20min
      HealthInterval: 15s
      HealthTimeout: 30s

  db:
    image: 10.99.0.1:5000/postgres
    environment:
      POSTGRES_DB: guestbook
      POSTGRES_USER: guestbook
      POSTGRES_PASSWORD: ${GUESTBOOK_PASSWORD}
    volumes: [db:/var/lib/postgresql/data]
    x-service:
      HealthCheck: tcp:5432
      HealthyAfter: 1s
      HealthyWithin: 20min
      HealthInterval: 15s
      HealthTimeout: 30s

volumes:
  db:
