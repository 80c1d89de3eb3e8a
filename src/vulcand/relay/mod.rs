//! Ports on every balancer that lead to the instances of a service, as its `ClusterPort=` asks.
//!
//! ```text
//!   services ─▶ Relays ─▶ for each port: Targets ◀─ tcp, udp ◀─ clients
//! ```
//! A deploy does not wait for these connections, since those of a database never end.
//!
//! **Not here:** the firewall, which judges these ports like any other of the machine.

mod tcp;
mod udp;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::proxy::{ListenError, Proxy, machine_answers};
use base::url::Origin;
use rpc::balancers::{ClusterPort, REFUSING_PORT};
use rpc::wire::firewall::MachinePort;

/// Time for which an instance comes last after a failed connection.
const PAUSE: Duration = Duration::from_secs(5);
/// Timeout for the probe of an instance that has left the list, and the pause after it. Two misses end its connections.
const PROBE_TIME: Duration = Duration::from_secs(2);

/// Port that a service asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Relayed {
    pub(crate) service: String,
    pub(crate) port: ClusterPort,
    /// Instances, each with its own version of the port.
    pub(crate) instances: BTreeSet<(IpAddr, ClusterPort)>,
}

/// Instance behind a port. Its connections hold it.
#[derive(Debug)]
struct Target {
    address: SocketAddr,
    names_client: bool,
    failed_at: Mutex<Option<Instant>>,
    /// Cancelled when it leaves the list.
    left: CancellationToken,
    /// Cancelled when its machine is silent after that.
    lost: CancellationToken,
}

#[derive(Debug, Default)]
struct Targets {
    all: RwLock<Vec<Arc<Target>>>,
    turn: AtomicUsize,
}

impl Target {
    fn fail(&self) {
        *self.failed_at.lock() = Some(Instant::now());
    }

    /// Ends the connections if its machine is lost. Nothing else would, for many minutes.
    async fn see_off(self: Arc<Self>, proxy: Arc<Proxy>) {
        let kernel = Origin::tcp(self.address.ip().to_string(), REFUSING_PORT);
        let mut misses = 0;
        while Arc::strong_count(&self) > 1 {
            if machine_answers(&*proxy.net, &kernel, PROBE_TIME).await {
                misses = 0;
                sleep(PROBE_TIME).await;
            } else if misses > 0 {
                return self.lost.cancel();
            } else {
                misses += 1;
            }
        }
    }
}

impl Targets {
    /// Returns the instances in the order in which a new client tries them.
    fn in_turn(&self) -> Vec<Arc<Target>> {
        let mut all = self.all.read().clone();
        let first = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(all.len());
        all.rotate_left(first.unwrap_or(0));
        all.sort_by_cached_key(|target| {
            target.failed_at.lock().is_some_and(|at| at.elapsed() < PAUSE)
        });
        all
    }

    fn set(&self, instances: &BTreeSet<(IpAddr, ClusterPort)>, proxy: &Arc<Proxy>) {
        let mut all = self.all.write();
        let mut before: BTreeMap<_, _> =
            all.drain(..).map(|it| ((it.address, it.names_client), it)).collect();
        for (host, ClusterPort { target, names_client, .. }) in instances.iter().copied() {
            let address = SocketAddr::new(host, target);
            all.push(before.remove(&(address, names_client)).unwrap_or_else(|| {
                let [left, lost] = [(); 2].map(|()| CancellationToken::new());
                Arc::new(Target { address, names_client, failed_at: Mutex::default(), left, lost })
            }));
        }

        for gone in before.into_values() {
            gone.left.cancel();
            proxy.tasks.spawn_until_stopped("leaving instance", gone.see_off(proxy.clone()));
        }
    }
}

/// The open ports.
pub(crate) struct Relays {
    proxy: Arc<Proxy>,
    open: BTreeMap<MachinePort, (Arc<Targets>, DropGuard)>,
}

impl Relays {
    pub(crate) const fn new(proxy: Arc<Proxy>) -> Self {
        Self { proxy, open: BTreeMap::new() }
    }

    /// Opens just these ports. Of two services, the first one gets it. Returns a name and the result for each.
    pub(crate) async fn apply(
        &mut self,
        wanted: Vec<Relayed>,
    ) -> Vec<(String, Result<(), ListenError>)> {
        let Some(interface) = self.proxy.settings.interface.clone() else { return Vec::new() };
        self.open.retain(|key, _| wanted.iter().any(|one| one.port.outer() == *key));

        let mut owners = BTreeMap::new();
        let mut results = Vec::new();
        for Relayed { service, port, instances } in &wanted {
            let result = match *owners.entry(port.outer()).or_insert(service) {
                owner if owner != service => Err(ListenError::SamePort(owner.clone())),
                _ => self
                    .open(&interface, port.outer())
                    .await
                    .map(|targets| targets.set(instances, &self.proxy)),
            };
            results.push((format!("{service}:{}", port.outer()), result));
        }
        results
    }

    async fn open(
        &mut self,
        interface: &str,
        port: MachinePort,
    ) -> Result<Arc<Targets>, ListenError> {
        if let Some((targets, _)) = self.open.get(&port) {
            return Ok(targets.clone());
        }

        let MachinePort { number, is_udp } = port;
        let address = format!("{interface}:{number}");
        let targets = Arc::<Targets>::default();
        let closed = self.proxy.tasks.stopping().child_token();
        let opened = if is_udp {
            udp::open(&self.proxy, (interface, number), targets.clone(), closed.clone()).await
        } else {
            tcp::open(&self.proxy, (&address, number), targets.clone(), closed.clone()).await
        };
        opened.map_err(|source| ListenError::Bind { address: address.clone(), source })?;

        tracing::info!(address, is_udp, "listening for a service");
        self.open.insert(port, (targets.clone(), closed.drop_guard()));
        Ok(targets)
    }
}
