//! The kernel's interfaces, over rtnetlink. Each call has a socket of its own.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel has many other messages")]

use std::io;

use rtnetlink::packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::packet_route::link::{LinkFlags, LinkHeader, LinkMessage};
use rtnetlink::packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::protocols::NETLINK_ROUTE;

use crate::interfaces::kernel_socket::{KernelSocket, RawMessage, attribute, text_attribute};
use crate::interfaces::{Call, Interfaces, Link, LinkAddress, is_global};

/// Interfaces of the calling thread's network namespace.
#[derive(Debug, Clone, Copy, Default)]
pub struct KernelInterfaces;

impl Interfaces for KernelInterfaces {
    fn links(&self) -> Call<'_, Vec<Link>> {
        kernel(|socket| {
            let messages = socket.list_raw(RouteNetlinkMessage::GetLink(LinkMessage::default()))?;
            let mut links: Vec<_> = messages.iter().filter_map(link_of).collect();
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
fn link_of(RawMessage(message): &RawMessage) -> Option<Link> {
    // Size of `ifinfomsg`, and kinds of attributes (`linux/if_link.h`).
    const HEADER_BYTES: usize = 16;
    const NAME: u16 = 3;
    const MTU: u16 = 4;
    const INFO: u16 = 18;
    const INFO_KIND: u16 = 1;
    let LinkHeader { index, flags, .. } = LinkHeader::parse(message).ok()?;
    let attributes = message.get(HEADER_BYTES..)?;
    let kind = attribute(attributes, INFO).and_then(|info| attribute(info, INFO_KIND));
    let mtu = attribute(attributes, MTU).and_then(|mtu| mtu.try_into().ok());
    Some(Link {
        index,
        name: text_attribute(attributes, NAME)?,
        physical: kind.is_none() && !flags.contains(LinkFlags::Loopback),
        up: flags.contains(LinkFlags::Up),
        mtu: mtu.map_or(0, u32::from_ne_bytes),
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
