//! Writer of the engine. It carries out one command after the other.

use crate::mvcc::compaction::Sweep;
use crate::mvcc::error::MvccError;
use crate::mvcc::key_history::KeyHistory;
use crate::mvcc::lease::{Lease, NO_LEASE};
use crate::mvcc::parts::{Eviction, SavedParts};
use crate::mvcc::sequence::Sequence;
use crate::mvcc::snapshot::{NEWEST, Snapshot};
use crate::mvcc::txn::{DeleteRange, Op, OpOutcome, Put};
use crate::mvcc::version::{KeyValue, Version};

/// The current state, and the writer's own data.
#[derive(Debug, Default)]
pub struct Store {
    pub(super) state: Snapshot,
    pub(super) sweep: Option<Sweep>,
    /// Parts of the last checkpoint.
    pub(super) saved: SavedParts,
    pub(super) eviction: Option<Eviction>,
    /// Tombstones that a compaction dropped before a checkpoint saved them. Older parts may still
    /// contain the deleted keys.
    pub(super) unsaved_tombstones: Sequence<Version>,
    /// Number of changes that the current command has made.
    written: u32,
    /// Buffer for encoding versions.
    scratch: Vec<u8>,
}

impl Store {
    /// Continues from a snapshot, which itself does not change.
    pub fn from_snapshot(snapshot: Snapshot) -> Self {
        Self { state: snapshot, ..Self::default() }
    }

    /// Returns a copy of the store that still refers to the last checkpoint.
    #[must_use]
    pub fn copied(&self) -> Self {
        let (saved, unsaved_tombstones) = (self.saved.clone(), self.unsaved_tombstones.clone());
        Self { saved, unsaved_tombstones, ..Self::from_snapshot(self.snapshot()) }
    }

    /// Returns a snapshot of the current state.
    pub fn snapshot(&self) -> Snapshot {
        self.state.clone()
    }

    /// Borrows the current state. This is cheaper than a snapshot, but blocks the writer.
    pub fn now(&self) -> &Snapshot {
        &self.state
    }

    /// Carries out one operation as a revision of its own.
    pub fn op(&mut self, op: &Op<'_>) -> Result<OpOutcome, MvccError> {
        match op {
            Op::Put(put) => {
                self.check_put(put)?;
                let outcome = self.put(put);
                self.commit();
                Ok(outcome)
            }
            Op::DeleteRange(delete) => {
                let outcome = self.delete_range(delete);
                self.commit();
                Ok(outcome)
            }
            Op::Range(range) => {
                let result = self.state.range(range)?.into_owned();
                Ok(OpOutcome::Range { revision: self.state.revision, result })
            }
            Op::Txn(txn) => self.txn(txn).map(OpOutcome::Txn),
        }
    }

    pub fn lease_grant(&mut self, id: i64, ttl: i64) -> Result<(), MvccError> {
        if id == NO_LEASE {
            return Err(MvccError::LeaseNotFound { id });
        }
        if self.state.leases.get(id).is_some() {
            return Err(MvccError::LeaseExists { id });
        }
        self.state.leases.grant(Lease { id, ttl, remaining: 0 });
        Ok(())
    }

    /// Records the remaining time of a lease, unless it has been revoked.
    pub fn lease_checkpoint(&mut self, id: i64, remaining: i64) {
        if let Some(lease) = self.state.lease(id) {
            self.state.leases.grant(Lease { remaining, ..lease });
        }
    }

    /// Revokes a lease: deletes its keys in their order, in one revision.
    pub fn lease_revoke(&mut self, id: i64) -> Result<(), MvccError> {
        if self.state.leases.get(id).is_none() {
            return Err(MvccError::LeaseNotFound { id });
        }
        let keys: Vec<Box<[u8]>> = self.state.leases.keys(id).map(Box::from).collect();
        for key in keys {
            self.delete(&key);
        }
        self.commit();
        self.state.leases.remove(id);
        Ok(())
    }

    /// Returns the revision that reads of the current command see.
    pub(super) fn revision_within(&self) -> i64 {
        self.state.revision + i64::from(self.written > 0)
    }

    /// Ends a command: its changes become the next revision.
    pub(super) fn commit(&mut self) {
        self.state.revision = self.revision_within();
        self.written = 0;
    }

    /// Checks that the key and the lease that a put refers to exist.
    pub(super) fn check_put(&self, put: &Put<'_>) -> Result<(), MvccError> {
        if (put.ignore_value || put.ignore_lease) && self.state.get(put.key).is_none() {
            return Err(MvccError::KeyNotFound);
        }
        if put.lease != NO_LEASE && self.state.leases.get(put.lease).is_none() {
            return Err(MvccError::LeaseNotFound { id: put.lease });
        }
        Ok(())
    }

    /// Puts a key within the current command, after [`Store::check_put`].
    pub(super) fn put(&mut self, put: &Put<'_>) -> OpOutcome {
        let head = self.append(put.key, Some(put));
        OpOutcome::Put { revision: self.revision_within(), prev: head.filter(|_| put.prev_kv) }
    }

    /// Deletes a range within the current command.
    pub(super) fn delete_range(&mut self, delete: &DeleteRange<'_>) -> OpOutcome {
        let doomed: Vec<Version> = self.state.seen(delete.range, NEWEST).cloned().collect();
        for version in &doomed {
            self.delete(version.key());
        }
        let deleted = doomed.len();
        let prev = if delete.prev_kv { doomed } else { Vec::new() };
        OpOutcome::DeleteRange { revision: self.revision_within(), deleted, prev }
    }

    fn delete(&mut self, key: &[u8]) {
        if self.state.get(key).is_some() {
            self.append(key, None);
        }
    }

    /// Adds the newest version of a key: that of `put`, or else a tombstone. Returns the live version before it.
    fn append(&mut self, key: &[u8], put: Option<&Put<'_>>) -> Option<Version> {
        let Snapshot { revision, keys, log, leases, bytes, .. } = &mut self.state;
        let tombstone = KeyValue { key, mod_revision: *revision + 1, ..KeyValue::default() };
        let mut head = None;
        keys.write(key, |history| {
            head = history.as_deref().and_then(KeyHistory::live).cloned();
            let before = head.as_ref().map_or_default(Version::fields);
            let fields = put.map_or(tombstone, |put| KeyValue {
                create_revision: if head.is_none() {
                    tombstone.mod_revision
                } else {
                    before.create_revision
                },
                version: before.version + 1,
                value: if put.ignore_value { before.value } else { put.value },
                lease: if put.ignore_lease { before.lease } else { put.lease },
                ..tombstone
            });
            let version = Version::new(&fields, self.written, &mut self.scratch);
            leases.move_key(key, before.lease, fields.lease);
            *bytes += version.bytes();
            log.push(version.clone());
            let Some(history) = history else { return Some(KeyHistory::new(version)) };
            history.push(version);
            None
        });
        self.written += 1;
        head
    }
}
