# Builds the images of the tests as OCI layouts, and has skopeo push them to the registries of the node at $1.
# The working directory is the node's /var/w, which has the system's busybox.
set -eu

# blob FILE TYPE [FIELDS]: adds a file to the layout $L, and prints its descriptor.
blob() {
    digest=$(sha256sum < "$1" | cut -c1-64)
    mkdir -p "$L/blobs/sha256" && cp "$1" "$L/blobs/sha256/$digest"
    printf '{"mediaType":"application/vnd.%s","digest":"sha256:%s","size":%s%s}' "$2" "$digest" "$(stat -c %s "$1")" "${3:-}"
}

# manifest ARCHITECTURE SETTINGS TAR…: prints the descriptor of an image.
manifest() {
    architecture=$1 settings=$2 layers= ids=
    shift 2
    for tar; do
        gzip -1 -n < "$tar" > packed
        layers=$layers,$(blob packed oci.image.layer.v1.tar+gzip)
        ids=$ids,\"sha256:$(sha256sum < "$tar" | cut -c1-64)\"
    done
    platform='"os":"linux","architecture":"'$architecture'"'
    echo '{'"$platform"',"config":{'"$settings"'},"rootfs":{"type":"layers","diff_ids":['"${ids#,}"']}}' > config
    echo '{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","config":'"$(blob config oci.image.config.v1+json)"',"layers":['"${layers#,}"']}' > manifest
    blob manifest oci.image.manifest.v1+json ',"platform":{'"$platform"'}'
}

layout() {
    echo '{"imageLayoutVersion":"1.0.0"}' > "$L/oci-layout"
    echo '{"schemaVersion":2,"manifests":['"$1"']}' > "$L/index.json"
}

# push NAME [FLAG…]: pushes the layout $L. All registries have the same files.
push() {
    name=$1
    shift
    skopeo --insecure-policy copy --quiet --all --dest-tls-verify=false "$@" "oci:$L" "docker://$node:5000/$name"
}

image() {
    L=layouts/${1//[\/:]/-} name=$1
    shift
    layout "$(manifest "$@")" && push "$name"
}

node=$1
mkdir -p one/bin one/etc one/w/dir two/w/dir
cp busybox one/bin
for applet in $(./busybox --list); do [ -e "one/bin/$applet" ] || ln -s busybox "one/bin/$applet"; done
printf 'root:x:0:0::/root:/bin/sh\nweb:x:33:44::/w:/bin/sh\n' > one/etc/passwd
printf 'root:x:0:\nweb:x:44:\n' > one/etc/group
printf '#!/bin/sh\necho "$@"; cat /etc/kubernetes/note; mount -t tmpfs pod /var/lib/kubelet\n' > one/kubelet
chmod +x one/kubelet
touch one/w/gone one/w/kept one/w/dir/old two/w/.wh.gone two/w/dir/.wh..wh..opq two/w/dir/new
tar -C one -cf one.tar . && tar -C two -cf two.tar .
box='"Entrypoint":["/bin/echo","entry"],"Cmd":["cmd"],"Env":["PATH=/bin","A=image","B=image"],"WorkingDir":"/w","ExposedPorts":{"80/tcp":{}}'

image lib/box:oci amd64 "$box" one.tar two.tar
push lib/box:latest --format v2s2
push private:latest --format v2s2
push library/tools:latest
push signed/box:unsigned
image lib/volume:latest amd64 "$box"',"Volumes":{"/var/data":{}}' one.tar two.tar
mkdir -p three/var && ln -s ../run/elsewhere three/var/run && tar -C three -cf three.tar .
image lib/unusual:latest amd64 '"WorkingDir":"/var/run/app","StopSignal":"SIGABRT"' one.tar three.tar
image lib/arm:latest arm64 "$box" one.tar
L=layouts/index
echo '{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":['"$(manifest arm64 "$box" one.tar),$(manifest amd64 "$box" one.tar two.tar)"']}' > index
layout "$(blob index oci.image.index.v1+json)"
push lib/box:oci-index
push lib/box:list --format v2s2

# Layers that must be refused.
mkdir -p bad && echo x > bad/file && ln -s /var/w bad/link && truncate -s 100M bad/zeros
tar -C bad -P --transform 's,file,../../../../../w/escaped,' -cf dots.tar file
tar -C bad --transform 's,file,link/escaped,' -cf link.tar link file
tar -C bad -cf large.tar zeros
for name in dots link large; do image lib/$name:latest amd64 "$box" $name.tar; done
rm large.tar
echo y > bad/file && tar -C bad -cf damaged.tar file
image lib/damaged:latest amd64 "$box" damaged.tar
printf Y | dd conv=notrunc status=none bs=1 seek=20 of="$(find data -path "*/blobs/*/$(sha256sum < packed | cut -c1-64)/data")"

# A layer in zstd, and a signature as cosign 2 writes it.
echo zstd > bad/zstd && tar -C bad -cf zstd.tar zstd
L=layouts/signed && layout "$(manifest amd64 "$box" one.tar zstd.tar)"
push signed/box:latest --dest-compress-format zstd --digestfile digest
openssl ecparam -name prime256v1 -genkey -out cosign.key && openssl pkey -in cosign.key -pubout -out cosign.pub
printf '{"critical":{"image":{"docker-manifest-digest":"%s"},"type":"cosign container image signature"}}' "$(cat digest)" > payload
signature=',"annotations":{"dev.cosignproject.cosign/signature":"'$(openssl dgst -sha256 -sign cosign.key payload | base64 -w0)'"}'
L=layouts/signature && echo '{}' > config
echo '{"schemaVersion":2,"config":'"$(blob config oci.image.config.v1+json)"',"layers":['"$(blob payload dev.cosign.simplesigning.v1+json "$signature")"']}' > manifest
layout "$(blob manifest oci.image.manifest.v1+json)"
push "signed/box:$(tr : - < digest).sig" --preserve-digests
