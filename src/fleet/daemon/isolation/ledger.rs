//! Gives this machine's isolated units their addresses, and decides when each may start. Pure.
//!
//! ```text
//!   declared ─ a bridge is free ─▶ wanted ─ write ─▶ written ─ the mirror shows that write ─▶ in the policy
//! ```
//! So a container starts only when its machine knows all that had claimed before it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use crate::daemon::isolation::policy::{Claim, Policy, Ranges, address_in};
use fleet_api::wire::ServiceOptions;
use fleet_api::wire::isolation::{CONTAINERS_MAX, Membership, PORTS_MAX};
use fleet_api::wire::service::{MachinePort, machine_ports};
use rpc::keys::Expect;
use rpc::mirror::Change;
use rpc::wire::firewall::Opening;
use rpc::wire::isolation::{ADDRESSES_MAX, Claims};

/// Needs of a loaded unit.
#[derive(Debug)]
struct Declared {
    membership: Membership,
    routed_port: Option<u16>,
    further_ports: BTreeSet<MachinePort>,
    published: BTreeSet<MachinePort>,
}

/// Claims with the index of their write.
type Versioned = (u64, Claims);

#[derive(Debug)]
pub struct Ledger {
    /// Id of this machine.
    machine: String,
    units: BTreeMap<String, Declared>,
    /// Claims of this machine by unit, also those that are not in the policy yet.
    wanted: BTreeMap<String, Claim>,
    /// Claims of all machines, as the mirror has them; `None` while it is behind.
    stored: Option<BTreeMap<String, Versioned>>,
    /// Last write of this machine; `None` if another one may follow it.
    written: Option<Versioned>,
    /// Addresses of this machine.
    pub addresses: BTreeSet<Ipv4Addr>,
    /// Addresses of the store's members and of flannel's leases. Their machines may have no claims yet, or no fleetd.
    pub members: BTreeSet<Ipv4Addr>,
    pub leased: BTreeSet<Ipv4Addr>,
    /// Cause of the last failed write.
    failure: Option<String>,
    policy: Policy,
}

impl Ledger {
    /// Goes on with the policy of an earlier daemon, whose containers still run.
    pub fn new(machine: &str, policy: Policy) -> Self {
        Self {
            machine: machine.to_owned(),
            units: BTreeMap::new(),
            wanted: policy.claims.clone(),
            stored: None,
            written: None,
            addresses: BTreeSet::new(),
            members: BTreeSet::new(),
            leased: BTreeSet::new(),
            failure: None,
            policy,
        }
    }

    pub const fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Takes in the openings of the firewall.
    pub fn set_openings(&mut self, open: Option<Vec<Opening>>) {
        self.policy.open = open;
    }

    /// Returns `true` if a unit waits for its claim.
    pub fn has_waiting(&self) -> bool {
        let waits = |(name, unit): (&String, &Declared)| {
            unit.membership.is_isolated() && !self.policy.claims.contains_key(name)
        };
        self.units.iter().any(waits)
    }

    /// Takes in a loaded unit.
    pub fn declare(&mut self, unit: &str, options: &ServiceOptions) {
        let (membership, published) = (options.membership.clone(), options.published.clone());
        let routed_port = options.port.filter(|_| options.is_routed());
        let further_ports =
            &options.balanced_ports() - &routed_port.into_iter().map(MachinePort::tcp).collect();
        let differs = |old: &Claim| {
            old.membership != membership
                || old.routed_port != routed_port
                || old.further_ports != further_ports
        };
        if self.wanted.get(unit).is_some_and(differs) {
            self.remove(unit);
        }

        self.units.insert(
            unit.to_owned(),
            Declared { membership, routed_port, further_ports, published },
        );
    }

    /// Ends the claim of a unit, whatever the store says.
    pub fn remove(&mut self, unit: &str) {
        self.units.remove(unit);
        self.wanted.remove(unit);
        self.policy.claims.remove(unit);
    }

    /// Ends the claims that an earlier daemon has left without a unit.
    pub fn remove_undeclared(&mut self) {
        self.wanted.retain(|unit, _| self.units.contains_key(unit));
        self.policy.claims.retain(|unit, _| self.units.contains_key(unit));
    }

    /// Gives the waiting units addresses. `is_vacant` is `true` for one that no container and no list has.
    pub fn assign(&mut self, ranges: Ranges, is_vacant: impl Fn(&Claim) -> bool) {
        // Another machine may have the former part by now.
        if self.policy.ranges.replace(ranges).is_some_and(|old| old.part != ranges.part) {
            self.wanted.clear();
            self.policy.claims.clear();
        }
        let Some(first) = ranges.part else { return };

        let mut taken: BTreeSet<_> = self.wanted.values().map(|claim| claim.address).collect();
        for (name, Declared { membership, routed_port, further_ports, .. }) in &self.units {
            if !membership.is_isolated() || self.wanted.contains_key(name) {
                continue;
            }
            let addresses = (1..=u8::MAX).step_by(2).map(|last| address_in(first, last));
            let free = addresses.filter(|address| !taken.contains(address)).map(|address| Claim {
                address,
                membership: membership.clone(),
                routed_port: *routed_port,
                further_ports: further_ports.clone(),
            });

            let Some(claim) = { free }.find(&is_vacant) else { break };
            taken.insert(claim.address);
            self.wanted.insert(name.clone(), claim);
        }
    }

    /// Applies a change of the mirror.
    pub fn follow(&mut self, change: Change) {
        let entry = |path: &str, index, text: &str| {
            let id = path.rsplit('/').next().unwrap_or_default().to_owned();
            (id, (index, serde_json::from_str(text).unwrap_or_default()))
        };

        match (change, &mut self.stored) {
            (Change::Listed(all), _) => {
                let all = all.entries.iter();
                self.stored =
                    Some(all.map(|(path, it)| entry(path, it.modified_index, &it.value)).collect());
                // The store may have been restored.
                self.written = None;
            }
            (Change::Changed { index, path, value, .. }, Some(stored)) => {
                let (id, claims) = entry(&path, index, value.as_deref().unwrap_or_default());
                if id == self.machine {
                    self.written.take_if(|(written, _)| *written < index);
                }
                match value {
                    Some(_) => stored.insert(id, claims),
                    None => stored.remove(&id),
                };
            }
            (Change::Changed { .. }, None) | (Change::Lost { .. }, _) => self.stored = None,
        }
    }

    /// Makes the next write happen without a change, which renews the key.
    pub fn renew(&mut self) {
        self.written = None;
    }

    /// Returns the write that is due, with its condition. By that, a delayed earlier write cannot follow it.
    pub fn next_write(&self) -> Option<(Claims, Expect)> {
        let stored = self.stored.as_ref()?.get(&self.machine).map(|(index, _)| *index);
        let mut networks = BTreeMap::<_, BTreeSet<_>>::new();
        for Claim { address, membership, .. } in self.wanted.values() {
            for name in &membership.networks {
                networks.entry(name.clone()).or_default().insert(address.octets()[3]);
            }
        }

        let ranges = self.policy.ranges?;
        let addresses = ranges.public.iter().chain(&self.addresses).take(ADDRESSES_MAX);
        let ports: BTreeSet<_> = self.units.values().flat_map(|unit| &unit.published).collect();
        let claims = Claims {
            part: ranges.part,
            networks,
            addresses: addresses.copied().collect(),
            ports: ports.into_iter().take(PORTS_MAX).map(ToString::to_string).collect(),
            marks_strangers: true,
        };

        match &self.written {
            Some((_, written)) if *written == claims => None,
            Some((index, _)) => Some((claims, Expect::Index(*index))),
            None => Some((claims, stored.map_or(Expect::Absent, Expect::Index))),
        }
    }

    /// Takes in the index of a write.
    pub fn wrote(&mut self, index: u64, claims: Claims) {
        (self.written, self.failure) = (Some((index, claims)), None);
    }

    /// Takes in a failed write. Unless it `is_refused`, the store may still apply it.
    pub fn failed(&mut self, why: String, is_refused: bool) {
        self.written.take_if(|_| !is_refused);
        self.failure = Some(why);
    }

    /// Updates the policy. It keeps its view of the other machines until the mirror shows this one's last write: after
    /// a restore of the store, that is when one of each two machines knows the truth again.
    pub fn settle(&mut self) {
        let current = self.stored.as_ref().zip(self.written.as_ref());
        if let Some((stored, (_, own))) =
            current.filter(|(stored, written)| stored.get(&self.machine) == Some(written))
        {
            let written = self.wanted.iter().filter(|(_, claim)| has(own, claim));
            self.policy.claims = written.map(|(unit, it)| (unit.clone(), it.clone())).collect();
            self.policy.peers = self.peers(stored, own);
            self.policy.machines = self.machines(stored);
            self.policy.marking = marking(stored, own);
        }

        self.policy.obstacle = match (&self.policy.ranges, &self.failure) {
            _ if !self.has_waiting() => String::new(),
            (None, _) => "flanneld routes no isolated range; `flannel status` may say why".into(),
            (Some(Ranges { part: None, isolated, .. }), _) => {
                format!("the isolated range {isolated} has no addresses for this machine")
            }
            _ if self.stored.is_none() => "the store is unavailable".into(),
            (_, Some(why)) => format!("its address cannot be claimed: {why}"),
            _ if self.wanted.len() == self.policy.claims.len() => {
                format!("all {CONTAINERS_MAX} isolated addresses of this machine are in use")
            }
            _ => "its address is being claimed".into(),
        };
    }

    fn peers(
        &self,
        stored: &BTreeMap<String, Versioned>,
        own: &Claims,
    ) -> BTreeMap<String, BTreeSet<Ipv4Addr>> {
        // The key of a lost machine stays for days, and its part may have gone to another one.
        let mut holders = BTreeMap::<Ipv4Addr, &Versioned>::new();
        for entry @ (index, claims) in stored.values() {
            let Some(first) = claims.part.filter(|first| Some(*first) != own.part) else {
                continue;
            };
            if holders.get(&first).is_none_or(|(other, _)| other < index) {
                holders.insert(first, entry);
            }
        }

        let is_routed =
            |first: &Ipv4Addr| self.policy.ranges.is_some_and(|it| it.isolated.contains(first));
        let mut peers = BTreeMap::<_, BTreeSet<_>>::new();
        for (first, (_, claims)) in holders.into_iter().filter(|(first, _)| is_routed(first)) {
            for (name, all) in claims.networks.iter().filter(|it| own.networks.contains_key(it.0)) {
                let addresses = all.iter().map(|last| address_in(first, *last));
                peers.entry(name.clone()).or_default().extend(addresses);
            }
        }
        peers
    }

    fn machines(
        &self,
        stored: &BTreeMap<String, Versioned>,
    ) -> BTreeMap<Ipv4Addr, BTreeSet<MachinePort>> {
        let mut machines: BTreeMap<_, _> =
            self.members.union(&self.leased).map(|address| (*address, BTreeSet::new())).collect();
        for (_, Claims { addresses, ports, .. }) in stored.values() {
            let ports = ports.iter().filter_map(|text| machine_ports(text)).flatten();
            let ports: Vec<_> = ports.take(PORTS_MAX).collect();
            for address in addresses.iter().take(ADDRESSES_MAX) {
                machines.entry(*address).or_default().extend(&ports);
            }
        }

        // A container must not pass for a machine.
        machines.retain(|address, _| {
            self.policy.ranges.is_none_or(|it| !it.isolated.contains(address))
        });
        machines
    }
}

/// Returns [`Policy::marking`]. The key of a lost machine stays for days, so the latest claim of an address counts.
fn marking(stored: &BTreeMap<String, Versioned>, own: &Claims) -> BTreeMap<Ipv4Addr, Ipv4Addr> {
    let mut all: Vec<_> = stored.values().collect();
    all.sort_by_key(|(index, _)| *index);

    let mut parts = BTreeMap::new();
    for (_, claims) in all {
        let part = claims.part.filter(|_| claims.marks_strangers);
        let addresses = claims.addresses.difference(&own.addresses).take(ADDRESSES_MAX);
        parts.extend(addresses.map(|address| (*address, part)));
    }
    parts.into_iter().filter_map(|(address, part)| Some((address, part?))).collect()
}

/// Returns `true` if some claims give an address just the networks of a claim.
fn has(claims: &Claims, Claim { address, membership, .. }: &Claim) -> bool {
    let last = address.octets()[3];
    let networks = claims.networks.iter().filter(|(_, all)| all.contains(&last));
    claims.part == Some(address_in(*address, 0))
        && networks.map(|(name, _)| name).eq(&membership.networks)
}
