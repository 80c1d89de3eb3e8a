//! The daemon: joins the network, follows the leases of the other nodes, and repairs the kernel's tables.

use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::daemon::config::{Config, Context};
use crate::daemon::health::Question;
use crate::daemon::node::{JoinError, Memory, Node, Rules, join};
use crate::daemon::reach::Reachability;
use crate::daemon::registry::Registry;
use crate::netlink::{Change, Netlink};
use crate::wire::{Attributes, NetworkConfig, SubnetEnv};
use base::durable_file::{self, Attributes as FileAttributes};
use base::exit::{Hint as _, chain};
use base::host::Host;
use base::limits::STOP_GRACE;
use base::tasks::Tasks;
use rpc::mirror;

/// Delay before the next attempt to join, as in flannel.
const JOIN_RETRY: Duration = Duration::from_secs(1);
/// Delay before the next attempt to renew the lease.
const RENEW_RETRY: Duration = Duration::from_mins(1);
/// Interval of a full comparison, in case that a change was not reported.
const CHECK_PERIOD: Duration = Duration::from_secs(10);

/// Shortest time between two comparisons, so that a burst of changes leads to one.
const CHECK_PAUSE: Duration = Duration::from_millis(20);

/// End of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    /// The daemon stops.
    Stopped,
    /// The node has to join again.
    Rejoin,
}

/// Runs the daemon until `stop`. Calls `ready` each time the node has joined, and answers questions about its
/// state.
///
/// The kernel keeps its entries, so that the traffic continues until the next start.
pub async fn run(
    config: &Config,
    context: &Context,
    ready: impl Fn(&SubnetEnv),
    mut questions: mpsc::Receiver<Question>,
    stop: CancellationToken,
) {
    let registry = Registry::new(context.keys.clone(), &config.prefix, config.dialect)
        .with_ttl(config.lease_ttl);
    let previous = std::fs::read(&config.subnet_file).ok();
    let previous = previous.and_then(|text| SubnetEnv::parse(&text).ok());
    let mut memory = Memory { previous: previous.map(|env| env.subnets()), ..Memory::default() };
    let mut last_failure = String::new();
    while !stop.is_cancelled() {
        let tasks = Tasks::default();
        let joined = tokio::select! {
            biased;
            () = stop.cancelled() => return,
            joined = join(config, context, &registry, &memory, &tasks) => joined,
            () = answer_none(&mut questions) => return,
        };
        match joined {
            Ok(node) => {
                last_failure.clear();
                node.masquerade(&*context.netlink, config.masquerade, Rules::All).await;
                let session = Session::start(config, context, &registry, node, &tasks, &ready);
                let end = session.run(&mut memory, &mut questions, &stop).await;
                // The device of `udp` must be gone before the next session creates it.
                if let Err(why) = tasks.drain(STOP_GRACE).await {
                    tracing::warn!(%why, "tasks were still running at the end of a session");
                }
                if end == End::Stopped {
                    return;
                }
            }
            Err(error) => {
                log_once(&error, &mut last_failure);
                tokio::select! {
                    biased;
                    () = stop.cancelled() => return,
                    () = answer_none(&mut questions) => return,
                    () = tokio::time::sleep(JOIN_RETRY) => {}
                }
            }
        }
    }
}

/// Answers questions while there is no subnet. Never returns.
async fn answer_none(questions: &mut mpsc::Receiver<Question>) {
    while let Some(question) = questions.recv().await {
        // Nobody may wait any more.
        question.send(None).ok();
    }
    std::future::pending::<()>().await;
}

/// Logs an error, unless it is the same as before.
fn log_once(error: &JoinError, last: &mut String) {
    let text = chain(error);
    if text != *last {
        tracing::error!("cannot join the network: {text}; retrying");
        if let Some(hint) = error.hint() {
            tracing::error!("hint: {hint}");
        }
        *last = text;
    }
}

/// Time during which the node has one subnet.
struct Session<'a> {
    config: &'a Config,
    registry: &'a Registry,
    netlink: &'a dyn Netlink,
    host: &'a dyn Host,
    node: Node,
    leases: mpsc::Receiver<mirror::Change>,
    network: mpsc::Receiver<mirror::Change>,
    reachability: Reachability,
    kernel: BoxStream<'static, Change>,
    renewal: Option<Instant>,
    /// Time of the last full comparison, and of the next one.
    checked: Instant,
    next_check: Instant,
    /// `false` until the first list of leases. Before it, no entry can be wrong.
    is_listed: bool,
}

impl<'a> Session<'a> {
    fn start(
        config: &'a Config,
        context: &'a Context,
        registry: &'a Registry,
        node: Node,
        tasks: &Tasks,
        ready: impl Fn(&SubnetEnv),
    ) -> Self {
        let env = node.subnet_env(config.masquerade);
        let text = env.to_string();
        let attributes = FileAttributes::mode(0o644);
        match durable_file::replace(&config.subnet_file, text.as_bytes(), attributes) {
            Ok(()) => ready(&env),
            Err(error) => tracing::error!("{}", chain(&error)),
        }
        let subnets = node.acquired.subnets;
        tracing::info!(%subnets, backend = node.backend().name(), mtu = env.mtu, "joined the network");
        let netlink = &*context.netlink;
        let kernel = netlink.changes().unwrap_or_else(|why| {
            tracing::warn!(%why, "cannot follow changes of the network tables; checking them regularly");
            futures_util::stream::pending().boxed()
        });
        let mut session = Self {
            config,
            registry,
            netlink,
            host: &*context.host,
            leases: registry.follow(tasks),
            network: registry.follow_config(tasks),
            reachability: Reachability::new(context.echo.clone()),
            kernel,
            renewal: None,
            checked: Instant::now(),
            next_check: Instant::now() + CHECK_PERIOD,
            is_listed: false,
            node,
        };
        session.plan_renewal();
        session
    }

    fn plan_renewal(&mut self) {
        let before_expiry = |ttl: Duration| ttl.saturating_sub(self.config.renew_margin);
        self.renewal = self.node.acquired.lease.ttl.map(|ttl| Instant::now() + before_expiry(ttl));
    }

    async fn run(
        mut self,
        memory: &mut Memory,
        questions: &mut mpsc::Receiver<Question>,
        stop: &CancellationToken,
    ) -> End {
        memory.previous = Some(self.node.acquired.subnets);
        loop {
            let renewal = async {
                match self.renewal {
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
                    Some(change) => self.compare_config(change).await,
                    None => return End::Rejoin,
                },
                () = renewal => self.renew().await,
                Some(question) = questions.recv() => {
                    // Nobody may wait any more.
                    question.send(Some(self.node.status(&self.reachability, self.host))).ok();
                    None
                }
                () = self.reachability.update(|| self.node.echo_addresses(), self.node.mtu()) => None,
            };
            if let Some(end) = next {
                return end;
            }
        }
    }

    /// Ends the session if the network has another configuration.
    async fn compare_config(&mut self, change: mirror::Change) -> Option<End> {
        let text = match change {
            mirror::Change::Listed(snapshot) => {
                snapshot.entries.into_values().next().map(|entry| entry.value)
            }
            mirror::Change::Changed { value, .. } => value,
            // The leases tell it too.
            mirror::Change::Lost { .. } => return None,
        };
        let Some(text) = text else {
            tracing::warn!("the network's configuration was removed; the network stays as it is");
            return None;
        };
        match NetworkConfig::parse(&text) {
            Ok(new) if new == *self.node.network() => None,
            Ok(_) => {
                tracing::info!(
                    "the network's configuration has changed; joining again. Containers keep their \
                     addresses and MTU until their engine restarts"
                );
                self.node.remove_tunnels(self.netlink).await;
                Some(End::Rejoin)
            }
            Err(error) => {
                tracing::error!(
                    "the changed configuration is invalid: {error}; the network stays as it is"
                );
                None
            }
        }
    }

    /// Applies a change of the leases, with all others that have arrived.
    async fn follow(&mut self, first: mirror::Change, memory: &mut Memory) -> Option<End> {
        let mut change = Some(first);
        while let Some(next) = change {
            if let Some(end) = self.note(next, memory).await {
                return Some(end);
            }
            change = self.leases.try_recv().ok();
        }
        self.sync().await
    }

    async fn note(&mut self, change: mirror::Change, memory: &mut Memory) -> Option<End> {
        let own = self.node.acquired.subnets;
        match change {
            mirror::Change::Listed(snapshot) => {
                let leases = snapshot.entries.iter();
                let leases = leases.filter_map(|(path, entry)| {
                    let (subnets, attributes) = self.registry.read(path, &entry.value)?;
                    Some((subnets, (attributes, entry.modified_index)))
                });
                let mut leases: std::collections::BTreeMap<_, _> = leases.collect();
                let mine = leases.remove(&own);
                self.node.peers =
                    leases.into_iter().map(|(subnets, (peer, _))| (subnets, peer)).collect();
                self.is_listed = true;
                let (attributes, index) = mine.map_or((None, 0), |(mine, at)| (Some(mine), at));
                self.check_own(attributes, index, memory).await
            }
            mirror::Change::Changed { index, path, value, .. } => {
                let subnets = self.registry.subnets_of(&path)?;
                let attributes = value.and_then(|value| self.registry.read(&path, &value));
                let attributes = attributes.map(|(_, attributes)| attributes);
                if subnets == own {
                    return self.check_own(attributes, index, memory).await;
                }
                match attributes {
                    Some(peer) => drop(self.node.peers.insert(subnets, peer)),
                    None => drop(self.node.peers.remove(&subnets)),
                }
                None
            }
            mirror::Change::Lost { why } => {
                tracing::warn!(why, "the store is unavailable; the network stays as it is");
                None
            }
        }
    }

    /// Reacts to a change of this node's own lease.
    async fn check_own(
        &mut self,
        found: Option<Attributes>,
        index: u64,
        memory: &mut Memory,
    ) -> Option<End> {
        let acquired = &mut self.node.acquired;
        let Some(found) = found else {
            tracing::warn!(subnets = %acquired.subnets, "the lease was revoked; asking for it again");
            return Some(End::Rejoin);
        };
        if index <= acquired.lease.modified_index || found == acquired.lease.attributes {
            return None;
        }
        if let Some(rival) = found.machine_id.filter(|id| Some(id) == acquired.taken_from.as_ref())
        {
            memory.rivals.insert(rival);
            memory.previous = None;
            return Some(End::Rejoin);
        }
        tracing::warn!(
            subnets = %acquired.subnets,
            by = %found.public_ip.map(|ip| ip.to_string()).unwrap_or_default(),
            "another program has changed the lease; writing it again"
        );
        acquired.lease.modified_index = index;
        self.renew().await
    }

    async fn renew(&mut self) -> Option<End> {
        let acquired = &mut self.node.acquired;
        let attributes = acquired.lease.attributes.clone();
        match self.registry.renew(&acquired.subnets, &acquired.lease, &attributes).await {
            Ok(Some(lease)) => {
                acquired.lease = lease;
                self.plan_renewal();
                None
            }
            Ok(None) => Some(End::Rejoin),
            Err(error) => {
                tracing::warn!("cannot renew the lease: {}; retrying", chain(&error));
                self.renewal = Some(Instant::now() + RENEW_RETRY);
                None
            }
        }
    }

    /// Adds removed entries again. Any other change leads to a full comparison soon.
    async fn repair(&mut self, first: Change) -> Option<End> {
        let mut removed = std::collections::BTreeSet::new();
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
        let refused = self.netlink.add(&removed).await;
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
        if !self.node.is_intact(self.netlink, self.config).await {
            tracing::info!("the interface between the nodes or the tunnel has changed");
            return Some(End::Rejoin);
        }
        self.checked = Instant::now();
        self.next_check = self.checked + CHECK_PERIOD;
        self.node.masquerade(self.netlink, self.config.masquerade, Rules::Missing).await;
        self.node.distrust();
        self.sync().await
    }

    async fn sync(&mut self) -> Option<End> {
        if self.is_listed
            && let Err(error) = self.node.sync(self.netlink).await
        {
            tracing::warn!("{}", chain(&error));
        }
        None
    }
}
