//! The state that the records and the webhook are to show.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use rpc::wire::dns::Balancer;

pub(crate) type Addresses = BTreeSet<IpAddr>;

/// A quorum of the store has taken its balancers, and it has at least one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Goal {
    /// By machine id.
    pub(crate) balancers: BTreeMap<String, Balancer>,
    /// Addresses of all machines, also of the lost ones.
    pub(crate) own: Addresses,
    /// Hosts and wildcards of the routes, and the wildcards of the setting.
    pub(crate) names: BTreeSet<String>,
}

impl Goal {
    pub(crate) fn addresses(&self) -> Addresses {
        self.balancers.values().flat_map(|one| &one.addresses).copied().collect()
    }
}
