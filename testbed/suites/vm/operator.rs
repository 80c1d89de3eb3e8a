//! A machine whose disk is installed as the operator's manual describes.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::Path;

use testbed::cluster::Cluster;
use testbed::process::Program;
use testbed::progress::Steps;
use testbed::ssh::Ssh;
use testbed::vm::{self, Spec};

use super::{BOOT, CHANGE};
use crate::manual::{self, pages::Block};

/// Size of the disk that the manual requires, in bytes.
const DISK_BYTES: u64 = 4_000_000_000;
const SECTOR_BYTES: u64 = 512;
/// Number of the partition for the cloud-config, as the manual names it.
const OEM_PARTITION: u32 = 6;

/// Writes the image and a cloud-config to a disk, as the manual describes. Returns a machine with this disk.
pub(super) fn machine(steps: &Steps, cluster: &Cluster, number: u8, config: &str) -> Spec {
    let dir = cluster.lab().folder("installed").unwrap();
    let key = cluster.lab().key().public().trim().to_owned();
    let config = format!("{config}hostname: installed\nssh_authorized_keys: [\"{key}\"]\n");
    fs::write(dir.join("node.yml"), config).unwrap();
    symlink(vm::image().unwrap(), dir.join("corebox.img")).unwrap();
    let disk = dir.join("disk.raw");
    File::create(&disk).unwrap().set_len(DISK_BYTES).unwrap();
    steps.step("image and cloud-config are written to a disk", || {
        let run = |block: &Block, variable: &'static str, device: &LoopDevice| {
            let script = format!("set -eu; cd '{}'\n{}", dir.display(), block.script);
            Program::line("bash -c").arg(script).env(variable, &device.0).run(CHANGE).unwrap();
        };
        let blocks = manual::blocks("install.md", "disk");
        let [write, configure] = &blocks[..] else { panic!("the page has other steps") };
        run(write, "disk", &LoopDevice::attach(&disk, &["--partscan"]));
        let part =
            format!("partx --show --nr {OEM_PARTITION} --noheadings --bytes --output START,SIZE");
        let part = Program::line(&part).arg(&disk).run(CHANGE).unwrap();
        let (start, bytes) = part.trim().split_once(' ').unwrap();
        let start = start.parse::<u64>().unwrap() * SECTOR_BYTES;
        let limits = [format!("--offset={start}"), format!("--sizelimit={}", bytes.trim())];
        run(configure, "oem", &LoopDevice::attach(&disk, &limits));
    });
    Spec { user_data: None, disk: Some(disk), ..Spec::new(number, "") }
}

/// Checks that machine, also by the commands of the page.
pub(super) fn check(steps: &Steps, ssh: &Ssh) {
    assert_eq!(ssh.run("hostname").unwrap(), "installed\n");
    steps.step("install.md", || manual::run(ssh, "install.md", "machine", BOOT));
    steps.step("ROOT fills the disk", || {
        let size = ssh.run("df --output=size --block-size=1M / | tail -n 1").unwrap();
        assert!(size.trim().parse::<u32>().unwrap() > 1500, "{size}");
    });
}

/// Loop device for a disk image or one of its partitions, since the nodes of partitions are missing
/// in a container. Dropping it detaches the device.
struct LoopDevice(String);

impl LoopDevice {
    fn attach(file: &Path, options: &[impl AsRef<str>]) -> Self {
        let options = options.iter().map(AsRef::as_ref);
        let attach = Program::line("losetup --find --show").args(options).arg(file);
        Self(attach.run(CHANGE).unwrap().trim().to_owned())
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let detached = Program::line("losetup --detach").arg(&self.0).run(CHANGE);
        if let Err(error) = detached {
            testbed::progress::say(&format!("{} stays: {error}", self.0));
        }
    }
}
