#!/bin/sh
# Runs a script as a user without root, in a mount namespace of its own.
# Usage: as-user.sh CHECKOUT HOME UID SCRIPT
set -eu
checkout=$1 home=$2 uid=$3

# A user owns the checkout, but this one may lie in a directory that only root can enter.
closed='' dir=$checkout
while [ "$dir" != / ]; do
    [ -n "$(find "$dir" -maxdepth 0 -perm -o=x)" ] || closed=$dir
    dir=$(dirname "$dir")
done
if [ -n "$closed" ]; then
    mount --rbind "$checkout" "$home/.checkout"
    mount -t tmpfs -o mode=755 none "$closed"
    for part in target testbed; do
        mkdir -p "$checkout/$part"
        mount --rbind "$home/.checkout/$part" "$checkout/$part"
    done
fi

cd "$home"
exec setpriv --reuid "$uid" --regid "$uid" --clear-groups env -i HOME="$home" PATH=/usr/bin:/bin sh -ec "$4"
