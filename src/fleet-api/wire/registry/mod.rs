//! fleet's registry in the store: keys below one prefix, and their values.
//!
//! ```text
//!  job/<unit>/object        name and hash          unit/<hash>            text of the unit
//!  job/<unit>/target        id of a machine        state/<unit>           legacy: last state
//!  job/<unit>/target-state  target state           states/<unit>/<id>     state per machine
//!  job/<unit>/job-state     launched heartbeat     machines/<id>/object   presence
//!  lease/engine-leader      leader of the engines  machines/<id>/metadata/<key>
//!  engine/version           highest seen
//! ```
//! These keys and values are compatible with fleet 1.0.0, so both can run in one cluster. It ignores CoreBox's own:
//!
//! ```text
//!  job/<unit>/service         a deployed service   moves/<unit>     requested machine
//!  job/<unit>/version-<hash>  text of a version    transits/<unit>  move under way
//!  job/<unit>/image-<essence> image of a version    locks/<key>      transfer or deploy under way
//!  rooms/<id>                 memory, CPUs, conditions, vitals and copies of a machine, while it is registered
//!  witnesses/<id>             machines that do not answer this one, while there are any
//!  machines/<id>/absent       mark of a machine that has vanished and left metadata
//!  data/<key>                 machine that has the files of a `Data=`
//!  newest/<key>               mark of their newest copy
//!  stacks/<name>              releases of a stack; `_stacks/<name>/…` has their units
//!  _feeds/<id>                units of one machine, in a large cluster
//!  _grants/<id>               units of a worker, by which the store knows its rights
//!  _routes/<service>          route of a deployed service, for load balancers
//!  _isolation/<id>            addresses of a machine's isolated containers, by network
//!  _names/<name>              service that has this among its `Names=`
//!  _events/<slot>, _facts/…   the last events, and what they have told
//! ```

mod keys;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Deserializer, Serialize};

use crate::wire::copies::{Copies, Permit};
use crate::wire::service_api::Condition;
use crate::wire::service_record::digits;
use crate::wire::unit_file::UnitHash;
use crate::wire::vitals::Vitals;
use base::board::Board;
use base::host::conditions::Conditions;
pub use keys::{Key, RegistryPaths};
pub use rpc::wire::machines::{DISABLE_ENGINE, DRAIN, MOVE_FAILED};

/// Prefix of the drain reason for a reboot. The boot id follows, so that the next boot ends it.
pub const DRAIN_FOR_RESTART: &str = "restart-";

/// Version of the engine schema that this program uses.
pub const ENGINE_VERSION: u64 = 1;

/// Target state or current state of a unit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    /// In the registry, but on no machine.
    #[default]
    Inactive,
    /// Loaded on a machine, but not started by fleet.
    Loaded,
    /// Loaded on a machine and started.
    Launched,
}

impl JobState {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Inactive => "inactive",
            Self::Loaded => "loaded",
            Self::Launched => "launched",
        }
    }

    /// Parses the name of a state.
    pub fn parse(word: &str) -> Option<Self> {
        [Self::Inactive, Self::Loaded, Self::Launched]
            .into_iter()
            .find(|state| state.as_str() == word)
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Value of `job/<unit>/object`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct JobObject {
    pub name: String,
    /// Hash of the unit file, as an array of 20 numbers.
    pub unit_hash: UnitHash,
}

/// Value of `unit/<hash>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct UnitObject {
    /// Canonical text of the unit file.
    pub raw: String,
}

/// Value of `machines/<id>/object`, also part of a [`StateObject`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MachineObject {
    /// Id of the machine: 32 hexadecimal digits.
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "PublicIP")]
    pub public_ip: String,
    /// Metadata from the machine's configuration.
    #[serde(deserialize_with = "null_is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// Capabilities of the daemon: `GRPC`, `DISABLE_ENGINE`.
    #[serde(deserialize_with = "null_is_empty")]
    pub capabilities: BTreeMap<String, bool>,
    /// Version of the daemon.
    pub version: String,
    /// What the machine has, from its key `rooms/<id>`. `None` if its daemon knows no `[X-Service]`.
    #[serde(skip)]
    pub room: Option<Resources>,
    /// Dangers to the machine, from the same key.
    #[serde(skip)]
    pub conditions: Conditions,
    /// Features of its daemon, from the same key.
    #[serde(skip)]
    pub features: Features,
    /// Keys of the metadata that come from the registry, and not from the machine itself.
    #[serde(skip)]
    pub assigned: BTreeSet<String>,
}

/// Features of a daemon that older ones lack.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a key of the format")]
pub struct Features {
    /// `true` if it knows `Secret=`, and as the leader writes grants.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub secrets: bool,
    /// `true` if its machine has joined by a token, and needs a grant.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub worker: bool,
    /// `true` if it knows `Data=`, `Container=` and the other keys that Compose files need.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stacks: bool,
    /// `true` if it knows `Fence=`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub fences: bool,
    /// `true` if as the leader it keeps the records of the newest copies.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub generations: bool,
    /// `true` if it knows `Peers=`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub peers: bool,
    /// `true` if it knows `Schedule=`, and as the leader removes one-off commands that have ended.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub runs: bool,
    /// `true` if its machine answers calls and pulls the cluster's own images, and as the leader it grants those.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub calls: bool,
    /// `true` if its machine can isolate containers, and as the leader it grants their networks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub networks: bool,
    /// `true` if its config asks for the isolation of new stacks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub isolates_stacks: bool,
    /// `true` if it and its balancer know `HTTPS=`, further routes, and the other keys for sites that 0.3.0 lacks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sites: bool,
    /// `true` if as the leader it carries out the releases of stacks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub releases: bool,
    /// `true` if its machine keeps a history, and serves that, its access log and the copy of its logs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub history: bool,
    /// `true` if as the leader it keeps each unit on the CPUs that its image is for.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub boards: bool,
    /// CPU of its machine. Unlike the metadata, no setting changes it.
    #[serde(skip_serializing_if = "Board::is_default")]
    pub arch: Board,
}

/// Value of `rooms/<id>`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RoomObject {
    /// Memory and CPUs.
    #[serde(flatten)]
    pub room: Resources,
    /// Dangers to the machine. Older daemons neither write nor read them.
    #[serde(default, skip_serializing_if = "Conditions::is_healthy")]
    pub conditions: Conditions,
    #[serde(flatten)]
    pub features: Features,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vitals: Option<Vitals>,
    /// `None` if the machine does not look at its data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<Copies>,
}

/// Memory and CPUs, of a machine or for a unit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Resources {
    /// Memory in bytes.
    pub memory: u64,
    /// Thousandths of a CPU.
    #[serde(rename = "MilliCPUs")]
    pub milli_cpus: u64,
}

impl MachineObject {
    /// Returns the reason for which the units of this machine move away. `None` if they stay.
    pub fn drain_reason(&self) -> Option<&str> {
        self.metadata.get(DRAIN).map(String::as_str).filter(|reason| !reason.is_empty())
    }

    /// Returns `false` if the engine of this machine is off.
    pub fn may_lead(&self) -> bool {
        self.capabilities.get(DISABLE_ENGINE) != Some(&true)
    }

    /// Returns `true` if the units of this machine move away.
    pub fn is_drained(&self) -> bool {
        self.drain_reason().is_some()
    }

    /// Returns `true` if a disk of this machine is nearly full.
    pub fn is_full(&self) -> bool {
        !self.conditions.full_disks.is_empty()
    }

    /// Merges dynamic metadata into the machine's own. An empty value removes a key.
    #[must_use]
    pub fn with_metadata(mut self, dynamic: &BTreeMap<String, String>) -> Self {
        for (key, value) in dynamic {
            if value.is_empty() {
                self.metadata.remove(key);
            } else {
                self.metadata.insert(key.clone(), value.clone());
            }
        }
        self
    }
}

/// Value of `state/<unit>` and `states/<unit>/<machine>`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StateObject {
    pub load_state: String,
    pub active_state: String,
    pub sub_state: String,
    /// The machine. Only its id is used.
    #[serde(deserialize_with = "null_is_default")]
    pub machine_state: MachineObject,
    /// Hash of the unit file on that machine: 40 hexadecimal digits.
    pub unit_hash: String,
    /// Why the unit does not run. fleet 1.0 does not write it, and ignores it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// `true` if the unit was started, and has ended with success.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_ended: bool,
    /// Health of a launched unit with `[X-Service]`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Box<HealthReport>>,
    /// Answer of a job that prepares a deploy.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub output: String,
}

/// Health of a unit on its machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HealthReport {
    pub condition: Condition,
    /// Last failure, also if it is over; empty if there was none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub last_failure: String,
    /// `true` if restarts have not helped, so that the unit should try another machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wants_to_move: bool,
    /// `true` if it has lost its health several times lately, even if it is healthy now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_failing: bool,
    /// `true` if it is still starting, but has clients already, since its version is proven.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub serves_early: bool,
    #[serde(flatten)]
    pub starts: Starts,
}

/// Starts of an instance on its machine. A daemon of 0.3.0 reports none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Starts {
    /// Unix time of the last one; `None` while it does not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_at: Option<u64>,
    /// Number of those after the first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restarts: Option<u32>,
}

/// Value of `transits/<unit>`: a move that the engine has begun.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Transit {
    /// Machine that the unit leaves.
    pub from: String,
    /// Machine that it should get.
    pub to: String,
    /// `true` if it worked before, and returns unless it works there too.
    pub must_work: bool,
}

/// Value of `_feeds/<id>`: all that one machine needs of the registry, except the texts of its units.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Feed {
    /// Units that the machine should have.
    pub units: BTreeMap<String, FedUnit>,
    /// Units that it should leave as they are.
    pub incomplete: BTreeSet<String>,
    /// Other units of which the registry has a state from it.
    pub leftovers: BTreeSet<String>,
    /// `true` if it should follow the whole registry, so that it can lead.
    pub is_engine: bool,
    /// Its dynamic metadata.
    pub metadata: BTreeMap<String, String>,
    /// Conditions for its data, by name. An older leader gives none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub permits: BTreeMap<String, Permit>,
}

/// Unit in a [`Feed`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FedUnit {
    #[serde(with = "digits")]
    pub hash: UnitHash,
    /// `true` if it should run.
    pub launched: bool,
    /// `true` if clients should not find it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub hidden: bool,
    /// `true` if its version has been healthy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub proven: bool,
    /// Image of its version, with a digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
}

/// Promise of a leader to keep the feeds of all machines.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Feeding {
    /// Machines that follow the whole registry, so that they can lead.
    pub engines: Vec<String>,
    /// Number of states in the cluster, rounded up to thousands.
    pub states: usize,
}

/// Value of `lease/engine-leader`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseObject {
    /// Id of the machine with the leading engine.
    #[serde(rename = "MachineID")]
    pub machine_id: String,
    /// Engine schema version of that machine.
    #[serde(rename = "Version", default)]
    pub version: u64,
    /// Promise of the leader. It ends with the lease, since no other engine repeats it unchecked.
    #[serde(rename = "Feeding", default, skip_serializing_if = "Option::is_none")]
    pub feeding: Option<Feeding>,
    /// `true` if the registry has so many units that a client should ask a daemon, and not read them all.
    #[serde(rename = "Large", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_large: bool,
}

impl LeaseObject {
    /// Parses a lease. A value that is not JSON is the machine id of an engine with version 0.
    pub fn parse(value: &str) -> Self {
        serde_json::from_str(value).unwrap_or_else(|_| Self {
            machine_id: value.to_owned(),
            version: 0,
            feeding: None,
            is_large: false,
        })
    }
}

/// Reads `null` as an empty map, because Go writes it so.
fn null_is_empty<'de, D, V>(input: D) -> Result<BTreeMap<String, V>, D::Error>
where
    D: Deserializer<'de>,
    V: Deserialize<'de>,
{
    Ok(Option::deserialize(input)?.unwrap_or_default())
}

/// Reads `null` as a machine without values, because Go writes it so.
fn null_is_default<'de, D: Deserializer<'de>>(input: D) -> Result<MachineObject, D::Error> {
    Ok(Option::deserialize(input)?.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn json(value: &impl Serialize) -> String {
        serde_json::to_string(value).unwrap()
    }

    #[test]
    fn values_match_fleets_json() {
        let hash = UnitHash([7; 20]);
        let job = JobObject { name: "a.service".into(), unit_hash: hash };
        let sevens = ["7"; 20].join(",");
        assert_eq!(json(&job), format!(r#"{{"Name":"a.service","UnitHash":[{sevens}]}}"#));
        assert_eq!(json(&UnitObject { raw: "[A]\n".into() }), r#"{"Raw":"[A]\n"}"#);
        let lease =
            LeaseObject { machine_id: "m1".into(), version: 1, feeding: None, is_large: false };
        assert_eq!(json(&lease), r#"{"MachineID":"m1","Version":1}"#);
        let machine = MachineObject { id: "m1".into(), ..MachineObject::default() };
        let written = r#"{"ID":"m1","PublicIP":"","Metadata":{},"Capabilities":{},"Version":""}"#;
        assert_eq!(json(&machine), written);
        let state = StateObject { machine_state: machine, ..StateObject::default() };
        let empty = r#""loadState":"","activeState":"","subState":"""#;
        assert_eq!(json(&state), format!(r#"{{{empty},"machineState":{written},"unitHash":""}}"#));
    }

    #[test]
    fn missing_and_null_fields_are_read() {
        let machine: MachineObject =
            serde_json::from_str(r#"{"ID":"m1","Metadata":null,"Capabilities":null}"#).unwrap();
        assert_eq!(machine.id, "m1");
        let state: StateObject = serde_json::from_str(r#"{"machineState":null}"#).unwrap();
        assert_eq!(state, StateObject::default());
    }

    #[test]
    fn plain_lease_belongs_to_an_old_engine() {
        assert_eq!(
            LeaseObject::parse("m1"),
            LeaseObject { machine_id: "m1".into(), version: 0, feeding: None, is_large: false }
        );
    }

    #[test]
    fn dynamic_metadata_overrides_and_removes() {
        let map = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
        };
        let own = map(&[("a", "1"), ("b", "2")]);
        let machine = MachineObject { metadata: own, ..MachineObject::default() };
        let merged = machine.with_metadata(&map(&[("a", ""), ("b", "3"), ("c", "4")]));
        assert_eq!(merged.metadata, map(&[("b", "3"), ("c", "4")]));
    }
}
