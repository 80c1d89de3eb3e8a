//! Makes a store from parts, without sorting keys or copying values.
//!
//! The first pass goes through the revisions: it checks every block and makes the log of events.
//! The second pass goes through the keys of all parts side by side, so that the versions of each
//! key come together, and makes the tree.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use crate::mvcc::key_history::KeyHistory;
use crate::mvcc::lease::{Leases, NO_LEASE};
use crate::mvcc::parts::part_file::{PartError, PartFile};
use crate::mvcc::parts::{SavedParts, StoreHeader};
use crate::mvcc::revision::{FIRST, NEVER_COMPACTED, Revision};
use crate::mvcc::sequence::Sequence;
use crate::mvcc::snapshot::Snapshot;
use crate::mvcc::store::Store;
use crate::mvcc::version::Version;
use crate::tree::Tree;

/// Store that is being loaded.
#[derive(Debug)]
struct Loader {
    snapshot: Snapshot,
    /// Events from the compacted revision on.
    events: Vec<Version>,
    /// Position and lease id of each version with a lease, in the order of revisions.
    leased: Vec<(usize, i64)>,
    histories: Vec<KeyHistory>,
    /// Lease id and newest version of each key with a lease.
    attached: Vec<(i64, Version)>,
}

impl Store {
    /// Makes a store from its header and all its parts.
    pub fn load(head: &StoreHeader, parts: Vec<Arc<PartFile>>) -> Result<Self, PartError> {
        let (revision, compact_revision) = (head.revision, head.compact_revision);
        let wrong = |what| PartError::Content { what };
        if revision < FIRST || compact_revision < NEVER_COMPACTED || compact_revision > revision {
            return Err(wrong("its revisions cannot be"));
        }
        if !head.leases.is_sorted_by(|one, other| one.id < other.id) {
            return Err(wrong("the leases are not in order"));
        }
        let count = parts.iter().map(|part| part.count()).sum();
        let mut loader = Loader {
            snapshot: Snapshot { revision, compact_revision, ..Snapshot::default() },
            events: Vec::with_capacity(count),
            leased: Vec::new(),
            histories: Vec::with_capacity(count),
            attached: Vec::new(),
        };
        loader.walk_revisions(&parts)?;
        loader.walk_keys(&parts)?;
        let Loader { mut snapshot, events, histories, attached, .. } = loader;
        let known = |id| head.leases.binary_search_by_key(&id, |lease| lease.id).is_ok();
        if attached.iter().any(|(id, _)| !known(*id)) {
            return Err(wrong("a key is attached to a lease that is not there"));
        }
        let attached = attached.iter().map(|(id, version)| (*id, version.key())).collect();
        snapshot.leases = Leases::from_parts(&head.leases, attached);
        snapshot.keys = Tree::from_sorted(histories);
        snapshot.log = Sequence::from_vec(events);
        let mut store = Self::from_snapshot(snapshot);
        store.saved = SavedParts { parts, revision };
        Ok(store)
    }
}

impl Loader {
    fn walk_revisions(&mut self, parts: &[Arc<PartFile>]) -> Result<(), PartError> {
        let (mut last, mut in_order, mut base) = (Revision::default(), true, 0);
        for part in parts {
            part.check(|at, offset, sub, fields| {
                let revision = Revision { main: fields.mod_revision, sub };
                in_order &= last < revision;
                last = revision;
                if fields.lease != NO_LEASE {
                    self.leased.push((base + at, fields.lease));
                }
                if revision.main >= self.snapshot.compact_revision {
                    self.events.push(Version::saved(part, offset));
                }
            })?;
            base += part.count();
        }
        if !in_order || last.main > self.snapshot.revision {
            return Err(PartError::Content { what: "the revisions are not in order" });
        }
        Ok(())
    }

    fn walk_keys(&mut self, parts: &[Arc<PartFile>]) -> Result<(), PartError> {
        let mut bases = vec![0];
        bases.extend(parts.iter().scan(0, |base, part| {
            *base += part.count();
            Some(*base)
        }));
        // Parts are in the order of revisions, so the versions of one key come in that order too.
        let mut next: BinaryHeap<Reverse<(&[u8], usize, usize)>> = BinaryHeap::new();
        let head_of = |part: usize, at: usize| {
            (at < parts[part].count()).then(|| {
                let offset = parts[part].offset(parts[part].in_order_of_keys(at));
                Reverse((parts[part].key(offset), part, at))
            })
        };
        next.extend((0..parts.len()).filter_map(|part| head_of(part, 0)));
        let mut of_key: Vec<(usize, Version)> = Vec::new();
        let mut last: &[u8] = b"";
        while let Some(mut first) = next.peek_mut() {
            let Reverse((key, part, at)) = *first;
            if key != last && !of_key.is_empty() {
                self.finish_key(&mut of_key);
            }
            let ordinal = parts[part].in_order_of_keys(at);
            let found = (bases[part] + ordinal, parts[part].version(ordinal));
            let in_order = match of_key.last() {
                Some((before, _)) => *before < found.0,
                None => last < key || last.is_empty(),
            };
            if !in_order {
                return Err(PartError::Content { what: "the keys are not in order" });
            }
            of_key.push(found);
            last = key;
            match head_of(part, at + 1) {
                Some(head) => *first = head,
                None => drop(std::collections::binary_heap::PeekMut::pop(first)),
            }
        }
        if !of_key.is_empty() {
            self.finish_key(&mut of_key);
        }
        Ok(())
    }

    /// Adds a key with all its versions, the oldest first.
    fn finish_key(&mut self, of_key: &mut Vec<(usize, Version)>) {
        let compacted = self.snapshot.compact_revision;
        let mut versions = of_key.iter().map(|(_, version)| version);
        let Some(first) = versions.next() else { return };
        let mut history = KeyHistory::new(first.clone());
        versions.for_each(|version| history.push(version.clone()));
        let dropped = history.dropped_by(compacted);
        let newest = of_key.last().map_or(0, |(at, _)| *at);
        let kept = of_key.drain(..).skip(dropped.versions);
        if dropped.all {
            return drop(kept);
        }
        history.drop_oldest(dropped.versions);
        self.snapshot.bytes += kept.map(|(_, version)| version.bytes()).sum::<u64>();
        if let Some(live) = history.live() {
            let lease = self.leased.binary_search_by_key(&newest, |(at, _)| *at);
            if let Ok(found) = lease {
                self.attached.push((self.leased[found].1, live.clone()));
            }
        }
        self.histories.push(history);
    }
}
