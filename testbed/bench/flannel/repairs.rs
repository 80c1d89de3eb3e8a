//! A daemon with a thousand peers: its start, its memory, and its repairs.

use std::collections::BTreeSet;
use std::fs;
use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use base::http::client::HttpClient;
use base::interfaces::Interfaces as _;
use base::net::TokioNet;
use flannel::daemon::masquerade;
use flannel::netlink::{Entry, Netlink as _, Ports, Rtnetlink};
use futures_util::StreamExt as _;
use rpc::keys::{Keys as _, Write};
use rpc::keys_http::KeysClient;
use rustix::process::Signal;
use testbed::error::LabError;
use testbed::net;
use testbed::process::RunningProgram;

use crate::figures::Figures;
use crate::flannel::median_ms;
use crate::flannel::nodes::{Nodes, ip};

const PEERS: u16 = 1000;
const PREFIX: &str = "/bench/many";
const CONFIG: &str =
    r#"{"Network":"10.64.0.0/13","SubnetLen":24,"Backend":{"Type":"vxlan","VNI":9}}"#;
const DEVICE: &str = "flannel.9";
/// Timeout for each step.
const SOON: Duration = Duration::from_secs(20);
const TIMES: usize = 9;
/// Packets while the daemon restarts.
const PACKETS: u32 = 3000;
const PACKET_PAUSE: Duration = Duration::from_millis(1);

/// Runs all measurements on the first node.
pub(super) fn measure(nodes: &Nodes, figures: &mut Figures) -> Result<(), LabError> {
    let failed = |source| LabError::Request { target: "the kernel of node 1".to_owned(), source };
    nodes.set(&format!("{PREFIX}/config"), CONFIG)?;
    let env = nodes.lab.dir().join("many.env");
    let mut daemon = start(nodes)?;
    for _ in 0..TIMES {
        daemon.kill();
        fs::remove_file(&env).ok();
        let begun = Instant::now();
        daemon = start(nodes)?;
        while !env.exists() {
            if begun.elapsed() > SOON {
                return Err(LabError::Missing("subnet.env".to_owned()));
            }
            thread::yield_now();
        }
        figures.add(
            "start to subnet.env",
            "ms",
            Some(50.0),
            begun.elapsed().as_secs_f64() * 1000.0,
        );
    }
    let signal = |signal| daemon.signal(signal).map_err(failed);

    signal(Signal::STOP)?;
    inside(nodes, || block_on(add_peers()))?;
    let begun = Instant::now();
    signal(Signal::CONT)?;
    inside(nodes, || block_on(until_routes(PEERS.into())))?;
    figures.add("1000 new peers", "ms", Some(150.0), begun.elapsed().as_secs_f64() * 1000.0);
    let status = fs::read_to_string(format!("/proc/{}/status", daemon.id())).map_err(failed)?;
    let memory = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let memory = memory.and_then(|text| text.trim().trim_end_matches(" kB").parse::<f64>().ok());
    figures.add(
        "memory with 1000 peers, without the program",
        "MiB",
        Some(15.0),
        memory.unwrap_or_default() / 1024.0,
    );

    let routes = inside(nodes, || block_on(repaired_routes()))?;
    figures.add("deleted route", "ms", Some(5.0), median_ms(&routes));
    let device = inside(nodes, || block_on(repaired_device()))?;
    figures.add("deleted device with 1000 peers", "ms", Some(200.0), median_ms(&device));
    let tables = inside(nodes, || block_on(replaced_tables()))?;
    figures.add("firewall table replaced", "ms", Some(1.0), median_ms(&tables));
    let lost = lost_packets(nodes, daemon)?;
    figures.add("packets lost by a restart", "", Some(0.0), f64::from(lost));
    Ok(())
}

/// Runs a function in the namespace of the first node.
fn inside<T: Send>(
    nodes: &Nodes,
    work: impl FnOnce() -> io::Result<T> + Send,
) -> Result<T, LabError> {
    let target = "the kernel of node 1".to_owned();
    net::enter(&nodes.namespace(1), work).map_err(|source| LabError::Request { target, source })
}

fn start(nodes: &Nodes) -> Result<RunningProgram, LabError> {
    let daemon = nodes.pinned(1, "flanneld").args(["-etcd-prefix", PREFIX, "-iface", "wire0"]);
    let daemon = daemon.args(["-etcd-endpoints", &Nodes::store(), "-ip-masq", "-subnet-file"]);
    let daemon = daemon.arg(nodes.lab.dir().join("many.env"));
    daemon.start(nodes.lab.lifetime(), &nodes.lab.dir().join("many.log"))
}

fn block_on<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { tokio::time::timeout(SOON, work).await? })
}

/// Returns the subnet of a peer. The daemon takes one of the first hundred for its node.
fn subnet(number: u16) -> Ipv4Addr {
    let [high, low] = (number + 300).to_be_bytes();
    Ipv4Addr::new(10, 64 + high, low, 0)
}

async fn add_peers() -> io::Result<()> {
    let http = HttpClient::new(Arc::new(TokioNet::default()));
    let store = Nodes::store().parse().map_err(io::Error::other)?;
    let keys = KeysClient::new(http, vec![store]);
    let writes = (0..PEERS).map(|number| {
        let [high, low] = number.to_be_bytes();
        let lease = format!(
            r#"{{"PublicIP":"192.0.2.2","BackendType":"vxlan","BackendData":{{"VtepMAC":"02:00:00:01:{high:02x}:{low:02x}"}}}}"#
        );
        let path = format!("{PREFIX}/subnets/{}-24", subnet(number));
        let keys = &keys;
        async move { keys.put(&path, Write::set(lease)).await.map(drop) }
    });
    let written = futures_util::stream::iter(writes).buffer_unordered(32);
    let written: Vec<_> = written.collect().await;
    written.into_iter().collect::<Result<(), _>>().map_err(io::Error::other)
}

/// Waits for this number of routes through the device.
async fn until_routes(count: usize) -> io::Result<()> {
    loop {
        let links = Rtnetlink.links().await?;
        if let Some(device) = links.iter().find(|link| link.name == DEVICE) {
            let entries = Rtnetlink.entries(None).await?;
            let routes = entries.iter().filter(|entry| entry.device() == device.index);
            if routes.count() >= count {
                return Ok(());
            }
        }
        tokio::task::yield_now().await;
    }
}

async fn repaired_routes() -> io::Result<Vec<Duration>> {
    let mut times = Vec::new();
    for number in 0..20 {
        let entries = Rtnetlink.entries(None).await?;
        let is_wanted = |entry: &&Entry| matches!(entry, Entry::Route { to, .. } if to.addr() == subnet(number));
        let route: BTreeSet<_> = entries.iter().filter(is_wanted).copied().collect();
        let begun = Instant::now();
        Rtnetlink.remove(&route).await?;
        while Rtnetlink.path_to(subnet(number).into()).await?.is_none() {}
        times.push(begun.elapsed());
    }
    Ok(times)
}

async fn repaired_device() -> io::Result<Vec<Duration>> {
    let mut times = Vec::new();
    for _ in 0..5 {
        let begun = Instant::now();
        Rtnetlink.remove_device(DEVICE).await?;
        until_routes(PEERS.into()).await?;
        times.push(begun.elapsed());
    }
    Ok(times)
}

async fn replaced_tables() -> io::Result<Vec<Duration>> {
    let parse = |text: &str| text.parse().map_err(io::Error::other);
    let table = masquerade::table(parse("10.99.0.0/16")?, parse("10.99.7.0/24")?, Ports::Random);
    let mut times = Vec::new();
    for _ in 0..20 {
        // The kernel still removes the last table.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let begun = Instant::now();
        Rtnetlink.replace_nat(&table).await?;
        times.push(begun.elapsed());
    }
    Ok(times)
}

/// Sends packets to the second node, and restarts the daemon meanwhile.
fn lost_packets(nodes: &Nodes, mut daemon: RunningProgram) -> Result<u32, LabError> {
    let failed = |source| LabError::Request { target: "a UDP socket".to_owned(), source };
    // The second node has the address of a peer, behind a device like that of the first one.
    let (second, to) = (nodes.namespace(2), subnet(0));
    let (own, peer) = (Nodes::address(2), Nodes::address(1));
    ip(&format!(
        "-n {second} link add many0 address 02:00:00:01:00:00 type vxlan id 9 dstport 8472 local {own} remote {peer} dev wire0"
    ))?;
    ip(&format!("-n {second} addr add {to}/32 dev many0"))?;
    ip(&format!("-n {second} link set many0 up"))?;
    ip(&format!("-n {second} route add 10.64.0.0/13 dev many0"))?;
    let socket = net::enter(&second, || {
        let socket = UdpSocket::bind((to, 7000))?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        Ok(socket)
    });
    let socket = socket.map_err(failed)?;
    let sender =
        net::enter(&nodes.namespace(1), || UdpSocket::bind("0.0.0.0:0")).map_err(failed)?;
    let counter = thread::spawn(move || {
        let mut count = 0;
        while socket.recv(&mut [0; 16]).is_ok() {
            count += 1;
        }
        count
    });
    for number in 0..PACKETS {
        if number == PACKETS / 3 {
            daemon.kill();
        }
        if number == PACKETS / 2 {
            daemon = start(nodes)?;
        }
        sender.send_to(&[1; 16], (to, 7000)).ok();
        thread::sleep(PACKET_PAUSE);
    }
    drop(daemon);
    let count = counter.join();
    let count = count.map_err(|_| LabError::Missing("the receiver".to_owned()))?;
    Ok(PACKETS - count)
}
