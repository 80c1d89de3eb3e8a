//! System extension with Docker and containerd. It is a compressed file inside `/usr`, which `systemd-sysext`
//! merges.
//!
//! ```text
//! tree of the image ─ apt-get: the packages that are missing in it ─ usr/ ─ docker.raw
//! ```
//! The file names no version of the system, so an update that leaves Docker as it is reuses all its blocks.

use std::path::Path;

use base::board::Board;

use crate::apt::{self, AptError};
use crate::files::{self, FileError};
use crate::filesystems::{self, Compression, FilesystemError};
use crate::licenses;
use crate::list::lines;
use crate::lock::Locked;

pub(crate) const PACKAGES: &str = include_str!("../extensions/docker/packages.list");
pub(crate) const DROPPED: &str = include_str!("../extensions/docker/drop.list");

/// Path by which systemd recognizes the extension.
const RELEASE: &str = "usr/lib/extension-release.d/extension-release.docker";

/// Names of `iptables`, which are links. Debian's package creates them when it is installed.
const IPTABLES: &[&str] = &[
    "iptables",
    "iptables-restore",
    "iptables-save",
    "ip6tables",
    "ip6tables-restore",
    "ip6tables-save",
];

/// Error while an extension is built.
#[derive(Debug, thiserror::Error)]
pub enum ExtensionError {
    #[error("cannot assemble the extension")]
    File(#[from] FileError),
    /// The packages cannot be fetched.
    #[error(transparent)]
    Apt(#[from] AptError),
    /// The file system cannot be created.
    #[error(transparent)]
    Filesystem(#[from] FilesystemError),
}

/// Builds the extension for a tree from the package sources in a file. Returns its packages, and keeps their
/// copyright files in a directory.
pub(crate) fn build(
    (tree, board): (&Path, Board),
    sources: &Path,
    out: &Path,
    copyrights: &Path,
) -> Result<Vec<(String, Locked)>, ExtensionError> {
    let scratch = out.with_extension("scratch");
    let root = scratch.join("root");
    let locked = apt::unpack((PACKAGES, board), tree, sources, &root)?;
    licenses::keep(&root, copyrights)?;
    keep_usr(&root, board)?;
    files::write(&root.join(RELEASE), "ID=_any\n")?;
    filesystems::compressed(&root, out, Compression::Small)?;
    files::remove(&scratch)?;
    Ok(locked)
}

/// Writes an extension without programs to `docker-VERSION.raw` in `out`, and removes older ones.
///
/// Versions without Docker in `/usr` keep it in such a file. They refuse an update whose server has none.
pub(crate) fn placeholder(version: &str, scratch: &Path, out: &Path) -> Result<(), ExtensionError> {
    for name in files::names(out)?.iter().filter(|name| name.starts_with("docker-")) {
        files::remove(&out.join(name))?;
    }
    let root = scratch.join("placeholder");
    let release = format!("ID=corebox\nVERSION_ID={version}\n");
    files::write(&root.join(format!("{RELEASE}-{version}")), release)?;
    let file = out.join(format!("docker-{version}.raw"));
    Ok(filesystems::compressed(&root, &file, Compression::Small)?)
}

/// Reduces unpacked packages to the needed parts below `/usr`.
fn keep_usr(root: &Path, board: Board) -> Result<(), FileError> {
    for name in files::names(root)?.iter().filter(|name| *name != "usr") {
        files::remove(&root.join(name))?;
    }
    for path in lines(DROPPED, board) {
        files::remove(&root.join(path))?;
    }
    for name in IPTABLES {
        files::link(&root.join("usr/sbin").join(name), "xtables-nft-multi")?;
    }
    Ok(())
}
