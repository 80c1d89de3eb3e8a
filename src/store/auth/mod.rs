//! Users and roles of the v3 API: who may read and write which keys.
//!
//! ```text
//!  user ─▶ roles ─▶ permissions ─▶ ranges: what a user may read, and what it may write
//! ```
//! They are part of the replicated state, and a change is checked when it is applied: with the
//! permissions at its place in the log, whatever they were when the client sent it.
//!
//! **Not here:** the check of a password, and the tokens of users who are logged in.

mod change;
mod messages;
mod permit;
mod ranges;
pub mod v2;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use crate::auth::change::AuthChange;
pub use crate::auth::messages::messages;
use crate::auth::ranges::Ranges;
use crate::mvcc::KeyRange;

/// User that must exist before authentication is enabled.
pub const ROOT: &str = "root";

/// Refusal of a request because of users and roles. New variants go to the end, because the log has
/// their numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum AuthError {
    #[error("the request names no user")]
    NoUser,
    #[error("the user may not do this")]
    PermissionDenied,
    #[error("users or roles have changed since the request was sent")]
    OldRevision,
    #[error("there is no user `root`")]
    NoRootUser,
    #[error("the user `root` does not have the role `root`")]
    NoRootRole,
    #[error("a user must have a name")]
    UserNameEmpty,
    #[error("there is a user with this name already")]
    UserExists,
    #[error("there is no user with this name")]
    UserNotFound,
    #[error("a role must have a name")]
    RoleNameEmpty,
    #[error("there is a role with this name already")]
    RoleExists,
    #[error("there is no role with this name")]
    RoleNotFound,
    #[error("the user does not have this role")]
    RoleNotGranted,
    #[error("the role does not have this permission")]
    PermissionNotGranted,
    #[error("nobody could manage users after this change")]
    InvalidManagement,
    #[error("authentication is not enabled")]
    NotEnabled,
}

/// Client that sends a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    pub user: String,
    /// Revision of users and roles at which the client proved that it is this user.
    pub revision: u64,
}

/// Source of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Author {
    /// The cluster itself, such as the end of a lease.
    Cluster,
    /// A client; `None` if it named no user.
    Client(Option<Caller>),
}

/// Kind of access to a range of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// Read the keys.
    Read,
    /// Write the keys.
    Write,
    /// Read and write the keys.
    ReadWrite,
}

impl Access {
    const fn allows(self, wanted: Self) -> bool {
        matches!(
            (self, wanted),
            (Self::ReadWrite, _) | (Self::Read, Self::Read) | (Self::Write, Self::Write)
        )
    }
}

/// Range of a permission, as `key` and `range_end` in etcd's messages.
pub type PermissionRange = (Vec<u8>, Vec<u8>);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Hash of the password by bcrypt; `None` for a user that has only certificates.
    pub password: Option<String>,
    pub roles: BTreeSet<String>,
}

/// Permissions of a role, by their ranges.
pub type Permissions = BTreeMap<PermissionRange, Access>;

/// Users and roles.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub struct Auth {
    stored: Stored,
    /// Permissions of all roles of each user.
    granted: BTreeMap<String, Granted>,
}

/// Everything that is replicated.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Stored {
    enabled: bool,
    /// Number of changes so far.
    changes: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Permissions>,
}

/// Permissions of a user.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Granted {
    Everything,
    Ranges { read: Ranges, write: Ranges },
}

impl From<Auth> for Stored {
    fn from(auth: Auth) -> Self {
        auth.stored
    }
}

impl From<Stored> for Auth {
    fn from(stored: Stored) -> Self {
        let mut auth = Self { stored, granted: BTreeMap::new() };
        auth.grant();
        auth
    }
}

impl Auth {
    /// Returns `true` if requests need a user.
    pub fn is_enabled(&self) -> bool {
        self.stored.enabled
    }

    /// Returns `true` if there are no users and roles, and never were.
    pub fn is_unused(&self) -> bool {
        self.stored == Stored::default()
    }

    /// Returns the revision of users and roles. As in etcd, it is 1 before the first change.
    pub fn revision(&self) -> u64 {
        self.stored.changes + 1
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.stored.users.get(name)
    }

    /// Iterates over the users, by name.
    pub fn users(&self) -> impl Iterator<Item = (&str, &User)> {
        self.stored.users.iter().map(|(name, user)| (name.as_str(), user))
    }

    /// Returns the permissions of a role.
    pub fn role(&self, name: &str) -> Option<&Permissions> {
        self.stored.roles.get(name)
    }

    /// Iterates over the roles, by name.
    pub fn roles(&self) -> impl Iterator<Item = (&str, &Permissions)> {
        self.stored.roles.iter().map(|(name, role)| (name.as_str(), role))
    }

    /// Makes users and roles from a list, such as an etcd snapshot.
    pub fn restore(
        enabled: bool,
        revision: u64,
        users: BTreeMap<String, User>,
        roles: BTreeMap<String, Permissions>,
    ) -> Self {
        Stored { enabled, changes: revision.saturating_sub(1), users, roles }.into()
    }

    /// Merges the permissions of each user again, after a change.
    fn grant(&mut self) {
        let Stored { users, roles, .. } = &self.stored;
        let ranges = |user: &User, wanted: Access| {
            let permissions = user.roles.iter().filter_map(|role| roles.get(role)).flatten();
            let wanted = permissions.filter(|(_, access)| access.allows(wanted));
            let wanted = wanted.map(|((key, end), _)| KeyRange::from_wire(key, end));
            Ranges::merged(&wanted.collect::<Vec<_>>())
        };
        let granted = users.iter().map(|(name, user)| {
            let granted = if user.roles.contains(ROOT) {
                Granted::Everything
            } else {
                let (read, write) = (ranges(user, Access::Read), ranges(user, Access::Write));
                Granted::Ranges { read, write }
            };
            (name.clone(), granted)
        });
        self.granted = granted.collect();
    }
}

#[cfg(test)]
mod tests;
