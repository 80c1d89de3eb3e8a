# Three services that must always have one version. With `BREAKS`, the last one exits.
name: trio
x-common: &common
  image: coreos/example
  tmpfs: "/version-${VERSION:-0}"
  stop_signal: SIGKILL
  deploy: {placement: {constraints: [node.labels.docker == true]}}
  x-service: {HealthyAfter: 2s, StopAfter: 0, StartGrace: 0}
services:
  api: *common
  worker: *common
  web: {<<: *common, depends_on: [api], restart: always, command: "sh -c '${BREAKS:+exit 1;} exec httpd -f -h /www'"}
