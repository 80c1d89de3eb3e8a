//! Results of commands, and their conversion to responses of the v2 API.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::auth::AuthError;
use crate::auth::v2::AuthV2Error;
use crate::keys_v3;
use base::clock::Timestamp;
use rpc::wire::keys_v2;
pub use rpc::wire::keys_v2::{Action, Code};

/// A key or a directory at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeView {
    /// Full path.
    pub key: String,
    /// Value; `None` for a directory, and for a deleted key. It may be long, so the key and other
    /// events share it.
    pub value: Option<Arc<str>>,
    /// `true` for a directory.
    pub dir: bool,
    /// Time at which it expires.
    pub expires: Option<Timestamp>,
    /// Seconds until it expires, rounded up.
    pub ttl: i64,
    /// Content of the directory, as far as it was requested.
    pub nodes: Vec<Self>,
    /// Index of the last change.
    pub modified: u64,
    /// Index of the creation.
    pub created: u64,
}

/// A change, or the result of a read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Kind of the change.
    pub action: Action,
    /// State after the change.
    pub node: NodeView,
    /// State before the change, if the node existed.
    pub prev: Option<NodeView>,
    /// `true` if only the expiry changed, which watchers do not see.
    pub refresh: bool,
}

impl Event {
    /// Returns the index of the change.
    pub fn index(&self) -> u64 {
        self.node.modified
    }

    /// Returns `true` if the change removes a directory, and with it all keys below.
    pub(crate) fn removes_directory(&self) -> bool {
        matches!(self.action, Action::Delete | Action::Expire)
            && self.prev.as_ref().is_some_and(|prev| prev.dir)
    }
}

/// Error of a refused command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// etcd's error code.
    pub code: Code,
    pub cause: String,
    /// Index of the store at that time.
    pub index: u64,
}

/// Result of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Success of a command for the v2 keys.
    Event(Arc<Event>),
    /// Failure of a command for the v2 keys.
    Refused(Refusal),
    /// Success of a command without a response.
    Done,
    /// Result of a change of the v3 keys.
    V3(Result<keys_v3::ChangeResponse, keys_v3::RequestError>),
    /// Result of a change of users and roles.
    Auth(Result<(), AuthError>),
    /// Result of a change of users and roles of the v2 API.
    AuthV2(Result<(), AuthV2Error>),
}

impl From<&NodeView> for keys_v2::Node {
    fn from(view: &NodeView) -> Self {
        view.clone().into()
    }
}

impl From<NodeView> for keys_v2::Node {
    fn from(view: NodeView) -> Self {
        Self {
            // The root has no key in a response.
            key: if view.key == "/" { String::new() } else { view.key },
            value: view.value.map(|value| value.as_ref().to_owned()),
            dir: view.dir,
            expiration: view.expires.map(Timestamp::rfc3339),
            ttl: view.ttl,
            nodes: view.nodes.into_iter().map(Self::from).collect(),
            modified_index: view.modified,
            created_index: view.created,
        }
    }
}

impl From<Event> for keys_v2::Event {
    fn from(event: Event) -> Self {
        Self {
            action: event.action,
            node: Some(event.node.into()),
            prev_node: event.prev.map(Into::into),
        }
    }
}

impl From<&Event> for keys_v2::Event {
    fn from(event: &Event) -> Self {
        event.clone().into()
    }
}

impl From<&Refusal> for keys_v2::KeysError {
    fn from(refusal: &Refusal) -> Self {
        Self::new(refusal.code, refusal.cause.clone(), refusal.index)
    }
}
