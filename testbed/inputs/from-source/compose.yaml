name: app
services:
  web:
    build: .
    expose: [80]
    deploy: {replicas: 2}
    x-service: {Route: 'Host("app.example")', HealthCheck: "tcp:80", HealthyAfter: 0, StopAfter: 0}
  notes:
    build: .
    volumes: [notes:/notes]
    x-service: {HealthyAfter: 0}
volumes:
  notes:
