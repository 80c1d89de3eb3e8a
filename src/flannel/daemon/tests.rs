//! Daemons on kernels in memory, with one store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::daemon::registry::{LEASE_TTL, Leases, Registry};
use crate::daemon::remote::RemoteKeys;
use crate::daemon::server::{Server, router};
use crate::daemon::underlay::Choice;
use crate::daemon::{Config, Context, run};
use crate::echo::MemoryEcho;
use crate::netlink::{Entry, MemoryNetlink, Netlink as _};
use crate::udp::MemoryUdpTunnels;
use crate::wire::Dialect;
use base::clock::{Timestamp, TokioClock};
use base::host::MemoryHost;
use base::http::client::HttpClient;
use base::http::listen;
use base::net::{Address, MemoryNet, Net as _};
use base::random::Random;
use base::tasks::Tasks;
use rpc::keys::{Delete, Expect, Keys, Write};
use store::memory_keys::MemoryKeys;

const PREFIX: &str = "/coreos.com/network";
/// Margin of renewals. It leaves an interval of five minutes, because the store in memory looks for expired
/// keys all the time.
const MARGIN: Duration = Duration::from_mins(1435);
const DELETE: Delete = Delete { recursive: false, dir: false, expect: Expect::Anything };

struct Cluster {
    keys: Arc<MemoryKeys>,
    folder: tempfile::TempDir,
    tasks: Tasks,
    nodes: BTreeMap<u8, Node>,
}

struct Node {
    netlink: MemoryNetlink,
    udp: MemoryUdpTunnels,
    stop: CancellationToken,
}

impl Cluster {
    async fn new(config: &str) -> Self {
        let clock = TokioClock::starting_at(Timestamp::from_secs(1_700_000_000));
        let keys = Arc::new(MemoryKeys::new(Arc::new(clock)));
        keys.put(&format!("{PREFIX}/config"), Write::set(config)).await.unwrap();
        let folder = tempfile::tempdir().unwrap();
        Self { keys, folder, tasks: Tasks::default(), nodes: BTreeMap::new() }
    }

    /// Starts the daemon of a machine with the address 192.0.2.`ip`.
    fn start(&mut self, number: u8, ip: u8) {
        self.start_with(number, ip, self.keys.clone());
    }

    /// Starts a daemon with another path to the store.
    fn start_with(&mut self, number: u8, ip: u8, keys: Arc<dyn Keys>) {
        let netlink = MemoryNetlink::default();
        let eth0 = netlink.interfaces.add_physical("eth0");
        netlink.add_address(eth0, [192, 0, 2, ip].into());
        netlink.interfaces.set_default_route(Some(eth0));
        netlink.interfaces.add_virtual("flannel0");
        let (udp, stop) = (MemoryUdpTunnels::default(), CancellationToken::new());
        let config = Config {
            prefix: PREFIX.to_owned(),
            dialect: Dialect::V2,
            udp_device: "flannel0".to_owned(),
            choice: Choice::default(),
            public_ip: None,
            public_ipv6: None,
            subnet_file: self.folder.path().join(format!("{number}.env")),
            wireguard_key: self.folder.path().join(format!("{number}.key")),
            masquerade: true,
            lease_ttl: LEASE_TTL,
            renew_margin: MARGIN,
        };
        let context = Context {
            keys,
            netlink: Arc::new(netlink.clone()),
            host: Arc::new(MemoryHost::default()),
            udp: Arc::new(udp.clone()),
            machine_id: Some(format!("machine-{number}")),
            random: Arc::new(Random::seeded(number.into())),
            echo: Arc::new(MemoryEcho::default()),
        };
        let stopped = stop.clone();
        self.tasks.spawn("flanneld", |_| async move {
            run(&config, &context, |_| {}, mpsc::channel(1).1, stopped).await;
        });
        self.nodes.insert(number, Node { netlink, udp, stop });
    }

    async fn leases(&self) -> Leases {
        Registry::new(self.keys.clone(), PREFIX, Dialect::V2).leases().await.unwrap()
    }

    /// Waits until each machine with a lease routes to the subnets of all others.
    async fn is_connected(&self, machines: usize) {
        let routes = async |node: &Node| {
            let entries = node.netlink.entries(None).await.unwrap();
            entries.iter().filter(|entry| matches!(entry, Entry::Route { .. })).count()
        };
        let connected = async {
            loop {
                let mut connected = self.leases().await.len() == machines;
                for node in self.nodes.values() {
                    connected &= routes(node).await == machines - 1;
                }
                if connected {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(Duration::from_mins(1), connected).await.expect("all are connected");
    }

    async fn subnet_of(&self, number: u8) -> String {
        let id = Some(format!("machine-{number}"));
        let leases = self.leases().await;
        let found = leases.iter().find(|(_, lease)| lease.attributes.machine_id == id);
        found.map(|(subnets, _)| subnets.to_string()).unwrap_or_default()
    }
}

#[tokio::test(start_paused = true)]
async fn daemons_that_start_together_get_different_subnets() {
    let config = r#"{"Network":"10.42.0.0/20","SubnetLen":26,"Backend":{"Type":"host-gw"}}"#;
    let mut cluster = Cluster::new(config).await;
    for number in 1..=50 {
        cluster.start(number, number);
    }
    cluster.is_connected(50).await;
    let ids: BTreeSet<_> = cluster
        .leases()
        .await
        .into_values()
        .filter_map(|lease| lease.attributes.machine_id)
        .collect();
    assert_eq!(ids.len(), 50);
}

#[tokio::test(start_paused = true)]
async fn subnet_survives_revocations_outages_and_restarts() {
    let mut cluster =
        Cluster::new(r#"{"Network":"10.42.0.0/16","Backend":{"Type":"vxlan"}}"#).await;
    cluster.start(1, 1);
    cluster.start(2, 2);
    cluster.is_connected(2).await;
    let subnets = [cluster.subnet_of(1).await, cluster.subnet_of(2).await];

    tokio::time::sleep(Duration::from_mins(20)).await;
    let ttls = cluster.leases().await.into_values().filter_map(|lease| lease.ttl);
    assert!(ttls.min() > Some(Duration::from_mins(1430)), "the leases are renewed");

    let path = format!("{PREFIX}/subnets/{}", subnets[0]);
    cluster.keys.delete(&path, DELETE).await.unwrap();
    cluster.is_connected(2).await;

    cluster.keys.set_reachable(false);
    tokio::time::sleep(Duration::from_hours(25)).await;
    assert_eq!(cluster.nodes[&1].netlink.entries(None).await.unwrap().len(), 1, "the route stays");
    cluster.keys.set_reachable(true);
    cluster.is_connected(2).await;

    cluster.nodes[&1].stop.cancel();
    cluster.keys.delete(&path, DELETE).await.unwrap();
    cluster.start(1, 1);
    cluster.is_connected(2).await;
    assert_eq!([cluster.subnet_of(1).await, cluster.subnet_of(2).await], subnets);
}

#[tokio::test(start_paused = true)]
async fn machine_keeps_its_subnet_from_another_with_its_address() {
    let mut cluster =
        Cluster::new(r#"{"Network":"10.42.0.0/16","Backend":{"Type":"host-gw"}}"#).await;
    cluster.start(1, 1);
    cluster.start(2, 2);
    cluster.is_connected(2).await;
    let subnet = cluster.subnet_of(1).await;
    cluster.start(3, 1);
    tokio::time::sleep(Duration::from_mins(5)).await;
    assert_eq!(cluster.subnet_of(1).await, subnet);
    assert_eq!(cluster.subnet_of(3).await, "");
    // Without its rival, the new machine takes the address and the subnet.
    cluster.nodes.remove(&1).unwrap().stop.cancel();
    cluster.keys.delete(&format!("{PREFIX}/subnets/{subnet}"), DELETE).await.unwrap();
    cluster.is_connected(2).await;
    assert_ne!(cluster.subnet_of(3).await, "");
}

#[tokio::test(start_paused = true)]
async fn udp_daemon_knows_the_nodes_of_all_subnets() {
    let mut cluster = Cluster::new(r#"{"Network":"10.42.0.0/16"}"#).await;
    cluster.start(1, 1);
    cluster.start(2, 2);
    cluster.is_connected(2).await;
    let subnet = cluster.subnet_of(2).await.replace(".0-24", ".9");
    let started = cluster.nodes[&1].udp.started();
    let node = started[0].1.peer_of(subnet.parse().unwrap()).map(|peer| peer.node);
    assert_eq!(node, Some("192.0.2.2:8285".parse().unwrap()));
}

#[tokio::test(start_paused = true)]
async fn changed_configuration_is_followed_unless_it_is_invalid() {
    let mut cluster =
        Cluster::new(r#"{"Network":"10.42.0.0/16","Backend":{"Type":"host-gw"}}"#).await;
    cluster.start(1, 1);
    cluster.start(2, 2);
    cluster.is_connected(2).await;
    let subnet = cluster.subnet_of(1).await;
    let path = format!("{PREFIX}/config");
    let backends = async || {
        tokio::time::sleep(Duration::from_mins(1)).await;
        let leases = cluster.leases().await.into_values();
        leases.map(|lease| lease.attributes.backend_type).collect::<BTreeSet<_>>()
    };
    cluster.keys.put(&path, Write::set("nonsense")).await.unwrap();
    assert_eq!(backends().await, ["host-gw".to_owned()].into());
    let wireguard = r#"{"Network":"10.42.0.0/16","Backend":{"Type":"wireguard"}}"#;
    cluster.keys.put(&path, Write::set(wireguard)).await.unwrap();
    assert_eq!(backends().await, ["wireguard".to_owned()].into());
    cluster.is_connected(2).await;
    assert_eq!(cluster.subnet_of(1).await, subnet);
    let partners = cluster.nodes[&1].netlink.partners();
    assert_eq!(partners[0].node.to_string(), "192.0.2.2:51820");
}

#[tokio::test(start_paused = true)]
async fn node_without_the_store_joins_through_another_daemon() {
    let mut cluster =
        Cluster::new(r#"{"Network":"10.42.0.0/16","Backend":{"Type":"host-gw"}}"#).await;
    let net = Arc::new(MemoryNet::default());
    let address = "10.0.0.1:8080".parse().unwrap();
    let server = Server {
        keys: cluster.keys.clone(),
        prefix: PREFIX.to_owned(),
        clock: Arc::new(TokioClock::starting_at(Timestamp::from_secs(1_700_000_000))),
        random: Random::seeded(1),
    };
    let incoming = net.bind(&Address::Tcp(address)).await.unwrap();
    listen::serve(incoming, router(server), &cluster.tasks);
    let remote = |net: &Arc<MemoryNet>| {
        let url = format!("http://{address}").parse().unwrap();
        Arc::new(RemoteKeys::new(HttpClient::new(net.clone()), url, "_"))
    };
    cluster.start(1, 1);
    cluster.start_with(2, 2, remote(&net));
    cluster.start_with(3, 3, remote(&net));
    cluster.is_connected(3).await;
    let gone = cluster.subnet_of(1).await;
    cluster.nodes.remove(&1).unwrap().stop.cancel();
    cluster.keys.delete(&format!("{PREFIX}/subnets/{gone}"), DELETE).await.unwrap();
    cluster.is_connected(2).await;
}
