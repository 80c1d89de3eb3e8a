//! Tree of the unpacked Debian packages and the extension with Docker, cached for later builds.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::apt::{self, AptError};
use crate::extension::{self, ExtensionError};
use crate::files::{self, FileError};
use crate::firmware;
use crate::ids;
use crate::licenses;
use crate::list::lines;
use crate::lock::{self, Lock};
use crate::progress::Progress;
use crate::tools::{self, ToolError};
use base::board::Board;
use base::file_lock::{Access, FileLock};
use base::sha256::Sha256;

const PACKAGES: &str = include_str!("../packages.list");
const LOADER_PACKAGES: &str = include_str!("../loaders.list");

/// Debian 13.
const RELEASE: &str = "trixie";

/// File in the cache with apt's sources for [`RELEASE`]. `cargo xtask` writes it.
const SOURCES: &str = "sources.list";

/// File that marks a complete tree. It is written last, and contains the lock.
const FINISHED: &str = "finished";

/// File with the extension.
const DOCKER: &str = "docker.raw";

/// Directory with the programs that start the system.
const LOADERS: &str = "loaders";

/// Directory with the packages of firmware.
const FIRMWARE: &str = "firmware";

/// Directory with the copyright file of each package.
const LICENSES: &str = "licenses";

/// Timeout for another build with the same cache.
const OTHER_BUILD: Duration = Duration::from_hours(1);

/// Paths that are not unpacked, because the image does not need them.
const EXCLUDED: &[&str] = &[
    "/usr/share/doc/*",
    "/usr/share/info/*",
    "/usr/share/locale/*",
    "/usr/share/man/*",
    // Creates Debian's initrd, which the image does not use.
    "/etc/kernel/postinst.d/initramfs-tools",
];

/// Error while the tree is created.
#[derive(Debug, thiserror::Error)]
pub enum TreeError {
    #[error("cannot keep the tree of packages")]
    File(#[from] FileError),
    #[error("another build has used the tree of packages for an hour")]
    Busy,
    #[error("cannot unpack the packages")]
    Tool(#[from] ToolError),
    #[error("cannot list the unpacked packages")]
    Lock(#[from] lock::LockError),
    /// The extension with Docker cannot be created.
    #[error(transparent)]
    Extension(#[from] ExtensionError),
    /// Loaders or firmware cannot be fetched.
    #[error(transparent)]
    Apt(#[from] AptError),
}

/// Unpacked tree.
#[derive(Debug)]
pub struct Tree {
    pub board: Board,
    /// Root directory.
    pub root: PathBuf,
    /// Extension with Docker.
    pub docker: PathBuf,
    /// Root directory of the packages of `loaders.list`.
    pub loaders: PathBuf,
    /// Root directory of the packages with firmware.
    pub firmware: PathBuf,
    /// Directory with the copyright file of each package.
    pub licenses: PathBuf,
    /// File with the sources of packages.
    pub sources: PathBuf,
    /// Packages of all of them.
    pub lock: Lock,
}

impl Tree {
    /// Returns the dynamic linker of its programs.
    pub(crate) fn linker(&self) -> PathBuf {
        self.libraries(&self.root).join(match self.board {
            Board::Amd64 => "ld-linux-x86-64.so.2",
            Board::Arm64 => "ld-linux-aarch64.so.1",
        })
    }

    /// Runs that linker with the libraries of the tree and of the loaders. The host's are of another release.
    pub(crate) fn run_linked(
        &self,
        words: impl IntoIterator<Item = String>,
    ) -> Result<String, ToolError> {
        let [system, own] = [&self.root, &self.loaders].map(|root| self.libraries(root));
        let path = ["--library-path".to_owned(), format!("{}:{}", system.display(), own.display())];
        tools::run(&self.linker().to_string_lossy(), path.into_iter().chain(words))
    }

    fn libraries(&self, root: &Path) -> PathBuf {
        root.join(format!("usr/lib/{}-linux-gnu", self.board.cpu()))
    }
}

/// Reserves `cache` until the result is dropped. Another build could otherwise replace the tree that this one reads.
pub fn reserve(cache: &Path, progress: &Progress) -> Result<FileLock, TreeError> {
    files::folder(cache)?;
    let lock = |timeout| {
        File::open(cache)
            .and_then(|folder| FileLock::acquire_within(folder, Access::Exclusive, timeout))
            .map_err(files::failed("lock", cache))
    };
    if let Some(free) = lock(Duration::ZERO)? {
        return Ok(free);
    }
    progress.step("waiting for another build", || lock(OTHER_BUILD))?.ok_or(TreeError::Busy)
}

/// Returns the tree in `cache`, or creates a new one.
pub fn get(cache: &Path, board: Board, progress: &Progress) -> Result<Tree, TreeError> {
    match cached(cache, board, progress)? {
        Some(tree) => Ok(tree),
        None => fetch(cache, board, progress),
    }
}

/// Returns the tree in `cache`, if there is one.
pub fn cached(cache: &Path, board: Board, progress: &Progress) -> Result<Option<Tree>, TreeError> {
    let folder = cache.join(key(board));
    if !folder.join(FINISHED).exists() {
        return Ok(None);
    }
    files::private_folder(&folder)?;
    let tree = progress.step("packages: unpacked before", || open(&folder, board))?;
    // An image must know the age of its packages.
    Ok(Some(tree).filter(|tree| !tree.lock.date.is_empty()))
}

/// Creates a tree of the packages that the archive serves now, and stores it in `cache`.
pub fn fetch(cache: &Path, board: Board, progress: &Progress) -> Result<Tree, TreeError> {
    let folder = cache.join(key(board));
    progress.step("packages: fetched, unpacked by mmdebstrap, Docker compressed", || {
        files::remove(&folder)?;
        files::private_folder(&folder)?;
        unpack(&cache.join(SOURCES), &folder, board)?;
        open(&folder, board)
    })
}

fn open(folder: &Path, board: Board) -> Result<Tree, TreeError> {
    let lock = Lock::parse(&files::read_text(&folder.join(FINISHED))?)?;
    Ok(Tree {
        board,
        root: folder.join("tree"),
        docker: folder.join(DOCKER),
        loaders: folder.join(LOADERS),
        firmware: folder.join(FIRMWARE),
        licenses: folder.join(LICENSES),
        sources: folder.with_file_name(SOURCES),
        lock,
    })
}

/// Returns the cache key of a tree: a hash over everything that determines its content.
fn key(board: Board) -> String {
    let mut sum = Sha256::default();
    let lists = [
        RELEASE,
        PACKAGES,
        ids::PINNED,
        extension::PACKAGES,
        extension::DROPPED,
        LOADER_PACKAGES,
        firmware::PACKAGES,
    ];
    for part in lists
        .into_iter()
        .flat_map(|list| lines(list, board))
        .chain(EXCLUDED.iter().copied())
        .chain([licenses::INCLUDED])
    {
        sum.update(part);
        sum.update([0]);
    }
    hex::encode(&sum.finalize()[..8])
}

fn unpack(list: &Path, folder: &Path, board: Board) -> Result<(), TreeError> {
    let tree = folder.join("tree");
    let indexes = folder.join("indexes");
    let include = format!("--include={}", lines(PACKAGES, board).join(","));
    // Saves apt's indexes for the lock, because mmdebstrap removes them at the end.
    let keep_indexes =
        format!("--customize-hook=cp -r \"$1/var/lib/apt/lists\" '{}'", indexes.display());
    // The packages find their users, and choose no ids of their own.
    let users = folder.join("users.conf");
    files::write(&users, ids::PINNED)?;
    let add_users =
        format!("--essential-hook=systemd-sysusers --root=\"$1\" - <'{}'", users.display());
    let options = [
        "--mode=root",
        &format!("--architectures={board}"),
        // It would look for the emulator among the handlers of the host.
        "--skip=check/qemu",
        "--variant=essential",
        "--aptopt=Acquire::Languages \"none\"",
        "--aptopt=APT::Install-Recommends \"false\"",
        "--dpkgopt=force-unsafe-io",
    ];
    let excluded = EXCLUDED.iter().map(|path| format!("--dpkgopt=path-exclude={path}"));
    let excluded = excluded.chain([format!("--dpkgopt=path-include={}", licenses::INCLUDED)]);
    let places = [RELEASE.to_owned(), tree.display().to_string(), list.display().to_string()];
    let arguments = options.map(str::to_owned).into_iter().chain(excluded);
    tools::run("mmdebstrap", arguments.chain([include, add_users, keep_indexes]).chain(places))?;
    let mut lock = lock::read(&tree.join("var/lib/dpkg/status"), &indexes)?;
    files::remove(&indexes)?;
    lock.extend(extension::build(
        (&tree, board),
        list,
        &folder.join(DOCKER),
        &folder.join(LICENSES),
    )?);
    lock.extend(apt::unpack((LOADER_PACKAGES, board), &tree, list, &folder.join(LOADERS))?);
    lock.extend(apt::unpack((firmware::PACKAGES, board), &tree, list, &folder.join(FIRMWARE))?);
    for root in [tree, folder.join(LOADERS), folder.join(FIRMWARE)] {
        licenses::keep(&root, &folder.join(LICENSES))?;
    }
    files::write(&folder.join(FINISHED), lock.to_string())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_is_reserved_for_one_build() {
        let cache = tempfile::tempdir().unwrap();
        let is_free = || File::open(cache.path()).unwrap().try_lock().is_ok();
        let reserved = reserve(cache.path(), &Progress::on_stderr()).unwrap();
        assert!(!is_free());
        drop(reserved);
        assert!(is_free());
    }
}
