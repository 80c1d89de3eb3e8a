# A stack whose variables stage incidents.
name: shop
x-app: &app
  image: coreos/example
  entrypoint: [sh, -c]
  restart: always
  x-service: {HealthyAfter: 1s}
services:
  # It answers this many of five requests with 500.
  web:
    <<: *app
    command:
      - |
        mkdir -p /site/cgi-bin; cd /site
        echo '#!/bin/sh
        [ $$((RANDOM % 5)) -ge $$FAILURES ] || echo "Status: 500 Internal Server Error"
        printf "Content-Type: text/plain\n\nshop\n"' > cgi-bin/index.cgi
        chmod +x cgi-bin/index.cgi; exec httpd -f
    environment: {FAILURES: "${FAILURES:-0}"}
    expose: [80]
    deploy: {replicas: 2}
    x-service: {Route: 'Host(`lab`)', HealthyAfter: 5s, AllowErrors: "${ALLOW:-false}"}
  # It takes this many KB more each second.
  search:
    <<: *app
    command: ['while sleep 1; do head -c $${LEAK}000 /dev/zero; done | tr -c x x | sort']
    environment: {LEAK: "${LEAK:-0}"}
  # It crashes after so many seconds.
  mailer:
    <<: *app
    command: ['echo started; sleep $$LIFE; echo "panic: the queue has a message without a sender"; exit 2']
    environment: {LIFE: "${LIFE:-999999}"}
  # It logs ten lines a second.
  orders:
    <<: *app
    command: ['while sleep 0.1; do n=$$((n + 1)); echo "order $$n is saved"; done']
