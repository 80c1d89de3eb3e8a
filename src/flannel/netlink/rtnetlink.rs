//! The kernel's network tables over rtnetlink.
//!
//! Each call opens its own socket and closes it after the response, so no task needs to run in
//! between.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel has many other messages")]

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures_util::stream::{self, BoxStream, StreamExt as _};
use ipnet::IpNet;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NetlinkPayload};
use rtnetlink::packet_route::address::AddressMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkMessage};
use rtnetlink::packet_route::neighbour::NeighbourMessage;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::AsyncSocket as _;
use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use rtnetlink::{MulticastGroup, RouteMessageBuilder};
use rustix::io::Errno;

use crate::netlink::firewall::{self, Family, NatTable, Rule};
use crate::netlink::forward_chains::{self, ForwardChain};
use crate::netlink::tunnel::{self, Difference};
use crate::netlink::{
    Change, Entry, Mac, Netlink, Partner, Path, Tunnel, TunnelKind, TunnelState, messages, offload,
    wireguard,
};
use base::interfaces::kernel::{kernel, list_routes};
use base::interfaces::kernel_socket::KernelSocket;
use base::interfaces::{Call, Interfaces, KernelInterfaces, Link, LinkAddress};
use base::tasks;

/// Receive buffer for changes, in bytes. The removal of a device with a thousand peers sends some
/// thousand messages.
const CHANGES_BYTES: usize = 4 << 20;

/// Changes that concern an overlay network.
const GROUPS: &[MulticastGroup] = &[
    MulticastGroup::Link,
    MulticastGroup::Neigh,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv6Route,
];

/// Tables of the calling thread's network namespace.
#[derive(Debug, Clone, Copy, Default)]
pub struct Rtnetlink;

impl Interfaces for Rtnetlink {
    fn links(&self) -> Call<'_, Vec<Link>> {
        KernelInterfaces.links()
    }

    fn addresses(&self) -> Call<'_, Vec<LinkAddress>> {
        KernelInterfaces.addresses()
    }

    fn default_route(&self) -> Call<'_, Option<u32>> {
        KernelInterfaces.default_route()
    }
}

impl Netlink for Rtnetlink {
    fn path_to(&self, ip: IpAddr) -> Call<'_, Option<Path>> {
        kernel(move |socket| {
            let question = match ip {
                IpAddr::V4(ip) => {
                    RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(ip, 32).build()
                }
                IpAddr::V6(ip) => {
                    RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(ip, 128).build()
                }
            };
            match socket.ask(RouteNetlinkMessage::GetRoute(question)) {
                Ok(Some(RouteNetlinkMessage::NewRoute(route))) => Ok(path_of(&route)),
                Ok(_) => Ok(None),
                Err(error) => match Errno::from_io_error(&error) {
                    Some(Errno::NETUNREACH | Errno::HOSTUNREACH | Errno::ACCESS) => Ok(None),
                    _ => Err(error),
                },
            }
        })
    }

    fn ensure_tunnel<'a>(&'a self, tunnel: &'a Tunnel) -> Call<'a, TunnelState> {
        kernel(|socket| {
            let with_key = |state: TunnelState| match &tunnel.kind {
                TunnelKind::Wireguard { port, private } => {
                    let key = wireguard::configure(state.index, *port, private)?;
                    Ok(TunnelState { key, ..state })
                }
                TunnelKind::Vxlan { .. } | TunnelKind::Ipip { .. } => Ok(state),
            };
            let found = find_link(socket, &tunnel.name)?;
            let difference = found.as_ref().map(|found| tunnel::compare(found, tunnel));
            let change = match (&found, difference) {
                (Some(found), Some(Difference::None)) => return with_key(tunnel::state(found)),
                (Some(found), Some(Difference::Changeable)) => {
                    let change = tunnel::change(found.header.index, tunnel);
                    (RouteNetlinkMessage::SetLink(change), 0)
                }
                (found, _) => {
                    if let Some(found) = found {
                        delete_link(socket, found.header.index)?;
                    }
                    let new = RouteNetlinkMessage::NewLink(tunnel::create(tunnel));
                    (new, NLM_F_CREATE | NLM_F_EXCL)
                }
            };
            socket.send([change])?.into_iter().collect::<io::Result<()>>()?;
            if let TunnelKind::Vxlan { .. } = tunnel.kind {
                offload::correct(&tunnel.name)?;
            }
            with_key(tunnel::state(&find_link(socket, &tunnel.name)?.ok_or(Errno::NODEV)?))
        })
    }

    fn hardware_address<'a>(&'a self, name: &'a str) -> Call<'a, Option<Mac>> {
        kernel(|socket| Ok(find_link(socket, name)?.and_then(|found| tunnel::state(&found).mac)))
    }

    fn remove_device<'a>(&'a self, name: &'a str) -> Call<'a, ()> {
        kernel(|socket| match find_link(socket, name)? {
            Some(found) => delete_link(socket, found.header.index),
            None => Ok(()),
        })
    }

    fn entries(&self, device: Option<u32>) -> Call<'_, BTreeSet<Entry>> {
        kernel(move |socket| {
            let mut found = Vec::new();
            for family in [AddressFamily::Inet, AddressFamily::Inet6] {
                let routes = list_routes(socket, family)?;
                found.extend(routes.into_iter().map(RouteNetlinkMessage::NewRoute));
            }
            if let Some(device) = device {
                found.extend(
                    socket.list(RouteNetlinkMessage::GetAddress(AddressMessage::default()))?,
                );
                for family in [AddressFamily::Bridge, AddressFamily::Inet, AddressFamily::Inet6] {
                    let mut question = NeighbourMessage::default();
                    question.header.family = family;
                    // The kernel lists the forwarding entries of this device only.
                    question.header.ifindex = device;
                    found.extend(socket.list(RouteNetlinkMessage::GetNeighbour(question))?);
                }
            }
            let is_ours = |entry: &Entry| {
                matches!(entry, Entry::Route { .. }) || Some(entry.device()) == device
            };
            Ok(found.iter().filter_map(messages::entry).filter(is_ours).collect())
        })
    }

    fn add<'a>(&'a self, entries: &'a BTreeSet<Entry>) -> Call<'a, Vec<(Entry, io::Error)>> {
        kernel(|socket| {
            let requests =
                entries.iter().map(|entry| (messages::add(entry), NLM_F_CREATE | NLM_F_REPLACE));
            let results = entries.iter().zip(socket.send(requests)?);
            Ok(results.filter_map(|(entry, result)| Some((*entry, result.err()?))).collect())
        })
    }

    fn remove<'a>(&'a self, entries: &'a BTreeSet<Entry>) -> Call<'a, ()> {
        kernel(|socket| {
            let requests = entries.iter().rev().map(|entry| (messages::remove(entry), 0));
            socket.send(requests)?.into_iter().try_for_each(missing_is_removed)
        })
    }

    fn set_partners<'a>(&'a self, device: u32, partners: &'a BTreeSet<Partner>) -> Call<'a, ()> {
        Box::pin(async move { wireguard::set_partners(device, partners) })
    }

    fn enable_forwarding(&self, family: Family) -> Call<'_, ()> {
        let setting = match family {
            Family::V4 => "/proc/sys/net/ipv4/ip_forward",
            Family::V6 => "/proc/sys/net/ipv6/conf/all/forwarding",
        };
        Box::pin(async move {
            let is_off = std::fs::read(setting)?.starts_with(b"0");
            if is_off { std::fs::write(setting, "1") } else { Ok(()) }
        })
    }

    fn replace_nat<'a>(&'a self, table: &'a NatTable) -> Call<'a, ()> {
        Box::pin(async { change_firewall(|socket| firewall::replace(socket, table)) })
    }

    fn nat_rules<'a>(&'a self, table: &'a NatTable) -> Call<'a, usize> {
        Box::pin(async { firewall::count(&KernelSocket::open(NETLINK_NETFILTER)?, table) })
    }

    fn forward_chains(&self, network: IpNet) -> Call<'_, Vec<ForwardChain>> {
        Box::pin(
            async move { forward_chains::list(&KernelSocket::open(NETLINK_NETFILTER)?, network) },
        )
    }

    fn replace_forward_rules<'a>(
        &'a self,
        chain: &'a ForwardChain,
        network: IpNet,
        rules: &'a [Rule],
    ) -> Call<'a, ()> {
        Box::pin(async move {
            change_firewall(|socket| forward_chains::replace(socket, chain, network, rules))
        })
    }

    fn changes(&self) -> io::Result<BoxStream<'static, Change>> {
        let (mut connection, handle, messages) = rtnetlink::new_multicast_connection(GROUPS)?;
        connection.socket_mut().socket_mut().set_rx_buf_sz(CHANGES_BYTES)?;
        // The handle keeps the connection open.
        let state = (Box::pin(connection), messages, handle);
        let changes = stream::unfold(state, |(mut connection, mut messages, handle)| async move {
            loop {
                // The connection moves the messages from the socket to the receiver.
                let message = tokio::select! {
                    biased;
                    Some((message, _)) = messages.next() => message,
                    () = &mut connection => return None,
                };
                if let Some(change) = change_of(message.payload) {
                    return Some((change, (connection, messages, handle)));
                }
            }
        });
        Ok(changes.fuse().boxed())
    }
}

fn change_firewall(change: impl FnOnce(&KernelSocket) -> io::Result<()>) -> io::Result<()> {
    let socket = KernelSocket::open(NETLINK_NETFILTER)?;
    let changed = change(&socket);
    // The kernel waits at the end of the socket until no packet uses the old rules.
    tasks::thread("firewall", move || drop(socket))?;
    changed
}

fn find_link(socket: &KernelSocket, name: &str) -> io::Result<Option<LinkMessage>> {
    let mut question = LinkMessage::default();
    question.attributes.push(LinkAttribute::IfName(name.to_owned()));
    match socket.ask(RouteNetlinkMessage::GetLink(question)) {
        Ok(Some(RouteNetlinkMessage::NewLink(link))) => Ok(Some(link)),
        Ok(_) => Ok(None),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => Ok(None),
        Err(error) => Err(error),
    }
}

fn delete_link(socket: &KernelSocket, index: u32) -> io::Result<()> {
    let mut link = LinkMessage::default();
    link.header.index = index;
    socket
        .send([(RouteNetlinkMessage::DelLink(link), 0)])?
        .into_iter()
        .try_for_each(missing_is_removed)
}

/// Ignores the errors for a missing route, neighbour, address or device.
fn missing_is_removed(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::SRCH | Errno::NOENT | Errno::ADDRNOTAVAIL | Errno::NODEV) => Ok(()),
            _ => Err(error),
        },
        Ok(()) => Ok(()),
    }
}

fn change_of(message: NetlinkPayload<RouteNetlinkMessage>) -> Option<Change> {
    match message {
        NetlinkPayload::Overrun(_) => Some(Change::Lost),
        NetlinkPayload::InnerMessage(
            RouteNetlinkMessage::NewLink(_)
            | RouteNetlinkMessage::DelLink(_)
            | RouteNetlinkMessage::NewAddress(_),
        ) => Some(Change::Link),
        NetlinkPayload::InnerMessage(
            removed @ (RouteNetlinkMessage::DelAddress(_)
            | RouteNetlinkMessage::DelNeighbour(_)
            | RouteNetlinkMessage::DelRoute(_)),
        ) => messages::entry(&removed).map(Change::Removed),
        _ => None,
    }
}

/// Returns the path in the answer to a question for a route.
fn path_of(route: &RouteMessage) -> Option<Path> {
    let (mut device, mut via, mut source) = (None, None, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Oif(index) => device = Some(*index),
            RouteAttribute::Gateway(address) => via = messages::route_ip(address),
            RouteAttribute::PrefSource(address) => source = messages::route_ip(address),
            _ => {}
        }
    }
    Some(Path { device: device?, via, source })
}
