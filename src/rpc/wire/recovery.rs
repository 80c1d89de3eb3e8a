//! Files in a member's data directory by which `corebox cluster recover` asks the store for a recovery.
//!
//! The store does the work, since it has the settings and the lock of the data.

use serde::{Deserialize, Serialize};

/// File with a [`Request`]. It counts only while the command holds a lock on it, so an interrupted command has no
/// later effect. The store renames it when it begins.
pub const REQUEST: &str = "recover.json";
/// New name of that file. A store that finds it at its start finishes the recovery.
pub const TAKEN: &str = "recover.taken";
/// File with the snapshot, for [`Source::Snapshot`].
pub const SNAPSHOT: &str = "recover.db";
/// File with the [`Outcome`]. A success is written only when the recovered member serves its clients.
pub const OUTCOME: &str = "recover.result";

/// Order to continue as a cluster of one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub source: Source,
    /// Time after which nobody waits for it, in seconds since 1970. The store then ignores it.
    pub until: u64,
    /// `true` for the snapshot of another cluster, whose identity and settings are left out.
    #[serde(default)]
    pub is_foreign: bool,
}

/// Data with which a cluster continues.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    /// That of the member.
    OwnData,
    /// That of [`SNAPSHOT`].
    Snapshot,
}

/// Result of a request. The error is a sentence for the operator.
pub type Outcome = Result<(), String>;
