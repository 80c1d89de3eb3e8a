//! `docs/getting-started.md` on container nodes and on the production image, with Debian's Prometheus beside it.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use testbed::acme::Site;
use testbed::cluster::Kind;
use testbed::error::chain;
use testbed::file_server::FileServer;
use testbed::machine::Machine;
use testbed::nodes::Node;
use testbed::operator::with_agent;
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::progress::{Steps, say};
use testbed::vm::{Vm, emulator_options, stock};
use testbed::{hoster, inputs, name_servers, registry, wait};

use super::channel::{self, FEED_DIRECTORY};
use super::{THREE, manual, released, rolling};

/// Timeout for a step on container nodes.
const LIMIT: Duration = Duration::from_mins(5);
/// Timeout for a step on emulated machines.
const LONG_LIMIT: Duration = Duration::from_mins(30);
/// Timeout for a release, and for the installation of three servers that share two cores.
const INSTALL_LIMIT: Duration = Duration::from_hours(1);
const CLONE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The page's feed.
const FEED_URL: &str = "https://updates.example/corebox/stable.json";
/// The page's provider of DNS, and its key.
const PROVIDER: &str =
    "COREBOX_DNS_KEY=$(cat ~/cloudflare-token) corebox cluster set dns=cloudflare:git.example";
/// Texts of the page, and those of the lab. Its registry has one tag of each image, so a variable makes the new version.
const CHANGES: [(&str, &str); 3] = [
    (":${GITEA:-1.27}", "\n    hostname: v${GITEA:-1.27}"),
    ("postgres:17", "postgres"),
    // The stand-in for Gitea does not start as root.
    ("su-exec git ", ""),
];
/// Further changes for emulated machines, on which the programs start a hundred times slower.
const PATIENCE: [(&str, &str); 6] = [
    ("corebox exec", "FLEETCTL_SSH_TIMEOUT=60 corebox exec"),
    ("--connect-timeout 6", "--connect-timeout 20"),
    ("--retry 10", "--retry 100 --retry-delay 10"),
    ("corebox data", "FLEETCTL_SSH_TIMEOUT=60 corebox data"),
    ("{Route:", "{HealthyWithin: 20min, Route:"),
    ("interval: 5s", "interval: 30s, timeout: 30s, start_period: 15m"),
];
const ACCOUNT: &str = "curl -sSf https://git.example/api/v1/users/owner";
/// Check for three machines without a problem.
const IS_WHOLE: &str = "corebox status > status; grep '3 in fleet' status";

struct Reader {
    site: Site,
    blocks: Vec<manual::pages::Block>,
    /// `true` for servers with Debian, and `false` for container nodes.
    has_servers: bool,
    /// Timeout for a step.
    limit: Duration,
}

impl Reader {
    fn new(kind: Kind, limit: Duration, connect_seconds: u32) -> Self {
        let mut site = Site::at_a_hoster(kind, 86_400).unwrap();
        site.cluster.start_registry().unwrap();
        registry::push_applications(site.cluster.lab()).unwrap();
        let addresses = hoster::listed(&THREE);
        let curl = format!(
            "cacert root.pem\nconnect-timeout {connect_seconds}\nresolve git.example:443:{addresses}"
        );
        site.operator.run(&format!("rm -r shop .config; echo '{curl}' > .curlrc")).unwrap();
        Self {
            site,
            blocks: manual::blocks("../getting-started.md", "guide"),
            has_servers: kind == Kind::Vms,
            limit,
        }
    }

    fn feed(&self) -> PathBuf {
        self.site.operator.home.join("feed")
    }

    /// Returns the commands of a block, as the lab needs them.
    fn script(&self, block: &manual::pages::Block) -> String {
        let script = block.script.replace(FEED_URL, &FileServer::feed_url());
        let script = script.replace(FEED_DIRECTORY, &self.feed().to_string_lossy());
        let script = script.replace(PROVIDER, &name_servers::setting("git.example"));
        let changes = CHANGES.iter().chain(PATIENCE.iter().filter(|_| self.has_servers));
        changes.fold(script, |text, (old, new)| text.replace(old, new))
    }

    fn try_block(&self, block: &manual::pages::Block) -> Result<(), String> {
        let script = self.script(block);
        let script = if block.script.contains("corebox exec") {
            with_unknown_hosts(&script)
        } else {
            script
        };
        let printed = self.site.operator.program(&with_agent(&script)).run(self.limit);
        block.check("getting-started.md", &printed.map_err(|error| chain(&error))?)
    }

    /// Runs a block in the clone, with further flags and the operator's keys. Returns the feed.
    fn releases(&self, block: &manual::pages::Block, flags: &str) -> Vec<u8> {
        let home = self.site.operator.home.display();
        let script = self.script(block).replace("~/", &format!("{home}/"));
        let script = format!("exec 2>&1; cd '{CLONE}'; PATH={home}/bin:$PATH\n{script} {flags}");
        let outcome = Program::line("bash -euo pipefail -c").arg(script).finish(INSTALL_LIMIT);

        block.check("getting-started.md", &outcome.unwrap().stdout).unwrap();
        fs::read(self.feed().join("stable.json")).unwrap()
    }

    /// Runs the page's service, as its timer would.
    fn releases_by_the_timer(&self) {
        let script = format!("{}service --no-trial 2>&1", channel::timer(&self.feed()));
        let shell = Program::line("unshare --mount bash -euo pipefail -c").arg(script);
        let outcome = shell.env("HOME", &self.site.operator.home).finish(INSTALL_LIMIT).unwrap();
        assert!(outcome.status.success(), "{}{}", outcome.stdout, outcome.stderr);
    }

    /// Runs the next block once.
    fn types(&mut self) {
        let block = self.blocks.remove(0);
        self.try_block(&block).unwrap();
    }

    /// Repeats the next block, before which the page says to wait.
    fn waits(&mut self) {
        let block = self.blocks.remove(0);
        wait::until("the page's output", self.limit, || self.try_block(&block)).unwrap();
    }

    fn until(&self, script: &str) -> String {
        self.site.operator.until(script, self.limit).unwrap()
    }

    /// Returns the members' config with the lab's CA and registry.
    fn config(&self) -> String {
        let docker = registry::daemon_json();
        let docker = format!("  - {{path: /etc/docker/daemon.json, content: '{docker}'}}\n");
        // The lab names its machines, but a hoster may not.
        let more = format!("{docker}hostname: localhost\ncoreos:\n");
        self.site.member_config().unwrap().replacen("coreos:\n", &more, 1)
    }

    /// Gives the cluster's directory the config for emulated machines.
    fn prepare_for_servers(&self) {
        // Only container nodes need another backend than the command has written.
        let config = self.config().replace("vxlan", "wireguard") + "  etcd2:\n  fleet:\n";
        fs::write(
            self.site.operator.home.join("shop/member.yml"),
            inputs::with_long_timeouts(&config),
        )
        .unwrap();
        self.site.operator.configure_ssh().unwrap();
    }

    /// Rents servers, and runs the page's command on them. Container nodes cannot be installed, so they boot with the config.
    fn install(&mut self, numbers: &[u8], block: &manual::pages::Block) {
        for number in numbers.iter().copied() {
            self.site.cluster.wipe(number);
            let lab = self.site.cluster.lab();
            let machine: Box<dyn Machine> = if self.has_servers {
                Box::new(
                    Vm::create(lab, stock::plain(lab, number, "console=ttyS0").unwrap()).unwrap(),
                )
            } else {
                Box::new(Node::create(lab, number, &self.config()).unwrap().with_docker().unwrap())
            };
            self.site.cluster.add_machine(machine).unwrap();
        }

        if !self.has_servers {
            return;
        }
        self.site.operator.run("rm -f .ssh/known_hosts").unwrap();
        for number in numbers {
            self.until(&format!("ssh root@{} true", hoster::public(*number)));
        }
        let options = emulator_options().unwrap();
        let mut script = format!("{} --yes --kernel-options '{options}'", self.script(block));
        for other in THREE.iter().filter(|number| !numbers.contains(number)) {
            script = script.replace(&format!("root@{} ", hoster::public(*other)), "");
        }
        say(&self.site.operator.program(&script).run(INSTALL_LIMIT).unwrap());
    }

    fn start_docker(&self, number: u8) {
        self.site.cluster.machine(number).ssh().start_docker(LIMIT).unwrap();
    }

    /// Starts Prometheus as `logs-and-metrics.md` does.
    fn monitor(&self) -> RunningProgram {
        let (operator, peers) = (&self.site.operator, testbed::peers());
        let peers = peers.display();
        let cases = concat!(env!("CARGO_MANIFEST_DIR"), "/inputs/alert-cases.yml");
        operator.run(&format!("ln -s '{peers}'/prom*/prom* bin; cp '{cases}' .")).unwrap();
        let [prepare, start] = &manual::blocks("logs-and-metrics.md", "monitor")[..] else {
            panic!()
        };
        operator.run(&format!("{}\npromtool test rules alert-cases.yml", prepare.script)).unwrap();
        operator
            .program(&start.script)
            .start(Lifetime::Owned, &operator.home.join("monitor.log"))
            .unwrap()
    }

    /// Waits until a query of Prometheus has this value.
    fn measures(&self, query: &str, value: u32) {
        self.until(&format!(
            "promtool query instant http://127.0.0.1:9090 '{query}' | grep '=> {value} @'"
        ));
    }
}

/// Returns a script that runs this one in a terminal, and confirms the host key of a machine there.
fn with_unknown_hosts(script: &str) -> String {
    let script = base::shell::quoted(&format!("set -eu\n{script}"));
    format!(
        "unset FLEETCTL_STRICT_HOST_KEY_CHECKING; rm -f .fleetctl/known_hosts
        printf 'yes\\n' | script -qec {script} typescript || {{ cat typescript >&2; false; }}"
    )
}

#[test]
fn soak_guide_leads_container_nodes_to_a_restore() {
    follow(&mut Reader::new(Kind::Containers, LIMIT, 6), &Steps::default());
}

#[test]
fn soak_guide_leads_the_production_image_to_an_update() {
    let (steps, mut reader) = (Steps::default(), Reader::new(Kind::Vms, LONG_LIMIT, 20));
    let [first, second] = &manual::blocks("../getting-started.md", "release")[..] else { panic!() };
    // `release` refuses a key below `target`, where the lab is.
    let keys = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(keys.path(), reader.site.operator.home.join("corebox-keys"))
        .unwrap();

    // Builds would starve the emulated machines, so the second one comes early. The case `feed` has its trial.
    let [first, second] = steps.step("two releases are published", || {
        let first = reader.releases(first, "");
        reader.releases_by_the_timer();
        [first, reader.releases(second, "--no-trial")]
    });
    let feed = reader.feed().join("stable.json");
    fs::write(&feed, first).unwrap();
    let _server = FileServer::start(reader.site.cluster.lab(), &reader.feed()).unwrap();
    follow(&mut reader, &steps);

    let cluster = &reader.site.cluster;
    steps.step("the machines update", || {
        fs::write(&feed, second).unwrap();
        reader.try_block(&manual::blocks("../getting-started.md", "update")[0]).unwrap();
        reader.until("corebox events | grep 'is back with version 1[.]0[.]0'");
        for number in THREE {
            rolling::runs(cluster, number, "1.0.0");
        }
        reader.until(ACCOUNT);
        reader.until(IS_WHOLE);
        reader.until("[ $(corebox events | grep -c 'is back with version 1[.]0[.]0') -ge 3 ]");
    });
    for machine in cluster.machines() {
        released::no_unit_has_failed(machine.ssh());
    }
}

/// Follows the guide up to the update.
fn follow(reader: &mut Reader, steps: &Steps) {
    let installation = reader.blocks.remove(1);
    steps.step("the cluster", || {
        reader.types();
        if reader.has_servers {
            reader.prepare_for_servers();
        }
        reader.site.cluster.credentials = Some(reader.site.operator.credentials().unwrap());
        reader.install(&THREE, &installation);
        reader.waits();
        for number in THREE.into_iter().filter(|_| !reader.has_servers) {
            reader.start_docker(number);
        }
    });
    steps.step("the cluster keeps its DNS", || reader.types());
    let _monitor = steps.step("Prometheus has a read-only context", || reader.monitor());
    steps.step("the application, a backup and a new version", || {
        reader.types();
        reader.types();
        reader.types();
        reader.types();
        // The exporter, three members and three machines.
        reader.measures("sum(up)", 7);
        reader.measures("sum(etcd_server_has_leader)", 3);
        reader.measures(r#"sum(corebox_daemon_up{daemon="vulcand"})"#, 3);
    });
    let home = reader.until("fleetctl data list | grep ^git_db");
    let home = THREE
        .into_iter()
        .find(|number| home.contains(&hoster::public(*number).to_string()))
        .unwrap();
    steps.step("a machine is lost", || {
        reader.site.cluster.remove(home);
        reader.waits();
        let lookup = format!("dig +short @{} git.example", name_servers::SECONDARY);
        reader.until(&format!(
            "{lookup} > records; [ $(wc -l < records) = 2 ] && ! grep {} records",
            hoster::public(home)
        ));
        reader.measures(
            r#"count(ALERTS{alertname=~"CoreBox(MachineLost|MemberDown|ServiceDown)"}) > bool 2"#,
            1,
        );
    });
    steps.step("the data and the machine are restored", || {
        reader.types();
        reader.site.operator.run(ACCOUNT).unwrap();
        reader.install(&[home], &installation);
        reader.until(IS_WHOLE);
        reader.measures("count(corebox_machine_present) == sum(corebox_machine_present)", 3);
    });
    assert_eq!(reader.blocks, []);
    let events =
        reader.until("corebox events | tee events; [ $(grep -c 'joined the store' events) -gt 3 ]");
    say(&events);
    assert!(events.contains(&format!("{} is lost", hoster::public(home))), "{events}");
    assert!(!events.split("is lost").next().unwrap().contains("has failed"), "{events}");
    assert!(events.contains("git.example is issued"), "{events}");
}
