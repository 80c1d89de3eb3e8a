//! Inodes that a member holds in advance, so that it can create files when others have used up those of the disk.
//!
//! File systems reserve blocks, but no inodes. A spare is an open file without a name (`O_TMPFILE`). Naming it
//! needs no free inode, so no other program can take it first. The kernel frees the spares when the process ends.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};

use base::disk::{Appender, Disk, DiskFile, Files, Map};
use base::host::process;

/// Number of spares. A checkpoint takes two or three, and frees as many.
const SPARES_MAX: u64 = 128;
/// Divisor of the descriptor limit, for the most that the spares may use of it.
const DESCRIPTORS_DIVISOR: u64 = 64;

/// The disk of this machine, with spare inodes for one directory.
#[derive(Debug)]
pub struct SpareInodes {
    directory: PathBuf,
    wanted: usize,
    spares: Mutex<Vec<OwnedFd>>,
}

impl SpareInodes {
    /// Creates the disk. The spares come with its first new file, when `directory` exists.
    pub fn new(directory: &Path) -> Self {
        let allowed = process::descriptors().unwrap_or(u64::MAX) / DESCRIPTORS_DIVISOR;
        let wanted = usize::try_from(allowed.min(SPARES_MAX)).unwrap_or_default();
        Self { directory: directory.to_owned(), wanted, spares: Mutex::default() }
    }

    /// Takes as many of the missing spares as the file system gives.
    fn refill(&self) {
        let mut spares = self.spares.lock();
        let missing = self.wanted - spares.len();
        spares.extend((0..missing).map_while(|_| unnamed_file(&self.directory).ok()));
    }

    /// Makes a spare the empty file `path`.
    fn name_spare(&self, path: &Path) -> Option<()> {
        let mut spares = self.spares.lock();
        let spare = format!("/proc/self/fd/{}", spares.last()?.as_raw_fd());
        rustix::fs::linkat(CWD, spare, CWD, path, AtFlags::SYMLINK_FOLLOW).ok()?;
        spares.pop().map(drop)
    }
}

/// Creates a file without a name on the file system of `directory`.
pub(super) fn unnamed_file(directory: &Path) -> rustix::io::Result<OwnedFd> {
    cfg_select! {
        target_os = "linux" => {
            let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
            rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR)
        }
        _ => Err(rustix::io::Errno::NOTSUP),
    }
}

impl Disk for SpareInodes {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.refill();
        match Files.open(path) {
            Err(full) if full.kind() == io::ErrorKind::StorageFull => {
                self.name_spare(path).ok_or(full)?;
                Files.open(path)
            }
            opened => opened,
        }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        Files.remove(path).inspect(|()| self.refill())
    }

    fn appender(&self, path: &Path, end: u64) -> io::Result<Box<dyn Appender>> {
        Files.appender(path, end)
    }

    fn view(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Files.view(path)
    }

    fn map(&self, path: &Path) -> io::Result<Map> {
        Files.map(path)
    }

    fn create_folder(&self, path: &Path) -> io::Result<()> {
        Files.create_folder(path)
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<PathBuf>> {
        Files.list(folder)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        Files.rename(from, to)
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        Files.remove_folder(path)
    }

    fn sync_folder(&self, folder: &Path) -> io::Result<()> {
        Files.sync_folder(folder)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        Files.lock(path)
    }
}
