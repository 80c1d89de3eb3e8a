//! Members of a cluster and their ids. Pure.
//!
//! As in etcd, the id of a member is a hash of its peer URLs and the cluster's token, and the id of
//! the cluster is a hash of its members' ids. So two clusters with different tokens have different
//! ids.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use sha1::{Digest as _, Sha1};

/// Maximum number of members in a cluster. A larger quorum is slower and no safer.
pub const MEMBERS_MAX: usize = 9;

/// Name and peer URLs of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Peer {
    /// Name of the member.
    pub name: String,
    /// Peer URLs, such as `http://10.0.0.1:2380`.
    pub peer_urls: Vec<String>,
}

/// Name that marks a learner in the log. It cannot be a real name, since those have no `=`.
const LEARNER: &str = "=learner";
/// Name that marks a learner which is to take the place of a lost voter.
const SPARE: &str = "=spare";

impl Peer {
    /// Creates the entry for a member that joins a running cluster. The member publishes its name
    /// later.
    ///
    /// A learner does not vote until it is promoted. Any other member votes once it has caught up.
    pub fn joining(peer_urls: Vec<String>, learner: bool) -> Self {
        let name = if learner { LEARNER.to_owned() } else { String::new() };
        Self { name, peer_urls }
    }

    /// Creates the entry for a learner that takes the place of a lost voter once it has caught up.
    pub fn spare(peer_urls: Vec<String>) -> Self {
        Self { name: SPARE.to_owned(), peer_urls }
    }

    /// Returns `true` for a learner that is not promoted yet.
    pub fn is_learner(&self) -> bool {
        self.name == LEARNER || self.is_spare()
    }

    /// Returns `true` for an entry of [`Self::spare`].
    pub fn is_spare(&self) -> bool {
        self.name == SPARE
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The entry of a member that has joined later has no name, or only a mark.
        if !self.name.is_empty() && !self.is_learner() {
            write!(f, "{}=", self.name)?;
        }
        f.write_str(&self.peer_urls.join(","))
    }
}

/// Initial members of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cluster {
    pub id: u64,
    /// Members by id.
    pub members: BTreeMap<u64, Peer>,
}

/// Invalid initial cluster.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ClusterError {
    #[error("`{text}` in the initial cluster is not `name=url`, such as `a=http://10.0.0.1:2380`")]
    Syntax {
        /// The invalid part.
        text: String,
    },
    #[error("the initial cluster has two members with the peer URLs {urls}; give each its own")]
    Duplicate {
        /// Their peer URLs.
        urls: String,
    },
    /// There are no members, or too many.
    #[error("the initial cluster has {count} members; a cluster has 1 to {MEMBERS_MAX}")]
    Count {
        /// Number of members.
        count: usize,
    },
}

impl Cluster {
    /// Parses the value of `--initial-cluster`, such as `a=url,b=url`. A name that occurs twice has
    /// two URLs.
    pub fn parse(text: &str, token: &str) -> Result<Self, ClusterError> {
        let mut by_name: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let split =
                part.split_once('=').filter(|(name, url)| !name.is_empty() && !url.is_empty());
            let (name, url) =
                split.ok_or_else(|| ClusterError::Syntax { text: part.to_owned() })?;
            by_name.entry(name).or_default().push(url.to_owned());
        }
        let peers = by_name.into_iter().map(|(name, mut peer_urls)| {
            peer_urls.sort();
            Peer { name: name.to_owned(), peer_urls }
        });
        Self::new(peers, token)
    }

    /// Creates a cluster and computes all ids.
    pub fn new(peers: impl IntoIterator<Item = Peer>, token: &str) -> Result<Self, ClusterError> {
        let mut members = BTreeMap::new();
        for peer in peers {
            let id = member_id(&peer.peer_urls, token);
            let urls = peer.peer_urls.join(",");
            if members.insert(id, peer).is_some() {
                return Err(ClusterError::Duplicate { urls });
            }
        }
        if members.is_empty() || members.len() > MEMBERS_MAX {
            return Err(ClusterError::Count { count: members.len() });
        }
        Ok(Self::of(members))
    }

    /// Creates a cluster of members that have their ids.
    pub fn of(members: BTreeMap<u64, Peer>) -> Self {
        let mut hash = Sha1::new();
        for id in members.keys() {
            hash.update(id.to_be_bytes());
        }
        Self { id: first_eight(hash), members }
    }

    /// Returns the id of this cluster if it begins with a snapshot whose content has this checksum.
    /// Members with other data, or with that of the cluster before, are then strangers to it.
    pub fn id_when_restored(&self, content: u32) -> u64 {
        first_eight(
            Sha1::new().chain_update(self.id.to_be_bytes()).chain_update(content.to_be_bytes()),
        )
    }

    /// Returns the id of the member with this name.
    pub fn named(&self, name: &str) -> Option<u64> {
        self.members.iter().find(|(_, peer)| peer.name == name).map(|(id, _)| *id)
    }
}

/// Returns the id of a member: the first eight bytes of the SHA-1 of its sorted peer URLs and the
/// token.
pub fn member_id(peer_urls: &[String], token: &str) -> u64 {
    let mut urls: Vec<&str> = peer_urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    let mut hash = Sha1::new();
    for url in urls {
        hash.update(url.as_bytes());
    }
    hash.update(token.as_bytes());
    first_eight(hash)
}

fn first_eight(hash: Sha1) -> u64 {
    let mut bytes = [0; 8];
    bytes.copy_from_slice(&hash.finalize()[..8]);
    u64::from_be_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_without_a_name_is_shown_by_its_url() {
        let urls = || vec!["http://a:2380".to_owned()];
        for peer in [Peer::joining(urls(), false), Peer::joining(urls(), true), Peer::spare(urls())]
        {
            assert_eq!(peer.to_string(), "http://a:2380");
        }
        assert_eq!(Peer { name: "a".to_owned(), peer_urls: urls() }.to_string(), "a=http://a:2380");
    }

    #[test]
    fn ids_match_those_of_etcd() {
        // Recorded from etcd in `testbed/golden/etcd-v2.txt`.
        let cluster = Cluster::parse("default=http://127.0.0.1:12380", "etcd-cluster").unwrap();
        assert_eq!(format!("{:x}", cluster.id), "a7ef944b95711739");
        assert_eq!(
            cluster.named("default").map(|id| format!("{id:x}")).unwrap(),
            "ddd67b312462fd7b"
        );
    }

    #[test]
    fn cluster_id_depends_on_the_token() {
        let one = Cluster::parse("a=http://1:1,b=http://2:1", "x").unwrap();
        let other = Cluster::parse("b=http://2:1,a=http://1:1", "y").unwrap();
        assert_ne!(one.id, other.id);
        assert_eq!(one, Cluster::parse("b=http://2:1,a=http://1:1", "x").unwrap());
    }

    #[test]
    fn invalid_initial_clusters_are_refused() {
        let error = |text| Cluster::parse(text, "x").unwrap_err();
        assert_eq!(error("a"), ClusterError::Syntax { text: "a".into() });
        assert_eq!(error(""), ClusterError::Count { count: 0 });
        assert_eq!(error("a=u,b=u"), ClusterError::Duplicate { urls: "u".into() });
        let many: Vec<_> = (0..10).map(|n| format!("n{n}=u{n}")).collect();
        assert_eq!(error(&many.join(",")), ClusterError::Count { count: 10 });
    }
}
