//! Disk of this machine.

use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::FallocateFlags;

use crate::disk::direct::DirectAppender;
use crate::disk::{Appender, Disk, DiskFile, Map, PlainAppender};
use crate::file_lock::FileLock;
use crate::linux_only;

/// Files of this machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct Files;

/// Returns `true` if the kernel or the file system lacks a call, or one of its flags.
fn is_not_offered(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::InvalidInput)
}

impl DiskFile for File {
    fn len(&self) -> io::Result<u64> {
        let about = self.metadata()?;
        if about.is_file() {
            return Ok(about.len());
        }
        // The metadata of a block device have no length. Nothing else uses the position.
        let mut device: &Self = self;
        device.seek(io::SeekFrom::End(0))
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.read_exact_at(buf, offset)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.write_all_at(data, offset)
    }

    fn write_zeros(&self, offset: u64, bytes: u64) -> io::Result<()> {
        let zeroed: io::Result<()> = linux_only!({
            let flags = FallocateFlags::ZERO_RANGE | FallocateFlags::KEEP_SIZE;
            rustix::fs::fallocate(self, flags, offset, bytes).map_err(Into::into)
        });
        match zeroed {
            Err(error) if is_not_offered(&error) => {
                let zeros = vec![0; usize::try_from(bytes).map_err(io::Error::other)?];
                self.write_all_at(&zeros, offset)
            }
            done => done,
        }
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        Self::set_len(self, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }

    fn drop_cache(&self) -> io::Result<()> {
        linux_only!(Ok(rustix::fs::fadvise(self, 0, None, rustix::fs::Advice::DontNeed)?))
    }
}

impl Disk for Files {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        Ok(Arc::new(options.open(path)?))
    }

    fn appender(&self, path: &Path, end: u64) -> io::Result<Box<dyn Appender>> {
        Ok(match DirectAppender::open(path, end) {
            Ok(direct) => Box::new(direct),
            Err(error) if is_not_offered(&error) => {
                Box::new(PlainAppender { file: self.open(path)?, end })
            }
            Err(error) => return Err(error),
        })
    }

    fn view(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(File::open(path)?))
    }

    fn map(&self, path: &Path) -> io::Result<Map> {
        Map::of_file(&File::open(path)?)
    }

    fn create_folder(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn list(&self, folder: &Path) -> io::Result<Vec<PathBuf>> {
        let entries = fs::read_dir(folder)?.map(|entry| entry.map(|entry| entry.path()));
        let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
        paths.sort();
        Ok(paths)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_folder(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn sync_folder(&self, folder: &Path) -> io::Result<()> {
        File::open(folder)?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Send + Sync>> {
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        Ok(Box::new(FileLock::try_exclusive(file)?.ok_or(io::ErrorKind::WouldBlock)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_contract() {
        let folder = tempfile::tempdir().unwrap();
        crate::disk::contract(&Files, folder.path());
    }
}
