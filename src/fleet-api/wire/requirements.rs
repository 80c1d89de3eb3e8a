//! Scheduling requirements of a unit: its `[X-Fleet]` section.
//!
//! Different metadata keys are AND-ed, several values of one key are OR-ed. A conflict that one
//! unit declares applies to both.
//!
//! **Not here:** comparing the requirements with the machines; the crate `fleet` does that.

use std::collections::{BTreeMap, BTreeSet};

use crate::wire::boards::ARCH_METADATA;
use crate::wire::names::UnitName;
use crate::wire::unit_file::{FLEET_SECTION, UnitFile};
use base::board::Board;
use base::glob;
use rpc::wire::machines::SHORT_ID_CHARS;

/// Keys of the section. The deprecated ones are last.
pub const KEYS: [&str; 13] = [
    "MachineID",
    "MachineOf",
    "MachineMetadata",
    "Conflicts",
    "Global",
    "Replaces",
    "Secret",
    "Fence",
    "X-ConditionMachineID",
    "X-ConditionMachineBootID",
    "X-ConditionMachineOf",
    "X-ConditionMachineMetadata",
    "X-Conflicts",
];

/// Values that mean `true`, in any case.
const TRUE: [&str; 5] = ["true", "yes", "1", "on", "t"];

/// Values that turn `Fence` off. A mistyped one must not.
const FALSE: [&str; 6] = ["false", "no", "0", "off", "f", ""];

/// Scheduling requirements of a unit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Requirements {
    /// Full or short id of the only machine that may run the unit.
    pub machine_id: Option<String>,
    /// Units that must run on the same machine.
    pub peers: BTreeSet<String>,
    /// Metadata that the machine must have: for each key, one of the values.
    pub metadata: BTreeMap<String, BTreeSet<String>>,
    /// Globs of units that must not run on the same machine.
    pub conflicts: BTreeSet<String>,
    /// Globs of units that this unit removes from its machine.
    pub replaces: BTreeSet<String>,
    /// `true` if the unit runs on every machine with the metadata.
    pub global: bool,
    /// Names of the secrets that the unit gets.
    pub secrets: BTreeSet<String>,
    /// `true` if the unit stops when its machine loses the store, so that it never runs twice.
    pub fence: bool,
}

/// Error for requirements that no machine can meet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Contradiction {
    #[error("unresolvable requirements: peer \"{peer}\" matches conflict \"{glob}\"")]
    PeerConflicts {
        /// Unit in `MachineOf`.
        peer: String,
        /// Glob in `Conflicts`.
        glob: String,
    },
    #[error("unresolvable requirements: peer \"{peer}\" matches replace \"{glob}\"")]
    PeerReplaced {
        /// Unit in `MachineOf`.
        peer: String,
        /// Glob in `Replaces`.
        glob: String,
    },
    #[error("{0} cannot be used with {1}")]
    Exclusive(&'static str, &'static str),
}

impl Requirements {
    /// Reads the `[X-Fleet]` section of `file`. Specifiers refer to the unit `name`.
    pub fn read(name: &UnitName, file: &UnitFile) -> Self {
        let values = |keys: &[&str]| -> Vec<String> {
            keys.iter()
                .flat_map(|key| file.values(FLEET_SECTION, key))
                .flat_map(split_quoted)
                .map(|value| name.expand(&value))
                .collect()
        };
        let words = |keys: &[&str]| -> BTreeSet<String> {
            let blank = |value: &String| -> Vec<String> {
                value.split_whitespace().map(str::to_owned).collect()
            };
            values(keys).iter().flat_map(blank).collect()
        };
        let ids = values(&["MachineID", "X-ConditionMachineID", "X-ConditionMachineBootID"]);
        let global = values(&["Global"]);
        Self {
            machine_id: ids.into_iter().find(|id| !id.is_empty()),
            peers: words(&["MachineOf", "X-ConditionMachineOf"]),
            metadata: metadata(&values(&["MachineMetadata", "X-ConditionMachineMetadata"])),
            conflicts: words(&["Conflicts", "X-Conflicts"]),
            replaces: words(&["Replaces"]),
            secrets: words(&["Secret"]),
            fence: values(&["Fence"])
                .last()
                .is_some_and(|value| !FALSE.contains(&&*value.to_ascii_lowercase()))
                || file.values(crate::wire::service::SECTION, "Schedule").next().is_some(),
            global: global
                .last()
                .is_some_and(|value| TRUE.contains(&value.to_ascii_lowercase().as_str())),
        }
    }

    /// Refuses requirements that no machine can meet.
    pub fn check(&self) -> Result<(), Contradiction> {
        for peer in &self.peers {
            if let Some(glob) = self.conflicts.iter().find(|glob| glob::matches(glob, peer)) {
                return Err(Contradiction::PeerConflicts {
                    peer: peer.clone(),
                    glob: glob.clone(),
                });
            }
            if let Some(glob) = self.replaces.iter().find(|glob| glob::matches(glob, peer)) {
                return Err(Contradiction::PeerReplaced { peer: peer.clone(), glob: glob.clone() });
            }
        }
        let id = ("MachineID", self.machine_id.is_some());
        let peers = ("Peers", !self.peers.is_empty());
        let conflicts = ("Conflicts", !self.conflicts.is_empty());
        let replaces = ("Replaces", !self.replaces.is_empty());
        let global = ("Global", self.global);
        let excluded = [
            (id, peers),
            (id, conflicts),
            (id, global),
            (id, replaces),
            (global, peers),
            (global, replaces),
            (conflicts, replaces),
            (global, ("Fence", self.fence)),
        ];
        match excluded.iter().find(|(one, other)| one.1 && other.1) {
            Some((one, other)) => Err(Contradiction::Exclusive(one.0, other.0)),
            None => Ok(()),
        }
    }

    /// Returns `true` if the unit may run on the machine with this id.
    pub fn accepts_id(&self, id: &str) -> bool {
        let Some(wanted) = &self.machine_id else { return true };
        wanted == id || id.get(..SHORT_ID_CHARS).is_some_and(|short| short == wanted)
    }

    /// Returns the first required metadata key that a machine does not satisfy.
    pub fn unmet_metadata<'a>(&'a self, machine: &BTreeMap<String, String>) -> Option<&'a str> {
        let has = |key: &str, values: &BTreeSet<String>| {
            let implied = (key == ARCH_METADATA).then_some(Board::default().name());
            machine.get(key).map(String::as_str).or(implied).is_some_and(|it| values.contains(it))
        };
        self.metadata.iter().find(|(key, values)| !has(key, values)).map(|(key, _)| key.as_str())
    }

    /// Returns `true` if a `Conflicts` glob of this unit matches `other`.
    pub fn conflicts_with(&self, other: &str) -> bool {
        self.conflicts.iter().any(|glob| glob::matches(glob, other))
    }

    /// Returns `true` if a `Replaces` glob of this unit matches `other`.
    pub fn replaces(&self, other: &str) -> bool {
        self.replaces.iter().any(|glob| glob::matches(glob, other))
    }
}

/// Returns the unknown keys of the `[X-Fleet]` section.
pub fn unknown_keys(file: &UnitFile) -> Vec<&str> {
    file.options()
        .iter()
        .filter(|option| option.section == FLEET_SECTION && !KEYS.contains(&option.name.as_str()))
        .map(|option| option.name.as_str())
        .collect()
}

/// Returns the values of `MachineMetadata` that have no effect, because they are not `key=value`.
pub fn ignored_metadata(file: &UnitFile) -> Vec<String> {
    let keys = ["MachineMetadata", "X-ConditionMachineMetadata"];
    let values = keys.iter().flat_map(|key| file.values(FLEET_SECTION, key)).flat_map(split_quoted);
    values.filter(|value| metadata(std::slice::from_ref(value)).is_empty()).collect()
}

/// Splits `"a" "b"` into its strings. A value without quotes at both ends is one string.
fn split_quoted(value: &str) -> Vec<String> {
    let quoted = value.len() >= 2 && value.starts_with('"') && value.ends_with('"');
    if !quoted {
        return vec![value.to_owned()];
    }
    value.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Collects `key=value` entries and ignores all others.
fn metadata(entries: &[String]) -> BTreeMap<String, BTreeSet<String>> {
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for entry in entries {
        let Some((key, value)) = entry.split_once('=') else { continue };
        if !key.is_empty() && !value.is_empty() && !value.contains('=') {
            found.entry(key.to_owned()).or_default().insert(value.to_owned());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(name: &str, fleet: &str) -> Requirements {
        let file = UnitFile::parse(&format!("[X-Fleet]\n{fleet}\n")).unwrap();
        Requirements::read(&UnitName::parse(name).unwrap(), &file)
    }

    fn metadata_of(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn metadata_keys_are_anded_and_values_ored() {
        let unit = read(
            "a.service",
            "MachineMetadata=region=eu\nMachineMetadata=\"region=us\" \"disk=ssd\"\n\
             X-ConditionMachineMetadata=old=1\nMachineMetadata=junk\nMachineMetadata=a=b=c",
        );
        let missing = |pairs: &[_]| unit.unmet_metadata(&metadata_of(pairs));
        assert_eq!(missing(&[("region", "us"), ("disk", "ssd"), ("old", "1")]), None);
        assert_eq!(missing(&[("region", "eu"), ("old", "1")]), Some("disk"));
        assert_eq!(missing(&[("region", "asia"), ("disk", "ssd"), ("old", "1")]), Some("region"));
    }

    #[test]
    fn conflicts_may_be_separated_repeated_and_quoted() {
        let unit = read(
            "a@1.service",
            "Conflicts=a@*.service b.service\nConflicts=\"c.service\" \"d.service\"\nX-Conflicts=%p-e.service",
        );
        for other in ["a@2.service", "b.service", "c.service", "d.service", "a-e.service"] {
            assert!(unit.conflicts_with(other), "{other}");
        }
        assert!(!unit.conflicts_with("f.service"));
    }

    #[test]
    fn specifiers_are_expanded() {
        let unit = read("web@eu.service", "MachineOf=db@%i.service\nMachineMetadata=region=%i");
        assert!(unit.peers.contains("db@eu.service"));
        assert_eq!(unit.unmet_metadata(&metadata_of(&[("region", "eu")])), None);
    }

    #[test]
    fn machine_id_may_be_full_or_short() {
        let unit = read("a.service", "X-ConditionMachineBootID=old\nMachineID=01234567");
        assert!(unit.accepts_id("0123456789abcdef0123456789abcdef"));
        assert!(!unit.accepts_id("1123456789abcdef0123456789abcdef"));
        assert!(read("a.service", "").accepts_id("whatever"));
    }

    #[test]
    fn last_global_option_wins() {
        for word in ["true", "YES", "1", "On", "t"] {
            assert!(read("a.service", &format!("Global=no\nGlobal={word}")).global, "{word}");
        }
        assert!(!read("a.service", "Global=true\nGlobal=false").global);
    }

    #[test]
    fn contradictions_are_refused() {
        let refused = |fleet: &str| read("a.service", fleet).check().map_err(|e| e.to_string());
        for (fleet, message) in [
            (
                "MachineOf=b.service\nConflicts=b*",
                "unresolvable requirements: peer \"b.service\" matches conflict \"b*\"",
            ),
            (
                "MachineOf=b.service\nReplaces=b*",
                "unresolvable requirements: peer \"b.service\" matches replace \"b*\"",
            ),
            ("MachineID=1\nGlobal=true", "MachineID cannot be used with Global"),
            ("MachineID=1\nMachineOf=b.service", "MachineID cannot be used with Peers"),
            ("MachineID=1\nConflicts=b", "MachineID cannot be used with Conflicts"),
            ("MachineID=1\nReplaces=b", "MachineID cannot be used with Replaces"),
            ("Global=1\nMachineOf=b.service", "Global cannot be used with Peers"),
            ("Global=1\nReplaces=b", "Global cannot be used with Replaces"),
            ("Conflicts=c\nReplaces=b", "Conflicts cannot be used with Replaces"),
        ] {
            assert_eq!(refused(fleet), Err(message.to_owned()));
        }
        for fleet in [
            "",
            "Global=true\nConflicts=b",
            "Global=true\nMachineMetadata=a=b",
            "MachineMetadata=a=b\nMachineOf=b.service\nConflicts=c",
        ] {
            assert_eq!(refused(fleet), Ok(()));
        }
    }

    #[test]
    fn unknown_keys_are_reported() {
        let file = UnitFile::parse("[X-Fleet]\nGlobal=1\nGlobl=1\n[Unit]\nX=1\n").unwrap();
        assert_eq!(unknown_keys(&file), ["Globl"]);
    }
}
