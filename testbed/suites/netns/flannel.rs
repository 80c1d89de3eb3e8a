//! `flanneld` on two nodes, with a container on each.
//!
//! ```text
//!   lab: store, bridge ── host0 node 1 ── pod0 container 1
//!                     └── host0 node 2 ── pod0 container 2
//! ```

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use base::env_file;
use base::interfaces::Interfaces as _;
use flannel::netlink::{Rtnetlink, contract, offload};
use testbed::lab::Lab;
use testbed::net::{self, Net};
use testbed::process::{Lifetime, Program, RunningProgram};
use testbed::wait;

use super::SOON;

const CONFIG: &str = "/coreos.com/network/config";

/// Two nodes with their daemons.
pub(super) struct Nodes {
    pub(super) lab: Lab,
    store: RunningProgram,
    /// Flags of the daemons.
    flags: &'static [&'static str],
    daemons: BTreeMap<u8, RunningProgram>,
}

impl Nodes {
    /// Starts a store and two nodes on a network with this backend, with a container on each.
    pub(super) fn start(backend: &str) -> Self {
        let nodes = Self::joined(backend, &[]);
        for number in [1, 2] {
            nodes.add_container(number);
        }
        nodes
    }

    /// Starts a store and two nodes without containers.
    fn joined(backend: &str, flags: &'static [&'static str]) -> Self {
        let lab = Lab::start(Lifetime::Owned).unwrap();
        let (client, peer) = (store(), "http://127.0.0.1:2380");
        let etcd = Program::new(testbed::binary())
            .arg("etcd")
            .args(["--data-dir".into(), lab.folder("store").unwrap()])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
            .args(["--initial-cluster", &format!("default={peer}"), "--enable-v2"])
            .inside(lab.id())
            .start(lab.lifetime(), &lab.dir().join("store.log"))
            .unwrap();
        let mut nodes = Self { lab, store: etcd, flags, daemons: BTreeMap::new() };
        let config = format!(r#"{{"Network":"10.42.0.0/16","Backend":{backend}}}"#);
        wait::until("the store", SOON, || nodes.etcdctl(&["set", CONFIG, &config])).unwrap();
        nodes.etcdctl_v3(&["put", CONFIG, &config]).unwrap();
        for number in [1, 2] {
            nodes.lab.net().plug(number).unwrap();
            nodes.node_ip(number, &format!("addr add {}/24 dev host0", Net::address(number)));
            nodes.node_ip(number, "link set host0 up");
            nodes.start_daemon(number);
        }
        nodes
    }

    fn etcdctl_v3(&self, words: &[&str]) -> Result<String, String> {
        let etcdctl = Program::new(testbed::binary()).args(["etcdctl", "--endpoints", &store()]);
        let etcdctl = etcdctl.args(words).env("ETCDCTL_API", "3").inside(self.lab.id());
        etcdctl.run(SOON).map_err(|error| error.to_string())
    }

    pub(super) fn etcdctl(&self, words: &[&str]) -> Result<String, String> {
        let endpoint = store();
        let etcdctl = Program::new(testbed::binary()).args(["etcdctl", "--endpoint", &endpoint]);
        let etcdctl = etcdctl.args(words).env("ETCDCTL_API", "2").inside(self.lab.id());
        etcdctl.run(SOON).map_err(|error| error.to_string())
    }

    fn start_daemon(&mut self, number: u8) {
        let daemon = Program::new(testbed::binary())
            .args(["flanneld", "-etcd-endpoints", &store(), "-iface", "host0", "-ip-masq"])
            .args(["-subnet-file".into(), self.subnet_file(number)])
            .args(self.flags)
            .inside(&self.namespace(number))
            .start(self.lab.lifetime(), &self.lab.dir().join(format!("flanneld{number}.log")))
            .unwrap();
        self.daemons.insert(number, daemon);
    }

    pub(super) fn namespace(&self, number: u8) -> String {
        format!("{}-n{number}", self.lab.id())
    }

    fn subnet_file(&self, number: u8) -> PathBuf {
        self.run_folder(number).join("flannel/subnet.env")
    }

    /// Returns the directory that stands for `/run` of a node.
    pub(super) fn run_folder(&self, number: u8) -> PathBuf {
        self.lab.dir().join(format!("run{number}"))
    }

    /// Runs `ip` on a node.
    fn node_ip(&self, number: u8, line: &str) -> String {
        Program::line(&format!("ip -n {} {line}", self.namespace(number))).run(SOON).unwrap()
    }

    /// Returns a variable of the node's `subnet.env`.
    fn variable(&self, number: u8, name: &str) -> String {
        let file = self.subnet_file(number);
        wait::until("subnet.env", SOON, || {
            let text = std::fs::read(&file).map_err(|error| error.to_string())?;
            env_file::parse(&text).remove(name).ok_or_else(|| format!("no {name}"))
        })
        .unwrap()
    }

    /// Connects a new namespace to a node, as a container engine does with `subnet.env`.
    fn add_container(&self, number: u8) {
        let subnet = self.variable(number, "FLANNEL_SUBNET");
        let (gateway, mtu) = (subnet.trim_end_matches("/24"), self.variable(number, "FLANNEL_MTU"));
        let (node, pod) = (self.namespace(number), self.container(number));
        for line in [
            format!("netns add {pod}"),
            format!("-n {pod} link add pod0 mtu {mtu} type veth peer name pod0 netns {node}"),
            format!("-n {node} addr add {subnet} dev pod0"),
            format!("-n {node} link set pod0 up"),
            format!("-n {pod} addr add {}/24 dev pod0", self.address(number)),
            format!("-n {pod} link set pod0 up"),
            format!("-n {pod} route add default via {gateway}"),
        ] {
            Program::line(&format!("ip {line}")).run(SOON).unwrap();
        }
    }

    /// Namespace of a container. It belongs to the lab by its name.
    pub(super) fn container(&self, number: u8) -> String {
        format!("{}-n{number}pod", self.lab.id())
    }

    pub(super) fn address(&self, number: u8) -> String {
        self.variable(number, "FLANNEL_SUBNET").replace(".1/24", ".2")
    }

    /// Waits until the first container reaches an address with packets of the full MTU.
    fn reaches(&self, address: &str) {
        let mtu: u32 = self.variable(1, "FLANNEL_MTU").parse().unwrap();
        let headers = 28;
        let ping = format!("ping -c 1 -W 1 -M do -s {} {address}", mtu - headers);
        wait::until(&format!("{address} to answer"), SOON, || {
            let ping = Program::line(&ping).inside(&self.container(1)).finish(SOON);
            let ended = ping.map_err(|error| error.to_string())?;
            if ended.status.success() { Ok(()) } else { Err(ended.stdout) }
        })
        .unwrap();
    }

    fn containers_are_connected(&self) {
        self.reaches(&self.address(2));
    }

    /// Sends many segments of TCP from the first container to an address of the second one.
    fn transfers(&self, address: &str) {
        let listener = net::enter(&self.container(2), || TcpListener::bind((address, 0))).unwrap();
        let server = listener.local_addr().unwrap();
        let client = net::enter(&self.container(1), || TcpStream::connect_timeout(&server, SOON));
        let (mut client, (mut accepted, _)) = (client.unwrap(), listener.accept().unwrap());
        client.set_write_timeout(Some(SOON)).unwrap();
        accepted.set_read_timeout(Some(SOON)).unwrap();
        std::thread::scope(|threads| {
            threads.spawn(move || client.write_all(&vec![7; 200_000]).unwrap());
            assert_eq!(accepted.read_to_end(&mut Vec::new()).unwrap(), 200_000);
        });
    }

    /// Runs a command line on a node.
    fn on_node(&self, number: u8, line: &str) -> String {
        Program::line(line).inside(&self.namespace(number)).run(SOON).unwrap()
    }

    /// Runs a verb of `flannel` for a node.
    fn flannel(&self, number: u8, verb: &str) -> Result<String, String> {
        let flannel = Program::new(testbed::binary()).args(["flannel", verb, "--subnet-file"]);
        flannel.arg(self.subnet_file(number)).run(SOON).map_err(|error| error.to_string())
    }
}

/// Calls the CNI plugin on a node for the container with the same number.
fn plugin(nodes: &Nodes, number: u8, command: &str, config: &str) -> String {
    let pod = nodes.container(number);
    Program::new(testbed::binary())
        .arg("flannel")
        .env("CNI_COMMAND", command)
        .env("CNI_CONTAINERID", &pod)
        .env("CNI_NETNS", format!("/run/netns/{pod}"))
        .env("CNI_IFNAME", "eth0")
        .env("CNI_PATH", "/usr/lib/cni")
        .input(config)
        .inside(&nodes.namespace(number))
        .run(SOON)
        .unwrap()
}

fn store() -> String {
    format!("http://{}:2379", Net::host())
}

/// Everything that somebody may remove comes back, and stops of the daemon and the store change nothing.
fn network_repairs_itself(backend: &str, device: Option<&str>) {
    let mut nodes = Nodes::start(backend);
    nodes.containers_are_connected();
    let subnets = [1, 2].map(|number| nodes.variable(number, "FLANNEL_SUBNET"));
    let peer = subnets[1].replace(".1/24", ".0/24");

    nodes.node_ip(1, &format!("route del {peer}"));
    nodes.containers_are_connected();
    if let Some(device) = device {
        nodes.node_ip(1, &format!("link del {device}"));
        nodes.containers_are_connected();
    }
    let key = peer.replace('/', "-");
    nodes.etcdctl(&["rm", &format!("/coreos.com/network/subnets/{key}")]).unwrap();
    nodes.containers_are_connected();

    // Another address of the node costs no subnet.
    nodes.node_ip(2, &format!("addr del {}/24 dev host0", Net::address(2)));
    nodes.node_ip(2, &format!("addr add {}/24 dev host0", Net::address(3)));
    nodes.containers_are_connected();

    let mut daemon = nodes.daemons.remove(&1).unwrap();
    daemon.kill();
    if backend.contains("udp") {
        nodes.start_daemon(1);
    }
    nodes.containers_are_connected();
    nodes.store.kill();
    nodes.containers_are_connected();
    assert_eq!([1, 2].map(|number| nodes.variable(number, "FLANNEL_SUBNET")), subnets);
}

#[test]
fn host_gw_repairs_itself() {
    network_repairs_itself(r#"{"Type":"host-gw"}"#, None);
}

#[test]
fn vxlan_repairs_itself() {
    network_repairs_itself(r#"{"Type":"vxlan","VNI":42}"#, Some("flannel.42"));
}

#[test]
fn udp_repairs_itself() {
    network_repairs_itself(r#"{"Type":"udp"}"#, Some("flannel0"));
}

#[test]
fn nodes_with_v3_keys_connect_encrypted_and_tell_it() {
    // The key exists only with a slash in front, where released versions have put it.
    let flags = &["-etcd-api", "v3", "-etcd-prefix", "coreos.com/network"];
    let nodes = Nodes::joined(r#"{"Type":"udp","Encrypt":true}"#, flags);
    for number in [1, 2] {
        nodes.add_container(number);
    }
    nodes.containers_are_connected();
    let leases = nodes.etcdctl_v3(&["get", "--prefix", "/coreos.com/network/subnets/"]).unwrap();
    assert_eq!(leases.matches(r#""BackendData":{"PublicKey":""#).count(), 2, "{leases}");
    let peer = nodes.variable(2, "FLANNEL_SUBNET").replace(".1/24", ".0/24");
    let status = || {
        let status = nodes.flannel(1, "status")?;
        let line = status.lines().find(|line| line.contains(&peer)).unwrap_or_default();
        if line.contains(" arrive ") { Ok(()) } else { Err(status) }
    };
    wait::until("packets of the full MTU to arrive", SOON, status).unwrap();

    // A neighbour takes an address of the network, and sends through a node to a server behind that.
    let (forged, server) = ("10.42.255.9", "172.30.0.2");
    for line in [
        format!("addr add {forged}/32 dev lo"),
        format!("route add {server} via {}", Net::address(2)),
    ] {
        nodes.lab.net().ip(&line).unwrap();
    }
    nodes.node_ip(2, &format!("route add {forged} via {}", Net::host()));
    nodes.node_ip(2, &format!("route add {server} dev pod0"));
    let behind = format!("ip -n {} addr add {server}/32 dev pod0", nodes.container(2));
    Program::line(&behind).run(SOON).unwrap();

    // Neither that nor a container is reached, until the guard is away.
    let container = nodes.address(2);
    nodes.lab.net().ip(&format!("route add {container} via {}", Net::address(2))).unwrap();
    let targets = [container, format!("-I {forged} {server}")];
    let ping = |seconds, target: &str| {
        let ping = Program::line(&format!("ping -c 1 -w {seconds} {target}"));
        ping.inside(nodes.lab.id()).finish(SOON).unwrap().status.success()
    };
    assert_eq!(targets.each_ref().map(|target| ping(1, target)), [false; 2]);
    nodes.daemons[&2].signal(rustix::process::Signal::STOP).unwrap();
    let tables = nodes.on_node(2, "nft list tables");
    let guard = tables.lines().find(|line| line.ends_with("-guard")).unwrap();
    nodes.on_node(2, &format!("nft delete {guard}"));
    assert_eq!(targets.each_ref().map(|target| ping(15, target)), [true; 2]);
}

#[test]
fn v3_prefix_is_used_as_it_is_given() {
    let flags = &["-etcd-api", "v3", "-etcd-prefix", "pods", "-network", "10.7.0.0/16"];
    let nodes = Nodes::joined(r#"{"Type":"udp"}"#, flags);
    assert_eq!(nodes.variable(1, "FLANNEL_NETWORK"), "10.7.0.0/16");
    assert!(nodes.etcdctl_v3(&["get", "pods/config"]).unwrap().contains("10.7.0.0/16"));
}

#[test]
fn udp_carries_tcp_over_a_narrow_path_and_in_a_tunnel() {
    let nodes = Nodes::start(r#"{"Type":"udp"}"#);
    nodes.containers_are_connected();
    for number in [1, 2] {
        let (pod, other) = (nodes.container(number), nodes.address(3 - number));
        for line in [
            format!("link add inner up type vxlan id 7 remote {other} dev pod0 dstport 4789"),
            format!("addr add 172.31.0.{number}/24 dev inner"),
        ] {
            Program::line(&format!("ip -n {pod} {line}")).run(SOON).unwrap();
        }
    }
    nodes.transfers("172.31.0.2");
    // The second node drops longer packets, as a VPN does, and a route of the first node says so.
    nodes.on_node(2, "nft add table ip narrow");
    nodes.on_node(2, "nft add chain ip narrow in { type filter hook prerouting priority -500 ; }");
    nodes.on_node(2, "nft add rule ip narrow in iifname host0 ip length > 1400 drop");
    nodes.node_ip(1, &format!("route add {} dev host0 mtu 1400", Net::address(2)));
    nodes.transfers(&nodes.address(2));
}

#[test]
fn containers_pass_firewalls_that_drop() {
    let nodes = Nodes::joined(r#"{"Type":"vxlan","MTU":1500}"#, &["-iptables-resync", "1"]);
    assert_eq!(nodes.variable(1, "FLANNEL_MTU"), "1450");
    nodes.on_node(1, "iptables-nft -P FORWARD DROP");
    nodes.on_node(1, "nft add table inet own");
    nodes.on_node(
        1,
        "nft add chain inet own pass { type filter hook forward priority 0 ; policy drop ; }",
    );
    nodes.on_node(2, "iptables-legacy -P FORWARD DROP");
    for number in [1, 2] {
        nodes.add_container(number);
    }
    nodes.containers_are_connected();
    nodes.on_node(1, "iptables-nft -F FORWARD");
    nodes.containers_are_connected();
    for (number, program) in [(1, "iptables-nft"), (2, "iptables-legacy")] {
        // As on Red Hat's systems. One change, so that the daemon sees no empty chain.
        let rules = "*filter\n:FORWARD ACCEPT\n-A FORWARD -j REJECT\nCOMMIT\n";
        let restore = Program::new(format!("{program}-restore")).arg("-w").input(rules);
        restore.inside(&nodes.namespace(number)).run(SOON).unwrap();
        nodes.containers_are_connected();
        let rules = nodes.on_node(number, &format!("{program} -S FORWARD"));
        assert_eq!(
            rules.matches(r#""flanneld forward 10.42.0.0/16" -j ACCEPT"#).count(),
            2,
            "{rules}"
        );
    }
    assert_eq!(nodes.on_node(1, "nft list ruleset").matches("masquerade fully-random").count(), 2);
}

#[test]
fn existing_tunnel_keeps_its_address_and_a_change_waits() {
    let mut nodes = Nodes::start(r#"{"Type":"vxlan"}"#);
    let mac = "5e:00:53:aa:bb:01";
    nodes.daemons.remove(&1).unwrap().kill();
    nodes.node_ip(1, &format!("link set flannel.1 address {mac}"));
    let alias = Program::line("ip link set pod0 alias").arg(OsStr::from_bytes(b"B\xfcro"));
    alias.inside(&nodes.namespace(1)).run(SOON).unwrap();
    nodes.start_daemon(1);
    nodes.containers_are_connected();
    assert!(nodes.node_ip(1, "link show flannel.1").contains(mac));

    nodes
        .etcdctl(&["set", CONFIG, r#"{"Network":"10.24.0.0/16","Backend":{"Type":"host-gw"}}"#])
        .unwrap();
    wait::until("the change to wait", SOON, || {
        let status = nodes.flannel(1, "status")?;
        if status.contains("warning: a changed configuration waits") { Ok(()) } else { Err(status) }
    })
    .unwrap();
    nodes.containers_are_connected();
    assert!(nodes.flannel(1, "apply").unwrap().starts_with("this machine has 10.24."));
    let left = nodes.node_ip(1, "-brief link") + &nodes.on_node(1, "nft list ruleset");
    assert!(!left.contains("flannel.1") && !left.contains("10.42."), "{left}");
}

#[test]
fn debians_plugins_connect_containers() {
    let nodes = Nodes::joined(r#"{"Type":"vxlan"}"#, &[]);
    let config = |number| {
        let folder = nodes.lab.dir().join(format!("cni{number}"));
        let (file, data) = (nodes.subnet_file(number), folder.join("flannel"));
        serde_json::json!({
            "cniVersion": "1.0.0", "name": "pods", "type": "flannel",
            "subnetFile": file, "dataDir": data,
            "ipam": { "dataDir": folder.join("networks") },
        })
        .to_string()
    };
    for number in [1, 2] {
        nodes.variable(number, "FLANNEL_SUBNET");
        Program::line(&format!("ip netns add {}", nodes.container(number))).run(SOON).unwrap();
        let added = plugin(&nodes, number, "ADD", &config(number));
        let added: serde_json::Value = serde_json::from_str(&added).unwrap();
        let expected = nodes.variable(number, "FLANNEL_SUBNET").replace(".1/24", ".2/24");
        assert_eq!(added["ips"][0]["address"], expected, "{added}");
    }
    nodes.containers_are_connected();
    for _ in 0..2 {
        plugin(&nodes, 1, "DEL", &config(1));
    }
    let left = Program::line("ip -brief link").inside(&nodes.container(1)).run(SOON).unwrap();
    assert!(!left.contains("eth0"), "{left}");
}

#[test]
fn several_networks_share_the_nodes() {
    let nodes = Nodes::joined(r#"{"Type":"vxlan"}"#, &[]);
    let networks = [("blue", 50, 5), ("green", 60, 6)];
    for (name, network, vni) in networks {
        let config = format!(
            r#"{{"Network":"10.{network}.0.0/16","Backend":{{"Type":"vxlan","VNI":{vni}}}}}"#
        );
        nodes.etcdctl(&["set", &format!("/coreos.com/network/{name}/config"), &config]).unwrap();
    }
    let folder = |number: u8| nodes.lab.dir().join(format!("networks{number}"));
    let daemons = [1, 2].map(|number| {
        Program::new(testbed::binary())
            .args(["flanneld", "-etcd-endpoints", &store(), "-iface", "host0", "-watch-networks"])
            .args(["-subnet-dir".into(), folder(number)])
            .inside(&nodes.namespace(number))
            .start(nodes.lab.lifetime(), &nodes.lab.dir().join(format!("networks{number}.log")))
            .unwrap()
    });
    for (name, _, vni) in networks {
        let file = folder(2).join(format!("{name}.env"));
        let subnet = wait::until(name, SOON, || {
            let text = std::fs::read(&file).map_err(|error| error.to_string())?;
            env_file::parse(&text).remove("FLANNEL_SUBNET").ok_or_else(|| "no subnet".to_owned())
        });
        let tunnel = subnet.unwrap().replace(".1/24", ".0");
        let ping = format!("ping -c 1 -W 1 -I flannel.{vni} {tunnel}");
        wait::until(&tunnel, SOON, || Program::line(&ping).inside(&nodes.namespace(1)).run(SOON))
            .unwrap();
    }
    drop(daemons);
}

#[test]
fn only_packets_to_the_outside_get_the_address_of_the_node() {
    let nodes = Nodes::start(r#"{"Type":"vxlan"}"#);
    let addresses = [1, 2].map(|number| nodes.address(number).parse::<Ipv4Addr>().unwrap());
    for (server, namespace, expected) in [
        (addresses[1], nodes.container(2), addresses[0]),
        (Net::host(), nodes.lab.id().to_owned(), Net::address(1)),
    ] {
        let listener = net::enter(&namespace, || TcpListener::bind((server, 7000))).unwrap();
        nodes.reaches(&server.to_string());
        net::enter(&nodes.container(1), || TcpStream::connect((server, 7000))).unwrap();
        let (_, client) = listener.accept().unwrap();
        assert_eq!(client.ip(), expected);
    }
}

#[test]
fn kernel_keeps_the_netlink_contract() {
    let lab = Lab::start(Lifetime::Owned).unwrap();
    let node = lab.net().plug(1).unwrap();
    for step in ["addr add 192.0.2.1/24 dev host0", "link set host0 up"] {
        Program::line(&format!("ip -n {node} {step}")).run(SOON).unwrap();
    }
    Program::line("iptables-nft -P FORWARD DROP").inside(&node).run(SOON).unwrap();
    net::enter(&node, || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let links = Rtnetlink.links().await?;
            let host0 = links.iter().find(|link| link.name == "host0").unwrap().index;
            base::interfaces::contract(&Rtnetlink).await;
            contract::changes(&Rtnetlink, host0).await;
            contract::nat(&Rtnetlink).await;
            contract::forwarding(&Rtnetlink).await;
            offload::contract("host0");
            Ok(())
        })
    })
    .unwrap();
}
