//! Daemons on kernels in memory, with one store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::daemon::firewall::FirewallSettings;
use crate::daemon::health::Question;
use crate::daemon::registry::{LEASE_TTL, Leases, Registry};
use crate::daemon::remote::RemoteKeys;
use crate::daemon::server::{Server, router};
use crate::daemon::underlay::Choice;
use crate::daemon::{Config, Context, JoinedNetworks, run};
use crate::echo::MemoryEcho;
use crate::netlink::{Entry, MemoryNetlink, Netlink as _};
use crate::udp::MemoryUdpTunnels;
use crate::wire::Dialect;
use crate::wire::status::NodeStatus;
use base::clock::{Timestamp, TokioClock};
use base::host::MemoryHost;
use base::http::client::HttpClient;
use base::http::listen;
use base::net::{Address, MemoryNet, Net as _};
use base::random::Random;
use base::tasks::Tasks;
use rpc::keys::{Delete, Expect, Keys, Read, Write};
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
    /// Changes the settings of the next daemons.
    adjust: fn(&mut Config, &mut Context),
}

struct Node {
    netlink: MemoryNetlink,
    udp: MemoryUdpTunnels,
    questions: mpsc::Sender<Question>,
    stop: CancellationToken,
}

impl Node {
    async fn status(&self) -> NodeStatus {
        settle().await;
        let (question, answer) = oneshot::channel();
        self.questions.send(Question::Status(question)).await.unwrap();
        answer.await.unwrap().unwrap()
    }

    async fn apply(&self) -> Result<String, String> {
        let (question, answer) = oneshot::channel();
        self.questions.send(Question::Apply(question)).await.unwrap();
        answer.await.unwrap()
    }
}

/// Lets a simulated minute pass.
async fn settle() {
    tokio::time::sleep(Duration::from_mins(1)).await;
}

fn network(network: &str, backend: &str) -> String {
    format!(r#"{{"Network":"{network}.0.0/16","Backend":{backend}}}"#)
}

impl Cluster {
    async fn new(config: &str) -> Self {
        let clock = TokioClock::starting_at(Timestamp::from_secs(1_700_000_000));
        let keys = Arc::new(MemoryKeys::new(Arc::new(clock)));
        keys.put(&format!("{PREFIX}/config"), Write::set(config)).await.unwrap();
        let folder = tempfile::tempdir().unwrap();
        Self { keys, folder, tasks: Tasks::default(), nodes: BTreeMap::new(), adjust: |_, _| {} }
    }

    /// Starts two machines on 10.42.0.0/16, and waits until they are connected.
    async fn pair(backend: &str) -> Self {
        let mut cluster = Self::new(&network("10.42", backend)).await;
        cluster.start(1, 1);
        cluster.start(2, 2);
        cluster.is_connected(2).await;
        cluster
    }

    async fn configure(&self, config: &str) {
        self.keys.put(&format!("{PREFIX}/config"), Write::set(config)).await.unwrap();
    }

    async fn revoke(&self, subnet: &str) {
        self.keys.delete(&format!("{PREFIX}/subnets/{subnet}"), DELETE).await.unwrap();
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
        let mut config = Config {
            prefix: PREFIX.to_owned(),
            dialect: Dialect::V2,
            udp_device: "flannel0".to_owned(),
            choice: Choice::default(),
            public_ip: None,
            public_ipv6: None,
            subnet_file: self.folder.path().join(format!("{number}.env")),
            wireguard_key: self.folder.path().join(format!("{number}.key")),
            firewall: FirewallSettings { masquerade: true, ..FirewallSettings::default() },
            initial_network: None,
            applies_changes: false,
            is_remote: false,
            lease_ttl: LEASE_TTL,
            renew_margin: MARGIN,
        };
        let mut context = Context {
            keys,
            netlink: Arc::new(netlink.clone()),
            host: Arc::new(MemoryHost::default()),
            udp: Arc::new(udp.clone()),
            networks: JoinedNetworks::default(),
            machine_id: Some(format!("machine-{number}")),
            random: Arc::new(Random::seeded(number.into())),
            echo: Arc::new(MemoryEcho::default()),
        };
        (self.adjust)(&mut config, &mut context);
        let (stopped, (questions, asked)) = (stop.clone(), mpsc::channel(1));
        self.tasks.spawn("flanneld", |_| async move {
            run(&config, &context, |_| {}, asked, stopped).await;
        });
        self.nodes.insert(number, Node { netlink, udp, questions, stop });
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
        found.map_or_default(|(subnets, _)| subnets.to_string())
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
    let mut cluster = Cluster::pair(r#"{"Type":"vxlan"}"#).await;
    let subnets = [cluster.subnet_of(1).await, cluster.subnet_of(2).await];

    tokio::time::sleep(Duration::from_mins(20)).await;
    let ttls = cluster.leases().await.into_values().filter_map(|lease| lease.ttl);
    assert!(ttls.min() > Some(Duration::from_mins(1430)), "the leases are renewed");

    cluster.revoke(&subnets[0]).await;
    cluster.is_connected(2).await;

    cluster.keys.set_reachable(false);
    tokio::time::sleep(Duration::from_hours(25)).await;
    assert_eq!(cluster.nodes[&1].netlink.entries(None).await.unwrap().len(), 1, "the route stays");
    cluster.keys.set_reachable(true);
    cluster.is_connected(2).await;

    cluster.nodes[&1].stop.cancel();
    cluster.revoke(&subnets[0]).await;
    cluster.start(1, 1);
    cluster.is_connected(2).await;
    assert_eq!([cluster.subnet_of(1).await, cluster.subnet_of(2).await], subnets);
}

#[tokio::test(start_paused = true)]
async fn machine_keeps_its_subnet_from_another_with_its_address() {
    let mut cluster = Cluster::pair(r#"{"Type":"host-gw"}"#).await;
    let subnet = cluster.subnet_of(1).await;
    cluster.start(3, 1);
    tokio::time::sleep(Duration::from_mins(5)).await;
    assert_eq!(cluster.subnet_of(1).await, subnet);
    assert_eq!(cluster.subnet_of(3).await, "");
    // Without its rival, the new machine takes the address and the subnet.
    cluster.nodes.remove(&1).unwrap().stop.cancel();
    cluster.revoke(&subnet).await;
    cluster.is_connected(2).await;
    assert_ne!(cluster.subnet_of(3).await, "");
}

#[tokio::test(start_paused = true)]
async fn machine_leaves_a_subnet_that_a_restored_backup_has_for_another() {
    let cluster = Cluster::pair(r#"{"Type":"host-gw"}"#).await;
    let (drawn, former) = (cluster.subnet_of(1).await, "10.42.200.0-24");

    for (subnet, ip, id) in [(former, "192.0.2.1", "former"), (&*drawn, "192.0.2.7", "machine-7")] {
        let lease = format!(r#"{{"PublicIP":"{ip}","BackendType":"host-gw","MachineID":"{id}"}}"#);
        cluster.keys.put(&format!("{PREFIX}/subnets/{subnet}"), Write::set(lease)).await.unwrap();
    }
    settle().await;

    assert_eq!(cluster.subnet_of(7).await, drawn);
    assert_eq!(cluster.subnet_of(1).await, former);
    cluster.is_connected(3).await;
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
async fn changed_configuration_waits_for_a_command() {
    let cluster = Cluster::pair(r#"{"Type":"vxlan"}"#).await;
    let (first, subnet) = (&cluster.nodes[&1], cluster.subnet_of(1).await);
    cluster.configure(&network("10.24", r#"{"Type":"vxlan"}"#)).await;
    // Not even a new start of the session takes it.
    first.netlink.interfaces.remove_address([192, 0, 2, 1].into());
    first.netlink.add_address(2, [192, 0, 2, 9].into());
    let status = first.status().await;
    assert_eq!((status.change_waits, &status.subnets), (true, &subnet));

    cluster.configure(&network("10.42", r#"{"Type":"WireGuard","MTU":1400}"#)).await;
    for node in cluster.nodes.values() {
        assert!(node.apply().await.unwrap().ends_with("by wireguard now, with MTU 1320"));
    }
    let status = first.status().await;
    assert_eq!((status.change_waits, status.subnets, status.warnings), (false, subnet, vec![]));
    assert_eq!(first.netlink.partners()[0].node.to_string(), "192.0.2.2:51820");
    assert_eq!(first.netlink.hardware_address("flannel.1").await.unwrap(), None);
    assert_eq!(first.apply().await.unwrap(), "the configuration has not changed");
}

#[tokio::test(start_paused = true)]
async fn unusable_configuration_costs_neither_subnet_nor_tunnel() {
    let cluster = Cluster::pair(r#"{"Type":"vxlan"}"#).await;
    let (first, subnet) = (&cluster.nodes[&1], cluster.subnet_of(1).await);
    let taken = cluster.subnet_of(2).await.replace("-24", "");
    let full =
        format!(r#"{{"Network":"10.42.0.0/16","SubnetMin":"{taken}","SubnetMax":"{taken}"}}"#);
    for (config, why) in [
        ("nonsense".to_owned(), "not valid JSON"),
        (network("192.0", r#"{"Type":"ipip"}"#), "include 192.0.2.1"),
        (network("10.42", r#"{"Type":"vxlan","MTU":9000}"#), "has only 1500"),
        (network("10.42", r#"{"Type":"vxlan","MTU":100}"#), "an MTU of 50"),
        (full, "no subnet of 10.42.0.0/16 is free"),
    ] {
        cluster.configure(&config).await;
        let refused = first.apply().await.unwrap_err();
        assert!(refused.contains(why), "{refused}");
        let status = first.status().await;
        assert_eq!(
            (&status.subnets, &*status.backend, status.warnings.len()),
            (&subnet, "vxlan", 1)
        );
        cluster.is_connected(2).await;
    }
}

#[tokio::test(start_paused = true)]
async fn daemon_writes_a_missing_configuration_and_may_follow_changes() {
    let mut cluster = Cluster::new("").await;
    cluster.keys.delete(&format!("{PREFIX}/config"), DELETE).await.unwrap();
    cluster.adjust =
        |config, _| config.initial_network = Some(network("192.0", r#"{"Type":"udp"}"#));
    cluster.start(9, 9);
    settle().await;
    // This machine cannot use its network, so it writes none.
    cluster.nodes.remove(&9).unwrap().stop.cancel();
    cluster.adjust = |config, _| {
        config.initial_network = Some(network("10.42", r#"{"Type":"host-gw"}"#));
        config.applies_changes = true;
    };
    cluster.start(1, 1);
    assert_eq!(cluster.nodes[&1].status().await.networks, ["10.42.0.0/16"]);
    cluster.configure(&network("10.24", r#"{"Type":"host-gw"}"#)).await;
    cluster.start(2, 2);
    for node in cluster.nodes.values() {
        assert_eq!(node.status().await.networks, ["10.24.0.0/16"]);
    }
}

#[tokio::test(start_paused = true)]
async fn tunnel_and_routes_outlast_the_keys() {
    let cluster = Cluster::pair(r#"{"Type":"udp"}"#).await;
    let (first, subnet) = (&cluster.nodes[&1], cluster.subnet_of(1).await);
    // As flannel, this one does not write its lease again.
    cluster.nodes[&2].stop.cancel();
    cluster.keys.delete("/coreos.com", Delete { recursive: true, ..DELETE }).await.unwrap();
    assert_eq!(first.status().await.peers.len(), 1);
    assert_eq!((cluster.subnet_of(1).await, first.udp.started().len()), (subnet, 1));
}

#[tokio::test(start_paused = true)]
async fn clones_have_different_tunnels_and_write_seldom() {
    let mut cluster = Cluster::new(&network("10.42", r#"{"Type":"vxlan"}"#)).await;
    cluster.adjust = |config, context| {
        context.machine_id = Some("clone".to_owned());
        let last = if config.subnet_file.ends_with("1.env") { 1 } else { 2 };
        config.public_ip = Some([203, 0, 113, last].into());
    };
    let mut macs = BTreeSet::new();
    for (number, ip) in [(1, 1), (2, 1), (3, 3)] {
        cluster.start(number, ip);
        settle().await;
        macs.insert(cluster.nodes[&number].netlink.hardware_address("flannel.1").await.unwrap());
    }
    assert_eq!(macs.len(), 3);
    // The last two have one public address.
    let index = async || cluster.keys.get(PREFIX, Read::QUORUM).await.unwrap().index;
    let before = index().await;
    let warnings = cluster.nodes[&2].status().await.warnings;
    assert!(index().await - before <= 4, "from {before} to {}", index().await);
    assert!(warnings[0].starts_with("another machine keeps writing"), "{warnings:?}");
}

#[tokio::test(start_paused = true)]
async fn lease_without_the_machine_id_is_not_written_again() {
    let cluster = Cluster::pair(r#"{"Type":"host-gw"}"#).await;
    let path = format!("{PREFIX}/subnets/{}", cluster.subnet_of(1).await);
    let lease = Write::set(r#"{"PublicIP":"192.0.2.1","BackendType":"host-gw"}"#);
    let written = cluster.keys.put(&path, lease).await.unwrap().index;
    settle().await;
    assert_eq!(cluster.keys.get(&path, Read::QUORUM).await.unwrap().index, written);
}

#[tokio::test(start_paused = true)]
async fn chain_that_drops_is_opened_or_named() {
    let mut cluster = Cluster::pair(r#"{"Type":"host-gw"}"#).await;
    cluster.adjust = |config, _| config.firewall.forwards = false;
    cluster.start(3, 3);
    for (number, rules, warnings) in [(1, 2, 0), (1, 2, 0), (3, 0, 1)] {
        let node = &cluster.nodes[&number];
        node.netlink.drop_forwarded_packets();
        assert_eq!(node.status().await.warnings.len(), warnings);
        let chains = node.netlink.forward_chains("10.42.0.0/16".parse().unwrap()).await.unwrap();
        assert_eq!(chains[0].own_rules.len(), rules);
    }
}

#[tokio::test(start_paused = true)]
async fn node_without_the_store_joins_through_another_daemon() {
    let mut cluster = Cluster::new(&network("10.42", r#"{"Type":"host-gw"}"#)).await;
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
    cluster.revoke(&gone).await;
    cluster.is_connected(2).await;
}
