//! Tests of parts in memory: their content, and the eviction of their versions.

use std::collections::BTreeSet;

use super::*;
use crate::mvcc::KeyRange;
use crate::mvcc::Version;
use crate::mvcc::key_history::KeyHistory;
use crate::mvcc::store::Store;
use crate::mvcc::txn::{DeleteRange, Op, Put};
use base::disk::Map;

/// Limits so small that a few puts make several blocks and parts.
pub(crate) const SMALL: PartLimits =
    PartLimits { block_bytes: 60, part_bytes: 1_000, part_versions: 20, merge_divisor: 1 };

/// Builds the parts of a store as files would have them.
pub(crate) fn save(store: &Store, limits: PartLimits) -> SavedParts {
    let mut making = PartsBuilder::new(store, limits);
    let (mut parts, mut bytes) = (making.kept().to_vec(), Vec::new());
    while let Some(piece) = making.next_chunk() {
        bytes.extend(piece.bytes);
        if piece.is_last {
            let map = Map::copied(std::mem::take(&mut bytes));
            parts.push(Arc::new(PartFile::open(parts.len() as u64, map).unwrap()));
        }
    }
    assert!(bytes.is_empty(), "a part has no end");
    SavedParts { parts, revision: making.revision() }
}

/// Saves a store and evicts all its saved versions.
pub(crate) fn save_all(store: &mut Store, limits: PartLimits) {
    let saved = save(store, limits);
    store.adopt(saved);
    while store.evict_step(3) {}
    check_evicted(store);
}

/// Checks that a store has no version in memory that its parts have.
fn check_evicted(store: &Store) {
    let saved = store.saved_parts();
    let compacted = store.state.compact_revision;
    let is_evicted = |version: &Version| match version.part() {
        Some(part) => saved.has(part),
        None => version.main() > saved.revision,
    };
    for history in store.state.keys.iter() {
        let dropped = history.dropped_by(compacted);
        let mut kept = history.versions_from(dropped.versions);
        assert!(kept.all(is_evicted), "a version is still in memory");
    }
    for event in store.state.log.iter_from(0).filter(|event| event.main() >= compacted) {
        assert!(is_evicted(event), "{event:?} is in memory still");
    }
}

fn put(store: &mut Store, key: u32, value: &[u8]) {
    let key = key.to_be_bytes();
    store.op(&Op::Put(Put { key: &key, value, ..Put::default() })).unwrap();
}

#[test]
fn eviction_step_frees_a_limited_number_of_versions() {
    let mut store = Store::default();
    (0..50).for_each(|_| put(&mut store, 1, b"value"));
    let saved = save(&store, SMALL);
    store.adopt(saved);
    let in_memory = |store: &Store| {
        let versions = store.state.keys.iter().flat_map(KeyHistory::versions);
        versions.filter(|version| version.part().is_none()).count()
    };
    let mut before = in_memory(&store);
    while before > 0 && store.evict_step(7) {
        let left = in_memory(&store);
        assert!((1..=7).contains(&(before - left)), "{before}, then {left}");
        before = left;
    }
    assert_eq!(before, 0);
    while store.evict_step(7) {}
    check_evicted(&store);
}

#[test]
fn merges_limit_the_number_of_parts_and_rewrites() {
    let limits = PartLimits { part_bytes: 1 << 20, part_versions: 1 << 20, ..SMALL };
    let mut store = Store::default();
    let (mut written, mut seen) = (0, BTreeSet::new());
    for round in 0..256 {
        for number in 0..10 {
            put(&mut store, round * 10 + number, b"value");
        }
        save_all(&mut store, limits);
        let parts = &store.saved_parts().parts;
        assert!(parts.len() <= 9, "{} parts after {round} rounds", parts.len());
        let new = parts.iter().filter(|part| seen.insert(part.file().to_vec()));
        written += new.map(|part| part.count()).sum::<usize>();
    }
    assert!(written <= 2_560 * 9, "{written} versions were written");
}

#[test]
fn saved_version_knows_its_side_of_each_revision() {
    let mut store = Store::default();
    for number in 0..70 {
        put(&mut store, number % 7, b"v");
    }
    save_all(&mut store, SMALL);
    assert!(store.saved_parts().parts.len() > 2);

    for version in store.state.keys.iter().flat_map(KeyHistory::versions) {
        assert!((0..75).all(|at| version.is_until(at) == (version.main() <= at)), "{version:?}");
    }
}

#[test]
fn full_part_is_not_rewritten() {
    let mut store = Store::default();
    for round in 0..30 {
        for number in 0..10 {
            put(&mut store, round * 10 + number, b"v");
        }
        let before = store.saved_parts().clone();
        save_all(&mut store, SMALL);
        let full = before.parts.iter().filter(|part| part.count() >= SMALL.part_versions);
        assert!(full.into_iter().all(|part| store.saved_parts().has(part)));
        assert!(store.saved_parts().parts.iter().all(|part| part.count() <= SMALL.part_versions));
    }
    assert!(store.saved_parts().parts.len() <= 20);
}

#[test]
fn large_part_is_not_merged() {
    let limits = PartLimits { merge_divisor: 4, ..SMALL };
    let mut store = Store::default();
    let mut counts = Vec::new();
    for (round, puts) in [5, 5, 2, 2, 2, 30, 4].into_iter().enumerate() {
        (0..puts).for_each(|_| put(&mut store, u32::try_from(round).unwrap(), b"v"));
        save_all(&mut store, limits);
        let parts = store.saved_parts().parts.iter();
        counts.push(parts.map(|part| part.count()).collect::<Vec<_>>());
    }
    let begun = vec![vec![5], vec![5, 5], vec![5, 5, 2], vec![5, 5, 4], vec![5, 5, 4, 2]];
    let ended = [vec![5, 5, 20, 16], vec![5, 5, 20, 16, 4]];
    assert_eq!(counts, [begun, ended.to_vec()].concat());
}

#[test]
fn unswept_key_with_a_tombstone_is_evicted() {
    let mut store = Store::default();
    (0..20).for_each(|_| put(&mut store, 9, b"value"));
    save_all(&mut store, SMALL);
    put(&mut store, 1, b"value");
    let key = 1_u32.to_be_bytes();
    let range = KeyRange::One(&key[..]);
    store.op(&Op::DeleteRange(DeleteRange { range, prev_kv: false })).unwrap();
    (0..4).for_each(|_| put(&mut store, 1, b"value"));
    store.compact(store.snapshot().revision() - 1).unwrap();
    save_all(&mut store, SMALL);
}

#[test]
fn parts_are_rewritten_when_most_versions_are_dropped() {
    let mut store = Store::default();
    for round in 0..20 {
        for number in 0..10 {
            put(&mut store, number, &[round; 20]);
        }
        save_all(&mut store, SMALL);
    }
    let first = Arc::downgrade(&store.saved_parts().parts[0]);
    let all = store.saved_parts().bytes();
    store.compact(store.snapshot().revision()).unwrap();
    while store.compact_step(10) {}
    save_all(&mut store, SMALL);
    let left = store.saved_parts().bytes();
    assert_eq!(left, store.snapshot().bytes(), "of {all} bytes");
    assert!(first.upgrade().is_none(), "a part is mapped that nobody needs");
}

#[test]
fn key_deleted_during_a_checkpoint_stays_deleted() {
    let mut store = Store::default();
    for number in 0..100 {
        put(&mut store, number, b"value");
    }
    let first = save(&store, SMALL);
    let gone = 7_u32.to_be_bytes();
    let range = KeyRange::One(&gone[..]);
    store.op(&Op::DeleteRange(DeleteRange { range, prev_kv: false })).unwrap();
    put(&mut store, 200, b"value");
    store.compact(store.snapshot().revision()).unwrap();
    while store.compact_step(10) {}
    store.adopt(first);
    while store.evict_step(3) {}
    let second = save(&store, SMALL);
    let head = StoreHeader::of(&store.snapshot());
    let loaded = Store::load(&head, second.parts).unwrap();
    assert_eq!(loaded.snapshot().get(&gone), None);
    assert_eq!(loaded.snapshot().keys_count(), 100);
}

#[test]
fn snapshot_is_unchanged_by_eviction() {
    let mut store = Store::default();
    for number in 0..100 {
        put(&mut store, number % 30, b"value");
    }
    let snapshot = store.snapshot();
    let before: Vec<_> = crate::mvcc::CanonicalChunks::new(snapshot.clone()).collect();
    save_all(&mut store, SMALL);
    store.compact(90).unwrap();
    while store.compact_step(10) {}
    save_all(&mut store, SMALL);
    assert!(crate::mvcc::CanonicalChunks::new(snapshot).eq(before));
}
