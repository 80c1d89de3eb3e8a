#!/bin/sh -e
[ $# = 0 ] || exec "$@"
set -- mariadbd --no-defaults --datadir=/var/lib/mysql --skip-name-resolve --innodb-log-file-size=8M
mkdir -p /run/mysqld
if [ ! -d /var/lib/mysql/mysql ]; then
    {
        printf '%s;\n' 'CREATE DATABASE mysql' 'USE mysql' 'SET @auth_root_socket=NULL'
        cat /usr/share/mysql/mysql_system_tables.sql /usr/share/mysql/mysql_performance_tables.sql
        echo "FLUSH PRIVILEGES;"
        echo "CREATE DATABASE $MARIADB_DATABASE;"
        echo "GRANT ALL ON $MARIADB_DATABASE.* TO $MARIADB_USER IDENTIFIED BY '$MARIADB_PASSWORD';"
    } | "$@" --bootstrap
fi
exec "$@"
