//! Devices and table entries that an overlay network needs.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::IpNet;

/// Hardware address.
pub type Mac = [u8; 6];

/// Key of WireGuard.
pub type Key = [u8; 32];

/// Key that nobody else may know.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Secret(pub Key);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Tunnel device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunnel {
    /// Name, at most 15 bytes.
    pub name: String,
    /// Kind with the attributes that only a new device can have.
    pub kind: TunnelKind,
    pub mtu: u32,
    /// Hardware address of a VXLAN device; `None` if any will do.
    pub mac: Option<Mac>,
}

/// Kind of a tunnel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelKind {
    Vxlan {
        /// Network identifier.
        vni: u32,
        /// UDP port.
        port: u16,
        /// Index of the interface that carries the packets.
        underlay: u32,
        /// Source address of the packets.
        local: IpAddr,
        /// `true` if it learns addresses from packets.
        learning: bool,
        /// `true` for the group policy extension.
        gbp: bool,
    },
    /// IP-in-IP without a fixed remote end.
    Ipip {
        /// Index of the interface that carries the packets.
        underlay: u32,
        /// Source address of the packets, an IPv4 one.
        local: IpAddr,
    },
    /// WireGuard.
    Wireguard {
        /// UDP port.
        port: u16,
        /// Key of this node.
        private: Secret,
    },
}

/// Node that a WireGuard device reaches.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partner {
    /// Its public key.
    pub key: Key,
    /// Its address and port.
    pub node: SocketAddr,
    /// Addresses behind it.
    pub subnet: IpNet,
    /// Those of its isolated containers.
    pub isolated: Option<IpNet>,
    /// Key that all nodes share, if there is one.
    pub shared: Option<Secret>,
    /// Seconds between two packets that keep a path through firewalls open; zero for none.
    pub keepalive: u16,
}

/// Device as the kernel has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TunnelState {
    pub index: u32,
    /// Hardware address. Other programs may have changed it.
    pub mac: Option<Mac>,
    /// Public key of a WireGuard device.
    pub key: Option<Key>,
}

/// Entry of the kernel's tables.
///
/// They are added in the order of the variants, so that no packet finds a route without a neighbour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entry {
    /// Address of a device.
    Address {
        /// Index of the device.
        device: u32,
        /// The address with its prefix length.
        address: IpNet,
    },
    /// Node behind which a VXLAN device finds a hardware address.
    Forwarding {
        /// Index of the device.
        device: u32,
        /// The hardware address.
        mac: Mac,
        /// Address of the node.
        node: IpAddr,
    },
    /// Hardware address of a neighbour.
    Neighbour {
        /// Index of the device.
        device: u32,
        /// Address of the neighbour.
        ip: IpAddr,
        /// Its hardware address.
        mac: Mac,
    },
    /// Route with the protocol number [`ROUTE_PROTOCOL`](super::ROUTE_PROTOCOL).
    Route {
        to: IpNet,
        /// Index of the device.
        device: u32,
        /// Next node; `None` if the destination is on the link.
        via: Option<IpAddr>,
        /// `true` if no other route needs to cover `via`.
        onlink: bool,
    },
}

impl Entry {
    /// Returns the index of the device.
    pub const fn device(&self) -> u32 {
        match self {
            Self::Address { device, .. }
            | Self::Forwarding { device, .. }
            | Self::Neighbour { device, .. }
            | Self::Route { device, .. } => *device,
        }
    }

    /// Returns the entry without the parts that the kernel replaces. There is only one entry with each
    /// key.
    #[must_use]
    pub const fn key(mut self) -> Self {
        const NOWHERE: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        match &mut self {
            Self::Address { .. } => {}
            Self::Forwarding { node, .. } => *node = NOWHERE,
            Self::Neighbour { mac, .. } => *mac = [0; 6],
            Self::Route { device, via, onlink, .. } => {
                (*device, *via, *onlink) = (0, None, false);
            }
        }
        self
    }
}

/// Describes the entry for a person.
impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address { address, .. } => write!(f, "address {address}"),
            Self::Forwarding { node, .. } => write!(f, "tunnel to {node}"),
            Self::Neighbour { ip, .. } => write!(f, "neighbour {ip}"),
            Self::Route { to, via: Some(via), .. } => write!(f, "route to {to} via {via}"),
            Self::Route { to, via: None, .. } => write!(f, "route to {to}"),
        }
    }
}

/// Change that somebody made to the kernel's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// An entry was removed.
    Removed(Entry),
    /// An interface was created, changed or removed, or has a new address. The kernel removes many entries
    /// with an interface, some without a message.
    Link,
    /// Messages were lost.
    Lost,
}
