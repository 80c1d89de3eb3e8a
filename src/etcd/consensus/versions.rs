//! Versions of the messages between members and of the log entries.
//!
//! ```text
//!  MemberVersions in a welcome ─▶ the caller knows the versions of one member ─▶ its messages
//!  all members support a newer one ─▶ the leader raises it in the log ─▶ new entries and formats
//! ```
//! As with etcd's cluster version, members of two releases can form one cluster during an update.
//! New features are used once all members support them. The cluster's version never falls, so a
//! member whose system is on trial offers no newer one than the cluster has.
//!
//! The version is stored among the published names of the members.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use base::exit::Hint;
use store::Command;
use store::auth::Author;
use store::keys_v3::Change;
use store::machine::{Machine, MemberAttributes};

/// Version of a cluster that has raised none.
pub const FIRST: u32 = 1;

/// Version from which on changes of the v3 keys have an author, and there are users and roles.
pub const USERS: u32 = 3;

/// Version from which on the log can have checkpoints of leases. A cluster uses it only if they are on, so
/// that its members can otherwise return to the previous release.
pub const LEASE_CHECKPOINTS: u32 = 4;

/// Key of the cluster's version among the published names. No member has this id.
const CLUSTER_KEY: u64 = 0;
/// Name in that entry.
const CLUSTER_NAME: &str = "cluster-version";

/// Supported versions of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    /// Oldest supported version.
    pub oldest: u32,
    /// Newest supported version.
    pub newest: u32,
}

/// The program does not support the version of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    #[error(
        "this program is too old: the cluster uses version {cluster} of its messages and log, and \
         this program supports up to {newest}"
    )]
    TooOld {
        cluster: u32,
        /// Newest version that this program supports.
        newest: u32,
    },
    #[error(
        "this program is too new: the cluster uses version {cluster} of its messages and log, and \
         this program supports {oldest} and later"
    )]
    TooNew {
        cluster: u32,
        /// Oldest version that this program supports.
        oldest: u32,
    },
}

impl Hint for VersionError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::TooOld { .. } => None,
            Self::TooNew { .. } => Some("update the members one release at a time".to_owned()),
        }
    }
}

impl Versions {
    /// Versions that this program supports.
    pub const OWN: Self = Self { oldest: FIRST, newest: LEASE_CHECKPOINTS };
    /// Versions that hold a cluster at the first one, as a member on trial does.
    pub const FIRST: Self = Self { oldest: FIRST, newest: FIRST };

    /// Checks that the version of a cluster is supported.
    pub fn check(self, cluster: u32) -> Result<(), VersionError> {
        if cluster > self.newest {
            return Err(VersionError::TooOld { cluster, newest: self.newest });
        }
        if cluster < self.oldest {
            return Err(VersionError::TooNew { cluster, oldest: self.oldest });
        }
        Ok(())
    }
}

/// Returns the version that a cluster uses.
pub fn of_cluster(machine: &Machine) -> u32 {
    let written = |published: &MemberAttributes| published.client_urls.first()?.parse().ok();
    machine.published.get(&CLUSTER_KEY).and_then(written).unwrap_or(FIRST)
}

/// Gives a restored state with users the version that they need. No older member can read that state,
/// so the cluster need not wait for all members before it lets users log in.
pub(super) fn allow_restored_users(machine: &mut Machine) {
    if !machine.auth.is_unused() || !machine.auth_v2.is_unused() {
        let (name, client_urls) = (CLUSTER_NAME.to_owned(), vec![USERS.to_string()]);
        machine.published.insert(CLUSTER_KEY, MemberAttributes { name, client_urls });
    }
}

/// Returns the command for a change that the cluster makes by itself, in a form that all members
/// read.
pub fn by_cluster(machine: &Machine, change: Change) -> Command {
    if of_cluster(machine) >= USERS {
        Command::V3By(Author::Cluster, change)
    } else {
        Command::V3(change)
    }
}

/// Returns the command that raises the cluster's version, if all `members` support a newer one.
/// `supported` has the versions by member.
pub fn raise(
    current: u32,
    members: impl IntoIterator<Item = u64>,
    supported: &BTreeMap<u64, Versions>,
) -> Option<Command> {
    let newest: Option<Vec<u32>> =
        members.into_iter().map(|id| supported.get(&id).map(|versions| versions.newest)).collect();
    let common = newest?.into_iter().min().filter(|common| *common > current)?;
    Some(Command::Publish {
        member: CLUSTER_KEY,
        name: CLUSTER_NAME.to_owned(),
        client_urls: vec![common.to_string()],
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use store::Batch;

    #[test]
    fn cluster_version_rises_once_all_members_support_more() {
        let mut machine = Machine::default();
        assert_eq!(of_cluster(&machine), FIRST);
        let mut supported = BTreeMap::from([(1, Versions::OWN), (2, Versions::FIRST)]);
        assert_eq!(raise(1, [1, 2], &supported), None, "one holds it back");
        assert_eq!(raise(1, [1, 3], &supported), None, "the versions of one are unknown");
        supported.insert(2, Versions { oldest: 1, newest: 7 });
        let command = raise(1, [1, 2], &supported).unwrap();
        machine.apply(&Batch { commands: [command].into(), ..Batch::default() });
        assert_eq!(of_cluster(&machine), Versions::OWN.newest);
        assert_eq!(raise(Versions::OWN.newest, [1, 2], &supported), None);
    }

    #[test]
    fn unsupported_cluster_version_is_an_error() {
        let versions = Versions { oldest: 2, newest: 3 };
        assert_eq!(versions.check(2), Ok(()));
        assert_eq!(versions.check(4), Err(VersionError::TooOld { cluster: 4, newest: 3 }));
        assert_eq!(versions.check(1), Err(VersionError::TooNew { cluster: 1, oldest: 2 }));
    }
}
