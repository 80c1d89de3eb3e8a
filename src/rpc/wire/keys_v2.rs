//! JSON of `/v2/keys`: nodes, events, errors. Source: recordings of etcd 3.4 in
//! `testbed/golden/etcd-v2.txt`.

use serde::{Deserialize, Serialize};

/// Parameter of a wait: the response has all changes so far, one on a line. etcd ignores it, and sends one.
pub const BATCH: &str = "coreboxBatch";

/// Parameter of a write with a TTL: if the key has this value, only its TTL changes, and no watcher is
/// notified. Otherwise the write is refused. etcd ignores it, and sets the key. Its own `refresh` has no
/// value, so that versions before 2.3 would empty the key.
pub const RENEW: &str = "coreboxRenew";

/// A key or a directory. The fields are in etcd's order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Node {
    /// Full path, beginning with `/`. Missing for the root.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
    /// Value of a key. Missing for a directory and for a deleted key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// `true` for a directory.
    #[serde(skip_serializing_if = "is_false")]
    pub dir: bool,
    /// Time of expiry: RFC 3339 with nanoseconds, UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiration: Option<String>,
    /// Seconds until expiry, rounded up. Missing if zero.
    #[serde(skip_serializing_if = "is_zero_i64")]
    pub ttl: i64,
    /// Children of a directory, as deep as the request asked.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<Self>,
    /// Index of the last change.
    #[serde(skip_serializing_if = "is_zero")]
    pub modified_index: u64,
    /// Index of the creation.
    #[serde(skip_serializing_if = "is_zero")]
    pub created_index: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
fn is_false(flag: &bool) -> bool {
    !*flag
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes references")]
fn is_zero_i64(number: &i64) -> bool {
    *number == 0
}

/// Operation of a request or an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Action {
    /// Read.
    Get,
    /// Written, as a new or an existing key.
    Set,
    /// Created.
    Create,
    /// Changed.
    Update,
    /// Removed.
    Delete,
    /// Changed after a successful comparison.
    CompareAndSwap,
    /// Removed after a successful comparison.
    CompareAndDelete,
    /// Removed by its TTL.
    Expire,
}

/// Successful response, or an event of a watch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Event {
    pub action: Action,
    /// Node after the operation. Missing if the client sent `noValueOnSuccess`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub node: Option<Node>,
    /// Node before the operation, if it existed.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub prev_node: Option<Node>,
}

/// Error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "camelCase")]
#[error("{error_code}: {message} ({cause}) [{index}]")]
pub struct KeysError {
    /// etcd's error code, see [`Code`].
    pub error_code: u16,
    /// etcd's message for the code.
    pub message: String,
    /// Details, often the path.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cause: String,
    /// Index of the store. Zero if the request was invalid.
    #[serde(default)]
    pub index: u64,
}

impl KeysError {
    pub fn new(code: Code, cause: impl Into<String>, index: u64) -> Self {
        Self {
            error_code: code as u16,
            message: code.message().to_owned(),
            cause: cause.into(),
            index,
        }
    }

    /// Returns `true` if the error has this code.
    pub fn is(&self, code: Code) -> bool {
        self.error_code == code as u16
    }

    /// Returns the HTTP status for the code.
    pub fn status(&self) -> u16 {
        match self.error_code {
            100 => 404,
            101 | 105 => 412,
            102 | 108 => 403,
            110 => 401,
            300 | 301 => 500,
            _ => 400,
        }
    }
}

/// etcd's error codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[repr(u16)]
pub enum Code {
    /// The key does not exist.
    KeyNotFound = 100,
    /// The comparison failed.
    TestFailed = 101,
    /// The path is a directory.
    NotFile = 102,
    /// The path is not a directory.
    NotDir = 104,
    /// The key exists already.
    NodeExist = 105,
    /// The root is read-only.
    RootReadOnly = 107,
    /// The directory is not empty.
    DirNotEmpty = 108,
    /// The client must authenticate.
    Unauthorized = 110,
    /// `prevValue` is empty.
    PrevValueRequired = 201,
    /// `ttl` is not a number.
    TtlNaN = 202,
    /// An index is not a number.
    IndexNaN = 203,
    /// A parameter is invalid.
    InvalidField = 209,
    /// The form cannot be parsed.
    InvalidForm = 210,
    /// A refresh carries a value.
    RefreshValue = 211,
    /// A refresh carries no TTL.
    RefreshTtlRequired = 212,
    /// Raft refused the proposal.
    RaftInternal = 300,
    /// There is no leader.
    LeaderElect = 301,
    /// The watcher was removed.
    WatcherCleared = 400,
    /// The event history does not reach back to the requested index.
    EventIndexCleared = 401,
}

impl Code {
    /// Returns etcd's message.
    pub const fn message(self) -> &'static str {
        match self {
            Self::KeyNotFound => "Key not found",
            Self::TestFailed => "Compare failed",
            Self::NotFile => "Not a file",
            Self::NotDir => "Not a directory",
            Self::NodeExist => "Key already exists",
            Self::RootReadOnly => "Root is read only",
            Self::DirNotEmpty => "Directory not empty",
            Self::Unauthorized => "The request requires user authentication",
            Self::PrevValueRequired => "PrevValue is Required in POST form",
            Self::TtlNaN => "The given TTL in POST form is not a number",
            Self::IndexNaN => "The given index in POST form is not a number",
            Self::InvalidField => "Invalid field",
            Self::InvalidForm => "Invalid POST form",
            Self::RefreshValue => "Value provided on refresh",
            Self::RefreshTtlRequired => "A TTL must be provided on refresh",
            Self::RaftInternal => "Raft Internal Error",
            Self::LeaderElect => "During Leader Election",
            Self::WatcherCleared => "watcher is cleared due to etcd recovery",
            Self::EventIndexCleared => "The event in requested index is outdated and cleared",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_matches_the_recording() {
        let node = Node {
            key: "/message".into(),
            value: Some(String::new()),
            modified_index: 5,
            created_index: 5,
            ..Node::default()
        };
        let event = Event { action: Action::CompareAndSwap, node: Some(node), prev_node: None };
        assert_eq!(
            serde_json::to_string(&event).unwrap(),
            r#"{"action":"compareAndSwap","node":{"key":"/message","value":"","modifiedIndex":5,"createdIndex":5}}"#,
        );
    }

    #[test]
    fn error_without_a_cause_omits_the_field() {
        let error = KeysError::new(Code::RaftInternal, "", 0);
        assert_eq!(
            serde_json::to_string(&error).unwrap(),
            r#"{"errorCode":300,"message":"Raft Internal Error","index":0}"#,
        );
        assert_eq!(error.status(), 500);
    }
}
