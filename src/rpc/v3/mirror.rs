//! Copies the keys of a range to another store, and then every change.
//!
//! ```text
//!   copy all ─▶ follow ─┬─ the connection breaks: follow again from the same revision
//!      ▲                └─ the revision is compacted ──┐
//!      └── then remove the keys that are gone ◀────────┘
//! ```
//! Leases are not copied.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use prost::Message as _;
use tonic::{Code, Status};

use crate::v3::{Client, ClientError, Parts};
use crate::wire::v3::etcdserverpb as pb;
use crate::wire::v3::etcdserverpb::request_op::Request;
use crate::wire::v3::etcdserverpb::watch_request::RequestUnion;
use crate::wire::v3::mvccpb::event::EventType;
use crate::wire::v3::prefix;
use base::limits::REQUEST_BYTES_MAX;

/// Size of a transaction in bytes. A single longer value has one of its own.
const TXN_BYTES_MAX: usize = REQUEST_BYTES_MAX / 2;

/// Keys to copy, and their names at the destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mapping {
    /// Prefix of the keys.
    pub prefix: Vec<u8>,
    /// Replacement for the prefix at the destination.
    pub destination: Vec<u8>,
}

impl Mapping {
    fn key(&self, key: &[u8]) -> Vec<u8> {
        let rest = key.trim_prefix(&*self.prefix);
        [&*self.destination, rest].concat()
    }
}

/// Failed step of a mirror.
#[derive(Debug, thiserror::Error)]
pub enum MirrorError {
    #[error("cannot read the keys")]
    Source(#[source] ClientError),
    #[error("cannot write to the destination")]
    Destination(#[source] ClientError),
    #[error("the changes since revision {revision} are compacted")]
    Compacted { revision: i64 },
}

impl MirrorError {
    /// Returns `true` if [`Mirror::run`] may continue after a new call.
    pub fn is_broken(&self) -> bool {
        match self {
            Self::Source(error) | Self::Destination(error) => error.is_broken(),
            Self::Compacted { .. } => false,
        }
    }
}

/// Copy of a range that follows its changes.
#[derive(Debug)]
pub struct Mirror {
    source: Client,
    destination: Client,
    mapping: Mapping,
    /// Largest number of operations in a transaction.
    ops_max: usize,
    /// Revision to follow from; `None` if all keys must be copied first.
    next: Option<i64>,
    /// Revision of the first change, if the keys before it are not copied.
    first: Option<i64>,
    /// Keys that exist at the destination because of this mirror.
    copied: BTreeSet<Vec<u8>>,
    count: Arc<AtomicU64>,
}

/// A change at the destination, with its revision at the source.
type Change = (i64, pb::RequestOp);

impl Mirror {
    /// Creates a mirror of all keys, or only of the changes from a revision on.
    pub fn new(
        source: Client,
        destination: Client,
        mapping: Mapping,
        first: Option<i64>,
        ops_max: usize,
    ) -> Self {
        let (copied, count) = (BTreeSet::new(), Arc::default());
        Self { source, destination, mapping, ops_max, next: None, first, copied, count }
    }

    /// Returns the number of changes at the destination, which [`Self::run`] increases.
    pub fn count(&self) -> Arc<AtomicU64> {
        self.count.clone()
    }

    /// Returns `true` after the first copy.
    pub fn has_copied(&self) -> bool {
        self.next.is_some()
    }

    /// Copies and follows the keys until an error. After a broken connection, another call continues
    /// where this one has stopped.
    pub async fn run(&mut self) -> Result<!, MirrorError> {
        loop {
            let next = match (self.next, self.first) {
                (Some(next), _) => next,
                (None, Some(first)) => {
                    self.list().await?;
                    first
                }
                (None, None) => self.copy_all().await?,
            };
            self.next = Some(next);
            self.follow().await?;
            if self.first.is_some() && self.next == self.first {
                return Err(MirrorError::Compacted { revision: next });
            }
            (self.next, self.first) = (None, None);
        }
    }

    fn parts(&self, keys_only: bool) -> Parts {
        let (key, range_end) = prefix::range(self.mapping.prefix.clone());
        let request = pb::RangeRequest { key, range_end, keys_only, ..Default::default() };
        Parts::new(self.source.clone(), request)
    }

    /// Records the keys that exist, which the destination has from an earlier copy.
    async fn list(&mut self) -> Result<(), MirrorError> {
        let mut parts = self.parts(true);
        while let Some(part) = parts.next().await.map_err(MirrorError::Source)? {
            self.copied.extend(part.kvs.into_iter().map(|kv| kv.key));
        }
        Ok(())
    }

    /// Copies all keys, and removes those that this mirror has copied and that no longer exist.
    /// Returns the revision to follow from.
    async fn copy_all(&mut self) -> Result<i64, MirrorError> {
        loop {
            let mut parts = self.parts(false);
            let (mut revision, mut existing) = (None, BTreeSet::new());
            let copied = loop {
                let part = match parts.next().await {
                    Ok(Some(part)) => part,
                    Ok(None) => break true,
                    Err(ClientError::Refused { status }) if is_compacted(&status) => break false,
                    Err(error) => return Err(MirrorError::Source(error)),
                };
                // Only the first part has the revision of all.
                revision = revision.or(part.header.map(|header| header.revision));
                existing.extend(part.kvs.iter().map(|kv| kv.key.clone()));
                self.copied.extend(part.kvs.iter().map(|kv| kv.key.clone()));
                let puts = part.kvs.into_iter();
                let puts = puts.map(|kv| (kv.mod_revision, self.put(&kv.key, kv.value)));
                let puts = puts.collect();
                self.write(puts).await?;
            };
            if !copied {
                continue;
            }
            let gone = self.copied.difference(&existing).map(|key| (0, self.delete(key)));
            let gone = gone.collect();
            self.write(gone).await?;
            self.copied = existing;
            return Ok(revision.unwrap_or_default() + 1);
        }
    }

    /// Copies changes until the next revision is compacted.
    async fn follow(&mut self) -> Result<(), MirrorError> {
        let (key, range_end) = prefix::range(self.mapping.prefix.clone());
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.next.unwrap_or_default(),
            // Keeps the revision current if no key of the range changes.
            progress_notify: true,
            ..Default::default()
        };
        let create = RequestUnion::CreateRequest(create);
        let create = pb::WatchRequest { request_union: Some(create) };
        let watch = self.source.watch(vec![create]).await.map_err(MirrorError::Source)?;
        let (_requests, mut responses) = watch;
        let refused = |status| MirrorError::Source(ClientError::Refused { status });
        loop {
            let response = responses.message().await.map_err(refused)?;
            let ended = || refused(Status::unavailable("the stream has ended"));
            let response = response.ok_or_else(ended)?;
            if response.compact_revision > 0 {
                return Ok(());
            }
            if response.canceled {
                return Err(refused(Status::aborted(response.cancel_reason)));
            }
            if response.created {
                continue;
            }
            // Until a watch is up to date, the header has a later revision than the events.
            let last =
                response.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
            let last = last.max().or(response.header.map(|header| header.revision));
            let (mut changes, mut deleted) =
                (Vec::with_capacity(response.events.len()), Vec::new());
            for event in response.events {
                let is_put = event.r#type() == EventType::Put;
                let Some(kv) = event.kv else { continue };
                if is_put {
                    changes.push((kv.mod_revision, self.put(&kv.key, kv.value)));
                    self.copied.insert(kv.key);
                } else {
                    changes.push((kv.mod_revision, self.delete(&kv.key)));
                    deleted.push(kv.key);
                }
            }
            self.write(changes).await?;
            for key in deleted {
                self.copied.remove(&key);
            }
            self.next = self.next.max(last.map(|last| last + 1));
        }
    }

    fn put(&self, key: &[u8], value: Vec<u8>) -> pb::RequestOp {
        let put = pb::PutRequest { key: self.mapping.key(key), value, ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    }

    fn delete(&self, key: &[u8]) -> pb::RequestOp {
        let delete = pb::DeleteRangeRequest { key: self.mapping.key(key), ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestDeleteRange(delete)) }
    }

    async fn write(&self, changes: Vec<Change>) -> Result<(), MirrorError> {
        for success in transactions(changes, self.ops_max) {
            let count = success.len();
            let txn = pb::TxnRequest { success, ..Default::default() };
            let written =
                self.destination.write(|mut services| async move { services.kv.txn(txn).await });
            written.await.map_err(MirrorError::Destination)?;
            self.count.fetch_add(u64::try_from(count).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
        Ok(())
    }
}

fn is_compacted(status: &Status) -> bool {
    status.code() == Code::OutOfRange && status.message().ends_with("has been compacted")
}

/// Distributes changes among transactions. Changes of one revision stay together if they fit.
fn transactions(changes: Vec<Change>, ops_max: usize) -> Vec<Vec<pb::RequestOp>> {
    let mut full = Vec::new();
    let mut batch = Batch::default();
    let mut changes = changes.into_iter().peekable();
    while let Some((revision, op)) = changes.next() {
        let mut group = vec![op];
        while let Some((_, op)) = changes.next_if(|(next, _)| *next == revision) {
            group.push(op);
        }
        if !batch.has_room(&group, ops_max) {
            full.push(std::mem::take(&mut batch));
        }
        for op in group {
            if !batch.has_room(std::slice::from_ref(&op), ops_max) {
                full.push(std::mem::take(&mut batch));
            }
            batch.push(op);
        }
    }
    full.push(batch);
    full.into_iter().map(|batch| batch.ops).filter(|ops| !ops.is_empty()).collect()
}

/// Operations of one transaction.
#[derive(Debug, Default)]
struct Batch {
    ops: Vec<pb::RequestOp>,
    keys: BTreeSet<Vec<u8>>,
    bytes: usize,
}

impl Batch {
    /// Returns `true` if more operations fit. The store refuses two for the same key.
    fn has_room(&self, more: &[pb::RequestOp], ops_max: usize) -> bool {
        let bytes: usize = more.iter().map(pb::RequestOp::encoded_len).sum();
        self.ops.len() + more.len() <= ops_max
            && self.bytes + bytes <= TXN_BYTES_MAX
            && more.iter().all(|op| !self.keys.contains(key_of(op)))
    }

    fn push(&mut self, op: pb::RequestOp) {
        self.keys.insert(key_of(&op).to_vec());
        self.bytes += op.encoded_len();
        self.ops.push(op);
    }
}

fn key_of(op: &pb::RequestOp) -> &[u8] {
    match &op.request {
        Some(Request::RequestPut(put)) => &put.key,
        Some(Request::RequestDeleteRange(delete)) => &delete.key,
        Some(Request::RequestRange(_) | Request::RequestTxn(_)) | None => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, bytes: usize) -> pb::RequestOp {
        let put = pb::PutRequest { key: key.into(), value: vec![0; bytes], ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestPut(put)) }
    }

    /// Returns the keys of each transaction, for changes of `revision key`.
    fn split(changes: &str, bytes: usize) -> Vec<String> {
        let change = |text: &str| {
            let (revision, key) = text.split_at(1);
            (revision.parse().unwrap(), put(key, bytes))
        };
        let changes = changes.split(' ').map(change).collect();
        let keys = |ops: &Vec<pb::RequestOp>| {
            ops.iter().map(|op| String::from_utf8_lossy(key_of(op)).into_owned()).collect()
        };
        transactions(changes, 3).iter().map(keys).collect()
    }

    #[test]
    fn revisions_are_split_only_if_they_are_too_long() {
        assert_eq!(split("1a 2b 3c 4d", 1), ["abc", "d"]);
        assert_eq!(split("1a 1b 2c 2d", 1), ["ab", "cd"]);
        assert_eq!(split("1a 2b 2c 2d 2e", 1), ["a", "bcd", "e"]);
        assert_eq!(split("1a 2b 3a", 1), ["ab", "a"], "one change for each key");
        assert_eq!(split("1a 2b 3c", TXN_BYTES_MAX), ["a", "b", "c"]);
    }

    #[test]
    fn only_the_start_of_a_key_is_replaced() {
        let map = |prefix: &str, destination: &str, key: &str| {
            let mapping = Mapping { prefix: prefix.into(), destination: destination.into() };
            String::from_utf8(mapping.key(key.as_bytes())).unwrap()
        };
        assert_eq!(map("a", "b", "aca"), "bca");
        assert_eq!(map("", "b/", "a"), "b/a");
        assert_eq!(map("a/", "", "a/a/"), "a/");
    }
}
