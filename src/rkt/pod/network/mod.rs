//! The network namespace of a pod, and its link to the machine.
//!
//! ```text
//!   pod: eth0 ADDRESS/32 ── vethrk… GATEWAY/32: machine ── routes, and one table of nftables for each address
//! ```
//! A lease in `/run` is written before anything else of an address exists, and removed last. So whoever finds the
//! lease of a dead process can remove all that belongs to it.
//!
//! **Not here:** plugins of CNI.

mod scripts;

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipnet::Ipv4Net;
use rustix::thread::{LinkNameSpaceType, UnshareFlags};

use super::process::Process;
use super::{Network, Pod, Port};
use crate::error::{Cannot as _, Result, failure};
use crate::files::{self, Access};
use crate::kernel;
use base::cli::runtime::on_this_thread;
use base::env_file;
use base::host::{Host as _, Linux, Program};
use scripts::{Link, Range};

const LEASES: &str = "/run/rkt/leases";
const SUBNET_FILE: &str = "/run/flannel/subnet.env";
/// File that limits Docker to the lower half of flannel's subnet.
const SHARED: &str = "/run/flannel/shared";
/// Time limit for `ip` and `nft`, and for all pods that start before this one.
const PROGRAM_TIME: Duration = Duration::from_mins(1);
const LOCK_TIME: Duration = Duration::from_mins(5);

/// Network namespace of a pod.
pub(super) struct Attachment {
    namespace: File,
    of_machine: File,
    link: Option<Link>,
    /// Sockets that keep other programs from the ports of the machine.
    held: Vec<OwnedFd>,
}

impl Attachment {
    /// Creates a namespace.
    pub(super) fn new() -> Result<Self> {
        let open = || File::open("/proc/thread-self/ns/net").cannot("open a network namespace");
        let of_machine = open()?;
        kernel::unshare(UnshareFlags::NEWNET).cannot("create a network namespace")?;
        // As under Docker, any user may ping and may listen on port 80. Without that, root still may.
        fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0").ok();
        fs::write("/proc/sys/net/ipv4/ping_group_range", "0 2147483647").ok();
        let namespace = open();
        enter(&of_machine)?;
        Ok(Self { namespace: namespace?, of_machine, link: None, held: Vec::new() })
    }

    pub(super) fn namespace(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd()).into()
    }

    pub(super) fn address(&self) -> Option<Ipv4Addr> {
        self.link.as_ref().map(|link| link.address)
    }

    /// Gives the pod its address and its ports. After a failure, [`Self::detach`] removes what is there.
    pub(super) async fn connect(&mut self, pod: &Pod) -> Result<()> {
        let range = match &pod.network {
            Network::Host | Network::None => return self.inside(scripts::LOOPBACK).await,
            Network::Default | Network::DefaultRestricted => Range::DEFAULT,
            Network::Flannel(_) => share_subnet().and_then(|()| range_of_flannel())?,
        };
        self.held = pod.ports.iter().map(hold).collect::<Result<_>>()?;
        let link = self.link.insert(Link { address: lease(range).await?, range }).clone();
        turn_on("ip_forward")?;
        delete_link(link.address).await?;
        run("ip -batch -", link.on_machine(&self.namespace())).await?;
        self.inside(&link.in_pod()).await?;
        let drops = forward_chain().await.contains("policy drop");
        run("nft -f -", link.rules(pod, drops)).await?;
        // The rules keep the pod from the machine's loopback by now.
        if pod.ports.is_empty() {
            Ok(())
        } else {
            turn_on(&format!("conf/{}/route_localnet", scripts::link_name(link.address)))
        }
    }

    async fn inside(&self, script: &str) -> Result<()> {
        enter(&self.namespace)?;
        let ran = run("ip -batch -", script.to_owned()).await;
        enter(&self.of_machine).and(ran).map(drop)
    }

    /// Refuses an address that flannel does not route any more.
    pub(super) fn check(&self) -> Result<()> {
        match (range_of_flannel(), &self.link) {
            (Ok(range), Some(link)) if range != link.range => {
                Err(failure!("flannel has another subnet or MTU now"))
            }
            _ => Ok(()),
        }
    }

    /// Removes the rules. The kernel removes the link with the namespace.
    pub(super) fn detach(self) -> Result<()> {
        self.address().map_or(Ok(()), |address| on_this_thread(release(address)))
    }
}

fn enter(namespace: &File) -> Result<()> {
    rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
        .cannot("enter a network namespace")
}

fn hold(port: &Port) -> Result<OwnedFd> {
    let address = (port.address, port.of_host);
    let socket = if port.is_udp {
        UdpSocket::bind(address).map(Into::into)
    } else {
        TcpListener::bind(address).map(Into::into)
    };
    socket.cannot(format_args!("use port {} of this machine", port.of_host))
}

fn turn_on(setting: &str) -> Result<()> {
    let path = Path::new("/proc/sys/net/ipv4").join(setting);
    if fs::read(&path).is_ok_and(|value| value == b"1\n") {
        return Ok(());
    }
    fs::write(&path, "1").cannot(format_args!("set `{}`", path.display()))
}

/// Makes sure that nobody else gives out the upper half of flannel's subnet.
fn share_subnet() -> Result<()> {
    let exists = |path: &str| Path::new(path).exists();
    if exists("/etc/corebox/kubernetes.json") || has_link("cni0") {
        return Err(failure!("the pods of Kubernetes have this machine's addresses of flannel")
            .with_hint("use the default network, from which the pod reaches all containers too"));
    }
    if exists(SHARED) || !exists(SUBNET_FILE) {
        return Ok(());
    }
    if has_link("docker0") {
        return Err(failure!("Docker has all of this machine's addresses of flannel")
            .with_hint("create /run/flannel/shared, by which Docker restarts with half of them"));
    }
    files::write(Path::new(SHARED), "")
}

fn range_of_flannel() -> Result<Range> {
    let variables = env_file::parse(&files::read(Path::new(SUBNET_FILE))?.unwrap_or_default());
    let network = |name: &str| variables.get(name)?.parse::<Ipv4Net>().ok();
    let range = || {
        let subnet = network("FLANNEL_SUBNET")?.trunc();
        let addresses = subnet.subnets(subnet.prefix_len() + 1).ok()?.nth(1)?;
        Some(Range {
            addresses,
            network: network("FLANNEL_NETWORK")?,
            mtu: variables.get("FLANNEL_MTU")?.parse().ok()?,
        })
    };
    range().ok_or_else(|| {
        failure!("`{SUBNET_FILE}` has no subnet of IPv4")
            .with_hint("start flanneld.service before this unit")
    })
}

/// Takes the free address after the one that was taken last, so that no old connection leads to a new pod.
async fn lease(range: Range) -> Result<Ipv4Addr> {
    files::make_folder(Path::new(LEASES), 0o700)?;
    let _lock = files::lock(Path::new(LEASES), Access::Exclusive, LOCK_TIME)?;
    // The rules of a killed pod would take the ports of its successor.
    release_dead().await?;
    let last_file = Path::new(LEASES).with_file_name(format!("last-of-{}", range.gateway()));
    let last = files::read_text(&last_file)?.and_then(|text| text.parse::<Ipv4Addr>().ok());
    let all = || range.addresses.hosts().skip(1);
    let mut candidates = all().filter(|address| Some(*address) > last).chain(all());
    let address = candidates.find(|address| !lease_file(*address).exists());
    let address =
        address.ok_or_else(|| failure!("all addresses of {} are in use", range.addresses))?;
    files::write(&lease_file(address), serde_json::json!(Process::this()?).to_string())?;
    files::write(&last_file, address.to_string()).map(|()| address)
}

/// Removes the links and rules of the pods that were killed.
pub(crate) fn collect() -> Result<()> {
    if !Path::new(LEASES).exists() {
        return Ok(());
    }
    let _lock = files::lock(Path::new(LEASES), Access::Exclusive, LOCK_TIME)?;
    on_this_thread(release_dead())
}

async fn release_dead() -> Result<()> {
    for path in files::list(Path::new(LEASES))? {
        let Ok(address) = files::name_of(&path).parse() else {
            files::remove(&path)?;
            continue;
        };
        if files::read_json::<Process>(&path)?.is_some_and(|holder| !holder.runs()) {
            delete_link(address).await?;
            release(address).await?;
        }
    }
    Ok(())
}

async fn release(address: Ipv4Addr) -> Result<()> {
    run("nft -f -", scripts::removal(address, &forward_chain().await)).await?;
    files::remove(&lease_file(address))
}

/// Deletes the link of an address. The kernel may be doing so just now.
async fn delete_link(address: Ipv4Addr) -> Result<()> {
    let name = scripts::link_name(address);
    let exists = || has_link(&name);
    if exists()
        && let Err(failure) = run("ip -batch -", format!("link delete {name}\n")).await
        && exists()
    {
        return Err(failure);
    }
    Ok(())
}

/// Returns `true` if the namespace of this thread has a link. `/sys` may be that of another one.
pub(super) fn has_link(name: &str) -> bool {
    let socket = UnixDatagram::unbound();
    socket.is_ok_and(|socket| rustix::net::netdevice::name_to_index(socket, name).is_ok())
}

fn lease_file(address: Ipv4Addr) -> PathBuf {
    Path::new(LEASES).join(address.to_string())
}

/// Returns the chain of iptables for forwarded packets; empty if there is none.
async fn forward_chain() -> String {
    run("nft --handle list chain ip filter FORWARD", String::new()).await.unwrap_or_default()
}

async fn run(line: &str, input: String) -> Result<String> {
    let mut words = line.split(' ');
    let name = words.next().unwrap_or_default();
    let (path, arguments) = (Path::new("/usr/sbin").join(name), words.map(Into::into).collect());
    let program = Program { path, arguments, input: input.into(), deadline: PROGRAM_TIME };
    let ended = Linux::default().run(&program).await.cannot(format_args!("run `{name}`"))?;
    if ended.code != Some(0) {
        let said = String::from_utf8_lossy(&ended.errors);
        return Err(failure!("`{name}` has failed: {}", said.lines().next().unwrap_or_default()));
    }
    Ok(String::from_utf8_lossy(&ended.output).into_owned())
}
