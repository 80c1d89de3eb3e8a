//! The network interfaces of this machine, with their addresses.
//!
//! ```text
//!   Interfaces ──┬─▶ KernelInterfaces ─▶ kernel_socket: rtnetlink
//!                └─▶ MemoryInterfaces: tables in memory
//! ```
//!
//! **Not here:** changes of the network, which only flannel makes.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;

#[cfg_attr(target_os = "macos", path = "kernel_of_macos.rs")]
pub mod kernel;
#[cfg(target_os = "linux")]
pub mod kernel_socket;
mod memory;

pub use kernel::KernelInterfaces;
pub use memory::MemoryInterfaces;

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
    pub mtu: u32,
}

/// Address of an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkAddress {
    /// Index of the interface.
    pub link: u32,
    pub ip: IpAddr,
    /// `true` if the address is neither loopback nor link-local.
    pub global: bool,
}

/// Reader of the interfaces.
pub trait Interfaces: fmt::Debug + Send + Sync {
    /// Returns all interfaces, sorted by index.
    fn links(&self) -> Call<'_, Vec<Link>>;

    /// Returns all addresses, in the kernel's order.
    fn addresses(&self) -> Call<'_, Vec<LinkAddress>>;

    /// Returns the interface index of the default route with the lowest metric. IPv4 routes are
    /// preferred.
    fn default_route(&self) -> Call<'_, Option<u32>>;
}

/// Returns `true` if an address is valid beyond its own link.
pub fn is_global(ip: IpAddr) -> bool {
    let near = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(near || ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

/// Returns `true` for an address of a private network, which the internet does not route.
pub fn is_private(ip: IpAddr) -> bool {
    match ip {
        // Some providers use the range of carriers, 100.64.0.0/10.
        IpAddr::V4(ip) => ip.is_private() || (ip.octets()[0], ip.octets()[1] >> 6) == (100, 1),
        IpAddr::V6(ip) => ip.is_unique_local(),
    }
}

/// Returns `true` for an address on the internet.
pub fn is_public(ip: IpAddr) -> bool {
    is_global(ip) && !is_private(ip)
}

/// Contract of all implementations.
///
/// # Panics
///
/// If the implementation breaks it.
#[expect(clippy::unwrap_used, reason = "a test may panic")]
pub async fn contract(interfaces: &dyn Interfaces) {
    let links = interfaces.links().await.unwrap();
    assert!(links.is_sorted_by(|a, b| a.index < b.index), "{links:?}");
    let lo = links.iter().find(|link| link.name == "lo").expect("every namespace has a `lo`");
    assert!(!lo.physical);
    assert!(lo.mtu > 0);
    let known = |index: u32| links.iter().any(|link| link.index == index);
    for address in interfaces.addresses().await.unwrap() {
        assert!(known(address.link), "{address:?}");
        assert!(!(address.ip.is_loopback() && address.global), "{address:?}");
        assert_eq!(address.global, is_global(address.ip));
    }
    let default = interfaces.default_route().await.unwrap();
    assert!(default.is_none_or(known), "{default:?} of {links:?}");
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
