//! Encodes a snapshot canonically, so that members can compare their data by its bytes.
//!
//! ```text
//! chunk     kind u8 │ length of the body u32 │ crc32c of kind, length and body u32 │ body
//!
//! 1 head    "CBXMVCC\n" │ format u32 │ revision i64 │ compacted revision i64
//! 2 leases  each: id i64 │ ttl i64 │ remaining i64                           in the order of ids
//! 3 keys    each: ordinal varint │ length varint │ KeyValue         in the order of keys, revisions
//! 4 end     number of leases u64 │ number of versions u64
//! ```
//! Numbers are little-endian. The order is: one head, leases, keys, one end. A chunk can end
//! between any two elements. Versions that a compaction drops are left out, even if their memory is
//! not free yet, so members at one revision encode the same bytes.

use crate::mvcc::revision::Revision;
use crate::mvcc::snapshot::Snapshot;
use crate::mvcc::version::Version;
use crate::mvcc::wire;

/// Version of the format.
const FORMAT: u32 = 1;

const MAGIC: &[u8; 8] = b"CBXMVCC\n";

/// Length of a chunk's header, in bytes.
const CHUNK_HEADER_BYTES: usize = 9;

/// Size of a full chunk, in bytes: large beside its header, and small enough to be held in memory.
const CHUNK_BYTES: usize = 64 << 10;

/// Content of a chunk.
#[derive(Debug, Clone, Copy)]
enum ChunkKind {
    Header = 1,
    Leases = 2,
    Keys = 3,
    End = 4,
}

/// Iterator over the chunks of a snapshot.
#[derive(Debug)]
pub struct CanonicalChunks {
    snapshot: Snapshot,
    next: NextChunk,
    leases: u64,
    versions: u64,
}

/// Beginning of the next chunk.
#[derive(Debug)]
enum NextChunk {
    Header,
    Leases { after: Option<i64> },
    Keys { after: Option<(Box<[u8]>, Revision)> },
    End,
    Nothing,
}

impl CanonicalChunks {
    /// Starts to encode a snapshot.
    pub fn new(snapshot: Snapshot) -> Self {
        Self { snapshot, next: NextChunk::Header, leases: 0, versions: 0 }
    }

    fn head(&self) -> Vec<u8> {
        let mut body = MAGIC.to_vec();
        body.extend_from_slice(&FORMAT.to_le_bytes());
        body.extend_from_slice(&self.snapshot.revision.to_le_bytes());
        body.extend_from_slice(&self.snapshot.compact_revision.to_le_bytes());
        body
    }

    /// Encodes leases until the chunk is full, and returns the last one.
    fn leases(&mut self, after: Option<i64>, body: &mut Vec<u8>) -> Option<i64> {
        let mut last = None;
        for lease in self.snapshot.leases.after(after) {
            for number in [lease.id, lease.ttl, lease.remaining] {
                body.extend_from_slice(&number.to_le_bytes());
            }
            self.leases += 1;
            last = Some(lease.id);
            if body.len() >= CHUNK_BYTES {
                break;
            }
        }
        last
    }

    /// Encodes versions until the chunk is full, and returns the last one.
    fn keys(
        &mut self,
        after: Option<&(Box<[u8]>, Revision)>,
        body: &mut Vec<u8>,
    ) -> Option<(Box<[u8]>, Revision)> {
        let from = after.map_or(&b""[..], |(key, _)| key);
        let compacted = self.snapshot.compact_revision;
        let mut last: Option<&Version> = None;
        'full: for history in self.snapshot.keys.iter_from(from) {
            let dropped = history.dropped_by(compacted);
            for version in history.versions_from(dropped.versions) {
                let written = |(key, done): &(Box<[u8]>, Revision)| {
                    **key == *version.key() && version.revision() <= *done
                };
                if after.is_some_and(written) {
                    continue;
                }
                if body.len() >= CHUNK_BYTES {
                    break 'full;
                }
                wire::put_varint(body, u64::from(version.revision().sub));
                wire::put_varint(body, version.encoded().len() as u64);
                body.extend_from_slice(version.encoded());
                self.versions += 1;
                last = Some(version);
            }
        }
        last.map(|version| (version.key().into(), version.revision()))
    }
}

impl Iterator for CanonicalChunks {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        loop {
            let mut body = Vec::new();
            match std::mem::replace(&mut self.next, NextChunk::Nothing) {
                NextChunk::Header => {
                    self.next = NextChunk::Leases { after: None };
                    return Some(chunk(ChunkKind::Header, &self.head()));
                }
                NextChunk::Leases { after } => {
                    let Some(last) = self.leases(after, &mut body) else {
                        self.next = NextChunk::Keys { after: None };
                        continue;
                    };
                    self.next = NextChunk::Leases { after: Some(last) };
                    return Some(chunk(ChunkKind::Leases, &body));
                }
                NextChunk::Keys { after } => {
                    let Some(last) = self.keys(after.as_ref(), &mut body) else {
                        self.next = NextChunk::End;
                        continue;
                    };
                    self.next = NextChunk::Keys { after: Some(last) };
                    return Some(chunk(ChunkKind::Keys, &body));
                }
                NextChunk::End => {
                    body.extend_from_slice(&self.leases.to_le_bytes());
                    body.extend_from_slice(&self.versions.to_le_bytes());
                    return Some(chunk(ChunkKind::End, &body));
                }
                NextChunk::Nothing => return None,
            }
        }
    }
}

fn chunk(kind: ChunkKind, body: &[u8]) -> Vec<u8> {
    let mut chunk = Vec::with_capacity(CHUNK_HEADER_BYTES + body.len());
    chunk.push(kind as u8);
    let length = u32::try_from(body.len()).expect("a chunk is full long before 4 GiB");
    chunk.extend_from_slice(&length.to_le_bytes());
    let crc = checksum(&chunk, body);
    chunk.extend_from_slice(&crc.to_le_bytes());
    chunk.extend_from_slice(body);
    chunk
}

/// Returns the checksum over kind, length and body.
fn checksum(kind_and_length: &[u8], body: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(kind_and_length), body)
}
