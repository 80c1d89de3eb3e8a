//! The kernel's interfaces, over rtnetlink. Each call has a socket of its own.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel has many other messages")]

use std::io;

use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::link::{LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::protocols::NETLINK_ROUTE;

use crate::interfaces::kernel_socket::KernelSocket;
use crate::interfaces::{Call, Interfaces, Link, LinkAddress, is_global};

/// Interfaces of the calling thread's network namespace.
#[derive(Debug, Clone, Copy, Default)]
pub struct KernelInterfaces;

impl Interfaces for KernelInterfaces {
    fn links(&self) -> Call<'_, Vec<Link>> {
        kernel(|socket| {
            let mut links: Vec<_> = list_links(socket)?.iter().filter_map(link_of).collect();
            links.sort_by_key(|link| link.index);
            Ok(links)
        })
    }

    fn addresses(&self) -> Call<'_, Vec<LinkAddress>> {
        kernel(|socket| {
            let messages =
                socket.list(RouteNetlinkMessage::GetAddress(AddressMessage::default()))?;
            let address = |message: &RouteNetlinkMessage| match message {
                RouteNetlinkMessage::NewAddress(message) => address_of(message),
                _ => None,
            };
            Ok(messages.iter().filter_map(address).collect())
        })
    }

    fn default_route(&self) -> Call<'_, Option<u32>> {
        kernel(|socket| {
            for family in [AddressFamily::Inet, AddressFamily::Inet6] {
                let routes = list_routes(socket, family)?;
                if let Some((_, link)) = routes.iter().filter_map(default_of).min() {
                    return Ok(Some(link));
                }
            }
            Ok(None)
        })
    }
}

/// Runs a call with a new socket.
pub fn kernel<'a, T>(call: impl FnOnce(&KernelSocket) -> io::Result<T> + Send + 'a) -> Call<'a, T> {
    Box::pin(async move { call(&KernelSocket::open(NETLINK_ROUTE)?) })
}

fn list_links(socket: &KernelSocket) -> io::Result<Vec<LinkMessage>> {
    let links = socket.list(RouteNetlinkMessage::GetLink(LinkMessage::default()))?;
    let link = |message| match message {
        RouteNetlinkMessage::NewLink(link) => Some(link),
        _ => None,
    };
    Ok(links.into_iter().filter_map(link).collect())
}

/// Returns the routes of all tables.
pub fn list_routes(socket: &KernelSocket, family: AddressFamily) -> io::Result<Vec<RouteMessage>> {
    let mut question = RouteMessage::default();
    question.header.address_family = family;
    let routes = socket.list(RouteNetlinkMessage::GetRoute(question))?;
    let route = |message| match message {
        RouteNetlinkMessage::NewRoute(route) => Some(route),
        _ => None,
    };
    Ok(routes.into_iter().filter_map(route).collect())
}

/// Converts a link. The kernel sets a kind for every virtual interface.
fn link_of(message: &LinkMessage) -> Option<Link> {
    let flags = message.header.flags;
    let is_virtual = message.attributes.iter().any(|attribute| {
        matches!(attribute, LinkAttribute::LinkInfo(info)
            if info.iter().any(|info| matches!(info, LinkInfo::Kind(_))))
    });
    let name = message.attributes.iter().find_map(|attribute| {
        if let LinkAttribute::IfName(name) = attribute { Some(name.clone()) } else { None }
    });
    let mtu = message.attributes.iter().find_map(|attribute| {
        if let LinkAttribute::Mtu(mtu) = attribute { Some(*mtu) } else { None }
    });
    Some(Link {
        index: message.header.index,
        name: name?,
        physical: !is_virtual && !flags.contains(LinkFlags::Loopback),
        up: flags.contains(LinkFlags::Up),
        mtu: mtu.unwrap_or(0),
    })
}

/// Converts an address. On a point-to-point link, `Address` is the remote address and `Local` is
/// ours.
fn address_of(message: &AddressMessage) -> Option<LinkAddress> {
    let local = message.attributes.iter().find_map(|attribute| {
        if let AddressAttribute::Local(ip) = attribute { Some(*ip) } else { None }
    });
    let address = message.attributes.iter().find_map(|attribute| {
        if let AddressAttribute::Address(ip) = attribute { Some(*ip) } else { None }
    });
    let ip = local.or(address)?;
    Some(LinkAddress { link: message.header.index, ip, global: is_global(ip) })
}

/// Returns the metric and the interface index of a default route in the main table.
fn default_of(route: &RouteMessage) -> Option<(u32, u32)> {
    let header = &route.header;
    if header.destination_prefix_length != 0
        || header.table != RouteHeader::RT_TABLE_MAIN
        || header.kind != RouteType::Unicast
    {
        return None;
    }
    let metric = route.attributes.iter().find_map(|attribute| {
        if let RouteAttribute::Priority(metric) = attribute { Some(*metric) } else { None }
    });
    let link = route.attributes.iter().find_map(|attribute| {
        if let RouteAttribute::Oif(link) = attribute {
            Some(*link)
        } else if let RouteAttribute::MultiPath(hops) = attribute {
            hops.first().map(|hop| hop.interface_index)
        } else {
            None
        }
    });
    Some((metric.unwrap_or(0), link?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keeps_the_contract() {
        crate::interfaces::contract(&KernelInterfaces).await;
    }
}
