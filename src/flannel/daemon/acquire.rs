//! Choice of this node's subnet.
//!
//! ```text
//!   own lease? ─▶ the subnet before the restart? ─▶ a free one by chance
//!       └─ it does not fit the configuration: remove it
//! ```

use std::collections::BTreeSet;

use ipnet::IpNet;

use crate::daemon::registry::{Lease, Leases, Registry, RegistryError};
use crate::wire::{Attributes, NetworkConfig, SubnetRange, Subnets};
use base::random::Random;

/// Number of free subnets from which one is chosen by chance. Nodes that start at the same time would
/// all take the first one.
const CANDIDATES_MAX: usize = 100;
/// Number of attempts if other nodes are faster.
const ATTEMPTS_MAX: usize = 10;

/// This node.
#[derive(Debug, Clone, Copy)]
pub struct Node<'a> {
    /// Its lease document.
    pub attributes: &'a Attributes,
    /// Subnets before the last restart.
    pub previous: Option<Subnets>,
    /// Ids of other machines that use the same public address now.
    pub rivals: &'a BTreeSet<String>,
}

/// No subnet was assigned.
#[derive(Debug, thiserror::Error)]
pub enum AcquireError {
    #[error(transparent)]
    Registry(#[from] RegistryError),
    #[error("no subnet of {0} is free")]
    Full(IpNet),
    #[error("machine {machine_id} has the public address {address} too, and the subnet {subnets}")]
    SameAddress {
        /// Public address.
        address: String,
        /// Id of the other machine.
        machine_id: String,
        subnets: Subnets,
    },
    /// Other nodes were faster each time.
    #[error("other nodes took {ATTEMPTS_MAX} subnets first")]
    Busy,
}

/// Subnets with their lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acquired {
    pub subnets: Subnets,
    pub lease: Lease,
    /// Id of the machine that had the lease before, if it was another one.
    pub taken_from: Option<String>,
}

/// Next step towards a subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Write this lease again.
    Renew(Subnets),
    /// Remove this outdated lease, and decide again.
    Remove(Subnets),
    /// Create a lease.
    Create(Subnets),
}

/// Assigns subnets to this node.
pub async fn acquire(
    registry: &Registry,
    config: &NetworkConfig,
    node: Node<'_>,
    random: &Random,
) -> Result<Acquired, AcquireError> {
    for _ in 0..ATTEMPTS_MAX {
        let leases = registry.leases().await?;
        let (subnets, lease) = match next_step(config, &leases, node, random)? {
            Step::Remove(subnets) => {
                tracing::warn!(%subnets, "removing an outdated lease of this machine");
                registry.remove(&subnets, &leases[&subnets]).await?;
                continue;
            }
            Step::Renew(subnets) => {
                let renewed = registry.renew(&subnets, &leases[&subnets], node.attributes).await?;
                (subnets, renewed)
            }
            Step::Create(subnets) => (subnets, registry.create(&subnets, node.attributes).await?),
        };
        if let Some(lease) = lease {
            let before = leases.get(&subnets).and_then(|lease| lease.attributes.machine_id.clone());
            let taken_from = before.filter(|id| Some(id) != node.attributes.machine_id.as_ref());
            return Ok(Acquired { subnets, lease, taken_from });
        }
    }
    Err(AcquireError::Busy)
}

fn next_step(
    config: &NetworkConfig,
    leases: &Leases,
    node: Node<'_>,
    random: &Random,
) -> Result<Step, AcquireError> {
    let own = leases.iter().filter(|(subnets, lease)| is_own(subnets, &lease.attributes, node));
    let mut own: Vec<_> = own.collect();
    // A lease that only has the tunnel of this node comes last.
    own.sort_by_key(|(subnets, lease)| !is_by_address(subnets, &lease.attributes, node));
    let has_tunnel =
        |(_, lease): &&(_, &Lease)| has_own_tunnel(&lease.attributes, node) && lease.ttl.is_some();
    if let Some((twin, _)) = own.iter().skip(1).find(has_tunnel) {
        // Peers would send the packets for its hardware address to both addresses in turn.
        return Ok(Step::Remove(**twin));
    }
    let mut outdated = None;
    for (subnets, lease) in own {
        if let Some(id) =
            lease.attributes.machine_id.as_ref().filter(|id| node.rivals.contains(*id))
        {
            return Err(AcquireError::SameAddress {
                address: address_of(node.attributes),
                machine_id: id.clone(),
                subnets: *subnets,
            });
        }
        if config.allows(subnets) {
            return Ok(Step::Renew(*subnets));
        }
        // A reservation belongs to the administrator.
        if lease.ttl.is_some() {
            outdated = Some(*subnets);
        }
    }
    if let Some(subnets) = outdated {
        return Ok(Step::Remove(subnets));
    }
    let taken = || leases.keys().flat_map(Subnets::iter);
    let is_free = |subnets: &Subnets| !leases.keys().any(|taken| taken.overlaps(subnets));
    if let Some(previous) =
        node.previous.filter(|previous| config.allows(previous) && is_free(previous))
    {
        return Ok(Step::Create(previous));
    }
    let pick = |range: &SubnetRange| {
        let free: Vec<_> = range.free(taken()).take(CANDIDATES_MAX).collect();
        let at = usize::try_from(random.below(free.len() as u64)).unwrap_or_default();
        free.get(at).copied().ok_or(AcquireError::Full(range.network))
    };
    let mut chosen = Subnets { v4: None, v6: None };
    for range in config.ranges() {
        match pick(range)? {
            IpNet::V4(v4) => chosen.v4 = Some(v4),
            IpNet::V6(v6) => chosen.v6 = Some(v6),
        }
    }
    Ok(Step::Create(chosen))
}

/// Returns `true` for a lease of this node, or of another machine with the same address.
///
/// The machine id alone does not suffice, because copied disk images share theirs.
fn is_own(subnets: &Subnets, lease: &Attributes, node: Node<'_>) -> bool {
    is_by_address(subnets, lease, node) || has_own_tunnel(lease, node)
}

/// Returns `true` for a lease that this machine wrote with the hardware address that its tunnel has now.
fn has_own_tunnel(lease: &Attributes, node: Node<'_>) -> bool {
    let (me, mac) =
        (node.attributes, |of: &Attributes| of.backend_data.as_ref()?.get("VtepMAC").cloned());
    me.machine_id.is_some()
        && me.machine_id == lease.machine_id
        && mac(me).is_some()
        && mac(me) == mac(lease)
}

/// Returns `true` for a lease with the public address of this node, or with its id and its last subnet.
fn is_by_address(subnets: &Subnets, lease: &Attributes, node: Node<'_>) -> bool {
    let me = node.attributes;
    let same_machine = me.machine_id.is_some() && me.machine_id == lease.machine_id;
    has_same_address(me, lease) || (same_machine && node.previous == Some(*subnets))
}

/// Returns `true` for the lease of a machine with another id and another address.
pub(super) fn is_of_another_machine(me: &Attributes, lease: &Attributes) -> bool {
    lease.machine_id.is_some() && lease.machine_id != me.machine_id && !has_same_address(me, lease)
}

fn has_same_address(me: &Attributes, lease: &Attributes) -> bool {
    match me.public_ip {
        Some(_) => me.public_ip == lease.public_ip,
        None => me.public_ipv6.is_some() && me.public_ipv6 == lease.public_ipv6,
    }
}

fn address_of(attributes: &Attributes) -> String {
    let v4 = attributes.public_ip.map(|ip| ip.to_string());
    let v6 = || attributes.public_ipv6.map(|ip| ip.to_string());
    v4.or_else(v6).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use super::*;

    const CONFIG: &str =
        r#"{"Network":"10.42.0.0/16","SubnetMin":"10.42.8.0","SubnetMax":"10.42.9.0"}"#;

    struct Case {
        leases: Leases,
        previous: Option<Subnets>,
        rivals: BTreeSet<String>,
    }

    fn node(ip: &str, machine: &str) -> Attributes {
        Attributes {
            public_ip: Some(ip.parse().unwrap()),
            machine_id: Some(machine.to_owned()).filter(|id| !id.is_empty()),
            ..Attributes::default()
        }
    }

    fn tunnel() -> serde_json::Value {
        serde_json::json!({ "VtepMAC": "02:00:00:00:00:01" })
    }

    fn subnets(key: &str) -> Subnets {
        key.parse().unwrap()
    }

    impl Case {
        fn new(leases: &[(&str, &str, &str)]) -> Self {
            let lease = |ip: &str, machine: &str| Lease {
                attributes: node(ip, machine),
                ttl: Some(Duration::from_hours(1)),
                modified_index: 1,
            };
            let leases = leases.iter().map(|(key, ip, id)| (subnets(key), lease(ip, id))).collect();
            Self { leases, previous: None, rivals: BTreeSet::new() }
        }

        fn step(&self) -> Result<Step, AcquireError> {
            let attributes = Attributes { backend_data: Some(tunnel()), ..node("192.0.2.1", "me") };
            let node =
                Node { attributes: &attributes, previous: self.previous, rivals: &self.rivals };
            let config = NetworkConfig::parse(CONFIG).unwrap();
            next_step(&config, &self.leases, node, &Random::seeded(1))
        }

        fn check(&self, expected: Step) {
            assert_eq!(self.step().unwrap(), expected);
        }
    }

    #[test]
    fn own_lease_is_renewed() {
        for machine in ["me", ""] {
            let case = Case::new(&[("10.42.8.0-24", "192.0.2.1", machine)]);
            case.check(Step::Renew(subnets("10.42.8.0-24")));
        }
    }

    #[test]
    fn lease_survives_a_new_address_of_the_node() {
        let mut case = Case::new(&[("10.42.8.0-24", "192.0.2.7", "me")]);
        case.check(Step::Create(subnets("10.42.9.0-24")));
        case.previous = Some(subnets("10.42.8.0-24"));
        case.check(Step::Renew(subnets("10.42.8.0-24")));
    }

    #[test]
    fn no_second_lease_has_the_tunnel_of_the_node() {
        let former = ("10.42.8.0-24", "192.0.2.7", "me");
        for (leases, step) in [
            (&[former][..], Step::Renew(subnets(former.0))),
            (&[former, ("10.42.9.0-24", "192.0.2.1", "me")], Step::Remove(subnets(former.0))),
        ] {
            let mut case = Case::new(leases);
            case.leases
                .values_mut()
                .for_each(|lease| lease.attributes.backend_data = Some(tunnel()));
            case.check(step);
        }
    }

    #[test]
    fn outdated_lease_is_removed_but_no_reservation() {
        let mut case = Case::new(&[("10.42.77.0-24", "192.0.2.1", "")]);
        case.check(Step::Remove(subnets("10.42.77.0-24")));
        case.leases.values_mut().for_each(|lease| lease.ttl = None);
        assert_matches!(case.step(), Ok(Step::Create(_)));
    }

    #[test]
    fn subnet_before_the_restart_is_preferred() {
        for key in ["10.42.8.0-24", "10.42.9.0-24"] {
            let mut case = Case::new(&[]);
            case.previous = Some(subnets(key));
            case.check(Step::Create(subnets(key)));
        }
        let mut case = Case::new(&[("10.42.8.0-25", "192.0.2.2", "")]);
        case.previous = Some(subnets("10.42.8.0-24"));
        case.check(Step::Create(subnets("10.42.9.0-24")));
    }

    #[test]
    fn full_network_is_an_error() {
        let case = Case::new(&[("10.42.8.0-23", "192.0.2.2", "")]);
        assert_eq!(case.step().unwrap_err().to_string(), "no subnet of 10.42.0.0/16 is free");
    }

    #[test]
    fn lease_of_a_live_machine_with_the_same_address_is_kept() {
        let mut case = Case::new(&[("10.42.8.0-24", "192.0.2.1", "other")]);
        case.check(Step::Renew(subnets("10.42.8.0-24")));
        case.rivals.insert("other".to_owned());
        let expected =
            "machine other has the public address 192.0.2.1 too, and the subnet 10.42.8.0-24";
        assert_eq!(case.step().unwrap_err().to_string(), expected);
    }
}
