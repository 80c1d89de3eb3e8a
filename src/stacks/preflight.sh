#!/bin/sh
# Prepares the deploy of a service on one machine: UNIT VERB ARGUMENT...
#
# fleetd publishes the output. Its lines `KEY=VALUE` are the answer, and after a failure its last line is the reason.

# Prints the digests, the volumes, the kind of check and the CPU of an image, and the CPU of this machine.
# `index` works with all versions of Docker.
describe() {
    echo "cpu=$(uname -m)"
    docker image inspect -f 'digests={{json .RepoDigests}}
architecture={{.Architecture}}
volumes={{json (index .Config "Volumes")}}
check={{with index .Config "Healthcheck"}}{{with index . "Test"}}{{index . 0}}{{end}}{{end}}' "$1"
}

pull() {
    said=$(docker pull "$1") || return
    echo "$said" | sed -n 's/^Digest: /pulled=/p'
}

# Gets an image: `always`, `never`, if it is `missing`, or `fresh` unless it was built or loaded here.
get() {
    digests=$(docker image inspect -f '{{len .RepoDigests}}' "$1" 2> /dev/null) || digests=none
    case $2/$digests in
        never/* | missing/[0-9]* | fresh/0) ;;
        fresh/[0-9]*) pull "$1" || true ;;
        *) pull "$1" || return ;;
    esac
    describe "$1"
}

# Describes the image of a container. Between two runs of that, the machine's image of the tag is the next one.
running() {
    describe "$(docker container inspect -f '{{.Image}}' "$1" 2> /dev/null || echo "$2")"
}

# Lets Docker open a port, and runs nothing. Docker exits with 125 only if it has failed itself.
port() {
    docker run --rm -p "$2" --entrypoint /nonexistent "$1"
    [ $? != 125 ]
}

# Fails unless the machine has each of some paths.
has() {
    ls -dL -- "$@" > /dev/null
}

# Makes a volume, and prints its directory.
directory_of() {
    docker volume create "$1" > /dev/null && docker volume inspect -f '{{.Mountpoint}}' "$1"
}

# Moves the directory `$from` to a volume that no unit uses, and names that.
set_aside() {
    name=corebox-kept-$(echo "$volume" | cut -c -12)
    aside=$(directory_of "$name") && mv -T "$from" "$aside" && mkdir "$from" && sync -f "$aside" || return
    echo "aside=$name"
}

# Moves the files of a container's volume without a name, which would go with it: CONTAINER PATH DATA PART. The
# container keeps writing to them, since its mount follows the directory. Without DATA, or if that has files, they are
# set aside. Another file system gets a copy first.
rescue() {
    mounts=$(docker container inspect -f '{{range .Mounts}}{{.Name}} {{.Destination}}
{{end}}' "$1" 2> /dev/null) || return 0
    volume=$(echo "$mounts" | while read -r name path; do [ "${path%/}" != "${2%/}" ] || echo "$name"; done)
    echo "$volume" | grep -qx '[0-9a-f]\{64\}' || return 0

    from=$(docker volume inspect -f '{{.Mountpoint}}' "$volume") || return
    [ -n "$(ls -A "$from")" ] || return 0
    case $3 in
        '') set_aside; return ;;
        /*) top=$(realpath -m "$3") ;;
        *) top=$(directory_of "$3") || return ;;
    esac

    to=$top${4:+/$4}
    if [ "$(realpath -m "$to")" != "$(realpath "$top")${4:+/$4}" ]; then
        echo "a link leads out of $top"
        return 1
    fi
    mkdir -p "$to" || return
    if [ -n "$(ls -A "$to")" ]; then
        set_aside
        return
    fi

    if [ "$(findmnt -no ID -T "$from")" = "$(findmnt -no ID -T "$to")" ]; then
        mv -T "$from" "$to" && mkdir "$from" && sync -f "$to"
        return
    fi

    # An interrupted deploy ends this job at any point.
    paused=$1
    trap 'docker unpause "$paused" > /dev/null 2>&1' EXIT
    trap 'exit 1' HUP INT TERM PIPE
    docker pause "$paused" > /dev/null || return
    rm -rf "$to.new" && cp -aT "$from" "$to.new" && mv -T "$to.new" "$to" && sync -f "$to" && set_aside
}

main() {
    output=/run/fleet/output/$1
    shift
    mkdir -p /run/fleet/output
    "$@" < /dev/null > "$output" 2>&1
    status=$?
    cat "$output"
    exit $status
}

main "$@"
