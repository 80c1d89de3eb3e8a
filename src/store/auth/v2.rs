//! Users and roles of the v2 API, which are apart from those of v3, as in etcd.
//!
//! The messages are etcd's, because clients show them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::auth::ROOT;

/// Role of requests that name no user.
pub const GUEST: &str = "guest";
/// Pattern of all keys.
const EVERYTHING: &str = "/*";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalKind {
    /// The request makes no sense.
    Invalid,
    /// Nobody may do this.
    Forbidden,
    /// The user or role does not exist.
    NotFound,
    /// It contradicts the current state.
    Conflict,
}

/// A refused change of users or roles.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("auth: {text}")]
pub struct AuthV2Error {
    pub kind: RefusalKind,
    pub text: String,
}

fn refused(kind: RefusalKind, text: impl Into<String>) -> AuthV2Error {
    AuthV2Error { kind, text: text.into() }
}

/// Access to a key that a request needs.
#[derive(Debug, Clone, Copy)]
pub struct KeyAccess<'a> {
    pub key: &'a str,
    /// `true` if the request has a slash after the key. Then `/a/*` covers the key `/a` too.
    pub names_folder: bool,
    /// `true` to write, `false` to read.
    pub writes: bool,
    /// `true` for everything below the key too.
    pub recursive: bool,
}

/// Patterns of keys that a role may read, and those that it may write.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Patterns {
    /// Readable keys.
    pub read: BTreeSet<String>,
    /// Writable keys.
    pub write: BTreeSet<String>,
}

impl Patterns {
    fn everything() -> Self {
        let all = || BTreeSet::from([EVERYTHING.to_owned()]);
        Self { read: all(), write: all() }
    }

    fn is_empty(&self) -> bool {
        self.read.is_empty() && self.write.is_empty()
    }

    /// Returns `true` if a pattern matches the key, or everything below it too.
    fn allow(&self, KeyAccess { key, names_folder, writes, recursive }: KeyAccess<'_>) -> bool {
        let patterns = if writes { &self.write } else { &self.read };
        patterns.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => {
                key.starts_with(prefix) || names_folder && prefix.strip_suffix('/') == Some(key)
            }
            None => !recursive && key == pattern,
        })
    }

    /// Adds or removes patterns. An existing one cannot be added again.
    fn changed(&self, grant: &Self, revoke: &Self) -> Result<Self, AuthV2Error> {
        let change =
            |own: &BTreeSet<String>, more: &BTreeSet<String>, less: &BTreeSet<String>, kind| {
                if let Some(known) = own.intersection(more).next() {
                    let text = format!("Granting duplicate {kind} permission {known}");
                    return Err(refused(RefusalKind::Conflict, text));
                }
                Ok(own.union(more).filter(|pattern| !less.contains(*pattern)).cloned().collect())
            };
        Ok(Self {
            read: change(&self.read, &grant.read, &revoke.read, "read")?,
            write: change(&self.write, &grant.write, &revoke.write, "write")?,
        })
    }
}

/// A user of the v2 API.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserV2 {
    /// Hash of the password by bcrypt.
    pub password: String,
    pub roles: BTreeSet<String>,
}

/// Shows no hash of a password.
impl std::fmt::Debug for UserV2 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UserV2").field("roles", &self.roles).finish_non_exhaustive()
    }
}

/// A change of users or roles. New variants go to the end, because the log has their numbers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthV2Change {
    /// Requests need permissions from now on, or need none any more.
    Enable(bool),
    AddUser(String, UserV2),
    ChangeUser {
        /// Name of the user.
        name: String,
        /// Hash of a new password; empty for the old one.
        password: UserV2,
        /// New roles.
        grant: BTreeSet<String>,
        /// Roles to remove.
        revoke: BTreeSet<String>,
    },
    DeleteUser(String),
    AddRole(String, Patterns),
    /// Changes the patterns of a role.
    ChangeRole {
        /// Name of the role.
        name: String,
        /// New patterns.
        grant: Patterns,
        /// Patterns to remove.
        revoke: Patterns,
    },
    DeleteRole(String),
}

/// Users and roles of the v2 API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthV2 {
    enabled: bool,
    users: BTreeMap<String, UserV2>,
    roles: BTreeMap<String, Patterns>,
}

impl AuthV2 {
    /// Returns `true` if requests need permissions.
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    /// Returns `true` if there are no users and roles.
    pub fn is_unused(&self) -> bool {
        *self == Self::default()
    }

    /// Returns a user. The user `root` always has the role `root`.
    pub fn user(&self, name: &str) -> Option<UserV2> {
        let mut user = self.users.get(name)?.clone();
        if name == ROOT {
            user.roles.insert(ROOT.to_owned());
        }
        Some(user)
    }

    /// Iterates over the names of the users.
    pub fn users(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(String::as_str)
    }

    /// Returns the patterns of a role. The role `root` always exists, and may do everything.
    pub fn role(&self, name: &str) -> Option<Patterns> {
        if name == ROOT { Some(Patterns::everything()) } else { self.roles.get(name).cloned() }
    }

    /// Returns the names of all roles, in order.
    pub fn roles(&self) -> BTreeSet<&str> {
        self.roles.keys().map(String::as_str).chain([ROOT]).collect()
    }

    /// Returns `true` if roles allow access to a key, or to everything below it too.
    pub fn allows(&self, roles: &BTreeSet<String>, access: KeyAccess<'_>) -> bool {
        let allows = |role: Patterns| role.allow(access);
        roles.iter().any(|role| self.role(role).is_some_and(allows))
    }

    /// Makes one change. A refused change has no effect.
    pub fn apply(&mut self, change: &AuthV2Change) -> Result<(), AuthV2Error> {
        use RefusalKind::{Conflict, Forbidden, Invalid, NotFound};
        match change {
            AuthV2Change::Enable(enable) => return self.enable(*enable),
            AuthV2Change::AddUser(name, _) if self.users.contains_key(name) => {
                return Err(refused(Conflict, format!("User {name} already exists.")));
            }
            AuthV2Change::AddUser(name, user) => {
                drop(self.users.insert(name.clone(), user.clone()));
            }
            AuthV2Change::ChangeUser { name, password, grant, revoke } => {
                return self.change_user(name, &password.password, grant, revoke);
            }
            AuthV2Change::DeleteUser(name) if self.enabled && name == ROOT => {
                let text = "Cannot delete root user while auth is enabled.";
                return Err(refused(Forbidden, text));
            }
            AuthV2Change::DeleteUser(name) => {
                let missing = || refused(NotFound, format!("User {name} does not exist"));
                self.users.remove(name).map(drop).ok_or_else(missing)?;
            }
            AuthV2Change::AddRole(name, _)
            | AuthV2Change::ChangeRole { name, .. }
            | AuthV2Change::DeleteRole(name)
                if name == ROOT =>
            {
                let text = format!("Cannot modify role {name}: is root role.");
                return Err(refused(Forbidden, text));
            }
            AuthV2Change::AddRole(name, _) if self.roles.contains_key(name) => {
                return Err(refused(Conflict, format!("Role {name} already exists.")));
            }
            AuthV2Change::AddRole(name, patterns) => {
                self.roles.insert(name.clone(), patterns.clone());
            }
            AuthV2Change::ChangeRole { name, grant, revoke } => {
                let missing = || refused(NotFound, format!("Role {name} does not exist."));
                let role = self.roles.get_mut(name).ok_or_else(missing)?;
                if grant.is_empty() && revoke.is_empty() {
                    let text = "Role not updated. Use grant/revoke to update the role.";
                    return Err(refused(Invalid, text));
                }
                *role = role.changed(grant, revoke)?;
            }
            AuthV2Change::DeleteRole(name) => {
                let missing = || refused(NotFound, format!("Role {name} doesn't exist."));
                self.roles.remove(name).map(drop).ok_or_else(missing)?;
            }
        }
        Ok(())
    }

    fn enable(&mut self, enable: bool) -> Result<(), AuthV2Error> {
        let text = match (self.enabled, enable) {
            (true, true) => "already enabled",
            (false, false) => "already disabled",
            (false, true) if !self.users.contains_key(ROOT) => {
                "No root user available, please create one"
            }
            (false, true) => {
                self.roles.entry(GUEST.to_owned()).or_insert_with(Patterns::everything);
                self.enabled = true;
                return Ok(());
            }
            (true, false) => {
                self.enabled = false;
                return Ok(());
            }
        };
        Err(refused(RefusalKind::Conflict, text))
    }

    fn change_user(
        &mut self,
        name: &str,
        password: &str,
        grant: &BTreeSet<String>,
        revoke: &BTreeSet<String>,
    ) -> Result<(), AuthV2Error> {
        let missing = || refused(RefusalKind::NotFound, format!("User {name} does not exist."));
        let user = self.users.get_mut(name).ok_or_else(missing)?;
        if password.is_empty() && grant.is_empty() && revoke.is_empty() {
            let text = "User not updated. Use grant/revoke/password to update the user.";
            return Err(refused(RefusalKind::Invalid, text));
        }
        let conflict = |text| Err(refused(RefusalKind::Conflict, text));
        if let Some(role) = user.roles.intersection(grant).next() {
            return conflict(format!("Granting duplicate role {role} for user {name}"));
        }
        if let Some(role) = revoke.difference(&user.roles).next() {
            return conflict(format!("Revoking ungranted role {role} for user {name}"));
        }
        if !password.is_empty() {
            password.clone_into(&mut user.password);
        }
        user.roles.extend(grant.iter().cloned());
        user.roles.retain(|role| !revoke.contains(role));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(of: &[&str]) -> BTreeSet<String> {
        of.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn patterns_match_keys_and_folders() {
        let role = Patterns { read: set(&["/a/*", "/b"]), write: set(&["/*"]) };
        for (key, writes, recursive, allowed) in [
            ("/a/b", false, false, true),
            ("/a/b", false, true, true),
            ("/b", false, false, true),
            ("/b", false, true, false),
            ("/b/c", false, false, false),
            ("/a", false, false, false),
            ("/a/", false, true, true),
            ("/ab/", false, false, false),
            ("/b/", false, false, true),
            ("/a", true, true, true),
        ] {
            let (names_folder, key) = (key.ends_with('/'), key.trim_end_matches('/'));
            let access = KeyAccess { key, names_folder, writes, recursive };
            assert_eq!(role.allow(access), allowed, "{access:?}");
        }
    }

    #[test]
    fn guests_may_do_everything_until_their_role_is_changed() {
        let mut auth = AuthV2::default();
        assert!(auth.apply(&AuthV2Change::Enable(true)).is_err(), "there is no root");
        auth.apply(&AuthV2Change::AddUser(ROOT.to_owned(), UserV2::default())).unwrap();
        auth.apply(&AuthV2Change::Enable(true)).unwrap();
        let guest = set(&[GUEST]);
        let access =
            |writes, recursive| KeyAccess { key: "/a", names_folder: false, writes, recursive };
        assert!(auth.allows(&guest, access(true, true)));
        let revoke = Patterns { write: set(&["/*"]), ..Patterns::default() };
        let (name, grant) = (GUEST.to_owned(), Patterns::default());
        auth.apply(&AuthV2Change::ChangeRole { name, grant, revoke }).unwrap();
        assert!(!auth.allows(&guest, access(true, false)));
        assert!(auth.allows(&guest, access(false, false)));
        assert!(auth.allows(&auth.user(ROOT).unwrap().roles, access(true, true)));
    }
}
