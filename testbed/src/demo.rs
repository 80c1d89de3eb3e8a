//! The demonstration: eight machines of `corebox cluster new` serve a shop through vulcand, while machines come and
//! go and the shop gets a new version. Clients count what they see.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read as _, Write as _};
use std::net::SocketAddrV4;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::cluster::{Cluster, Kind};
use crate::error::{LabError, chain};
use crate::net::Net;
use crate::nodes::Node;
use crate::operator::Operator;
use crate::process::Lifetime;
use crate::progress::{Steps, say};
use crate::{registry, wait};

const SHOP: &str = include_str!("../inputs/shop@.service");
/// Timeout of a step, on two busy cores.
const STEP: Duration = Duration::from_mins(5);
/// Port of vulcand.
const PORT: u16 = 8181;
/// Machines at the start. The first three become the members of the store.
const MACHINES: u8 = 8;
const MEMBERS: [u8; 3] = [1, 2, 3];
/// Timeout for a client's connection. Then it tries the next machine, as a browser does with the addresses
/// of a name.
const CONNECT: Duration = Duration::from_secs(1);
const RESPONSE: Duration = Duration::from_secs(15);
const PAUSE: Duration = Duration::from_millis(100);

/// Results of the clients' requests.
#[derive(Debug, Default)]
pub struct Counts {
    /// Number of pages, by their text.
    pub pages: BTreeMap<String, u32>,
    /// Responses with an error, and requests that no machine has answered.
    pub failures: Vec<String>,
    /// Number of times that a client went to another machine, because its own was off.
    pub moves: u32,
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (page, count) in &self.pages {
            write!(f, "{count} × {page}, ")?;
        }
        write!(f, "{} failed; {} changes of the balancer", self.failures.len(), self.moves)
    }
}

/// Runs the demonstration, and removes its machines.
pub fn run() -> Result<Counts, LabError> {
    let mut cluster = Cluster::empty(Kind::Containers, Lifetime::Owned)?;
    cluster.start_registry()?;
    let operator = Operator::found(&mut cluster, &MEMBERS)?;
    let (net, counts) = (Net::existing(cluster.net().namespace()), Mutex::default());
    let mut demo =
        Demo { cluster, operator, on: Vec::new(), steps: &Steps::default(), counts: &counts };
    demo.step("three members and five workers start", Demo::start)?;
    demo.step("six containers run behind vulcand", |demo| demo.deploy("version 1"))?;
    let is_over = AtomicBool::new(false);
    std::thread::scope(|threads| {
        for first in [1, 3, 5, 7] {
            let (net, counts, is_over) = (&net, &counts, &is_over);
            threads.spawn(move || shop(net, first, counts, is_over));
        }
        let played = demo.play();
        is_over.store(true, Ordering::Relaxed);
        played
    })
    .inspect_err(|_| say(&format!("logs: {}", demo.cluster.keep_logs().display())))?;
    Ok(std::mem::take(&mut *lock(&counts)))
}

/// Returns what the demonstration adds to both configs. Its containers use the network of their node.
fn additions() -> String {
    let docker = registry::daemon_json_of_a_node();
    format!(
        "  fleet: {{agent-ttl: 15s}}\n  units: [{{name: flanneld.service, mask: true}}]\n\
         write_files:\n  - path: /etc/docker/daemon.json\n    content: '{docker}'\n"
    )
}

fn lock(counts: &Mutex<Counts>) -> MutexGuard<'_, Counts> {
    counts.lock()
}

struct Demo<'a> {
    cluster: Cluster,
    operator: Operator,
    /// Machines that have power.
    on: Vec<u8>,
    steps: &'a Steps,
    counts: &'a Mutex<Counts>,
}

impl Demo<'_> {
    fn play(&mut self) -> Result<(), LabError> {
        self.step("a ninth machine joins", |demo| demo.add(MACHINES + 1..=MACHINES + 1))?;
        self.step("a machine with a container loses its power", Self::kill)?;
        self.step("version 2 is deployed", |demo| demo.deploy("version 2"))?;
        for number in self.on.clone() {
            self.step(&format!("node{number} restarts"), |demo| demo.restart(number))?;
        }
        say(&self.shell(1, "fleetctl list-units && vctl top -refresh 0")?);
        Ok(())
    }

    fn step(
        &mut self,
        name: &str,
        work: impl FnOnce(&mut Self) -> Result<(), LabError>,
    ) -> Result<(), LabError> {
        let steps = self.steps;
        steps.step(name, || work(self))?;
        let counts = lock(self.counts);
        if !counts.pages.is_empty() {
            say(&format!("  the clients: {counts}"));
        }
        Ok(())
    }

    fn start(&mut self) -> Result<(), LabError> {
        self.add(1..=MEMBERS[2])?;
        self.add(MEMBERS[2] + 1..=MACHINES)
    }

    fn add(&mut self, numbers: std::ops::RangeInclusive<u8>) -> Result<(), LabError> {
        for number in numbers {
            let kind = if MEMBERS.contains(&number) { "member" } else { "worker" };
            let config = self.operator.config(kind)? + &additions();
            let node = Node::create(self.cluster.lab(), number, &config)?.with_docker()?;
            self.cluster.add_machine(Box::new(node))?;
            self.on.push(number);
        }
        self.cluster.fleet_ready(1, &self.on, STEP).map(drop)
    }

    fn deploy(&self, version: &str) -> Result<(), LabError> {
        let unit = SHOP.replace("version 1", version);
        self.operator
            .program("cat > shop@.service; fleetctl deploy shop@.service")
            .input(unit)
            .run(STEP)?
            .lines()
            .for_each(|line| say(&format!("  {line}")));
        self.on.iter().try_for_each(|number| self.serves(*number))
    }

    fn kill(&mut self) -> Result<(), LabError> {
        let units = self.operator.run("fleetctl list-units --no-legend --fields=machine")?;
        let has_one = |number: &u8| {
            units.lines().any(|it| it.ends_with(&format!("/{}", Net::address(*number))))
        };
        let victim = self.on.iter().copied().filter(|it| !MEMBERS.contains(it)).find(has_one);
        let victim = victim
            .ok_or_else(|| LabError::Missing(format!("no worker has a container: {units}")))?;
        self.cluster.machine_mut(victim).kill();
        self.on.retain(|number| *number != victim);
        self.cluster.fleet_ready(1, &self.on, STEP)?;
        self.operator.until("fleetctl list-services | grep 6/6", STEP)?;
        say(&format!("  node{victim} is off, and its container runs elsewhere"));
        Ok(())
    }

    /// Restarts a machine in the steps that locksmith takes for an update.
    fn restart(&mut self, number: u8) -> Result<(), LabError> {
        self.cluster.machine(number).ssh().ready(STEP)?;
        self.shell(number, "fleetctl drain $(cat /etc/machine-id)")?;
        self.cluster.machine_mut(number).shut_down(STEP)?;
        self.cluster.machine_mut(number).power_on()?;
        self.cluster.store_ready(&MEMBERS, STEP)?;
        self.cluster.fleet_ready(1, &self.on, STEP)?;
        self.until(number, "its return", "fleetctl undrain $(cat /etc/machine-id)")?;
        self.serves(number)
    }

    fn serves(&self, number: u8) -> Result<(), LabError> {
        let page = || match ask(self.cluster.net(), number) {
            Ok(answer) => answer,
            Err(error) => Err(error.to_string()),
        };
        wait::until(&format!("the shop at node{number}"), STEP, page).map(drop).map_err(Into::into)
    }

    fn shell(&self, number: u8, command: &str) -> Result<String, LabError> {
        self.cluster.machine(number).ssh().run_within(command, STEP)
    }

    fn until(&self, number: u8, what: &str, command: &str) -> Result<(), LabError> {
        wait::until(what, STEP, || self.shell(number, command).map_err(|it| chain(&it)))?;
        Ok(())
    }
}

/// Asks for the page again and again, beginning with the balancer of the machine `at`.
fn shop(net: &Net, mut at: u8, counts: &Mutex<Counts>, is_over: &AtomicBool) {
    let (_timer, never) = mpsc::channel::<()>();
    while !is_over.load(Ordering::Relaxed) {
        let answer = (0..=MACHINES).find_map(|_| {
            let answer = ask(net, at).ok();
            if answer.is_none() {
                at = at % (MACHINES + 1) + 1;
                lock(counts).moves += 1;
            }
            answer
        });
        match answer.unwrap_or_else(|| Err("no machine answers".to_owned())) {
            Ok(page) => *lock(counts).pages.entry(page).or_default() += 1,
            Err(failure) => lock(counts).failures.push(failure),
        }
        never.recv_timeout(PAUSE).ok();
    }
}

/// Returns the page, or the response that came in its place. It is an error if the balancer does not answer.
fn ask(net: &Net, number: u8) -> io::Result<Result<String, String>> {
    let mut stream = net.connect(SocketAddrV4::new(Net::address(number), PORT), CONNECT)?;
    stream.set_read_timeout(Some(RESPONSE))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n\r\n")?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(if head.starts_with("HTTP/1.1 200") { Ok(body.trim().to_owned()) } else { Err(text) })
}
