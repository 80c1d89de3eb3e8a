//! Replaces the file of a resource, and records that its service has not been reloaded yet.
//!
//! ```text
//!   .NAME123456789     the staged file, until it has passed its check
//!   .NAME.reload-due   exists from before the replacement until a reload has succeeded
//! ```
//! All calls block.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use similar::TextDiff;

use crate::resource::MODE_BITS;
use crate::template::OUTPUT_BYTES_MAX;
use base::file_error::{FileError, failed};
use base::random::Random;

/// Time after which a diff is no longer the shortest one.
const DIFF_TIMEOUT: Duration = Duration::from_secs(2);

/// Content and attributes of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileState {
    pub(crate) content: Vec<u8>,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

impl FileState {
    /// Reads a file; `None` if there is none.
    pub(crate) fn read(path: &Path) -> Result<Option<Self>, FileError> {
        let read = || {
            let metadata = match fs::metadata(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                Ok(metadata) if !metadata.is_file() => {
                    return Err(io::Error::other("it is not a regular file"));
                }
                found => found?,
            };
            let mut content = Vec::new();
            // A longer file differs from every output.
            File::open(path)?.take(OUTPUT_BYTES_MAX as u64 + 1).read_to_end(&mut content)?;
            Ok(Some(Self {
                content,
                mode: metadata.mode() & MODE_BITS,
                uid: metadata.uid(),
                gid: metadata.gid(),
            }))
        };
        read().map_err(failed("replace", path))
    }

    /// Describes the change from `old` to this state, as a unified diff.
    pub(crate) fn diff(&self, old: Option<&Self>, path: &Path) -> String {
        let attributes =
            |state: &Self| format!("mode {:04o}, owner {}:{}", state.mode, state.uid, state.gid);
        let was = old.map_or_else(|| "missing".to_owned(), attributes);
        let path = path.display();
        let header = format!("--- {path}\t{was}\n+++ {path}\t{}\n", attributes(self));
        let before = old.map_or(&[][..], |old| &old.content);
        match (str::from_utf8(before), str::from_utf8(&self.content)) {
            _ if before == self.content => header,
            (Ok(before), Ok(after)) => {
                let diff = TextDiff::configure().timeout(DIFF_TIMEOUT).diff_lines(before, after);
                format!("{header}{}", diff.unified_diff())
            }
            _ => format!("{header}Binary files differ\n"),
        }
    }

    fn write_content(&self, mut file: &File) -> io::Result<()> {
        file.write_all(&self.content)?;
        file.set_len(self.content.len() as u64)
    }

    /// Changes only what differs, so that a writable file of another user needs no further right.
    fn write_attributes(&self, file: &File) -> io::Result<()> {
        let old = file.metadata()?;
        if (old.uid(), old.gid()) != (self.uid, self.gid) {
            fchown(file, Some(self.uid), Some(self.gid))?;
        }
        // After the owner, because `chown` clears set-user-id bits.
        if file.metadata()?.mode() & MODE_BITS != self.mode {
            file.set_permissions(Permissions::from_mode(self.mode))?;
        }
        Ok(())
    }
}

/// Returns `true` for a file that is mounted, as into a container. It can only be overwritten.
pub(crate) fn is_mounted(path: &Path) -> bool {
    let status = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty());
    status.is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// New file beside its destination. It is removed when it is dropped.
#[derive(Debug)]
pub(crate) struct Staged {
    /// Empty if the file is kept.
    path: PathBuf,
    dest: PathBuf,
    state: FileState,
}

impl Staged {
    pub(crate) fn write(dest: &Path, state: FileState) -> Result<Self, FileError> {
        let path = beside(dest, &format!("{:09}", Random::from_system().below(1_000_000_000)));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        let file = file.map_err(failed("create a file beside", dest))?;
        let staged = Self { path, dest: dest.to_owned(), state };
        let written = staged.state.write_content(&file).and_then(|()| {
            // The copy of a mounted file serves only the check.
            let has_attributes = staged.state.write_attributes(&file);
            has_attributes.or_else(|error| if is_mounted(dest) { Ok(()) } else { Err(error) })?;
            file.sync_all()
        });
        written.map_err(failed("write the content, owner and mode of", dest))?;
        Ok(staged)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Leaves the file where it is, and returns its path.
    pub(crate) fn keep(mut self) -> PathBuf {
        std::mem::take(&mut self.path)
    }

    /// Replaces the destination, after which a reload is due. If that fails, only an earlier reload stays due.
    pub(crate) fn install_for_reload(self) -> Result<(), FileError> {
        let (dest, was_due) = (self.dest.clone(), is_reload_due(&self.dest));
        let wanted = self.state.clone();
        mark_reload_due(&dest)?;
        self.install().inspect_err(|_| {
            // A failed sync comes after the replacement.
            if !was_due && FileState::read(&dest).ok().flatten() != Some(wanted) {
                mark_reloaded(&dest).ok();
            }
        })
    }

    /// Replaces the destination.
    pub(crate) fn install(self) -> Result<(), FileError> {
        let installed = match fs::rename(&self.path, &self.dest) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                File::options().write(true).open(&self.dest).and_then(|file| {
                    self.state.write_attributes(&file)?;
                    self.state.write_content(&file)?;
                    file.sync_all()
                })
            }
            renamed => renamed.and_then(|()| File::open(self.dest.with_file_name("."))?.sync_all()),
        };
        installed.map_err(failed("replace", &self.dest))
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        // It is gone already if it was installed.
        fs::remove_file(&self.path).ok();
    }
}

/// Returns `true` if the file was replaced and no reload has succeeded since.
pub(crate) fn is_reload_due(dest: &Path) -> bool {
    reload_mark(dest).symlink_metadata().is_ok()
}

fn mark_reload_due(dest: &Path) -> Result<(), FileError> {
    let mark = reload_mark(dest);
    match File::create_new(&mark) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => {
            Err(failed("create", &mark)(error))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

pub(crate) fn mark_reloaded(dest: &Path) -> Result<(), FileError> {
    let mark = reload_mark(dest);
    match fs::remove_file(&mark) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed("remove", &mark)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn reload_mark(dest: &Path) -> PathBuf {
    beside(dest, ".reload-due")
}

/// Returns a hidden name, which patterns such as `conf.d/*` do not match.
fn beside(dest: &Path, suffix: &str) -> PathBuf {
    let name =
        OsString::from_iter([".".as_ref(), dest.file_name().unwrap_or_default(), suffix.as_ref()]);
    dest.with_file_name(name)
}
