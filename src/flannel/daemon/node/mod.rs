//! This node in the network: its subnet, its tunnels and the entries for its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use crate::daemon::acquire::Acquired;
use crate::daemon::config::Config;
use crate::daemon::extension::Extension;
use crate::daemon::isolated::IsolatedRange;
use crate::daemon::plane::{self, Segment};
use crate::daemon::underlay::{self, Families, Underlay};
use crate::netlink::{Entry, Netlink, Partner, TunnelState};
use crate::udp::{Accepts, Peers};
use crate::wire::backend::Udp;
use crate::wire::{Attributes, Backend, NetworkConfig, SubnetEnv, Subnets};

mod describe;
mod join;

pub use join::{JoinError, Memory, Plan, join};

/// Tunnel whose packets the daemon carries.
#[derive(Debug)]
struct Carried {
    peers: Peers,
    udp: Udp,
    device: String,
}

/// This node.
#[derive(Debug)]
pub struct Node {
    network: NetworkConfig,
    underlay: Underlay,
    segments: Vec<Segment>,
    /// MTU for containers.
    mtu: u32,
    /// Its subnets and their lease.
    pub acquired: Acquired,
    /// Leases of the other nodes.
    pub peers: BTreeMap<Subnets, Attributes>,
    /// Range that it routes beside the network.
    pub isolated: Option<IsolatedRange>,
    /// Tunnel of the backend `udp`.
    carried: Option<Carried>,
    /// Commands of the backend `extension`.
    extension: Option<Extension>,
    /// Entries that the kernel has; `None` if somebody may have changed them.
    applied: Option<BTreeSet<Entry>>,
    /// Nodes that the WireGuard devices know, by the index of the device.
    partners: BTreeMap<u32, BTreeSet<Partner>>,
    /// Entries that the kernel has refused.
    refused: BTreeSet<Entry>,
}

async fn device_of(netlink: &dyn Netlink, name: &str) -> Option<TunnelState> {
    let links = netlink.links().await.ok()?;
    let device = links.iter().find(|link| link.name == name)?;
    Some(TunnelState { index: device.index, mac: None, key: None })
}

/// Creates the tunnel of a segment, if it needs one and has none.
async fn create_tunnel(
    netlink: &dyn Netlink,
    segment: &Segment,
) -> Result<Option<TunnelState>, JoinError> {
    let Some(tunnel) = &segment.tunnel else { return Ok(None) };
    let failed = |source| JoinError::Tunnel { name: tunnel.name.clone(), source };
    netlink.ensure_tunnel(tunnel).await.map(Some).map_err(failed)
}

impl Node {
    /// Returns the content of `subnet.env`.
    pub fn subnet_env(&self, masquerades: bool) -> SubnetEnv {
        SubnetEnv::new(&self.network, &self.acquired.subnets, self.mtu, masquerades)
    }

    pub const fn backend(&self) -> &Backend {
        &self.network.backend
    }

    /// Returns `true` if the interface between the nodes is still the same, and so is the device of `udp`.
    pub async fn is_intact(&self, netlink: &dyn Netlink, config: &Config) -> bool {
        if let Some(carried) = &self.carried
            && device_of(netlink, &carried.device).await.is_none()
        {
            return false;
        }
        let families = Families { v4: self.network.v4.is_some(), v6: self.network.v6.is_some() };
        let found = underlay::find(netlink, &config.choice, families, Some(&self.underlay)).await;
        // A node without its address keeps its place until it has a new one.
        found.map_or(true, |found| found == self.underlay)
    }

    /// Returns the MTU for containers.
    pub const fn mtu(&self) -> u32 {
        self.mtu
    }

    /// Returns an address of each peer that answers echo requests.
    pub fn echo_addresses(&self) -> Vec<Ipv4Addr> {
        let address = |(subnets, peer)| plane::echo_address(self.backend(), subnets, peer);
        self.peers.iter().filter_map(address).collect()
    }

    /// Returns the configuration of the network.
    pub const fn network(&self) -> &NetworkConfig {
        &self.network
    }

    /// Returns the interface between the nodes.
    pub const fn underlay(&self) -> &Underlay {
        &self.underlay
    }

    /// Removes the tunnels and routes that the `next` configuration does not need.
    pub async fn leave_for(&self, next: &Self, netlink: &dyn Netlink) {
        for name in self.tunnels().filter(|name| !next.tunnels().any(|kept| kept == *name)) {
            if let Err(why) = netlink.remove_device(name).await {
                tracing::warn!(%why, device = name, "cannot remove a tunnel");
            }
        }
        let is_left = |entry: &&Entry| {
            matches!(entry, Entry::Route { to, .. }
                if !next.network.networks().any(|kept| kept.contains(to)))
        };
        let left = self.applied.iter().flatten().filter(is_left).copied().collect();
        if let Err(why) = netlink.remove(&left).await {
            tracing::warn!(%why, "cannot remove the routes of the former network");
        }
    }

    fn tunnels(&self) -> impl Iterator<Item = &str> {
        self.segments.iter().filter_map(|segment| Some(segment.tunnel.as_ref()?.name.as_str()))
    }

    /// Ends the session. The kernel keeps its entries.
    pub async fn stop(&self) {
        if let Some(extension) = &self.extension {
            extension.stop().await;
        }
    }

    /// Returns `true` if a lost entry has to be added again.
    pub fn wants(&self, entry: &Entry) -> bool {
        self.applied.as_ref().is_some_and(|applied| applied.contains(entry))
    }

    /// Makes the next [`sync`](Self::sync) read the kernel's tables.
    pub fn distrust(&mut self) {
        self.applied = None;
        self.partners.clear();
    }

    /// Makes the kernel's tables match the leases.
    pub async fn sync(&mut self, netlink: &dyn Netlink) -> Result<(), JoinError> {
        if let Some(extension) = &mut self.extension {
            extension.sync(&self.peers).await;
        }
        let carried = self.carry(netlink).await;
        let mut wanted = BTreeSet::new();
        let mut found = BTreeSet::new();
        let mut partners = BTreeMap::new();
        for segment in &self.segments {
            let tunnel = create_tunnel(netlink, segment).await?.or(carried);
            let Some(own) = self.acquired.subnets.of_family(segment.local) else { continue };
            let direct = self.direct(netlink, segment).await;
            let backend = &self.network.backend;
            if let (Backend::Wireguard(_), Some(tunnel)) = (backend, &tunnel) {
                let with_part = |partner: Partner| {
                    let part = self.isolated.and_then(|it| it.part(partner.subnet));
                    Partner { isolated: part.map(Into::into), ..partner }
                };
                let wanted = plane::partners(backend, segment, &self.peers);
                let wanted = wanted.into_iter().map(with_part).collect();
                if self.partners.get(&tunnel.index) != Some(&wanted)
                    && let Err(why) = netlink.set_partners(tunnel.index, &wanted).await
                {
                    tracing::warn!(%why, "cannot write the keys of the other nodes");
                } else {
                    partners.insert(tunnel.index, wanted);
                }
            }
            let entries =
                plane::entries(backend, segment, tunnel.as_ref(), own, &self.peers, &direct);
            wanted.extend(entries.iter().filter_map(|entry| self.isolated?.route_like(entry)));
            wanted.extend(entries);
            if self.applied.is_none() {
                let device = tunnel.map(|tunnel| tunnel.index);
                let entries = netlink.entries(device).await;
                let entries =
                    entries.inspect_err(|why| tracing::warn!(%why, "cannot read the tables"));
                // Another daemon on this machine may serve another network.
                let is_ours = |entry: &Entry| match entry {
                    Entry::Route { to, .. } => {
                        let range = self.isolated.map(|it| it.range.into());
                        range.iter().chain([&segment.network]).any(|own| own.contains(to))
                    }
                    Entry::Address { .. } | Entry::Forwarding { .. } | Entry::Neighbour { .. } => {
                        true
                    }
                };
                found.extend(entries.unwrap_or_default().into_iter().filter(is_ours));
            }
        }
        self.partners = partners;
        let found = self.applied.take().unwrap_or(found);
        let keys: BTreeSet<_> = wanted.iter().map(|entry| entry.key()).collect();
        let is_stale = |entry: &&Entry| !keys.contains(&entry.key());
        let stale: BTreeSet<_> = found.iter().filter(is_stale).copied().collect();
        let missing: BTreeSet<_> = wanted.difference(&found).copied().collect();
        if !missing.is_empty() {
            match netlink.add(&missing).await {
                Ok(refused) => self.report(refused),
                Err(why) => tracing::warn!(%why, "cannot add the entries for the other nodes"),
            }
        }
        if !stale.is_empty()
            && let Err(why) = netlink.remove(&stale).await
        {
            tracing::warn!(%why, "cannot remove the entries for former nodes");
        }
        if !missing.is_empty() || !stale.is_empty() {
            tracing::debug!(added = missing.len(), removed = stale.len(), "tables changed");
        }
        self.applied = Some(wanted);
        Ok(())
    }

    /// Logs the entries that the kernel refuses, each one once.
    fn report(&mut self, refused: Vec<(Entry, io::Error)>) {
        for (entry, why) in &refused {
            if !self.refused.contains(entry) {
                tracing::warn!(%entry, %why, "the kernel refuses an entry for another node");
            }
        }
        self.refused = refused.into_iter().map(|(entry, _)| entry).collect();
    }

    /// Passes the peers to the tunnel of `udp`, and returns its device.
    async fn carry(&self, netlink: &dyn Netlink) -> Option<TunnelState> {
        let Carried { peers, udp, device } = self.carried.as_ref()?;
        let is_udp = |(_, peer): &(&Subnets, &Attributes)| peer.backend_type.is_empty();
        peers.replace(self.peers.iter().filter(is_udp).filter_map(|(subnets, peer)| {
            let accepts = plane::accepts(peer.backend_data.as_ref())?;
            let is_reached = matches!(accepts, Accepts::Sealed(_)) == udp.encrypt;
            let node = SocketAddrV4::new(peer.public_ip?, udp.port);
            is_reached.then_some((subnets.v4?, node, accepts))
        }));
        device_of(netlink, device).await
    }

    /// Returns the addresses of the peers on the same link, if the backend needs no tunnel for them.
    async fn direct(&self, netlink: &dyn Netlink, segment: &Segment) -> BTreeSet<IpAddr> {
        let mut direct = BTreeSet::new();
        if plane::routes_directly(&self.network.backend) {
            for node in self.peers.values().filter_map(|peer| peer.address_of_family(segment.local))
            {
                let path = netlink.path_to(node).await.ok().flatten();
                if path.is_some_and(|path| path.via.is_none() && path.device == segment.underlay) {
                    direct.insert(node);
                }
            }
        }
        direct
    }
}
