#!/bin/sh
# step: switch
# Loads the kernel and the initrd in a directory with these options, removes the directory, and stops the system for them.
set -eu
trap '' HUP PIPE
# A client whose connection breaks asks for this file.
: > /run/corebox-switching
trap '[ $? = 0 ] || rm /run/corebox-switching' EXIT

cd "$1"
chmod 700 corebox
cat oem.cpio >> corebox-pxe.initrd
status=0
if [ -e kexec.tar ]; then
    # It brings its libraries, and takes the older system call. Without `-i` it would hash the initrd with the caches off, for minutes.
    { tar -xf kexec.tar && ./ld-linux-aarch64.so.1 --library-path . ./kexec -c -i -l vmlinuz --initrd=corebox-pxe.initrd --command-line="$2"; } ||
        status=$?
else
    ./corebox machine load-kernel vmlinuz corebox-pxe.initrd "$2" || status=$?
fi
cd /
rm -r "$1"
[ $status = 0 ] || exit $status
# On RAID or LVM, dracut ends a shutdown with a script of its own. Without the program `kexec`, that boots the old system.
rm -f /run/initramfs/.need_shutdown /run/initramfs/shutdown
# An inhibitor, such as that of an automatic upgrade, would stop `systemctl kexec`.
systemd-run --quiet --on-active=1 --timer-property=AccuracySec=100ms systemctl start --job-mode=replace-irreversibly --no-block kexec.target
