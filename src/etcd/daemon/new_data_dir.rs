//! A data directory that appears only when it is complete.
//!
//! The data is written into `DATA_DIR/unfinished` and moved to `DATA_DIR/member` at the end. So no member
//! starts with a part of its keys.

use std::io;
use std::path::{Path, PathBuf};

use crate::daemon::data_dir::{DataDirError, UNFINISHED};
use crate::daemon::stock_data::KEPT;
use base::disk::{self, Disk};

/// Data directory that is being written. Its files are removed unless [`NewDataDir::finish`] is called.
#[derive(Debug)]
pub(super) struct NewDataDir<'d> {
    disk: &'d dyn Disk,
    path: PathBuf,
    /// `true` if the directory `member` has etcd files.
    replaces_etcd: bool,
}

impl<'d> NewDataDir<'d> {
    /// Checks that the directory is missing or empty.
    pub(super) fn new(disk: &'d dyn Disk, path: &Path) -> Result<Self, DataDirError> {
        let content = match disk.list(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            content => content,
        };
        match content {
            // A file system of its own has this directory.
            Ok(files) if files.iter().all(|file| file.ends_with("lost+found")) => {
                Ok(Self { disk, path: path.to_owned(), replaces_etcd: false })
            }
            other => Err(DataDirError::NotEmpty { path: path.to_owned(), source: other.err() }),
        }
    }

    /// Checks that the directory has no data of ours. The etcd files stay until the new data are
    /// complete, and are then kept under another name.
    pub(super) fn in_place_of_etcd(disk: &'d dyn Disk, path: &Path) -> Result<Self, DataDirError> {
        for name in ["member/identity", KEPT] {
            let exists = disk::exists(disk, &path.join(name));
            if !matches!(exists, Ok(false)) {
                return Err(DataDirError::NotEmpty { path: path.to_owned(), source: exists.err() });
            }
        }
        let new = Self { disk, path: path.to_owned(), replaces_etcd: true };
        let failed =
            |source| DataDirError::Disk { operation: "remove", path: new.unfinished(), source };
        new.clear().map_err(failed)?;
        Ok(new)
    }

    /// Returns the data directory to write into.
    pub(super) fn unfinished(&self) -> PathBuf {
        self.path.join(UNFINISHED)
    }

    /// Removes what was written so far.
    pub(super) fn clear(&self) -> io::Result<()> {
        match remove_all(self.disk, &self.unfinished()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Moves the complete data of the member to their place.
    pub(super) fn finish(self) -> Result<(), DataDirError> {
        let member = self.path.join("member");
        let aside = || self.disk.rename(&member, &self.path.join(KEPT));
        let moved = if self.replaces_etcd { aside() } else { Ok(()) }
            .and_then(|()| self.disk.rename(&self.unfinished().join("member"), &member))
            .and_then(|()| self.disk.remove_folder(&self.unfinished()))
            .and_then(|()| self.disk.sync_folder(&self.path));
        moved.map_err(|source| DataDirError::Disk { operation: "write", path: member, source })
    }
}

impl Drop for NewDataDir<'_> {
    fn drop(&mut self) {
        // An error that led here is the one to report.
        drop(self.clear());
    }
}

/// Removes a directory with its content.
pub(super) fn remove_all(disk: &dyn Disk, folder: &Path) -> io::Result<()> {
    for path in disk.list(folder)? {
        // A directory cannot be removed like a file.
        if disk.remove(&path).is_err() {
            remove_all(disk, &path)?;
        }
    }
    disk.remove_folder(folder)
}
