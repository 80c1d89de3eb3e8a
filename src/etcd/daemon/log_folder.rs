//! Keeps the log of a member on a disk of its own, for `--wal-dir`.
//!
//! `DATA_DIR/member/wal` becomes a symbolic link to that directory. So everything that reads the data
//! directory finds the log, also without the flag.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use base::disk::{Disk as _, Files};
use base::exit::Hint;

/// File that is in the directory from the beginning. An empty directory is then a disk that is not mounted,
/// and never a new log.
const MARK: &str = "in-use";

/// The log is not where the settings say.
#[derive(Debug, thiserror::Error)]
pub enum LogFolderError {
    #[error("cannot keep the log in `{}`", folder.display())]
    Disk {
        /// Directory of the log.
        folder: PathBuf,
        source: io::Error,
    },
    /// The directory that the link names is missing or empty.
    #[error("the log of this member is missing in `{}`", folder.display())]
    Missing {
        /// Directory of the log.
        folder: PathBuf,
    },
    #[error("`{}` is not empty, but the data directory has no log there", folder.display())]
    NotEmpty {
        /// Directory of the flag.
        folder: PathBuf,
    },
    #[error("the log of this member is in `{}`, not in `{}`", link.display(), folder.display())]
    Elsewhere {
        /// Place of the log in the data directory.
        link: PathBuf,
        /// Directory of the flag.
        folder: PathBuf,
    },
}

impl Hint for LogFolderError {
    fn hint(&self) -> Option<String> {
        Some(match self {
            Self::Disk { .. } => return None,
            Self::Missing { .. } => {
                "mount its disk; if that is lost, replace the member".to_owned()
            }
            Self::NotEmpty { .. } => {
                "a log belongs to its data directory: remove both or neither".to_owned()
            }
            Self::Elsewhere { link, folder } => {
                let (link, folder) = (link.display(), folder.display());
                format!(
                    "move it: `mkdir -p {folder} && cp -a {link}/. {folder} && sync && rm -r \
                     {link} && ln -s {folder} {link}`"
                )
            }
        })
    }
}

/// Checks the place of the log of `member`, the directory in its data directory. Links a new log to
/// `wanted`.
pub fn place(member: &Path, wanted: Option<&Path>) -> Result<(), LogFolderError> {
    let link = member.join("wal");
    let failed = |folder: &Path| {
        let folder = folder.to_owned();
        move |source| LogFolderError::Disk { folder, source }
    };
    if let Ok(folder) = fs::read_link(&link)
        && is_empty(&link).map_err(failed(&folder))?
    {
        return Err(LogFolderError::Missing { folder });
    }
    let Some(wanted) = wanted else { return Ok(()) };
    let folder = std::path::absolute(wanted).map_err(failed(wanted))?;
    if std::path::absolute(&link).is_ok_and(|link| link == folder) {
        return Ok(());
    }
    match fs::canonicalize(&link) {
        Ok(place) if fs::canonicalize(&folder).is_ok_and(|folder| folder == place) => Ok(()),
        Ok(_) => Err(LogFolderError::Elsewhere { link, folder }),
        Err(_) => {
            check_unused(&folder)?;
            begin(member, &link, &folder).map_err(failed(&folder))
        }
    }
}

/// Checks that a directory has no log.
pub fn check_unused(folder: &Path) -> Result<(), LogFolderError> {
    match has_only(folder, &[MARK, "lost+found"]) {
        Ok(true) => Ok(()),
        Ok(false) => Err(LogFolderError::NotEmpty { folder: folder.to_owned() }),
        Err(source) => Err(LogFolderError::Disk { folder: folder.to_owned(), source }),
    }
}

fn is_empty(folder: &Path) -> io::Result<bool> {
    has_only(folder, &["lost+found"])
}

/// Returns `true` if a directory is missing, or has no other names than these.
fn has_only(folder: &Path, names: &[&str]) -> io::Result<bool> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    Ok(entries.iter().all(|entry| names.iter().any(|name| entry.file_name() == *name)))
}

fn begin(member: &Path, link: &Path, folder: &Path) -> io::Result<()> {
    Files.create_folder(folder)?;
    File::create(folder.join(MARK))?;
    Files.sync_folder(folder)?;
    std::os::unix::fs::symlink(folder, link)?;
    Files.sync_folder(member)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    /// Returns a directory with an empty member, and a place for its log.
    fn folders() -> (tempfile::TempDir, PathBuf, PathBuf) {
        let root = tempfile::tempdir().unwrap();
        let (member, fast) = (root.path().join("member"), root.path().join("fast"));
        fs::create_dir(&member).unwrap();
        (root, member, fast)
    }

    #[test]
    fn log_is_found_again_with_and_without_the_flag() {
        let (_root, member, fast) = folders();
        place(&member, Some(&fast)).unwrap();
        fs::write(member.join("wal/1.wal"), "").unwrap();
        assert!(fast.join("1.wal").exists());
        place(&member, Some(&fast)).unwrap();
        place(&member, None).unwrap();
        let other = place(&member, Some(&fast.with_file_name("other")));
        assert_matches!(other, Err(LogFolderError::Elsewhere { .. }));
    }

    #[test]
    fn missing_disk_is_no_new_log() {
        let (_root, member, fast) = folders();
        place(&member, Some(&fast)).unwrap();
        fs::remove_file(fast.join(MARK)).unwrap();
        for wanted in [Some(fast.as_path()), None] {
            assert_matches!(place(&member, wanted), Err(LogFolderError::Missing { .. }));
        }
    }

    #[test]
    fn new_member_takes_over_no_log() {
        let (_root, member, fast) = folders();
        fs::create_dir_all(fast.join("lost+found")).unwrap();
        fs::write(fast.join("1.wal"), "").unwrap();
        assert_matches!(place(&member, Some(&fast)), Err(LogFolderError::NotEmpty { .. }));
        fs::remove_file(fast.join("1.wal")).unwrap();
        place(&member, Some(&fast)).unwrap();
    }
}
