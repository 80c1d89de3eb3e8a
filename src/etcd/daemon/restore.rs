//! Creates the data directory of a new member from a snapshot, for `etcdutl snapshot restore`.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::consensus::restore::{RestoreError as StorageError, restore as write_storage};
use crate::daemon::bootstrap::{BootstrapError, new_cluster};
use crate::daemon::config::{Config, InitialMembers};
use crate::daemon::data_dir::{DataDir, DataDirError};
use crate::daemon::log_folder::{self, LogFolderError};
use crate::daemon::new_data_dir::NewDataDir;
use crate::daemon::stock_data;
use base::disk::Disk;
use base::exit::Hint;
use store::snapshot::{HashCheck, SavedStore, SnapshotError, checked_meanwhile};
use store::{Command, Compare, Delete};

/// Number that is added to a revision that has reached [`NewRevision::AtLeast`] already. Clients such as Kubernetes
/// have seen later ones.
const REVISION_BUMP: u64 = 1_000_000_000;

/// Revision after a restoration. If it rises, the history before it is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewRevision {
    /// That of the snapshot plus this number, which may be 0.
    Plus(u64),
    /// This one or a higher one, and likewise the v2 index. It rises in any case.
    AtLeast(u64),
}

/// Settings of a restoration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoreOptions {
    /// Check of the hash at the end of the file.
    pub hash_check: HashCheck,
    /// Revision at which the new cluster continues.
    pub revision: NewRevision,
    /// Epoch of the new cluster: the present time, in seconds since 1970.
    pub epoch: u64,
    /// Keys of the v2 API that are left out.
    pub left_out: &'static [&'static str],
}

/// A snapshot cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("cannot read `{}`", path.display())]
    Read {
        /// Snapshot.
        path: PathBuf,
        source: io::Error,
    },
    /// etcd runs on the data directory that is to be converted.
    #[error("etcd still runs on `{}`", path.display())]
    InUse {
        /// Data directory.
        path: PathBuf,
    },
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The settings do not describe a new cluster with this member.
    #[error(transparent)]
    Cluster(#[from] BootstrapError),
    /// The log and the checkpoint cannot be written.
    #[error(transparent)]
    Storage(StorageError),
    #[error(transparent)]
    LogFolder(#[from] LogFolderError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
}

impl Hint for RestoreError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Read { .. } => None,
            Self::InUse { .. } => Some("stop all of its members first".to_owned()),
            Self::Snapshot(error) | Self::Storage(StorageError::Snapshot(error)) => error.hint(),
            Self::Cluster(error) => error.hint(),
            Self::Storage(StorageError::Checkpoint(error)) => error.hint(),
            Self::LogFolder(error) => error.hint(),
            Self::DataDir(error) => error.hint(),
        }
    }
}

/// Creates the data directory of `config` from the snapshot at a path.
///
/// `config` has the name and the peer URLs of the member, and the initial members of its cluster.
/// If the snapshot is the etcd database in that directory, the etcd files are moved aside.
pub fn restore(
    disk: &Arc<dyn Disk>,
    snapshot: &Path,
    config: &Config,
    options: RestoreOptions,
) -> Result<(), RestoreError> {
    let is_in_place = stock_data::is_database_of(&config.data_dir, snapshot);
    // etcd holds this lock while it runs. Its further writes would be lost.
    let _lock = is_in_place.then(|| disk.lock(snapshot)).transpose().map_err(|source| {
        if source.kind() == io::ErrorKind::WouldBlock {
            RestoreError::InUse { path: config.data_dir.clone() }
        } else {
            RestoreError::Read { path: snapshot.to_owned(), source }
        }
    })?;
    let new = if is_in_place {
        NewDataDir::in_place_of_etcd(&**disk, &config.data_dir)?
    } else {
        NewDataDir::new(&**disk, &config.data_dir)?
    };
    config.wal_dir.as_deref().map(log_folder::check_unused).transpose()?;
    let read = |source| RestoreError::Read { path: snapshot.to_owned(), source };
    let file = disk.map(snapshot).map_err(read)?;
    checked_meanwhile(&file, options.hash_check, |database| {
        let mut saved = SavedStore::read(database)?;
        for path in options.left_out {
            let (path, compare) = ((*path).to_owned(), Compare::default());
            let delete = Command::Delete(Delete { path, dir: true, recursive: true, compare });
            saved.machine.keys_v2.apply(&delete, saved.machine.time);
        }
        match options.revision {
            NewRevision::Plus(bump) => saved.advance(bump, 0)?,
            NewRevision::AtLeast(floor) => saved.advance(REVISION_BUMP, floor)?,
        }
        let members = match &config.initial_members {
            InitialMembers::Static { cluster, .. } => cluster.as_str(),
            // No setting of a restoration selects this.
            InitialMembers::Discovery(_) | InitialMembers::Srv { .. } => "",
        };
        let mut identity = new_cluster(config, members, config.initial_members.token())?;
        let data = DataDir::open(disk.clone(), &new.unfinished())?;
        let cluster = identity.initial_cluster();
        let written = write_storage(&**disk, &data.member(), &cluster, saved);
        identity.cluster = cluster.id_when_restored(written.map_err(RestoreError::Storage)?);
        log_folder::place(&data.member(), config.wal_dir.as_deref())?;
        Ok::<_, RestoreError>(data.write_identity(&identity.in_epoch(options.epoch))?)
    })?;
    Ok(new.finish()?)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::Read as _;

    use super::*;
    use crate::daemon::data_dir::Role;
    use base::disk::Files;

    const STOCK: &[u8] = include_bytes!("../../../testbed/golden/etcd-3.5.1-snapshot.db.gz");
    const OPTIONS: RestoreOptions = RestoreOptions {
        hash_check: HashCheck::Required,
        revision: NewRevision::Plus(0),
        epoch: 0,
        left_out: &[],
    };

    /// Writes a snapshot of stock etcd whose bytes `change` may change, and restores it.
    fn restored(
        folder: &Path,
        members: &str,
        change: impl FnOnce(&mut Vec<u8>),
    ) -> Result<(), RestoreError> {
        let mut file = Vec::new();
        flate2::read::GzDecoder::new(STOCK).read_to_end(&mut file).unwrap();
        change(&mut file);
        let snapshot = folder.join("snapshot.db");
        std::fs::write(&snapshot, file).unwrap();
        let data_dir = folder.join("data").display().to_string();
        let config = Config::read(|flag| match flag {
            "data-dir" => Some(data_dir.clone()),
            "initial-cluster" => Some(members.to_owned()),
            _ => None,
        });
        let disk: Arc<dyn Disk> = Arc::new(Files);
        restore(&disk, &snapshot, &config.unwrap(), OPTIONS)
    }

    const OWN: &str = "default=http://localhost:2380";

    #[test]
    fn restored_directory_belongs_to_a_member_of_the_new_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let members = format!("{OWN},b=http://b:2380");
        restored(folder.path(), &members, |_| {}).unwrap();
        let data = folder.path().join("data");
        assert_eq!(Role::read(&Files, &data).unwrap(), Role::Member);
        assert_eq!(Files.list(&data).unwrap(), [data.join("member")]);
        let identity = DataDir::open(Arc::new(Files), &data).unwrap().read_identity().unwrap();
        assert_eq!(identity.unwrap().members.len(), 2);
        let again = restored(folder.path(), OWN, |_| {}).unwrap_err();
        assert!(again.to_string().ends_with("not empty or could not be read"), "{again}");
    }

    #[test]
    fn failed_restoration_leaves_no_data() {
        let folder = tempfile::tempdir().unwrap();
        let damaged = restored(folder.path(), OWN, |file| file[9_000] ^= 1).unwrap_err();
        assert_matches!(damaged, RestoreError::Snapshot(_), "{damaged}");
        let unlisted = restored(folder.path(), "b=http://b:2380", |_| {}).unwrap_err();
        assert!(unlisted.to_string().starts_with("couldn't find local name `default`"));
        restored(folder.path(), OWN, |_| {}).unwrap();
    }
}
