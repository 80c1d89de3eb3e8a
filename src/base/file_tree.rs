//! Removes a directory tree that somebody else has filled, and copies one.
//!
//! `std::fs::remove_dir_all` empties a file system that is mounted in the tree, and keeps a descriptor open for each
//! level. This removal stops at mount points, needs three descriptors at any depth, and writes nothing.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, Mode, OFlags};
use rustix::io::Errno;

/// Removes a file or a tree, if it exists. Symbolic links are not followed.
///
/// An entry that cannot be removed, such as a mount point, stays with its parents, and the rest is removed. The error
/// names the first such entry.
pub fn remove(path: &Path) -> io::Result<()> {
    // A trailing slash would make the kernel follow a link.
    let path = path.components().as_path();
    let removed = path.symlink_metadata().and_then(|found| {
        if !found.is_dir() {
            return fs::remove_file(path);
        }
        let Some(directory) = remove_or_open(CWD, path.as_os_str())? else { return Ok(()) };
        Walk::default().empty(directory)?;
        fs::remove_dir(path)
    });
    match removed {
        Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
            Ok(())
        }
        removed => removed,
    }
}

/// Position in a tree. Only the deepest directory is open.
#[derive(Default)]
struct Walk {
    levels: Vec<Level>,
    first_error: Option<io::Error>,
}

struct Level {
    name: OsString,
    /// Device and inode, by which `..` is recognized on the way up.
    identity: (u64, u64),
    subdirectories: Vec<OsString>,
}

impl Walk {
    fn empty(mut self, mut directory: File) -> io::Result<()> {
        self.enter(&directory, OsString::new())?;
        while let Some(level) = self.levels.last_mut() {
            if let Some(name) = level.subdirectories.pop() {
                match remove_or_open(&directory, &name) {
                    Ok(None) => {}
                    Ok(Some(child)) => {
                        directory = child;
                        self.enter(&directory, name)?;
                    }
                    Err(error) => self.note(&name, &error),
                }
            } else if let (Some(left), Some(parent)) = (self.levels.pop(), self.levels.last()) {
                directory = open(&directory, "..".as_ref())?;
                if identity(&directory)? != parent.identity {
                    return Err(io::Error::other("a directory in it was moved meanwhile"));
                }
                if let Err(errno) = rustix::fs::unlinkat(&directory, &left.name, AtFlags::REMOVEDIR)
                {
                    self.note(&left.name, &errno.into());
                }
            }
        }
        self.first_error.map_or(Ok(()), Err)
    }

    /// Removes the files of a directory, and lists its subdirectories.
    fn enter(&mut self, directory: &File, name: OsString) -> io::Result<()> {
        let mut level = Level { name, identity: identity(directory)?, subdirectories: Vec::new() };
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name == "." || name == ".." {
                continue;
            }
            match rustix::fs::unlinkat(directory, name, AtFlags::empty()) {
                Ok(()) => {}
                // POSIX has the second code for a directory.
                Err(errno)
                    if errno == Errno::ISDIR
                        || (errno == Errno::PERM && entry.file_type().is_dir()) =>
                {
                    level.subdirectories.push(name.to_owned());
                }
                Err(errno) => self.note(Path::new(&level.name).join(name), &explained(errno)),
            }
        }
        self.levels.push(level);
        Ok(())
    }

    fn note(&mut self, entry: impl AsRef<Path>, error: &io::Error) {
        if self.first_error.is_none() && error.kind() != ErrorKind::NotFound {
            let parent: PathBuf = self.levels.iter().map(|level| &level.name).collect();
            let path = parent.join(entry).display().to_string();
            self.first_error = Some(io::Error::other(format!("`{path:.300}`: {error}")));
        }
    }
}

/// Removes an empty directory, and opens any other.
fn remove_or_open(parent: impl AsFd, name: &OsStr) -> io::Result<Option<File>> {
    // The kernel refuses a mount point before it looks at the content (rmdir(2)), also one of the same file system.
    match rustix::fs::unlinkat(&parent, name, AtFlags::REMOVEDIR) {
        Ok(()) => return Ok(None),
        Err(Errno::NOTEMPTY | Errno::EXIST) => {}
        Err(errno) => return Err(explained(errno)),
    }
    let directory = open(parent, name)?;
    // It may have become one just now.
    if is_mount_point(&directory).unwrap_or(false) {
        return Err(explained(Errno::BUSY));
    }
    Ok(Some(directory))
}

fn is_mount_point(directory: &File) -> io::Result<bool> {
    crate::linux_only!({
        use rustix::fs::{StatxAttributes, StatxFlags, statx};
        let found = statx(directory, "", AtFlags::EMPTY_PATH, StatxFlags::empty())?;
        Ok(found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    })
}

fn open(parent: impl AsFd, name: &OsStr) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(parent, name, flags, Mode::empty())?.into())
}

fn identity(directory: &File) -> io::Result<(u64, u64)> {
    directory.metadata().map(|found| (found.dev(), found.ino()))
}

fn explained(errno: Errno) -> io::Error {
    if errno == Errno::BUSY {
        io::Error::new(ErrorKind::ResourceBusy, "it is a mount point")
    } else {
        errno.into()
    }
}

/// Copies a directory into another one. Files keep their modes, and links are followed.
pub fn copy(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let place = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&entry.path(), &place)?;
        } else {
            fs::copy(entry.path(), place)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn targets_of_links_survive() {
        let top = tempfile::tempdir().unwrap();
        let at = |path: &str| top.path().join(path);
        for directory in ["kept", "tree/a/b", "tree/c"] {
            fs::create_dir_all(at(directory)).unwrap();
            fs::write(at(directory).join("file"), "").unwrap();
        }
        for link in ["link", "tree/a/link"] {
            symlink(at("kept"), at(link)).unwrap();
        }
        for path in ["link/", "tree", "absent", "kept/file/absent"] {
            remove(&at(path)).unwrap();
        }
        assert_eq!(fs::read_dir(top.path()).unwrap().count(), 1);
        assert!(at("kept/file").exists());
    }

    #[test]
    fn tree_may_be_deeper_than_the_longest_path() {
        let top = tempfile::tempdir().unwrap();
        let mut directory = File::open(top.path()).unwrap();
        for _ in 0..3000 {
            rustix::fs::mkdirat(&directory, "a", Mode::RWXU).unwrap();
            directory = open(&directory, "a".as_ref()).unwrap();
        }
        drop(directory);
        remove(&top.path().join("a")).unwrap();
        assert_eq!(fs::read_dir(top.path()).unwrap().count(), 0);
    }
}
