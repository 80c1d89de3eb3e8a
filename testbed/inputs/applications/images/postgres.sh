#!/bin/sh -e
[ $# = 0 ] || exec "$@"
export PGDATA=/var/lib/postgresql/data
if [ ! -s $PGDATA/PG_VERSION ]; then
    echo "$POSTGRES_PASSWORD" > /tmp/password
    initdb --username "$POSTGRES_USER" --pwfile /tmp/password --auth-local trust --auth-host md5 --encoding UTF8
    echo 'host all all all md5' >> $PGDATA/pg_hba.conf
    echo "CREATE DATABASE $POSTGRES_DB" | postgres --single postgres
fi
mkdir -p /run/postgresql
exec postgres -c listen_addresses='*'
