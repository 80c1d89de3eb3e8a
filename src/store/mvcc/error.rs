//! Errors of the engine. `rpc` converts them to those that a client receives.

use serde::{Deserialize, Serialize};

/// A request that cannot be carried out. It has changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum MvccError {
    #[error("the history before revision {compact_revision} is compacted; ask from there on")]
    Compacted {
        /// Revision of the last compaction, the oldest one that can be read.
        compact_revision: i64,
    },
    #[error("the store is at revision {current}, before the one that was asked for")]
    FutureRevision {
        /// Current revision of the store.
        current: i64,
    },
    #[error("the request names no key")]
    KeyNotProvided,
    /// A put keeps the value or the lease of a key that does not exist.
    #[error("there is no such key whose value or lease could be kept; put it with both")]
    KeyNotFound,
    #[error("the put keeps the key's value and brings another; leave one of them out")]
    ValueProvided,
    #[error("the put keeps the key's lease and brings another; leave one of them out")]
    LeaseProvided,
    #[error("the transaction has more than {ops_max} operations; make it several")]
    TooManyOps { ops_max: usize },
    #[error("the transaction writes one key more than once")]
    DuplicateKey,
    #[error("there is no lease {id:016x}; grant it first")]
    LeaseNotFound { id: i64 },
    #[error("the lease {id:016x} exists already; choose another id")]
    LeaseExists { id: i64 },
    #[error("a lease cannot live {ttl} s; the most is {ttl_max} s")]
    LeaseTtlTooLarge {
        /// Requested time to live, in seconds.
        ttl: i64,
        /// Longest time to live, in seconds.
        ttl_max: i64,
    },
}
