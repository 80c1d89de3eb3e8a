//! Database files of bbolt, in which etcd keeps its data and hands out snapshots.
//!
//! ```text
//!  page 0, 1   meta: magic │ version │ page size │ root bucket │ freelist │ pages │ transaction │ checksum
//!  page 2      freelist
//!  page 3 …    leaf: keys with values, or with buckets      branch: first keys of other pages
//! ```
//! A bucket is a B+ tree. Its root is a page, or a small leaf inside the value that names the
//! bucket. A page whose content is longer continues on the pages after it. Numbers are
//! little-endian.
//!
//! Files: `reader` reads the bytes of a file, `writer` writes a compact file from sorted entries.
//!
//! **Not here:** the content of etcd's buckets; see `store::snapshot`.

mod reader;
#[cfg(test)]
mod tests;
mod writer;

pub use reader::{Bucket, Database, Entries, ReadError, Value};
pub use writer::{BucketWriter, DatabaseWriter};

/// Size of a page that the writer uses, in bytes: that of etcd on x86-64.
pub const PAGE_BYTES: usize = 4096;

/// Length of the header of a page: id u64, kind u16, count u16, overflow u32.
const PAGE_HEADER_BYTES: usize = 16;
/// Length of an element in the table of a page.
const ELEMENT_BYTES: usize = 16;
/// Length of a bucket's header: root page u64, sequence u64.
const BUCKET_HEADER_BYTES: usize = 16;
/// Length of a meta page after the header of the page.
const META_BYTES: usize = 64;

/// Kinds of pages.
const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREELIST: u16 = 0x10;

/// Mark of a leaf element whose value is a bucket.
const IS_BUCKET: u32 = 0x01;

const MAGIC: u32 = 0xed0c_daed;
const VERSION: u32 = 2;

/// Returns the FNV-1a hash with 64 bits, the checksum of a meta page.
fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}
