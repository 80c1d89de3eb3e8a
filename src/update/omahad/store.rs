//! Directory with the published versions.
//!
//! ```text
//! offer                               version that machines receive
//! packages/corebox-VERSION.update     payload
//! packages/corebox-VERSION.json       its size and digests
//! packages/docker-VERSION.raw         system extension, with its signature in a file that ends in `.sig`
//! ```
//! The files for arm64 are `corebox-arm64-VERSION.…`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha1::Digest as _;

use crate::wire::omaha::digest::{Digest, Sha1, Sha256};
use base::board::Board;
use base::durable_file::{self, Attributes, PendingFile, WriteError};
use base::exit::Hint;
use hex::FromHex;

/// Longest description of a package, in bytes. It has about 200.
const ABOUT_BYTES_MAX: u64 = 4096;

/// System extensions that a build may have beside its image. Machines without Docker in `/usr` ask for this one.
pub(super) const EXTENSIONS: &[&str] = &["docker"];

/// Published version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Package {
    pub version: String,
    #[serde(default, skip_serializing_if = "Board::is_default")]
    pub board: Board,
    /// Size of the payload in bytes.
    pub size_bytes: u64,
    /// SHA-1 of the payload, in hexadecimal digits.
    sha1: String,
    /// SHA-256 of the payload, in hexadecimal digits.
    sha256: String,
    /// Time of publication, in seconds since 1970.
    pub published: u64,
}

impl Package {
    /// Returns the file name of the payload.
    pub fn file_name(&self) -> String {
        format!("{}.update", stem(&self.version, self.board))
    }

    /// Returns the SHA-1 of the payload.
    pub fn sha1(&self) -> Option<Sha1> {
        FromHex::from_hex(&self.sha1).ok().map(Digest)
    }

    /// Returns the SHA-256 of the payload.
    pub fn sha256(&self) -> Option<Sha256> {
        FromHex::from_hex(&self.sha256).ok().map(Digest)
    }
}

/// Returns the start of the names of a version's files.
pub(super) fn stem(version: &str, board: Board) -> String {
    format!("{}-{version}", board.file("corebox"))
}

/// Error of the directory.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    /// A file cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("cannot remove `{}`", path.display())]
    Remove { path: PathBuf, source: io::Error },
    #[error("version {0} is not published")]
    Unknown(String),
}

impl Hint for StoreError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Unknown(_) => Some("`omahad list` shows the published versions".to_owned()),
            Self::Read { .. } | Self::Write(_) | Self::Remove { .. } => None,
        }
    }
}

/// Directory with the published versions.
#[derive(Debug, Clone)]
pub struct Store(PathBuf);

impl Store {
    /// Uses a directory, which may be missing.
    pub fn new(folder: impl Into<PathBuf>) -> Self {
        Self(folder.into())
    }

    /// Returns the directory.
    pub fn folder(&self) -> &Path {
        &self.0
    }

    /// Returns the directory of the payloads.
    pub fn packages_folder(&self) -> PathBuf {
        self.0.join("packages")
    }

    /// Returns the published versions of all boards, the latest first.
    pub fn packages(&self) -> Result<Vec<Package>, StoreError> {
        let folder = self.packages_folder();
        let read = |source| StoreError::Read { path: folder.clone(), source };
        let entries = match fs::read_dir(&folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(read)?,
        };
        let mut packages = Vec::new();
        for entry in entries {
            let path = entry.map_err(read)?.path();
            if path.extension().is_some_and(|end| end == "json") {
                packages.push(Self::read_package(&path)?);
            }
        }
        packages.sort_by_key(|package| std::cmp::Reverse(package.published));
        Ok(packages)
    }

    fn read_package(path: &Path) -> Result<Package, StoreError> {
        let failed = |source| StoreError::Read { path: path.to_owned(), source };
        if fs::metadata(path).map_err(failed)?.len() > ABOUT_BYTES_MAX {
            return Err(failed(io::ErrorKind::FileTooLarge.into()));
        }
        let text = fs::read(path).map_err(failed)?;
        serde_json::from_slice(&text).map_err(|error| failed(error.into()))
    }

    /// Returns the one of the published versions that machines receive. `None` if nothing is offered.
    pub fn offered<'a>(&self, packages: &'a [Package]) -> Result<Option<&'a Package>, StoreError> {
        let path = self.0.join("offer");
        let version = match fs::read_to_string(&path) {
            Ok(version) => version.trim().to_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(StoreError::Read { path, source }),
        };
        Ok(packages.iter().find(|package| package.version == version))
    }

    /// Offers a published version to all machines.
    pub fn offer(&self, version: &str) -> Result<(), StoreError> {
        if !self.packages()?.iter().any(|package| package.version == version) {
            return Err(StoreError::Unknown(version.to_owned()));
        }
        let line = format!("{version}\n");
        Ok(durable_file::replace(&self.0.join("offer"), line.as_bytes(), Attributes::default())?)
    }

    /// Removes the versions before the latest `keep`, except the offered one and those in use. Returns them.
    pub fn remove_old(
        &self,
        keep: usize,
        in_use: &BTreeSet<&str>,
    ) -> Result<Vec<String>, StoreError> {
        let packages = self.packages()?;
        let offered = self.offered(&packages)?.map(|package| &*package.version);
        let mut old = versions(&packages);
        old.drain(..keep.min(old.len()));
        old.retain(|version| Some(*version) != offered && !in_use.contains(version));

        for package in packages.iter().filter(|package| old.contains(&&*package.version)) {
            self.remove(package)?;
        }
        Ok(old.into_iter().map(str::to_owned).collect())
    }

    /// Removes the description first, so that no server offers a version without its payload.
    fn remove(&self, package: &Package) -> Result<(), StoreError> {
        let version = &package.version;
        let extensions = EXTENSIONS
            .iter()
            .flat_map(|name| ["raw", "raw.sig"].map(|ending| format!("{name}-{version}.{ending}")));
        [format!("{}.json", stem(version, package.board)), package.file_name()]
            .into_iter()
            .chain(extensions)
            .try_for_each(|name| {
                let path = self.packages_folder().join(name);
                match fs::remove_file(&path) {
                    Err(source) if source.kind() != io::ErrorKind::NotFound => {
                        Err(StoreError::Remove { path, source })
                    }
                    Ok(()) | Err(_) => Ok(()),
                }
            })
    }

    /// Adds a file with the text of its signature, which machines verify.
    pub fn add_signed(&self, name: &str, data: &[u8], signature: &str) -> Result<(), StoreError> {
        let path = self.packages_folder().join(name);
        let attributes = Attributes::default();
        durable_file::replace(&path, data, attributes)?;
        Ok(durable_file::replace(
            &path.with_extension("raw.sig"),
            signature.as_bytes(),
            attributes,
        )?)
    }

    /// Adds a version, whose payload `write` writes. A version that exists is replaced.
    pub fn add(
        &self,
        (version, board): (&str, Board),
        published: u64,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<Package, StoreError> {
        let folder = self.packages_folder();
        let new = folder.join(format!(".{}.new", stem(version, board)));
        let failed = |source| StoreError::Write(WriteError { path: new.clone(), source });
        fs::create_dir_all(&folder).map_err(failed)?;
        let mut payload = Hashed::new(PendingFile::create(&new).map_err(failed)?);
        write(&mut payload).map_err(failed)?;
        let package = Package {
            version: version.to_owned(),
            board,
            size_bytes: payload.size_bytes,
            sha1: hex::encode(payload.sha1.finalize()),
            sha256: hex::encode(payload.sha256.finalize()),
            published,
        };
        payload.pending.commit(&folder.join(package.file_name())).map_err(failed)?;
        let about = serde_json::to_vec_pretty(&package).map_err(|error| failed(error.into()))?;
        let path = folder.join(format!("{}.json", stem(version, board)));
        durable_file::replace(&path, &about, Attributes::default())?;
        Ok(package)
    }
}

/// Returns the version of each of some packages once, in their order.
pub fn versions(packages: &[Package]) -> Vec<&str> {
    let mut seen = BTreeSet::new();
    packages.iter().map(|package| &*package.version).filter(|it| seen.insert(*it)).collect()
}

/// File whose digests are computed while it is written.
struct Hashed {
    pending: PendingFile,
    size_bytes: u64,
    sha1: sha1::Sha1,
    sha256: base::sha256::Sha256,
}

impl Hashed {
    fn new(pending: PendingFile) -> Self {
        Self {
            pending,
            size_bytes: 0,
            sha1: sha1::Sha1::new(),
            sha256: base::sha256::Sha256::default(),
        }
    }
}

impl Write for Hashed {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let written = self.pending.file().write(data)?;
        self.size_bytes += written as u64;
        self.sha1.update(&data[..written]);
        self.sha256.update(&data[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.pending.file().flush()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn offered_version_must_be_published() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::new(folder.path().join("data"));
        assert_eq!(store.offered(&store.packages().unwrap()).unwrap(), None);
        assert_matches!(store.offer("1.0.0"), Err(StoreError::Unknown(_)));
        for (published, version) in (1..).zip(["1.0.0", "2.0.0", "1.0.0"]) {
            store.add((version, Board::Amd64), published, |out| out.write_all(b"payload")).unwrap();
        }
        store.offer("2.0.0").unwrap();
        let packages = store.packages().unwrap();
        let offered = store.offered(&packages).unwrap().unwrap();
        assert_eq!((offered.version.as_str(), offered.size_bytes), ("2.0.0", 7));
        assert_eq!(
            offered.sha256,
            "239f59ed55e737c77147cf55ad0c1b030b6d7ee748a7426952f9b852d5a935e5"
        );
        let versions: Vec<_> =
            store.packages().unwrap().into_iter().map(|package| package.version).collect();
        assert_eq!(versions, ["1.0.0", "2.0.0"]);
    }

    #[test]
    fn old_versions_go_unless_they_are_offered_or_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::new(folder.path());
        for (major, board) in (1..=5).flat_map(|major| Board::ALL.map(|board| (major, board))) {
            store
                .add((&format!("{major}.0.0"), board), major, |out| out.write_all(b"payload"))
                .unwrap();
        }
        store.add_signed("docker-1.0.0.raw", b"extension", "signature").unwrap();
        store.offer("2.0.0").unwrap();
        assert_eq!(store.remove_old(1, &["3.0.0"].into()).unwrap(), ["4.0.0", "1.0.0"]);
        assert_eq!(fs::read_dir(store.packages_folder()).unwrap().count(), 3 * 2 * 2);
    }

    #[test]
    fn failed_publication_leaves_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let store = Store::new(folder.path());
        let failed =
            store.add(("1.0.0", Board::Amd64), 1, |_| Err(io::Error::other("no"))).unwrap_err();
        assert_matches!(failed, StoreError::Write(_));
        assert_eq!(fs::read_dir(store.packages_folder()).unwrap().count(), 0);
    }
}
