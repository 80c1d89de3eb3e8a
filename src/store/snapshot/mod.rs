//! Snapshots of the store as databases of etcd 3.5, so that stock etcd can read ours and we can read
//! those of stock etcd.
//!
//! ```text
//!  Machine ── SnapshotSource ─▶ DatabaseWriter ─▶ file, SHA-256
//!  file ── checked_meanwhile ─▶ SavedStore ─▶ state without keys, versions of the keys
//! ```
//!
//! | bucket | content |
//! |---|---|
//! | `key` | versions of the v3 keys by revision; a `t` after the revision marks a tombstone |
//! | `lease` | leases by id |
//! | `meta` | log index and term, revision of the last compaction |
//! | `members`, `members_removed`, `cluster` | members as JSON, the cluster's version |
//! | `alarm` | active alarms |
//! | `auth`, `authUsers`, `authRoles` | see `auth` |
//! | `corebox` | the v2 keys, and users and roles of the v2 API. Stock etcd ignores and keeps this bucket |
//!
//! A file ends with the SHA-256 of all bytes before.
//!
//! Files: `source` writes the content of a database, `saved` reads it, `auth` does both for users and
//! roles, `summary` describes a file, `extra` is our own bucket.
//!
//! **Not here:** the format of the file ([`crate::bbolt`]), transfer and restoration.

mod auth;
mod extra;
mod saved;
mod source;
mod summary;
#[cfg(test)]
mod tests;

pub use saved::{SavedStore, saved_keys_v2, saved_members};
pub use source::{SnapshotMember, SnapshotSource};
pub use summary::Summary;

use std::panic::resume_unwind;

use crate::bbolt::ReadError;
use base::exit::{HINT_OTHER_VERSION, Hint};
use base::sha256::Sha256;

/// etcd version whose data these are.
pub const ETCD_VERSION: &str = "3.5.0";

/// Length of the SHA-256 at the end of a file.
pub const HASH_BYTES: usize = 32;

/// The length of a database is a multiple of this. So a remainder of [`HASH_BYTES`] shows that there
/// is a hash.
const BLOCK_BYTES: usize = 512;

// etcd buckets.
const ALARM: &[u8] = b"alarm";
const CLUSTER: &[u8] = b"cluster";
const KEY: &[u8] = b"key";
const LEASE: &[u8] = b"lease";
const MEMBERS: &[u8] = b"members";
const MEMBERS_REMOVED: &[u8] = b"members_removed";
const META: &[u8] = b"meta";

// Keys in the bucket `meta`.
const CONSISTENT_INDEX: &[u8] = b"consistent_index";
const FINISHED_COMPACTION: &[u8] = b"finishedCompactRev";
const SCHEDULED_COMPACTION: &[u8] = b"scheduledCompactRev";
const TERM: &[u8] = b"term";

/// Mark after the revision of a tombstone.
const TOMBSTONE: u8 = b't';

/// Lease in the bucket `lease`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct LeaseRecord {
    #[prost(int64, tag = "1")]
    id: i64,
    #[prost(int64, tag = "2")]
    ttl: i64,
    #[prost(int64, tag = "3")]
    remaining: i64,
}

/// A snapshot cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The file has no hash at its end.
    #[error("snapshot missing hash but --skip-hash-check=false")]
    NoHash,
    /// The file has changed since it was written.
    #[error("expected sha256 {expected}, got {found}")]
    WrongHash {
        /// Hash at the end of the file, in hex.
        expected: String,
        /// Hash of the bytes before, in hex.
        found: String,
    },
    #[error("invalid database")]
    Database { source: ReadError },
    #[error("the bucket `{bucket}` is damaged: {what}")]
    Entry {
        bucket: &'static str,
        /// Description of the damage.
        what: String,
    },
    /// Our own bucket has another format.
    #[error(
        "the v2 keys have format version {found}, and this program reads only {}",
        extra::FORMAT
    )]
    Format {
        /// Its version.
        found: u32,
    },
}

impl From<ReadError> for SnapshotError {
    fn from(source: ReadError) -> Self {
        Self::Database { source }
    }
}

impl Hint for SnapshotError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::NoHash => {
                "copies of a data directory have no hash: add `etcdutl snapshot restore --skip-hash-check`"
            }
            Self::WrongHash { .. } | Self::Database { .. } | Self::Entry { .. } => {
                "use another copy of the file, or save the snapshot again with `etcdctl snapshot save`"
            }
            Self::Format { .. } => HINT_OTHER_VERSION,
        };
        Some(hint.to_owned())
    }
}

/// Use of the hash at the end of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HashCheck {
    /// The file must have the right one.
    Required,
    /// A wrong one is an error, but the file needs none.
    IfPresent,
    /// It is ignored.
    Skip,
}

/// Uses the bytes before the hash at the end of a file, and checks the hash in another thread meanwhile.
/// `work` must not do anything that cannot be undone: a wrong hash is reported after it.
pub fn checked_meanwhile<T, E: From<SnapshotError>>(
    file: &[u8],
    check: HashCheck,
    work: impl FnOnce(&[u8]) -> Result<T, E>,
) -> Result<T, E> {
    let hashed = file.split_last_chunk::<HASH_BYTES>();
    let Some((database, hash)) = hashed.filter(|_| file.len() % BLOCK_BYTES == HASH_BYTES) else {
        return if check == HashCheck::Required {
            Err(SnapshotError::NoHash.into())
        } else {
            work(file)
        };
    };
    std::thread::scope(|threads| {
        let found = (check != HashCheck::Skip).then(|| threads.spawn(|| Sha256::digest(database)));
        let worked = work(database);
        let found = found.map(|found| found.join().unwrap_or_else(|why| resume_unwind(why)));
        if let Some(found) = found.filter(|found| found != hash) {
            // This explains any other failure.
            let [expected, found] = [*hash, found].map(hex::encode);
            return Err(SnapshotError::WrongHash { expected, found }.into());
        }
        worked
    })
}
