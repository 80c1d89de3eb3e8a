//! Describes a snapshot as `etcdutl snapshot status` does.

use crate::bbolt::{Database, Value};
use crate::snapshot::{KEY, SnapshotError};

/// Description of a database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// CRC-32C of all names, keys and values.
    pub hash: u32,
    /// Revision of the last version of a key.
    pub revision: i64,
    /// Number of entries in all buckets.
    pub total_keys: u64,
    /// Length of the database, in bytes.
    pub total_bytes: u64,
}

impl Summary {
    /// Reads all entries of a database.
    pub fn of(database: &[u8]) -> Result<Self, SnapshotError> {
        let database = Database::open(database)?;
        let mut summary = Self { total_bytes: database.bytes(), ..Self::default() };
        let mut add = |bytes: &[u8]| summary.hash = crc32c::crc32c_append(summary.hash, bytes);
        for bucket in database.root().entries() {
            let (name, Value::Bucket(bucket)) = bucket? else { continue };
            add(name);
            for entry in bucket.entries() {
                let (key, value) = entry?;
                add(key);
                if let Value::Bytes(value) = value {
                    add(value);
                }
                summary.total_keys += 1;
                if name == KEY {
                    summary.revision =
                        key.first_chunk().map_or(0, |main| i64::from_be_bytes(*main));
                }
            }
        }
        Ok(summary)
    }
}
