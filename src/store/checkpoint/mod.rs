//! Checkpoints: the whole replicated state on disk, so that older log entries can be removed.
//!
//! ```text
//! checkpoint/<index>.ckpt    manifest: all state but the versions of the v3 keys, and the list of parts
//! checkpoint/<number>.part   versions of the v3 keys, mapped as long as something refers to them
//!
//! Checkpoint ── CheckpointWriter ─▶ new parts, then the manifest; then unlisted files are removed
//!     ▲                                                                      │
//!     └──────────────────────── open ◀── StoredCheckpoint ◀──────────────────┘
//! ```
//! A file is written under a temporary name, synced and renamed, and its directory is synced before
//! anything relies on it. So there is always a manifest whose parts are complete. The calls block.
//!
//! `etcd::consensus` makes a checkpoint after 16 MiB of log, or after 2 MiB if the log is idle. Versions
//! that no checkpoint has take memory: a million puts leave 16 MiB of them. With a checkpoint after
//! 32 MiB, and parts of 256 MiB, it was 110 MiB.
//!
//! Files: `manifest` is the format, `writer` saves a checkpoint, `receiver` gets one from another
//! member, `stored` is the result of both, `importer` writes one from a snapshot. [`crate::mvcc::parts`] defines the format of
//! parts.
//!
//! **Not here:** the decision to make a checkpoint, and its transfer between members; see
//! `etcd::consensus`.

mod importer;
mod manifest;
mod receiver;
mod stored;
mod writer;

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

pub use crate::checkpoint::importer::CheckpointImporter;
pub use crate::checkpoint::manifest::{FORMAT, FORMAT_OLDEST, PartEntry};
pub use crate::checkpoint::receiver::CheckpointReceiver;
pub use crate::checkpoint::stored::StoredCheckpoint;
pub use crate::checkpoint::writer::{CheckpointWriter, SaveProgress};
use crate::machine::Machine;
use crate::mvcc::PartError;
use base::disk::Disk;
use base::exit::{HINT_OTHER_VERSION, HINT_REPLACE_MEMBER, Hint};

/// A checkpoint cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum CheckpointError {
    #[error("cannot {what} the checkpoint `{}`", path.display())]
    Disk {
        what: &'static str,
        /// File or directory.
        path: PathBuf,
        source: io::Error,
    },
    #[error(
        "the checkpoint `{}` is damaged",
        path.display()
    )]
    Corrupt {
        /// Manifest.
        path: PathBuf,
    },
    #[error("the parts that the checkpoint `{}` names cannot be read", path.display())]
    Parts {
        /// The manifest.
        path: PathBuf,
        source: PartError,
    },
    #[error(
        "`{}` has format version {found}, and this program reads {FORMAT_OLDEST} to {FORMAT}",
        path.display()
    )]
    Format {
        /// Manifest.
        path: PathBuf,
        /// Version of the format that it has.
        found: u32,
    },
}

impl Hint for CheckpointError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Disk { .. } => return None,
            Self::Parts { source, .. } => return source.hint(),
            Self::Corrupt { .. } => HINT_REPLACE_MEMBER,
            Self::Format { .. } => HINT_OTHER_VERSION,
        };
        Some(hint.to_owned())
    }
}

/// Replicated state at a position of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Position in the log, encoded by the layer above.
    pub position: Vec<u8>,
    /// Replicated state.
    pub machine: Machine,
}

/// Returns the path of the manifest of a checkpoint at a log index.
pub fn manifest_path(folder: &Path, index: u64) -> PathBuf {
    folder.join(format!("{index:016x}.ckpt"))
}

/// Reads the newest checkpoint, if there is one.
///
/// Syncs the directory first. The process that saved the checkpoint may have ended before it synced
/// the name, and the log may have been shortened since.
pub fn open(
    disk: &dyn Disk,
    folder: &Path,
) -> Result<Option<(Checkpoint, StoredCheckpoint)>, CheckpointError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source| CheckpointError::Disk { what: "read", path, source }
    };
    disk.create_folder(folder).map_err(failed(folder))?;
    disk.sync_folder(folder).map_err(failed(folder))?;
    let begun = files_with_extension(disk, folder, INCOMING).map_err(failed(folder))?;
    begun.iter().try_for_each(|part| disk.remove(part).map_err(failed(part)))?;
    let Some(path) = files_with_extension(disk, folder, MANIFEST).map_err(failed(folder))?.pop()
    else {
        return Ok(None);
    };
    StoredCheckpoint::open(disk, folder, &path).map(Some)
}

/// File extension of a manifest.
const MANIFEST: &str = "ckpt";
/// File extension of a part.
const PART: &str = "part";
/// File extension of a file that is being written.
const TEMPORARY: &str = "tmp";
/// File extension of a part that is being received.
const INCOMING: &str = "incoming";

fn part_path(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("{number:016x}.{PART}"))
}

fn incoming_path(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("{number:016x}.{INCOMING}"))
}

/// Returns a number that no part has, not even one that is being received.
fn free_number(disk: &dyn Disk, folder: &Path) -> io::Result<u64> {
    let of_file = |path: &PathBuf| u64::from_str_radix(path.file_stem()?.to_str()?, 16).ok();
    let mut files = files_with_extension(disk, folder, PART)?;
    files.extend(files_with_extension(disk, folder, INCOMING)?);
    Ok(files.iter().filter_map(of_file).max().unwrap_or(0) + 1)
}

/// Returns the files in the directory with a file extension, in order.
fn files_with_extension(
    disk: &dyn Disk,
    folder: &Path,
    extension: &str,
) -> io::Result<Vec<PathBuf>> {
    let names = disk.list(folder)?.into_iter();
    Ok(names.filter(|path| path.extension().is_some_and(|found| found == extension)).collect())
}

#[cfg(test)]
mod tests;
