//! Client interface of the v2 keys.
//!
//! Calls have a timeout of their own, and try the endpoints in order. A write is never sent
//! twice. After [`KeysFailure::Unknown`], the store may or may not have applied it.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use crate::trust_http::TrustError;
use crate::wire::keys_v2::{Code, Event, KeysError, Node};

/// Future of a call.
pub type Call<'a, T> = Pin<Box<dyn Future<Output = Result<T, KeysFailure>> + Send + 'a>>;

/// Future of the value of a secret.
pub type SecretCall<'a> = Pin<Box<dyn Future<Output = Result<Vec<u8>, TrustError>> + Send + 'a>>;

#[derive(Debug, Clone, thiserror::Error)]
pub enum KeysFailure {
    #[error(transparent)]
    Refused(#[from] KeysError),
    /// No endpoint could be reached; no request was sent.
    #[error("cannot reach the store at {endpoints}: {why}")]
    Unreachable {
        /// Endpoints that were tried.
        endpoints: String,
        /// Cause at the last endpoint.
        why: String,
    },
    /// The outcome is unknown: the connection failed or the deadline passed after the request was
    /// sent.
    #[error("the store at {endpoint} did not answer: {why}")]
    Unknown { endpoint: String, why: String },
}

impl KeysFailure {
    /// Returns `true` if the store refused the request with `code`.
    pub fn is(&self, code: Code) -> bool {
        matches!(self, Self::Refused(error) if error.is(code))
    }

    /// Returns `true` if the condition of a write failed, because another writer was faster.
    pub fn is_conflict(&self) -> bool {
        [Code::TestFailed, Code::NodeExist, Code::KeyNotFound].into_iter().any(|code| self.is(code))
    }
}

/// Result of a call, with the index of the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysResponse {
    /// Event of the change, or of the read.
    pub event: Event,
    /// Index of the store (`X-Etcd-Index`). A watch from the next index on misses no event.
    pub index: u64,
}

/// Options of a read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Read {
    /// `true` to include all keys below a directory.
    pub recursive: bool,
    /// `true` to sort by key.
    pub sorted: bool,
    /// `true` for a linearizable read: it sees all writes that were acknowledged before.
    pub quorum: bool,
}

impl Read {
    /// Linearizable read of one key, or of the children of a directory.
    pub const QUORUM: Self = Self { recursive: false, sorted: false, quorum: true };
    /// Linearizable read of all keys below a directory.
    pub const ALL: Self = Self { recursive: true, sorted: true, quorum: true };
}

/// Condition for a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Expect {
    /// No condition.
    Anything,
    /// The key exists.
    Present,
    /// The key does not exist.
    Absent,
    /// The key has this value.
    Value(String),
    /// The key was last changed at this index.
    Index(u64),
}

/// Value of a write, with its options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Write {
    pub value: String,
    /// Time to live in whole seconds; `None` for no expiry.
    pub ttl: Option<Duration>,
    pub expect: Expect,
}

impl Write {
    /// Creates an unconditional write without expiry.
    pub fn set(value: impl Into<String>) -> Self {
        Self { value: value.into(), ttl: None, expect: Expect::Anything }
    }

    /// The same for a document.
    pub fn json(document: &impl serde::Serialize) -> Self {
        Self::set(serde_json::json!(document).to_string())
    }

    /// Sets the time to live.
    #[must_use]
    pub fn with_ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Sets the condition.
    #[must_use]
    pub fn expecting(mut self, expect: Expect) -> Self {
        self.expect = expect;
        self
    }
}

/// Options of a removal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delete {
    /// `true` to remove directories with their content.
    pub recursive: bool,
    /// `true` to remove empty directories.
    pub dir: bool,
    /// Condition: `Anything`, `Value` or `Index`.
    pub expect: Expect,
}

/// Client of the v2 keys. Paths begin with `/`.
pub trait Keys: fmt::Debug + Send + Sync {
    /// Reads a key or a directory.
    fn get<'a>(&'a self, path: &'a str, read: Read) -> Call<'a, KeysResponse>;

    /// Writes a key.
    fn put<'a>(&'a self, path: &'a str, write: Write) -> Call<'a, KeysResponse>;

    /// Removes a key or a directory.
    fn delete<'a>(&'a self, path: &'a str, delete: Delete) -> Call<'a, KeysResponse>;

    /// Waits for the first event at or below `path` with an index of at least `after + 1`.
    ///
    /// There is no timeout. Error 401 means that older events are no longer available. Then the
    /// caller has to read again, and watch from the index of that response.
    fn watch<'a>(&'a self, path: &'a str, after: u64) -> Call<'a, Event>;

    /// Like [`Keys::watch`], but may also return the events that have followed the first one.
    fn watch_batch<'a>(&'a self, path: &'a str, after: u64) -> Call<'a, Vec<Event>> {
        Box::pin(async move { Ok(vec![self.watch(path, after).await?]) })
    }

    /// Reads all keys below `path` with a quorum. The timeout suits a large directory.
    fn list<'a>(&'a self, path: &'a str) -> Call<'a, KeysResponse> {
        self.get(path, Read::ALL)
    }

    /// Proves that the endpoint in use has a quorum, or turns to another one. Returns the index of the
    /// store, if the endpoint tells it.
    fn confirm<'a>(&'a self, path: &'a str) -> Call<'a, Option<u64>> {
        Box::pin(async move {
            // A key that does not exist, since the answer for a directory has all of its keys.
            let key = format!("{}/_quorum", path.trim_end_matches('/'));
            match self.get(&key, Read::QUORUM).await {
                Ok(found) => Ok(Some(found.index)),
                Err(KeysFailure::Refused(error)) if !error.is(Code::LeaderElect) => {
                    Ok((!error.is(Code::Unauthorized)).then_some(error.index))
                }
                Err(failure) => Err(failure),
            }
        })
    }

    /// Returns the number of times that another cluster has answered than before. Its indexes name other events.
    fn cluster_changes(&self) -> u64 {
        0
    }

    /// Returns the value of a unit's secret, which only a member can unseal.
    fn secret<'a>(&'a self, _name: &'a str) -> SecretCall<'a> {
        Box::pin(async { Err(TrustError::Refused("this store has no secrets".to_owned())) })
    }

    /// Sets a key with a TTL. If it has this value already, watchers may not be notified.
    fn renew<'a>(&'a self, path: &'a str, value: &'a str, ttl: Duration) -> Call<'a, KeysResponse> {
        self.put(path, Write::set(value).with_ttl(ttl))
    }
}

/// Returns all keys below `node` with their values, depth first.
pub fn leaves(node: &Node) -> Vec<(&str, &str)> {
    let mut found = Vec::new();
    let mut todo = vec![node];
    while let Some(node) = todo.pop() {
        if let Some(value) = &node.value {
            found.push((node.key.as_str(), value.as_str()));
        }
        todo.extend(node.nodes.iter().rev());
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaves_are_ordered() {
        let key = |key: &str, value: &str| Node {
            key: key.into(),
            value: Some(value.into()),
            ..Node::default()
        };
        let dir = |key: &str, nodes| Node { key: key.into(), dir: true, nodes, ..Node::default() };
        let tree = dir("/", vec![dir("/a", vec![key("/a/x", "1")]), key("/b", "2")]);
        assert_eq!(leaves(&tree), [("/a/x", "1"), ("/b", "2")]);
    }
}
