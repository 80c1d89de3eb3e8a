//! Data disks of Ignition on booted machines: a partition, a mirror and two encrypted volumes.

use std::fs::{self, File};
use std::path::PathBuf;

use testbed::cluster::{Cluster, Kind};
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::progress::Steps;
use testbed::ssh::Ssh;
use testbed::vm::{Spec, Vm};
use testbed::wait;

use super::ignition::{empty_disk, is_set_up};
use super::{BOOT, CHANGE};

/// The disks, in the order of `virtio-extra1` and so on.
const DISKS: [&str; 5] = ["plain", "mirror1", "mirror2", "by-tpm", "by-key"];
const DISK_BYTES: u64 = 128 << 20;

/// On a busy computer an emulated machine finds its disks after a minute, and a degraded mirror starts 30 s later.
/// So the boot waits longer than systemd's 90 s.
const CONFIG: &str = r#"variant: fcos
version: 1.5.0
passwd: {users: [{name: core, ssh_authorized_keys: ["KEY"]}]}
storage:
  disks:
    - {device: DISK1, wipe_table: true, partitions: [{number: 2, label: scratch, size_mib: 16}, {number: 1, label: plain}]}
    - {device: DISK2, wipe_table: true, partitions: [{label: mirror1}]}
    - {device: DISK3, wipe_table: true, partitions: [{label: mirror2}]}
  raid:
    - {name: mirror, level: raid1, devices: [/dev/disk/by-partlabel/mirror1, /dev/disk/by-partlabel/mirror2]}
  luks:
    - {name: tpm, device: DISK4, clevis: {tpm2: true}}
    - {name: key, device: DISK5, discard: true, key_file: {inline: right}, options: [--pbkdf, pbkdf2, --iter-time, "10"]}
  filesystems:
    - {device: /dev/disk/by-partlabel/scratch, format: ext4, wipe_filesystem: true}
    - {device: /dev/disk/by-partlabel/plain, format: ext4, path: /var/plain, with_mount_unit: true}
    - {device: /dev/md/mirror, format: btrfs, path: /var/mirror, with_mount_unit: true}
    - {device: /dev/mapper/tpm, format: ext4, path: /var/tpm, with_mount_unit: true}
    - {device: /dev/mapper/key, format: ext4, path: /var/key, with_mount_unit: true, mount_options: [data=ordered, nofail]}
  files:
    - {path: /etc/systemd/system.conf.d/disks.conf, contents: {inline: "[Manager]\nDefaultDeviceTimeoutSec=5min\n"}}
"#;

const TEXT: &str = "precious-text";
const ALL: &str = "findmnt -no TARGET /var/plain; findmnt -no TARGET /var/mirror; findmnt -no TARGET /var/tpm; findmnt -no TARGET /var/key";
const MOUNTED: &str = "/var/plain /var/mirror /var/tpm /var/key";

struct Lab {
    cluster: Cluster,
    disks: [PathBuf; 5],
    config: String,
    tpm: Option<RunningProgram>,
}

impl Lab {
    fn socket(&self) -> String {
        self.cluster.lab().sockets().join("tpm").display().to_string()
    }

    /// Starts the TPM with this name. It serves one boot.
    fn start_tpm(&mut self, name: &str) {
        self.tpm = None;
        fs::remove_file(self.socket()).ok();
        let state = self.cluster.lab().folder(name).unwrap();
        let line = format!(
            "swtpm socket --tpm2 --tpmstate dir={} --ctrl type=unixio,path={}",
            state.display(),
            self.socket()
        );
        self.tpm = Some(
            Program::line(&line).start(Lifetime::Owned, &state.with_extension("log")).unwrap(),
        );
        wait::until("the TPM", CHANGE, || fs::metadata(self.socket())).unwrap();
    }

    /// Boots a new installation with the data disks.
    fn install(&mut self, number: u8) -> &Ssh {
        self.start_tpm("first-tpm");
        let tpm = format!(
            "-chardev socket,id=tpm,path={} -tpmdev emulator,id=tpm,chardev=tpm -device tpm-tis,tpmdev=tpm",
            self.socket()
        );
        let devices = tpm.split(' ').map(str::to_owned).collect();
        let spec = Spec {
            processors: 2,
            extra_disks: self.disks.to_vec(),
            devices,
            ..Spec::new(number, &self.config)
        };
        self.cluster.add_machine(Box::new(Vm::create(self.cluster.lab(), spec).unwrap())).unwrap();
        self.cluster.machine(number).ssh()
    }

    fn shut_down(&mut self, number: u8) {
        self.cluster.machine_mut(number).shut_down(BOOT).unwrap();
    }

    fn boot(&mut self, number: u8, tpm: &str) -> &Ssh {
        self.start_tpm(tpm);
        self.cluster.machine_mut(number).power_on().unwrap();
        self.cluster.machine(number).ssh()
    }
}

fn has_files(ssh: &Ssh, directories: &[&str]) {
    let files: Vec<_> = directories.iter().map(|name| format!("/var/{name}/file")).collect();
    is_set_up(ssh, &format!("cat {}", files.join(" ")), &vec![TEXT; files.len()].join(" "));
}

#[test]
fn soak_disks_outlive_a_reinstall_a_lost_mirror_and_need_their_tpm() {
    let (steps, cluster) = (Steps::default(), Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap());
    let config = CONFIG
        .replace("KEY", cluster.lab().key().public().trim())
        .replace("DISK", "/dev/disk/by-id/virtio-extra");
    let mut lab = Lab {
        disks: DISKS.map(|name| empty_disk(&cluster, name, DISK_BYTES)),
        cluster,
        config,
        tpm: None,
    };
    let everywhere = ["plain", "mirror", "tpm", "key"];
    steps.step("a first boot sets up the disks, and they get files", || {
        let ssh = lab.install(1);
        is_set_up(ssh, ALL, MOUNTED);
        ssh.root(&format!(
            "for name in {}; do echo {TEXT} > /var/$name/file; done",
            everywhere.join(" ")
        ))
        .unwrap();
        ssh.root("mdadm --wait /dev/md/mirror; sync").unwrap();
        lab.shut_down(1);
    });
    steps.step("only the encrypted disks have no plain text", || {
        let has_text =
            |disk| Program::line(&format!("grep -q {TEXT}")).arg(disk).run(CHANGE).is_ok();
        assert_eq!(lab.disks.each_ref().map(has_text), [true, true, true, false, false]);
    });
    steps.step("the second boot opens everything", || {
        has_files(lab.boot(1, "first-tpm"), &everywhere);
    });
    steps.step("bad input is refused, and changes no byte", || {
        refuses_bad_input(lab.cluster.machine(1).ssh(), &lab.config);
    });
    lab.shut_down(1);
    steps.step("the machine loses power while it writes", || {
        let ssh = lab.boot(1, "first-tpm");
        is_set_up(ssh, ALL, MOUNTED);
        ssh.root(&format!(
            "for name in {MOUNTED}; do dd of=$name/new conv=fsync < /proc/version; done"
        ))
        .unwrap();
        lab.cluster.machine_mut(1).kill();
    });
    steps.step("a new installation with the same config has all files", || {
        let ssh = lab.install(2);
        has_files(ssh, &everywhere);
        is_set_up(ssh, "systemctl is-system-running --wait", "running");
        lab.shut_down(2);
    });
    steps.step(
        "it boots without one disk of the mirror, and without one that has `nofail`",
        || {
            for lost in [1, 4] {
                File::create(&lab.disks[lost]).unwrap().set_len(DISK_BYTES).unwrap();
            }
            let ssh = lab.boot(2, "first-tpm");
            has_files(ssh, &["plain", "mirror", "tpm"]);
            is_set_up(
                ssh,
                "grep -o _U /proc/mdstat; systemctl is-active multi-user.target",
                "_U active",
            );
            lab.shut_down(2);
        },
    );
    steps.step("another TPM opens nothing; the boot stops, and the owner gets in", || {
        let states =
            "sudo systemctl is-active systemd-cryptsetup@tpm emergency.target; ls /var/tpm";
        is_set_up(lab.boot(2, "second-tpm"), states, "failed active");
    });
}

/// Runs Ignition again, with the disks as a new machine finds them.
fn refuses_bad_input(ssh: &Ssh, config: &str) {
    let release = format!(
        "umount {MOUNTED} && systemctl stop 'systemd-cryptsetup@*' && mdadm --stop /dev/md/mirror && rm /etc/.ignition-result.json"
    );
    ssh.root(&release).unwrap();
    let sums = || ssh.run_within("sudo sh -c 'cksum /dev/disk/by-id/virtio-extra?'", BOOT).unwrap();
    let before = sums();
    for (right, wrong, why) in [
        ("inline: right", "inline: wrong", "the key does not open the existing volume"),
        (", clevis: {tpm2: true}", "", "neither `keyFile` nor `wipeVolume` is set"),
        ("by-partlabel/mirror2]", "by-partlabel/scratch]", "is not a member of it"),
        ("by-partlabel/mirror2]", "by-partlabel/absent]", "it has not appeared"),
        ("level: raid1", "level: raid0", "the array exists as raid1"),
        ("/dev/mapper/key, format: ext4", "/dev/mapper/key, format: xfs", "it has `ext4`"),
    ] {
        ssh.put("/tmp/wrong.bu", config.replace(right, wrong).as_bytes()).unwrap();
        let ended = ssh.attempt("sudo ignition /tmp/wrong.bu", BOOT).unwrap();
        assert!(!ended.status.success() && ended.stderr.contains(why), "{why}: {}", ended.stderr);
        assert_eq!(sums(), before, "{why}");
    }
    ssh.root("! ls /dev/md/mirror && ! ls /dev/mapper/key && ! ls /dev/mapper/tpm").unwrap();
}
