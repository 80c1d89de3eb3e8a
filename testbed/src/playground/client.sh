#!/bin/sh
# Runs the client of this name on the network of `cargo xtask try`, with that cluster's context.
home=@HOME@ name=${0##*/}

# This file outlasts the cluster. Otherwise the same command would reach the user's real one.
if [ ! -d "$home" ] || [ ! -d /proc/@HOLDER@ ]; then
    echo "$name: the cluster of \`cargo xtask try\` is not running" >&2
    echo "hint: start it again, or open a new shell to use your own contexts" >&2
    exit 1
fi
if [ ! -r "$home" ]; then
    echo "$name: the cluster of \`cargo xtask try\` belongs to the user $(stat -c %U "$home")" >&2
    exit 1
fi

case "$name $*" in
*" --help" | *" -h") ;;
"corebox cluster new"* | "corebox cluster adopt"* | "corebox context import"*)
    echo "corebox: this shell is for the cluster of \`cargo xtask try\`, and \`down\` deletes its contexts" >&2
    echo "hint: use a new shell for your own clusters" >&2
    exit 1
    ;;
# No browser reaches a dashboard inside the namespace.
"corebox dashboard") exec cat "$home/dashboard-url" ;;
"corebox dashboard --port"*)
    echo "corebox: this cluster's dashboard runs already, at $(cat "$home/dashboard-url")" >&2
    exit 1
    ;;
esac

# These variables are meant for another cluster.
ways='ENDPOINT|PEERS|DISCOVERY|TUNNEL|DRIVER|ETCD|CA|CERT|KEY|TOKEN|USER|PASSWORD|SSH_USER|SSH_PORT'
for variable in $(env | grep -oE "^(ETCD|FLEET|LOCKSMITH)CTL_($ways)[A-Z_]*") COREBOX_CONTEXT; do
    unset "$variable"
done
# Only the lab's machines are on this network, and a reinstalled one has a new host key.
export XDG_CONFIG_HOME="$home/.config" SSH_AUTH_SOCK=@AGENT@ FLEETCTL_STRICT_HOST_KEY_CHECKING=false

set -- --net=/run/netns/@NAMESPACE@ "$home/bin/$name" "$@"
[ "$(id -u)" = 0 ] || set -- --user=/proc/@HOLDER@/ns/user --preserve-credentials "$@"
exec nsenter "$@"
