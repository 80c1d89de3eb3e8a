//! `docs/getting-started.md` on container nodes, with Debian's Prometheus beside it.

use std::fs;
use std::time::Duration;

use testbed::acme::Site;
use testbed::cluster::Kind;
use testbed::error::chain;
use testbed::net::Net;
use testbed::nodes::{Node, START_DOCKER};
use testbed::operator::with_agent;
use testbed::process::{Lifetime, RunningProgram};
use testbed::progress::{Steps, say};
use testbed::{registry, wait};

use super::{THREE, manual};

const LIMIT: Duration = Duration::from_mins(5);
/// Texts of the page, and those of the lab. Its registry has one tag of each image, so a variable makes the new version.
const CHANGES: [(&str, &str); 3] = [
    ("10.0.0.", "10.99.0.1"),
    (":${GITEA:-1.24}", "\n    hostname: v${GITEA:-1.24}"),
    ("postgres:17", "postgres"),
];
/// Registers an account by Gitea's form.
const REGISTER: &str = "curl -sSf -c jar -o /dev/null https://git.example/user/sign_up
    curl -sSf -b jar https://git.example/user/sign_up -d _csrf=$(awk '/_csrf/ {print $7}' jar) \
        -d 'user_name=owner&email=owner@git.example&password=open-sesame&retype=open-sesame'";
const ACCOUNT: &str = "curl -sSf https://git.example/api/v1/users/owner";

struct Reader {
    site: Site,
    blocks: Vec<manual::pages::Block>,
}

impl Reader {
    fn try_block(&self, block: &manual::pages::Block) -> Result<(), String> {
        let script =
            CHANGES.iter().fold(block.script.clone(), |text, (old, new)| text.replace(old, new));
        let printed =
            self.site.operator.run(&with_agent(&script)).map_err(|error| chain(&error))?;
        block.check("getting-started.md", &printed)
    }

    /// Runs the next block once.
    fn types(&mut self) {
        let block = self.blocks.remove(0);
        self.try_block(&block).unwrap();
    }

    /// Repeats the next block, before which the page says to wait.
    fn waits(&mut self) {
        let block = self.blocks.remove(0);
        wait::until("the page's output", LIMIT, || self.try_block(&block)).unwrap();
    }

    fn until(&self, script: &str) -> String {
        self.site.operator.until(script, LIMIT).unwrap()
    }

    fn install(&mut self, number: u8) {
        let docker = registry::daemon_json();
        let docker =
            format!("  - {{path: /etc/docker/daemon.json, content: '{docker}'}}\ncoreos:\n");
        let config = self.site.member_config().unwrap().replacen("coreos:\n", &docker, 1);
        let cluster = &mut self.site.cluster;
        fs::remove_dir_all(cluster.lab().dir().join(format!("node{number}"))).ok();
        let node = Node::create(cluster.lab(), number, &config).unwrap();
        cluster.add_machine(Box::new(node.with_docker().unwrap())).unwrap();
    }

    fn start_docker(&self, number: u8) {
        let ssh = self.site.cluster.machine(number).ssh();
        ssh.ready(LIMIT).unwrap();
        ssh.run_within(START_DOCKER, LIMIT).unwrap();
    }

    /// Starts Prometheus as `logs-and-metrics.md` does.
    fn monitor(&self) -> RunningProgram {
        let (operator, peers) = (&self.site.operator, std::env::var("COREBOX_PEERS").unwrap());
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

#[test]
fn soak_guide_leads_from_empty_machines_to_a_restore() {
    let steps = Steps::default();
    let (mut site, _) = Site::without_machines(Kind::Containers, 86_400).unwrap();
    site.cluster.start_registry().unwrap();
    registry::push_applications(site.cluster.lab()).unwrap();
    let addresses = THREE.map(|number| Net::address(number).to_string()).join(",");
    let curl = format!("cacert root.pem\nconnect-timeout 6\nresolve git.example:443:{addresses}");
    site.operator.run(&format!("rm -r shop .config; echo '{curl}' > .curlrc")).unwrap();
    let mut reader = Reader { site, blocks: manual::blocks("../getting-started.md", "guide") };
    steps.step("the cluster", || {
        reader.types();
        reader.site.cluster.credentials = Some(reader.site.operator.credentials().unwrap());
        for number in THREE {
            reader.install(number);
        }
        reader.waits();
        for number in THREE {
            reader.start_docker(number);
        }
    });
    let _monitor = steps.step("Prometheus has a read-only context", || reader.monitor());
    steps.step("the application, a new version and a backup", || {
        reader.types();
        reader.types();
        reader.site.operator.run(REGISTER).unwrap();
        reader.types();
        reader.types();
        // The exporter, three members and three machines.
        reader.measures("sum(up)", 7);
        reader.measures("sum(etcd_server_has_leader)", 3);
        reader.measures(r#"sum(corebox_daemon_up{daemon="vulcand"})"#, 3);
    });
    let home = reader.until("fleetctl data list | grep ^git_db");
    let home =
        THREE.into_iter().find(|number| home.contains(&Net::address(*number).to_string())).unwrap();
    steps.step("a machine is lost", || {
        reader.site.cluster.remove(home);
        reader.waits();
        reader.measures(
            r#"count(ALERTS{alertname=~"CoreBox(MachineLost|MemberDown|ServiceDown)"}) > bool 2"#,
            1,
        );
    });
    steps.step("the data and the machine are restored", || {
        reader.types();
        reader.site.operator.run(ACCOUNT).unwrap();
        reader.install(home);
        reader.until("corebox status | grep '3 in fleet' && corebox status");
        reader.measures("count(corebox_machine_present) == sum(corebox_machine_present)", 3);
    });
    assert_eq!(reader.blocks, []);
    let events = reader.until("corebox events | grep -B 99 -A 99 'is removed from the store'");
    say(&events);
    assert!(events.contains("git.example is issued"), "{events}");
}
