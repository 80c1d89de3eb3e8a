# Names and functions for the commands of testbed/golden/rkt*.txt.
cd /run/w
export LC_ALL=C
I=docker://127.0.0.1:5000/lib/box
V=docker://127.0.0.1:5000/lib/volume
INS=--insecure-options=image,http
RUN="rkt run $INS --stage1-path=stage1-fly.aci"
POD="rkt run $INS"
SH="$I --exec=/bin/sh -- -c"
WEB="$I --exec=/bin/httpd -- -f -h /etc"

# Waits until a command succeeds.
await() {
    local end=$((SECONDS + 60))
    until "$@" > /dev/null 2>&1; do
        ((SECONDS < end)) || { echo "still failing: $*"; return 1; }
        sleep 0.02
    done
}

fails() { ! "$@"; }

# Starts a unit, and returns when it is ready.
unit() {
    systemd-run --quiet --unit "$1" --service-type notify --property KillMode=mixed --same-dir "${@:2}"
}

log() { journalctl --sync && journalctl --output cat --unit "$1"; }

address() { rkt status --uuid-file="$1" | sed -n 's/^networks=.*=//p'; }

# Adds a machine at NET.2, in the network namespace NAME, whose router is this machine.
neighbour() {
    ip netns add "$1" && ip link add "veth$1" up type veth peer name eth0 netns "$1" && ip address add "$2.1/24" dev "veth$1"
    printf 'link set eth0 up\naddress add %s.2/24 dev eth0\nroute add default via %s.1\n' "$2" "$2" | on "$1" ip -batch -
}

on() { nsenter --net="/run/netns/$1" "${@:2}"; }

no_pod_runs() { await fails pgrep -f '^/dev/init|^/usr/bin/crun|^/bin/httpd|^/bin/sh guard.sh'; }

# Starts COUNT pods, and kills each within MILLISECONDS: in turn rkt alone, and its whole unit.
kill_starts() {
    local round whom
    RANDOM=1
    for ((round = 1; round <= $1; round++)); do
        ((round % 8)) || rkt image rm $V > /dev/null 2>&1
        systemd-run --quiet --collect --unit kill$round --property KillMode=process $POD --port=80-tcp:8080 $V --exec=/bin/httpd -- -f
        sleep "$((RANDOM % $2))e-3"
        ((round % 2)) && whom=main || whom=all
        systemctl kill --signal=KILL --kill-whom=$whom kill$round 2> /dev/null
        await fails systemctl is-active kill$round
    done
    no_pod_runs
}

# Prints all that pods have left behind.
leftovers() {
    grep -e /var/lib/rkt -e /run/rkt /proc/self/mountinfo
    nft list ruleset | grep -e rkt- -e vethrk
    await fails grep -q vethrk /proc/net/dev
    no_pod_runs
    find /var/lib/rkt/pods /run/rkt/pods /run/rkt/leases -mindepth 1 2> /dev/null
    true
}
