//! Place for contents until they are committed. A commit links them, so they are on the file system of their paths.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use base::file_error::{FileError, failed};
use base::file_lock::{Access, FileLock};
use base::random::Random;

/// Directory for the state of a run. It is not below `/var`, which a config may move to another disk.
pub(super) const STATE: &str = ".ignition";

/// Directories for contents. `/etc` is a mount of its own.
const STAGED: [&str; 2] = [".ignition/staged", "etc/.ignition"];

/// Stands for the path of content that must not reach a disk.
pub(super) const SECRET: &str = "secret";

/// Returns the directory in memory for the secrets of this process.
fn for_secrets() -> PathBuf {
    format!("/run/ignition-{}", std::process::id()).into()
}

#[derive(Debug)]
pub(super) struct Staging {
    pub(super) state: PathBuf,
    folders: [PathBuf; 2],
    next: AtomicUsize,
}

/// Waits until no other run changes `root`.
pub(super) fn lock(root: &Path) -> Result<FileLock, FileError> {
    let file = File::open(root).map_err(failed("open", root))?;
    FileLock::acquire(file, Access::Exclusive).map_err(failed("lock", root))
}

impl Staging {
    /// Returns the directories in a root, as they are.
    pub(super) fn of(root: &Path) -> Self {
        // A link could lead out of the root.
        let has_etc = root.join("etc").symlink_metadata().is_ok_and(|metadata| metadata.is_dir());
        let folders = [0, usize::from(has_etc)].map(|at| root.join(STAGED[at]));
        Self { state: root.join(STATE), folders, next: AtomicUsize::new(0) }
    }

    /// Makes empty directories in a root.
    pub(super) fn within(root: &Path) -> Result<Self, FileError> {
        let staging = Self::of(root);
        for folder in &staging.folders {
            base::file_tree::remove(folder).ok();
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(folder)
                .map_err(failed("create", folder))?;
        }
        Ok(staging)
    }

    /// Makes a temporary directory, for a run that changes nothing.
    pub(super) fn apart() -> Result<Self, FileError> {
        let state =
            std::env::temp_dir().join(format!("ignition-{}", Random::from_system().hex(16)));
        DirBuilder::new().mode(0o700).create(&state).map_err(failed("create", &state))?;
        Ok(Self { folders: [state.clone(), state.clone()], state, next: AtomicUsize::new(0) })
    }

    /// Returns a new name for something that goes to `path`.
    pub(super) fn name_for(&self, path: &Path) -> PathBuf {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        if path == Path::new(SECRET) {
            // A failure shows when the file is written.
            DirBuilder::new().mode(0o700).create(for_secrets()).ok();
            return for_secrets().join(number.to_string());
        }
        self.folders[usize::from(path.starts_with("/etc"))].join(number.to_string())
    }

    pub(super) fn put(&self, path: &Path, content: &[u8]) -> Result<PathBuf, FileError> {
        let staged = self.name_for(path);
        fs::write(&staged, content).map_err(failed("write", &staged)).map(|()| staged)
    }

    pub(super) fn journal(&self) -> PathBuf {
        self.state.join("journal.json")
    }

    /// Removes the contents, unless a journal needs them.
    pub(super) fn remove(&self) {
        base::file_tree::remove(&for_secrets()).ok();
        if !self.journal().exists() {
            self.folders.iter().for_each(|folder| drop(base::file_tree::remove(folder)));
            fs::remove_dir(&self.state).ok();
        }
    }
}

/// Returns `true` for two files with the same bytes.
pub(super) fn are_equal(one: &Path, other: &Path) -> bool {
    let length = |path| fs::metadata(path).ok().map(|file| file.len());
    length(one) == length(other) && ends_with(one, other)
}

/// Returns `true` if the last bytes of a file are those of another.
pub(super) fn ends_with(file: &Path, end: &Path) -> bool {
    const CHUNK_BYTES: u64 = 1 << 20;
    let compare = || -> io::Result<bool> {
        let mut file = File::open(file)?;
        let end = File::open(end)?;
        let Some(start) = file.metadata()?.len().checked_sub(end.metadata()?.len()) else {
            return Ok(false);
        };
        file.seek(SeekFrom::Start(start))?;
        loop {
            let mut own = Vec::new();
            let mut other = Vec::new();
            (&file).take(CHUNK_BYTES).read_to_end(&mut own)?;
            (&end).take(CHUNK_BYTES).read_to_end(&mut other)?;
            if own != other || own.is_empty() {
                return Ok(own == other);
            }
        }
    };
    compare().unwrap_or(false)
}
