//! Immutable state of the store at one moment.

use std::ptr;

use crate::mvcc::error::MvccError;
use crate::mvcc::key_history::KeyHistory;
use crate::mvcc::key_range::KeyRange;
use crate::mvcc::lease::Leases;
use crate::mvcc::revision;
use crate::mvcc::sequence::Sequence;
use crate::mvcc::version::Version;
use crate::tree::{Entry as _, LiveTotals, Tree};

/// State of the store at one moment. Cloning it increments a few counters.
#[derive(Debug, Clone)]
pub struct Snapshot {
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
    pub(super) keys: Tree<KeyHistory>,
    /// Versions from the compacted revision on, in the order of revisions.
    ///
    /// An event does not refer to the version before it: eviction would have to find and replace that
    /// too, under the lock that puts need. Few watchers want it, and it is looked up for them.
    pub(super) log: Sequence<Version>,
    pub(super) leases: Leases,
    /// Size of all versions that are kept, in bytes.
    pub(super) bytes: u64,
}

impl Default for Snapshot {
    fn default() -> Self {
        Self {
            revision: revision::FIRST,
            compact_revision: revision::NEVER_COMPACTED,
            keys: Tree::default(),
            log: Sequence::default(),
            leases: Leases::default(),
            bytes: 0,
        }
    }
}

/// Revision at which readers see the newest versions, even those of an unfinished transaction.
pub(super) const NEWEST: i64 = i64::MAX;

impl Snapshot {
    /// Returns the revision of the last change.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the revision of the last compaction, before which nothing can be read; -1 if there
    /// was none.
    pub fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// Returns the size of all versions that are kept, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of keys that exist.
    pub fn keys_count(&self) -> usize {
        self.keys.live().count
    }

    /// Returns the newest version of a key that exists.
    pub fn get(&self, key: &[u8]) -> Option<&Version> {
        self.keys.get(key)?.live()
    }

    /// Checks the revision of a request and converts it: 0 or less becomes [`NEWEST`].
    pub(super) fn readable(&self, revision: i64) -> Result<i64, MvccError> {
        if revision <= 0 {
            return Ok(NEWEST);
        }
        if revision > self.revision {
            return Err(MvccError::FutureRevision { current: self.revision });
        }
        if revision < self.compact_revision {
            return Err(MvccError::Compacted { compact_revision: self.compact_revision });
        }
        Ok(revision)
    }

    /// Iterates over the versions of a range that readers at revision `at` see, in the order of
    /// keys. `at` comes from [`Snapshot::readable`].
    pub(super) fn seen<'v>(
        &'v self,
        range: KeyRange<&'v [u8]>,
        at: i64,
    ) -> impl Iterator<Item = &'v Version> {
        // Most requests are for one key, and a look-up is faster than a walk.
        let one = match range {
            KeyRange::One(key) => Some(self.keys.get(key)),
            KeyRange::Span { .. } | KeyRange::From(_) => None,
        };
        let many = one.is_none().then(|| self.keys.iter_from(range.start()));
        let many =
            many.into_iter().flatten().take_while(move |history| range.reaches(history.key()));
        one.flatten().into_iter().chain(many).filter_map(move |history| history.live_at(at))
    }

    /// Returns the number of existing keys in a range and their size in an answer. Takes two
    /// look-ups.
    pub(super) fn newest(&self, range: KeyRange<&[u8]>) -> LiveTotals {
        match range {
            KeyRange::One(key) => self.keys.get(key).map_or_default(KeyHistory::totals),
            KeyRange::Span { .. } if range.is_empty() => LiveTotals::default(),
            KeyRange::Span { from, to } => self.keys.live_before(to) - self.keys.live_before(from),
            KeyRange::From(from) => self.keys.live() - self.keys.live_before(from),
        }
    }

    /// Counts the keys of a range that readers at revision `at` see.
    ///
    /// Takes two look-ups for the newest revision. For an older one it takes as many steps as there
    /// are later changes or keys in the range, whichever are fewer.
    pub(super) fn count(&self, range: KeyRange<&[u8]>, at: i64) -> usize {
        if matches!(range, KeyRange::One(_)) {
            return self.seen(range, at).count();
        }
        let newest = self.newest(range).count;
        if at == NEWEST || range.is_empty() {
            return newest;
        }
        let since = self.log.partition_point(|event| event.main() <= at);
        if self.log.len() - since > newest {
            return self.count_each(range, at);
        }
        let mut changed: Vec<&[u8]> = self.log.iter_from(since).map(Version::key).collect();
        changed.retain(|key| range.contains(key));
        changed.sort_unstable();
        changed.dedup();
        let histories = || changed.iter().filter_map(|key| self.keys.get(key));
        let now = histories().filter(|history| history.is_live()).count();
        let then = histories().filter(|history| history.live_at(at).is_some()).count();
        newest - now + then
    }

    /// Counts the keys of a range, which is not empty, one by one. It reads no key on its way, since each would miss
    /// the CPU's caches.
    fn count_each(&self, range: KeyRange<&[u8]>, at: i64) -> usize {
        let end = match range {
            KeyRange::Span { to, .. } => self.keys.iter_from(to).next(),
            KeyRange::One(_) | KeyRange::From(_) => None,
        };
        let is_within = |history: &&KeyHistory| end.is_none_or(|end| !ptr::eq(*history, end));

        let histories = self.keys.iter_from(range.start()).take_while(is_within);
        histories.filter(|history| history.live_at(at).is_some()).count()
    }
}
