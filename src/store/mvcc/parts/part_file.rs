//! Reads a part file: blocks of versions in the order of revisions, with an index in the order of
//! keys.
//!
//! ```text
//! "CBXPART\n" │ format u32 │ 0 u32
//! blocks      length u32 │ crc32c u32 │ records: length u32 │ ordinal u32 │ KeyValue
//! offsets     of each record, in bytes from the beginning: u32
//! order       index of the next record in the order of keys, then revisions: u32
//! tail        number of records u64 │ their size for the quota u64 │ position of the offsets u64 │
//!             compacted revision i64 │ last revision i64 │ crc32c of the blocks' checksums u32 │
//!             crc32c of offsets, order, tail u32
//! ```
//! Numbers are little-endian. Data is used only after its checksum was verified.

use std::cmp::Ordering;
use std::sync::{Arc, OnceLock};

use crate::mvcc::revision::Revision;
use crate::mvcc::version::{KeyValue, Version, bytes_of, checked, key_of};
use base::disk::Map;
use base::exit::{HINT_OTHER_VERSION, HINT_REPLACE_MEMBER, Hint};

/// Version of the format: the one that is written, and the only one that is read.
pub const FORMAT: u32 = 1;

pub(super) const MAGIC: &[u8; 8] = b"CBXPART\n";
pub(super) const HEADER_BYTES: usize = 16;
pub(super) const BLOCK_HEADER_BYTES: usize = 8;
pub(super) const RECORD_HEADER_BYTES: usize = 8;
pub(super) const TAIL_BYTES: usize = 48;
pub(super) const OFFSET_BYTES: usize = 4;

/// The parts of a checkpoint cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PartError {
    /// The file has changed since it was written.
    #[error("part {number:016x} is damaged: {what}")]
    Damaged {
        number: u64,
        /// What is wrong.
        what: &'static str,
    },
    /// Another CoreBox version wrote the file.
    #[error("part {number:016x} has format version {found}, and this program reads only {FORMAT}")]
    Format {
        number: u64,
        /// The version it has.
        found: u32,
    },
    /// The parts do not belong together, or not to their manifest.
    #[error("they do not make a store: {what}")]
    Content {
        /// What is wrong.
        what: &'static str,
    },
}

impl Hint for PartError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Damaged { .. } | Self::Content { .. } => HINT_REPLACE_MEMBER,
            Self::Format { .. } => HINT_OTHER_VERSION,
        };
        Some(hint.to_owned())
    }
}

/// A mapped part file.
#[derive(Debug)]
pub struct PartFile {
    number: u64,
    map: Map,
    count: usize,
    bytes: u64,
    offsets: usize,
    compact_revision: i64,
    /// Read when it is first needed, since the blocks are checked after the file is opened.
    first: OnceLock<i64>,
    last: i64,
    /// Checksum over the checksums of the blocks.
    block_checksums: u32,
    checksum: u32,
}

fn array<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn length_of(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(u64::from_le_bytes(array(bytes, at)?)).ok()
}

impl PartFile {
    /// Opens a mapped part. Checks the tables and the tail, but not the blocks.
    pub fn open(number: u64, map: Map) -> Result<Self, PartError> {
        let damaged = |what| PartError::Damaged { number, what };
        if array(&map, 0).as_ref() != Some(MAGIC) {
            return Err(damaged("it does not begin as a part does"));
        }
        let found = array(&map, MAGIC.len()).map_or(0, u32::from_le_bytes);
        if found != FORMAT {
            return Err(PartError::Format { number, found });
        }
        let cut = || damaged("it is shorter than it was");
        let tail = map.len().checked_sub(TAIL_BYTES).filter(|tail| *tail >= HEADER_BYTES);
        let tail = tail.ok_or_else(cut)?;
        let count = length_of(&map, tail).ok_or_else(cut)?;
        let bytes = array(&map, tail + 8).map(u64::from_le_bytes).ok_or_else(cut)?;
        let offsets = length_of(&map, tail + 16).ok_or_else(cut)?;
        let compact_revision = array(&map, tail + 24).map(i64::from_le_bytes).ok_or_else(cut)?;
        let last = array(&map, tail + 32).map(i64::from_le_bytes).ok_or_else(cut)?;
        let block_checksums = array(&map, tail + 40).map(u32::from_le_bytes).ok_or_else(cut)?;
        let checksum = array(&map, tail + 44).map(u32::from_le_bytes).ok_or_else(cut)?;
        let tables = count.checked_mul(2 * OFFSET_BYTES).and_then(|all| offsets.checked_add(all));
        if tables != Some(tail) || offsets < HEADER_BYTES {
            return Err(damaged("its end does not say where its tables are"));
        }
        if crc32c::crc32c(&map[offsets..tail + 44]) != checksum {
            return Err(damaged("its tables fail their checksum"));
        }
        Ok(Self {
            number,
            map,
            count,
            bytes,
            offsets,
            compact_revision,
            first: OnceLock::new(),
            last,
            block_checksums,
            checksum,
        })
    }

    /// Returns the number that names the file.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the whole file.
    pub fn file(&self) -> &[u8] {
        &self.map
    }

    /// Returns the number of versions.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the size of the versions, as the quota counts it.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the checksum of the tables and the tail. It covers the blocks too, through their
    /// checksums.
    pub fn checksum(&self) -> u32 {
        self.checksum
    }

    /// Returns the revision of the last compaction whose dropped versions are not in the part.
    pub(super) fn compact_revision(&self) -> i64 {
        self.compact_revision
    }

    /// Returns the revision of the first version. The part must have been checked, and must have one.
    pub(crate) fn first(self: &Arc<Self>) -> i64 {
        *self.first.get_or_init(|| self.version(0).main())
    }

    /// Returns the revision of the last version.
    pub(crate) fn last(&self) -> i64 {
        self.last
    }

    /// Returns the record at an offset: its ordinal within its revision, and its `KeyValue`.
    pub(crate) fn record(&self, offset: u32) -> (u32, &[u8]) {
        let (head, rest) = self.map[offset as usize..].split_at(RECORD_HEADER_BYTES);
        let length = head.first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
        let sub = head.last_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
        (sub, &rest[..length as usize])
    }

    /// Returns the key of the record at an offset.
    pub(super) fn key(&self, offset: u32) -> &[u8] {
        key_of(self.record(offset).1)
    }

    /// Returns the offset of a record by its index in the order of revisions.
    pub(super) fn offset(&self, at: usize) -> u32 {
        self.table(self.offsets + at * OFFSET_BYTES)
    }

    /// Converts an index in the order of keys to one in the order of revisions.
    pub(super) fn in_order_of_keys(&self, at: usize) -> usize {
        self.table(self.offsets + (self.count + at) * OFFSET_BYTES) as usize
    }

    fn table(&self, at: usize) -> u32 {
        self.map[at..].first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes))
    }

    /// Returns a version by its index in the order of revisions.
    pub(super) fn version(self: &Arc<Self>, at: usize) -> Version {
        Version::saved(self, self.offset(at))
    }

    /// Returns the index of a revision in the order of revisions.
    pub(super) fn find(self: &Arc<Self>, revision: Revision) -> Option<usize> {
        let (mut low, mut high) = (0, self.count);
        while low < high {
            let middle = usize::midpoint(low, high);
            match self.version(middle).revision().cmp(&revision) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Some(middle),
                Ordering::Greater => high = middle,
            }
        }
        None
    }

    /// Checks all blocks. Calls `each` for each version in the order of revisions, with its index,
    /// its offset, its ordinal within its revision and its fields.
    pub(super) fn check(
        &self,
        mut each: impl FnMut(usize, u32, u32, KeyValue<'_>),
    ) -> Result<(), PartError> {
        let damaged = |what| PartError::Damaged { number: self.number, what };
        let cut = || damaged("a block is cut off");
        let (mut at, mut offset, mut bytes, mut last, mut block_checksums) =
            (0, HEADER_BYTES, 0, 0, 0);
        while offset < self.offsets {
            let length = array(&self.map, offset).map(u32::from_le_bytes).ok_or_else(cut)?;
            let crc = array(&self.map, offset + 4).map(u32::from_le_bytes).ok_or_else(cut)?;
            offset += BLOCK_HEADER_BYTES;
            let end = offset.checked_add(length as usize).filter(|end| *end <= self.offsets);
            let end = end.ok_or_else(cut)?;
            if crc32c::crc32c(&self.map[offset..end]) != crc {
                return Err(damaged("a block fails its checksum"));
            }
            block_checksums = crc32c::crc32c_append(block_checksums, &crc.to_le_bytes());
            while offset < end {
                let length = array(&self.map, offset).map(u32::from_le_bytes).ok_or_else(cut)?;
                let next = (offset + RECORD_HEADER_BYTES).checked_add(length as usize);
                let next = next.filter(|next| *next <= end).ok_or_else(cut)?;
                if at >= self.count || self.offset(at) as usize != offset {
                    return Err(damaged("its table of places is wrong"));
                }
                let (sub, encoded) = self.record(self.offset(at));
                let fields =
                    checked(encoded).ok_or_else(|| damaged("a version is not a KeyValue"))?;
                bytes += bytes_of(encoded);
                last = fields.mod_revision;
                each(at, self.offset(at), sub, fields);
                at += 1;
                offset = next;
            }
        }
        if (at, bytes, last, block_checksums)
            != (self.count, self.bytes, self.last, self.block_checksums)
            || at == 0
        {
            return Err(damaged("it does not have what its end says"));
        }
        if (0..self.count).any(|at| self.in_order_of_keys(at) >= self.count) {
            return Err(damaged("its order of keys is wrong"));
        }
        Ok(())
    }
}
