//! Goes through the versions of a store in the order of revisions.

use std::cmp::Reverse;
use std::ops::ControlFlow;
use std::sync::Arc;

use crate::mvcc::parts::part_file::PartFile;
use crate::mvcc::snapshot::Snapshot;
use crate::mvcc::store::Store;
use crate::mvcc::version::Version;
use crate::tree::Entry as _;

/// Number of keys to step over before a look-up in the tree is cheaper.
const WALKED_MAX: usize = 8;

/// Position in the versions of a store. It works on a snapshot, so the store can change meanwhile.
///
/// Versions come from the parts of a checkpoint first, then from memory. Those that a compaction
/// has dropped are left out.
#[derive(Debug)]
pub struct VersionWalk {
    snapshot: Snapshot,
    /// Parts whose versions come first, the oldest one last.
    parts: Vec<Arc<PartFile>>,
    /// Position in the current part.
    at: Option<PartCursor>,
    /// Versions that are in no part and no longer in the log of events, the oldest one last.
    unsaved: Vec<Version>,
    /// Position of the next event in the log.
    log_at: usize,
    /// `true` to include the tombstones of the parts that a compaction has dropped.
    with_tombstones: bool,
}

/// Position in a part.
#[derive(Debug)]
struct PartCursor {
    part: Arc<PartFile>,
    /// `true` for each version that is kept; `None` if all are.
    keep: Option<Vec<bool>>,
    at: usize,
}

impl Store {
    /// Starts to go through all versions that no compaction has dropped.
    ///
    /// Takes the memory of one `bool` for each version of a part, and of the versions that no
    /// checkpoint has.
    pub fn versions(&self) -> VersionWalk {
        let (snapshot, saved) = (self.snapshot(), &self.saved);
        let parts = saved.parts.iter().rev().cloned().collect();
        let unsaved = compacted_but_unsaved(&snapshot, saved.revision);
        let log_at = first_unsaved_event(&snapshot, saved.revision);
        VersionWalk::new(snapshot, parts, unsaved, log_at)
    }
}

impl VersionWalk {
    /// Starts with `parts`, the oldest one last, then `unsaved` in any order, then the events from
    /// an index on.
    pub(super) fn new(
        snapshot: Snapshot,
        parts: Vec<Arc<PartFile>>,
        mut unsaved: Vec<Version>,
        log_at: usize,
    ) -> Self {
        unsaved.sort_unstable_by_key(|version| Reverse(version.revision()));
        Self { snapshot, parts, at: None, unsaved, log_at, with_tombstones: false }
    }

    /// Includes the tombstones of the parts that a compaction has dropped.
    pub(super) fn with_tombstones(self) -> Self {
        Self { with_tombstones: true, ..self }
    }

    /// Returns the snapshot whose versions these are.
    pub(super) fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    /// Gives the next versions to `take` until it breaks or none are left.
    pub fn each<B>(&mut self, mut take: impl FnMut(Version) -> ControlFlow<B>) -> ControlFlow<B> {
        while let Some(version) = self.next_of_parts().or_else(|| self.unsaved.pop()) {
            take(version)?;
        }
        for event in self.snapshot.log.iter_from(self.log_at) {
            self.log_at += 1;
            take(event.clone())?;
        }
        ControlFlow::Continue(())
    }

    /// Returns the next version that is kept from the parts.
    fn next_of_parts(&mut self) -> Option<Version> {
        loop {
            if self.at.is_none() {
                let part = self.parts.pop()?;
                let keep = self.versions_to_keep(&part);
                self.at = Some(PartCursor { part, keep, at: 0 });
            }
            let within = self.at.as_mut()?;
            while within.at < within.part.count() {
                let at = within.at;
                within.at += 1;
                if within.keep.as_ref().is_none_or(|keep| keep[at]) {
                    return Some(within.part.version(at));
                }
            }
            self.at = None;
        }
    }

    /// Returns `true` for each version of a part that is kept; `None` if all are.
    fn versions_to_keep(&self, part: &Arc<PartFile>) -> Option<Vec<bool>> {
        let compacted = self.snapshot.compact_revision;
        if part.compact_revision() == compacted {
            return None;
        }
        let mut keep = vec![false; part.count()];
        let mut histories = self.snapshot.keys.iter().peekable();
        for at in (0..part.count()).map(|at| part.in_order_of_keys(at)) {
            let version = part.version(at);
            let key = version.key();
            let mut walked = 0;
            while histories.peek().is_some_and(|history| history.key() < key) {
                if walked == WALKED_MAX {
                    histories = self.snapshot.keys.iter_from(key).peekable();
                    break;
                }
                histories.next();
                walked += 1;
            }
            let history = histories.peek().filter(|history| history.key() == key);
            let kept = history.is_some_and(|history| history.keeps(version.revision(), compacted));
            keep[at] = kept || (self.with_tombstones && version.is_tombstone());
        }
        Some(keep)
    }
}

/// Returns the index of the first event that is in no part and that no compaction has dropped.
pub(super) fn first_unsaved_event(snapshot: &Snapshot, saved: i64) -> usize {
    let from = snapshot.compact_revision.max(saved + 1);
    snapshot.log.partition_point(|event| event.main() < from)
}

/// Returns the versions that a compaction has kept, but that are neither in a part nor in the log
/// of events.
pub(super) fn compacted_but_unsaved(snapshot: &Snapshot, saved: i64) -> Vec<Version> {
    let compacted = snapshot.compact_revision;
    let mut seen = Vec::new();
    if saved + 1 >= compacted {
        return seen;
    }
    for history in snapshot.keys.iter() {
        // If the newest version is in a part, so are the older ones: they are not even looked at.
        if history.head().part().is_some_and(|part| part.last() <= saved) {
            continue;
        }
        let dropped = history.dropped_by(compacted);
        let kept = history.versions_from(dropped.versions);
        let missing = kept.filter(|version| (saved + 1..compacted).contains(&version.main()));
        seen.extend(missing.cloned());
    }
    seen
}
