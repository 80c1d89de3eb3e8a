//! One unit of the cluster, as the registry describes it.

use std::sync::Arc;

use crate::wire::registry::JobState;
use crate::wire::{Requirements, UnitFile, UnitHash, UnitName};

/// Unit with its file.
#[derive(Debug, PartialEq, Eq)]
pub struct Unit {
    /// Name.
    pub name: UnitName,
    /// Hash of the unit file.
    pub hash: UnitHash,
    /// Parsed unit file.
    pub file: Arc<UnitFile>,
    /// Scheduling requirements from its `[X-Fleet]` section.
    pub requirements: Requirements,
}

impl Unit {
    /// Returns a unit and parses its requirements.
    pub fn new(name: UnitName, file: Arc<UnitFile>) -> Self {
        let requirements = Requirements::read(&name, &file);
        Self { hash: file.hash(), requirements, name, file }
    }

    /// Returns `true` if its requirements concern other units.
    pub fn names_others(&self) -> bool {
        let Requirements { conflicts, replaces, peers, .. } = &self.requirements;
        !(conflicts.is_empty() && replaces.is_empty() && peers.is_empty())
    }
}

/// Registry entries of one unit.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Job {
    /// Hash of the unit file; `None` until the job object arrives.
    pub hash: Option<UnitHash>,
    /// Unit; `None` until its file arrives.
    pub unit: Option<Arc<Unit>>,
    /// Machine that the engine chose.
    pub target: Option<String>,
    /// Desired state.
    pub target_state: JobState,
    /// Machine that reports the unit as launched.
    pub heartbeat: Option<String>,
}

impl Job {
    /// Returns `true` if the unit runs on every suitable machine.
    pub fn is_global(&self) -> bool {
        self.unit.as_ref().is_some_and(|unit| unit.requirements.global)
    }

    /// Returns `true` if the unit should be on one machine.
    pub fn needs_machine(&self) -> bool {
        let is_placeable = |unit: &Unit| !unit.requirements.global && !unit.name.is_template();
        self.target_state != JobState::Inactive && self.unit.as_deref().is_some_and(is_placeable)
    }
}
