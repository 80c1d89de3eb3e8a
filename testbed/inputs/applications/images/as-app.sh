# Entrypoint of the databases. As in the official images, the container starts as root, and so does any other command
# in it. The server first gets its directory, which is $0, and then runs as `app`.
if [ $# = 0 ] && [ "$(id -u)" = 0 ]; then
    chown -R app:app "$0"
    exec nsenter -F -S 999 -G 999 /entrypoint
fi
exec /entrypoint "$@"
