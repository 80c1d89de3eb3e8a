//! The rules of isolated containers in the kernel, over each backend of `flanneld`.
//!
//! ```text
//!   lab ─┬─ node 1 ── web (front, back; route), other (blog), and a container that is not isolated
//!        └─ node 2 ── db (back, which is internal; that port as `MachinePorts`), api (front; route, published port), and one more
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::time::Duration;

use base::cli::runtime::on_this_thread;
use base::host::Linux;
use fleet::daemon::isolation::keeper::Keeper;
use fleet::daemon::isolation::policy::{Claim, Policy, Ranges, address_in, leased_addresses};
use fleet::daemon::services::forwarding;
use fleet_api::wire::isolation::Membership;
use fleet_api::wire::service::MachinePort;
use rpc::wire::isolation::{DEFAULT_RANGE, RANGE_KEY};
use testbed::net::{self, Net};
use testbed::process::Program;
use testbed::wait;

use super::SOON;
use super::flannel::Nodes;

/// Time after which a connection counts as dropped. The kernel answers within the call that connects.
const SILENCE: Duration = Duration::from_millis(300);
const PUBLISHED: MachinePort = MachinePort { number: 8080, is_udp: false };
const UDP_PORT: u16 = 5353;
const STEADY: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
/// Name, node and networks. Those of the second node follow those of the first.
const CONTAINERS: [(&str, u8, &[&str]); 4] = [
    ("web", 1, &["front", "back"]),
    ("other", 1, &["blog"]),
    ("db", 2, &["back"]),
    ("api", 2, &["front"]),
];

struct Site {
    nodes: Nodes,
    runs: [PathBuf; 2],
    policies: [Policy; 2],
    host: Linux,
}

impl Site {
    fn start(backend: &str) -> Self {
        let nodes = Nodes::start(&format!(r#"{{"Type":"{backend}"}}"#));
        let runs = [1, 2].map(|number| nodes.run_folder(number));
        assert_eq!(Ranges::read(&runs[0]), None);
        nodes.etcdctl(&["set", RANGE_KEY, &DEFAULT_RANGE.to_string()]).unwrap();
        let policies = runs.each_ref().map(|run| {
            let ranges = wait::until("the range", SOON, || Ranges::read(run).ok_or("no file"));
            Policy { ranges: Some(ranges.unwrap()), ..Policy::default() }
        });

        assert_eq!(leased_addresses(&runs[0]), Some([Net::address(2)].into()));

        let mut site = Self { nodes, runs, policies, host: Linux::default() };
        for (name, node, networks) in CONTAINERS {
            site.add(name, node, networks);
        }
        for node in [1, 2] {
            let tunnel = address_in(site.nodes.address(node).parse().unwrap(), 0);
            let ports = BTreeSet::from_iter((node == 2).then_some(PUBLISHED));
            for policy in &mut site.policies {
                policy.machines.extend([Net::address(node), tunnel].map(|it| (it, ports.clone())));
            }
            let part = site.policies[usize::from(node - 1)].ranges.unwrap().part.unwrap();
            site.policies[usize::from(2 - node)].marking =
                [Net::address(node), tunnel].map(|it| (it, part)).into();
        }
        site
    }

    /// Connects a namespace to a node, as Docker does.
    fn add(&mut self, name: &str, node: u8, networks: &[&str]) {
        let (own, other) = (usize::from(node - 1), usize::from(2 - node));
        let last = u8::try_from(self.policies[own].claims.len() * 2 + 1).unwrap();
        let first = self.policies[own].ranges.unwrap().part.unwrap();
        let [gateway, address] = [last - 1, last].map(|last| address_in(first, last));

        let (inner, bridge) = (self.namespace(name), format!("fl-{}", last / 2));
        Program::line(&format!("ip netns add {inner}")).run(SOON).unwrap();
        self.shell(&node.to_string(), &format!(
            "ip link set lo up; ip link add {bridge} up type bridge; ip addr add {gateway}/31 dev {bridge}
            ip link add to-{name} up master {bridge} type veth peer name eth0 netns {inner}"
        ));
        self.shell(name, &format!("ip addr add {address}/31 dev eth0; ip link set eth0 up; ip route add default via {gateway}"));

        let networks: BTreeSet<_> = networks.iter().map(|&name| name.to_owned()).collect();
        for network in &networks {
            self.policies[other].peers.entry(network.clone()).or_default().insert(address);
        }
        let internal = &networks & &["back".to_owned()].into();
        let machine_ports = BTreeSet::from_iter((name == "db").then_some(PUBLISHED));
        let membership = Membership { networks, internal, machine_ports, is_stranger: true };
        let routed_port = ["web", "api"].contains(&name).then_some(80);
        self.policies[own].claims.insert(
            name.to_owned(),
            Claim { address, membership, routed_port, further_ports: [].into() },
        );
    }

    /// Returns the namespace of a container, of a node by its number, or of the `lab`.
    fn namespace(&self, place: &str) -> String {
        let id = self.nodes.lab.id();
        if place == "lab" { id.to_owned() } else { format!("{id}-n{place}") }
    }

    fn shell(&self, place: &str, script: &str) {
        Program::line("sh -ec").arg(script).inside(&self.namespace(place)).run(SOON).unwrap();
    }

    fn address(&self, place: &str) -> Ipv4Addr {
        match place {
            "lab" => Net::host(),
            "1" | "2" => Net::address(place.parse().unwrap()),
            "1pod" | "2pod" => self.nodes.address(place[..1].parse().unwrap()).parse().unwrap(),
            name => self.policies.iter().find_map(|it| it.claims.get(name)).unwrap().address,
        }
    }

    fn keeper(&self, node: u8) -> Keeper<'_> {
        let mut keeper = Keeper::new(&self.host, &self.runs[usize::from(node - 1)]);
        self.load(&mut keeper, node, &self.policies[usize::from(node - 1)], None);
        keeper
    }

    fn load(&self, keeper: &mut Keeper<'_>, node: u8, policy: &Policy, starting: Option<Ipv4Addr>) {
        policy.write(&self.runs[usize::from(node - 1)]).unwrap();
        let prepare = || Ok(on_this_thread(keeper.prepare(starting)));
        net::enter(&self.nodes.namespace(node), prepare).unwrap().unwrap();
    }

    fn listen(&self, place: &str, port: u16) -> TcpListener {
        net::enter(&self.namespace(place), || TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))
            .unwrap()
    }

    fn connects(&self, from: &str, to: SocketAddrV4, limit: Duration) -> bool {
        net::enter(&self.namespace(from), || TcpStream::connect_timeout(&to.into(), limit)).is_ok()
    }

    fn udp(&self, place: &str, address: Ipv4Addr) -> UdpSocket {
        let socket =
            net::enter(&self.namespace(place), || UdpSocket::bind((address, UDP_PORT))).unwrap();
        socket.set_read_timeout(Some(SOON)).unwrap();
        socket
    }

    /// Tries each target from each source, and compares that with the targets that each source may reach.
    fn check(&self, targets: &[&str], allowed: &[(&str, &str)]) {
        let address = |target: &str| {
            let (place, port) = target.split_once(':').unwrap();
            SocketAddrV4::new(
                if place == "steady" { STEADY } else { self.address(place) },
                port.parse().unwrap(),
            )
        };
        // The allowed ones go first, so that the neighbours and the tunnel's keys are known.
        for wanted in [true, false] {
            std::thread::scope(|threads| {
                for (from, reached) in allowed {
                    let is_allowed = |to: &&&str| reached.split(' ').any(|it| it == **to) == wanted;
                    for to in targets
                        .iter()
                        .filter(is_allowed)
                        .filter(|to| !to.starts_with(&format!("{from}:")))
                    {
                        let limit = if wanted { SOON } else { SILENCE };
                        threads.spawn(move || {
                            let connects = self.connects(from, address(to), limit);
                            assert_eq!(connects, wanted, "{from} to {to}");
                        });
                    }
                }
            });
        }
    }
}

fn containers_reach_only_their_networks(backend: &str) {
    let site = Site::start(backend);
    let _keepers = [1, 2].map(|node| site.keeper(node));
    let listening = [
        "web:80", "web:81", "other:80", "db:80", "api:80", "api:81", "1:22", "2:22", "2:443",
        "2pod:80", "lab:80",
    ];
    let _listeners = listening
        .map(|text| text.split_once(':').map(|(at, port)| site.listen(at, port.parse().unwrap())));

    let names =
        forwarding::table(&BTreeMap::from([(STEADY, vec![site.address("db")])]), &BTreeSet::new());
    site.shell(
        "1",
        &format!("ip route add default via {}; nft -f - <<'END'\n{names}END", Net::host()),
    );
    site.shell("2", &format!(
        "nft 'table ip docker {{ chain ports {{ type nat hook prerouting priority -100; tcp dport 8080 dnat to {}:81; }}; }}'",
        site.address("api")
    ));

    let targets = [&listening[..], &["2:8080", "steady:80"]].concat();
    let isolated = [
        ("web", "db:80 steady:80 api:80 api:81 2:443 2:8080 lab:80"),
        ("other", "2:443 2:8080 lab:80"),
        ("db", "web:80 web:81 2:8080"),
    ];
    let others = [
        ("1", "web:80 web:81 other:80 api:80 2:22 2:443 2:8080 2pod:80 lab:80"),
        ("1pod", "1:22 2:22 2:443 2:8080 2pod:80 lab:80"),
    ];
    site.check(&targets, &[&isolated[..], &others].concat());
}

#[test]
fn containers_reach_only_their_networks_over_vxlan() {
    containers_reach_only_their_networks("vxlan");
}

#[test]
fn containers_reach_only_their_networks_over_host_gw() {
    containers_reach_only_their_networks("host-gw");
}

#[test]
fn stranger_keeps_its_range_at_balancers_and_meets_the_firewall() {
    let mut site = Site::start("vxlan");
    site.policies[0].claims.get_mut("web").unwrap().membership.is_stranger = false;
    let (mut keeper, _second) = (site.keeper(1), site.keeper(2));
    let (balancer, _published) = (site.listen("2", 443), site.listen("2", PUBLISHED.number));
    let seen = |from| {
        assert!(site.connects(from, SocketAddrV4::new(Net::address(2), 443), SOON), "{from}");
        balancer.accept().unwrap().1.ip().to_string()
    };

    let part = site.policies[0].ranges.unwrap().part.unwrap();
    site.shell("1", "echo 61000 65535 > /proc/sys/net/ipv4/ip_local_port_range");
    for _ in 0..50 {
        assert_eq!(seen("other"), part.to_string());
        assert_eq!(["web", "1", "1pod"].map(seen), [(); 3].map(|()| Net::address(1).to_string()));
    }

    for (open, reached) in
        [("", ""), ("8080/udp,8080 from 10.0.0.0/8", ""), ("8000-8099", "2:8080")]
    {
        let open = open.split_terminator(',').map(|text| text.parse().unwrap()).collect();
        site.load(&mut keeper, 1, &Policy { open: Some(open), ..site.policies[0].clone() }, None);
        site.check(&["2:8080"], &[("other", reached), ("web", "2:8080")]);
    }
}

/// Returns the first byte of the next datagram.
fn next(socket: &UdpSocket) -> char {
    let mut bytes = [0];
    socket.recv(&mut bytes).unwrap();
    bytes[0].into()
}

#[test]
fn forged_source_and_the_flow_of_the_last_container_reach_nothing() {
    let site = Site::start("vxlan");
    let (mut first, _second) = (site.keeper(1), site.keeper(2));
    let [web, other, db] = ["web", "other", "db"].map(|name| site.address(name));
    let [at_web, at_db, at_lab] =
        ["web", "db", "lab"].map(|name| site.udp(name, site.address(name)));
    let _listener = site.listen("db", 80);
    assert!(site.connects("web", SocketAddrV4::new(db, 80), SOON));

    // Each datagram that must be lost is followed by one that must arrive.
    site.shell("other", &format!("ip addr add {web}/32 dev eth0"));
    let at_other = site.udp("other", other);
    at_other.send_to(b"a", (Net::host(), UDP_PORT)).unwrap();
    let (_, masqueraded) = at_lab.recv_from(&mut [0]).unwrap();
    site.udp("other", web).send_to(b"f", (db, UDP_PORT)).unwrap();
    at_web.send_to(b"w", (db, UDP_PORT)).unwrap();
    assert_eq!(next(&at_db), 'w');

    // The address of `other` goes to a container that the first node alone knows on `back`, and then to one outside.
    let mut policy = site.policies[0].clone();
    policy.claims.get_mut("other").unwrap().membership.networks = ["back".to_owned()].into();
    site.load(&mut first, 1, &policy, Some(other));
    at_other.send_to(b"o", (db, UDP_PORT)).unwrap();
    at_web.send_to(b"w", (db, UDP_PORT)).unwrap();
    assert_eq!(next(&at_db), 'w');

    site.shell("other", &format!("ip addr del {web}/32 dev eth0"));
    at_lab.send_to(b"s", masqueraded).unwrap();
    at_web.send_to(b"w", (other, UDP_PORT)).unwrap();
    assert_eq!(next(&at_other), 'w');

    // A flow ends with its permission, also on one side.
    at_db.send_to(b"d", (web, UDP_PORT)).unwrap();
    assert_eq!(next(&at_web), 'd');
    policy.peers.clear();
    site.load(&mut first, 1, &policy, None);
    at_db.send_to(b"d", (web, UDP_PORT)).unwrap();
    at_other.send_to(b"o", (web, UDP_PORT)).unwrap();
    assert_eq!(next(&at_web), 'o');
}

#[test]
fn rules_outlast_a_flush_and_their_keeper() {
    let site = Site::start("vxlan");
    let _listeners = [site.listen("web", 80), site.listen("lab", 80)];
    let holds = || site.check(&["web:80", "lab:80"], &[("other", "lab:80")]);

    let keeper = site.keeper(1);
    site.shell("1", "nft flush ruleset; ! nft delete table inet fleet-isolation");
    holds();
    drop(keeper);
    holds();

    // A thousand peers for each of a hundred containers need more than the usual buffer of a socket.
    let (mut keeper, mut policy) = (site.keeper(1), site.policies[0].clone());
    let peers =
        (0..1_000).map(|number| Ipv4Addr::from_bits(DEFAULT_RANGE.broadcast().to_bits() - number));
    policy.peers.insert("front".to_owned(), peers.collect());
    for number in 10..110 {
        let address = address_in(site.address("web"), number * 2 + 1);
        policy.claims.insert(number.to_string(), Claim { address, ..policy.claims["web"].clone() });
    }
    site.load(&mut keeper, 1, &policy, None);
    site.shell("1", "nft flush ruleset");
    holds();
}
