#!/bin/sh
# Makes stand-ins for five official images from Debian's packages, each as NAME.tar in the current directory.
# They read the same variables. Usage: build.sh SOURCES_LIST [GITEA_PROGRAM]. Without that, only PostgreSQL is made.
set -eu
umask 022
here=$(dirname "$0") sources=$1 gitea=${2:-}

# image NAME PACKAGES: unpacks the packages into `root`, without what no container needs.
image() {
    name=$1
    mmdebstrap --quiet --variant=extract --include="busybox,$2" bookworm root - < "$sources"
    (
        cd root
        rm -rf dev/* var/cache var/lib/apt usr/share/doc usr/share/man usr/share/locale usr/share/i18n usr/share/perl*
        cd usr/lib/x86_64-linux-gnu && rm -rf perl* libperl* libLLVM* libz3* gconv
    )
    mkdir -p root/tmp root/run && chmod 1777 root/tmp root/run && ln -s /run root/var/run
    for applet in $(chroot root busybox --list); do
        [ -e "root/bin/$applet" ] || ln -s busybox "root/bin/$applet"
    done
    printf 'root:x:0:0::/root:/bin/sh\nwww-data:x:33:33::/var/www:/bin/sh\napp:x:999:999::/tmp:/bin/sh\n' > root/etc/passwd
    printf 'root:x:0:\nwww-data:x:33:\napp:x:999:\n' > root/etc/group
    install "$here/$name.sh" root/entrypoint
}

# pack [DIRECTORY]: ends an image. Its user owns the directory.
pack() {
    [ $# = 0 ] || install -d -m 700 -o 999 -g 999 "root$1"
    tar -C root -cf "$name.tar" .
    rm -r root
}

rm -rf root
image postgres postgresql-15
rm -r root/usr/lib/postgresql/15/lib/bitcode root/usr/lib/postgresql/15/lib/llvmjit*
ln -sf $(cd root && ls usr/lib/postgresql/15/bin/* | sed 's|^|/|') root/usr/bin
pack /var/lib/postgresql/data
[ -n "$gitea" ] || exit 0

image gitea git
install "$gitea" root/usr/bin/gitea
pack /data

image mariadb mariadb-server-core,mariadb-client-core
pack /var/lib/mysql

image wordpress wordpress,php-fpm,php-xml
(cd root/usr && rm -r bin/* lib/apache2 lib/file lib/*/systemd lib/*/libx265* lib/*/libSvt* lib/*/libaom* share/wordpress/wp-includes/js)
mv root/usr/sbin/php-fpm8.2 root/usr/sbin/php-fpm
printf '[global]\nerror_log=/dev/stderr\n[www]\nuser=www-data\nlisten=9000\npm=static\npm.max_children=2\nclear_env=no\n' \
    > root/etc/php/8.2/fpm/php-fpm.conf
printf 'extension=%s\n' mysqlnd mysqli xml ctype > root/etc/php/8.2/fpm/php.ini
echo zend_extension=opcache >> root/etc/php/8.2/fpm/php.ini
install -m 644 "$here/wp-config.php" root/usr/share/wordpress/
pack

image nginx nginx
mkdir -p root/var/lib/nginx root/var/log/nginx
rm -rf root/etc/nginx/sites-enabled
pack
