//! State of a cluster as clients see it: members, machines and units, and waits for an expected
//! state.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::Ipv4Addr;
use std::time::Duration;

use crate::error::{LabError, chain};
use crate::fleet::{self, FleetMachine, UnitState};
use crate::local::LocalLayout;
use crate::net::Net;
use crate::store::{Member, Store};
use crate::tls::Credentials;
use crate::wait;

/// Address of a cluster.
#[derive(Debug, Clone, Copy)]
pub enum ClusterView<'a> {
    /// Machines on a lab's network.
    Lab(&'a Net, Option<&'a Credentials>),
    /// Nodes inside one process on this host.
    Local(&'a LocalLayout),
}

/// State of a cluster.
#[derive(Debug, Clone)]
pub struct ClusterStatus {
    /// Members of the store.
    pub members: Vec<Member>,
    /// Leader of the store.
    pub leader: Member,
    /// Machines registered in fleet, by id.
    pub machines: BTreeMap<String, FleetMachine>,
    /// Unit states that the machines reported.
    pub states: Vec<UnitState>,
}

impl<'a> ClusterView<'a> {
    /// Address of the node with this number.
    #[must_use]
    pub fn address(self, number: u8) -> Ipv4Addr {
        match self {
            Self::Lab(..) => Net::address(number),
            Self::Local(layout) => layout.address(number),
        }
    }

    /// Client of the store that uses the node with this number.
    #[must_use]
    pub fn store(self, number: u8) -> Store<'a> {
        match self {
            Self::Lab(net, credentials) => Store::at(net, Net::address(number)).with(credentials),
            Self::Local(layout) => layout.store(number),
        }
    }

    /// Returns the whole state, read from the first of these nodes that has a quorum.
    pub fn status(self, numbers: &[u8]) -> Result<ClusterStatus, LabError> {
        let healthy = |number: &u8| self.store(*number).healthy().unwrap_or(false);
        let through = numbers.iter().copied().find(healthy).ok_or_else(|| {
            let text = "no node serves the store; `cargo xtask logs node1` may say why";
            LabError::Missing(text.to_owned())
        })?;
        let store = self.store(through);
        Ok(ClusterStatus {
            members: store.members()?,
            leader: store.leader()?,
            machines: fleet::machines(&store)?,
            states: fleet::states(&store)?,
        })
    }

    /// Returns the leader if all of these members name the same one.
    pub fn leader(self, members: &[u8]) -> Result<u8, String> {
        let leader_of = |number: &u8| self.store(*number).leader().map_err(|error| chain(&error));
        let mut named = Vec::new();
        for number in members {
            let leader = leader_of(number)?;
            let found = members.iter().find(|&&other| leader.is_at(self.address(other)));
            named.push(*found.ok_or_else(|| format!("node{number} names {}", leader.name))?);
        }
        named.dedup();
        match named[..] {
            [leader] => Ok(leader),
            _ => Err(format!("members name different leaders: {named:?}")),
        }
    }

    /// Waits until all of these members have a quorum and name the same leader.
    pub fn store_ready(self, members: &[u8], limit: Duration) -> Result<u8, LabError> {
        let leader = wait::until("the store to be healthy", limit, || {
            for &number in members {
                let healthy = self.store(number).healthy().map_err(|error| chain(&error))?;
                if !healthy {
                    return Err(format!("node{number} has no quorum"));
                }
            }
            self.leader(members)
        })?;
        Ok(leader)
    }

    /// Waits until exactly these machines are registered in fleet, and returns their ids by number.
    pub fn fleet_ready(
        self,
        through: u8,
        numbers: &[u8],
        limit: Duration,
    ) -> Result<BTreeMap<u8, String>, LabError> {
        let wanted: BTreeMap<Ipv4Addr, u8> =
            numbers.iter().map(|&number| (self.address(number), number)).collect();
        let ids = wait::until("fleet to know its machines", limit, || {
            let machines = fleet::machines(&self.store(through)).map_err(|error| chain(&error))?;
            let by_address = |machine: &FleetMachine| {
                let address = machine.public_ip.parse().ok()?;
                Some((*wanted.get(&address)?, machine.id.clone()))
            };
            let found: BTreeMap<u8, String> = machines.values().filter_map(by_address).collect();
            let all = found.len() == wanted.len() && machines.len() == wanted.len();
            if all {
                Ok(found)
            } else {
                Err(summary("machines", machines.values().map(|m| &m.public_ip)))
            }
        })?;
        Ok(ids)
    }

    /// Waits until `look` accepts the unit states that the machines reported.
    pub fn states_until<T>(
        self,
        through: u8,
        what: &str,
        limit: Duration,
        look: impl Fn(&[UnitState]) -> Option<T>,
    ) -> Result<T, LabError> {
        let found = wait::until(what, limit, || {
            let states = fleet::states(&self.store(through)).map_err(|error| chain(&error))?;
            look(&states).ok_or_else(|| {
                let short = |state: &UnitState| {
                    let machine = state.machine.get(..8).unwrap_or(&state.machine);
                    format!("{}:{machine}:{}", state.unit, state.sub)
                };
                summary("states", states.iter().map(short))
            })
        })?;
        Ok(found)
    }
}

fn summary(what: &str, items: impl Iterator<Item = impl Display>) -> String {
    let items: Vec<_> = items.map(|item| item.to_string()).collect();
    format!("{} {what}: {}", items.len(), items.join(", "))
}
