//! `corebox machine install` on emulated servers that run Debian, or a system in memory.

use std::fs;
use std::time::{Duration, Instant};

use testbed::cluster::{Cluster, Kind};
use testbed::net::Net;
use testbed::operator::{Operator, with_agent};
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::progress::{Steps, say};
use testbed::vm::stock::{self, OLD_FILE, System};
use testbed::vm::{Boot, Firmware, Spec, config_drive, update_key};
use testbed::{hoster, inputs, wait};

use super::ignition::empty_disk;
use super::{BOOT, CHANGE, console_has, live, rolling, updates};

/// Timeout for an installation.
const INSTALL: Duration = Duration::from_mins(40);

/// First words of the new system on the console.
const IN_MEMORY: &str = "/usr is in memory";
/// Script that makes a release of the lab's system, which boots faster in an emulator.
const RELEASE: &str = "mkdir release; cd release; ln -s $built/{vmlinuz,corebox-pxe.initrd,cmdline} ../bin/corebox .
    zstd -q -1 $built/corebox.img -o corebox.img.zst; sha256sum * > SHA256SUMS; omahad sign SHA256SUMS --key $key";

/// Owner of one server, with a new cluster for it.
struct Owner {
    cluster: Cluster,
    operator: Operator,
    /// The server, as `ssh` takes it.
    server: String,
}

impl Owner {
    /// `member` is the address that the cluster lists.
    fn new(cluster: Cluster, server: String, member: impl std::fmt::Display) -> Self {
        let (operator, updates) = (Operator::of(&cluster).unwrap(), updates::server_url());
        operator.configure_ssh().unwrap();
        let new = format!("corebox cluster new shop --members {member} --update-server {updates}");
        operator.run(&new).unwrap();
        let (built, key) = (live::built(""), update_key());
        let release = format!("built={} key={}\n{RELEASE}", built.display(), key.display());
        operator.run(&release).unwrap();

        let path = operator.home.join("shop/member.yml");
        let config = fs::read_to_string(&path).unwrap() + "  etcd2:\n  fleet:\n";
        fs::write(path, inputs::with_long_timeouts(&config)).unwrap();
        Self { cluster, operator, server }
    }

    fn at_a_hoster(number: u8, member: impl std::fmt::Display) -> Self {
        let server = format!("root@{}", hoster::public(number));
        Self::new(Cluster::at_a_hoster(Kind::Vms).unwrap(), server, member)
    }

    /// Starts the server, and waits for a login.
    fn rent(&mut self, spec: Spec) {
        live::start(&mut self.cluster, spec);
        self.operator.until(&format!("ssh {} true", self.server), BOOT).unwrap();
    }

    /// Runs a command in the old system.
    fn on_old(&self, command: &str) -> String {
        let command = base::shell::quoted(command);
        self.operator.run(&format!("ssh {} {command}", self.server)).unwrap()
    }

    fn command(&self, flags: &str) -> String {
        format!("corebox machine install {} --release release {flags}", self.server)
    }

    /// Installs the server, and returns all that the command has printed.
    fn install(&self, flags: &str) -> String {
        let script =
            format!("set -o pipefail; {} --yes 2>&1 | tee install.log", self.command(flags));
        let printed = self.operator.program(&script).run(INSTALL).unwrap();
        say(&printed);
        assert!(printed.contains("is in the cluster"));
        printed
    }

    /// Starts an installation, and waits until it has printed these words.
    fn begin(&self, words: &str) -> RunningProgram {
        let log = self.operator.home.join("begun.log");
        fs::write(&log, "").unwrap();
        let program = self.operator.program(&self.command("--yes"));
        let client = program.start(Lifetime::Detached, &log).unwrap();
        self.has_printed(words);
        client
    }

    fn has_printed(&self, words: &str) {
        wait::until_exactly(&format!("`{words}`"), INSTALL, || {
            let printed = fs::read_to_string(self.operator.home.join("begun.log")).unwrap();
            assert!(printed.contains(words) || !printed.contains("hint:"), "{printed}");
            if printed.contains(words) { Ok(()) } else { Err(printed) }
        })
        .unwrap();
    }

    fn is_refused(&self, flags: &str, words: &str) {
        let why = self.operator.refused(&self.command(flags)).unwrap();
        assert!(why.contains(words), "{why}");
    }

    fn is_untouched(&self) {
        self.on_old(&format!("grep precious {OLD_FILE} && test ! -e /var/lib/corebox-install"));
    }
}

fn add_devices(spec: &mut Spec, line: &str) {
    spec.devices.extend(line.split_whitespace().map(str::to_owned));
}

#[test]
fn soak_install_takes_a_small_server_behind_bios_and_updates_it() {
    let (steps, mut owner) = (Steps::default(), Owner::at_a_hoster(1, hoster::public(1)));
    let spec = stock::plain(owner.cluster.lab(), 1, "").unwrap();
    let spec = Spec { firmware: Firmware::Bios, memory: 1024, has_serial_port: false, ..spec };
    steps.step("Debian boots with 1 GiB, and without a serial port", || owner.rent(spec));

    let begun = Instant::now();
    steps.step("it is installed", || owner.install(""));
    let installation = begun.elapsed();
    steps.step("it has its addresses, and no host key needs a question", || {
        let script = "export FLEETCTL_STRICT_HOST_KEY_CHECKING=true
            fleetctl --ssh-timeout 60 ssh server1 ip address < /dev/null";
        let addresses = owner.operator.run(&with_agent(script)).unwrap();
        for text in ["203.0.113.11/32", "2001:db8::11/64", "mtu 1450", "10.99.0.11/24"] {
            assert!(addresses.contains(text), "{addresses}");
        }
        owner.operator.until("corebox status", BOOT).unwrap();
    });
    steps.step("a second run leaves it alone, and another cluster is refused", || {
        assert!(owner.install("").contains("stays as it is"));
        let other = "corebox cluster new other --members 192.0.2.1; corebox context use shop";
        owner.operator.run(&format!("{other}; cp -r shop/servers other")).unwrap();
        owner.is_refused("--directory other --yes", "another cluster");
    });

    // The figure of `docs/benchmarks.md`.
    steps.step("a boot from its disk and one by PXE are timed", || {
        owner.cluster.machine_mut(1).shut_down(BOOT).unwrap();
        live::serve(&owner.cluster);
        let blank = Spec { processors: 1, ..live::blank(&owner.cluster, 2, Firmware::Bios) };

        let begun = Instant::now();
        live::start(&mut owner.cluster, blank);
        console_has(owner.cluster.machine(2), "corebox: boot-complete");
        owner.cluster.remove(2);
        owner.cluster.machine_mut(1).power_on().unwrap();
        let ssh = owner.cluster.machine(1).ssh();
        wait::until("the boot", BOOT, || ssh.run("systemctl is-active boot-complete.target"))
            .unwrap();
        let ratio = installation.div_duration_f64(begun.elapsed());
        say(&format!("  the installation took {installation:.0?}, {ratio:.2} of these two"));
    });
    steps.step("it updates", || {
        let server = updates::Server::start(&owner.cluster);
        server.offer();
        let ssh = owner.cluster.machine(1).ssh();
        wait::until("the engine", BOOT, || ssh.root("update_engine_client -check_for_update"))
            .unwrap();
        rolling::runs(&owner.cluster, 1, &server.versions[1]);
        updates::is_updated(ssh, &server.versions);
        owner.operator.until("corebox status", BOOT).unwrap();
    });
}

#[test]
fn soak_install_takes_a_mirror_and_keeps_data_and_boot_order() {
    let (steps, mut owner) = (Steps::default(), Owner::at_a_hoster(2, Net::address(2)));
    let lab = owner.cluster.lab();
    let data = empty_disk(&owner.cluster, "data.raw", 64 << 20);
    Program::line("mke2fs -q -t ext4 -L data").arg(&data).run(CHANGE).unwrap();
    let mut spec = Spec { boot: Boot::Variables, ..stock::spec(lab, 2, data).unwrap() };
    let halves = ["a", "b"].map(|half| (half, lab.dir().join(format!("{half}.raw"))));
    let options = "console=ttyS0 root=/dev/md0 mirror=/dev/nvme0n1p3,/dev/nvme1n1p3";
    stock::disk(lab, 2, &halves[0].1, System::Debian, options).unwrap();
    Program::line("cp --sparse=always").args([&halves[0].1, &halves[1].1]).run(BOOT).unwrap();
    for (half, path) in halves {
        let drive = format!("if=none,id={half},format=raw,cache=unsafe,file={}", path.display());
        add_devices(&mut spec, &format!("-drive {drive} -device nvme,drive={half},serial={half}"));
    }

    let (seed, image) = (lab.folder("cidata").unwrap(), lab.dir().join("cidata.iso"));
    let user = "#cloud-config\nusers:\n  - {name: hoster, passwd: $1$a$44cUw6Nm5bX0muHWNIwub0}\n";
    fs::write(seed.join("user-data"), user).unwrap();
    fs::write(seed.join("meta-data"), "instance-id: one\n").unwrap();
    config_drive::cdrom(&image, &seed, "cidata").unwrap();
    spec.add_cdrom(&image, "");

    let sum = steps.step("Debian boots from a mirror, after the network", || {
        owner.rent(spec);
        owner.on_old(
            r#"efibootmgr -q -c -d /dev/nvme0n1 -p 2 -L debian -l '\EFI\BOOT\BOOTX64.EFI'
            number() { efibootmgr | sed -n "s/^Boot\(....\). $1.*/\1/p" | head -n 1; }
            efibootmgr -q -o $(number 'UEFI PXEv4'),$(number debian); sha256sum < /dev/vda"#,
        )
    });
    let order = "od -An -tx2 -j4 /sys/firmware/efi/efivars/BootOrder-*";
    let network = owner.on_old(order).split_whitespace().next().unwrap().to_owned();
    steps.step("both halves must be named", || {
        owner.is_refused("--yes", "name one of its disks");
        owner.is_refused("--yes --disk /dev/nvme0n1", "--wipe /dev/nvme1n1");
        owner.is_refused("--yes --disk /dev/nvme7n1", "none of its disks");
        owner.is_untouched();
    });

    let printed =
        steps.step("it is installed", || owner.install("--disk /dev/nvme1n1 --wipe /dev/nvme0n1"));
    assert!(
        printed.contains("no mirror") && printed.contains("reaches the members at 203.0.113.12")
    );
    steps.step("data and order are as before, and the hoster's user is gone", || {
        let ssh = owner.cluster.machine(2).ssh();
        assert_eq!(ssh.root("sha256sum < /dev/vda").unwrap(), sum);
        let order = ssh.run(order).unwrap();
        let order: Vec<_> = order.split_whitespace().collect();
        assert_eq!(order[0], network);
        let second = format!("/sys/firmware/efi/efivars/Boot{}-*", order[1].to_uppercase());
        ssh.run(&format!("cat {second} | tr -d '\\0' | grep -a CoreBox")).unwrap();

        ssh.root(
            "! blkid | grep raid && ! id hoster && sshd -T | grep 'passwordauthentication no'",
        )
        .unwrap();
        owner.operator.until("corebox status", BOOT).unwrap();
    });
}

#[test]
fn soak_install_switches_from_dracut_on_a_mirror() {
    let (steps, mut owner) = (Steps::default(), Owner::at_a_hoster(1, hoster::public(1)));
    let lab = owner.cluster.lab();
    let [first, second] = ["a.raw", "b.raw"].map(|name| lab.dir().join(name));
    let options = "console=ttyS0 root=/dev/md0 rd.auto mirror=/dev/vda3,/dev/nvme0n1p3";
    stock::disk(lab, 1, &first, System::DebianWithDracut, options).unwrap();
    Program::line("cp --sparse=always").args([&first, &second]).run(BOOT).unwrap();

    let mut spec = Spec { firmware: Firmware::Bios, ..stock::spec(lab, 1, first).unwrap() };
    let drive = format!("if=none,id=b,format=raw,cache=unsafe,file={}", second.display());
    add_devices(&mut spec, &format!("-drive {drive} -device nvme,drive=b,serial=b"));

    steps.step("Debian boots from a mirror, and dracut would end its shutdown", || {
        owner.rent(spec);
        owner.on_old(
            "grep 'md0 : active raid1' /proc/mdstat && test -e /run/initramfs/.need_shutdown &&
            ! command -v kexec && systemctl start dracut-shutdown.service",
        );
    });
    steps.step("it is installed", || owner.install("--disk /dev/vda --wipe /dev/nvme0n1"));
    owner.operator.until("corebox status", BOOT).unwrap();
}

#[test]
fn soak_install_without_a_network_returns_to_the_old_system() {
    let (steps, mut owner) = (Steps::default(), Owner::at_a_hoster(1, hoster::public(1)));
    let mut spec = stock::plain(owner.cluster.lab(), 1, "console=ttyS0").unwrap();
    let drive = format!(
        "if=none,id=k,format=raw,file={}",
        empty_disk(&owner.cluster, "4k.raw", 8 << 30).display()
    );
    let sectors = "logical_block_size=4096,physical_block_size=4096";
    add_devices(&mut spec, &format!("-drive {drive} -device nvme,drive=k,serial=k,{sectors}"));
    steps.step("Debian boots", || owner.rent(spec));

    steps.step("slips change nothing", || {
        let keys = format!(
            "omahad key other.pem > other.pub; omahad key {} > own.pub",
            update_key().display()
        );
        owner.operator.run(&keys).unwrap();
        owner.is_refused("--yes --key other.pub", "is not signed with the key");
        owner.is_refused("--yes --disk /dev/nvme0n1 --wipe /dev/vda", "sectors of 4096");
        owner.is_refused(&format!("root@{} --yes", Net::address(1)), "nothing is changed");
        owner.is_refused(&format!("root@{} --yes", hoster::public(1)), "named twice");
        owner.is_refused("--no-kexec --yes", "is for a rescue system");
        owner.is_refused("--key own.pub", "--yes");
        owner.is_untouched();
    });
    steps.step("the link is cut after the switch, and the old system returns", || {
        let mut client = owner.begin("starting the new system");
        let (machine, net) = (owner.cluster.machine(1), owner.cluster.net());
        console_has(machine, IN_MEMORY);
        net.ip("link set wan1 down").unwrap();
        wait::until("a second boot of Debian", INSTALL, || {
            let shown = fs::read(machine.console()).unwrap();
            let prompts = String::from_utf8_lossy(&shown).matches("BdsDxe: starting").count();
            (prompts > 1).ok_or("the new system runs")
        })
        .unwrap();

        net.ip("link set wan1 up").unwrap();
        assert!(!client.wait(BOOT).unwrap().success());
        owner.has_printed("the old system is back");
        owner.is_untouched();
    });
}

#[test]
fn soak_install_behind_nat_goes_on_after_a_kill_in_each_step() {
    let number = hoster::BEHIND_NAT;
    let (steps, mut owner) = (Steps::default(), Owner::at_a_hoster(number, hoster::public(number)));
    let spec = stock::plain(owner.cluster.lab(), number, "console=ttyS0").unwrap();
    steps.step("Debian boots", || owner.rent(spec));

    steps.step("the client is killed while it copies", || {
        owner.begin("copying corebox-pxe").kill_group();
    });
    steps.step("and during the switch", || {
        let mut client = owner.begin("starting the new system");
        console_has(owner.cluster.machine(number), IN_MEMORY);
        client.kill_group();
    });
    for words in ["has its network and its disk", "waiting for the boot"] {
        steps.step(&format!("and after `{words}`"), || owner.begin(words).kill_group());
    }
    steps.step("another run finishes", || owner.install(""));
    owner
        .operator
        .until("corebox status && fleetctl list-machines | grep 203.0.113.13", BOOT)
        .unwrap();
}

#[test]
fn soak_install_refuses_secure_boot() {
    let mut owner = Owner::at_a_hoster(1, hoster::public(1));
    let spec = stock::plain(owner.cluster.lab(), 1, "").unwrap();
    owner.rent(stock::with_secure_boot(owner.cluster.lab(), spec).unwrap());

    owner.is_refused("--yes", "Secure Boot is on");
    owner.is_untouched();
}

/// The system that boots by PXE stands in for a hoster's rescue system. It has its address by DHCP.
#[test]
fn soak_install_writes_from_a_rescue_system_without_kexec() {
    let cluster = Cluster::empty(Kind::Vms, Lifetime::Owned).unwrap();
    let mut owner = Owner::new(cluster, format!("core@{}", Net::address(1)), Net::address(1));
    live::serve(&owner.cluster);
    let spec = live::blank(&owner.cluster, 1, Firmware::Bios);
    owner.rent(Spec { memory: 2048, disk_growth_gib: 8, ..spec });

    assert!(owner.install("--no-kexec").contains("there is no preflight check"));
    owner.operator.until("corebox status", BOOT).unwrap();
}
