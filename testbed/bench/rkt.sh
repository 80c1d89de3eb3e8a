# Prints the samples of `bench rkt` as NAME=VALUE: microseconds, and KiB of memory.
# It runs in namespaces of its own. The arguments are an empty folder, corebox and docker-registry.
set -eu
cd "$1"
ip link set lo up
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
for folder in /run /dev/shm /var/tmp /var/lib; do mount -t tmpfs tmpfs $folder; done
mkdir tmp data etc-cni && mount --bind etc-cni /etc/cni
export TMPDIR=$PWD/tmp HOME=$PWD
ln -s "$2" rkt
echo '{"version":"0.1","http":{"addr":"127.0.0.1:5000"},"storage":{"filesystem":{"rootdirectory":"data"}}}' > registry.yml
"$3" serve registry.yml > /dev/null 2>&1 &
rkt="$PWD/rkt --dir=$PWD/ours --insecure-options=image,http"
# Without control groups and events, podman does the same work.
podman="podman --root=$PWD/theirs --runtime=crun --cgroup-manager=cgroupfs --events-backend=none --storage-driver=overlay"
small=127.0.0.1:5000/small large=127.0.0.1:5000/large

sample() {
    local name=$1 start=${EPOCHREALTIME/./}
    "${@:2}" > /dev/null 2> errors || { cat errors >&2; exit 1; }
    echo "$name=$((${EPOCHREALTIME/./} - start))"
}

# Pushes tar files as the layers of an image.
push() {
    local image=$1 ids= layers=
    for tar in "${@:2}"; do ids=$ids,\"sha256:$(sha256sum < $tar | cut -c1-64)\" layers=$layers,\"$tar\"; done
    echo '{"os":"linux","architecture":"amd64","config":{"Cmd":["/sleep","0"]},"rootfs":{"type":"layers","diff_ids":['${ids#,}']}}' > config.json
    echo '[{"Config":"config.json","Layers":['${layers#,}']}]' > manifest.json
    tar -cf image.tar manifest.json config.json "${@:2}"
    skopeo --insecure-policy copy --quiet --retry-times 3 --dest-tls-verify=false docker-archive:image.tar docker://$image
}

mkdir -p bundle/rootfs && cp /usr/bin/sleep bundle/rootfs
cp --parents $(ldd /usr/bin/sleep | grep -o '/[^ ]*') bundle/rootfs
tar -C bundle/rootfs -cf small.tar . && push $small small.tar
# Ten layers of 30 MB: programs, in files of 30 KB.
mkdir parts && find /usr/bin /usr/lib -type f -size +100k -print0 | xargs -0 cat 2> /dev/null | head -c 300000000 | split -d -a4 -b 30000 - parts/
for layer in {0..9}; do tar -cf $layer.tar parts/$layer*; done
push $large {0..9}.tar && rm -r parts ./*.tar

for round in {1..5}; do
    sync && sample pull $rkt fetch $large && $rkt image rm $large > /dev/null 2>&1
    sync && sample 'podman pull' $podman pull --tls-verify=false $large && $podman rmi $large > /dev/null
done

$rkt fetch $small > /dev/null && $podman pull --quiet --tls-verify=false $small > /dev/null
(cd bundle && crun spec && sed -i 's,"sh","/sleep"\, "0",; s,"terminal": true,"terminal": false,; s,"type": "network","type": "cgroup",' config.json)
sync
for round in {1..15}; do
    sample run $rkt run --net=host $small
    sample 'podman run' $podman run --cgroups=disabled --net=host $small
    sample 'crun run' crun --cgroup-manager=disabled run --bundle bundle bare
    sample 'run with a network' $rkt run $small
    sample 'podman run with a network' $podman run --cgroups=disabled $small
done

# rkt, crun and the init, with a second pod that shares their programs.
$rkt run $small -- 60 & first=$!
$rkt run $small -- 60 & second=$!
until [ "$(pgrep -cxf '/sleep 0 60')" = 2 ]; do kill -0 $first $second; sleep 0.1; done
crun=$(pgrep -P $first)
cat /proc/{$first,$crun,$(pgrep -P $crun)}/smaps_rollup | awk '/^Private/ { sum += $2 } END { print "memory=" sum }'
kill $first $second && wait $first $second 2> /dev/null || true

$rkt gc --grace-period=0 > /dev/null 2>&1
for count in 100 1000 100 1000 100 1000; do
    for pod in $(seq $count); do $rkt run --stage1-from-dir=stage1-fly.aci $small; done
    sync && sample "list of $count" $rkt list && sample "gc of $count" $rkt gc --grace-period=0
done
