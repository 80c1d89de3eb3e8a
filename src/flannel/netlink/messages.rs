//! Table entries as messages of the kernel, and back.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel has many other messages")]

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope,
};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope,
    RouteType,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::netlink::ROUTE_PROTOCOL;
use crate::netlink::overlay::{Entry, Mac};
use base::interfaces::is_global;

/// Returns the message that adds an entry.
pub(super) fn add(entry: &Entry) -> RouteNetlinkMessage {
    match entry {
        Entry::Address { device, address } => {
            RouteNetlinkMessage::NewAddress(address_message(*device, *address))
        }
        Entry::Forwarding { .. } | Entry::Neighbour { .. } => {
            RouteNetlinkMessage::NewNeighbour(neighbour_message(entry))
        }
        Entry::Route { .. } => RouteNetlinkMessage::NewRoute(route_message(entry)),
    }
}

/// Returns the message that removes an entry.
pub(super) fn remove(entry: &Entry) -> RouteNetlinkMessage {
    match add(entry) {
        RouteNetlinkMessage::NewAddress(message) => RouteNetlinkMessage::DelAddress(message),
        RouteNetlinkMessage::NewNeighbour(message) => RouteNetlinkMessage::DelNeighbour(message),
        RouteNetlinkMessage::NewRoute(message) => RouteNetlinkMessage::DelRoute(message),
        other => other,
    }
}

/// Returns the entry in a message about a new or removed one. `None` for entries of other programs and
/// of the kernel itself.
pub(super) fn entry(message: &RouteNetlinkMessage) -> Option<Entry> {
    match message {
        RouteNetlinkMessage::NewAddress(message) | RouteNetlinkMessage::DelAddress(message) => {
            address_entry(message)
        }
        RouteNetlinkMessage::NewNeighbour(message) | RouteNetlinkMessage::DelNeighbour(message) => {
            neighbour_entry(message)
        }
        RouteNetlinkMessage::NewRoute(message) | RouteNetlinkMessage::DelRoute(message) => {
            route_entry(message)
        }
        _ => None,
    }
}

const fn family(ip: IpAddr) -> AddressFamily {
    if ip.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn address_message(device: u32, address: IpNet) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family(address.addr());
    message.header.prefix_len = address.prefix_len();
    message.header.index = device;
    message.header.scope = AddressScope::Universe;
    // No other node has this address, so there is no need to wait for an answer.
    message.header.flags = if address.addr().is_ipv4() {
        AddressHeaderFlags::empty()
    } else {
        AddressHeaderFlags::Nodad
    };
    message.attributes =
        vec![AddressAttribute::Local(address.addr()), AddressAttribute::Address(address.addr())];
    message
}

fn address_entry(message: &AddressMessage) -> Option<Entry> {
    let ip = |attribute: &AddressAttribute| match attribute {
        AddressAttribute::Address(ip) | AddressAttribute::Local(ip) => Some(*ip),
        _ => None,
    };
    let ip = message.attributes.iter().find_map(ip).filter(|ip| is_global(*ip))?;
    let address = IpNet::new(ip, message.header.prefix_len).ok()?;
    Some(Entry::Address { device: message.header.index, address })
}

fn neighbour_message(entry: &Entry) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.state = NeighbourState::Permanent;
    message.header.ifindex = entry.device();
    let (ip, mac) = match entry {
        Entry::Forwarding { mac, node, .. } => {
            message.header.family = AddressFamily::Bridge;
            message.header.flags = NeighbourFlags::Own;
            (*node, *mac)
        }
        Entry::Neighbour { ip, mac, .. } => {
            message.header.family = family(*ip);
            (*ip, *mac)
        }
        Entry::Address { .. } | Entry::Route { .. } => return message,
    };
    let ip = match ip {
        IpAddr::V4(ip) => NeighbourAddress::Inet(ip),
        IpAddr::V6(ip) => NeighbourAddress::Inet6(ip),
    };
    message.attributes = vec![
        NeighbourAttribute::Destination(ip),
        NeighbourAttribute::LinkLayerAddress(mac.to_vec()),
    ];
    message
}

fn neighbour_entry(message: &NeighbourMessage) -> Option<Entry> {
    let device = message.header.ifindex;
    let mac = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::LinkLayerAddress(mac) => Mac::try_from(&mac[..]).ok(),
        _ => None,
    });
    let ip = message.attributes.iter().find_map(|attribute| match attribute {
        NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)) => Some(IpAddr::V4(*ip)),
        NeighbourAttribute::Destination(NeighbourAddress::Inet6(ip)) => Some(IpAddr::V6(*ip)),
        // The family of a forwarding entry does not tell that of the node.
        NeighbourAttribute::Destination(NeighbourAddress::Other(ip)) => ip_of(ip),
        _ => None,
    });
    if message.header.state != NeighbourState::Permanent {
        return None;
    }
    let (ip, mac) = (ip?, mac?);
    Some(if message.header.family == AddressFamily::Bridge {
        Entry::Forwarding { device, mac, node: ip }
    } else {
        Entry::Neighbour { device, ip, mac }
    })
}

fn ip_of(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = || <[u8; 4]>::try_from(bytes).ok().map(|ip| IpAddr::V4(Ipv4Addr::from(ip)));
    let v6 = || <[u8; 16]>::try_from(bytes).ok().map(|ip| IpAddr::V6(Ipv6Addr::from(ip)));
    v4().or_else(v6)
}

fn route_message(entry: &Entry) -> RouteMessage {
    let mut message = RouteMessage::default();
    let Entry::Route { to, device, via, onlink } = entry else { return message };
    message.header.address_family = family(to.addr());
    message.header.destination_prefix_length = to.prefix_len();
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message.header.protocol = ROUTE_PROTOCOL.into();
    message.header.scope = if via.is_some() { RouteScope::Universe } else { RouteScope::Link };
    message.header.kind = RouteType::Unicast;
    if *onlink {
        message.header.flags = RouteFlags::Onlink;
    }
    message.attributes =
        vec![RouteAttribute::Destination(to.addr().into()), RouteAttribute::Oif(*device)];
    message.attributes.extend(via.map(|via| RouteAttribute::Gateway(via.into())));
    message
}

fn route_entry(message: &RouteMessage) -> Option<Entry> {
    let header = &message.header;
    if header.protocol != RouteProtocol::from(ROUTE_PROTOCOL)
        || header.table != RouteHeader::RT_TABLE_MAIN
    {
        return None;
    }
    let (mut to, mut device, mut via) = (None, None, None);
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => to = route_ip(address),
            RouteAttribute::Gateway(address) => via = route_ip(address),
            RouteAttribute::Oif(index) => device = Some(*index),
            _ => {}
        }
    }
    let to = IpNet::new(to?, header.destination_prefix_length).ok()?;
    let onlink = header.flags.contains(RouteFlags::Onlink);
    Some(Entry::Route { to, device: device?, via, onlink })
}

pub(super) fn route_ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(ip) => Some(IpAddr::V4(*ip)),
        RouteAddress::Inet6(ip) => Some(IpAddr::V6(*ip)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_read_back_from_their_messages() {
        let mac = [2, 0, 0, 0, 0, 1];
        let ip = |text: &str| text.parse().unwrap();
        let net = |text: &str| text.parse().unwrap();
        for written in [
            Entry::Address { device: 3, address: net("10.42.7.0/32") },
            Entry::Address { device: 3, address: net("fc00:42::/128") },
            Entry::Forwarding { device: 3, mac, node: ip("192.0.2.1") },
            Entry::Forwarding { device: 3, mac, node: ip("2001:db8::1") },
            Entry::Neighbour { device: 3, ip: ip("10.42.7.0"), mac },
            Entry::Neighbour { device: 3, ip: ip("fc00:42::"), mac },
            Entry::Route { to: net("10.42.7.0/24"), device: 3, via: None, onlink: false },
            Entry::Route {
                to: net("fc00:42::/64"),
                device: 3,
                via: Some(ip("fc00:42::")),
                onlink: true,
            },
        ] {
            assert_eq!(entry(&add(&written)), Some(written));
            assert_eq!(entry(&remove(&written)), Some(written));
        }
    }

    #[test]
    fn entries_of_others_are_left_out() {
        let written = Entry::Route {
            to: "10.42.7.0/24".parse().unwrap(),
            device: 3,
            via: None,
            onlink: false,
        };
        let RouteNetlinkMessage::NewRoute(mut message) = add(&written) else { panic!("no route") };
        message.header.protocol = RouteProtocol::Static;
        assert_eq!(entry(&RouteNetlinkMessage::NewRoute(message)), None);
    }
}
