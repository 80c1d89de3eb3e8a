//! The kernel's network tables, with the changes that an overlay network needs.
//!
//! ```text
//!   agents ──▶ Netlink ──┬─▶ Rtnetlink ─▶ tunnel, messages, wireguard ─▶ kernel_socket: this kernel
//!                        └─▶ MemoryNetlink: tables in memory
//! ```
//!
//! **Not here:** the entries that a network needs; `agents::flannel` decides.

use std::collections::BTreeSet;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;

use futures_util::stream::BoxStream;

pub mod contract;
pub mod firewall;
mod kernel_socket;
pub mod memory;
mod messages;
pub mod offload;
pub mod overlay;
pub mod rtnetlink;
mod tunnel;
mod wireguard;

pub use firewall::{Condition, Family, NatTable, Rule, Verdict};
pub use memory::MemoryNetlink;
pub use overlay::{Change, Entry, Key, Mac, Partner, Secret, Tunnel, TunnelKind, TunnelState};
pub use rtnetlink::Rtnetlink;

/// Protocol number of our routes. Nothing else in `/etc/iproute2/rt_protos` has it.
pub const ROUTE_PROTOCOL: u8 = 201;

/// Future returned by the trait.
pub type Call<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Index in the kernel.
    pub index: u32,
    /// Name, such as `eth0`.
    pub name: String,
    /// `true` for a hardware device. `lo`, bridges, veth pairs and tunnels are virtual.
    pub physical: bool,
    /// `true` if the interface is up.
    pub up: bool,
    /// MTU.
    pub mtu: u32,
}

/// Address of an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkAddress {
    /// Index of the interface.
    pub link: u32,
    /// The address.
    pub ip: IpAddr,
    /// `true` if the address is neither loopback nor link-local.
    pub global: bool,
}

/// Access to the kernel's network tables.
pub trait Netlink: fmt::Debug + Send + Sync {
    /// Returns all interfaces, sorted by index.
    fn links(&self) -> Call<'_, Vec<Link>>;

    /// Returns all addresses, in the kernel's order.
    fn addresses(&self) -> Call<'_, Vec<LinkAddress>>;

    /// Returns the interface index of the default route with the lowest metric. IPv4 routes are
    /// preferred.
    fn default_route(&self) -> Call<'_, Option<u32>>;

    /// Returns the path to an address; `None` if no route leads there.
    fn path_to(&self, ip: IpAddr) -> Call<'_, Option<Path>>;

    /// Creates a tunnel device and turns it on. One with the same name is changed or replaced.
    fn ensure_tunnel<'a>(&'a self, tunnel: &'a Tunnel) -> Call<'a, TunnelState>;

    /// Removes a device, if there is one with this name.
    fn remove_device<'a>(&'a self, name: &'a str) -> Call<'a, ()>;

    /// Returns the permanent entries of a device, and all routes with [`ROUTE_PROTOCOL`].
    fn entries(&self, device: Option<u32>) -> Call<'_, BTreeSet<Entry>>;

    /// Adds entries in their order. An existing one with the same key is replaced. Returns those that the
    /// kernel refuses, with the reasons.
    fn add<'a>(&'a self, entries: &'a BTreeSet<Entry>) -> Call<'a, Vec<(Entry, io::Error)>>;

    /// Removes entries in reverse order. Missing ones are no error.
    fn remove<'a>(&'a self, entries: &'a BTreeSet<Entry>) -> Call<'a, ()>;

    /// Makes these the only partners of a WireGuard device.
    fn set_partners<'a>(&'a self, device: u32, partners: &'a BTreeSet<Partner>) -> Call<'a, ()>;

    /// Makes the kernel forward packets between interfaces. With IPv6, the kernel then ignores router
    /// advertisements, which systemd-networkd handles itself.
    fn enable_forwarding(&self, family: Family) -> Call<'_, ()>;

    /// Replaces the whole table at once. One without rules is removed.
    fn replace_nat<'a>(&'a self, table: &'a NatTable) -> Call<'a, ()>;

    /// Returns the number of rules in a table with this name and family; zero if there is none.
    fn nat_rules<'a>(&'a self, table: &'a NatTable) -> Call<'a, usize>;

    /// Returns the changes from now on. The stream ends if the kernel's messages can no longer be read.
    fn changes(&self) -> io::Result<BoxStream<'static, Change>>;
}

/// Path to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Path {
    /// Index of the interface.
    pub device: u32,
    /// Next node; `None` if the address is on the link.
    pub via: Option<IpAddr>,
    /// Source address.
    pub source: Option<IpAddr>,
}

/// Returns `true` if an address is valid beyond its own link.
pub fn is_global(ip: IpAddr) -> bool {
    let near = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(near || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_are_not_global() {
        for near in ["127.0.0.1", "169.254.1.1", "::1", "fe80::1", "0.0.0.0", "ff02::1"] {
            assert!(!is_global(near.parse().unwrap()), "{near}");
        }
        for far in ["10.0.0.1", "172.17.8.101", "fd00::1", "2001:db8::1"] {
            assert!(is_global(far.parse().unwrap()), "{far}");
        }
    }
}
