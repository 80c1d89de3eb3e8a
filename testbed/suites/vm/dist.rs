//! The files of `cargo xtask dist`.

use std::path::{Path, PathBuf};

use testbed::operator::Operator;
use testbed::process::Program;
use testbed::vm::update_key;

use super::BOOT;

/// Script that checks the files in its directory. `$1` is an empty directory, `$2` the private key, `$3` the page
/// with the drivers.
const CHECK: &str = r#"
grep -q '"flavour": "production"' manifest.json
[ "$(grep -c norandmaps cmdline)" = 0 ]
[ "$(grep -c ^deb components.tsv)" = "$(grep -cv '^#' packages.lock)" ]
[ -z "$(find . ! -perm -o=r)" ]
grep -P '^deb\tsystemd\t.*LGPL' components.tsv
grep -P '^crate\ttokio\t1\S+\tMIT$' components.tsv
./corebox omahad key "$2" > "$1/key.pem"
# A signature fits the listed checksum only if both are right.
for file in SHA256SUMS corebox.{img.zst,qcow2,vhd,vmdk,iso} corebox-{gce.tar.gz,pxe.initrd} vmlinuz; do
    sha256sum SHA256SUMS | cat - SHA256SUMS | grep " $file$" | cut -c -64 | tr a-f A-F | basenc --base16 -d > "$1/sum"
    base64 -d $file.sig > "$1/signature"
    openssl pkeyutl -verify -rawin -pubin -inkey "$1/key.pem" -in "$1/sum" -sigfile "$1/signature"
done

zstd -q -d corebox.img.zst -o "$1/installed.raw"
tar -xzf corebox-gce.tar.gz -C "$1"
[ $(($(stat -c %s "$1/disk.raw") % (1 << 30))) = 0 ]
for disk in qcow2:corebox.qcow2 vpc:corebox.vhd vmdk:corebox.vmdk raw:"$1"/{installed,disk}.raw; do
    qemu-img compare -q -f raw -F "${disk%%:*}" corebox.img "${disk#*:}"
done

for file in vmlinuz:vmlinuz initrd:corebox-pxe.initrd; do
    grep -qw ${file#*:} corebox.ipxe
    xorriso -osirrox on -indev corebox.iso -extract /corebox/${file%:*} "$1/${file%:*}" 2> /dev/null
    cmp "$1/${file%:*}" ${file#*:}
done

# Each driver of machines.md is there with its soft dependencies, and those of disks are in the initrd too.
fsck.erofs --extract="$1/usr" usr.erofs
modules=$(echo "$1"/usr/lib/modules/*)
table=$(grep '^|.*|.*|.*|$' "$3" | sed '/identified by/,$d')
drivers() { echo "$table" | cut -d '|' -f $1 | grep -o '`[^`]*`' | tr -d '`' | sed 's/[-_]/[-_]/g'; }
[ "$(drivers 3,4 | wc -l)" -gt 40 ]
set -f
for driver in $(drivers 3,4) vfio; do
    for module in $driver $(sed -n "s/^softdep $driver \(pre\|post\): \([^ ]*\).*/\2/p" $modules/modules.softdep | sed 's/[-_]/[-_]/g'); do
        grep -q "/$module\.ko[.a-z]*:" $modules/modules.dep
    done
done
for driver in $(drivers 3); do grep -aq "modules/$driver\.ko" initrd; done
set +f
[ -s "$1/usr/lib/firmware/intel/ice/ddp/ice.pkg" ] && [ -s "$1/usr/lib/firmware/rtl_nic/rtl8168h-2.fw" ] || false
[ "$(grep -ac 'kernel/x86/microcode/\(GenuineIntel\|AuthenticAMD\)\.bin' initrd)" = 2 ]

# The image's own programs know former names of time zones, and give only a disk of EBS the largest timeout.
mkdir "$1"/{dev,proc,sys}; ln -s usr/lib usr/lib64 "$1"
inside() { unshare --mount sh -ec 'mount -t proc none "$0/proc"; exec chroot "$0" "$@"' "$@"; }
for zone in US/Eastern Asia/Calcutta Europe/Kiev; do inside "$1" systemd-analyze calendar "04:00 $zone"; done
card=/sys/devices/nvme0; disk=$card/nvme0n1
mkdir -p "$1"{$disk/queue,/sys/class/{block,nvme}}; touch "$1"{$card/uevent,$disk/queue/io_timeout}
ln -s ../../class/nvme "$1$card/subsystem"; ln -s ../../../class/block "$1$disk/subsystem"; echo DEVTYPE=disk > "$1$disk/uevent"
for model in 'Amazon Elastic Block Store:1' 'Amazon EC2 NVMe Instance Storage:0'; do
    printf '%-40s\n' "${model%:*}" > "$1$card/model"
    SYSTEMD_DEVICE_VERIFY_SYSFS=0 inside "$1" udevadm test $disk > "$1/udev.log" 2>&1
    [ "$(grep -c 'io_timeout.*4294967295' "$1/udev.log")" = ${model#*:} ]
done

dpkg-deb --extract corebox_*.deb "$1/package"
[ "$("$1/package/usr/bin/corebox" --version)" = "$(./corebox --version)" ]
"#;

/// Script that publishes the files in `$DIST` as a feed, and installs from it in a network of its own.
const FEED: &str = r#"
PATH=$PATH:/usr/sbin; ip link set lo up
omahad publish "$DIST" --feed feed --key "$KEY" --level 1; omahad key other.pem > other.pub
busybox httpd -f -p 127.0.0.1:80 -h feed & server=$!
truncate -s 5G disk; disk=$(losetup --partscan --find --show disk); trap 'kill $server; losetup --detach $disk' EXIT
until curl -sfo /dev/null 127.0.0.1/stable.json; do kill -0 $server; done

says() { "${@:2}" 2>&1 | tee /dev/stderr | grep "$1"; }
feed='http://127.0.0.1/stable.json --key' key=feed/update-key.pub.pem
install="coreos-install --yes --for-another-machine -d $disk -b $feed"
over_ssh="corebox machine install root@server --plan --release $feed"
echo 'case " $* " in *" -G "*) echo hostname 127.0.0.1; echo identityfile ~/id ;; *) cat ~/survey ;; esac' | sed '1i#!/bin/sh' > bin/ssh
chmod +x bin/ssh; ssh-keygen -qt ed25519 -N '' -f id; corebox cluster new shop --members 127.0.0.1 --ssh-key id.pub
for command in "$install" "$over_ssh"; do says 'not signed with a trusted key' $command other.pub; done
says 'has no image of 9.9.9' $install $key -V 9.9.9
says ERASES $over_ssh $key
says 'could not boot an image for arm64' ${install/--for-another-machine} $key -B arm64-usr
says 'stable-arm64.json` answered with status 404' $install $key -B arm64-usr
says 'the image is for amd64, not for arm64' ${install/ -b*} -B arm64-usr -f feed/*.img.zst --key $key
(cd feed; sha256sum --check --quiet SHA256SUMS-*[0-9])

# Other files than the feed names. With a larger window in its header, the image still unpacks.
mkdir good; cp feed/{vmlinuz-*,*.img.zst} good
printf '\x88' | dd of="$(echo feed/*.img.zst)" bs=1 seek=5 conv=notrunc
cp feed/cmdline-* "$(ls feed/vmlinuz-* | head -n 1)"
says 'does not have the hash' $install $key
says 'does not have its sum' $over_ssh $key
cmp -n 1M disk /dev/zero

ln -f good/* feed; says 'boots CoreBox now' $install $key
"#;

/// Returns a path below `target`.
fn target(path: impl AsRef<Path>) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../target")).join(path).canonicalize().unwrap()
}

#[test]
fn files_hold_the_same_system_and_are_signed() {
    let scratch = tempfile::tempdir().unwrap();
    let shell =
        Program::line("env -C").arg(target("image/dist")).args(["bash", "-euxo", "pipefail"]);
    let script = shell.args(["-c", CHECK, "bash"]).arg(scratch.path());
    script.arg(update_key()).arg(target("../docs/machines.md")).run(BOOT * 2).unwrap();
}

#[test]
fn files_are_installed_from_a_feed() {
    let home = tempfile::tempdir().unwrap();
    std::fs::write(home.path().join("survey"), include_str!("../../inputs/survey.txt")).unwrap();
    let (dist, key) = (target("image/dist"), update_key());
    let script = format!("DIST='{}' KEY='{}'{FEED}", dist.display(), key.display());
    let script = format!("unshare --net bash -euxc {}", base::shell::quoted(&script));
    Operator::at(home.path()).unwrap().program(&script).run(BOOT).unwrap();
}
