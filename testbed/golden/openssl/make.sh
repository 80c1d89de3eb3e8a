#!/bin/bash
# Makes the certificates, lists and keys in this folder with OpenSSL 3.0. They protect nothing.
# Without extensions it writes version 1; later releases do not.
set -eu
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT
: >"$work/index"
cat >"$work/config" <<END
[ca]
default_ca = own
[own]
database = $work/index
new_certs_dir = $work
rand_serial = yes
unique_subject = no
default_md = sha256
default_crl_days = 36500
policy = names
[names]
commonName = supplied
END
ca() { openssl ca -batch -config "$work/config" "$@" 2>/dev/null; }

openssl ecparam -genkey -name prime256v1 -out p256.key
openssl ecparam -genkey -name secp384r1 -noout -out p384.key
openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-521 -out p521.key
openssl genpkey -algorithm ed25519 -out ed25519.key
openssl genrsa -traditional -out rsa.key 2048
openssl genrsa -out rsa1024.key 1024
for key in p256 p384 p521 ed25519 rsa; do openssl pkey -in $key.key -pubout -out $key.pub; done

# NAME KEY ISSUER ISSUER_KEY EXTENSIONS, then more flags. NAME ends before a `+`.
issue() {
    local by=(-cert "$3.pem") extensions=()
    [ "$1" != "$3" ] || by=(-selfsign)
    [ -z "$5" ] || { printf '%b\n' "$5" >"$work/extensions"; extensions=(-extfile "$work/extensions"); }
    openssl req -new -key "$2.key" -subj "/CN=${1%+*}" -out "$work/request"
    ca -notext -in "$work/request" -out "$1.pem" "${by[@]}" -keyfile "$4.key" "${extensions[@]}" \
        -startdate 20200101000000Z -enddate 21200101000000Z "${@:6}"
}
authority=basicConstraints=critical,CA:TRUE
leaf=basicConstraints=CA:FALSE
host=subjectAltName=IP:10.0.0.1
ended=(-enddate 20210101000000Z)

issue ca rsa ca rsa $authority
issue server p256 ca rsa "$leaf\n$host"
issue v1 p256 ca rsa ""
issue v1-expired p256 ca rsa "" "${ended[@]}"
issue v1-early p256 ca rsa "" -startdate 21190101000000Z
issue v1-lost p256 ca rsa ""
issue v3-lost p256 ca rsa $leaf
issue sha1 p256 ca rsa "" -md sha1
issue short rsa1024 ca rsa $host
issue by-v1 p384 v1 p256 ""
issue by-server p384 server p256 ""
issue middle p384 ca rsa $authority
issue by-middle p256 middle p384 "" -md sha512

# Another authority with the same name.
issue ca+false p256 ca+false p256 $authority
issue forged p256 ca+false p256 ""
issue short-ca rsa1024 short-ca rsa1024 $authority
issue by-short p256 short-ca rsa1024 ""

issue all p256 all p256 "$authority\n$host" -md sha512
issue all+false p384 all+false p384 "$authority\n$host"
issue all-expired p256 all-expired p256 "$authority\n$host" "${ended[@]}"
issue all-servers p256 all-servers p256 "$authority\n$host\nextendedKeyUsage=serverAuth"
issue strong-ca p521 strong-ca p521 $authority -md sha512
issue strong p521 strong-ca p521 "$leaf\n$host" -md sha512
issue strong-sha256 p384 strong-ca p521 ""

for lost in v1-lost v3-lost; do ca -cert ca.pem -keyfile rsa.key -revoke $lost.pem; done
ca -cert ca.pem -keyfile rsa.key -gencrl -out v1.crl
ca -cert ca+false.pem -keyfile p256.key -gencrl -out forged.crl
# A reason makes a list one of version 2, which still has no extensions.
ca -cert ca.pem -keyfile rsa.key -revoke middle.pem -crl_reason keyCompromise
ca -cert ca.pem -keyfile rsa.key -gencrl -out v2.crl
ca -cert all.pem -keyfile p256.key -revoke all.pem
ca -cert all.pem -keyfile p256.key -gencrl -out all.crl
