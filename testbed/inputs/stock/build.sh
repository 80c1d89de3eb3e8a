#!/bin/sh
# Writes `disk.raw`: Debian as a hoster installs it, with sshd and GRUB for each firmware. Its kernel and initrd are
# beside it. $1 has apt's sources, $2 is the package that makes the initrd, `initramfs-tools` or `dracut`, and $3 the board.
set -eu

case $3 in
amd64) grub=grub-pc-bin,grub-efi-amd64-bin format=x86_64-efi loader=BOOTX64.EFI ;;
arm64) grub=grub-efi-arm64-bin format=arm64-efi loader=BOOTAA64.EFI ;;
esac

# A failed run has left them.
rm -rf --one-file-system tree disk.raw
mmdebstrap --quiet --mode=root --architectures="$3" --skip=check/qemu --variant=apt --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
    --include=linux-image-cloud-"$3",systemd-sysv,systemd-resolved,udev,dbus,openssh-server,iproute2,mdadm,efibootmgr,zstd \
    --include=$grub,"$2" trixie tree "$1"

# With `mirror=A,B` among the kernel's options, the first boot makes an array of two equal partitions.
cat > tree/mirror.sh <<'END'
#!/bin/sh
for option in $(cat /proc/cmdline 2> /dev/null); do
    case $option in mirror=*) mirror=${option#*=} ;; esac
done
if [ "${1:-}" != prereqs ] && [ -n "${mirror:-}" ]; then
    until [ -e "${mirror%,*}" ] && [ -e "${mirror#*,}" ]; do sleep 1; done
    mdadm --examine "${mirror%,*}" > /dev/null 2>&1 ||
        mdadm --create /dev/md0 --run --assume-clean --bitmap=none --metadata=1.0 --level=1 --raid-devices=2 "${mirror%,*}" "${mirror#*,}"
fi
END
chmod +x tree/mirror.sh
if [ "$2" = dracut ]; then
    module=tree/usr/lib/dracut/modules.d/90mirror
    mkdir $module
    mv tree/mirror.sh $module
    echo "install() { inst_hook initqueue/settled 10 ${module#tree}/mirror.sh; }" > $module/module-setup.sh
    printf '%s\n' hostonly=no 'add_dracutmodules+=" mdraid mirror "' 'compress="zstd -1"' > tree/etc/dracut.conf.d/mirror.conf
    # dracut looks at /proc and /dev.
    kernel=$(ls tree/usr/lib/modules)
    unshare --mount sh -euc "mount -t proc proc tree/proc; mount --rbind /dev tree/dev
        chroot tree dracut --quiet --force /boot/initrd.img-$kernel $kernel"
else
    mv tree/mirror.sh tree/etc/initramfs-tools/scripts/local-top/mirror
    echo COMPRESSLEVEL=1 > tree/etc/initramfs-tools/conf.d/fast
    chroot tree update-initramfs -u
fi
chroot tree sh -c 'systemctl enable systemd-networkd && ln -sf ../run/systemd/resolve/stub-resolv.conf /etc/resolv.conf'
: > tree/etc/machine-id

truncate -s 12G disk.raw
printf '%s\n' size=1M,type=21686148-6449-6E6F-744E-656564454649 size=126M,type=uefi size=3G,type=linux |
    sfdisk --quiet --label gpt disk.raw
chroot tree sh -euc "mkdir -p /boot/grub; cd /tmp
    image() { grub-mkimage -p '(,gpt3)/boot/grub' part_gpt ext2 normal linux \"\$@\"; }
    image -O $format -o $loader efi_gop; [ $3 = arm64 ] || image -O i386-pc -o core.img biosdisk"
mformat -i disk.raw@@2M -T 258048 ::
mmd -i disk.raw@@2M ::/EFI ::/EFI/BOOT
mcopy -i disk.raw@@2M tree/tmp/$loader ::/EFI/BOOT

# GRUB's first sector names that of its image, 2048, and the image names its own second one.
put() { dd of=disk.raw bs=1M seek="$1" oflag=seek_bytes conv=notrunc status=none; }
if [ "$3" = amd64 ]; then
    head -c 440 tree/usr/lib/grub/i386-pc/boot.img | put 0
    put 1048576 < tree/tmp/core.img
    printf '\000\010' | put 92
    printf '\001\010' | put 1049076
fi

# The array needs the end of the partition.
mkfs.ext4 -q -F -L stock -d tree -E offset=134217728,nodiscard disk.raw 3000M
cp tree/vmlinuz tree/initrd.img .
rm -r tree
