//! Rented servers: virtual machines with plain Debian in a lab like a [hoster].

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::LabError;
use crate::hoster;
use crate::lab::Lab;
use crate::process::Program;
use crate::vm::{Boot, Spec, emulator_options};
use base::board::Board;
use base::shell::quoted;

/// File that only the old system has.
pub const OLD_FILE: &str = "/root/precious";
/// First program of a server. Long time slices halve an emulated boot, as in the lab's image.
const INIT: &str = "#!/bin/sh
mount -t debugfs debugfs /sys/kernel/debug && cd /sys/kernel/debug/sched &&
    echo 100000000 > base_slice_ns && echo NO_WAKEUP_PREEMPTION > features
cd /; touch /etc/.updated /var/.updated; exec /sbin/init
";
/// Directory of the firmware with Secure Boot.
const FIRMWARE: &str = "/usr/share/OVMF";
/// Start of the root partition, in bytes.
const ROOT_AT: u64 = 128 << 20;

/// System of a server.
#[derive(Debug, Clone, Copy)]
pub enum System {
    Debian,
    /// With the initrd of Fedora, and of Ubuntu 26.04.
    DebianWithDracut,
    DebianForArm64,
}

/// Writes the disk of a server, with its network and the lab's key for root. `options` are for its kernel.
pub fn disk(
    lab: &Lab,
    number: u8,
    path: &Path,
    system: System,
    options: &str,
) -> Result<(), LabError> {
    let (key, emulated) = (lab.key().public(), emulator_options()?);
    let mut files = vec![
        ("root/.ssh/authorized_keys".to_owned(), format!("{key}\n")),
        (OLD_FILE[1..].to_owned(), "precious\n".to_owned()),
        ("lab-init".to_owned(), INIT.to_owned()),
        ("etc/hostname".to_owned(), format!("server{number}\n")),
        (
            "boot/grub/grub.cfg".to_owned(),
            format!(
                "linux /vmlinuz rw quiet init=/lab-init {options} {emulated}\ninitrd /initrd.img\nboot\n"
            ),
        ),
    ];
    files.extend(hoster::network_files(number).map(|(path, text)| (format!("etc/{path}"), text)));

    let put = |(path, text): &(String, String)| {
        format!("printf %s {} > $0.mounted/{path}\n", quoted(text))
    };
    let script = format!(
        "cp --sparse=always $1 $0; mkdir $0.mounted; mount -o loop,offset={ROOT_AT} $0 $0.mounted\n{}chmod +x $0.mounted/lab-init",
        files.iter().map(put).collect::<String>()
    );
    let stock = crate::peers().join(match system {
        System::Debian => "stock/disk.raw",
        System::DebianWithDracut => "stock-dracut/disk.raw",
        System::DebianForArm64 => "stock-arm64/disk.raw",
    });
    Program::line("unshare --mount sh -euc")
        .arg(script)
        .arg(path)
        .arg(stock)
        .run(Duration::from_mins(5))
        .map(drop)
}

/// Returns a server with both cards, that boots from this disk.
pub fn spec(lab: &Lab, number: u8, disk: PathBuf) -> Result<Spec, LabError> {
    let (tap, hardware) = (lab.net().public_tap(number)?, hoster::hardware(number));
    let devices = format!(
        "-netdev tap,id=wan,ifname={tap},script=no,downscript=no -device virtio-net-pci,netdev=wan,romfile=,mac={hardware}"
    );
    let devices = devices.split(' ').map(str::to_owned).collect();
    Ok(Spec { user_data: None, disk: Some(disk), memory: 2048, devices, ..Spec::new(number, "") })
}

/// Returns a server with one disk.
pub fn plain(lab: &Lab, number: u8, options: &str) -> Result<Spec, LabError> {
    let path = lab.folder(&format!("node{number}"))?.join("stock.raw");
    disk(lab, number, &path, System::Debian, &format!("root=LABEL=stock {options}"))?;
    spec(lab, number, path)
}

/// Returns such a server with an arm64 CPU.
pub fn arm64(lab: &Lab, number: u8) -> Result<Spec, LabError> {
    let path = lab.folder(&format!("node{number}"))?.join("stock.raw");
    disk(lab, number, &path, System::DebianForArm64, "root=LABEL=stock")?;
    Ok(Spec { board: Board::Arm64, processors: 2, ..spec(lab, number, path)? })
}

/// Turns Secure Boot on. QEMU loads the kernel then, since the disk has no signed boot loader.
pub fn with_secure_boot(lab: &Lab, mut spec: Spec) -> Result<Spec, LabError> {
    let (variables, stock) = (lab.dir().join("secure.fd"), crate::peers().join("stock"));
    std::fs::copy(format!("{FIRMWARE}/OVMF_VARS_4M.ms.fd"), &variables)
        .map_err(LabError::file("write", &variables))?;
    spec.devices.extend([
        "-drive".to_owned(),
        format!("if=pflash,unit=0,format=raw,readonly=on,file={FIRMWARE}/OVMF_CODE_4M.ms.fd"),
        "-drive".to_owned(),
        format!("if=pflash,unit=1,format=raw,file={}", variables.display()),
    ]);

    let append =
        format!("rw quiet init=/lab-init root=LABEL=stock console=ttyS0 {}", emulator_options()?);
    let (kernel, initrd) = (stock.join("vmlinuz"), stock.join("initrd.img"));
    Ok(Spec { boot: Boot::Kernel { kernel, initrd, append }, ..spec })
}
