//! Events of the store in the order of revisions, for watchers.
//!
//! A watcher is just the revision at which it continues. It has no queue, so a slow one costs
//! nothing.

use crate::mvcc::error::MvccError;
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::snapshot::Snapshot;
use crate::mvcc::version::{KeyValue, Version};
use crate::mvcc::wire;

// Fields of an `Event`, with their wire types.
const TYPE: u8 = 1 << 3;
const DELETE: u8 = 1;
const KV: u8 = 2 << 3 | 2;
const PREV_KV: u8 = 3 << 3 | 2;

/// Appends the protobuf `Event` of a version, with the version before it if there is one.
pub fn encode(version: &Version, before: Option<&Version>, out: &mut Vec<u8>) {
    if version.is_tombstone() {
        out.extend_from_slice(&[TYPE, DELETE]);
    }
    wire::put_field(out, KV, &[version.encoded()]);
    if let Some(before) = before {
        wire::put_field(out, PREV_KV, &[before.encoded()]);
    }
}

/// Kinds of events that a watcher leaves out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EventFilter {
    /// Leaves out puts.
    pub no_put: bool,
    /// Leaves out deletes.
    pub no_delete: bool,
}

impl EventFilter {
    fn lets_through(self, event: &Version) -> bool {
        !if event.is_tombstone() { self.no_delete } else { self.no_put }
    }
}

/// Limits of one [`Snapshot::follow`] call. The revision that reaches a limit is completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowBudget {
    /// Number of events to examine.
    pub scanned_max: usize,
    /// Size of the returned events, in bytes.
    pub bytes_max: u64,
}

/// Events of consecutive revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventPage {
    /// Versions that were written, in order, with all that belong to one revision. A tombstone
    /// stands for a delete.
    pub events: Vec<Version>,
    /// Revision at which to continue.
    pub next: i64,
}

impl Snapshot {
    /// Iterates over the events from a revision on.
    pub fn events(&self, from: i64) -> Result<impl Iterator<Item = &Version>, MvccError> {
        if from < self.compact_revision {
            return Err(MvccError::Compacted { compact_revision: self.compact_revision });
        }
        let first = self.log.partition_point(|event| event.main() < from);
        Ok(self.log.iter_from(first))
    }

    /// Returns events of a range from a revision on, until the budget is used.
    ///
    /// For a revision in the future it returns no events, and that revision as the next one.
    pub fn follow<B: AsRef<[u8]>>(
        &self,
        from: i64,
        range: &KeyRange<B>,
        filter: EventFilter,
        budget: FollowBudget,
    ) -> Result<EventPage, MvccError> {
        let mut events = Vec::new();
        let (mut bytes, mut done) = (0, 0);
        for (scanned, event) in self.events(from)?.enumerate() {
            let main = event.main();
            let used = scanned >= budget.scanned_max || bytes >= budget.bytes_max;
            if used && done != 0 && main != done {
                return Ok(EventPage { events, next: main });
            }
            done = main;
            if range.contains(event.key()) && filter.lets_through(event) {
                bytes += event.bytes();
                events.push(event.clone());
            }
        }
        Ok(EventPage { events, next: from.max(self.revision + 1) })
    }

    /// Returns the version that readers saw before an event: the `prev_kv` of etcd.
    ///
    /// There is none before the compacted revision, nor for the creation of a key, even if the same
    /// revision deleted the key before.
    ///
    /// The log of events does not store it. Keeping it up to date after each checkpoint took a tree
    /// walk and a binary search for every event, while puts waited. Leaving it out, and evicting
    /// the versions of a key together, lowered the 99th percentile of puts from 11 ms to 5.
    pub fn prev_kv(&self, event: &Version) -> Option<&Version> {
        let KeyValue { key, create_revision, mod_revision, .. } = event.fields();
        if mod_revision <= self.compact_revision || create_revision == mod_revision {
            return None;
        }
        self.keys.get(key)?.live_at(mod_revision - 1)
    }
}
