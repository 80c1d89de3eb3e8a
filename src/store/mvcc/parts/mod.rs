//! Versions of the v3 keys in part files, which are written once and then mapped.
//!
//! ```text
//!  revisions  1 ────────────────────▶ 700 ────▶ 820 ▶ 860 ▶ now
//!             part                    part      part  newer versions: PartsBuilder's next part
//!             in the order of revisions, with an index in the order of keys
//!
//!  Store ─ PartsBuilder ─▶ bytes of parts ─ (store::checkpoint writes and maps them) ─▶ SavedParts
//!    ▲                                                                                      │
//!    ├── eviction: versions in memory become references into parts, step by step ◀──────────┤
//!    └── load: at a start, makes the tree and the log of events from the parts ◀────────────┘
//! ```
//! The next checkpoint merges a small part with the newer versions, unless the part is larger than
//! they are. So there are few parts, and a version is rewritten only as often as its part can
//! double before it is large enough. Rewriting leaves out what a compaction has dropped. Once more
//! bytes are dropped than are left, all parts are rewritten, so the store needs no defragmentation.
//!
//! The index stays in memory: about 90 MiB for a million keys with values of 256 bytes. While a
//! million such puts arrive, at most 157 MiB are in use.
//!
//! Pure: the module returns the bytes of parts and reads mapped ones.
//!
//! Files: `part_file` reads a part, `encoder` encodes one, `builder` chooses the versions of the
//! next parts, `version_walk` gives them in their order, `load` makes a store from parts, `eviction` frees the memory of saved versions.
//!
//! **Not here:** files and their names; see [`crate::checkpoint`].

mod builder;
mod encoder;
mod eviction;
mod load;
mod part_file;
#[cfg(test)]
pub(crate) mod tests;
mod version_walk;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::mvcc::lease::Lease;
pub use crate::mvcc::parts::builder::{PartChunk, PartsBuilder};
pub(crate) use crate::mvcc::parts::encoder::PartEncoder;
pub(super) use crate::mvcc::parts::eviction::Eviction;
pub use crate::mvcc::parts::part_file::{FORMAT, PartError, PartFile};
pub use crate::mvcc::parts::version_walk::VersionWalk;
use crate::mvcc::snapshot::Snapshot;

/// Sizes at which blocks and parts are full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartLimits {
    /// Size of a full block, in bytes.
    pub block_bytes: usize,
    /// Size of a full part, in bytes.
    pub part_bytes: u64,
    /// Number of versions in a full part.
    pub part_versions: usize,
    /// A part that reaches `1 / merge_divisor` of a full one is never merged again.
    pub merge_divisor: usize,
}

impl PartLimits {
    /// Limits of the product.
    ///
    /// - Blocks have 256 KiB: much more than their checksum, and little enough to be held in
    ///   memory.
    /// - Parts have 64 MiB. Rewriting and evicting one of 256 MiB took seconds, in which no other
    ///   checkpoint could begin, and 100,000 new versions arrived every two seconds.
    /// - Sorting a part takes about 36 bytes of memory for each version.
    /// - Parts of 8 MiB are not merged. A checkpoint under load has more, so its versions are
    ///   written once. When such parts were merged, each version was written, sorted and evicted
    ///   three times.
    pub const PRODUCT: Self = Self {
        block_bytes: 256 << 10,
        part_bytes: 64 << 20,
        part_versions: 1 << 18,
        merge_divisor: 8,
    };

    /// Returns `true` if a part is large enough never to be merged again.
    fn is_final(&self, part: &PartFile) -> bool {
        part.bytes() >= self.part_bytes / self.merge_divisor as u64
            || part.count() >= self.part_versions / self.merge_divisor
    }
}

/// Parts of one checkpoint.
#[derive(Debug, Clone, Default)]
pub struct SavedParts {
    /// Parts in the order of revisions.
    pub parts: Vec<Arc<PartFile>>,
    /// Revision up to which the parts are complete.
    pub revision: i64,
}

impl SavedParts {
    /// Returns the size of all versions in the parts, as the quota counts it.
    pub fn bytes(&self) -> u64 {
        self.parts.iter().map(|part| part.bytes()).sum()
    }

    /// Returns `true` if `part` is one of these. Most calls are about the newest parts, so the
    /// search begins there.
    fn has(&self, part: &Arc<PartFile>) -> bool {
        self.parts.iter().rev().any(|own| Arc::ptr_eq(own, part))
    }
}

/// State of a store without its versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreHeader {
    /// Revision of the last change.
    pub revision: i64,
    /// Revision of the last compaction.
    pub compact_revision: i64,
    /// Leases in ascending order of their ids.
    pub leases: Vec<Lease>,
}

impl StoreHeader {
    /// Returns the header of a snapshot.
    pub fn of(snapshot: &Snapshot) -> Self {
        Self {
            revision: snapshot.revision,
            compact_revision: snapshot.compact_revision,
            leases: snapshot.leases().copied().collect(),
        }
    }
}
