//! Keeps an image from filling the disk, on which the store of the cluster lives too.

use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::StatVfs;

use crate::error::{Cannot as _, Result, failure};

/// Space that stays free, or a tenth of a small disk. A twentieth of the inodes stays free too.
const RESERVE_BYTES: u64 = 256 << 20;
/// Bytes that are written between two looks at the disk.
const STEP_BYTES: u64 = 1 << 20;

/// Returns `true` if the file system of a directory has no room for any image.
pub(crate) fn is_full(directory: &Path) -> bool {
    rustix::fs::statvfs(directory).is_ok_and(|disk| !fits(&disk, 0))
}

fn fits(disk: &StatVfs, bytes: u64) -> bool {
    disk.f_bavail * disk.f_frsize >= reserve_bytes(disk).saturating_add(bytes)
        && disk.f_favail >= disk.f_files / 20
}

fn reserve_bytes(disk: &StatVfs) -> u64 {
    RESERVE_BYTES.min(disk.f_blocks * disk.f_frsize / 10)
}

/// Free space of a file system.
pub(super) struct Room {
    file: OwnedFd,
    /// Bytes that may be written before the next look.
    allowed: u64,
}

impl Room {
    /// Watches the file system of a file.
    pub(super) fn new(file: impl AsFd) -> Result<Self> {
        Ok(Self { file: file.as_fd().try_clone_to_owned().cannot("open the store")?, allowed: 0 })
    }

    /// Refuses if these bytes do not fit.
    pub(super) fn expect(&self, bytes: u64) -> Result<()> {
        let disk = rustix::fs::fstatvfs(&self.file).cannot("ask for the free space")?;
        if !fits(&disk, bytes) {
            return Err(failure!(
                "the disk is too full for it; {} MiB must stay free",
                reserve_bytes(&disk) >> 20
            )
            .with_hint("`rkt gc` and `rkt image gc` make room"));
        }
        Ok(())
    }

    /// Counts bytes that are about to be written.
    pub(super) fn take(&mut self, bytes: u64) -> Result<()> {
        if let Some(rest) = self.allowed.checked_sub(bytes) {
            self.allowed = rest;
            return Ok(());
        }
        self.allowed = STEP_BYTES;
        self.expect(bytes)
    }
}
