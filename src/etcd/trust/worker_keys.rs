//! The v2 keys that a worker writes about itself, and the values that they may have. Pure.
//!
//! Other machines act on these values, so a worker must not speak for another one in them. The shared types are
//! destructured, so that a new field does not compile until it has a rule here.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::trust::rights::{Denied, KeyWrite, Rights, Stored, Verdict, below, require};
use rpc::wire::backups::{ANSWERS, ORDERS};
use rpc::wire::isolation::CLAIMS;
use rpc::wire::machines::{DISABLE_ENGINE, DRAIN, MOVE_FAILED};
use rpc::wire::prefixes::{FLEET, NETWORK, REBOOT_LOCK, SERVICES};
use rpc::wire::report::Report;
use rpc::wire::semaphore::Semaphore;
use rpc::wire::services::Entry;
use rpc::wire::trust::{
    CLIENTS, Client, Listing, NODE_REQUESTS, NodeRequest, REPORTS, WORKER_VALUE_BYTES_MAX,
};
use store::{Expect, Put};

pub(super) const OTHER_FORMAT: Denied = Denied::Value("the value has another format");
const NOT_OWN: Denied = Denied::Value("the value names another machine");
pub(super) const OTHER_ADDRESS: Denied = Denied::Value(
    "the address is neither the one that the machine connects from, nor one that it has joined with",
);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Machine {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "PublicIP", default)]
    address: String,
    #[serde(default)]
    capabilities: Option<BTreeMap<String, bool>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct State {
    machine_state: Machine,
}

pub(super) fn parsed<T: DeserializeOwned>(put: &Put) -> Result<T, Denied> {
    // serde takes a struct from a list too, in which a revocation would not find the machine.
    let is_object = serde_json::from_str(&put.value).is_ok_and(|value: Value| value.is_object());
    let value = serde_json::from_str(&put.value).ok().filter(|_| is_object);
    value.ok_or(OTHER_FORMAT)
}

/// Parses an object that has just the fields that `T` itself writes. Another one may mean something to its readers.
pub(super) fn parsed_strictly<T: Serialize + DeserializeOwned>(text: &str) -> Option<T> {
    let given: Map<String, Value> = serde_json::from_str(text).ok()?;
    let value: T = serde_json::from_str(text).ok()?;
    let Ok(Value::Object(own)) = serde_json::to_value(&value) else { return None };

    let all_are_known = given.keys().all(|name| own.contains_key(name));
    let none_is_missing =
        own.iter().all(|(name, value)| value.is_null() || given.contains_key(name));
    (all_are_known && none_is_missing).then_some(value)
}

/// Checks that a write happens only if the key is still as it was checked.
pub(super) fn is_pinned(expect: &Expect, old: Option<&Stored>) -> Verdict {
    match expect {
        Expect::Absent => require(old.is_none(), Denied::Conflict),
        Expect::Equal(compare) if compare.index != 0 => {
            require(old.is_some_and(|old| old.index == compare.index), Denied::Conflict)
        }
        Expect::Anything | Expect::Present | Expect::Equal(_) => {
            Err(Denied::Value("the write needs `prevIndex` or `prevExist=false`"))
        }
    }
}

impl Rights<'_> {
    pub(super) fn write_as_worker(&self, path: &str, write: KeyWrite<'_>) -> Verdict {
        if let KeyWrite::Put(put) = write {
            require(
                put.value.len() <= WORKER_VALUE_BYTES_MAX,
                Denied::Value("the value has more than 16 KiB"),
            )?;
        }
        let parts = |folder| below(path, folder).map(|rest| rest.split('/').collect::<Vec<_>>());
        if let Some(parts) = parts(FLEET) {
            self.write_fleet(path, &parts, write)
        } else if let Some(parts) = parts(REBOOT_LOCK) {
            self.write_lock(path, &parts, write)
        } else if let Some(["subnets", name]) = parts(NETWORK).as_deref() {
            self.write_subnet(path, name, write)
        } else if let (Some([id, stack]), KeyWrite::Put(_)) = (parts(ANSWERS).as_deref(), write) {
            require(*id == self.id(), Denied::Role)?;
            require(self.stored(&format!("{ORDERS}/{id}/{stack}")).is_some(), Denied::NotGranted)
        } else if let Some([_, _]) = parts(SERVICES).as_deref() {
            self.write_entry(path, write)
        } else if let (true, KeyWrite::Put(put)) = (below(path, REPORTS) == Some(self.id()), write)
        {
            require(!parsed::<Report>(put)?.has_secret, Denied::Value("a worker has no secret"))
        } else if let (true, KeyWrite::Put(put)) =
            (below(path, NODE_REQUESTS) == Some(self.id()), write)
        {
            let NodeRequest { address, public_key, .. } = parsed(put)?;
            require(public_key == self.holder.public_key, NOT_OWN)?;
            require(self.has_address(address.into()), OTHER_ADDRESS)
        } else {
            Err(Denied::Role)
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.holder.name
    }

    pub(super) fn has_address(&self, address: IpAddr) -> bool {
        let joined = || self.document::<Client>(&format!("{CLIENTS}/{}", self.id())).addresses;
        self.holder.from == Some(address) || joined().contains(&address)
    }

    fn has_host(&self, host: &str) -> Verdict {
        require(host.parse().is_ok_and(|address| self.has_address(address)), OTHER_ADDRESS)
    }

    fn write_fleet(&self, path: &str, parts: &[&str], write: KeyWrite<'_>) -> Verdict {
        let own = self.id();
        let is_own_state = |text: &str| {
            serde_json::from_str(text).is_ok_and(|state: State| state.machine_state.id == own)
        };
        match (parts, write) {
            (["machines", id, "object"], KeyWrite::Put(put)) if *id == own => self.register(put),
            (
                ["machines", id, "object"] | ["rooms", id] | ["states", _, id],
                KeyWrite::Delete(_),
            )
            | (["rooms", id], KeyWrite::Put(_)) => require(*id == own, Denied::Role),
            (["machines", id, "metadata", key], _) => {
                require(*id == own && [DRAIN, MOVE_FAILED].contains(key), Denied::Role)
            }
            // Without `recursive`, only an empty directory goes.
            (["states", _], KeyWrite::Delete(_)) => Ok(()),
            (["states", unit, id], _) if *id == own => {
                self.write_of_unit(path, unit, write, is_own_state)
            }
            (["state", unit], _) => self.write_of_unit(path, unit, write, is_own_state),
            (["job", unit, "job-state"], _) => {
                self.write_of_unit(path, unit, write, |text| text == own)
            }
            ([CLAIMS, id], _) if *id == own => self.write_claims(path, write),
            (["_fences", unit], _) => self.write_fence(path, unit, write),
            _ => Err(Denied::Role),
        }
    }

    /// Checks a write of a fenced unit's lease. A machine keeps its own one while the unit stops, without a grant.
    fn write_fence(&self, path: &str, unit: &str, write: KeyWrite<'_>) -> Verdict {
        let old = self.stored(path);
        let had_it = old.as_ref().map(|old| *old.value == *self.id());
        let KeyWrite::Put(put) = write else {
            return require(had_it != Some(false), Denied::Conflict);
        };
        is_pinned(&put.expect, old.as_ref())?;
        require(!put.refresh && put.ttl.is_none() && put.value == self.id(), NOT_OWN)?;
        require(had_it == Some(true) || self.grant().units.contains(unit), Denied::NotGranted)
    }

    fn register(&self, put: &Put) -> Verdict {
        require(put.ttl.is_some(), Denied::Value("the key needs a TTL"))?;
        if put.refresh {
            return Ok(());
        }
        let Machine { id, address, capabilities } = parsed(put)?;
        require(id == self.id(), NOT_OWN)?;
        let follows = capabilities.is_some_and(|all| all.get(DISABLE_ENGINE) == Some(&true));
        require(follows, Denied::Value("a worker needs fleet's `disable_engine`"))?;
        if address.is_empty() { Ok(()) } else { self.has_host(&address) }
    }

    /// Checks a write of a unit's state. A machine keeps its own one while the unit stops, without a grant.
    fn write_of_unit(
        &self,
        path: &str,
        unit: &str,
        write: KeyWrite<'_>,
        is_own: impl Fn(&str) -> bool,
    ) -> Verdict {
        let had_it = self.stored(path).map(|old| is_own(&old.value));
        let KeyWrite::Put(put) = write else {
            return require(had_it != Some(false), Denied::Conflict);
        };
        require(put.ttl.is_some(), Denied::Value("the key needs a TTL"))?;
        require(put.refresh || is_own(&put.value), NOT_OWN)?;
        require(had_it == Some(true) || self.grant().units.contains(unit), Denied::NotGranted)
    }

    fn write_entry(&self, path: &str, write: KeyWrite<'_>) -> Verdict {
        let KeyWrite::Put(put) = write else {
            let is_own = |old: Stored| {
                old.parsed().is_some_and(|entry: Entry| {
                    entry.machine == self.id() && !entry.registry.is_empty()
                })
            };
            return require(self.stored(path).is_none_or(is_own), Denied::Conflict);
        };
        let Entry { host, port, route, frontend, unit, machine, registry } =
            parsed_strictly(&put.value).ok_or(OTHER_FORMAT)?;
        require(machine == self.id() && registry == FLEET, NOT_OWN)?;
        let is_own = |address| self.has_address(address) || self.has_container(address);
        require(host.parse().is_ok_and(is_own), OTHER_ADDRESS)?;
        require(
            self.grant().listings.get(path) == Some(&Listing { unit, port, route, frontend }),
            Denied::NotGranted,
        )
    }

    fn write_lock(&self, path: &str, parts: &[&str], write: KeyWrite<'_>) -> Verdict {
        let parts = if let ["groups", _, rest @ ..] = parts { rest } else { parts };
        match (parts, write) {
            (["holders", id], _) => require(*id == self.id(), Denied::Role),
            (["clock"], KeyWrite::Put(put)) => {
                require(put.ttl.is_some(), Denied::Value("the key needs a TTL"))
            }
            (["semaphore"], KeyWrite::Put(put)) if put.ttl.is_none() => {
                let old = self.stored(path);
                is_pinned(&put.expect, old.as_ref())?;
                let before = match old {
                    None => Semaphore::new(),
                    Some(old) => parsed_strictly(&old.value).ok_or(Denied::Role)?,
                };
                let after = parsed_strictly(&put.value).ok_or(OTHER_FORMAT)?;
                let is_own = changes_only(self.id(), &before, &after);
                require(is_own, Denied::Value("a worker takes and frees only its own slot"))
            }
            _ => Err(Denied::Role),
        }
    }
}

/// Returns `true` if two semaphores differ at most in the slot of one machine, which has taken a free one.
fn changes_only(id: &str, before: &Semaphore, after: &Semaphore) -> bool {
    let split = |Semaphore { holders, available: _, max: _ }: &Semaphore| {
        let (own, mut others): (Vec<_>, Vec<_>) =
            holders.iter().flatten().cloned().partition(|holder| holder == id);
        others.sort();
        (own.len(), others)
    };
    let ((had, others), (has, remaining)) = (split(before), split(after));
    let free = match (had, has) {
        (0, 1) if before.available > 0 => before.available - 1,
        (1, 0) => before.available.saturating_add(1),
        _ if had == has => before.available,
        _ => return false,
    };
    (before.max, free, others) == (after.max, after.available, remaining)
}
