# The database of a stack. It moves with each drain and each lost worker, so its addresses are used again.
name: private
services:
  db:
    image: coreos/example
    command: sh -c 'echo private > /www/name; exec httpd -f -h /www'
    deploy: {replicas: 2, placement: {constraints: [node.labels.docker == true]}}
    x-service: {HealthyAfter: 0, StopAfter: 0, Port: 80}
  client:
    image: coreos/example
    command: sh -c 'until wget -T 2 -qO- http://db/name; do busybox sleep 1; done; exec httpd -f -h /www'
    deploy: {placement: {constraints: [node.labels.docker == true]}}
    x-service: {HealthyAfter: 0, StopAfter: 0, HealthCheck: "tcp:80"}
