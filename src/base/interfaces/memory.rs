//! Interfaces of a machine in memory.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::interfaces::{Call, Interfaces, Link, LinkAddress, is_global};

/// Ethernet's MTU.
const MTU: u32 = 1500;

#[derive(Debug)]
struct Tables {
    links: Vec<Link>,
    addresses: Vec<LinkAddress>,
    default_route: Option<u32>,
    /// Index of the next interface. The kernel does not use one twice either.
    next: u32,
}

/// Interfaces in memory. Clones share them.
#[derive(Debug, Clone)]
pub struct MemoryInterfaces(Arc<Mutex<Tables>>);

impl Default for MemoryInterfaces {
    /// Creates those of a machine with only `lo`.
    fn default() -> Self {
        let lo = Link { index: 1, name: "lo".to_owned(), physical: false, up: true, mtu: 65_536 };
        let address = LinkAddress { link: 1, ip: Ipv4Addr::LOCALHOST.into(), global: false };
        let tables =
            Tables { links: vec![lo], addresses: vec![address], default_route: None, next: 2 };
        Self(Arc::new(Mutex::new(tables)))
    }
}

impl MemoryInterfaces {
    /// Adds a physical interface that is up. Returns its index.
    pub fn add_physical(&self, name: &str) -> u32 {
        self.add_link(name, true, MTU)
    }

    /// Adds a virtual interface that is up. Returns its index.
    pub fn add_virtual(&self, name: &str) -> u32 {
        self.add_link(name, false, MTU)
    }

    /// Adds an interface that is up. Returns its index.
    pub fn add_link(&self, name: &str, physical: bool, mtu: u32) -> u32 {
        let mut tables = self.tables();
        let index = tables.next;
        tables.next += 1;
        tables.links.push(Link { index, name: name.to_owned(), physical, up: true, mtu });
        index
    }

    /// Removes an interface with its addresses.
    pub fn remove_link(&self, index: u32) {
        let mut tables = self.tables();
        tables.links.retain(|link| link.index != index);
        tables.addresses.retain(|address| address.link != index);
    }

    pub fn add_address(&self, link: u32, ip: IpAddr) {
        self.tables().addresses.push(LinkAddress { link, ip, global: is_global(ip) });
    }

    pub fn remove_address(&self, ip: IpAddr) {
        self.tables().addresses.retain(|address| address.ip != ip);
    }

    pub fn set_default_route(&self, link: Option<u32>) {
        self.tables().default_route = link;
    }

    fn tables(&self) -> MutexGuard<'_, Tables> {
        self.0.lock()
    }
}

impl Interfaces for MemoryInterfaces {
    fn links(&self) -> Call<'_, Vec<Link>> {
        Box::pin(async { Ok(self.tables().links.clone()) })
    }

    fn addresses(&self) -> Call<'_, Vec<LinkAddress>> {
        Box::pin(async { Ok(self.tables().addresses.clone()) })
    }

    fn default_route(&self) -> Call<'_, Option<u32>> {
        Box::pin(async { Ok(self.tables().default_route) })
    }
}
