//! Time during which the node has one subnet: follows the other nodes, and repairs the kernel's tables.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::daemon::config::{Config, Context};
use crate::daemon::firewall::{self, FirewallSettings, Rules};
use crate::daemon::health::{ApplyResponder, Question};
use crate::daemon::isolated::{self, IsolatedRange};
use crate::daemon::node::{Memory, Node, Plan};
use crate::daemon::own_lease::{OwnLease, Subnet};
use crate::daemon::peer_leases::PeerLeases;
use crate::daemon::reach::Reachability;
use crate::daemon::registry::Registry;
use crate::netlink::{Change, NatTable};
use crate::wire::status::NodeStatus;
use crate::wire::{NetworkConfig, SubnetEnv};
use base::durable_file::{self, Attributes};
use base::exit::chain;
use base::tasks::Tasks;
use rpc::mirror;
use rpc::wire::isolation::parse_range;

/// Interval of a full comparison, in case that a change was not reported.
const CHECK_PERIOD: Duration = Duration::from_secs(10);
/// Shortest time between two comparisons, so that a burst of changes leads to one.
const CHECK_PAUSE: Duration = Duration::from_millis(20);
/// The same after a failure, which may itself cause a change.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

const CHANGE_WAITS: &str =
    "a changed configuration waits: `systemctl reload flanneld` or `flannel apply` applies it";

/// End of a session.
#[derive(Debug)]
pub(super) enum End {
    /// The daemon stops.
    Stopped,
    /// The node has to join again, with the configuration that it has.
    Rejoin,
    /// The node changes to another configuration.
    Change(Box<Plan>, Option<ApplyResponder>),
}

/// Configuration in the store, compared with that of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Stored {
    Same,
    Changed,
    /// It is missing or invalid, as this sentence says.
    Unusable(String),
}

/// Node with its subnet.
pub(super) struct Session<'a> {
    config: &'a Config,
    context: &'a Context,
    registry: &'a Registry,
    ready: &'a (dyn Fn(&SubnetEnv) + Sync),
    pub(super) node: Node,
    own_lease: OwnLease,
    /// `None` until the first list of leases. Before it, no entry can be wrong.
    peers: Option<PeerLeases>,
    leases: mpsc::Receiver<mirror::Change>,
    network: mpsc::Receiver<mirror::Change>,
    /// Changes of the isolated range, until the node has one.
    range: Option<mpsc::Receiver<mirror::Change>>,
    stored: Stored,
    /// Configuration that the node has tried without success, and the reason.
    pub(super) refused: Option<(NetworkConfig, String)>,
    reachability: Reachability,
    kernel: BoxStream<'static, Change>,
    /// Time of the last full comparison, and of the next one.
    checked: Instant,
    next_check: Instant,
    next_firewall: Instant,
    firewall_warnings: Vec<String>,
    /// Last guard of each network, and of the isolated range.
    guards: [Option<NatTable>; 3],
    /// Reason for which the tables or the subnet file could not be written.
    failure: Option<String>,
    /// `true` once the node has its routes and has written its subnet file.
    is_ready: bool,
    /// Caller of `flannel apply` who waits for that.
    pub(super) responder: Option<ApplyResponder>,
}

impl<'a> Session<'a> {
    pub(super) fn start(
        config: &'a Config,
        context: &'a Context,
        registry: &'a Registry,
        mut node: Node,
        tasks: &Tasks,
        ready: &'a (dyn Fn(&SubnetEnv) + Sync),
    ) -> Self {
        let kernel = context.netlink.changes().unwrap_or_else(|why| {
            tracing::warn!(%why, "cannot follow changes of the network tables; checking them regularly");
            futures_util::stream::pending().boxed()
        });
        let is_of_fleet = isolated::is_of_fleet(config);
        let last_range = isolated::last_range(config).filter(|_| is_of_fleet);
        node.isolated = last_range.and_then(|range| IsolatedRange::of(range, node.network()));

        let now = Instant::now();
        Self {
            range: (is_of_fleet && node.isolated.is_none()).then(|| registry.follow_range(tasks)),
            config,
            context,
            registry,
            ready,
            own_lease: OwnLease::new(&node.acquired, config),
            node,
            peers: None,
            leases: registry.follow(tasks),
            network: registry.follow_config(tasks),
            stored: Stored::Same,
            refused: None,
            reachability: Reachability::new(context.echo.clone()),
            kernel,
            checked: now,
            next_check: now + CHECK_PERIOD,
            next_firewall: now,
            firewall_warnings: Vec::new(),
            guards: Default::default(),
            failure: None,
            is_ready: false,
            responder: None,
        }
    }

    pub(super) async fn run(
        &mut self,
        memory: &mut Memory,
        questions: &mut mpsc::Receiver<Question>,
        stop: &CancellationToken,
    ) -> End {
        memory.previous = Some(self.node.acquired.subnets);
        memory.network = Some(self.node.network().clone());
        memory.underlay = Some(self.node.underlay().clone());
        self.maintain_firewall(Rules::All).await;
        loop {
            let due = self.own_lease.due;
            let write = async {
                match due {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            let next = tokio::select! {
                biased;
                () = stop.cancelled() => {
                    self.node.stop().await;
                    return End::Stopped;
                }
                () = tokio::time::sleep_until(self.next_check) => self.check().await,
                change = self.leases.recv() => match change {
                    Some(change) => self.follow(change, memory).await,
                    None => return End::Rejoin,
                },
                change = self.kernel.next() => match change {
                    Some(change) => self.repair(change).await,
                    None => return End::Rejoin,
                },
                change = self.network.recv() => match change {
                    Some(change) => self.compare_config(change, memory).await,
                    None => return End::Rejoin,
                },
                Some(change) = async { self.range.as_mut()?.recv().await } => {
                    self.learn_range(change).await;
                    None
                }
                () = write => self.write_lease(memory).await,
                () = tokio::time::sleep_until(self.next_firewall) => {
                    self.maintain_firewall(Rules::Missing).await;
                    None
                }
                Some(question) = questions.recv() => self.answer(question, memory).await,
                () = self.reachability.update(|| self.node.echo_addresses(), self.node.mtu()) => None,
            };
            if let Some(end) = next {
                return end;
            }
        }
    }

    /// Answers a question. A failed `send` means that nobody waits any more.
    async fn answer(&mut self, question: Question, memory: &Memory) -> Option<End> {
        match question {
            Question::Status(responder) => {
                drop(responder.send(self.is_ready.then(|| self.status())));
            }
            Question::Apply(responder) => match self.plan_change(memory).await {
                Ok(Some(plan)) => return Some(End::Change(plan, Some(responder))),
                Ok(None) => {
                    drop(responder.send(Ok("the configuration has not changed".to_owned())));
                }
                Err(why) => drop(responder.send(Err(stays(&why)))),
            },
        }
        None
    }

    fn status(&self) -> NodeStatus {
        let stored = match &self.stored {
            Stored::Same => None,
            Stored::Changed => Some(CHANGE_WAITS.to_owned()),
            Stored::Unusable(why) => Some(why.clone()),
        };
        let others =
            self.failure.iter().chain(self.own_lease.rivalry()).chain(&self.firewall_warnings);
        NodeStatus {
            change_waits: self.stored == Stored::Changed,
            warnings: stored.into_iter().chain(others.cloned()).collect(),
            ..self.node.status(&self.reachability, &*self.context.host)
        }
    }

    /// Reads the configuration, and checks that the node can use it. Returns `None` if it is the same.
    async fn plan_change(&mut self, memory: &Memory) -> Result<Option<Box<Plan>>, String> {
        let network = self.registry.config().await.map_err(|error| chain(&error))?;
        if network == *self.node.network() {
            return Ok(None);
        }
        let plan = Plan::new(self.config, self.context, network, memory).await;
        plan.map(|plan| Some(Box::new(plan))).map_err(|error| chain(&error))
    }

    /// Notes a change of the configuration. A slip there must not cut off the running containers.
    async fn compare_config(&mut self, change: mirror::Change, memory: &Memory) -> Option<End> {
        // The leases tell it too.
        if matches!(change, mirror::Change::Lost { .. }) {
            return None;
        }
        let text = value_in(change);
        let unusable = |why: &str| Stored::Unusable(stays(why));
        let stored = match text.map(|text| NetworkConfig::parse(&text)) {
            None => unusable("the network's configuration was removed"),
            Some(Err(error)) => unusable(&format!("the changed configuration is invalid: {error}")),
            Some(Ok(new)) if new == *self.node.network() => Stored::Same,
            Some(Ok(new)) => {
                let refused = self.refused.clone().filter(|(refused, _)| *refused == new);
                let applies = self.config.applies_changes && refused.is_none();
                match Plan::new(self.config, self.context, new, memory).await {
                    Ok(plan) if applies => return Some(End::Change(Box::new(plan), None)),
                    Ok(_) => refused.map_or(Stored::Changed, |(_, why)| Stored::Unusable(why)),
                    Err(error) => unusable(&format!(
                        "this machine cannot use the changed configuration: {}",
                        chain(&error)
                    )),
                }
            }
        };
        match &stored {
            _ if stored == self.stored => {}
            Stored::Same => tracing::info!("the store has the configuration of this machine again"),
            Stored::Changed => tracing::warn!("{CHANGE_WAITS}"),
            Stored::Unusable(why) => tracing::error!("{why}"),
        }
        self.stored = stored;
        None
    }

    async fn learn_range(&mut self, change: mirror::Change) {
        let Some(text) = value_in(change) else { return };
        let range = parse_range(&text);
        self.node.isolated = range.and_then(|range| IsolatedRange::of(range, self.node.network()));
        if self.node.isolated.is_none() {
            return tracing::warn!(range = text, "the network cannot carry isolated containers");
        }

        self.range = None;
        self.maintain_firewall(Rules::All).await;
        self.node.distrust();
        self.sync().await;
    }

    /// Applies a change of the leases, with all others that have arrived.
    async fn follow(&mut self, first: mirror::Change, memory: &mut Memory) -> Option<End> {
        let mut change = Some(first);
        while let Some(next) = change {
            if self.note(next, memory) == Some(Subnet::Lost) {
                return Some(End::Rejoin);
            }
            change = self.leases.try_recv().ok();
        }
        self.sync().await;
        None
    }

    /// Records a change of the leases. Returns its result if it concerns the lease of this node.
    fn note(&mut self, change: mirror::Change, memory: &mut Memory) -> Option<Subnet> {
        let (own, now) = (self.node.acquired.subnets, Instant::now());
        let found = match change {
            mirror::Change::Listed(snapshot) => {
                let (mut others, mut mine) = (BTreeMap::new(), (None, 0));
                for (path, entry) in &snapshot.entries {
                    match self.registry.read(path, &entry.value) {
                        Some((subnets, lease)) if subnets == own => {
                            mine = (Some(lease), entry.modified_index);
                        }
                        lease => others.extend(lease),
                    }
                }
                self.peers.get_or_insert_default().listed(others, mine.0.is_some(), now);
                mine
            }
            mirror::Change::Changed { index, path, value, .. } => {
                let (subnets, peers) = (self.registry.subnets_of(&path)?, self.peers.as_mut()?);
                let lease = value.and_then(|value| self.registry.read(&path, &value));
                match &lease {
                    Some(_) if subnets == own => {}
                    Some((_, peer)) => peers.written(subnets, peer.clone()),
                    None => peers.removed(subnets, index, now),
                }
                (subnets == own).then_some((lease.map(|(_, lease)| lease), index))?
            }
            mirror::Change::Lost { why } => {
                tracing::warn!(why, "the store is unavailable; the network stays as it is");
                return None;
            }
        };
        Some(self.own_lease.seen(&mut self.node.acquired, found, memory))
    }

    async fn write_lease(&mut self, memory: &Memory) -> Option<End> {
        let services = (self.config, self.context, self.registry);
        match self.own_lease.write(&mut self.node, services, memory).await {
            Subnet::Regained if self.is_ready => (self.ready)(&self.subnet_env()),
            Subnet::Kept | Subnet::Regained => {}
            Subnet::Lost => return Some(End::Rejoin),
        }
        None
    }

    async fn maintain_firewall(&mut self, rules: Rules) {
        let isolated = self.node.isolated.map(|it| it.range.into());
        let (settings, mut warnings) =
            (FirewallSettings { isolated, ..self.config.firewall }, Vec::new());
        let is_guarded = settings.forwards && self.node.backend().is_encrypted();
        let underlay = is_guarded.then_some(self.node.underlay().device);
        let networks = self.node.network().networks().map(|network| (network, settings));
        // fleet masquerades its own range.
        let range = isolated.map(|it| (it, FirewallSettings { masquerade: false, ..settings }));
        for ((network, settings), guard) in networks.chain(range).zip(&mut self.guards) {
            let Some(own) = self.node.acquired.subnets.of_family(network.addr()) else { continue };
            // It comes first, since the other rules let all packets for the network pass.
            let guarded =
                firewall::maintain_guard(&*self.context.netlink, (network, underlay), guard).await;
            if let Some(why) = guarded.err().filter(|_| is_guarded) {
                warnings.push(format!("cannot keep other machines out of the network: {why}"));
            }
            warnings
                .extend(firewall::maintain(self.context, &settings, (network, own), rules).await);
        }
        warnings.dedup();
        for new in warnings.iter().filter(|warning| !self.firewall_warnings.contains(warning)) {
            tracing::warn!("{new}");
        }
        self.firewall_warnings = warnings;
        self.next_firewall = Instant::now() + settings.period;
    }

    /// Adds removed entries again. Any other change leads to a full comparison soon.
    async fn repair(&mut self, first: Change) -> Option<End> {
        let mut removed = BTreeSet::new();
        let mut change = Some(first);
        while let Some(next) = change {
            match next {
                Change::Removed(entry) if self.node.wants(&entry) => drop(removed.insert(entry)),
                Change::Removed(_) => {}
                Change::Link | Change::Lost => {
                    self.plan_check();
                    return None;
                }
            }
            change = self.kernel.next().now_or_never().flatten();
        }
        if removed.is_empty() {
            return None;
        }
        tracing::info!(entries = removed.len(), "adding entries again that somebody has removed");
        let refused = self.context.netlink.add(&removed).await;
        if refused.is_err() || refused.is_ok_and(|refused| !refused.is_empty()) {
            self.plan_check();
        }
        None
    }

    fn plan_check(&mut self) {
        self.next_check = self.next_check.min(self.checked + CHECK_PAUSE);
    }

    async fn check(&mut self) -> Option<End> {
        // The messages until now are covered by the comparison.
        while self.kernel.next().now_or_never().flatten().is_some() {}
        if !self.node.is_intact(&*self.context.netlink, self.config).await {
            tracing::info!("the interface between the nodes or the tunnel has changed");
            return Some(End::Rejoin);
        }
        self.checked = Instant::now();
        self.next_check = self.checked + CHECK_PERIOD;
        self.node.distrust();
        self.sync().await;
        None
    }

    /// Writes the kernel's tables. After the first success, the node is ready.
    async fn sync(&mut self) {
        let Some(peers) = &mut self.peers else { return };
        self.node.peers.clone_from(peers.in_use(self.config.lease_ttl, Instant::now()));
        let synced = self.node.sync(&*self.context.netlink).await.map_err(|error| chain(&error));
        let failure =
            synced.and_then(|()| self.announce()).and_then(|()| self.announce_range()).err();
        if let Some(why) = &failure {
            if self.failure != failure {
                tracing::error!("{why}");
            }
            self.checked = Instant::now() + FAILURE_PAUSE;
        }
        if let Some(responder) = self.responder.take() {
            let subnets = self.node.acquired.subnets.to_string().replace('-', "/");
            let (backend, mtu) = (self.node.backend().name(), self.node.mtu());
            let done = format!("this machine has {subnets} by {backend} now, with MTU {mtu}");
            responder.send(failure.clone().map_or(Ok(done), Err)).ok();
        }
        self.failure = failure;
    }

    fn announce(&mut self) -> Result<(), String> {
        if self.is_ready {
            return Ok(());
        }
        let (env, file) = (self.subnet_env(), &self.config.subnet_file);
        let written =
            durable_file::replace(file, env.to_string().as_bytes(), Attributes::mode(0o644));
        written.map_err(|error| chain(&error))?;
        let (subnets, backend) = (self.node.acquired.subnets, self.node.backend().name());
        tracing::info!(%subnets, backend, mtu = env.mtu, "joined the network");
        (self.ready)(&env);
        self.is_ready = true;
        Ok(())
    }

    fn announce_range(&self) -> Result<(), String> {
        let Some(isolated) = self.node.isolated else { return Ok(()) };
        let public = self.node.acquired.lease.attributes.public_ip;
        let peers = self.node.peers.values().filter_map(|peer| peer.public_ip);
        let (file, text) =
            (isolated::file(self.config), isolated.describe(&self.subnet_env(), public, peers));
        if std::fs::read_to_string(&file).is_ok_and(|written| written == text) {
            return Ok(());
        }

        let written = durable_file::replace(&file, text.as_bytes(), Attributes::mode(0o644));
        written.map_err(|error| chain(&error))
    }

    fn subnet_env(&self) -> SubnetEnv {
        self.node.subnet_env(self.config.firewall.masquerade)
    }
}

/// Returns the value of a key that is mirrored alone.
fn value_in(change: mirror::Change) -> Option<String> {
    match change {
        mirror::Change::Listed(all) => all.entries.into_values().next().map(|entry| entry.value),
        mirror::Change::Changed { value, .. } => value,
        mirror::Change::Lost { .. } => None,
    }
}

/// Returns the sentence for a configuration that is not applied.
pub(super) fn stays(why: &str) -> String {
    format!("{why}; the network stays as it is")
}
