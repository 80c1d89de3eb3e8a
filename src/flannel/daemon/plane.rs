//! Devices and table entries that each data plane needs. Pure.
//!
//! ```text
//!   host-gw   subnet of a peer ─▶ via its address
//!   vxlan     subnet ─▶ via its first address on flannel.1 ─▶ hardware address ─▶ address of the peer
//!   ipip      subnet ─▶ via the address of the peer on flannel.ipip
//!   wireguard subnet ─▶ flannel-wg, which knows the key and the address of the peer
//!   udp       subnet ─▶ flannel0, whose packets the daemon carries
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ipnet::IpNet;
use serde_json::{Value, json};

use crate::netlink::{Entry, Key, Mac, Partner, Secret, Tunnel, TunnelKind, TunnelState};
use crate::udp::{Accepts, sessions};
use crate::wire::{Attributes, Backend, Dialect, Subnets};

/// Bytes that a tunnel adds to each packet.
const VXLAN_BYTES: u32 = 50;
const VXLAN_IPV6_BYTES: u32 = 70;
const IPIP_BYTES: u32 = 20;
const WIREGUARD_BYTES: u32 = 80;
/// IPv4 and UDP headers.
const UDP_BYTES: u32 = 28;
const SEALED_BYTES: u32 = sessions::SEALED_BYTES;

/// Fields in the backend data of `udp`.
const PUBLIC_KEY: &str = "PublicKey";
const PARTIAL_CHECKSUMS: &str = "PartialChecksums";

/// Network of one address family on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Segment {
    /// Network of all nodes.
    pub network: IpNet,
    /// Address of this node.
    pub local: IpAddr,
    /// Index of the interface between the nodes.
    pub underlay: u32,
    /// Tunnel, if the backend has one.
    pub tunnel: Option<Tunnel>,
}

/// Returns the MTU for containers, given that of the path between the nodes.
pub fn mtu(backend: &Backend, path_mtu: u32, families_v6: bool) -> u32 {
    let overhead = match backend {
        Backend::Alloc | Backend::HostGw | Backend::Extension(_) => 0,
        Backend::Udp(udp) if udp.encrypt => UDP_BYTES + SEALED_BYTES,
        Backend::Udp(_) => UDP_BYTES,
        Backend::Ipip(_) => IPIP_BYTES,
        Backend::Wireguard(_) => WIREGUARD_BYTES,
        Backend::Vxlan(_) if families_v6 => VXLAN_IPV6_BYTES,
        Backend::Vxlan(_) => VXLAN_BYTES,
    };
    path_mtu.saturating_sub(overhead)
}

/// Properties that only the tunnel of this node has.
#[derive(Debug)]
pub struct Own {
    /// Hardware address.
    pub mac: Mac,
    /// Key for WireGuard.
    pub private: Option<Secret>,
}

/// Returns the tunnel that a backend needs for the family of `local`.
pub fn tunnel(
    backend: &Backend,
    underlay: u32,
    local: IpAddr,
    mtu: u32,
    own: &Own,
) -> Option<Tunnel> {
    match backend {
        Backend::Vxlan(vxlan) => {
            let family = if local.is_ipv4() { "" } else { "-v6" };
            let kind = TunnelKind::Vxlan {
                vni: vxlan.vni,
                port: vxlan.port,
                underlay,
                local,
                learning: vxlan.learning,
                gbp: vxlan.gbp,
            };
            let name = format!("flannel{family}.{}", vxlan.vni);
            Some(Tunnel { name, kind, mtu, mac: Some(own.mac) })
        }
        Backend::Ipip(_) if local.is_ipv4() => {
            let kind = TunnelKind::Ipip { underlay, local };
            Some(Tunnel { name: "flannel.ipip".to_owned(), kind, mtu, mac: None })
        }
        Backend::Wireguard(wireguard) => {
            let (name, port) = match local {
                IpAddr::V4(_) => ("flannel-wg", wireguard.port),
                IpAddr::V6(_) => ("flannel-wg-v6", wireguard.port_v6),
            };
            let kind = TunnelKind::Wireguard { port, private: own.private.clone()? };
            Some(Tunnel { name: name.to_owned(), kind, mtu, mac: None })
        }
        Backend::Alloc
        | Backend::HostGw
        | Backend::Udp(_)
        | Backend::Ipip(_)
        | Backend::Extension(_) => None,
    }
}

/// Facts about this node that the others need.
#[derive(Debug, Clone, Copy)]
pub struct Identity {
    /// Hardware address of its tunnel.
    pub mac: Mac,
    /// Its key, if the packets are encrypted.
    pub key: Option<Key>,
}

/// Returns the backend data of this node's lease.
pub fn backend_data(backend: &Backend, identity: Identity, dialect: Dialect) -> Option<Value> {
    match backend {
        Backend::Vxlan(vxlan) => {
            let mac = identity.mac.map(|byte| format!("{byte:02x}")).join(":");
            Some(match dialect {
                Dialect::V2 => json!({ "VtepMAC": mac }),
                Dialect::V3 => json!({ "VNI": vxlan.vni, "VtepMAC": mac }),
            })
        }
        Backend::Wireguard(_) => identity.key.map(|key| json!({ PUBLIC_KEY: BASE64.encode(key) })),
        // flannel ignores this.
        Backend::Udp(udp) => match identity.key {
            Some(key) => Some(json!({ PUBLIC_KEY: BASE64.encode(key) })),
            None => udp.partial_checksums.then(|| json!({ PARTIAL_CHECKSUMS: true })),
        },
        Backend::Alloc | Backend::HostGw | Backend::Ipip(_) | Backend::Extension(_) => None,
    }
}

/// Returns the packets that a node accepts, by the backend data of its lease. `None` if its key is invalid.
pub fn accepts(data: Option<&Value>) -> Option<Accepts> {
    let field = |name| data.and_then(|data| data.get(name));
    if field(PUBLIC_KEY).is_some() {
        return key_of(data?).map(Accepts::Sealed);
    }
    let is_partial = field(PARTIAL_CHECKSUMS).and_then(Value::as_bool) == Some(true);
    Some(if is_partial { Accepts::Partial } else { Accepts::Complete })
}

/// Returns the key in the backend data of a lease.
fn key_of(data: &Value) -> Option<Key> {
    BASE64.decode(data.get(PUBLIC_KEY)?.as_str()?).ok()?.try_into().ok()
}

/// Returns the partners of the WireGuard device for the family of `segment`.
pub fn partners(
    backend: &Backend,
    segment: &Segment,
    peers: &BTreeMap<Subnets, Attributes>,
) -> BTreeSet<Partner> {
    let Backend::Wireguard(wireguard) = backend else { return BTreeSet::new() };
    let partner = |(subnets, peer): (&Subnets, &Attributes)| {
        let (data, port) = match segment.local {
            IpAddr::V4(_) => (&peer.backend_data, wireguard.port),
            IpAddr::V6(_) => (&peer.backend_v6_data, wireguard.port_v6),
        };
        Some(Partner {
            key: data.as_ref().and_then(key_of)?,
            node: SocketAddr::new(peer.address_of_family(segment.local)?, port),
            subnet: subnets.of_family(segment.local)?,
            isolated: None,
            shared: wireguard.shared_key.as_ref().map(|key| Secret(key.0)),
            keepalive: wireguard.keepalive,
        })
    };
    let is_wireguard = |(_, peer): &(_, &Attributes)| peer.backend_type == backend.lease_type();
    peers.iter().filter(is_wireguard).filter_map(partner).collect()
}

/// Returns the hardware address in the backend data of a lease.
fn mac_of(data: &Value) -> Option<Mac> {
    let mut mac = Mac::default();
    let mut parts = data.get("VtepMAC")?.as_str()?.split(':');
    for byte in &mut mac {
        *byte = u8::from_str_radix(parts.next()?, 16).ok()?;
    }
    parts.next().is_none().then_some(mac)
}

/// Returns `true` if the backend reaches nodes on the same link without its tunnel.
pub const fn routes_directly(backend: &Backend) -> bool {
    match backend {
        Backend::Vxlan(vxlan) => vxlan.direct_routing,
        Backend::Ipip(ipip) => ipip.direct_routing,
        Backend::Alloc
        | Backend::HostGw
        | Backend::Udp(_)
        | Backend::Wireguard(_)
        | Backend::Extension(_) => false,
    }
}

/// Returns an address of a peer that answers echo requests: that of its tunnel, or its own without one.
pub fn echo_address(backend: &Backend, subnets: &Subnets, peer: &Attributes) -> Option<Ipv4Addr> {
    match backend {
        Backend::Alloc | Backend::Extension(_) => None,
        Backend::HostGw => peer.public_ip,
        Backend::Udp(_) | Backend::Vxlan(_) | Backend::Ipip(_) | Backend::Wireguard(_) => {
            subnets.v4.map(|subnet| subnet.network())
        }
    }
}

/// Returns the entries for one address family.
///
/// `own` is the subnet of this node, and `direct` has the addresses that are reached without the tunnel.
pub fn entries(
    backend: &Backend,
    segment: &Segment,
    tunnel: Option<&TunnelState>,
    own: IpNet,
    peers: &BTreeMap<Subnets, Attributes>,
    direct: &BTreeSet<IpAddr>,
) -> BTreeSet<Entry> {
    let mut entries = BTreeSet::new();
    if let Some(tunnel) = tunnel {
        let address = IpNet::from(own.addr());
        entries.insert(Entry::Address { device: tunnel.index, address });
    }
    for (subnets, peer) in peers {
        let (Some(to), Some(node)) =
            (subnets.of_family(segment.local), peer.address_of_family(segment.local))
        else {
            continue;
        };
        if peer.backend_type != backend.lease_type() {
            continue;
        }
        let next = |device, via, onlink| Entry::Route { to, device, via: Some(via), onlink };
        match (backend, tunnel) {
            (Backend::HostGw, _) => {
                entries.insert(next(segment.underlay, node, false));
            }
            (Backend::Vxlan(_) | Backend::Ipip(_), Some(_)) if direct.contains(&node) => {
                entries.insert(next(segment.underlay, node, false));
            }
            (Backend::Vxlan(_), Some(tunnel)) => {
                let data = match segment.local {
                    IpAddr::V4(_) => &peer.backend_data,
                    IpAddr::V6(_) => &peer.backend_v6_data,
                };
                let Some(mac) = data.as_ref().and_then(mac_of) else { continue };
                let device = tunnel.index;
                entries.insert(Entry::Forwarding { device, mac, node });
                entries.insert(Entry::Neighbour { device, ip: to.addr(), mac });
                entries.insert(next(device, to.addr(), true));
            }
            (Backend::Ipip(_), Some(tunnel)) => {
                entries.insert(next(tunnel.index, node, true));
            }
            (Backend::Udp(_) | Backend::Wireguard(_), Some(tunnel)) => {
                let device = tunnel.index;
                entries.insert(Entry::Route { to, device, via: None, onlink: false });
            }
            _ => {}
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::NetworkConfig;

    const MAC: Mac = [2, 0, 0, 0, 0, 1];

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn backend(text: &str) -> Backend {
        let text = format!(r#"{{"Network":"10.42.0.0/16","Backend":{text}}}"#);
        NetworkConfig::parse(&text).unwrap().backend
    }

    /// Returns the entries for a peer 192.0.2.2 with the subnet 10.42.8.0/24.
    fn entries_of(backend: &Backend, lease: &str, direct: &[&str]) -> Vec<Entry> {
        let local = ip("192.0.2.1");
        let own = Own { mac: MAC, private: Some(Secret([1; 32])) };
        let tunnel = tunnel(backend, 2, local, 1450, &own);
        let segment =
            Segment { network: "10.42.0.0/16".parse().unwrap(), local, underlay: 2, tunnel };
        let state =
            segment.tunnel.as_ref().map(|_| TunnelState { index: 5, mac: Some(MAC), key: None });
        let peers = [("10.42.8.0-24".parse().unwrap(), Attributes::parse(lease).unwrap())];
        let direct = direct.iter().map(|text| ip(text)).collect();
        let own = "10.42.7.0/24".parse().unwrap();
        let entries = entries(backend, &segment, state.as_ref(), own, &peers.into(), &direct);
        entries.into_iter().collect()
    }

    fn route(device: u32, via: &str, onlink: bool) -> Entry {
        let to = "10.42.8.0/24".parse().unwrap();
        Entry::Route { to, device, via: Some(ip(via)), onlink }
    }

    #[test]
    fn vxlan_peer_has_three_entries_unless_it_is_on_the_link() {
        let vxlan = backend(r#"{"Type":"vxlan","DirectRouting":true}"#);
        let lease = r#"{"PublicIP":"192.0.2.2","BackendType":"vxlan","BackendData":{"VtepMAC":"02:00:00:00:00:02"}}"#;
        let mac = [2, 0, 0, 0, 0, 2];
        let address = Entry::Address { device: 5, address: "10.42.7.0/32".parse().unwrap() };
        let expected = [
            address,
            Entry::Forwarding { device: 5, mac, node: ip("192.0.2.2") },
            Entry::Neighbour { device: 5, ip: ip("10.42.8.0"), mac },
            route(5, "10.42.8.0", true),
        ];
        assert_eq!(entries_of(&vxlan, lease, &[]), expected);
        let direct = [address, route(2, "192.0.2.2", false)];
        assert_eq!(entries_of(&vxlan, lease, &["192.0.2.2"]), direct);
    }

    #[test]
    fn other_backends_have_one_route() {
        let lease = r#"{"PublicIP":"192.0.2.2","BackendType":"host-gw"}"#;
        let host_gw = backend(r#"{"Type":"host-gw"}"#);
        assert_eq!(entries_of(&host_gw, lease, &[]), [route(2, "192.0.2.2", false)]);
        let ipip = backend(r#"{"Type":"ipip"}"#);
        let found = entries_of(&ipip, &lease.replace("host-gw", "ipip"), &[]);
        assert_eq!(found[1..], [route(5, "192.0.2.2", true)]);
    }

    #[test]
    fn wireguard_peer_has_its_key_and_a_route() {
        let backend = backend(r#"{"Type":"wireguard","PersistentKeepaliveInterval":25}"#);
        let key = BASE64.encode([7; 32]);
        let lease = format!(
            r#"{{"PublicIP":"192.0.2.2","BackendType":"wireguard","BackendData":{{"PublicKey":"{key}"}}}}"#
        );
        let route = Entry::Route {
            to: "10.42.8.0/24".parse().unwrap(),
            device: 5,
            via: None,
            onlink: false,
        };
        assert_eq!(entries_of(&backend, &lease, &[])[1..], [route]);
        let (network, local) = ("10.42.0.0/16".parse().unwrap(), ip("192.0.2.1"));
        let segment = Segment { network, local, underlay: 2, tunnel: None };
        let peers = [("10.42.8.0-24".parse().unwrap(), Attributes::parse(&lease).unwrap())];
        let found: Vec<_> = partners(&backend, &segment, &peers.into()).into_iter().collect();
        let [partner] = &found[..] else { panic!("{found:?}") };
        assert_eq!((partner.key, partner.keepalive), ([7; 32], 25));
        assert_eq!(partner.node.to_string(), "192.0.2.2:51820");
    }

    #[test]
    fn peers_of_other_backends_are_left_out() {
        for lease in [
            r#"{"PublicIP":"192.0.2.2"}"#,
            r#"{"PublicIP":"192.0.2.2","BackendType":"vxlan"}"#,
            r#"{"BackendType":"host-gw"}"#,
        ] {
            assert_eq!(entries_of(&backend(r#"{"Type":"host-gw"}"#), lease, &[]), []);
        }
        let incomplete =
            r#"{"PublicIP":"192.0.2.2","BackendType":"vxlan","BackendData":{"VtepMAC":"x"}}"#;
        assert_eq!(entries_of(&backend(r#"{"Type":"vxlan"}"#), incomplete, &[]).len(), 1);
    }

    #[test]
    fn backend_data_is_that_of_flannel() {
        let identity = Identity { mac: MAC, key: None };
        let data = |dialect| backend_data(&backend(r#"{"Type":"vxlan"}"#), identity, dialect);
        assert_eq!(data(Dialect::V2).unwrap().to_string(), r#"{"VtepMAC":"02:00:00:00:00:01"}"#);
        let expected = r#"{"VNI":1,"VtepMAC":"02:00:00:00:00:01"}"#;
        assert_eq!(data(Dialect::V3).unwrap().to_string(), expected);
        assert_eq!(mac_of(&data(Dialect::V3).unwrap()), Some(MAC));
    }

    #[test]
    fn node_accepts_what_its_lease_says() {
        let udp = backend(r#"{"Type":"udp"}"#);
        for (key, expected) in [(None, Accepts::Partial), (Some([7; 32]), Accepts::Sealed([7; 32]))]
        {
            let data = backend_data(&udp, Identity { mac: MAC, key }, Dialect::V2);
            assert_eq!(accepts(data.as_ref()), Some(expected));
        }
        assert_eq!(accepts(None), Some(Accepts::Complete));
        assert_eq!(accepts(Some(&json!({ PUBLIC_KEY: "short" }))), None);
    }
}
