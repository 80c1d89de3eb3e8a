# Becomes `crun OPTION OPTION run OPTION APP`, and kills the app once the supervisor has lost its lock on the pod.
# A parent-death signal is not enough: crun may die before tini asks for one, and a change of the user clears it.

# Each pod has a UTS namespace of its own, and this script is in it.
shares() { [ "/proc/$1/ns/$2" -ef "/proc/self/ns/$2" ]; }

kill_app() {
    shares $$ uts && kill -KILL $$
    # crun starts the app before it records the process id, so its state may not know the app.
    for process in /proc/[0-9]*; do
        id=${process#/proc/}
        shares "$id" uts && ! shares "$id" pid && kill -KILL "$id"
    done
    # A privileged app may have left the namespace.
    [ -e config.json ] && exec "$1" "$2" "$3" delete --force "$6"
}

(
    exec 9< ../.. < /dev/null > /dev/null 2>&1
    trap '' HUP INT QUIT TERM USR1 USR2
    # This job is an orphan, because crun waits for all of its children.
    /usr/bin/flock --shared 9 && kill_app "$@" &
)
exec "$@"
