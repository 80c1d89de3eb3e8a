//! Reference model of the store: applies the committed entries once more, one command after the
//! other.
//!
//! It keeps every revision of the v3 keys, so that responses and watches of any age can be
//! compared.

use std::collections::{BTreeMap, BTreeSet};

use base::clock::Timestamp;
use etcd::consensus::types::Entry;
use openraft::EntryPayload;
use rpc::wire::v3::mvccpb;
use store::keys_v3::Change;
use store::tree_v2::Depth;
use store::{Batch, Command, Machine, Outcome};

/// Directory of v2 keys with a TTL of an hour. None expires within a simulation.
pub const LONG: &str = "/long";

/// Change of a key at a revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fact {
    /// Revision of the change.
    pub revision: i64,
    /// Key that was changed.
    pub key: Vec<u8>,
    /// New value; `None` for a deletion.
    pub value: Option<Vec<u8>>,
    /// Create revision of the key; 0 for a deletion.
    pub created: i64,
    /// Number of puts since the creation; 0 for a deletion.
    pub version: i64,
    /// Lease of the key, or 0.
    pub lease: i64,
}

impl Fact {
    /// Converts a key of a response.
    pub fn from_wire(kv: &mvccpb::KeyValue, deleted: bool) -> Self {
        Self {
            revision: kv.mod_revision,
            key: kv.key.clone(),
            value: (!deleted).then(|| kv.value.clone()),
            created: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }
}

/// Keys at a revision, each with its last change.
pub type Keys<'t> = BTreeMap<&'t [u8], &'t Fact>;

/// Store that applies each committed entry once.
#[derive(Debug, Default)]
pub struct ReferenceModel {
    machine: Machine,
    /// Index of the next entry.
    next: u64,
    /// Changes of each revision, in their order.
    pub revisions: BTreeMap<i64, Vec<Fact>>,
    /// Revisions of the compactions, in log order.
    pub compactions: Vec<i64>,
    /// Leases that were ever granted.
    pub granted: BTreeSet<i64>,
    /// Simulated time at which each lease was revoked, in milliseconds.
    pub revoked: BTreeMap<i64, u64>,
    /// Number of alarms that were raised.
    pub alarms: u64,
}

impl ReferenceModel {
    /// Returns the index of the next entry.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Returns the state after the last applied entry.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns the current revision of the v3 keys.
    pub fn revision(&self) -> i64 {
        self.machine.keys_v3.snapshot().revision()
    }

    /// Returns the revision of the last compaction, or 0.
    pub fn compacted(&self) -> i64 {
        self.compactions.last().copied().unwrap_or(0)
    }

    /// Applies the next entry. Fails if the entry skips an index or a revision, or expires a key
    /// early.
    pub fn apply(&mut self, entry: &Entry, now_ms: u64) -> Result<(), String> {
        self.next += 1;
        let EntryPayload::Normal(batch) = &entry.payload else { return Ok(()) };
        for command in &*batch.commands {
            let before = self.machine.keys_v2.index();
            let long_before = self.long_lived();
            let one = Batch { time: batch.time, commands: [command.clone()].into() };
            let outcomes = self.machine.apply(&one);
            let moved = self.machine.keys_v2.index().checked_sub(before);
            if !(moved.is_some_and(|by| by <= 1) || *command == Command::Expire) {
                return Err(format!("{command:?} moved the v2 index {before} by {moved:?}"));
            }
            if *command == Command::Expire && self.long_lived() != long_before {
                return Err("a key with a TTL of an hour expired".to_owned());
            }
            self.record(command, outcomes.first(), now_ms)?;
        }
        Ok(())
    }

    fn long_lived(&self) -> usize {
        let listing = self.machine.keys_v2.get(LONG, Depth::Children, Timestamp::EPOCH);
        listing.map_or(0, |event| event.node.nodes.len())
    }

    fn record(
        &mut self,
        command: &Command,
        outcome: Option<&Outcome>,
        now_ms: u64,
    ) -> Result<(), String> {
        let (Some(change), Some(Outcome::V3(Ok(_)))) = (command.change_v3(), outcome) else {
            return Ok(());
        };
        match change {
            Change::Compact { revision } => self.compactions.push(*revision),
            Change::LeaseRevoke { id } => drop(self.revoked.insert(*id, now_ms)),
            Change::RaiseAlarm(_) => self.alarms += 1,
            Change::LeaseGrant { id, .. } => drop(self.granted.insert(*id)),
            Change::Op(_) | Change::ClearAlarm(_) | Change::LeaseCheckpoint(_) => {}
        }
        let snapshot = self.machine.keys_v3.snapshot();
        let last = self.revisions.last_key_value().map_or(1, |(revision, _)| *revision);
        if snapshot.revision() == last {
            return Ok(());
        }
        let events = snapshot.events(last + 1).map_err(|error| error.to_string())?;
        let facts: Vec<Fact> = events
            .map(|event| {
                let fields = event.fields();
                Fact {
                    revision: fields.mod_revision,
                    key: fields.key.to_vec(),
                    value: (!event.is_tombstone()).then(|| fields.value.to_vec()),
                    created: fields.create_revision,
                    version: fields.version,
                    lease: fields.lease,
                }
            })
            .collect();
        let same_revision = facts.iter().all(|fact| fact.revision == last + 1);
        if snapshot.revision() != last + 1 || facts.is_empty() || !same_revision {
            return Err(format!("{change:?} at revision {last} made {facts:?}"));
        }
        self.revisions.insert(last + 1, facts);
        Ok(())
    }

    /// Returns the keys at a revision.
    pub fn at(&self, revision: i64) -> Keys<'_> {
        let mut keys = Keys::new();
        for fact in self.revisions.range(..=revision).flat_map(|(_, facts)| facts) {
            if fact.value.is_some() {
                keys.insert(&fact.key, fact);
            } else {
                keys.remove(fact.key.as_slice());
            }
        }
        keys
    }
}
