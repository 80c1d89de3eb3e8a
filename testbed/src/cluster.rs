//! Cluster of machines in a lab.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::discovery::Discovery;
use crate::error::LabError;
use crate::fleet::UnitState;
use crate::http::{self, HttpResponse, Request};
use crate::inputs;
use crate::lab::Lab;
use crate::machine::{self, Machine};
use crate::net::Net;
use crate::nodes::Node;
use crate::process::{Lifetime, RunningProgram};
use crate::registry;
use crate::store::Store;
use crate::tls::Credentials;
use crate::view::ClusterView;
use crate::vm::{Spec, Vm};

/// Timeout for a response of a node's fleet API.
const ANSWER: Duration = Duration::from_secs(30);

/// Kind of machine that the nodes of a cluster run in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Virtual machines.
    Vms,
    Containers,
}

/// Lab with machines. If it is dropped during a panic, it saves the machines' logs first.
#[derive(Debug)]
pub struct Cluster {
    /// Declared first, so that the machines stop before the lab is removed.
    machines: Vec<Box<dyn Machine>>,
    discovery: Option<Discovery>,
    registry: Option<RunningProgram>,
    /// Certificate for the store, if the machines have `tls-secret`.
    pub credentials: Option<Credentials>,
    kind: Kind,
    lab: Lab,
}

impl Cluster {
    /// Creates a lab without machines.
    pub fn empty(kind: Kind, lifetime: Lifetime) -> Result<Self, LabError> {
        let lab = Lab::start(lifetime)?;
        Ok(Self {
            machines: Vec::new(),
            discovery: None,
            registry: None,
            credentials: None,
            kind,
            lab,
        })
    }

    /// Creates a lab like a [hoster](crate::hoster), without machines.
    pub fn at_a_hoster(kind: Kind) -> Result<Self, LabError> {
        let cluster = Self::empty(kind, Lifetime::Owned)?;
        crate::hoster::open(cluster.net()).map(|()| cluster)
    }

    /// Creates a lab with `size` nodes that bootstrap a store through the discovery service. On
    /// return they are powered on, but not ready.
    pub fn found(kind: Kind, size: u8, lifetime: Lifetime) -> Result<Self, LabError> {
        let mut cluster = Self::empty(kind, lifetime)?;
        cluster.add_founders(size)?;
        Ok(cluster)
    }

    /// Adds the nodes of [`Self::found`]. They use the registry if it runs.
    pub fn add_founders(&mut self, size: u8) -> Result<(), LabError> {
        let user_data = self.founding_config(size)?;
        let processors = if size == 1 { 2 } else { 1 };
        (1..=size).try_for_each(|number| self.add_with(number, &user_data, processors))
    }

    /// Returns the cloud-config of a new cluster with `size` members.
    pub fn founding_config(&mut self, size: u8) -> Result<String, LabError> {
        let mut user_data = inputs::cluster(&self.discovery_url(usize::from(size))?);
        if matches!(self.kind, Kind::Vms) && size > 1 {
            user_data = inputs::with_long_timeouts(&user_data);
        }
        if self.registry.is_some() {
            user_data += &registry::write_files();
        }
        Ok(user_data)
    }

    /// Starts the container registry of the lab.
    pub fn start_registry(&mut self) -> Result<(), LabError> {
        self.registry = Some(registry::start(&self.lab)?);
        Ok(())
    }

    /// Returns the URL of a new cluster on the lab's discovery service.
    pub fn discovery_url(&mut self, size: usize) -> Result<String, LabError> {
        let mut discovery = match self.discovery.take() {
            Some(running) => running,
            None => Discovery::start(&self.lab)?,
        };
        let url = discovery.new_cluster(self.lab.net(), size);
        self.discovery = Some(discovery);
        url
    }

    /// Adds a machine and powers it on.
    pub fn add(&mut self, number: u8, user_data: &str) -> Result<(), LabError> {
        self.add_with(number, user_data, 1)
    }

    /// Adds the only machine of a cluster and powers it on. It gets all CPUs of the host.
    pub fn add_alone(&mut self, number: u8, user_data: &str) -> Result<(), LabError> {
        self.add_with(number, user_data, 2)
    }

    fn add_with(&mut self, number: u8, data: &str, processors: u8) -> Result<(), LabError> {
        let spec = Spec { processors, ..Spec::new(number, data) };
        let machine: Box<dyn Machine> = match self.kind {
            Kind::Vms => Box::new(Vm::create(&self.lab, spec)?),
            Kind::Containers => Box::new(Node::create(&self.lab, number, data)?),
        };
        self.add_machine(machine)
    }

    /// Powers on a machine that the caller created, and adds it to the cluster.
    pub fn add_machine(&mut self, mut machine: Box<dyn Machine>) -> Result<(), LabError> {
        machine.power_on()?;
        self.machines.push(machine);
        Ok(())
    }

    /// Removes a machine, so that later waits ignore it.
    pub fn remove(&mut self, number: u8) {
        self.machines.retain(|machine| machine.number() != number);
    }

    /// Removes a machine together with its disk.
    pub fn wipe(&mut self, number: u8) {
        self.remove(number);
        // A machine that was never there has no directory.
        std::fs::remove_dir_all(self.lab.dir().join(format!("node{number}"))).ok();
    }

    /// Lab of this cluster.
    #[must_use]
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Network of this cluster.
    #[must_use]
    pub fn net(&self) -> &Net {
        self.lab.net()
    }

    /// Machines of this cluster.
    #[must_use]
    pub fn machines(&self) -> &[Box<dyn Machine>] {
        &self.machines
    }

    /// Machine with this number.
    ///
    /// # Panics
    ///
    /// If there is none.
    #[must_use]
    pub fn machine(&self, number: u8) -> &dyn Machine {
        let found = self.machines.iter().find(|machine| machine.number() == number);
        found.expect("a machine of this cluster").as_ref()
    }

    /// Mutable access to the machine with this number.
    ///
    /// # Panics
    ///
    /// If there is none.
    pub fn machine_mut(&mut self, number: u8) -> &mut dyn Machine {
        let found = self.machines.iter_mut().find(|machine| machine.number() == number);
        found.expect("a machine of this cluster").as_mut()
    }

    /// View of the cluster's state from outside.
    #[must_use]
    pub fn view(&self) -> ClusterView<'_> {
        ClusterView::Lab(self.net(), self.credentials.as_ref())
    }

    /// Client of the store that uses the node with this number.
    #[must_use]
    pub fn store(&self, number: u8) -> Store<'_> {
        self.view().store(number)
    }

    /// See [`ClusterView::leader`].
    pub fn leader(&self, members: &[u8]) -> Result<u8, String> {
        self.view().leader(members)
    }

    /// See [`ClusterView::store_ready`].
    pub fn store_ready(&self, members: &[u8], limit: Duration) -> Result<u8, LabError> {
        self.view().store_ready(members, limit)
    }

    /// See [`ClusterView::fleet_ready`].
    pub fn fleet_ready(
        &self,
        through: u8,
        numbers: &[u8],
        limit: Duration,
    ) -> Result<BTreeMap<u8, String>, LabError> {
        self.view().fleet_ready(through, numbers, limit)
    }

    /// See [`ClusterView::states_until`].
    pub fn states_until<T>(
        &self,
        through: u8,
        what: &str,
        limit: Duration,
        look: impl Fn(&[UnitState]) -> Option<T>,
    ) -> Result<T, LabError> {
        self.view().states_until(through, what, limit, look)
    }

    /// Sends a `GET` to the fleet API of a node, over ssh.
    pub fn fleet_api(&self, number: u8, path: &str) -> Result<HttpResponse, LabError> {
        let here = self.lab.sockets().join(format!("fleet-{number}"));
        self.machine(number).ssh().forward_socket("/run/fleet.sock", &here)?;
        http::ask_socket(&here, &Request { method: "GET", path, body: None }, ANSWER)
    }

    /// Keeps the cluster running after this process ends.
    pub fn leave(self) -> Result<(), LabError> {
        // The lab's programs are detached: dropping these values does not stop them.
        self.lab.leave()
    }

    /// Saves the logs of all machines, and returns their directory.
    pub fn keep_logs(&mut self) -> std::path::PathBuf {
        let failures = self.lab.failures();
        self.machines.iter_mut().for_each(|one| machine::collect(one.as_mut(), &failures));
        for log in ["discovery.log", "dnsmasq.log", "registry.log"] {
            std::fs::copy(self.lab.dir().join(log), failures.join(log)).ok();
        }
        failures
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let kept = self.keep_logs();
            crate::progress::say(&format!("the machines' logs are in {}", kept.display()));
        }
    }
}
