services:
  web:
    image: nginx
    restart: unless-stopped
    environment:
      RELEASE: ${RELEASE:-1}
    volumes:
      - html:/var/www/html:ro
      - ./nginx.conf:/etc/nginx/conf.d/default.conf:ro
    deploy:
      replicas: 2
      labels:
        traefik.http.routers.blog.rule: Host(`wordpress.example`)
        traefik.http.services.blog.loadbalancer.server.port: 80
    depends_on:
      - php

  php:
    image: wordpress
    restart: unless-stopped
    environment:
      WORDPRESS_DB_HOST: db
      WORDPRESS_DB_NAME: wordpress
      WORDPRESS_DB_USER: wordpress
      WORDPRESS_DB_PASSWORD: ${PASSWORD}
    volumes:
      - html:/var/www/html
    depends_on:
      migrate:
        condition: service_completed_successfully

  migrate:
    image: mariadb
    command: mariadb -h db -u wordpress wordpress -e 'CREATE TABLE IF NOT EXISTS visits (at DATE) ${MIGRATION:-}'
    environment:
      MYSQL_PWD: ${PASSWORD}
    depends_on:
      db:
        condition: service_healthy

  db:
    image: mariadb
    restart: unless-stopped
    environment:
      MARIADB_DATABASE: wordpress
      MARIADB_USER: wordpress
      MARIADB_PASSWORD: ${PASSWORD}
    volumes:
      - db:/var/lib/mysql
    healthcheck:
      test: mariadb -h 127.0.0.1 -u wordpress -p"$$MARIADB_PASSWORD" -e 'SELECT 1'
      interval: 30s
      timeout: 30s
      start_period: 15m

volumes:
  html:
  db:
