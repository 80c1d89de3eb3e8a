//! Files and directories with control over their durability.
//!
//! All calls block. Written data is durable after `sync` of the file, and a name after
//! `sync_folder`. The product calls them on a writer thread. In simulation, a sync takes simulated
//! time (see [`Disk::sync_time`]); otherwise a crash would never lose data.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

mod direct;
pub mod files;
pub mod map;
pub mod memory;

pub use files::Files;
pub use map::Map;
pub use memory::{DiskError, DiskSnapshot, MemoryDisk};

/// Open file. Clones of the handle share the file.
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// Returns the file's length in bytes.
    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `buf` from `offset`. Returns an error if the file is too short.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;

    /// Writes all of `data` at `offset` and extends the file if necessary.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Writes zeros. A disk may do this without transferring them.
    fn write_zeros(&self, offset: u64, bytes: u64) -> io::Result<()>;

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Makes written data durable (`fdatasync(2)`).
    fn sync(&self) -> io::Result<()>;

    /// Drops synced data from the kernel's cache, so that the next read comes from the disk.
    fn drop_cache(&self) -> io::Result<()>;
}

/// Writer that continues a file at an offset, for many small syncs. It may keep data until the next sync, and
/// may write up to 4 KiB of zeros behind them.
pub trait Appender: fmt::Debug + Send {
    /// Writes data behind the previous ones.
    fn append(&mut self, data: &[u8]) -> io::Result<()>;

    /// Makes all appended data durable.
    fn sync(&mut self) -> io::Result<()>;
}

/// Appender for any file.
#[derive(Debug)]
struct PlainAppender {
    file: Arc<dyn DiskFile>,
    end: u64,
}

impl Appender for PlainAppender {
    fn append(&mut self, data: &[u8]) -> io::Result<()> {
        self.file.write_at(self.end, data)?;
        self.end += data.len() as u64;
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync()
    }
}

/// Access to files and directories.
pub trait Disk: fmt::Debug + Send + Sync {
    /// Opens a file for reading and writing. Creates it if it is missing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens an existing file to write at `end`, which is within its length.
    fn appender(&self, path: &Path, end: u64) -> io::Result<Box<dyn Appender>> {
        Ok(Box::new(PlainAppender { file: self.open(path)?, end }))
    }

    /// Opens a file only for reading. A missing file is an error of kind `NotFound`.
    fn view(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Maps a file that is no longer written, if possible without reading it. A missing file is an
    /// error of kind `NotFound`.
    fn map(&self, path: &Path) -> io::Result<Map>;

    /// Creates a directory and its parents, accessible only to the owner. An existing one is accepted.
    fn create_folder(&self, path: &Path) -> io::Result<()>;

    /// Returns the files and directories in a directory, sorted.
    fn list(&self, folder: &Path) -> io::Result<Vec<PathBuf>>;

    /// Renames a file and replaces an existing one, or gives a directory a name that is free.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory.
    fn remove_folder(&self, path: &Path) -> io::Result<()>;

    /// Makes the names in a directory durable.
    fn sync_folder(&self, folder: &Path) -> io::Result<()>;

    /// Locks the file at `path` against other processes until the guard is dropped. An existing
    /// lock is an error of kind `WouldBlock`.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>>;

    /// Returns the simulated duration of a sync. It is zero for a real disk, whose `sync` blocks.
    fn sync_time(&self) -> Duration {
        Duration::ZERO
    }
}

/// Reads a whole file. A missing one is an error of kind `NotFound`.
pub fn read(disk: &dyn Disk, path: &Path) -> io::Result<Vec<u8>> {
    let file = disk.view(path)?;
    let bytes = usize::try_from(file.len()?).map_err(io::Error::other)?;
    let mut data = vec![0; bytes];
    file.read_at(0, &mut data)?;
    Ok(data)
}

/// Writes a whole file durably. After a crash it has the old or the new content.
pub fn replace(disk: &dyn Disk, path: &Path, data: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let file = disk.open(&temporary)?;
    file.set_len(0)?;
    file.write_at(0, data)?;
    file.sync()?;
    disk.rename(&temporary, path)?;
    disk.sync_folder(path.parent().unwrap_or(path))
}

/// Removes a file, unless it is missing.
pub fn remove_if_present(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    match disk.remove(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Returns `true` if a file or directory exists.
pub fn exists(disk: &dyn Disk, path: &Path) -> io::Result<bool> {
    let Some(folder) = path.parent() else { return Ok(true) };
    match disk.list(folder) {
        Ok(names) => Ok(names.iter().any(|name| name == path)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Contract of all implementations. `folder` must be an empty directory on the disk.
#[cfg(test)]
pub(crate) fn contract(disk: &dyn Disk, folder: &Path) {
    let folder = folder.join("a/b");
    disk.create_folder(&folder).unwrap();
    disk.create_folder(&folder).expect("making it twice is fine");
    let path = folder.join("one");
    let file = disk.open(&path).unwrap();
    assert!(file.is_empty().unwrap());
    file.write_at(4, b"data").unwrap();
    assert_eq!(file.len().unwrap(), 8);
    file.sync().unwrap();
    assert_eq!(read(disk, &path).unwrap(), b"\0\0\0\0data");
    assert_eq!(*disk.map(&path).unwrap(), *b"\0\0\0\0data");
    assert_eq!(disk.map(&folder.join("no")).unwrap_err().kind(), io::ErrorKind::NotFound);
    assert_eq!(disk.view(&folder.join("no")).unwrap_err().kind(), io::ErrorKind::NotFound);
    assert_eq!(read(disk, &folder.join("no")).unwrap_err().kind(), io::ErrorKind::NotFound);
    let view = disk.view(&path).unwrap();
    view.write_at(0, b"new").expect_err("a view is only for reading");
    view.set_len(0).expect_err("a view is only for reading");
    file.drop_cache().unwrap();
    let zeroed = disk.open(&folder.join("zeroed")).unwrap();
    zeroed.write_at(0, &[7; 9000]).unwrap();
    zeroed.write_zeros(1, 8192).unwrap();
    let mut ends = [1; 10];
    zeroed.read_at(8190, &mut ends).unwrap();
    assert_eq!((ends, zeroed.len().unwrap()), ([0, 0, 0, 7, 7, 7, 7, 7, 7, 7], 9000));
    disk.remove(&folder.join("zeroed")).unwrap();
    appender_contract(disk, &folder.join("appended"));
    let mut buf = [0; 8];
    view.read_at(0, &mut buf).unwrap();
    assert_eq!((&buf, view.len().unwrap()), (b"\0\0\0\0data", 8));
    let short = file.read_at(4, &mut buf).unwrap_err();
    assert_eq!(short.kind(), io::ErrorKind::UnexpectedEof);
    file.set_len(2).unwrap();
    assert_eq!(read(disk, &path).unwrap(), b"\0\0");
    let other = folder.join("two");
    disk.rename(&path, &other).unwrap();
    disk.sync_folder(&folder).unwrap();
    assert_eq!(disk.list(&folder).unwrap(), std::slice::from_ref(&other));
    assert!(exists(disk, &other).unwrap());
    assert!(!exists(disk, &path).unwrap());
    let map = disk.map(&other).unwrap();
    disk.remove(&other).unwrap();
    assert_eq!(*map, *b"\0\0", "a map outlives the file's name");
    let empty = folder.join("empty");
    drop(disk.open(&empty).unwrap());
    assert!(disk.map(&empty).unwrap().is_empty());
    disk.remove(&empty).unwrap();
    assert_eq!(disk.remove(&other).unwrap_err().kind(), io::ErrorKind::NotFound);
    let inner = folder.join("c");
    disk.create_folder(&inner).unwrap();
    replace(disk, &inner.join("one"), b"kept").unwrap();
    let (before, inner) = (inner, folder.join("d"));
    disk.rename(&before, &inner).unwrap();
    assert_eq!(read(disk, &inner.join("one")).unwrap(), b"kept");
    assert!(!exists(disk, &before).unwrap());
    disk.remove_folder(&inner).expect_err("it is not empty");
    disk.remove(&inner.join("one")).unwrap();
    disk.remove_folder(&inner).unwrap();
    assert!(!exists(disk, &inner).unwrap());
    let lock = disk.lock(&folder.join("lock")).unwrap();
    let held = disk.lock(&folder.join("lock")).map(drop).unwrap_err();
    assert_eq!(held.kind(), io::ErrorKind::WouldBlock);
    drop(lock);
    drop(disk.lock(&folder.join("lock")).expect("a released lock can be taken again"));
}

#[cfg(test)]
fn appender_contract(disk: &dyn Disk, path: &Path) {
    let mut expected = vec![7; 5000];
    disk.open(path).unwrap().write_at(0, &expected).unwrap();
    expected.truncate(4100);
    for lengths in [&[1, 0, 4091][..], &[4096, 300_000], &[600_000, 5]] {
        let mut appender = disk.appender(path, expected.len() as u64).unwrap();
        for length in lengths {
            let data: Vec<_> = (0..*length).map(|at: u32| (at % 251).to_le_bytes()[0]).collect();
            appender.append(&data).unwrap();
            appender.sync().unwrap();
            expected.extend(data);
            assert!(read(disk, path).unwrap().starts_with(&expected), "after {length} bytes");
        }
    }
    disk.remove(path).unwrap();
}
