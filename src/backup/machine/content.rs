//! Lets the kernel give a staging copy the content of a file, several times faster than rsync.
//!
//! The new file gets the mtime too, so rsync then only adds the attributes.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::path::Path;

use rustix::fs::SeekFrom;
use rustix::io::Errno;
use tokio::time::Instant;

use crate::machine::tree::{self, Name};

/// Bytes between two looks at the clock.
const STEP_BYTES: u64 = 64 << 20;

/// File that is below one directory, and missing below another.
pub(super) struct Content<'a> {
    pub(super) from: &'a Path,
    pub(super) to: &'a Path,
    pub(super) name: &'a Name,
}

impl Content<'_> {
    /// Shares the blocks, which only XFS and btrfs can.
    pub(super) fn share(&self) -> io::Result<()> {
        self.fill(|from, to| Ok(rustix::fs::ioctl_ficlone(to, from)?))
    }

    /// Copies the blocks, and keeps the holes.
    pub(super) fn copy(&self, until: Instant) -> io::Result<()> {
        self.fill(|mut from, mut to| {
            let mut at = 0;
            loop {
                at = match rustix::fs::seek(from, SeekFrom::Data(at)) {
                    Err(Errno::NXIO) => return to.set_len(from.metadata()?.len()),
                    _ if Instant::now() > until => return Err(io::ErrorKind::TimedOut.into()),
                    found => found?,
                };
                let length = STEP_BYTES.min(rustix::fs::seek(from, SeekFrom::Hole(at))? - at);

                from.seek(io::SeekFrom::Start(at))?;
                to.seek(io::SeekFrom::Start(at))?;
                at += io::copy(&mut from.take(length), &mut to)?;
            }
        })
    }

    /// Leaves no file after a failure.
    fn fill(&self, how: impl FnOnce(&File, &File) -> io::Result<()>) -> io::Result<()> {
        let Some(from) = tree::open(self.from, self.name)? else { return Ok(()) };

        let path = self.to.join(tree::path(self.name));
        fs::create_dir_all(path.parent().unwrap_or(self.to))?;
        let (modified, to) = (from.metadata()?.modified()?, File::create_new(&path)?);
        how(&from, &to)
            .and_then(|()| to.set_modified(modified))
            .inspect_err(|_| drop(fs::remove_file(&path)))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{FileExt as _, MetadataExt as _};
    use std::time::Duration;

    use super::*;

    #[test]
    fn copy_keeps_holes_and_is_whole_or_missing() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let [live, copy] = [&from, &to].map(|directory| directory.path().join("db"));
        let file = File::create(&live).unwrap();
        file.write_all_at(b"first", 1 << 20).unwrap();
        file.write_all_at(b"second", 3 << 20).unwrap();
        file.set_len(5 << 20).unwrap();
        let content = Content { from: from.path(), to: to.path(), name: &b"db"[..].into() };

        content.copy(Instant::now() - Duration::from_secs(1)).unwrap_err();
        assert!(!copy.exists());

        content.copy(Instant::now() + Duration::from_hours(1)).unwrap();
        assert!(fs::read(&copy).unwrap() == fs::read(&live).unwrap());
        let [live, copy] = [live, copy].map(|path| path.metadata().unwrap());
        assert_eq!(copy.modified().unwrap(), live.modified().unwrap());
        assert!(copy.blocks() <= live.blocks());
    }
}
