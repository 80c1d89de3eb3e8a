//! Compaction: drops history at once for readers, and frees its memory step by step.
//!
//! A compaction takes effect when it is applied. [`Store::compact_step`] then frees memory between
//! batches, so that no batch waits for a large compaction. The events up to the compacted revision
//! name the keys that have versions to drop. The events before it are dropped too.

use crate::mvcc::error::MvccError;
use crate::mvcc::store::Store;
use crate::mvcc::version::Version;

/// Number of events that are dropped from the log together, since the rest of a chunk is copied
/// each time. With steps of 500 events, a million revisions are swept in 7 s while clients put; it
/// had taken more than 10 s.
const DROPPED_TOGETHER: usize = 4096;

/// Progress of the steps.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Sweep {
    /// Number of events at the front of the log that are done and will be dropped.
    swept: usize,
    /// Number of events after them that are done and stay: those of the compacted revision itself.
    kept: usize,
}

impl Store {
    /// Compacts the history before `revision`.
    pub fn compact(&mut self, revision: i64) -> Result<(), MvccError> {
        let compact_revision = self.state.compact_revision;
        if revision <= compact_revision {
            return Err(MvccError::Compacted { compact_revision });
        }
        if revision > self.state.revision {
            return Err(MvccError::FutureRevision { current: self.state.revision });
        }
        self.state.compact_revision = revision;
        self.sweep = Some(Sweep::default());
        Ok(())
    }

    /// Frees memory that the last compaction dropped, for up to `events_max` events; returns `true`
    /// if there is more to free.
    pub fn compact_step(&mut self, events_max: usize) -> bool {
        let Some(Sweep { mut swept, mut kept }) = self.sweep else { return false };
        let revision = self.state.compact_revision;
        let events_max = events_max.max(1);
        let events = self.state.log.iter_from(swept + kept).take(events_max);
        let versions: Vec<_> =
            events.cloned().take_while(|version| version.main() <= revision).collect();
        for version in &versions {
            self.compact_key(version.key(), revision);
        }
        let before = versions.partition_point(|version| version.main() < revision);
        swept += before;
        // Events of the compacted revision come after all that are dropped.
        kept += versions.len() - before;
        let finished = versions.len() < events_max;
        if finished || swept >= DROPPED_TOGETHER {
            self.drop_events(swept);
            swept = 0;
        }
        self.sweep = (!finished).then_some(Sweep { swept, kept });
        !finished
    }

    /// Drops the first `count` events.
    fn drop_events(&mut self, count: usize) {
        // Needed even before the first checkpoint: one may be in progress, of a copy of the store
        // that still has the deleted keys.
        let dropped = self.state.log.iter_from(0).take(count);
        let unsaved = dropped.filter(|version| version.main() > self.saved.revision);
        let tombstones = unsaved.filter(|version| version.is_tombstone());
        tombstones.for_each(|version| self.unsaved_tombstones.push(version.clone()));
        self.state.log.drop_front(count);
    }

    fn compact_key(&mut self, key: &[u8], revision: i64) {
        // The first event of a deleted key dropped its whole history; later events find nothing.
        let Some(history) = self.state.keys.get(key) else { return };
        let dropped = history.dropped_by(revision);
        if dropped.versions == 0 {
            return;
        }
        let bytes: u64 = history.versions().take(dropped.versions).map(Version::bytes).sum();
        self.state.bytes -= bytes;
        if dropped.all {
            self.state.keys.remove(key);
        } else {
            self.state.keys.update(key, |history| history.drop_oldest(dropped.versions));
        }
    }
}
