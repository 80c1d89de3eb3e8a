//! The daemons of the container network on a small network: fifty of them start at once, while the store
//! fails.
//!
//! A subnet must never have two holders. After the repair, each daemon must know the leases of all others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use base::host::MemoryHost;
use base::random::Random;
use flannel::daemon::firewall::FirewallSettings;
use flannel::daemon::underlay::Choice;
use flannel::daemon::{Config, Context, JoinedNetworks, run};
use flannel::echo::MemoryEcho;
use flannel::netlink::{Entry, MemoryNetlink, Netlink as _};
use flannel::udp::MemoryUdpTunnels;
use flannel::wire::{Dialect, Subnets};
use parking_lot::Mutex;
use rpc::keys::{Keys as _, Write};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::context::ClientContext;

const PREFIX: &str = "/coreos.com/network";
/// Network with 63 subnets.
const CONFIG: &str = r#"{"Network":"10.42.0.0/20","SubnetLen":26,"Backend":{"Type":"host-gw"}}"#;
/// Time to live of a lease, and the time before its end at which it is renewed.
const TTL: Duration = Duration::from_secs(4);
const MARGIN: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_millis(1_200);

/// Subnet that a daemon has, and the time at which it joined, in milliseconds.
#[derive(Debug, Clone, Copy)]
struct Claim {
    subnets: Subnets,
    joined_ms: u128,
}

/// All daemons.
#[derive(Debug)]
pub struct Daemons {
    claims: Mutex<BTreeMap<u64, Claim>>,
    nodes: Mutex<BTreeMap<u64, MemoryNetlink>>,
    /// First subnet with two holders.
    violation: Mutex<Option<String>>,
    folder: tempfile::TempDir,
    /// Ends the daemons.
    pub stop: CancellationToken,
}

fn now_ms() -> u128 {
    turmoil::sim_elapsed().unwrap_or_default().as_millis()
}

impl Daemons {
    /// Creates the state that the daemons share.
    ///
    /// # Panics
    ///
    /// If there is no directory for temporary files.
    #[must_use]
    pub fn new() -> Self {
        Self {
            claims: Mutex::default(),
            nodes: Mutex::default(),
            violation: Mutex::default(),
            folder: tempfile::tempdir().expect("a directory for the subnet files"),
            stop: CancellationToken::new(),
        }
    }

    /// Runs one daemon until the end. The first one writes the configuration.
    ///
    /// # Panics
    ///
    /// If a member's URL is not valid.
    pub async fn work(&self, client: ClientContext, is_first: bool) {
        let keys = Arc::new(client.keys(CALL_TIMEOUT));
        if is_first {
            while keys.put(&format!("{PREFIX}/config"), Write::set(CONFIG)).await.is_err() {
                client.pause(10, 100).await;
            }
        }
        let number = client.number;
        let netlink = MemoryNetlink::default();
        let eth0 = netlink.interfaces.add_physical("eth0");
        netlink.add_address(eth0, [192, 0, 2, u8::try_from(number).unwrap_or(u8::MAX)].into());
        netlink.interfaces.set_default_route(Some(eth0));
        self.nodes.lock().insert(number, netlink.clone());
        let config = Config {
            prefix: PREFIX.to_owned(),
            dialect: Dialect::V2,
            udp_device: "flannel0".to_owned(),
            choice: Choice::default(),
            public_ip: None,
            public_ipv6: None,
            subnet_file: self.folder.path().join(format!("{number}.env")),
            wireguard_key: self.folder.path().join(format!("{number}.key")),
            firewall: FirewallSettings::default(),
            initial_network: None,
            applies_changes: false,
            is_remote: false,
            lease_ttl: TTL,
            renew_margin: MARGIN,
        };
        let context = Context {
            keys,
            netlink: Arc::new(netlink),
            host: Arc::new(MemoryHost::default()),
            udp: Arc::new(MemoryUdpTunnels::default()),
            echo: Arc::new(MemoryEcho::default()),
            networks: JoinedNetworks::default(),
            machine_id: Some(format!("machine-{number}")),
            random: Arc::new(Random::seeded(client.random.next_u64())),
        };
        let joined = |env: &flannel::wire::SubnetEnv| self.claim(number, env.subnets());
        run(&config, &context, joined, mpsc::channel(1).1, self.stop.clone()).await;
    }

    /// Notes the subnet of a daemon. Nobody else may have it as long as its lease cannot have ended.
    fn claim(&self, number: u64, subnets: Subnets) {
        let joined_ms = now_ms();
        let mut claims = self.claims.lock();
        let holder = claims.iter().find(|(other, claim)| {
            **other != number
                && claim.subnets == subnets
                && joined_ms < claim.joined_ms + TTL.as_millis()
        });
        if let Some((other, _)) = holder {
            let text = format!("daemons {other} and {number} both have the subnet {subnets}");
            self.violation.lock().get_or_insert(text);
        }
        claims.insert(number, Claim { subnets, joined_ms });
    }

    /// Returns the first violation.
    pub fn violation(&self) -> Option<String> {
        self.violation.lock().clone()
    }

    /// Returns `true` if each daemon has a subnet, and routes to those of all others.
    pub fn are_connected(&self, count: usize) -> bool {
        let claims = self.claims.lock().clone();
        let all: std::collections::BTreeSet<_> =
            claims.values().filter_map(|claim| claim.subnets.v4).collect();
        let nodes = self.nodes.lock();
        all.len() == count
            && claims.iter().all(|(number, claim)| {
                let routes = futures_util::FutureExt::now_or_never(nodes[number].entries(None));
                let routes = routes.and_then(Result::ok).unwrap_or_default();
                let routes = routes.iter().filter_map(|entry| match entry {
                    Entry::Route { to: ipnet::IpNet::V4(to), .. } => Some(*to),
                    Entry::Address { .. }
                    | Entry::Forwarding { .. }
                    | Entry::Neighbour { .. }
                    | Entry::Route { .. } => None,
                });
                let others = all.iter().copied().filter(|subnet| Some(*subnet) != claim.subnets.v4);
                routes.eq(others)
            })
    }
}

impl Default for Daemons {
    fn default() -> Self {
        Self::new()
    }
}
