//! Multi-version engine of the v3 keys: has every version of every key since the last compaction.
//!
//! ```text
//!  one writer                                                          many readers
//!  Store ── put, delete, txn, compact, leases ──▶ Snapshot ── clone ──▶ range, txn, follow, hash
//!                                                    │
//!                   ┌────────────────────────────────┼──────────────────────┐
//!              keys: Tree<KeyHistory>     log: Sequence<Version>      leases: Leases
//!              key ▶ newest, older        revision ▶ changes          id ▶ ttl; id+key
//!                   └──────────────┬─────────────────┘
//!                               Version: an encoded KeyValue, in memory of its own or in a
//!                               mapped part of a checkpoint
//! ```
//! A [`Snapshot`] is a few pointers and never changes. Before the writer changes a node that a
//! snapshot shares, it copies the node, once for each batch. So readers and the writer never wait
//! for each other, and a range, a watch or a checkpoint may take any time.
//!
//! From the compacted revision on, the log of events and the key histories have the same versions.
//! A compaction walks only the events that it drops, so its cost depends on the number of changes,
//! not of keys.
//!
//! Versions that a checkpoint has saved stay on disk; only the index stays in memory. See
//! [`parts`].
//!
//! Pure: the engine uses no clock, file or socket. Members that apply the same commands return the
//! same results, even if their compactions have freed different amounts of memory.
//!
//! **Not here:** errors on the wire (`rpc`), permissions (there are none), quotas and alarms
//! ([`crate::keys_v3`]), waiting for events (the watch server in `etcd`).

pub mod canonical;
pub mod compaction;
pub mod cursor;
pub mod error;
pub mod events;
pub mod expiry;
pub mod hash;
mod key_history;
pub mod key_range;
pub mod lease;
#[cfg(test)]
mod model;
pub mod parts;
pub mod range;
pub mod revision;
mod sequence;
pub mod snapshot;
pub mod store;
#[cfg(test)]
mod tests;
pub mod txn;
pub mod txn_check;
pub mod version;
pub mod wire;

pub use canonical::CanonicalChunks;
pub use cursor::{RangeChunk, RangeCursor, RangeEncoder};
pub use error::MvccError;
pub use events::{EventFilter, EventPage};
pub use expiry::LeaseExpiry;
pub use hash::KeysHash;
pub use key_range::KeyRange;
pub use lease::Lease;
pub use parts::{PartError, PartFile, PartsBuilder, SavedParts};
pub use range::{Range, RangeResult, SortOrder, SortTarget};
pub use revision::Revision;
pub use snapshot::Snapshot;
pub use store::Store;
pub use txn::{Compare, CompareResult, CompareTarget, DeleteRange, Op, OpOutcome, Put, Txn};
pub use txn_check::check_txn;
pub use version::{KeyValue, Version};
