//! Stacks and their releases. A client commits a release in one write, and the engine carries it out.
//!
//! ```text
//!   API:     history (with what other commands have left) ─▶ commit ─▶ archive, then the record
//!   leader:  record ─▶ rollout ─▶ orders for the services; after a failure, way_back
//!   status:  promises
//! ```
//! **Not here:** Compose files (the crate `stacks`), and the rollout of each service (`services`).

pub mod archive;
pub mod commit;
pub mod history;
pub mod promises;
pub mod rollout;
pub mod sharing;
mod way_back;

use std::collections::BTreeMap;

use fleet_api::wire::stack_record::{StackRecord, Stage};

/// Records of all stacks, each with the index of its last write.
#[derive(Debug, Clone, Default)]
pub struct Stacks(BTreeMap<String, (StackRecord, u64)>);

impl Stacks {
    /// Sets or removes the record of a stack.
    pub fn put(&mut self, name: String, record: Option<StackRecord>, index: u64) {
        match record {
            Some(record) => self.0.insert(name, (record, index)),
            None => self.0.remove(&name),
        };
    }

    pub fn get(&self, name: &str) -> Option<&StackRecord> {
        self.0.get(name).map(|(record, _)| record)
    }

    /// Returns the index of a record's last write.
    pub fn index_of(&self, name: &str) -> Option<u64> {
        self.0.get(name).map(|(_, index)| *index)
    }

    pub fn all(&self) -> impl Iterator<Item = (&str, &StackRecord)> {
        self.0.iter().map(|(name, (record, _))| (&**name, record))
    }

    /// Returns the stacks with a release under way.
    pub fn rolling(&self) -> impl Iterator<Item = (&str, &StackRecord)> {
        self.all().filter(|(_, record)| record.rollout.is_some())
    }

    /// Returns the services whose successors are healthy, and which only wait for their removal.
    pub fn replaced(&self) -> impl Iterator<Item = &str> {
        let rollouts = self.all().filter_map(|(_, record)| record.rollout.as_ref());
        let pruning = rollouts.filter(|rollout| rollout.stage == Stage::Pruning);
        pruning.flat_map(|rollout| &rollout.steps.removed_last).map(String::as_str)
    }
}
