//! Seeded sequences of an operator's commands, on uneven machines of which some are down.
//!
//! Always: data has at most one writer, on its own machine. After each command: exit code 0 means that it has happened,
//! only a version that works is stable, and a deploy leaves the instances spread.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use tokio::time::{sleep, timeout};

use super::*;
use base::random::Random;
use fleet_api::wire::service_api::{Condition, Service};

const SEEDS: u64 = 3;
const COMMANDS: usize = 25;
const MACHINES: u64 = 4;
/// Time after which the cluster is at rest.
const REST: Duration = Duration::from_secs(10);

/// Services with their keys. One takes a port, one shares machines, and one has data.
const KINDS: [(&str, &str); 3] = [("api", "Port=80"), ("web", "Memory=1M"), ("db", "Data=db")];

struct World {
    cluster: Cluster,
    nodes: Vec<Node>,
    down: Vec<String>,
    random: Random,
    /// Machine on which the data was first written.
    home: std::cell::OnceCell<String>,
    /// Hashes of the files whose check fails.
    broken: BTreeSet<fleet_api::wire::UnitHash>,
    log: String,
}

impl World {
    fn hosts(&self, name: &str) -> Vec<&str> {
        let of = |node: &Node| {
            node.running().iter().filter(|unit| unit.starts_with(&format!("{name}@"))).count()
        };
        self.nodes
            .iter()
            .flat_map(|node| std::iter::repeat_n(&*node.context.machine_id, of(node)))
            .collect()
    }

    /// Does something, and watches the data meanwhile.
    async fn watching<T>(&self, work: impl Future<Output = T>) -> T {
        let watch = async {
            loop {
                let hosts = self.hosts("db");
                let is_home = |id: &&str| self.home.get_or_init(|| (*id).to_owned()) == id;
                assert!(
                    hosts.len() <= 1 && hosts.iter().all(is_home),
                    "{hosts:?} write\n{}",
                    self.log
                );
                sleep(Duration::from_millis(250)).await;
            }
        };
        tokio::select! {
            biased;
            done = work => done,
            never = watch => never,
        }
    }

    async fn service(&self, name: &str) -> Option<Service> {
        let answer = self.nodes[0].ask("GET", &format!("/fleet/v1/services/{name}"), "").await;
        serde_json::from_str(&answer.body?).ok()
    }

    /// Turns a machine off, or one on again. The first one always stays.
    async fn switch(&mut self) {
        if let Some(id) = self.down.pop() {
            _ = writeln!(self.log, "{id} returns");
            self.nodes.push(self.cluster.node(&id));
        } else {
            let node =
                self.nodes.remove(usize::try_from(1 + self.random.below(MACHINES - 1)).unwrap());
            _ = writeln!(self.log, "{} is lost", node.context.machine_id);
            self.down.push(node.context.machine_id.clone());
            node.daemon.halt().await;
        }
    }

    /// Writes a version. Returns its path and its hash.
    fn version(
        &mut self,
        (name, keys): (&str, &str),
        number: usize,
    ) -> (String, fleet_api::wire::UnitHash) {
        let check = if self.random.one_in(4) { "fail".to_owned() } else { format!("v{number}") };
        let count = if name == "db" { 1 } else { self.random.between(1, 3) };
        let text = format!(
            "[X-Service]\n{keys}\nInstances={count}\nHealthyAfter=1s\nHealthyWithin=2s\nHealthCheck=exec:{check}"
        );
        let hash = UnitFile::parse(&text).unwrap().hash();
        self.broken.extend((check == "fail").then_some(hash));
        (self.nodes[0].file(&format!("{name}@.service"), &text), hash)
    }

    async fn step(&mut self, number: usize) {
        let kind @ (name, _) = KINDS[usize::try_from(self.random.below(3)).unwrap()];
        let (machine, count) =
            (format!("m{}", self.random.between(1, MACHINES)), self.random.below(4));
        let (file, hash) = self.version(kind, number);
        let typed = match self.random.below(17) {
            0..5 => format!("deploy {file}"),
            5 => format!("deploy --canary 1 {file}"),
            6 => format!("deploy --blue-green {file}"),
            7 => format!("promote {name}"),
            8 | 9 => format!("rollback {name}"),
            10 => format!("scale {name} {count}"),
            11 => format!("drain {machine}"),
            12 => ["rebalance".to_owned(), format!("restart {name}"), format!("destroy {name}")]
                [number % 3]
                .clone(),
            13 => format!("undrain {machine}"),
            _ => {
                self.switch().await;
                "list-services".to_owned()
            }
        };
        self.watching(sleep(TTL * 2)).await;
        let ran = self
            .watching(timeout(Duration::from_mins(30), Box::pin(self.nodes[0].fleetctl(&typed))))
            .await;
        let (exit, said) = ran.unwrap_or_else(|_| panic!("`{typed}` does not end\n{}", self.log));
        _ = write!(self.log, "$ {typed}\n{said}");
        let (service, log) = (self.service(name).await, &self.log);
        let stable = service
            .as_ref()
            .and_then(|own| own.versions.iter().find(|it| Some(it.number) == own.stable));
        assert!(
            stable.is_none_or(|version| !self.broken.contains(&version.hash)),
            "a broken version is stable\n{log}"
        );
        let healthy = service
            .iter()
            .flat_map(|own| &own.instances)
            .filter(|one| one.condition == Condition::Healthy)
            .count();
        let hosts = self.hosts(name);
        let has_happened = match typed.split(' ').collect::<Vec<_>>()[..] {
            _ if exit != 0 => true,
            ["deploy", _] if said.contains("Deploying") => {
                let machines =
                    self.nodes[0].daemon.api().view().read(|seen| {
                        seen.machines().values().filter(|it| !it.is_drained()).count()
                    });
                let spread = hosts.iter().collect::<BTreeSet<_>>().len();
                let was_replaced = said.contains(": removed");
                assert!(
                    !was_replaced || spread >= hosts.len().min(machines),
                    "{hosts:?} are not spread\n{log}"
                );
                stable.is_some_and(|version| version.hash == hash) && healthy > 0
            }
            ["scale", ..] if !said.contains("waits") => {
                hosts.len() as u64 == count && healthy as u64 == count
            }
            ["promote" | "rollback", _] => service.is_some_and(|own| own.next.is_none()),
            ["destroy", _] => service.is_none() && hosts.is_empty(),
            ["drain", _] => {
                let node =
                    self.nodes.iter().find(|node| node.context.machine_id == machine).unwrap();
                node.running().iter().all(|unit| !unit.contains('@'))
            }
            _ => true,
        };
        assert!(has_happened, "{log}exit code 0, and {hosts:?} run");
        self.watching(sleep(REST)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn any_sequence_of_commands_keeps_the_promises() {
    for seed in 0..SEEDS {
        let (cluster, nodes) = cluster_of(usize::try_from(MACHINES).unwrap()).await;
        for number in 0..3 {
            nodes[0]
                .start(&format!("busy{number}.service"), &format!("{PLAIN}[X-Fleet]\nMachineID=m1"))
                .await;
        }
        let (random, log) = (Random::seeded(seed), format!("seed {seed}\n"));
        let (down, home, broken) = Default::default();
        let mut world = World { cluster, nodes, down, random, home, broken, log };
        for number in 0..COMMANDS {
            world.step(number).await;
        }
        for node in world.nodes {
            node.daemon.halt().await;
        }
    }
}
