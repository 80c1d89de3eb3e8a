//! Leases: their time to live and the keys that are attached to them.
//!
//! They are part of the replicated state. The leader decides when a lease expires, see
//! [`crate::mvcc::expiry`].

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::mvcc::error::MvccError;
use crate::mvcc::snapshot::Snapshot;
use crate::tree::{Entry, Tree};

/// Longest time to live, in seconds: etcd's limit.
pub const LEASE_TTL_MAX: i64 = 9_000_000_000;

/// Lease id of a key that has no lease.
pub const NO_LEASE: i64 = 0;

/// A lease as it was granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Id, never 0.
    pub id: i64,
    /// Time to live after each renewal, in seconds.
    pub ttl: i64,
    /// Time left at its last checkpoint, in seconds; 0 if it has had none since its renewal.
    pub remaining: i64,
}

/// Returns the time to live that is granted for a requested one, at least `ttl_min`.
///
/// The leader calls this before it replicates the grant.
pub fn granted_ttl(ttl: i64, ttl_min: i64) -> Result<i64, MvccError> {
    if ttl > LEASE_TTL_MAX {
        return Err(MvccError::LeaseTtlTooLarge { ttl, ttl_max: LEASE_TTL_MAX });
    }
    Ok(ttl.max(ttl_min))
}

#[derive(Debug, Clone, Default)]
pub(super) struct Leases {
    granted: Tree<Grant>,
    attached: Tree<Attachment>,
}

const ID_BYTES: usize = 8;

#[derive(Debug, Clone)]
struct Grant {
    id: [u8; ID_BYTES],
    lease: Lease,
}

/// Lease id followed by the key, so that the keys of a lease are neighbours in their order.
#[derive(Debug, Clone)]
struct Attachment(Arc<[u8]>);

impl Entry for Grant {
    fn key(&self) -> &[u8] {
        &self.id
    }
}

impl Entry for Attachment {
    fn key(&self) -> &[u8] {
        &self.0
    }
}

/// Encodes an id so that the order of bytes is that of the numbers, negative ones first.
fn id_bytes(id: i64) -> [u8; ID_BYTES] {
    (id ^ i64::MIN).to_be_bytes()
}

fn attachment(id: i64, key: &[u8]) -> Vec<u8> {
    [&id_bytes(id), key].concat()
}

impl Leases {
    /// Makes the leases from a list in ascending order of ids, and from pairs of lease id and
    /// attached key.
    pub(super) fn from_parts(leases: &[Lease], mut attached: Vec<(i64, &[u8])>) -> Self {
        attached.sort_unstable();
        let attached = attached.into_iter().map(|(id, key)| Attachment(attachment(id, key).into()));
        let granted = leases.iter().map(|lease| Grant { id: id_bytes(lease.id), lease: *lease });
        Self {
            granted: Tree::from_sorted(granted.collect()),
            attached: Tree::from_sorted(attached.collect()),
        }
    }

    pub(super) fn count(&self) -> usize {
        self.granted.live().count
    }

    pub(super) fn get(&self, id: i64) -> Option<&Lease> {
        self.granted.get(&id_bytes(id)).map(|grant| &grant.lease)
    }

    /// Iterates over the leases after an id, or over all.
    pub(super) fn after(&self, id: Option<i64>) -> impl Iterator<Item = &Lease> {
        let from = id.map_or_default(|id| attachment(id, b"\0"));
        self.granted.iter_from(&from).map(|grant| &grant.lease)
    }

    pub(super) fn keys(&self, id: i64) -> impl Iterator<Item = &[u8]> {
        let id = id_bytes(id);
        let attached = self.attached.iter_from(&id).map(|attachment| &*attachment.0);
        attached.map_while(move |composite| composite.strip_prefix(&id))
    }

    pub(super) fn grant(&mut self, lease: Lease) {
        self.granted.insert(Grant { id: id_bytes(lease.id), lease });
    }

    pub(super) fn remove(&mut self, id: i64) {
        self.granted.remove(&id_bytes(id));
    }

    /// Moves a key from one lease to another. Either can be [`NO_LEASE`].
    pub(super) fn move_key(&mut self, key: &[u8], from: i64, to: i64) {
        if from == to {
            return;
        }
        if from != NO_LEASE {
            self.attached.remove(&attachment(from, key));
        }
        if to != NO_LEASE {
            self.attached.insert(Attachment(attachment(to, key).into()));
        }
    }
}

impl Snapshot {
    pub fn lease(&self, id: i64) -> Option<Lease> {
        self.leases.get(id).copied()
    }

    /// Iterates over all leases by id, negative ones first.
    pub fn leases(&self) -> impl Iterator<Item = &Lease> {
        self.leases.after(None)
    }

    /// Returns the number of leases.
    pub fn leases_count(&self) -> usize {
        self.leases.count()
    }

    /// Iterates over the keys of a lease, in their order.
    pub fn lease_keys(&self, id: i64) -> impl Iterator<Item = &[u8]> {
        self.leases.keys(id)
    }
}
