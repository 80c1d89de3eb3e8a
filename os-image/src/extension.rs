//! System extension with Docker and containerd. It is a compressed file inside `/usr`, which `systemd-sysext`
//! merges.
//!
//! ```text
//! tree of the image ─ apt-get: the packages that are missing in it ─ usr/ ─ docker.raw
//! ```
//! The file names no version of the system, so an update that leaves Docker as it is reuses all its blocks.

use std::path::{Path, PathBuf};

use base::hex::hex;
use base::sha256::Sha256;

use crate::files::{self, FileError};
use crate::filesystems::{self, FilesystemError};
use crate::initrd::lines;
use crate::lock::Locked;
use crate::tools::{self, ToolError};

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
    /// A file operation failed.
    #[error("cannot assemble the extension")]
    File(#[from] FileError),
    /// A program failed.
    #[error("cannot assemble the extension")]
    Tool(#[from] ToolError),
    /// The file system cannot be created.
    #[error(transparent)]
    Filesystem(#[from] FilesystemError),
}

/// Builds the extension for a tree from the package sources in a file. Returns its packages.
pub(crate) fn build(
    tree: &Path,
    sources: &Path,
    out: &Path,
) -> Result<Vec<(String, Locked)>, ExtensionError> {
    let scratch = out.with_extension("scratch");
    let root = scratch.join("root");
    files::folder(&root)?;
    let packages = fetch(tree, sources, &scratch.join("apt"))?;
    unpack(&packages, &root)?;
    files::write(&root.join(RELEASE), "ID=_any\n")?;
    filesystems::compressed(&root, out)?;
    let locked = packages.iter().map(|package| describe(package)).collect();
    files::remove(&scratch)?;
    locked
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
    Ok(filesystems::compressed(&root, &out.join(format!("docker-{version}.raw")))?)
}

fn describe(package: &Path) -> Result<(String, Locked), ExtensionError> {
    let field = |name: &str| {
        let value = tools::run("dpkg-deb", [Path::new("--field"), package, Path::new(name)]);
        value.map(|value| value.trim().to_owned())
    };
    let sha256 = hex(&Sha256::digest(files::read(package)?));
    Ok((field("Package")?, Locked { version: field("Version")?, sha256 }))
}

/// Fetches the packages that the tree lacks, and returns their paths.
fn fetch(tree: &Path, sources: &Path, apt: &Path) -> Result<Vec<PathBuf>, ExtensionError> {
    for folder in ["lists/partial", "cache/archives/partial"] {
        files::folder(&apt.join(folder))?;
    }
    let path = |path: &Path| path.display().to_string();
    let options = [
        format!("Dir::State::status={}", path(&tree.join("var/lib/dpkg/status"))),
        format!("Dir::State::lists={}", path(&apt.join("lists"))),
        format!("Dir::Cache={}", path(&apt.join("cache"))),
        format!("Dir::Etc::sourcelist={}", path(sources)),
        "Dir::Etc::sourceparts=-".to_owned(),
        "APT::Sandbox::User=root".to_owned(),
        "APT::Install-Recommends=false".to_owned(),
        "Acquire::Languages=none".to_owned(),
    ];
    let options: Vec<_> =
        options.into_iter().flat_map(|option| ["-o".to_owned(), option]).collect();
    let run = |words: &[&str]| {
        tools::run("apt-get", options.iter().map(String::as_str).chain(words.iter().copied()))
    };
    run(&["-q", "update"])?;
    run(&[&["-q", "-y", "--download-only", "install"], &lines(PACKAGES)[..]].concat())?;
    let archives = apt.join("cache/archives");
    let names = files::names(&archives)?;
    let packages = names
        .iter()
        .filter(|name| Path::new(name).extension().is_some_and(|extension| extension == "deb"));
    Ok(packages.map(|name| archives.join(name)).collect())
}

/// Unpacks the parts of the packages that are below `/usr`.
fn unpack(packages: &[PathBuf], root: &Path) -> Result<(), ExtensionError> {
    for package in packages {
        tools::run("dpkg-deb", [Path::new("-x"), package, root])?;
    }
    for name in files::names(root)?.iter().filter(|name| *name != "usr") {
        files::remove(&root.join(name))?;
    }
    for path in lines(DROPPED) {
        files::remove(&root.join(path))?;
    }
    for name in IPTABLES {
        files::link(&root.join("usr/sbin").join(name), "xtables-nft-multi")?;
    }
    Ok(())
}
