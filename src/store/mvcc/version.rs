//! One version of a key: an etcd `KeyValue`, encoded once when it is written.
//!
//! ```text
//! one allocation:  sub u32 │ 0a key │ 10 create │ 18 mod │ 20 version │ 2a value │ 30 lease
//! a tombstone:     sub u32 │ 0a key │ 18 mod
//! ```
//! The bytes after `sub` are protobuf: fields in ascending order, without those that are zero,
//! exactly as etcd writes them. Answers and events copy these bytes, so nothing is encoded twice.
//!
//! Once a checkpoint has saved a version, it is only a reference into a mapped part
//! ([`crate::mvcc::parts`]).

use std::sync::Arc;

use triomphe::ThinArc;

use crate::mvcc::parts::PartFile;
use crate::mvcc::revision::Revision;
use crate::mvcc::wire;

const SUB_BYTES: usize = 4;

const KEY: u8 = 0x0a;
const CREATE_REVISION: u8 = 0x10;
const MOD_REVISION: u8 = 0x18;
const VERSION: u8 = 0x20;
const VALUE: u8 = 0x2a;
const LEASE: u8 = 0x30;

/// Fields of a version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyValue<'a> {
    pub key: &'a [u8],
    /// Revision of the put that created the key; 0 for a tombstone.
    pub create_revision: i64,
    /// Revision of this write.
    pub mod_revision: i64,
    /// Number of puts since the key was created; 0 for a tombstone.
    pub version: i64,
    pub value: &'a [u8],
    /// Lease that the key is attached to; 0 for none.
    pub lease: i64,
}

/// A version of a key. Clones share its bytes.
#[derive(Debug, Clone)]
pub struct Version(Storage);

/// Location of the bytes. It is small, because each version has two: one in its key's history and
/// one in the log of events.
#[derive(Debug, Clone)]
enum Storage {
    Memory(ThinArc<(), u8>),
    Saved {
        part: Arc<PartFile>,
        /// Offset of its record.
        offset: u32,
        /// Kept here, so that a count of keys need not read their records.
        is_tombstone: bool,
    },
}

/// Compares the content, wherever it is stored.
impl PartialEq for Version {
    fn eq(&self, other: &Self) -> bool {
        self.sub() == other.sub() && self.encoded() == other.encoded()
    }
}

impl Eq for Version {}

impl Version {
    /// Encodes a version, with `scratch` as the buffer.
    pub(crate) fn new(fields: &KeyValue<'_>, sub: u32, scratch: &mut Vec<u8>) -> Self {
        scratch.clear();
        scratch.extend_from_slice(&sub.to_le_bytes());
        encode(fields, scratch);
        Self(Storage::Memory(ThinArc::from_header_and_slice((), scratch)))
    }

    /// Refers to the record at an offset of a part, which must have been checked.
    pub(crate) fn saved(part: &Arc<PartFile>, offset: u32) -> Self {
        let is_tombstone = is_tombstone(part.record(offset).1);
        Self(Storage::Saved { part: Arc::clone(part), offset, is_tombstone })
    }

    /// Returns the part that has the version; `None` if it is in memory.
    pub(crate) fn part(&self) -> Option<&Arc<PartFile>> {
        match &self.0 {
            Storage::Memory(_) => None,
            Storage::Saved { part, .. } => Some(part),
        }
    }

    /// Returns the ordinal of the write within its revision.
    pub(crate) fn sub(&self) -> u32 {
        match &self.0 {
            Storage::Memory(bytes) => {
                bytes.slice.first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes))
            }
            Storage::Saved { part, offset, .. } => part.record(*offset).0,
        }
    }

    /// Returns the protobuf `KeyValue`; for a tombstone, only the key and the revision.
    pub fn encoded(&self) -> &[u8] {
        match &self.0 {
            Storage::Memory(bytes) => &bytes.slice[SUB_BYTES..],
            Storage::Saved { part, offset, .. } => part.record(*offset).1,
        }
    }

    pub fn key(&self) -> &[u8] {
        self.key_and_rest().0
    }

    /// Returns `true` if this write deleted the key.
    pub fn is_tombstone(&self) -> bool {
        match self.0 {
            Storage::Memory(_) => is_tombstone(self.encoded()),
            Storage::Saved { is_tombstone, .. } => is_tombstone,
        }
    }

    /// Returns the revision of this write.
    pub fn main(&self) -> i64 {
        let mut rest = self.key_and_rest().1;
        if rest.first() == Some(&CREATE_REVISION) {
            rest = &rest[1..];
            wire::take_varint(&mut rest);
        }
        rest = &rest[1..];
        wire::take_varint(&mut rest).map_or(0, u64::cast_signed)
    }

    /// Returns `true` if it was written at or before a revision. Its part can mostly tell, which saves a miss of the
    /// CPU's caches: large records each have a page of their own.
    pub(crate) fn is_until(&self, revision: i64) -> bool {
        match self.part() {
            Some(part) if part.last() <= revision => true,
            Some(part) if revision < part.first() => false,
            Some(_) | None => self.main() <= revision,
        }
    }

    /// Returns the revision of this write, with its ordinal.
    pub fn revision(&self) -> Revision {
        Revision { main: self.main(), sub: self.sub() }
    }

    /// Decodes the fields.
    ///
    /// # Panics
    /// Never: a version has only bytes that decode.
    pub fn fields(&self) -> KeyValue<'_> {
        decode(self.encoded()).expect("a version holds what was encoded")
    }

    /// Returns the size of the version, as the quota counts it.
    pub fn bytes(&self) -> u64 {
        bytes_of(self.encoded())
    }

    /// Returns only the `key` field of the protobuf message, as etcd hashes a tombstone.
    pub(crate) fn encoded_key(&self) -> &[u8] {
        let encoded = self.encoded();
        &encoded[..encoded.len() - self.key_and_rest().1.len()]
    }

    /// Returns the `KeyValue` without its value, in two parts to be written one after the other.
    pub fn encoded_without_value(&self) -> (&[u8], &[u8]) {
        let encoded = self.encoded();
        let value = self.fields().value;
        if value.is_empty() {
            return (encoded, &[]);
        }
        let field = 1 + wire::varint_bytes(value.len() as u64) + value.len();
        let lease = self.fields().lease;
        let tail = if lease == 0 { 0 } else { 1 + wire::varint_bytes(lease.cast_unsigned()) };
        let end = encoded.len() - tail;
        (&encoded[..end - field], &encoded[end..])
    }

    fn key_and_rest(&self) -> (&[u8], &[u8]) {
        key_and_rest(self.encoded())
    }
}

/// Returns the key of an encoded version.
pub(crate) fn key_of(encoded: &[u8]) -> &[u8] {
    key_and_rest(encoded).0
}

fn is_tombstone(encoded: &[u8]) -> bool {
    key_and_rest(encoded).1.first() == Some(&MOD_REVISION)
}

fn key_and_rest(encoded: &[u8]) -> (&[u8], &[u8]) {
    let mut rest = &encoded[1..];
    let len = wire::take_varint(&mut rest).unwrap_or(0);
    rest.split_at(usize::try_from(len).unwrap_or(0))
}

/// Returns the size of an encoded version, as the quota counts it.
pub(crate) fn bytes_of(encoded: &[u8]) -> u64 {
    (SUB_BYTES + encoded.len()) as u64
}

/// Decodes the fields of a version; `None` if the bytes are neither a put nor a tombstone.
pub(crate) fn checked(encoded: &[u8]) -> Option<KeyValue<'_>> {
    decode(encoded).filter(|fields| encoded.first() == Some(&KEY) && is_whole(fields))
}

/// Returns `true` if the fields are those of a put or a tombstone.
fn is_whole(fields: &KeyValue<'_>) -> bool {
    let tombstone =
        KeyValue { key: fields.key, mod_revision: fields.mod_revision, ..KeyValue::default() };
    let put = fields.create_revision > 0 && fields.version > 0;
    fields.mod_revision > 0 && (put || *fields == tombstone)
}

fn encode(fields: &KeyValue<'_>, out: &mut Vec<u8>) {
    out.reserve(fields.key.len() + fields.value.len() + 48);
    out.push(KEY);
    wire::put_varint(out, fields.key.len() as u64);
    out.extend_from_slice(fields.key);
    for (tag, number) in [
        (CREATE_REVISION, fields.create_revision),
        (MOD_REVISION, fields.mod_revision),
        (VERSION, fields.version),
    ] {
        put_number(out, tag, number);
    }
    if !fields.value.is_empty() {
        out.push(VALUE);
        wire::put_varint(out, fields.value.len() as u64);
        out.extend_from_slice(fields.value);
    }
    put_number(out, LEASE, fields.lease);
}

fn put_number(out: &mut Vec<u8>, tag: u8, number: i64) {
    if number != 0 {
        out.push(tag);
        wire::put_varint(out, number.cast_unsigned());
    }
}

fn decode(mut rest: &[u8]) -> Option<KeyValue<'_>> {
    let mut fields = KeyValue::default();
    let mut before = 0;
    while let Some((&tag, after)) = rest.split_first() {
        // Fields are in ascending order, so each occurs once and the key is the first.
        if tag <= before {
            return None;
        }
        before = tag;
        rest = after;
        let number = wire::take_varint(&mut rest)?;
        match tag {
            KEY | VALUE => {
                let (bytes, after) = rest.split_at_checked(usize::try_from(number).ok()?)?;
                rest = after;
                if tag == KEY {
                    fields.key = bytes;
                } else {
                    fields.value = bytes;
                }
            }
            CREATE_REVISION => fields.create_revision = number.cast_signed(),
            MOD_REVISION => fields.mod_revision = number.cast_signed(),
            VERSION => fields.version = number.cast_signed(),
            LEASE => fields.lease = number.cast_signed(),
            _ => return None,
        }
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn version_has_the_encoding_of_etcd() {
        let fields = KeyValue {
            key: b"k",
            create_revision: 2,
            mod_revision: 300,
            version: 4,
            value: b"vv",
            lease: 7,
        };
        let version = Version::new(&fields, 5, &mut Vec::new());
        assert_eq!(
            version.encoded(),
            [0x0a, 1, b'k', 0x10, 2, 0x18, 0xac, 2, 0x20, 4, 0x2a, 2, b'v', b'v', 0x30, 7]
        );
        assert_eq!(version.revision(), Revision { main: 300, sub: 5 });
        let (head, tail) = version.encoded_without_value();
        assert_eq!(
            [head, tail].concat(),
            [0x0a, 1, b'k', 0x10, 2, 0x18, 0xac, 2, 0x20, 4, 0x30, 7]
        );
    }

    #[test]
    fn version_takes_sixteen_bytes() {
        assert_eq!(size_of::<Version>(), 16);
    }

    #[test]
    fn a_tombstone_has_a_key_and_a_revision_only() {
        let fields = KeyValue { key: b"k", mod_revision: 9, ..KeyValue::default() };
        let version = Version::new(&fields, 0, &mut Vec::new());
        assert!(version.is_tombstone());
        assert_eq!(version.encoded(), [0x0a, 1, b'k', 0x18, 9]);
        assert_eq!(version.encoded_key(), [0x0a, 1, b'k']);
    }

    proptest! {
        #[test]
        fn encoded_version_is_decoded(
            key in proptest::collection::vec(any::<u8>(), 1..300),
            value in proptest::collection::vec(any::<u8>(), 0..300),
            (create, main, version) in (1..i64::MAX, 1..i64::MAX, 1..i64::MAX),
            lease in any::<i64>(),
            sub in any::<u32>(),
        ) {
            let fields = KeyValue {
                key: &key, create_revision: create, mod_revision: main, version, value: &value, lease,
            };
            let made = Version::new(&fields, sub, &mut Vec::new());
            prop_assert_eq!(made.fields(), fields);
            prop_assert_eq!(made.key(), &key[..]);
            prop_assert_eq!(made.revision(), Revision { main, sub });
            prop_assert!(!made.is_tombstone());
            prop_assert_eq!(checked(made.encoded()), Some(fields));
            let (head, tail) = made.encoded_without_value();
            let bare = KeyValue { value: b"", ..fields };
            let bare_version = Version::new(&bare, sub, &mut Vec::new());
            let joined = [head, tail].concat();
            prop_assert_eq!(&joined[..], bare_version.encoded());
        }
    }
}
