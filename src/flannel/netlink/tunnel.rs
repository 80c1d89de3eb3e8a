//! Tunnel devices as messages of the kernel.

#![expect(clippy::wildcard_enum_match_arm, reason = "the kernel has many other messages")]

use std::net::IpAddr;

use rtnetlink::packet_route::link::{
    InfoData, InfoIpTunnel, InfoKind, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use rtnetlink::{LinkIpIp, LinkMessageBuilder, LinkUnspec, LinkVxlan, LinkWireguard};

use crate::netlink::overlay::{Mac, Tunnel, TunnelKind, TunnelState};

/// Difference between a device and its description.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Difference {
    None,
    /// The MTU, the hardware address or the state, which can be changed.
    Changeable,
    /// Another attribute, which only a new device can have.
    Fixed,
}

/// Returns the message that creates a device.
pub(super) fn create(tunnel: &Tunnel) -> LinkMessage {
    match &tunnel.kind {
        &TunnelKind::Vxlan { vni, port, underlay, local, learning, gbp } => {
            let device = LinkVxlan::new(&tunnel.name, vni).port(port).dev(underlay);
            let device = device.learning(learning);
            let device = match local {
                IpAddr::V4(ip) => device.local(ip),
                IpAddr::V6(ip) => device.local6(ip),
            };
            let device = if gbp { device.gbp() } else { device };
            with_settings(device, tunnel)
        }
        TunnelKind::Wireguard { .. } => with_settings(LinkWireguard::new(&tunnel.name), tunnel),
        &TunnelKind::Ipip { underlay, local } => {
            let data = vec![InfoIpTunnel::Link(underlay), InfoIpTunnel::Local(local)];
            let device = LinkIpIp::new(&tunnel.name).set_info_data(InfoData::IpTunnel(data));
            with_settings(device, tunnel)
        }
    }
}

/// Returns the message that changes the changeable attributes of a device.
pub(super) fn change(index: u32, tunnel: &Tunnel) -> LinkMessage {
    with_settings(LinkUnspec::new_with_index(index), tunnel)
}

fn with_settings<T>(device: LinkMessageBuilder<T>, tunnel: &Tunnel) -> LinkMessage {
    let device = device.mtu(tunnel.mtu).up();
    match tunnel.mac {
        Some(mac) => device.address(mac.to_vec()).build(),
        None => device.build(),
    }
}

/// Returns the index and the hardware address of a device.
pub(super) fn state(found: &LinkMessage) -> TunnelState {
    let mac = found.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Address(mac) => Mac::try_from(&mac[..]).ok(),
        _ => None,
    });
    TunnelState { index: found.header.index, mac, key: None }
}

/// Compares a device with its description.
pub(super) fn compare(found: &LinkMessage, tunnel: &Tunnel) -> Difference {
    let is_changed = |attribute: &LinkAttribute| match attribute {
        LinkAttribute::Mtu(mtu) => *mtu != tunnel.mtu,
        LinkAttribute::Address(mac) => tunnel.mac.is_some_and(|wanted| mac[..] != wanted),
        _ => false,
    };
    let infos = found.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => Some(&infos[..]),
        _ => None,
    });
    if !infos.is_some_and(|infos| is_of_kind(infos, &tunnel.kind)) {
        return Difference::Fixed;
    }
    let is_up = found.header.flags.contains(LinkFlags::Up);
    if !is_up || found.attributes.iter().any(is_changed) {
        return Difference::Changeable;
    }
    Difference::None
}

fn is_of_kind(infos: &[LinkInfo], kind: &TunnelKind) -> bool {
    let data = infos.iter().find_map(|info| match info {
        LinkInfo::Data(data) => Some(data),
        _ => None,
    });
    let has_kind = |wanted: InfoKind| {
        infos.iter().any(|info| matches!(info, LinkInfo::Kind(kind) if *kind == wanted))
    };
    match (kind, data) {
        (TunnelKind::Vxlan { vni, port, underlay, local, learning, gbp }, Some(data)) => {
            let InfoData::Vxlan(data) = data else { return false };
            let differs = |info: &InfoVxlan| match info {
                InfoVxlan::Id(found) => found != vni,
                InfoVxlan::Port(found) => found != port,
                InfoVxlan::Link(found) => found != underlay,
                InfoVxlan::Local(found) => IpAddr::V4(*found) != *local,
                InfoVxlan::Local6(found) => IpAddr::V6(*found) != *local,
                InfoVxlan::Learning(found) => found != learning,
                InfoVxlan::L2Miss(found)
                | InfoVxlan::L3Miss(found)
                | InfoVxlan::CollectMetadata(found) => *found,
                InfoVxlan::Group(_) | InfoVxlan::Group6(_) => true,
                _ => false,
            };
            let has_gbp = data.iter().any(|info| matches!(info, InfoVxlan::Gbp));
            has_kind(InfoKind::Vxlan) && has_gbp == *gbp && !data.iter().any(differs)
        }
        (TunnelKind::Ipip { underlay, local }, Some(data)) => {
            let InfoData::IpTunnel(data) = data else { return false };
            let differs = |info: &InfoIpTunnel| match info {
                InfoIpTunnel::Link(found) => found != underlay,
                InfoIpTunnel::Local(found) => found != local,
                InfoIpTunnel::Remote(found) => !found.is_unspecified(),
                _ => false,
            };
            has_kind(InfoKind::IpIp) && !data.iter().any(differs)
        }
        (TunnelKind::Wireguard { .. }, _) => has_kind(InfoKind::Wireguard),
        (_, None) => false,
    }
}
