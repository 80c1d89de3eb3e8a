//! The system that runs from memory: over the network, and from the ISO.

use std::fs;
use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::time::Instant;

use testbed::cluster::{Cluster, Kind};
use testbed::inputs;
use testbed::net::{BOOT_PORT, Net};
use testbed::process::{Lifetime, Program};
use testbed::progress::{Steps, say};
use testbed::vm::{Boot, Firmware, Spec, Vm, image_folder};

use super::ignition::empty_disk;
use super::updates::restart;
use super::{BOOT, CHANGE, console_has, file_has, mock, ready};

const DISK_BYTES: u64 = 4_000_000_000;
const MESSAGE: &str = "This system runs from memory, and does not update itself.";

pub(super) fn built(name: &str) -> PathBuf {
    image_folder().unwrap().with_file_name("live").join(name)
}

fn lab() -> Cluster {
    let cluster = Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap();
    serve(&cluster);
    cluster
}

/// Serves the files for PXE to which the lab's DHCP server leads, and a config with the lab's key.
pub(super) fn serve(cluster: &Cluster) {
    let server = SocketAddrV4::new(Net::host(), BOOT_PORT);
    let files = [
        (
            "/boot.ipxe",
            format!(
                "#!ipxe\nset options cloud-config-url=http://{server}/config\nchain corebox.ipxe\n"
            ),
        ),
        ("/config", with_key(cluster, "#cloud-config\n")),
    ];
    mock::serve(cluster.net(), server, move |request| {
        let name = request.line.trim_start_matches("GET /");
        fs::read(built(name)).map_or_else(|_| mock::file(&files, request), |bytes| (200, bytes))
    });
}

fn with_key(cluster: &Cluster, config: &str) -> String {
    format!("{config}ssh_authorized_keys: [\"{}\"]\n", cluster.lab().key().public().trim())
}

/// Returns a machine with a blank disk, and without a config drive.
pub(super) fn blank(cluster: &Cluster, number: u8, firmware: Firmware) -> Spec {
    let disk = empty_disk(cluster, &format!("blank{number}.raw"), DISK_BYTES);
    let spec =
        Spec { user_data: None, disk: Some(disk), boot: Boot::Network, ..Spec::new(number, "") };
    Spec { memory: 1536, processors: 2, firmware, ..spec }
}

pub(super) fn start(cluster: &mut Cluster, spec: Spec) {
    cluster.add_machine(Box::new(Vm::create(cluster.lab(), spec).unwrap())).unwrap();
}

#[test]
fn soak_live_machines_install_themselves_and_form_a_cluster() {
    let (steps, mut cluster) = (Steps::default(), lab());
    let url = cluster.discovery_url(2).unwrap();
    let config = with_key(&cluster, &inputs::cluster(&url));
    for (number, firmware) in [(1, Firmware::Bios), (2, Firmware::Uefi)] {
        let spec = blank(&cluster, number, firmware);
        start(&mut cluster, spec);
        let ssh = cluster.machine(number).ssh();
        steps.step(&format!("{firmware:?}: a blank machine boots by PXE"), || {
            ssh.ready(BOOT).unwrap();
            assert_eq!(
                ssh.run_within("systemctl is-system-running --wait", BOOT).unwrap(),
                "running\n"
            );
            assert!(ssh.login("exit\n", CHANGE).unwrap().contains(MESSAGE));
            assert!(
                ssh.attempt("update_engine_client -status", CHANGE)
                    .unwrap()
                    .stderr
                    .contains("from memory")
            );
            ssh.root("dmsetup table usr | grep verity && docker version").unwrap();
        });
        steps.step("it installs itself", || {
            ssh.put("/tmp/node.yml", config.as_bytes()).unwrap();
            let install =
                "sudo coreos-install -d /dev/vda -c /tmp/node.yml --kernel-options lab=1 --yes";
            ssh.run_within(install, BOOT).unwrap();
            ssh.attempt("sudo systemctl reboot", CHANGE).ok();
            ssh.disconnect();
        });
    }
    steps.step("both start from their disks, and form a cluster", || {
        ready(&cluster, &[1, 2]);
        for machine in cluster.machines() {
            machine.ssh().run("test -e /run/corebox/esp && grep -w lab=1 /proc/cmdline").unwrap();
        }
    });
}

#[test]
fn soak_live_iso_boots_from_a_cd_and_a_stick() {
    for (firmware, is_cd) in [
        (Firmware::Bios, true),
        (Firmware::Uefi, true),
        (Firmware::Bios, false),
        (Firmware::Uefi, false),
    ] {
        let mut cluster = Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap();
        let mut spec = Spec { boot: Boot::Disk, ..blank(&cluster, 1, firmware) };
        if is_cd {
            spec.add_cdrom(&built("corebox.iso"), ",bootindex=1");
        } else {
            spec.disk = Some(built("corebox.iso").canonicalize().unwrap());
        }
        start(&mut cluster, spec);
        Steps::default().step(&format!("{firmware:?}, from a CD: {is_cd}"), || {
            for text in [MESSAGE, "core@localhost"] {
                console_has(cluster.machine(1), text);
            }
        });
    }
}

#[test]
fn soak_live_root_is_on_a_disk_and_a_cut_initrd_is_named() {
    let mut cluster = lab();
    let words = fs::read_to_string(built("cmdline")).unwrap();
    let (_, options) = words.split_once(' ').unwrap();
    let append = format!(
        "{options} root=LABEL=ROOT cloud-config-url=http://{}:{BOOT_PORT}/config",
        Net::host()
    );
    let boot = |initrd| Boot::Kernel { kernel: built("vmlinuz"), initrd, append: append.clone() };
    let cut = cluster.lab().dir().join("cut.initrd");
    fs::write(&cut, &fs::read(built("corebox-pxe.initrd")).unwrap()[..50 << 20]).unwrap();
    let spec = Spec { boot: boot(cut), ..blank(&cluster, 1, Firmware::Bios) };
    start(&mut cluster, spec);
    console_has(cluster.machine(1), "the initrd is cut off");
    cluster.remove(1);

    let spec =
        Spec { boot: boot(built("corebox-pxe.initrd")), ..blank(&cluster, 2, Firmware::Bios) };
    Program::line("mke2fs -q -t ext4 -L ROOT")
        .arg(spec.disk.as_ref().unwrap())
        .run(CHANGE)
        .unwrap();
    start(&mut cluster, spec);
    let ssh = cluster.machine(2).ssh();
    ssh.ready(BOOT).unwrap();
    ssh.run("echo kept > note").unwrap();
    restart(ssh);
    file_has(ssh, "note", "kept");
}

/// Prints the figures of `docs/benchmarks.md`.
#[test]
fn soak_live_and_other_boots_are_timed() {
    let mut first = None;
    for (name, firmware, has_drive, is_pxe) in [
        ("UEFI", Firmware::Uefi, true, false),
        ("BIOS", Firmware::Bios, true, false),
        ("without any metadata", Firmware::Uefi, false, false),
        ("PXE by BIOS", Firmware::Bios, false, true),
        ("PXE by UEFI", Firmware::Uefi, false, true),
    ] {
        let mut cluster = lab();
        let user_data = has_drive.then(|| "#cloud-config\n".to_owned());
        let from_disk = Spec { processors: 2, firmware, user_data, ..Spec::new(1, "") };
        let spec = if is_pxe { blank(&cluster, 1, firmware) } else { from_disk };
        start(&mut cluster, spec);
        let begun = Instant::now();
        console_has(cluster.machine(1), "corebox: boot-complete");
        let seconds = begun.elapsed().as_secs_f64();
        say(&format!(
            "{name}: {seconds:.1} s, {:.2} of the first",
            seconds / *first.get_or_insert(seconds)
        ));
    }
}
