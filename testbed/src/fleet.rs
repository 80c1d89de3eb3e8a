//! State of fleet on a lab's cluster, read from its registry.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::error::LabError;
use crate::store::Store;

/// Directory of fleet's registry in the store.
pub const PREFIX: &str = "/_coreos.com/fleet";

/// Machine registered in fleet.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct FleetMachine {
    #[serde(rename = "ID")]
    pub id: String,
    #[serde(rename = "PublicIP")]
    pub public_ip: String,
    /// Metadata that its operator set.
    #[serde(default)]
    pub metadata: Option<BTreeMap<String, String>>,
}

/// State of one unit, reported by one machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnitState {
    pub unit: String,
    /// Id of the machine.
    pub machine: String,
    /// Active state of systemd, such as `active`, `inactive` or `failed`.
    pub active: String,
    /// Sub-state of systemd, such as `running` or `dead`.
    pub sub: String,
    /// Hash of the unit file that the machine has loaded.
    pub hash: String,
}

/// Unit submitted to fleet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unit {
    pub name: String,
    /// Target state: `inactive`, `loaded` or `launched`.
    pub target_state: String,
    /// Machine that the unit is scheduled on.
    pub target: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StateValue {
    active_state: String,
    sub_state: String,
    #[serde(default)]
    unit_hash: String,
}

/// Returns the machines that are present, by id.
pub fn machines(store: &Store<'_>) -> Result<BTreeMap<String, FleetMachine>, LabError> {
    let keys = store.below(&format!("{PREFIX}/machines"))?;
    let present = keys.iter().filter(|(key, _)| key.ends_with("/object"));
    Ok(present
        .filter_map(|(_, value)| serde_json::from_str(value).ok())
        .map(|machine: FleetMachine| (machine.id.clone(), machine))
        .collect())
}

/// Returns all unit states that the machines reported.
pub fn states(store: &Store<'_>) -> Result<Vec<UnitState>, LabError> {
    let folder = format!("{PREFIX}/states/");
    let keys = store.below(folder.trim_end_matches('/'))?;
    Ok(keys.iter().filter_map(|(key, value)| state(key.strip_prefix(&folder)?, value)).collect())
}

/// Returns the submitted units, by name.
pub fn units(store: &Store<'_>) -> Result<BTreeMap<String, Unit>, LabError> {
    let folder = format!("{PREFIX}/job/");
    let keys = store.below(folder.trim_end_matches('/'))?;
    let mut found = BTreeMap::<String, Unit>::new();
    for (key, value) in &keys {
        let Some((name, what)) = key.strip_prefix(&folder).and_then(|rest| rest.split_once('/'))
        else {
            continue;
        };
        let unit = found.entry(name.to_owned()).or_insert_with(|| Unit {
            name: name.to_owned(),
            target_state: String::new(),
            target: None,
        });
        match what {
            "target-state" => unit.target_state.clone_from(value),
            "target" => unit.target = Some(value.clone()),
            _ => {}
        }
    }
    Ok(found)
}

/// Ids of the machines on which a unit is active.
#[must_use]
pub fn runs_on<'a>(states: &'a [UnitState], unit: &str) -> Vec<&'a str> {
    let running = states.iter().filter(|state| state.unit == unit && state.active == "active");
    running.map(|state| state.machine.as_str()).collect()
}

fn state(path: &str, value: &str) -> Option<UnitState> {
    let (unit, machine) = path.split_once('/')?;
    let value: StateValue = serde_json::from_str(value).ok()?;
    Some(UnitState {
        unit: unit.to_owned(),
        machine: machine.to_owned(),
        active: value.active_state,
        sub: value.sub_state,
        hash: value.unit_hash,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_state_is_parsed_from_key_and_value() {
        let value = r#"{"loadState":"loaded","activeState":"active","subState":"running",
            "machineState":{"ID":"m1"},"unitHash":"00"}"#;
        let states = [state("a@1.service/m1", value).unwrap()];
        assert_eq!(states[0].sub, "running");
        assert_eq!(runs_on(&states, "a@1.service"), ["m1"]);
        assert_eq!(runs_on(&states, "b.service"), [""; 0]);
    }

    #[test]
    fn machine_without_metadata_is_parsed() {
        let machine: FleetMachine =
            serde_json::from_str(r#"{"ID":"m1","PublicIP":"10.99.0.11","Metadata":null}"#).unwrap();
        assert_eq!(machine.metadata, None);
    }
}
