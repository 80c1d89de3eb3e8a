#!/bin/sh -e
if [ ! -e /var/www/html/wp-settings.php ]; then
    tar -C /usr/share/wordpress -c . | tar -C /var/www/html -x
fi
exec php-fpm --nodaemonize
