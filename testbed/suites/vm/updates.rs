//! Updates of the operating system: from one version to another, back, and past systems that fail.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use base::net::tls::{Secret, Subject};
use base::random::Random;
use testbed::cluster::{Cluster, Kind};
use testbed::error::chain;
use testbed::inputs;
use testbed::net::Net;
use testbed::operator::Operator;
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::progress::{Steps, say};
use testbed::ssh::Ssh;
use testbed::vm::{Firmware, Spec, Vm, image_folder, update_key};
use testbed::wait;

use super::rolling::lock_is;
use super::{BOOT, CHANGE, ETCDCTL, THREE, pages_are_served, ready, start, submit};

/// Port of the update server.
const PORT: u16 = 8000;
/// Timeout for an update on an emulated machine.
pub(super) const UPDATE: Duration = Duration::from_mins(10);

/// Check that the trial of the running system has ended. While its kernel image is renamed, the slot has no version.
const IS_ACCEPTED: &str = "update_engine_client -status | grep ' (running)'";

/// Number of losses of power, and the variable that changes it.
const KILLS: &str = "COREBOX_KILLS";
const KILLS_DEFAULT: u32 = 1;
/// Duration of an update on an emulated machine, in milliseconds.
const UPDATE_MS: u64 = 30_000;

/// Cloud-config of a machine with an update server.
const CONFIG: &str = "#cloud-config
coreos:
  update:
    group: lab
    server: SERVER
    reboot-strategy: 'off'
";

/// Part of a cloud-config with a health check. It fails or hangs only on the version that `/etc/lab-break`
/// names.
pub(super) const HEALTH_CHECK: &str = "
write_files:
  - path: /etc/corebox/health.conf
    content: CHECK_TIMEOUT=5
  - path: /etc/corebox/health.d/lab
    permissions: '0755'
    content: |
      #!/bin/sh
      . /usr/lib/os-release
      read -r version action < /etc/lab-break || exit 0
      [ \"$version\" = \"$VERSION\" ] || exit 0
      [ \"$action\" = hang ] && sleep 1000
      exit 1
";

/// Update server in a lab.
pub(super) struct Server {
    /// Versions of the image under test and of the next one.
    pub(super) versions: [String; 2],
    /// Command line for its packages and rules.
    omahad: Program,
    log: std::path::PathBuf,
    _running: RunningProgram,
}

impl Server {
    /// Publishes both images and serves them. No machine receives one before [`Server::offer`].
    pub(super) fn start(cluster: &Cluster) -> Self {
        Self::start_as(cluster, |omahad| omahad)
    }

    /// Like [`Server::start`], with the certificates from `tls-secret` on its port, and for the store of three machines.
    pub(super) fn encrypted(cluster: &Cluster, secret: &str) -> Self {
        let secret = Secret::new(secret);
        let (authority, own) = secret.authority().unwrap();
        let subject = Subject { name: "root".to_owned(), hosts: vec![Net::host().to_string()] };
        let issued = secret.issue(&authority, &subject).unwrap();
        let [ca, certificate, key] =
            [("ca", own.certificate), ("cert", issued.certificate), ("key", issued.key)].map(
                |(name, pem)| {
                    let path = cluster.lab().dir().join(format!("omahad-{name}.pem"));
                    std::fs::write(&path, pem).unwrap();
                    path
                },
            );
        let endpoints =
            THREE.map(|number| format!("https://{}:2379", Net::address(number))).join(",");
        Self::start_as(cluster, |omahad| {
            let omahad = omahad.env("OMAHAD_ENDPOINTS", &endpoints).env("OMAHAD_ETCD_CAFILE", &ca);
            let omahad =
                omahad.env("OMAHAD_ETCD_CERTFILE", &certificate).env("OMAHAD_ETCD_KEYFILE", &key);
            omahad
                .env("OMAHAD_TRUSTED_CA_FILE", &ca)
                .env("OMAHAD_CERT_FILE", &certificate)
                .env("OMAHAD_KEY_FILE", &key)
        })
    }

    fn start_as(cluster: &Cluster, settings: impl FnOnce(Program) -> Program) -> Self {
        let data = cluster.lab().folder("omahad").unwrap();
        let omahad = Program::new(testbed::binary()).args(["omahad", "--data-dir"]).arg(data);
        let omahad = settings(omahad).inside(cluster.lab().id());
        let image = image_folder().unwrap();
        let images = [image.clone(), image.with_file_name("next")];
        let key = update_key();
        let versions = images.map(|image| {
            let publish = omahad.clone().arg("publish").arg(image).arg("--key").arg(&key);
            let published = publish.args(["--level", "1", "--no-offer"]).run(UPDATE).unwrap();
            published.split(' ').next().unwrap().to_owned()
        });
        let log = cluster.lab().dir().join("omahad.log");
        let serve = omahad.clone().args(["--addr", &format!("0.0.0.0:{PORT}")]);
        let running = serve.start(cluster.lab().lifetime(), &log).unwrap();
        Self { versions, omahad, log, _running: running }
    }

    /// Offers the next version.
    pub(super) fn offer(&self) {
        self.offer_version(&self.versions[1]);
    }

    pub(super) fn offer_version(&self, version: &str) {
        self.omahad.clone().args(["offer", version]).run(CHANGE).unwrap();
    }

    /// Copies the files for an update by hand to a machine.
    pub(super) fn copy_to(&self, ssh: &Ssh, version: &str) {
        let key = self.omahad.clone().arg("key").arg(update_key()).run(CHANGE).unwrap();
        ssh.put("update-key.pub.pem", key.as_bytes()).unwrap();
        ssh.put("corebox", &std::fs::read(testbed::binary()).unwrap()).unwrap();
        let payload = format!("http://{}:{PORT}/packages/corebox-{version}.update", Net::host());
        ssh.run_within(&format!("chmod +x corebox && busybox wget -q {payload}"), UPDATE).unwrap();
    }

    /// Waits until a machine has reported a failure with this reason.
    fn hears(&self, reason: &str) {
        wait::until(&format!("the server to hear `{reason}`"), CHANGE, || {
            let log = std::fs::read_to_string(&self.log).map_err(|error| error.to_string())?;
            let is_told = |line: &str| line.contains("an update failed") && line.contains(reason);
            if log.lines().any(is_told) { Ok(()) } else { Err(log) }
        })
        .unwrap();
    }
}

/// Returns the URL of the update server.
pub(super) fn server_url() -> String {
    format!("http://{}:{PORT}/v1/update/", Net::host())
}

pub(super) fn version(ssh: &Ssh) -> String {
    ssh.run(". /usr/lib/os-release; echo $VERSION").unwrap().trim().to_owned()
}

/// Restarts a machine and waits until it has completed a boot, maybe after several attempts.
pub(super) fn restart(ssh: &Ssh) {
    restart_by(ssh, "systemctl reboot");
}

fn restart_by(ssh: &Ssh, command: &str) {
    let boot = ssh.run("cat /proc/sys/kernel/random/boot_id").unwrap();
    // The connection breaks.
    ssh.attempt(&format!("sudo sh -c '{command}'"), CHANGE).ok();
    // A machine that leaves a bad system boots twice.
    wait::until("a complete boot", BOOT * 2, || {
        ssh.disconnect();
        let now = format!(
            "cat /proc/sys/kernel/random/boot_id && systemctl is-active boot-complete.target && \
             {{ test -e /run/corebox/live || {IS_ACCEPTED}; }}"
        );
        let found = ssh.run(&now).map_err(|error| chain(&error))?;
        if found.starts_with(boot.trim()) { Err("it still runs".to_owned()) } else { Ok(()) }
    })
    .unwrap();
}

/// Waits until the update engine serves, after the boot.
fn engine_is_ready(ssh: &Ssh) {
    ssh.ready(BOOT).unwrap();
    wait::until("the update engine", BOOT, || {
        ssh.run("systemctl is-active update-engine").map_err(|error| chain(&error))
    })
    .unwrap();
}

/// Starts an update server, and a machine that it updates.
fn begin(steps: &Steps, firmware: Firmware) -> (Cluster, Server) {
    let mut cluster = Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap();
    let server = steps.step("two versions are published", || Server::start(&cluster));
    server.offer();
    let config = CONFIG.replace("SERVER", &server_url()) + HEALTH_CHECK;
    let spec = Spec { processors: 2, firmware, ..Spec::new(1, &config) };
    cluster.add_machine(Box::new(Vm::create(cluster.lab(), spec).unwrap())).unwrap();
    steps.step("the machine boots", || {
        engine_is_ready(cluster.machine(1).ssh());
        assert_eq!(version(cluster.machine(1).ssh()), server.versions[0]);
    });
    (cluster, server)
}

/// Returns to the version in the other slot.
pub(super) fn roll_back(ssh: &Ssh) {
    ssh.root("update_engine_client rollback").unwrap();
    restart(ssh);
}

/// Cuts the power at random moments of an update. Each time the machine boots, on either version.
fn lose_power(steps: &Steps, cluster: &mut Cluster, old: &str) {
    let kills = std::env::var(KILLS).map_or(KILLS_DEFAULT, |kills| kills.parse().unwrap());
    let random = Random::seeded(16);
    for number in 1..=kills {
        let delay = Duration::from_millis(random.below(UPDATE_MS));
        steps.step(&format!("loss of power {number}, {delay:?} after the update began"), || {
            cluster.machine(1).ssh().root("update_engine_client -check_for_update").unwrap();
            let (_timer, never) = mpsc::channel::<()>();
            never.recv_timeout(delay).unwrap_err();
            let machine = cluster.machine_mut(1);
            machine.kill();
            machine.power_on().unwrap();
            let ssh = cluster.machine(1).ssh();
            engine_is_ready(ssh);
            if version(ssh) != *old {
                roll_back(ssh);
            }
        });
    }
}

/// Installs the offered version.
pub(super) fn install(ssh: &Ssh, new: &str) {
    let output = ssh.run_within("sudo update_engine_client -update", UPDATE).unwrap();
    assert!(output.contains("CURRENT_OP=UPDATE_STATUS_UPDATED_NEED_REBOOT"), "{output}");
    let status = ssh.run("update_engine_client -status").unwrap();
    assert!(status.contains(&format!("SLOT_B={new} (next, 3 tries left)")), "{status}");
}

/// Waits until the running system is accepted. That follows `boot-complete.target`, and may follow the unlock.
pub(super) fn trial_ends(ssh: &Ssh) {
    wait::until("the end of the trial", BOOT, || ssh.run(IS_ACCEPTED)).unwrap();
}

/// Checks that the second version is accepted, and that the first one is in the other slot.
pub(super) fn is_updated(ssh: &Ssh, [old, new]: &[String; 2]) {
    assert_eq!(version(ssh), *new);
    trial_ends(ssh);
    let status = ssh.run("update_engine_client -status").unwrap();
    assert!(status.contains(&format!("SLOT_A={old} (ready)")), "{status}");
    assert!(status.contains(&format!("SLOT_B={new} (running)")), "{status}");
}

/// Defect of an installed system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Defect {
    FlippedByte,
    KernelPanic,
    FailingCheck,
    HangingCheck,
}

impl Defect {
    /// Returns the command that breaks a version in slot A, and the reason that the machine reports.
    fn command_and_reason(self, version: &str) -> (String, &'static str) {
        const NO_BOOT: &str = "the new system did not complete a boot";
        let (slot, kernel) = ("/dev/disk/by-partlabel/USR-A", "/boot/EFI/Linux/corebox-*+?.efi");
        let check = |action| format!("echo {version} {action} > /etc/lab-break");
        match self {
            Self::FlippedByte => {
                (format!("printf x | dd of={slot} bs=1 seek=1024 conv=notrunc && sync"), NO_BOOT)
            }
            Self::KernelPanic => (
                format!("sed -i 's/ quiet console=tty0/ rdinit=\\/not-a-file/g' {kernel} && sync"),
                NO_BOOT,
            ),
            Self::FailingCheck => (check("fail"), "health check lab failed"),
            Self::HangingCheck => (check("hang"), "health check lab takes longer than 5 s"),
        }
    }
}

/// Installs the first version again, with a defect. The machine must return to the second one.
pub(super) fn survive(steps: &Steps, ssh: &Ssh, server: &Server, defect: Defect) {
    let [bad, good] = &server.versions;
    let (command, reason) = defect.command_and_reason(bad);
    steps.step(&format!("{defect:?}: the machine returns to the good version"), || {
        ssh.run_within(&format!("sudo update_engine_client update --to {bad}"), UPDATE).unwrap();
        if matches!(defect, Defect::FailingCheck | Defect::HangingCheck) {
            allow_one_attempt(ssh, bad);
        }
        ssh.root(&command).unwrap();
        let begun = Instant::now();
        restart(ssh);
        say(&format!("  {} s from the restart to a complete boot", begun.elapsed().as_secs()));
        assert_eq!(version(ssh), *good);
        server.hears(reason);
    });
}

/// Leaves an installed version one attempt to boot, which is as bad as three and takes less time.
pub(super) fn allow_one_attempt(ssh: &Ssh, version: &str) {
    let rename = format!("mv *{version}+3.efi $(ls *{version}+3.efi | sed s/+3/+1/)");
    ssh.root(&format!("cd /boot/EFI/Linux; {rename}; sync")).unwrap();
}

/// The short form of the cluster with everything on, which needs three machines and is in `soak`.
#[test]
fn secured_machine_updates_under_the_lock_and_keeps_its_data() {
    let steps = Steps::default();
    let mut cluster = Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap();
    let operator = Operator::found(&mut cluster, &[1]).unwrap();
    let server = steps.step("two versions are published", || Server::start(&cluster));
    // The config ends in the section `update`.
    let config = operator.run("cat shop/member.yml").unwrap();
    let more = format!("    group: lab\n    server: '{}'\n  etcd2:\n  fleet:\n", server_url());
    let spec = Spec::new(1, &inputs::with_long_timeouts(&(config + &more)));
    cluster.add_machine(Box::new(Vm::create(cluster.lab(), spec).unwrap())).unwrap();
    let ids = steps.step("the machine boots, and joins fleet", || ready(&cluster, &[1]));
    let ssh = cluster.machine(1).ssh();
    steps.step("it stores a key and runs a service", || {
        engine_is_ready(ssh);
        ssh.run(&format!("{ETCDCTL} set /lab/greeting hello")).unwrap();
        submit(&cluster, inputs::EXAMPLE);
        start(&cluster, &["example@1.service"]);
        pages_are_served(&cluster, &[1]);
    });
    steps.step(
        "after a pause, it installs the offered version while another holds the lock",
        || {
            let shows =
                |state: &str| operator.until(&format!("corebox update | grep '{state}'"), UPDATE);
            ssh.run("locksmithctl lock lab").unwrap();
            operator.until("corebox update pause", CHANGE).unwrap();
            server.offer();
            shows("[0-9] *paused$").unwrap();
            assert!(operator.refused("corebox update start").unwrap().contains("are paused"));

            operator.run("corebox update resume").unwrap();
            operator.program("corebox update start").run(UPDATE).unwrap();
            shows(&format!("{} awaits its reboot; lock", server.versions[1])).unwrap();
        },
    );
    steps.step("it restarts once the lock is free, and accepts the version", || {
        restart_by(ssh, "locksmithctl unlock lab");
        is_updated(ssh, &server.versions);
    });
    steps.step("it has its key and its service, and frees the lock", || {
        assert_eq!(ready(&cluster, &[1]), ids);
        assert_eq!(ssh.run(&format!("{ETCDCTL} get /lab/greeting")).unwrap(), "hello\n");
        pages_are_served(&cluster, &[1]);
        lock_is(&cluster, 1, "a free lock", |status| status.starts_with("Available: 1"));
    });
    steps.step("it has its other parts, and only root reads its config", || {
        let parts = "systemctl is-active vulcand && ip link show flannel-wg";
        wait::until("vulcand and flannel", UPDATE, || ssh.run(parts)).unwrap();
        ssh.root("grep -rq tls-secret /media && nft list table inet corebox-metadata").unwrap();
        ssh.run("! ls /media").unwrap();
    });
}

#[test]
fn soak_update_survives_power_losses_and_bad_systems() {
    let steps = Steps::default();
    let (mut cluster, server) = begin(&steps, Firmware::Uefi);
    let old = &server.versions[0];
    lose_power(&steps, &mut cluster, old);
    let ssh = cluster.machine(1).ssh();
    steps.step("it installs the offered version", || install(ssh, &server.versions[1]));
    steps.step("the new version runs after a restart", || {
        restart(ssh);
        is_updated(ssh, &server.versions);
    });
    for defect in [Defect::FlippedByte, Defect::KernelPanic, Defect::HangingCheck] {
        survive(&steps, ssh, &server, defect);
    }
    steps.step("`rollback` returns to the first version", || {
        ssh.root("rm /etc/lab-break").unwrap();
        roll_back(ssh);
        assert_eq!(version(ssh), *old);
    });
}

#[test]
fn soak_bios_has_the_same_slots_and_tries() {
    let steps = Steps::default();
    let (cluster, server) = begin(&steps, Firmware::Bios);
    let ([old, new], ssh) = (&server.versions, cluster.machine(1).ssh());
    steps.step("the machine stops at once while it arms the new version", || {
        let stop = "update_engine_client -check_for_update; \
                    until set -- /boot/EFI/Linux/*+3.efi; test -e $1; do :; done; echo b > /proc/sysrq-trigger";
        // The connection breaks.
        ssh.attempt(&format!("sudo sh -c '{stop}'"), UPDATE).unwrap();
        ssh.disconnect();
        engine_is_ready(ssh);
        if version(ssh) == *old {
            say("  the name had not reached the disk");
            install(ssh, new);
            restart(ssh);
        }
        is_updated(ssh, &server.versions);
    });
    steps.step("`rollback` leads to the other version, also if the machine stops at once", || {
        for wanted in [old, new] {
            restart_by(ssh, "update_engine_client rollback && echo b > /proc/sysrq-trigger");
            assert_eq!(version(ssh), *wanted);
        }
    });
    for defect in [Defect::FlippedByte, Defect::KernelPanic] {
        survive(&steps, ssh, &server, defect);
    }
    let names = ssh.root("ls /boot/EFI/Linux").unwrap();
    assert!(names.contains(&format!("{old}+0-3.efi")), "{names}");
}
