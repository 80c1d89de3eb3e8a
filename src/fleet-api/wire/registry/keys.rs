//! Keys of the registry, and their paths in the store.

use crate::wire::data;
use crate::wire::unit_file::UnitHash;
use rpc::wire::prefixes::FLEET;

/// Key of the registry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// `job/<unit>/object`: a [`JobObject`](super::JobObject).
    JobObject(String),
    /// `job/<unit>/target`: id of the machine that the unit is scheduled to.
    JobTarget(String),
    /// `job/<unit>/target-state`: a [`JobState`](super::JobState).
    JobTargetState(String),
    /// `job/<unit>/job-state`: id of the machine that launched it. The key expires without
    /// heartbeats.
    JobHeartbeat(String),
    /// `unit/<hash>`: a [`UnitObject`](super::UnitObject).
    Unit(UnitHash),
    /// `state/<unit>`: a [`StateObject`](super::StateObject), written by the last machine.
    LegacyState(String),
    /// `states/<unit>/<machine>`: a [`StateObject`](super::StateObject).
    State {
        unit: String,
        /// Id of the machine.
        machine: String,
    },
    /// `machines/<id>/object`: a [`MachineObject`](super::MachineObject).
    Machine(String),
    /// `machines/<id>/metadata/<key>`: a plain value that overrides the machine's own.
    Metadata {
        /// Id of the machine.
        machine: String,
        key: String,
    },
    /// `lease/engine-leader`: a [`LeaseObject`](super::LeaseObject).
    EngineLeader,
    /// `engine/version`: a number.
    EngineVersion,
    /// `moves/<unit>`: id of the machine to which the engine is asked to move the unit.
    Move(String),
    /// `rooms/<id>`: a [`RoomObject`](super::RoomObject).
    Room(String),
    /// `witnesses/<id>`: a list with the ids of the machines that do not answer this one.
    Witness(String),
    /// `transits/<unit>`: a [`Transit`](super::Transit).
    Transit(String),
    /// `data/<key>`: a [`Home`](data::Home). This has the name.
    Data(String),
    /// `newest/<key>`: a [`Newest`](crate::wire::copies::Newest). This has the name.
    Newest(String),
    /// `locks/<key>`: a [`Lock`](crate::wire::lock::Lock).
    Lock(String),
    /// `job/<unit>/image-<essence>`: a [`Pin`](crate::wire::image::Pin).
    Image {
        /// Name of the template or global unit.
        unit: String,
        essence: UnitHash,
    },
    /// `job/<unit>/service`: a [`ServiceRecord`](crate::wire::service_record::ServiceRecord).
    Service(String),
    /// `stacks/<name>`: a [`StackRecord`](crate::wire::stack_record::StackRecord).
    Stack(String),
    /// `job/<unit>/version-<hash>`: a [`UnitObject`](super::UnitObject).
    Version {
        /// Name of the template or global unit.
        unit: String,
        hash: UnitHash,
    },
}

/// Converts between keys and their paths in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegistryPaths {
    /// Begins with a `/` and does not end with one. Empty if the registry is the whole store.
    prefix: String,
}

impl Default for RegistryPaths {
    fn default() -> Self {
        Self::below(FLEET)
    }
}

impl RegistryPaths {
    /// Creates the paths below `prefix`. Slashes around the prefix are optional.
    pub fn below(prefix: &str) -> Self {
        let trimmed = prefix.trim_matches('/');
        let prefix = if trimmed.is_empty() { String::new() } else { format!("/{trimmed}") };
        Self { prefix }
    }

    /// Returns the directory of all keys, without a trailing slash.
    pub fn root(&self) -> &str {
        if self.prefix.is_empty() { "/" } else { &self.prefix }
    }

    pub fn path(&self, key: &Key) -> String {
        let prefix = &self.prefix;
        match key {
            Key::JobObject(unit) => format!("{prefix}/job/{unit}/object"),
            Key::JobTarget(unit) => format!("{prefix}/job/{unit}/target"),
            Key::JobTargetState(unit) => format!("{prefix}/job/{unit}/target-state"),
            Key::JobHeartbeat(unit) => format!("{prefix}/job/{unit}/job-state"),
            Key::Unit(hash) => format!("{prefix}/unit/{hash}"),
            Key::LegacyState(unit) => format!("{prefix}/state/{unit}"),
            Key::State { unit, machine } => format!("{prefix}/states/{unit}/{machine}"),
            Key::Machine(id) => format!("{prefix}/machines/{id}/object"),
            Key::Metadata { machine, key } => format!("{prefix}/machines/{machine}/metadata/{key}"),
            Key::Move(unit) => format!("{prefix}/moves/{unit}"),
            Key::Room(id) => format!("{prefix}/rooms/{id}"),
            Key::Witness(id) => format!("{prefix}/witnesses/{id}"),
            Key::Transit(unit) => format!("{prefix}/transits/{unit}"),
            Key::Data(name) => format!("{prefix}/data/{}", data::key_of(name)),
            Key::Newest(name) => format!("{prefix}/newest/{}", data::key_of(name)),
            Key::Lock(key) => format!("{prefix}/locks/{key}"),
            Key::Image { unit, essence } => format!("{prefix}/job/{unit}/image-{essence}"),
            Key::Service(unit) => format!("{prefix}/job/{unit}/service"),
            Key::Stack(name) => format!("{prefix}/stacks/{name}"),
            Key::Version { unit, hash } => format!("{prefix}/job/{unit}/version-{hash}"),
            Key::EngineLeader => format!("{prefix}/lease/engine-leader"),
            Key::EngineVersion => format!("{prefix}/engine/version"),
        }
    }

    /// Returns the directory of a job. Destroying the unit removes it.
    pub fn job(&self, unit: &str) -> String {
        format!("{}/job/{unit}", self.prefix)
    }

    /// Returns the directory of a unit's states.
    pub fn states(&self, unit: &str) -> String {
        format!("{}/states/{unit}", self.prefix)
    }

    /// Returns the directory of the machines.
    pub fn machines(&self) -> String {
        format!("{}/machines", self.prefix)
    }

    /// Returns the directory with the room of each machine.
    pub fn rooms(&self) -> String {
        format!("{}/rooms", self.prefix)
    }

    /// Returns the directory of the feeds. Watchers of the registry do not see it.
    pub fn feeds(&self) -> String {
        format!("{}/_feeds", self.prefix)
    }

    /// Returns the directory with the leases of fenced units. Watchers of the registry do not see it.
    pub fn fences(&self) -> String {
        format!("{}/_fences", self.prefix)
    }

    /// Returns the directory with the machines' claims of isolated addresses.
    pub fn claims(&self) -> String {
        format!("{}/{}", self.prefix, rpc::wire::isolation::CLAIMS)
    }

    /// Returns the path of a machine's [`Feed`](super::Feed).
    pub fn feed(&self, machine: &str) -> String {
        format!("{}/{machine}", self.feeds())
    }

    /// Returns the directory of the services' routes. Watchers of the registry do not see it.
    pub fn routes(&self) -> String {
        format!("{}/{}", self.prefix, rpc::balancers::ROUTES)
    }

    /// Returns the directory of the services' `Names=`. Watchers of the registry do not see it.
    pub fn names(&self) -> String {
        format!("{}/_names", self.prefix)
    }

    /// Returns the directory with the units of a stack's releases. Watchers of the registry do not see it.
    pub fn archive(&self, stack: &str) -> String {
        format!("{}/_stacks/{stack}", self.prefix)
    }

    /// Returns the directory of the events. Watchers of the registry do not see it.
    pub fn events(&self) -> String {
        format!("{}/_events", self.prefix)
    }

    /// Returns the directory of the facts that events have told. Watchers of the registry do not see it.
    pub fn facts(&self) -> String {
        format!("{}/_facts", self.prefix)
    }

    /// Returns the directory of the workers' grants. Watchers of the registry do not see it.
    pub fn grants(&self) -> String {
        format!("{}/{}", self.prefix, rpc::wire::trust::GRANTS)
    }

    /// Parses a path. Returns `None` if it is not a key of the registry.
    pub fn key(&self, path: &str) -> Option<Key> {
        let mut parts = path.strip_prefix(&self.prefix)?.strip_prefix('/')?.split('/');
        let mut next = || parts.next().unwrap_or_default();
        let parts = [next(), next(), next(), next(), next()];
        let owned = str::to_owned;
        Some(match parts {
            ["job", unit, "object", "", ""] => Key::JobObject(owned(unit)),
            ["job", unit, "target", "", ""] => Key::JobTarget(owned(unit)),
            ["job", unit, "target-state", "", ""] => Key::JobTargetState(owned(unit)),
            ["job", unit, "job-state", "", ""] => Key::JobHeartbeat(owned(unit)),
            ["job", unit, "service", "", ""] => Key::Service(owned(unit)),
            ["job", unit, other, "", ""] if let Some(essence) = other.strip_prefix("image-") => {
                Key::Image { unit: owned(unit), essence: essence.parse().ok()? }
            }
            ["job", unit, other, "", ""] => Key::Version {
                unit: owned(unit),
                hash: other.strip_prefix("version-")?.parse().ok()?,
            },
            ["rooms", id, "", "", ""] if !id.is_empty() => Key::Room(owned(id)),
            ["witnesses", id, "", "", ""] if !id.is_empty() => Key::Witness(owned(id)),
            ["transits", unit, "", "", ""] if !unit.is_empty() => Key::Transit(owned(unit)),
            ["data", key, "", "", ""] if !key.is_empty() => Key::Data(data::name_of(key)),
            ["newest", key, "", "", ""] if !key.is_empty() => Key::Newest(data::name_of(key)),
            ["locks", key, "", "", ""] if !key.is_empty() => Key::Lock(owned(key)),
            ["stacks", name, "", "", ""] if !name.is_empty() => Key::Stack(owned(name)),
            ["unit", hash, "", "", ""] => Key::Unit(hash.parse().ok()?),
            ["state", unit, "", "", ""] if !unit.is_empty() => Key::LegacyState(owned(unit)),
            ["states", unit, machine, "", ""] if !machine.is_empty() => {
                Key::State { unit: owned(unit), machine: owned(machine) }
            }
            ["machines", id, "object", "", ""] => Key::Machine(owned(id)),
            ["machines", id, "metadata", key, ""] if !key.is_empty() => {
                Key::Metadata { machine: owned(id), key: owned(key) }
            }
            ["moves", unit, "", "", ""] if !unit.is_empty() => Key::Move(owned(unit)),
            ["lease", "engine-leader", "", "", ""] => Key::EngineLeader,
            ["engine", "version", "", "", ""] => Key::EngineVersion,
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn slashes_around_the_prefix_are_optional() {
        for prefix in ["/_coreos.com/fleet/", "_coreos.com/fleet", "/_coreos.com/fleet"] {
            let path = RegistryPaths::below(prefix).path(&Key::EngineLeader);
            assert_eq!(path, "/_coreos.com/fleet/lease/engine-leader");
        }
        assert_eq!(RegistryPaths::below("/").path(&Key::EngineVersion), "/engine/version");
        assert_eq!(RegistryPaths::below("/").root(), "/");
    }

    #[test]
    fn foreign_path_is_not_a_key() {
        let paths = RegistryPaths::default();
        for path in [
            "/other/job/a/object",
            "/_coreos.com/fleet/job/a/object/more",
            "/_coreos.com/fleet/job/a",
            "/_coreos.com/fleet/unit/xyz",
            "/_coreos.com/fleet",
        ] {
            assert_eq!(paths.key(path), None, "{path}");
        }
    }

    fn keys() -> impl Strategy<Value = Key> {
        let name = "[a-z@.]{1,12}";
        prop_oneof![
            name.prop_map(Key::JobObject),
            name.prop_map(Key::JobTarget),
            name.prop_map(Key::JobTargetState),
            name.prop_map(Key::JobHeartbeat),
            any::<[u8; 20]>().prop_map(|hash| Key::Unit(UnitHash(hash))),
            name.prop_map(Key::LegacyState),
            (name, name).prop_map(|(unit, machine)| Key::State { unit, machine }),
            name.prop_map(Key::Machine),
            (name, name).prop_map(|(machine, key)| Key::Metadata { machine, key }),
            name.prop_map(Key::Newest),
            name.prop_map(Key::Lock),
            (name, any::<[u8; 20]>())
                .prop_map(|(unit, hash)| Key::Image { unit, essence: UnitHash(hash) }),
            Just(Key::EngineLeader),
            Just(Key::EngineVersion),
        ]
    }

    proptest! {
        #[test]
        fn path_is_parsed_back_to_its_key(key in keys(), prefix in "(/[a-z]{1,5}){0,3}") {
            let paths = RegistryPaths::below(&prefix);
            prop_assert_eq!(paths.key(&paths.path(&key)), Some(key));
        }
    }
}
