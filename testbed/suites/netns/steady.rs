//! The rules behind fleet's steady addresses, in the kernel.
//!
//! ```text
//!   container ── docker0 machine far0 ── instance on another machine
//! ```

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use base::net::TokioNet;
use fleet::daemon::services::{forwarding, losses};
use testbed::lab::Lab;
use testbed::net;
use testbed::process::{Lifetime, Program};

use super::SOON;

const STEADY: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);
const CONTAINER: Ipv4Addr = Ipv4Addr::new(10, 42, 1, 2);
const INSTANCE: Ipv4Addr = Ipv4Addr::new(10, 42, 2, 2);
/// Places of the clients.
const CLIENTS: [&str; 2] = ["machine", "container"];

struct Network(Lab);

impl Network {
    fn start() -> Self {
        let network = Self(Lab::start(Lifetime::Owned).unwrap());
        let [machine, container, far] =
            ["machine", "container", "far"].map(|name| network.namespace(name));
        for name in [&machine, &container, &far] {
            Program::line(&format!("ip netns add {name}")).run(SOON).unwrap();
        }

        network.shell("machine", &format!(
            "ip link set lo up; echo 1 > /proc/sys/net/ipv4/ip_forward
            ip link add docker0 up type bridge; ip addr add 10.42.1.1/24 dev docker0
            ip link add veth0 up master docker0 type veth peer name eth0 netns {container}
            ip link add far0 up type veth peer name eth0 netns {far}; ip addr add 10.42.2.1/24 dev far0
            ip route add default via {INSTANCE}"
        ));
        for (place, address, gateway) in
            [("container", CONTAINER, "10.42.1.1"), ("far", INSTANCE, "10.42.2.1")]
        {
            let script = format!(
                "ip addr add {address}/24 dev eth0; ip link set eth0 up; ip route add default via {gateway}"
            );
            network.shell(place, &script);
        }
        network
    }

    /// Returns the name of a namespace. It belongs to the lab by its name.
    fn namespace(&self, place: &str) -> String {
        format!("{}-n{place}", self.0.id())
    }

    fn shell(&self, place: &str, script: &str) {
        Program::line("sh -ec").arg(script).inside(&self.namespace(place)).run(SOON).unwrap();
    }

    fn load(&self, listed: &[Ipv4Addr], lost: &[Ipv4Addr]) {
        self.load_and_abort(listed, lost, None);
    }

    fn load_and_abort(&self, listed: &[Ipv4Addr], lost: &[Ipv4Addr], aborted: Option<Ipv4Addr>) {
        let folder = self.0.folder("names").unwrap();
        let table =
            forwarding::table(&[(STEADY, listed.to_vec())].into(), &lost.iter().copied().collect());
        std::fs::write(folder.join("table"), table).unwrap();
        std::fs::write(folder.join("lost"), aborted.map_or_default(|host| format!("{host}\n")))
            .unwrap();

        self.shell(
            "machine",
            &format!(
                "cd '{}'; mkdir -p all; ln -sf /run/netns/{} all; set -- table lost all\n{}",
                folder.display(),
                self.namespace("container"),
                forwarding::loading_script()
            ),
        );
    }

    /// Makes the other machine silent. Its neighbour does not notice, as behind a tunnel.
    fn cut(&self) {
        self.shell(
            "far",
            "nft 'table ip cut { chain in { type filter hook input priority 0; policy drop; }; }'",
        );
    }

    fn listen(&self, place: &str) -> TcpListener {
        net::enter(&self.namespace(place), || TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)))
            .unwrap()
    }

    fn connect(&self, place: &str) -> io::Result<TcpStream> {
        let stream = net::enter(&self.namespace(place), || {
            TcpStream::connect_timeout(&(STEADY, 80).into(), SOON)
        })?;
        stream.set_read_timeout(Some(SOON)).map(|()| stream)
    }

    fn instance_answers(&self) -> bool {
        let probe = async { Ok(losses::answers(&TokioNet::default(), INSTANCE).await) };
        net::enter(&self.namespace("machine"), || base::cli::runtime::on_this_thread(probe))
            .unwrap()
    }
}

/// Sends a byte, and reads one.
fn ask(client: &mut TcpStream) -> Result<(), ErrorKind> {
    client.write_all(b"?").and_then(|()| client.read_exact(&mut [0])).map_err(|error| error.kind())
}

#[test]
fn connection_outlasts_the_listing_but_not_a_loss() {
    let network = Network::start();
    let listener = network.listen("far");
    // A listed address is not lost, whatever it was before.
    network.load(&[INSTANCE], &[INSTANCE]);
    let mut pairs =
        CLIENTS.map(|place| (network.connect(place).unwrap(), listener.accept().unwrap().0));

    network.load(&[], &[CONTAINER]);
    assert!(network.instance_answers());
    for (place, (client, server)) in CLIENTS.iter().zip(&mut pairs) {
        for _ in 0..10 {
            server.write_all(b"!").unwrap();
            assert_eq!(ask(client), Ok(()), "{place}");
        }
        assert_eq!(network.connect(place).unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }

    network.cut();
    assert!(!network.instance_answers());
    network.load(&[], &[INSTANCE]);
    for (place, (client, _)) in CLIENTS.iter().zip(&mut pairs) {
        assert_eq!(ask(client), Err(ErrorKind::ConnectionReset), "{place}");
    }
}

#[test]
fn waiting_client_is_aborted_only_if_its_instance_is_lost() {
    let network = Network::start();
    let (_far, near) = (network.listen("far"), network.listen("container"));
    network.load(&[CONTAINER], &[]);
    let (mut spared, (mut server, _)) =
        (network.connect("machine").unwrap(), near.accept().unwrap());
    network.load(&[INSTANCE], &[]);
    let mut clients = Vec::from(CLIENTS.map(|place| network.connect(place).unwrap()));
    // Java connects by sockets of IPv6.
    let mapped = || TcpStream::connect_timeout(&(STEADY.to_ipv6_mapped(), 80).into(), SOON);
    clients.push(net::enter(&network.namespace("container"), mapped).unwrap());

    network.cut();
    network.load_and_abort(&[CONTAINER], &[INSTANCE], Some(INSTANCE));

    for mut client in clients {
        client.set_read_timeout(Some(SOON)).unwrap();
        assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionAborted);
    }
    server.write_all(b"!").unwrap();
    assert_eq!(ask(&mut spared), Ok(()));
}

#[test]
fn connection_to_a_silent_listed_instance_is_refused() {
    let network = Network::start();
    let _listener = network.listen("far");
    network.load(&[INSTANCE], &[]);
    network.cut();

    std::thread::scope(|threads| {
        for client in CLIENTS.each_ref().map(|place| threads.spawn(|| network.connect(place))) {
            assert_eq!(client.join().unwrap().unwrap_err().kind(), ErrorKind::ConnectionRefused);
        }
    });
}

#[test]
fn container_reaches_its_own_steady_address() {
    let network = Network::start();
    let _listener = network.listen("container");

    // Without the module, the file is missing, and the bridge calls no rules.
    for value in [0, 1] {
        let file = "/proc/sys/net/bridge/bridge-nf-call-iptables";
        network.shell("machine", &format!("[ ! -e {file} ] || echo {value} > {file}"));
        network.load(&[CONTAINER], &[]);
        network.connect("container").unwrap();
    }
}
