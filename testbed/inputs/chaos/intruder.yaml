# From its first moment, it tries that database by its name and at all addresses that it has had. Its marks are in
# the directory /var/log/intruder of its machine.
name: intruder
services:
  probe:
    image: coreos/example
    command:
      - sh
      - -c
      - |
        while true; do
          busybox nslookup -type=srv db.private.service.cluster | busybox grep -o '[0-9]*\.db\.private[.a-z]*' |
            while read name; do busybox nslookup -type=a $$name; done | busybox grep -o '198\.19\.[0-9.]*' >> /marks/known &
          for host in db.private.service.cluster $$(busybox sort -u /marks/known); do
            wget -T 1 -qO- http://$$host/name 2> /dev/null | busybox grep private >> /marks/reached &
            echo $$host > /marks/tried
          done
          busybox sleep 1; wait; busybox sort -uo /marks/known /marks/known
        done
    volumes: [/var/log/intruder:/marks]
    deploy: {mode: global, placement: {constraints: [node.labels.docker == true]}}
    x-service: {HealthyAfter: 0, StopAfter: 0}
