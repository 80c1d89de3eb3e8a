//! Installation of the operating system on another disk.

use testbed::cluster::{Cluster, Kind};
use testbed::process::Lifetime;
use testbed::progress::Steps;
use testbed::vm::{self, Spec, Vm};

use super::ignition::empty_disk;
use super::updates::{UPDATE, restart};
use super::{BOOT, CHANGE};

/// Size of the second disk in bytes.
const DISK_BYTES: u64 = 4_000_000_000;

/// Config of which a second run would show.
const BUTANE: &str = "variant: flatcar\nversion: 1.1.0\nstorage: {files: [{path: /etc/lab, append: [{inline: once}]}]}\n";

#[test]
fn soak_system_is_installed_on_a_second_disk() {
    let steps = Steps::default();
    let mut cluster = Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap();
    let disk = empty_disk(&cluster, "second.raw", DISK_BYTES);
    let extra_disks = vec![vm::image().unwrap(), disk.clone()];
    let spec = Spec { processors: 2, extra_disks, ..Spec::new(1, "#cloud-config\n") };
    cluster.add_machine(Box::new(Vm::create(cluster.lab(), spec).unwrap())).unwrap();
    let ssh = cluster.machine(1).ssh();
    steps.step("the machine boots", || ssh.ready(BOOT).unwrap());
    steps.step("it installs the system on its second disk", || {
        let key = cluster.lab().key().public().trim();
        let config = format!("#cloud-config\nhostname: second\nssh_authorized_keys: [\"{key}\"]\n");
        ssh.put("/tmp/config.yml", config.as_bytes()).unwrap();
        ssh.put("/tmp/config.bu", BUTANE.as_bytes()).unwrap();
        ssh.put("/tmp/bad.bu", format!("{BUTANE}passwd: [").as_bytes()).unwrap();
        let device = |number: u8| format!("/dev/disk/by-id/virtio-extra{number}");
        let install = format!("sudo coreos-install -d {} -f {}", device(2), device(1));
        let asked = ssh.attempt(&format!("echo no | {install}"), CHANGE).unwrap();
        assert!(asked.stderr.contains("the disk is not erased"), "{}", asked.stderr);
        let running = ssh.attempt(&format!("{} --yes", install.replace("extra2", "none")), CHANGE);
        assert!(running.unwrap().stderr.contains("is not a disk"));
        let bad = ssh.attempt(&format!("{install} -i /tmp/bad.bu --yes"), CHANGE).unwrap().stderr;
        assert!(bad.contains("no machine could apply") && !bad.contains("writing"), "{bad}");
        let good = format!("{install} -c /tmp/config.yml -i /tmp/config.bu --yes 2>&1");
        assert!(!ssh.run_within(&good, UPDATE).unwrap().contains("warning"));
    });
    cluster.machine_mut(1).shut_down(CHANGE * 2).unwrap();
    cluster.remove(1);
    let spec = Spec { user_data: None, processors: 2, disk: Some(disk), ..Spec::new(1, "") };
    cluster.add_machine(Box::new(Vm::create(cluster.lab(), spec).unwrap())).unwrap();
    let ssh = cluster.machine(1).ssh();
    steps.step("a machine boots from this disk, with both configs", || {
        ssh.ready(BOOT).unwrap();
        assert_eq!(ssh.run("hostname; cat /etc/lab").unwrap(), "second\nonce");
    });
    steps.step("`corebox reset` empties it, except for what it keeps", || {
        ssh.root("touch /home/core/lost /opt/kept").unwrap();
        let keep = "--keep /var/lib/coreos-install --keep /opt/kept";
        ssh.root(&format!("corebox reset --yes {keep}")).unwrap();
        let machine_id = ssh.run("cat /etc/machine-id").unwrap();
        restart(ssh);
        assert_eq!(
            ssh.run("hostname; ls /home/core /opt").unwrap(),
            "second\n/home/core:\n\n/opt:\nbin\nkept\n"
        );
        assert_eq!(ssh.run("cat /etc/lab").unwrap(), "once", "Ignition runs again");
        assert_ne!(ssh.run("cat /etc/machine-id").unwrap(), machine_id);
    });
}
