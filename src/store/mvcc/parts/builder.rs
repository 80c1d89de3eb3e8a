//! Chooses the versions of the next parts and encodes them chunk by chunk.

use std::ops::ControlFlow;
use std::sync::Arc;

use crate::mvcc::parts::PartLimits;
use crate::mvcc::parts::encoder::PartEncoder;
use crate::mvcc::parts::part_file::PartFile;
use crate::mvcc::parts::version_walk::{VersionWalk, compacted_but_unsaved, first_unsaved_event};
use crate::mvcc::revision::NEVER_COMPACTED;
use crate::mvcc::store::Store;
use crate::mvcc::version::Version;

/// Parts that are being built. They work on a snapshot, so the store can change meanwhile.
#[derive(Debug)]
pub struct PartsBuilder {
    kept: Vec<Arc<PartFile>>,
    /// Versions that are written: those of rewritten parts, and newer ones.
    versions: VersionWalk,
    /// `true` if kept parts may still contain deleted keys, so that dropped tombstones must be
    /// written.
    write_tombstones: bool,
    part: PartEncoder,
    limits: PartLimits,
}

/// Consecutive bytes of a part.
#[derive(Debug)]
pub struct PartChunk {
    pub bytes: Vec<u8>,
    /// `true` if the part ends with this chunk.
    pub is_last: bool,
}

impl PartsBuilder {
    /// Decides which parts to keep, and starts to build the others.
    pub fn new(store: &Store, limits: PartLimits) -> Self {
        let (snapshot, saved) = (store.snapshot(), &store.saved);
        let mut unsaved = compacted_but_unsaved(&snapshot, saved.revision);
        let log_at = first_unsaved_event(&snapshot, saved.revision);
        let newer = snapshot.log.iter_from(log_at).map(Version::bytes);
        let mut new_bytes: u64 = unsaved.iter().map(Version::bytes).chain(newer).sum();
        let stored_bytes = snapshot.bytes;
        let dropped = (saved.bytes() + new_bytes).saturating_sub(stored_bytes);
        let (mut kept, mut rewritten) = (saved.parts.clone(), Vec::new());
        while let Some(last) = kept.last()
            && (dropped > stored_bytes || (last.bytes() <= new_bytes && !limits.is_final(last)))
        {
            new_bytes += last.bytes();
            rewritten.extend(kept.pop());
        }
        let write_tombstones = !kept.is_empty();
        if write_tombstones {
            unsaved.extend(unsaved_tombstones(store));
        }
        let mut versions = VersionWalk::new(snapshot, rewritten, unsaved, log_at);
        if write_tombstones {
            versions = versions.with_tombstones();
        }
        Self { kept, versions, write_tombstones, part: PartEncoder::new(limits), limits }
    }

    /// Returns the parts that stay as they are. The new parts come after them.
    pub fn kept(&self) -> &[Arc<PartFile>] {
        &self.kept
    }

    /// Returns the revision up to which the kept and the new parts are complete.
    pub fn revision(&self) -> i64 {
        self.versions.snapshot().revision
    }

    /// Returns the next bytes of the current part, or of the next part after a last chunk.
    pub fn next_chunk(&mut self) -> Option<PartChunk> {
        if !self.part.is_full() {
            self.fill_block();
        }
        let bytes = self.part.end_block();
        if !bytes.is_empty() {
            return Some(PartChunk { bytes, is_last: false });
        }
        if self.part.is_empty() {
            return None;
        }
        let part = std::mem::replace(&mut self.part, PartEncoder::new(self.limits));
        // The part may contain tombstones, so the next rewrite has to check each of its versions.
        let compacted = if self.write_tombstones {
            NEVER_COMPACTED
        } else {
            self.versions.snapshot().compact_revision
        };
        Some(PartChunk { bytes: part.end(compacted), is_last: true })
    }

    /// Adds versions until the block or the part is full, or no versions are left.
    fn fill_block(&mut self) {
        let part = &mut self.part;
        // Both ends are fine: the next call continues.
        let (ControlFlow::Break(()) | ControlFlow::Continue(())) = self.versions.each(|version| {
            part.push(version);
            if part.block_is_full() || part.is_full() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
    }
}

/// Returns the tombstones that a compaction has dropped, or will drop, before a part had them.
fn unsaved_tombstones(store: &Store) -> impl Iterator<Item = Version> {
    let (log, saved) = (&store.state.log, store.saved.revision);
    let from = log.partition_point(|event| event.main() <= saved);
    let dropped = |version: &&Version| version.main() < store.state.compact_revision;
    let waiting = log.iter_from(from).take_while(dropped);
    let waiting = waiting.filter(|version| version.is_tombstone());
    store.unsaved_tombstones.iter_from(0).chain(waiting).cloned()
}
