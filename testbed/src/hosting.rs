//! A cluster of `corebox cluster new` on container nodes with Docker, a registry, and the operator who deploys to it.

use std::net::SocketAddrV4;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use crate::cluster::{Cluster, Kind};
use crate::error::{LabError, chain};
use crate::net::Net;
use crate::nodes::Node;
use crate::operator::{Operator, with_agent};
use crate::process::Lifetime;
use crate::progress::say;
use crate::{http, registry};

/// Timeout for a boot, and for a state that comes by itself.
pub const BOOT: Duration = Duration::from_mins(3);
/// Timeout for a script, which may copy gigabytes.
const SCRIPT: Duration = Duration::from_mins(20);
/// Port of the balancers in a cluster without ACME.
const BALANCER_PORT: u16 = 8181;
/// Timeout for a visitor's request, and the pause after it.
const REQUEST: Duration = Duration::from_secs(10);
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub struct Hosting {
    pub cluster: Cluster,
    pub operator: Operator,
}

impl Hosting {
    /// Starts a lab without machines.
    pub fn empty() -> Result<Self, LabError> {
        let mut cluster = Cluster::empty(Kind::Containers, Lifetime::Owned)?;
        cluster.start_registry()?;
        Ok(Self { operator: Operator::of(&cluster)?, cluster })
    }

    /// Writes the directory `shop` for the first machines, and boots them. `command` is `corebox cluster new shop` with any
    /// variables and flags.
    pub fn found(&mut self, command: &str, members: u8, workers: u8) -> Result<(), LabError> {
        let listed: Vec<_> = (1..=members).map(|number| Net::address(number).to_string()).collect();
        self.operator.run(&format!("{command} --members {}", listed.join(",")))?;
        self.cluster.credentials = Some(self.operator.credentials()?);

        let all: Vec<_> = (1..=members + workers).collect();
        for &number in &all {
            self.install(
                number,
                if number <= members { "shop/member.yml" } else { "shop/worker.yml" },
            )?;
        }
        self.cluster.fleet_ready(1, &all, BOOT)?;
        all.into_iter().try_for_each(|number| self.start_docker(number))
    }

    /// Boots a new machine with one of the operator's configs.
    pub fn install(&mut self, number: u8, config: &str) -> Result<(), LabError> {
        let config = self.run(&format!("sed s/wireguard/vxlan/ {config}"))?;
        let node = Node::create(self.cluster.lab(), number, &config)?;
        node.put_in_etc("docker/daemon.json", &registry::daemon_json())?;
        self.cluster.add_machine(Box::new(node.with_docker()?))
    }

    /// Boots a computer outside of the cluster that has Docker and an admin's context, but no login to any machine.
    pub fn add_laptop(&mut self, number: u8) -> Result<(), LabError> {
        let node = Node::create(self.cluster.lab(), number, "#cloud-config\n")?;
        node.put_in_etc("docker/daemon.json", &registry::daemon_json_of_a_node())?;
        self.cluster.add_machine(Box::new(node.with_docker()?))?;

        let context = self.operator.run("corebox access add laptop --role admin")?;
        let ssh = self.cluster.machine(number).ssh();
        ssh.ready(BOOT)?;
        ssh.run(&format!("echo {} | corebox context import shop", base::shell::quoted(&context)))
            .map(drop)
    }

    pub fn start_docker(&self, number: u8) -> Result<(), LabError> {
        self.cluster.machine(number).ssh().start_docker(BOOT)
    }

    /// Runs a script of the operator, and returns all that it prints.
    pub fn run(&self, script: &str) -> Result<String, LabError> {
        self.operator.program(&with_agent(&format!("exec 2>&1; {script}"))).run(SCRIPT)
    }

    /// The same, and shows that.
    pub fn show(&self, script: &str) -> Result<String, LabError> {
        let printed = self.run(script)?;
        printed.lines().for_each(|line| say(&format!("  {line}")));
        Ok(printed)
    }

    /// Repeats a script until it succeeds.
    pub fn until(&self, script: &str) -> Result<String, LabError> {
        self.operator.until(&with_agent(script), BOOT)
    }

    /// Does some work while a visitor asks the balancers of some machines in turn for the site `lab`. Also returns the
    /// requests that have failed.
    pub fn visited<T>(&self, machines: &[u8], work: impl FnOnce() -> T) -> (T, Vec<String>) {
        let (net, is_over) = (Net::existing(self.cluster.lab().id()), AtomicBool::new(false));
        let visit = |number: &u8| {
            thread::sleep(REQUEST_INTERVAL);
            match http::get(
                &net,
                SocketAddrV4::new(Net::address(*number), BALANCER_PORT),
                "/",
                REQUEST,
            ) {
                Ok(answer) => (answer.status != 200).then(|| chain(&answer.unexpected())),
                Err(error) => Some(chain(&error)),
            }
        };
        let turns = machines.iter().cycle().take_while(|_| !is_over.load(Ordering::Relaxed));

        thread::scope(|threads| {
            let visitor = threads.spawn(|| turns.filter_map(visit).collect());
            let result = work();
            is_over.store(true, Ordering::Relaxed);
            (result, visitor.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    }

    /// Runs a script as root of a machine.
    pub fn root(&self, number: u8, script: &str) -> Result<String, LabError> {
        let command = format!("sudo -n sh -ec {}", base::shell::quoted(script));
        self.cluster.machine(number).ssh().run_within(&command, SCRIPT)
    }
}
