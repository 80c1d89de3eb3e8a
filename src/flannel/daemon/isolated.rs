//! The range of fleet's isolated containers, which the node routes along with the network.
//!
//! Containers have its addresses, so the node keeps the first range that it learns until the next boot.

use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use ipnet::{IpNet, Ipv4Net};

use crate::daemon::config::Config;
use crate::netlink::Entry;
use crate::wire::{Dialect, NetworkConfig, SubnetEnv};
use rpc::wire::isolation::{self, BACKENDS, PEER_IPS, PUBLIC_IP, ROUTED_FILE};
use rpc::wire::prefixes::NETWORK;

/// Range, with the network whose subnets have its parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IsolatedRange {
    pub range: Ipv4Net,
    network: Ipv4Net,
}

/// Returns `true` for the one network that fleet knows.
pub(super) fn is_of_fleet(config: &Config) -> bool {
    !config.is_remote
        && config.dialect == Dialect::V2
        && config.prefix.trim_matches('/') == NETWORK.trim_matches('/')
}

/// Returns the file that tells fleetd about the routes.
pub(super) fn file(config: &Config) -> PathBuf {
    config.subnet_file.with_file_name(ROUTED_FILE)
}

/// Returns the range of an earlier daemon.
pub(super) fn last_range(config: &Config) -> Option<Ipv4Net> {
    let text = std::fs::read(file(config)).ok()?;
    Some(SubnetEnv::parse(&text).ok()?.v4?.0)
}

impl IsolatedRange {
    /// Returns `None` if the network cannot carry the range.
    pub(super) fn of(range: Ipv4Net, config: &NetworkConfig) -> Option<Self> {
        let IpNet::V4(network) = config.v4.as_ref()?.network else { return None };
        let overlaps = network.contains(&range) || range.contains(&network);
        (BACKENDS.contains(&config.backend.name()) && !overlaps).then_some(Self { range, network })
    }

    /// Returns the part that goes with a subnet.
    pub(super) fn part(self, subnet: IpNet) -> Option<Ipv4Net> {
        let IpNet::V4(subnet) = subnet else { return None };
        isolation::part_of(self.range, self.network, subnet)
    }

    /// Returns the route to a part, given that to its subnet.
    pub(super) fn route_like(self, entry: &Entry) -> Option<Entry> {
        let Entry::Route { to, device, via, onlink } = *entry else { return None };
        Some(Entry::Route { to: self.part(to)?.into(), device, via, onlink })
    }

    /// Returns the text of the [`file()`]. A node without a part has the whole range as its subnet.
    pub(super) fn describe(
        self,
        own: &SubnetEnv,
        public: Option<Ipv4Addr>,
        peers: impl Iterator<Item = Ipv4Addr>,
    ) -> String {
        let part = own.subnets().v4.and_then(|subnet| self.part(subnet.into()));
        let v4 = Some((self.range, part.unwrap_or(self.range)));
        let mut text = SubnetEnv { v4, v6: None, mtu: own.mtu, masquerades: false }.to_string();

        if let Some(public) = public {
            _ = writeln!(text, "{PUBLIC_IP}={public}");
        }
        let peers: Vec<_> = peers.map(|address| address.to_string()).collect();
        _ = writeln!(text, "{PEER_IPS}={}", peers.join(","));
        text
    }
}
