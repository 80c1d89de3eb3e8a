# Runs a command on a machine that is the directory $1, with the programs of the host and without systemd.
# The caller gives it a mount namespace of its own. $2 is the program `corebox`.
#
# With FAULT=fail or FAULT=cut, call number $AT of a tool fails, or kills its caller.
set -eu
root=$1 corebox=$2
shift 2
cd "$root"
if [ ! -d etc ]; then
    mkdir -p dev etc home/core image/share/corebox/etc proc run sys tmp tools usr
    ln -s usr/bin usr/lib usr/lib64 usr/sbin .
    printf 'root:x:0:0::/root:/bin/sh\ncore:x:500:500::/home/core:/bin/sh\n' > etc/passwd
    printf 'root:x:0:\nsudo:x:27:\nusers:x:100:\ncore:x:500:\n' > etc/group
    touch etc/shadow tools/corebox
    chown 500:500 home/core
    ln -s /bin/true tools/systemctl
    ln -s /bin/true tools/udevadm
    cat > tools/counted <<'END'
#!/bin/sh
echo "${0##*/}" >> /run/calls
if [ "$(wc -l < /run/calls)" = "${AT:-0}" ]; then
    [ "$FAULT" = fail ] || kill -KILL $PPID
    echo "planted fault" >&2
    exit 1
fi
PATH=${PATH#/tools:} exec "${0##*/}" "$@"
END
    chmod +x tools/counted
    for tool in blkid groupadd mkfs.ext4 mount partx umount useradd usermod wipefs; do ln -s counted tools/$tool; done
fi
rm -f run/calls
mount -t overlay -o ro,lowerdir=image:/usr overlay usr
mount --bind /dev dev
mount -rt sysfs sysfs sys
mount -rt proc proc proc
mount --bind "$corebox" tools/corebox
PATH=/tools:/usr/sbin:/usr/bin exec chroot . "$@"
