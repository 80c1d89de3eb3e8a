//! Copies the data of a member, for `etcdctl backup`. The member can run meanwhile.
//!
//! The copy is a cluster of one, so that it starts without the other members.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::consensus::force_new;
use crate::consensus::member::StartError;
use crate::daemon::data_dir::{DataDir, DataDirError, Role};
use crate::daemon::new_data_dir::NewDataDir;
use base::disk::Disk;
use base::exit::Hint;

/// Number of attempts. One fails if the member removes or writes a file while it is copied.
const ATTEMPTS_MAX: usize = 10;

/// Directories of a member, in the order in which they are copied. The log comes first: the entries that
/// a later checkpoint replaces are then in the copy of that checkpoint.
const FOLDERS: [&str; 2] = ["wal", "checkpoint"];

/// The data of a member cannot be copied.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("`{}` has no data of a member", path.display())]
    NoMember {
        /// Data directory.
        path: PathBuf,
    },
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("cannot copy `{}`", path.display())]
    Copy {
        /// File or directory.
        path: PathBuf,
        source: io::Error,
    },
    /// The copy cannot be used.
    #[error(transparent)]
    Storage(#[from] StartError),
}

impl Hint for BackupError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoMember { .. } => Some(
                "name the directory of `etcd --data-dir`, on the machine of the member".to_owned(),
            ),
            Self::DataDir(error) => error.hint(),
            Self::Storage(error) => error.hint(),
            Self::Copy { .. } => None,
        }
    }
}

/// Copies the member in `from` into the data directory `to`, which must be missing or empty.
pub fn backup(disk: &Arc<dyn Disk>, from: &Path, to: &Path) -> Result<(), BackupError> {
    if Role::read(&**disk, from)? != Role::Member {
        return Err(BackupError::NoMember { path: from.to_owned() });
    }
    let new = NewDataDir::new(&**disk, to)?;
    let mut copied = copy(disk, from, &new.unfinished());
    for _ in 1..ATTEMPTS_MAX {
        if copied.is_ok() {
            break;
        }
        new.clear().map_err(|source| BackupError::Copy { path: to.to_owned(), source })?;
        copied = copy(disk, from, &new.unfinished());
    }
    copied?;
    Ok(new.finish()?)
}

/// Copies all files once, and checks that a member can start with them.
fn copy(disk: &Arc<dyn Disk>, from: &Path, to: &Path) -> Result<(), BackupError> {
    let data = DataDir::open(disk.clone(), to)?;
    let from = from.join("member");
    for folder in FOLDERS {
        copy_folder(&**disk, &from.join(folder), &data.member().join(folder))?;
    }
    copy_file(&**disk, &from.join("identity"), &data.member().join("identity"))?;
    let identity = data.read_identity()?;
    let identity = identity.ok_or(BackupError::NoMember { path: from })?;
    force_new::remove_others(disk, &data.member(), identity.member)?;
    Ok(())
}

fn copy_folder(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), BackupError> {
    let failed = |source| BackupError::Copy { path: from.to_owned(), source };
    disk.create_folder(to).map_err(failed)?;
    let files = match disk.list(from) {
        // There is no checkpoint yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        files => files.map_err(failed)?,
    };
    // Spare segments of the log have no data, and an unfinished file is not needed.
    let is_needed = |path: &&PathBuf| {
        let is_spare =
            path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"spare"));
        !is_spare && path.extension().is_none_or(|extension| extension != "tmp")
    };
    for file in files.iter().filter(is_needed) {
        copy_file(disk, file, &to.join(file.file_name().unwrap_or_default()))?;
    }
    disk.sync_folder(to).map_err(failed)
}

fn copy_file(disk: &dyn Disk, from: &Path, to: &Path) -> Result<(), BackupError> {
    let copied = disk.view(from).and_then(|file| {
        let mut data = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        file.read_at(0, &mut data)?;
        let copy = disk.open(to)?;
        copy.write_at(0, &data)?;
        copy.sync()
    });
    copied.map_err(|source| BackupError::Copy { path: from.to_owned(), source })
}
