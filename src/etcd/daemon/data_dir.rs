//! Data directory of a member: its lock and the identity of the member.
//!
//! ```text
//!  DATA_DIR/member/lock          locked by the running process
//!  DATA_DIR/member/identity      JSON: format, cluster, member, token, initial members
//!  DATA_DIR/member/candidate     id of a healing machine that is no member yet
//!  DATA_DIR/member/wal/          the log, or a link to it
//!  DATA_DIR/member/checkpoint/   checkpoints of the state
//!  DATA_DIR/proxy/               data of a proxy; excludes `member`
//!  DATA_DIR/healing/cluster      peer URLs that a healing machine has last seen
//!  DATA_DIR/former-N/            data that a healing machine has moved aside
//! ```

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::consensus::{Cluster, Peer};
use base::disk::{self, Disk};
use base::exit::{HINT_OTHER_VERSION, HINT_REPLACE_MEMBER, Hint};

/// Format version. This program reads no other version.
pub const FORMAT: u32 = 1;

/// Directory in which a restoration or a backup writes data that is not complete yet.
pub(super) const UNFINISHED: &str = "unfinished";

/// File with the identity, below the data directory.
const IDENTITY: &str = "member/identity";
/// Name of the lock file.
const LOCK: &str = "lock";
/// Name of the file with the id of a candidate, and of its temporary file.
const CANDIDATE: [&str; 2] = ["candidate", "candidate.tmp"];

/// Failure to use a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("cannot {operation} `{}`", path.display())]
    Disk {
        /// Verb for the failed operation.
        operation: &'static str,
        /// File or directory.
        path: PathBuf,
        source: io::Error,
    },
    #[error("another process uses the data directory `{}`", path.display())]
    InUse { path: PathBuf },
    #[error("data-dir \"{}\" not empty or could not be read", path.display())]
    NotEmpty {
        path: PathBuf,
        /// Cause, if the directory cannot be read.
        source: Option<io::Error>,
    },
    #[error("invalid datadir `{}`: both member and proxy directories exist", path.display())]
    Both { path: PathBuf },
    /// The writing of the data directory was interrupted.
    #[error("the restoration of `{}` has not finished", path.display())]
    Unfinished { path: PathBuf },
    #[error("`{}` has format version {found}, and this program reads only version {FORMAT}", path.display())]
    Format {
        path: PathBuf,
        /// Format version of the file.
        found: u32,
    },
    #[error("`{}` is damaged", path.display())]
    Damaged { path: PathBuf, source: serde_json::Error },
}

impl Hint for DataDirError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Disk { .. } => return None,
            Self::InUse { .. } => "stop it, or choose another directory with `etcd --data-dir`",
            Self::NotEmpty { .. } => "choose a directory that is missing or empty",
            Self::Both { .. } => "remove the directory `member` or `proxy` that is not wanted",
            Self::Unfinished { .. } => "remove its directory `unfinished`, and restore it again",
            Self::Format { .. } => HINT_OTHER_VERSION,
            Self::Damaged { .. } => HINT_REPLACE_MEMBER,
        };
        Some(hint.to_owned())
    }
}

/// Identity of a member, as stored in its data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    format: u32,
    pub cluster: u64,
    pub member: u64,
    /// Token that distinguishes the cluster from others with the same URLs.
    pub token: String,
    pub members: Vec<(u64, Peer)>,
    /// `true` if the member joined a running cluster. Earlier releases ignore this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub joins: bool,
    /// Time of the cluster's last recovery or restoration, in seconds since 1970; 0 if there was none. A healing
    /// member leaves its cluster for one with a higher epoch. Earlier releases ignore this field.
    #[serde(default)]
    pub epoch: u64,
}

#[derive(Deserialize)]
struct FormatOnly {
    format: u32,
}

impl Identity {
    /// Creates the identity of an initial member.
    pub fn new(cluster: &Cluster, member: u64, token: &str) -> Self {
        let members = cluster.members.iter().map(|(id, peer)| (*id, peer.clone())).collect();
        let token = token.to_owned();
        Self { format: FORMAT, cluster: cluster.id, member, token, members, joins: false, epoch: 0 }
    }

    /// Reads the identity in a data directory, without its lock; `None` if there is none yet.
    pub fn read(disk: &dyn Disk, data_dir: &Path) -> Result<Option<Self>, DataDirError> {
        let path = data_dir.join(IDENTITY);
        let failed = |source| DataDirError::Disk { operation: "read", path: path.clone(), source };
        if !disk::exists(disk, &path).map_err(failed)? {
            return Ok(None);
        }
        let bytes = disk::read(disk, &path).map_err(failed)?;
        let damaged = |source| DataDirError::Damaged { path: path.clone(), source };
        let FormatOnly { format: found } = serde_json::from_slice(&bytes).map_err(damaged)?;
        if found != FORMAT {
            return Err(DataDirError::Format { path, found });
        }
        serde_json::from_slice(&bytes).map(Some).map_err(damaged)
    }

    /// Marks the member as one that joins a running cluster.
    #[must_use]
    pub fn joining(self) -> Self {
        Self { joins: true, ..self }
    }

    /// Gives the member's cluster an epoch.
    #[must_use]
    pub fn in_epoch(self, epoch: u64) -> Self {
        Self { epoch, ..self }
    }

    /// Returns the cluster with its initial members.
    pub fn initial_cluster(&self) -> Cluster {
        Cluster { id: self.cluster, members: self.members.iter().cloned().collect() }
    }
}

/// Use of a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The directory is missing or has no data.
    Unused,
    /// Data of a member.
    Member,
    /// Data of a proxy.
    Proxy,
}

impl Role {
    /// Reads the role from the directories in the data directory at `path`.
    pub fn read(disk: &dyn Disk, path: &Path) -> Result<Self, DataDirError> {
        let member = path.join("member");
        let failed =
            |source| DataDirError::Disk { operation: "read", path: path.to_owned(), source };
        let files = match disk.list(&member) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            files => files.map_err(failed)?,
        };
        // A member that has found no cluster yet has created only these.
        let is_early =
            |file: &PathBuf| CANDIDATE.iter().chain(&[LOCK]).any(|name| file.ends_with(name));
        let is_member = !files.iter().all(is_early);
        if !is_member && disk::exists(disk, &path.join(UNFINISHED)).map_err(failed)? {
            return Err(DataDirError::Unfinished { path: path.to_owned() });
        }
        match (is_member, disk::exists(disk, &path.join("proxy")).map_err(failed)?) {
            (true, true) => Err(DataDirError::Both { path: path.to_owned() }),
            (true, false) => Ok(Self::Member),
            (false, true) => Ok(Self::Proxy),
            (false, false) => Ok(Self::Unused),
        }
    }
}

/// Data directory that this process has locked until the value is dropped.
pub struct DataDir {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    _lock: Box<dyn Send + Sync>,
}

impl fmt::Debug for DataDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataDir").field("path", &self.path).finish_non_exhaustive()
    }
}

impl DataDir {
    /// Creates the directory if it is missing, and locks it.
    pub fn open(disk: Arc<dyn Disk>, path: &Path) -> Result<Self, DataDirError> {
        let failed = |operation, at: &Path| {
            let path = at.to_owned();
            move |source| DataDirError::Disk { operation, path, source }
        };
        let member = path.join("member");
        disk.create_folder(&member).map_err(failed("create", &member))?;
        let lock = member.join(LOCK);
        let lock = disk.lock(&lock).map_err(|source| {
            if source.kind() == io::ErrorKind::WouldBlock {
                DataDirError::InUse { path: path.to_owned() }
            } else {
                DataDirError::Disk { operation: "lock", path: lock.clone(), source }
            }
        })?;
        Ok(Self { disk, path: path.to_owned(), _lock: lock })
    }

    /// Removes the files of a member that has found no cluster.
    pub fn remove(self) -> Result<(), DataDirError> {
        let member = self.member();
        // Some implementations of `Disk` have no lock files.
        let removed = disk::remove_if_present(&*self.disk, &member.join(LOCK));
        let removed = removed.and_then(|()| self.disk.remove_folder(&member));
        removed.map_err(|source| DataDirError::Disk { operation: "remove", path: member, source })
    }

    /// Renames the directory of the member to `former-N`, and returns that.
    pub fn move_aside(self) -> Result<PathBuf, DataDirError> {
        let moved = || {
            let taken = self.disk.list(&self.path)?;
            let mut names = (1..=u32::MAX).map(|number| self.path.join(format!("former-{number}")));
            let free =
                names.find(|name| !taken.contains(name)).ok_or(io::ErrorKind::StorageFull)?;
            // The directory is a data directory again, which `etcdctl backup` can read.
            self.disk.create_folder(&free)?;
            self.disk.sync_folder(&self.path)?;
            self.disk.rename(&self.member(), &free.join("member"))?;
            self.disk.sync_folder(&free)?;
            self.disk.sync_folder(&self.path).map(|()| free)
        };
        moved().map_err(|source| DataDirError::Disk {
            operation: "move",
            path: self.member(),
            source,
        })
    }

    /// Returns the id with which this machine wants to be a member. It becomes `drawn` if there is none.
    pub fn candidate(&self, drawn: u64) -> Result<u64, DataDirError> {
        let path = self.member().join(CANDIDATE[0]);
        let kept = disk::read(&*self.disk, &path).ok();
        if let Some(id) = kept.and_then(|text| serde_json::from_slice(&text).ok()) {
            return Ok(id);
        }
        let written = disk::replace(&*self.disk, &path, drawn.to_string().as_bytes());
        written.map(|()| drawn).map_err(|source| DataDirError::Disk {
            operation: "write",
            path,
            source,
        })
    }

    /// Forgets that id, so that it is never used twice.
    pub fn forget_candidate(&self) -> Result<(), DataDirError> {
        let path = self.member().join(CANDIDATE[0]);
        let removed = disk::remove_if_present(&*self.disk, &path);
        let removed = removed.and_then(|()| self.disk.sync_folder(&self.member()));
        removed.map_err(|source| DataDirError::Disk { operation: "remove", path, source })
    }

    /// Returns the directory with the log and the checkpoints of the member.
    pub fn member(&self) -> PathBuf {
        self.path.join("member")
    }

    /// Reads the identity; `None` if there is none yet.
    pub fn read_identity(&self) -> Result<Option<Identity>, DataDirError> {
        Identity::read(&*self.disk, &self.path)
    }

    /// Writes and syncs the identity.
    pub fn write_identity(&self, identity: &Identity) -> Result<(), DataDirError> {
        let path = self.path.join(IDENTITY);
        let text = serde_json::to_vec_pretty(identity).map_err(io::Error::other);
        let written = text.and_then(|text| disk::replace(&*self.disk, &path, &text));
        written.map_err(|source| DataDirError::Disk { operation: "write", path, source })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use base::disk::MemoryDisk;
    use base::random::Random;

    fn disk() -> Arc<MemoryDisk> {
        Arc::new(MemoryDisk::new(Random::seeded(1), 0))
    }

    fn identity(token: &str) -> Identity {
        let cluster = Cluster::parse("a=http://10.0.0.1:2380", token).unwrap();
        Identity::new(&cluster, cluster.named("a").unwrap(), token)
    }

    #[test]
    fn identity_survives_a_crash() {
        let disk = disk();
        let dir = DataDir::open(disk.clone(), Path::new("/d")).unwrap();
        assert_eq!(dir.read_identity().unwrap(), None);
        dir.write_identity(&identity("t")).unwrap();
        drop(dir);
        disk.crash();
        let dir = DataDir::open(disk, Path::new("/d")).unwrap();
        assert_eq!(dir.read_identity().unwrap(), Some(identity("t")));
    }

    #[test]
    fn data_directory_has_one_process() {
        let disk = disk();
        let _held = DataDir::open(disk.clone(), Path::new("/d")).unwrap();
        let refused = DataDir::open(disk, Path::new("/d")).unwrap_err();
        assert_matches!(refused, DataDirError::InUse { .. }, "{refused}");
    }

    #[test]
    fn unknown_format_is_refused() {
        let disk = disk();
        let dir = DataDir::open(disk, Path::new("/d")).unwrap();
        dir.write_identity(&Identity { format: 7, ..identity("t") }).unwrap();
        assert_matches!(dir.read_identity().unwrap_err(), DataDirError::Format { found: 7, .. });
    }

    #[test]
    fn role_is_read_from_the_folders() {
        let (disk, path) = (disk(), Path::new("/d"));
        let role = || Role::read(&*disk, path);
        assert_eq!(role().unwrap(), Role::Unused);
        let dir = DataDir::open(disk.clone(), path).unwrap();
        assert_eq!(role().unwrap(), Role::Unused, "a lock alone is not data");
        dir.remove().unwrap();
        assert_eq!(disk.list(path).unwrap(), Vec::<PathBuf>::new());
        disk.create_folder(&path.join(UNFINISHED)).unwrap();
        assert_matches!(role().unwrap_err(), DataDirError::Unfinished { .. });
        disk.remove_folder(&path.join(UNFINISHED)).unwrap();
        disk.create_folder(&path.join("proxy")).unwrap();
        assert_eq!(role().unwrap(), Role::Proxy);
        let dir = DataDir::open(disk.clone(), path).unwrap();
        dir.write_identity(&identity("t")).unwrap();
        assert_matches!(role().unwrap_err(), DataDirError::Both { .. });
        disk.remove_folder(&path.join("proxy")).unwrap();
        assert_eq!(role().unwrap(), Role::Member);
    }
}
