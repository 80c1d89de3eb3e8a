//! Units by their place, so that the cost of a decision does not grow with the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::daemon::job::{Job, Unit};
use fleet_api::wire::UnitHash;
use fleet_api::wire::registry::JobState;

#[derive(Debug, Clone, Default)]
pub struct MachineUnits {
    /// Names of all.
    pub names: BTreeSet<String>,
    /// Those that conflict with others, replace them, follow them, or have `[X-Service]`.
    pub constrained: BTreeMap<String, Arc<Unit>>,
}

impl MachineUnits {
    /// Adds a unit, whose file may be missing.
    pub fn insert(&mut self, name: &str, unit: Option<&Arc<Unit>>) {
        self.names.insert(name.to_owned());
        if let Some(unit) = unit.filter(|unit| unit.is_constraining()) {
            self.constrained.insert(name.to_owned(), unit.clone());
        }
    }

    pub fn remove(&mut self, name: &str) {
        self.names.remove(name);
        self.constrained.remove(name);
    }
}

/// Index of all existing jobs.
#[derive(Debug, Clone, Default)]
pub struct JobIndex {
    /// Scheduled units by machine, which may not be registered.
    pub scheduled: BTreeMap<String, MachineUnits>,
    /// Units that need a machine and have none.
    pub unplaced: BTreeSet<String>,
    /// Global units that are not inactive.
    pub global: BTreeMap<String, Arc<Unit>>,
    /// Scheduled units that replace others.
    pub replacing: BTreeMap<String, Arc<Unit>>,
    /// Templates with `MachineOf=`.
    pub following_templates: BTreeMap<String, Arc<Unit>>,
    /// Units whose file has not arrived.
    pub incomplete: BTreeSet<String>,
    /// Number of jobs for each unit file in use.
    pub file_users: BTreeMap<UnitHash, usize>,
}

impl JobIndex {
    pub fn insert(&mut self, name: &str, job: &Job) {
        let Some(hash) = job.hash else { return };
        *self.file_users.entry(hash).or_default() += 1;
        if let Some(machine) = &job.target {
            self.scheduled.entry(machine.clone()).or_default().insert(name, job.unit.as_ref());
        } else if job.needs_machine() {
            self.unplaced.insert(name.to_owned());
        }
        let Some(unit) = &job.unit else {
            self.incomplete.insert(name.to_owned());
            return;
        };
        if job.is_global() && job.target_state != JobState::Inactive && !unit.name.is_template() {
            self.global.insert(name.to_owned(), unit.clone());
        }
        if unit.name.is_template() && !unit.requirements.peers.is_empty() {
            self.following_templates.insert(name.to_owned(), unit.clone());
        }
        if job.target.is_some() && !unit.requirements.replaces.is_empty() {
            self.replacing.insert(name.to_owned(), unit.clone());
        }
    }

    /// Removes a job, which must be unchanged since it was added.
    pub fn remove(&mut self, name: &str, job: &Job) {
        let Some(hash) = job.hash else { return };
        if let Some(users @ 2..) = self.file_users.remove(&hash) {
            self.file_users.insert(hash, users - 1);
        }
        if let Some(machine) = &job.target
            && let Some(units) = self.scheduled.get_mut(machine)
        {
            units.remove(name);
            if units.names.is_empty() {
                self.scheduled.remove(machine);
            }
        }
        self.unplaced.remove(name);
        self.incomplete.remove(name);
        self.global.remove(name);
        self.replacing.remove(name);
        self.following_templates.remove(name);
    }

    /// Returns the names of the units that are scheduled to a machine.
    pub fn names_on<'a>(&'a self, machine: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.scheduled.get(machine).into_iter().flat_map(|units| &units.names).map(String::as_str)
    }
}
