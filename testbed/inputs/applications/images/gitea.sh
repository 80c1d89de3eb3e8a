#!/bin/sh -e
# GITEA__section__KEY=value is a line of the configuration.
mkdir -p /data/conf
if [ ! -e /data/conf/app.ini ]; then
    env | sed -n 's/^GITEA__\([a-z]*\)__/[\1]\n/p' > /data/conf/app.ini
fi
[ $# != 0 ] || set -- gitea web
exec "$@"
