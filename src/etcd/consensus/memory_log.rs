//! Copy of the log in memory. It has all entries that are not purged.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;

use crate::consensus::log_record::{HardState, LogRecord};
use crate::consensus::types::{Entry, LogId};

/// Number of last entries that stay decoded. Older ones are decoded when they are read.
pub(super) const DECODED_ENTRIES: u64 = 64;

/// Log entry in memory.
#[derive(Debug, Clone)]
pub struct EncodedEntry {
    /// Term and index.
    pub id: LogId,
    /// Encoded record.
    pub body: Bytes,
    /// Decoded entry, while it is one of the last [`DECODED_ENTRIES`].
    pub(super) decoded: Option<Entry>,
}

impl EncodedEntry {
    /// Returns the decoded entry. An error is a bug, since the log has encoded the record itself.
    pub fn entry(self) -> io::Result<Entry> {
        if let Some(entry) = self.decoded {
            return Ok(entry);
        }
        let record = postcard::from_bytes(&self.body).map_err(io::Error::other)?;
        let LogRecord::Entry(entry) = record else {
            return Err(io::Error::other("the record is not an entry"));
        };
        Ok(entry)
    }
}

/// Log in memory. Entries can be read here before they are synced.
#[derive(Debug, Default)]
pub struct MemoryLog {
    /// Entries by index.
    pub entries: BTreeMap<u64, EncodedEntry>,
    /// Number of changes of `entries`.
    pub version: u64,
    pub(super) state: HardState,
    /// `true` if the committed position must be written with the next records.
    pub(super) commit_dirty: bool,
}

impl MemoryLog {
    pub(super) fn apply(&mut self, record: LogRecord<EncodedEntry>) {
        match record {
            LogRecord::Vote(vote) => self.state.vote = Some(vote),
            LogRecord::Entry(kept) => {
                let index = kept.id.index;
                self.entries.insert(index, kept);
                let old =
                    index.checked_sub(DECODED_ENTRIES).and_then(|old| self.entries.get_mut(&old));
                if let Some(old) = old {
                    old.decoded = None;
                }
            }
            LogRecord::Truncate(last) => {
                self.entries.split_off(&last.map_or(0, |id| id.index + 1));
            }
            LogRecord::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.state.purged = Some(upto);
            }
            LogRecord::Committed(committed) => self.state.committed = committed,
            LogRecord::State(state) => self.state = state,
        }
        self.version += 1;
    }

    pub(super) fn last(&self) -> Option<LogId> {
        self.entries.last_key_value().map(|(_, kept)| kept.id).or(self.state.purged)
    }
}
