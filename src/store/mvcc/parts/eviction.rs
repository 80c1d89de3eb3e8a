//! Frees the memory of versions that a checkpoint has saved.
//!
//! Each version in memory is replaced by a reference to its copy in a mapped part. This happens in
//! steps between batches: first through the keys in their order, so that few steps touch the same
//! leaf of the tree, then through the log of events. Older snapshots keep the versions that they
//! refer to.
//!
//! Puts wait for a running step. So its limit counts versions, not leaves of the tree: where keys
//! have long histories, one leaf has thousands of versions.

use std::ops::Range;
use std::sync::Arc;

use crate::mvcc::key_history::KeyHistory;
use crate::mvcc::parts::SavedParts;
use crate::mvcc::parts::part_file::PartFile;
use crate::mvcc::revision::Revision;
use crate::mvcc::store::Store;
use crate::mvcc::version::Version;
use crate::tree::Entry as _;

/// Number of events without work that take as long as replacing one.
const PASSED_FOR_ONE: usize = 16;

/// Progress of the steps.
#[derive(Debug)]
pub(in crate::mvcc) struct Eviction {
    /// Parts whose versions are still in memory, the next one last.
    parts: Vec<Arc<PartFile>>,
    /// Number of versions of the next part that are done, in the order of keys.
    done: usize,
    /// Next event.
    next: Revision,
}

impl Store {
    /// Returns the parts of the last checkpoint.
    pub fn saved_parts(&self) -> &SavedParts {
        &self.saved
    }

    /// Records a new checkpoint of this store, and returns the old parts that it no longer has.
    ///
    /// [`Store::evict_step`] then replaces the versions in memory. The caller should hold the
    /// returned parts until it is done, or the last step has to unmap them.
    pub fn adopt(&mut self, saved: SavedParts) -> Vec<Arc<PartFile>> {
        let before = self.eviction.take();
        let waiting = before.as_ref().map_or(&[][..], |eviction| &eviction.parts);
        let both = self.saved.parts.iter().zip(&saved.parts);
        let stay = both.take_while(|(old, new)| Arc::ptr_eq(old, new)).count();
        let waits = |part: &Arc<PartFile>| waiting.iter().any(|other| Arc::ptr_eq(other, part));
        let wanted = |(at, part): &(usize, &Arc<PartFile>)| *at >= stay || waits(part);
        let new = saved.parts.iter().enumerate().rev().filter(wanted);
        let parts: Vec<_> = new.map(|(_, part)| part.clone()).collect();
        // Events before the first of these parts were evicted together with older parts.
        let first = parts.last().map(|part| Revision { main: part.first(), sub: 0 });
        let next = before.iter().map(|eviction| eviction.next).chain(first).min();
        self.eviction = next.map(|next| Eviction { parts, done: 0, next });
        let saved_tombstones =
            self.unsaved_tombstones.partition_point(|version| version.main() <= saved.revision);
        self.unsaved_tombstones.drop_front(saved_tombstones);
        let before = std::mem::replace(&mut self.saved, saved);
        before.parts.into_iter().skip(stay).filter(|part| !self.saved.has(part)).collect()
    }

    /// Evicts up to `versions_max` saved versions; returns `true` if there is more to do.
    pub fn evict_step(&mut self, versions_max: usize) -> bool {
        let Some(mut eviction) = self.eviction.take() else { return false };
        let more = if let Some(part) = eviction.parts.last() {
            eviction.done = self.evict_keys(part, eviction.done, versions_max);
            if eviction.done >= part.count() {
                eviction.parts.pop();
                eviction.done = 0;
            }
            true
        } else {
            let next = self.evict_events(eviction.next, versions_max);
            eviction.next = next.unwrap_or(eviction.next);
            next.is_some()
        };
        self.eviction = more.then_some(eviction);
        more
    }

    /// Continues in a part's order of keys and returns the new position.
    fn evict_keys(&mut self, part: &Arc<PartFile>, done: usize, versions_max: usize) -> usize {
        let end = part.count().min(done.saturating_add(versions_max.max(1)));
        let mut at = done;
        while at < end {
            let first = part.version(part.in_order_of_keys(at));
            let evict = |histories: &mut [KeyHistory]| evict_in_leaf(histories, part, at..end);
            at = self.state.keys.change_leaf(first.key(), evict);
        }
        at
    }

    /// Continues in the log of events and returns the next event, if there is one.
    fn evict_events(&mut self, next: Revision, versions_max: usize) -> Option<Revision> {
        let saved = &self.saved;
        let log = &mut self.state.log;
        let is_wanted = |version: &Version| is_evictable(version, saved);
        let from = log.partition_point(|version| version.revision() < next);
        let passed_max = versions_max.saturating_mul(PASSED_FOR_ONE);
        let passed = log.iter_from(from).take(passed_max).take_while(|version| !is_wanted(version));
        let first = from + passed.count();
        let mut finder = VersionFinder { saved, hint: None };
        log.change(first, versions_max.max(1), is_wanted, |version| {
            if let Some(found) = finder.find(version.revision()) {
                *version = found;
            }
        });
        log.get(first + versions_max.max(1)).map(Version::revision)
    }
}

/// Returns `true` if a saved version is still in memory, or in a part that the checkpoint no longer
/// has.
fn is_evictable(version: &Version, saved: &SavedParts) -> bool {
    match version.part() {
        Some(part) => !saved.has(part),
        None => version.main() <= saved.revision,
    }
}

/// Evicts versions of neighbouring keys. Returns the new position in the part's order of keys,
/// which is at least one further.
fn evict_in_leaf(histories: &mut [KeyHistory], part: &Arc<PartFile>, range: Range<usize>) -> usize {
    let version = |at| part.version(part.in_order_of_keys(at));
    let (mut index, mut at, mut same) = (0, range.start, Vec::new());
    while at < range.end {
        let first = version(at);
        let key = first.key();
        index += histories[index..].iter().take_while(|history| history.key() < key).count();
        if index == histories.len() && at > range.start {
            return at;
        }
        same.clear();
        same.extend((at..range.end).map(version).take_while(|version| version.key() == key));
        // A key that is missing was compacted meanwhile.
        if let Some(history) = histories.get_mut(index).filter(|history| history.key() == key) {
            history.replace(&same);
        }
        at += same.len();
    }
    at
}

/// Finds versions in parts by their revisions; ascending revisions are fast.
struct VersionFinder<'a> {
    saved: &'a SavedParts,
    /// Position after the last version that was found.
    hint: Option<(&'a Arc<PartFile>, usize)>,
}

impl VersionFinder<'_> {
    fn find(&mut self, revision: Revision) -> Option<Version> {
        let hinted = self
            .hint
            .filter(|(part, at)| *at < part.count() && part.version(*at).revision() == revision);
        let (part, at) = hinted.or_else(|| {
            let parts = &self.saved.parts;
            // A revision can begin in one part and continue in the next ones.
            let from = parts.partition_point(|part| part.last() < revision.main);
            let may_have = |part: &&Arc<PartFile>| part.first() <= revision.main;
            let mut parts = parts[from..].iter().take_while(may_have);
            parts.find_map(|part| Some((part, part.find(revision)?)))
        })?;
        self.hint = Some((part, at + 1));
        Some(part.version(at))
    }
}
