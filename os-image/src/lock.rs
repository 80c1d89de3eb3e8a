//! `packages.lock`: the packages of an image, with versions and hashes.
//!
//! Every build writes the lock of its own packages beside the image. The tracked one of each board,
//! in this crate's directory, changes only with `os-image lock`.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};

use base::board::Board;
use update::wire::age;

use crate::SOURCES;
use crate::files::{self, FileError};

/// Version and hash of a package.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Locked {
    pub version: String,
    /// SHA-256 of the package file, or `-` if the archive no longer lists this version.
    pub sha256: String,
}

/// All packages of an image.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lock {
    packages: BTreeMap<String, Locked>,
    /// Day of the index with Debian's security updates; empty if it is unknown.
    pub date: String,
}

/// Beginning of the line with [`Lock::date`].
const DATE: &str = "# index of ";

/// Error of a lock file.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error("cannot read the list of packages")]
    File(#[from] FileError),
    /// A line does not have three words.
    #[error("`{0}` is not a name, a version and a hash")]
    Line(String),
    #[error("the archive has no dated index of security updates")]
    Date,
}

impl Lock {
    /// Parses a lock file.
    pub fn parse(text: &str) -> Result<Self, LockError> {
        let mut packages = BTreeMap::new();
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let words: Vec<&str> = line.split_ascii_whitespace().collect();
            let [name, version, sha256] = words[..] else {
                return Err(LockError::Line(line.to_owned()));
            };
            let locked = Locked { version: version.to_owned(), sha256: sha256.to_owned() };
            packages.insert(name.to_owned(), locked);
        }
        let date = text.lines().find_map(|line| line.strip_prefix(DATE)).unwrap_or_default();
        Ok(Self { packages, date: date.trim().to_owned() })
    }

    /// Adds packages.
    pub fn extend(&mut self, packages: Vec<(String, Locked)>) {
        self.packages.extend(packages);
    }

    /// Returns the version of each package.
    pub fn versions(&self) -> BTreeMap<String, String> {
        self.packages.iter().map(|(name, locked)| (name.clone(), locked.version.clone())).collect()
    }

    /// Describes the differences to an older lock, with one line per package.
    pub fn changes_since(&self, old: &Self) -> Vec<String> {
        let version = |lock: &Self, name: &str| {
            lock.packages.get(name).map_or("none", |locked| locked.version.as_str()).to_owned()
        };
        let names = self
            .packages
            .keys()
            .chain(old.packages.keys().filter(|name| !self.packages.contains_key(*name)));
        let changed = names.filter(|name| self.packages.get(*name) != old.packages.get(*name));
        changed
            .map(|name| format!("{name}: {} → {}", version(old, name), version(self, name)))
            .collect()
    }
}

impl fmt::Display for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "# name version SHA-256; written by os-image")?;
        if !self.date.is_empty() {
            writeln!(f, "{DATE}{}", self.date)?;
        }
        self.packages.iter().try_for_each(|(name, locked)| {
            writeln!(f, "{name} {} {}", locked.version, locked.sha256)
        })
    }
}

/// Name of the lock file.
pub const NAME: &str = "packages.lock";

/// Returns the path of the tracked lock.
pub fn tracked_path(board: Board) -> PathBuf {
    Path::new(SOURCES).join(board.file(NAME))
}

/// Reads the tracked lock.
pub fn tracked(board: Board) -> Result<Lock, LockError> {
    Lock::parse(&files::read_text(&tracked_path(board))?)
}

/// Reads the unpacked packages from dpkg's status file, and their hashes from apt's indexes.
pub fn read(status: &Path, indexes: &Path) -> Result<Lock, LockError> {
    let mut packages = BTreeMap::new();
    for_each_package(status, &mut |package| {
        let version = package.version.clone();
        packages.insert(package.name.clone(), Locked { version, sha256: "-".to_owned() });
    })?;
    for name in files::names(indexes)?.iter().filter(|name| name.ends_with("_Packages")) {
        for_each_package(&indexes.join(name), &mut |package| {
            if let Some(locked) = packages.get_mut(&package.name)
                && locked.version == package.version
                && !package.sha256.is_empty()
            {
                locked.sha256.clone_from(&package.sha256);
            }
        })?;
    }
    Ok(Lock { packages, date: index_date(indexes)? })
}

/// Returns the day of the index of security updates. The main index changes only with a point release.
fn index_date(indexes: &Path) -> Result<String, LockError> {
    let names = files::names(indexes)?;
    let name = names.iter().find(|name| name.ends_with("-security_InRelease"));
    let text = files::read_text(&indexes.join(name.ok_or(LockError::Date)?))?;
    let time = text.lines().find_map(|line| age::parse_header(line.strip_prefix("Date:")?));
    time.map(age::date_of).ok_or(LockError::Date)
}

#[derive(Debug, Default)]
struct Package {
    name: String,
    version: String,
    sha256: String,
}

/// Calls `each` for every paragraph of a package list in the format of dpkg and apt.
fn for_each_package(path: &Path, each: &mut dyn FnMut(&Package)) -> Result<(), FileError> {
    let file = File::open(path).map_err(files::failed("read", path))?;
    let mut package = Package::default();
    for line in BufReader::new(file).lines() {
        let line = line.map_err(files::failed("read", path))?;
        match line.split_once(": ") {
            Some(("Package", name)) => name.clone_into(&mut package.name),
            Some(("Version", version)) => version.clone_into(&mut package.version),
            Some(("SHA256", sha256)) => sha256.clone_into(&mut package.sha256),
            _ if line.is_empty() => {
                each(&std::mem::take(&mut package));
            }
            _ => {}
        }
    }
    if !package.name.is_empty() {
        each(&package);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn versions_come_from_dpkg_and_hashes_from_the_archive() {
        let folder = tempfile::tempdir().unwrap();
        let status = folder.path().join("status");
        let indexes = folder.path().join("indexes");
        files::write(&status, "Package: a\nVersion: 1\n\nPackage: b\nVersion: 2\n").unwrap();
        let archive =
            "Package: a\nVersion: 0\nSHA256: old\n\nPackage: a\nVersion: 1\nSHA256: new\n\n";
        files::write(&indexes.join("x_Packages"), archive).unwrap();
        files::write(&indexes.join("x_InRelease"), "Date: Sat, 21 Nov 2026 09:15:44 UTC\n")
            .unwrap();
        assert_matches!(read(&status, &indexes), Err(LockError::Date));
        let release = "Date: Sat, 02 Jan 2027 22:59:44 UTC\nSHA256: no\n";
        files::write(&indexes.join("x-security_InRelease"), release).unwrap();
        let lock = read(&status, &indexes).unwrap();
        assert_eq!(
            lock.to_string().lines().skip(1).collect::<Vec<_>>(),
            ["# index of 2027-01-02", "a 1 new", "b 2 -"]
        );
        assert_eq!(Lock::parse(&lock.to_string()).unwrap(), lock);
    }

    #[test]
    fn changed_package_is_reported_with_both_versions() {
        let old = Lock::parse("a 1 x\nb 1 x\nc 1 x\n").unwrap();
        let new = Lock::parse("a 1 x\nb 2 y\nd 1 x\n").unwrap();
        assert_eq!(new.changes_since(&old), ["b: 1 → 2", "d: none → 1", "c: 1 → none"]);
        assert_matches!(Lock::parse("a 1\n"), Err(LockError::Line(_)));
    }
}
