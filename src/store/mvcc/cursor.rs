//! Reads a range chunk by chunk from one snapshot, as versions or as the bytes of its answer.
//!
//! ```text
//!  RangeCursor   counts the keys           next_chunk:  kv kv … │ kv kv … │ kv
//!  RangeEncoder  counts keys and bytes     encode_next: 12 kv 12 kv … │ 12 kv 12 kv … │ 12 kv
//! ```
//! The snapshot does not change, so the keys that were counted are the keys that are read.

use crate::mvcc::error::MvccError;
use crate::mvcc::range::{Range, field_bytes, put_kv};
use crate::mvcc::snapshot::{NEWEST, Snapshot};
use crate::mvcc::version::Version;
use crate::tree::LiveTotals;

/// Position in a range that is read in the order of its keys.
#[derive(Debug)]
pub struct RangeCursor {
    snapshot: Snapshot,
    at: i64,
    /// First key that may be next.
    from: Box<[u8]>,
    keys_left: usize,
    count: usize,
    more: bool,
}

/// Consecutive keys of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeChunk {
    /// Keys with their values.
    pub kvs: Vec<Version>,
    /// `true` for the last chunk of the range.
    pub is_last: bool,
}

impl Range<'_> {
    /// Returns `true` if a [`RangeCursor`] can read the range: in the order of keys, without filters.
    pub fn is_plain(&self) -> bool {
        self.is_in_order_of_keys() && !self.is_filtered()
    }

    /// Returns `true` if a [`RangeEncoder`] can encode the range.
    pub fn is_plain_with_values(&self) -> bool {
        self.is_plain() && !self.keys_only && !self.count_only
    }
}

impl RangeCursor {
    /// Starts to read a plain range.
    pub fn new(snapshot: Snapshot, query: &Range<'_>) -> Result<Self, MvccError> {
        let at = snapshot.readable(query.revision)?;
        let count = snapshot.count(query.range, at);
        let (keys_left, more) = match query.limit {
            _ if query.count_only => (0, false),
            0 => (count, false),
            limit => (count.min(limit), count > limit),
        };
        Ok(Self { from: query.range.start().into(), snapshot, at, keys_left, count, more })
    }

    /// Returns the next keys: about `bytes_max` bytes, but at least one key.
    pub fn next_chunk(&mut self, bytes_max: u64) -> RangeChunk {
        let (mut kvs, mut bytes) = (Vec::new(), 0);
        let mut rest = self.rest().peekable();
        while let Some(version) = rest.next_if(|_| bytes < bytes_max || kvs.is_empty()) {
            bytes += version.bytes();
            kvs.push(version.clone());
        }
        let is_last = rest.peek().is_none();
        drop(rest);
        if let Some(last) = kvs.last() {
            self.from = key_after(last);
        }
        self.keys_left -= kvs.len();
        RangeChunk { kvs, is_last }
    }

    /// Returns the number of keys in the range, whatever the limit.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns `true` if the limit leaves keys out.
    pub fn more(&self) -> bool {
        self.more
    }

    /// Returns the revision of the store when reading began.
    pub fn revision(&self) -> i64 {
        self.snapshot.revision()
    }

    /// Iterates over the keys that are left. All of them were in the range when they were counted, so
    /// no key is compared with its end.
    fn rest(&self) -> impl Iterator<Item = &Version> {
        let histories = self.snapshot.keys.iter_from(&self.from);
        histories.filter_map(|history| history.live_at(self.at)).take(self.keys_left)
    }
}

/// Encodes a range as the `kvs` fields of its `RangeResponse`, whose length is known beforehand.
#[derive(Debug)]
pub struct RangeEncoder {
    cursor: RangeCursor,
    bytes_left: usize,
}

impl RangeEncoder {
    /// Starts to encode a plain range with its values.
    ///
    /// Counting keys and bytes takes two look-ups for all keys of the newest revision, else a walk
    /// over the keys of the answer.
    pub fn new(snapshot: Snapshot, query: &Range<'_>) -> Result<Self, MvccError> {
        let at = snapshot.readable(query.revision)?;
        let (page, more) = if at == NEWEST && query.limit == 0 {
            (snapshot.newest(query.range), false)
        } else {
            let keys_max = if query.limit == 0 { usize::MAX } else { query.limit };
            let mut seen = snapshot.seen(query.range, at);
            let live = |version| LiveTotals { count: 1, bytes: field_bytes(version) };
            let page: LiveTotals = seen.by_ref().take(keys_max).map(live).sum();
            (page, seen.next().is_some())
        };
        let count = if more { snapshot.count(query.range, at) } else { page.count };
        let (from, keys_left) = (query.range.start().into(), page.count);
        let cursor = RangeCursor { snapshot, at, from, keys_left, count, more };
        Ok(Self { cursor, bytes_left: page.bytes })
    }

    /// Returns the number of bytes that are still to be encoded.
    pub fn bytes_left(&self) -> usize {
        self.bytes_left
    }

    /// Returns the number of keys in the range, whatever the limit.
    pub fn count(&self) -> usize {
        self.cursor.count
    }

    /// Returns `true` if the limit leaves keys out.
    pub fn more(&self) -> bool {
        self.cursor.more
    }

    /// Appends the next keys until `out` has `bytes_max` bytes, but at least one key.
    pub fn encode_next(&mut self, bytes_max: usize, out: &mut Vec<u8>) {
        let (mut keys, mut last) = (0, None);
        for version in self.cursor.rest() {
            let bytes = field_bytes(version);
            if out.len() + bytes > bytes_max && last.is_some() {
                break;
            }
            put_kv(version, out);
            self.bytes_left -= bytes;
            keys += 1;
            last = Some(version);
        }
        if let Some(from) = last.map(key_after) {
            self.cursor.from = from;
        }
        self.cursor.keys_left -= keys;
    }
}

/// Returns the first key that can come after that of a version.
fn key_after(version: &Version) -> Box<[u8]> {
    [version.key(), b"\0"].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::key_range::KeyRange;
    use crate::mvcc::range::SortOrder;
    use crate::mvcc::store::Store;
    use crate::mvcc::txn::{DeleteRange, Op, Put};
    use proptest::prelude::*;

    /// Revision of [`store`].
    const REVISION: i64 = 24;

    /// Twenty keys of growing values, of which every seventh is deleted again.
    fn store() -> Store {
        let mut store = Store::default();
        for number in 0..20_u8 {
            let value = vec![number; usize::from(number) * 9];
            let put = Put { key: &[b'k', number], value: &value, ..Put::default() };
            store.op(&Op::Put(put)).unwrap();
        }
        for number in [3, 10, 17] {
            let range = KeyRange::One(&[b'k', number][..]);
            store.op(&Op::DeleteRange(DeleteRange { range, prev_kv: false })).unwrap();
        }
        store
    }

    fn all_versions(mut cursor: RangeCursor, bytes_max: u64) -> Vec<Version> {
        let mut kvs = Vec::new();
        loop {
            let chunk = cursor.next_chunk(bytes_max);
            assert!(chunk.is_last || !chunk.kvs.is_empty());
            kvs.extend(chunk.kvs);
            if chunk.is_last {
                return kvs;
            }
        }
    }

    /// Returns all encoded bytes and the lengths of the chunks.
    fn encoded(mut encoder: RangeEncoder, bytes_max: usize) -> (Vec<u8>, Vec<usize>) {
        let (mut all, mut lengths) = (Vec::new(), Vec::new());
        while encoder.bytes_left() > 0 {
            let (mut chunk, left) = (Vec::new(), encoder.bytes_left());
            encoder.encode_next(bytes_max, &mut chunk);
            assert_eq!(left, encoder.bytes_left() + chunk.len());
            lengths.push(chunk.len());
            all.extend(chunk);
        }
        (all, lengths)
    }

    proptest! {
        #[test]
        fn chunks_make_up_the_whole_range(
            from in 0_u8..22,
            to in 0_u8..22,
            open in any::<bool>(),
            limit in 0_usize..25,
            revision in 0..=REVISION,
            bytes_max in 0_u16..500,
        ) {
            let snapshot = store().snapshot();
            let (key, end) = ([b'k', from], [b'k', to]);
            let range = if open { KeyRange::From(&key[..]) } else { KeyRange::from_wire(&key, &end) };
            let query = Range { revision, limit, ..Range::of(range) };
            let whole = snapshot.range(&query).unwrap();

            let cursor = RangeCursor::new(snapshot.clone(), &query).unwrap();
            prop_assert_eq!((cursor.count(), cursor.more()), (whole.count, whole.more));
            let kvs = all_versions(cursor, bytes_max.into());
            prop_assert_eq!(kvs.iter().collect::<Vec<_>>(), &whole.kvs[..]);

            let mut expected = Vec::new();
            whole.encode_kvs(&mut expected);
            let encoder = RangeEncoder::new(snapshot.clone(), &query).unwrap();
            prop_assert_eq!((encoder.count(), encoder.more()), (whole.count, whole.more));
            prop_assert_eq!(encoder.bytes_left(), expected.len());
            let (all, lengths) = encoded(encoder, bytes_max.into());
            prop_assert_eq!(all, expected);
            let longest = whole.kvs.iter().map(|version| field_bytes(version)).max().unwrap_or(0);
            let longest = longest.max(bytes_max.into());
            prop_assert!(lengths.iter().all(|length| (1..=longest).contains(length)));
        }
    }

    #[test]
    fn later_writes_and_compactions_are_not_seen() {
        let mut store = store();
        let query = Range { revision: 5, ..Range::of(KeyRange::ALL) };
        let mut cursor = RangeCursor::new(store.snapshot(), &query).unwrap();
        let mut encoder = RangeEncoder::new(store.snapshot(), &query).unwrap();
        let mut expected = Vec::new();
        store.snapshot().range(&query).unwrap().encode_kvs(&mut expected);
        let first = cursor.next_chunk(0);
        assert_eq!((first.kvs.len(), first.is_last), (1, false));
        let mut all = Vec::new();
        encoder.encode_next(1, &mut all);
        for key in [&b"k\x00a"[..], b"k\x01", b"k\x02"] {
            store.op(&Op::Put(Put { key, value: b"new", ..Put::default() })).unwrap();
        }
        store.compact(REVISION).unwrap();
        while store.compact_step(100) {}
        let rest = cursor.next_chunk(u64::MAX);
        assert_eq!((rest.kvs.len(), rest.is_last, cursor.count()), (3, true, 4));
        encoder.encode_next(usize::MAX, &mut all);
        assert_eq!((all, encoder.bytes_left()), (expected, 0));
        assert!(RangeCursor::new(store.snapshot(), &query).is_err(), "it is compacted now");
        assert!(RangeEncoder::new(store.snapshot(), &query).is_err(), "it is compacted now");
    }

    #[test]
    fn one_key_and_a_count_are_one_chunk() {
        let snapshot = store().snapshot();
        let one = Range::of(KeyRange::One(b"k\x07"));
        let chunk = RangeCursor::new(snapshot.clone(), &one).unwrap().next_chunk(0);
        assert_eq!((chunk.kvs.len(), chunk.is_last), (1, true));
        let counted = Range { count_only: true, ..Range::of(KeyRange::ALL) };
        let mut cursor = RangeCursor::new(snapshot, &counted).unwrap();
        assert_eq!(cursor.next_chunk(u64::MAX), RangeChunk { kvs: Vec::new(), is_last: true });
        assert_eq!((cursor.count(), cursor.more()), (17, false));
    }

    #[test]
    fn only_plain_ranges_with_values_are_encoded() {
        let plain = Range::of(KeyRange::ALL);
        assert!(plain.is_plain_with_values());
        assert!(Range { limit: 3, revision: 9, ..plain }.is_plain_with_values());
        for other in [
            Range { keys_only: true, ..plain },
            Range { count_only: true, ..plain },
            Range { min_mod_revision: 2, ..plain },
            Range { order: SortOrder::Descend, ..plain },
        ] {
            assert!(!other.is_plain_with_values(), "{other:?}");
        }
    }
}
