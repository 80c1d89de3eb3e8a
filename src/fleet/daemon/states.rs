//! Published states of units, by unit and by machine.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use fleet_api::wire::registry::StateObject;

#[derive(Debug, Clone, Default)]
struct UnitStates {
    /// States sorted by the id of their machine. Only global units have several.
    current: Vec<StateObject>,
    legacy: Option<StateObject>,
}

impl UnitStates {
    fn position(&self, machine: &str) -> Result<usize, usize> {
        self.current.binary_search_by(|state| state.machine_state.id.as_str().cmp(machine))
    }

    /// Returns the states by machine. Includes the legacy state if its machine has no other.
    fn iter(&self) -> impl Iterator<Item = &StateObject> {
        let place =
            self.legacy.as_ref().and_then(|state| self.position(&state.machine_state.id).err());
        let (before, after) = self.current.split_at(place.unwrap_or(0));
        before.iter().chain(place.and(self.legacy.as_ref())).chain(after)
    }
}

/// States of all units.
#[derive(Debug, Clone, Default)]
pub struct States {
    by_unit: BTreeMap<String, UnitStates>,
    by_machine: BTreeMap<String, BTreeSet<String>>,
}

impl States {
    /// Sets or removes the state of a unit on a machine.
    pub fn put(&mut self, unit: &str, machine: &str, state: Option<StateObject>) {
        let units = self.by_machine.entry(machine.to_owned()).or_default();
        if state.is_some() {
            units.insert(unit.to_owned());
        } else {
            units.remove(unit);
        }
        if units.is_empty() {
            self.by_machine.remove(machine);
        }
        let state = state.map(|mut state| {
            machine.clone_into(&mut state.machine_state.id);
            state
        });
        self.edit(unit, |states| {
            let place = states.position(machine).map_or_else(|at| at..at, |at| at..at + 1);
            states.current.splice(place, state);
            states.current.shrink_to_fit();
        });
    }

    /// Sets or removes the legacy state of a unit.
    pub fn put_legacy(&mut self, unit: &str, state: Option<StateObject>) {
        self.edit(unit, |states| states.legacy = state);
    }

    fn edit(&mut self, unit: &str, how: impl FnOnce(&mut UnitStates)) {
        let states = self.by_unit.entry(unit.to_owned()).or_default();
        how(states);
        if states.current.is_empty() && states.legacy.is_none() {
            self.by_unit.remove(unit);
        }
    }

    /// Returns the states of this unit and of all that follow, by unit and machine.
    pub fn starting_at(&self, unit: &str) -> impl Iterator<Item = (&str, &StateObject)> {
        let units = self.by_unit.range::<str, _>((Included(unit), Unbounded));
        units.flat_map(|(unit, states)| states.iter().map(|state| (unit.as_str(), state)))
    }

    /// Returns the states of a unit, by machine.
    pub fn of(&self, unit: &str) -> impl Iterator<Item = &StateObject> {
        self.by_unit.get(unit).into_iter().flat_map(UnitStates::iter)
    }

    /// Returns the states of a unit without the legacy one.
    pub fn current(&self, unit: &str) -> &[StateObject] {
        self.by_unit.get(unit).map_or(&[], |states| &states.current)
    }

    /// Returns the state of a unit on a machine, without a look at the legacy one.
    pub fn on(&self, unit: &str, machine: &str) -> Option<&StateObject> {
        let states = self.by_unit.get(unit)?;
        states.current.get(states.position(machine).ok()?)
    }

    /// Returns the legacy state of a unit, if this machine wrote it.
    pub fn legacy(&self, unit: &str, machine: &str) -> Option<&StateObject> {
        self.by_unit.get(unit)?.legacy.as_ref().filter(|state| state.machine_state.id == machine)
    }

    /// Returns the names of the units with a state, by machine.
    pub fn by_machine(&self) -> &BTreeMap<String, BTreeSet<String>> {
        &self.by_machine
    }

    pub fn count(&self) -> usize {
        self.by_machine.values().map(BTreeSet::len).sum()
    }
}
