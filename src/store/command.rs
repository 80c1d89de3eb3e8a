//! Commands in the log: batches of changes, each with a time from its leader.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::auth::v2::AuthV2Change;
use crate::auth::{AuthChange, Author};
use crate::keys_v3;
use base::clock::Timestamp;

/// Required state of a key before a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// Any state: set the key.
    Anything,
    /// The key exists: update it.
    Present,
    /// The key does not exist: create it.
    Absent,
    /// The key matches: compare and swap.
    Equal(Compare),
}

/// Expected value and index of a key. An empty value or an index of zero is not compared.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    pub value: String,
    /// Index of the last change.
    pub index: u64,
}

impl Compare {
    /// Returns `true` if nothing is compared.
    pub fn is_empty(&self) -> bool {
        self.value.is_empty() && self.index == 0
    }
}

/// Writes a key or creates a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// Clean path, see [`base::go_path::clean`].
    pub path: String,
    /// Value, ignored for a directory.
    pub value: String,
    /// `true` creates a directory.
    pub dir: bool,
    /// Time to live from the batch's time on, in seconds; `None` for no expiry.
    pub ttl: Option<u64>,
    /// Required state before the write.
    pub expect: Expect,
    /// `true` keeps the value and notifies no watcher.
    pub refresh: bool,
}

/// Deletes a key or a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delete {
    /// Clean path.
    pub path: String,
    /// `true` also deletes an empty directory.
    pub dir: bool,
    /// `true` also deletes a directory with its content.
    pub recursive: bool,
    /// Required value and index of the key.
    pub compare: Compare,
}

/// A change of the state. New variants go to the end, because the log has their numbers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Writes a key.
    Put(Put),
    /// Creates a key in a directory. Its name is the next index, so the keys are in order.
    CreateInOrder {
        /// Clean path of the directory.
        path: String,
        value: String,
        /// Time to live, in seconds.
        ttl: Option<u64>,
        /// `true` creates a directory instead.
        dir: bool,
    },
    /// Deletes a key.
    Delete(Delete),
    /// Deletes the keys that have expired by the batch's time.
    Expire,
    /// Publishes the name and client URLs of a member.
    Publish {
        /// Id of the member.
        member: u64,
        /// Name of the member.
        name: String,
        /// Client URLs of the member.
        client_urls: Vec<String>,
    },
    /// Changes the v3 keys, for a client that names no user.
    V3(keys_v3::Change),
    /// Changes the v3 keys.
    V3By(Author, keys_v3::Change),
    /// Changes users and roles.
    Auth(Author, AuthChange),
    /// Changes users and roles of the v2 API.
    AuthV2(AuthV2Change),
}

impl Command {
    /// Returns `true` if the command may touch any number of keys.
    pub fn may_be_long(&self) -> bool {
        match self {
            Self::Delete(delete) => delete.recursive,
            Self::Expire => true,
            Self::V3(change) | Self::V3By(_, change) => change.may_be_long(),
            Self::Put(_)
            | Self::CreateInOrder { .. }
            | Self::Publish { .. }
            | Self::Auth(..)
            | Self::AuthV2(_) => false,
        }
    }

    pub const fn change_v3(&self) -> Option<&keys_v3::Change> {
        match self {
            Self::V3(change) | Self::V3By(_, change) => Some(change),
            Self::Put(_)
            | Self::CreateInOrder { .. }
            | Self::Delete(_)
            | Self::Expire
            | Self::Publish { .. }
            | Self::Auth(..)
            | Self::AuthV2(_) => None,
        }
    }
}

/// Commands that are one entry of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// Time of the leader's clock at the creation of the batch. It can be earlier than that of the
    /// previous batch; the machine corrects this.
    pub time: Timestamp,
    /// Commands in order. The log, its readers and the state machine share them.
    pub commands: Arc<[Command]>,
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} commands", self.commands.len())
    }
}
