#!/bin/sh
# Process 1 of a stranger's computer: its own network, mounts and processes, and no way out.
# Usage: computer.sh CHECKOUT SCRATCH
set -eu
checkout=$1
cd "$2"

# Its labs are apart from those of the real computer.
mkdir -p labs /run/netns "$checkout/target/lab"
mount --bind labs "$checkout/target/lab"
mount -t tmpfs -o mode=755,shared none /run/netns

# These addresses stand for the internet, and for a cloud's metadata service.
ip link set lo up
ip addr add 198.51.100.1/32 dev lo
ip addr add 169.254.7.7/32 dev lo

# Its DNS server is on loopback, like systemd's.
echo 'nameserver 127.0.0.53' > resolv.conf
mount --bind resolv.conf /etc/resolv.conf
dnsmasq --conf-file=/dev/null --user=root --pid-file= --no-resolv --no-hosts --local=/#/ \
    --bind-interfaces --listen-address=127.0.0.53 --host-record=registry.example,198.51.100.1

# A registry with TLS listens on all these addresses.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out ca.crt \
    -subj /CN=registry.example -addext subjectAltName=DNS:registry.example
cat > registry.yml <<END
version: 0.1
http: {addr: ':443', tls: {certificate: ca.crt, key: key.pem}}
storage: {filesystem: {rootdirectory: images}}
END
"$COREBOX_PEERS/registry/docker-registry" serve registry.yml &
wait
