//! Place from which a feed is served. It has the only copy of the earlier releases.

use std::fs;
use std::path::{Path, PathBuf};

use super::is_changing;
use crate::formats::failed;
use crate::packages::Need;
use crate::run::{Failure, Invocation, say};

/// Tag of the release page with the feed.
const TAG: &str = "stable";
/// Exit code of rclone for a directory that does not exist.
const NO_DIRECTORY: i32 = 3;
/// Settings without which rclone tries to create the bucket before an upload. A key for one bucket may not do that.
/// They are variables, since an older rclone refuses a flag that it does not know.
const BUCKET_EXISTS: [&str; 3] = [
    "RCLONE_S3_NO_CHECK_BUCKET",
    "RCLONE_GCS_NO_CHECK_BUCKET",
    "RCLONE_AZUREBLOB_NO_CHECK_CONTAINER",
];
/// Header for the files that change. Without it, a bucket or its CDN may serve the old ones for hours.
const NO_CACHE: &str = "--header-upload=Cache-Control: no-cache";
/// File that is uploaded and removed to try the place.
const PROBE: &str = "upload-test";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Place {
    Directory(PathBuf),
    /// `REMOTE:PATH` of rclone: a bucket, or a directory of another computer.
    Remote(String),
    /// Release page of the repository `OWNER/NAME`.
    GitHub(String),
}

impl Place {
    pub(super) fn parse(text: &str) -> Result<Self, Failure> {
        if let Some(repository) = text.strip_prefix("github:") {
            return Ok(Self::GitHub(repository.to_owned()));
        }
        if text.contains("://") {
            return Err(Failure::Usage(format!(
                "`--to` takes a directory, or `REMOTE:PATH` of rclone, not the URL `{text}`"
            )));
        }
        if text.split('/').next().is_some_and(|first| first.contains(':')) {
            return Ok(Self::Remote(text.trim_end_matches('/').to_owned()));
        }
        std::path::absolute(text).map(Self::Directory).map_err(failed(text.as_ref()))
    }

    pub(super) fn needs(&self) -> &'static [Need] {
        match self {
            Self::Directory(_) => &[],
            Self::Remote(_) => &[Need::Rclone],
            Self::GitHub(_) => &[Need::GitHub],
        }
    }

    fn page(repository: &str, verb: &str) -> Invocation {
        Invocation::line(&format!("gh release {verb} {TAG} --repo")).args([repository])
    }

    fn remote_file(remote: &str, name: &str) -> String {
        if remote.ends_with(':') { format!("{remote}{name}") } else { format!("{remote}/{name}") }
    }

    /// Returns the names of its files, or `None` if it does not exist yet. Any other failure is an error.
    pub(super) fn list(&self) -> Result<Option<Vec<String>>, Failure> {
        let lines = |text: String| Some(text.lines().map(str::to_owned).collect());
        match self {
            Self::Directory(path) => match fs::read_dir(path) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
                files => {
                    let names = files.map_err(failed(path))?.flatten().map(|file| file.file_name());
                    Ok(Some(names.map(|name| name.to_string_lossy().into_owned()).collect()))
                }
            },
            Self::Remote(remote) => {
                let list = || Invocation::line("rclone lsf --files-only").args([remote]);
                if list().capture(|_| ())?.status.code() == Some(NO_DIRECTORY) {
                    return Ok(None);
                }
                list().text().map(lines)
            }
            Self::GitHub(repository) => {
                let names = ["--json", "assets", "--jq", ".assets[].name"];
                match Self::page(repository, "view").args(names).text() {
                    Err(Failure::First(why)) if why.ends_with("release not found") => Ok(None),
                    names => names.map(lines),
                }
            }
        }
    }

    pub(super) fn create(&self) -> Result<(), Failure> {
        match self {
            Self::Directory(path) => Invocation::line("install -d").args([path]).run(),
            Self::Remote(remote) => Invocation::line("rclone mkdir").args([remote]).run(),
            Self::GitHub(repository) => {
                let notes =
                    "Feed of updates. `stable.json` names the latest version and its files.";
                Self::page(repository, "create").args(["--title", TAG, "--notes", notes]).run()
            }
        }
    }

    /// Copies a file into a directory.
    pub(super) fn get(&self, name: &str, folder: &Path) -> Result<(), Failure> {
        let path = folder.join(name);
        fs::remove_file(&path).ok();
        match self {
            Self::Directory(own) => Invocation::line("cp").args([own.join(name), path]).run(),
            Self::Remote(remote) => Invocation::line("rclone copyto")
                .args([Self::remote_file(remote, name).as_ref(), path.as_path()])
                .run(),
            Self::GitHub(repository) => Self::page(repository, "download")
                .args(["--pattern", name, "--dir"])
                .args([folder])
                .run(),
        }
    }

    /// Adds a file of a directory, or replaces it.
    pub(super) fn put(&self, name: &str, folder: &Path) -> Result<(), Failure> {
        let path = folder.join(name);
        match self {
            Self::Directory(own) => {
                let copy = r#"install -m 644 "$0" "$1/.$2.new"; sync "$1/.$2.new"; mv "$1/.$2.new" "$1/$2"; sync "$1""#;
                Invocation::line("sh -euc").args([copy.as_ref(), &*path, own, name.as_ref()]).run()
            }
            // A renewed feed has the size of the old one.
            Self::Remote(remote) => BUCKET_EXISTS
                .into_iter()
                .fold(Invocation::line("rclone copyto --ignore-times"), |rclone, name| {
                    rclone.env(name, "true")
                })
                .args(is_changing(name).then_some(NO_CACHE))
                .args([path.as_path(), Self::remote_file(remote, name).as_ref()])
                .run(),
            Self::GitHub(repository) => {
                Self::page(repository, "upload").args(["--clobber".as_ref(), path.as_path()]).run()
            }
        }
    }

    /// Uploads a small file by way of a directory, and removes it.
    pub(super) fn try_upload(&self, folder: &Path) -> Result<(), Failure> {
        let path = folder.join(PROBE);
        fs::write(&path, "This file can be removed.\n").map_err(failed(&path))?;
        self.put(PROBE, folder).map_err(|_| {
            let hint = "hint: give the user or the key the right to write there";
            Failure::First(format!("the place of the feed takes no upload\n{hint}"))
        })?;

        // Old files that stay must not hold a fix back.
        if let Err(why) = self.remove(PROBE) {
            say(&format!("warning: old versions cannot be removed from the place: {why}"));
        }
        Ok(())
    }

    pub(super) fn remove(&self, name: &str) -> Result<(), Failure> {
        match self {
            Self::Directory(own) => Invocation::line("rm").args([own.join(name)]).run(),
            Self::Remote(remote) => {
                Invocation::line("rclone deletefile").args([Self::remote_file(remote, name)]).run()
            }
            Self::GitHub(repository) => {
                Self::page(repository, "delete-asset").args([name, "--yes"]).run()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn place_is_told_by_its_spelling() {
        assert_eq!(Place::parse("github:a/b").unwrap(), Place::GitHub("a/b".into()));
        assert_eq!(Place::parse("s3:a/b/").unwrap(), Place::Remote("s3:a/b".into()));
        assert_eq!(Place::parse("/srv/a:b").unwrap(), Place::Directory("/srv/a:b".into()));
        assert_matches!(Place::parse("s3://a/b"), Err(Failure::Usage(_)));
    }
}
