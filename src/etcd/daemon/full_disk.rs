//! Lets a member wait for space on its disk, instead of ending again and again.
//!
//! The member stops as after any disk error, and closes its ports. So the others elect a leader, and its clients
//! turn to them. Its process ends when there is space. Only a new one is sure to have no task of the old member, and
//! not to repeat a flag that was meant for one start, such as `--force-new-cluster`.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use crate::daemon::run::{Notification, Notifier};
use crate::daemon::run_error::RunError;
use crate::daemon::spare_inodes::unnamed_file;
use base::exit::chain;
use base::tasks::blocking;
use store::wal::SEGMENT_BYTES;

/// Space that a member needs to continue: a segment of the log, and a checkpoint under load.
const NEEDED_BYTES: u64 = SEGMENT_BYTES + (16 << 20);
/// Files that it needs for them.
const NEEDED_INODES: usize = 8;
/// Interval of the checks for space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Errors of a full disk.
const FULL: [Errno; 2] = [Errno::NOSPC, Errno::DQUOT];

/// Returns at once, unless a full disk has caused `error`. Then it reports that, and waits for space.
pub async fn wait_for_space(error: &RunError, data_dir: &Path, notify: &Notifier) {
    // The error has passed through openraft as text.
    let why = chain(error);
    if !FULL.iter().any(|full| why.contains(&io::Error::from(*full).to_string())) {
        return;
    }
    let directories = [data_dir.to_owned(), data_dir.join("member/wal")];
    let Some(full) = first_full(&directories).await else { return };
    let status = format!(
        "the disk of {} is full: waiting for {} MiB and {NEEDED_INODES} inodes",
        full.display(),
        NEEDED_BYTES >> 20
    );
    tracing::error!("{status}");
    notify(Notification::Status(&status));
    // A boot must not wait for this.
    notify(Notification::Ready);
    while first_full(&directories).await.is_some() {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    tracing::info!(
        "the disk has space again: exiting, so that the service manager starts the member"
    );
}

async fn first_full(directories: &[PathBuf]) -> Option<PathBuf> {
    let directories = directories.to_vec();
    blocking(move || directories.into_iter().find(|directory| is_full(directory))).await
}

/// Takes the needed space for a moment. Only a trial shows what reserved blocks and quotas leave to this user.
fn is_full(directory: &Path) -> bool {
    let trial = || {
        let directory = directory.ancestors().find(|path| path.exists()).unwrap_or(".".as_ref());
        // A trial that cannot succeed would take the last blocks from other programs.
        let about = rustix::fs::statvfs(directory)?;
        if about.f_blocks > 0 && about.f_bfree.saturating_mul(about.f_frsize) < NEEDED_BYTES {
            return Err(Errno::NOSPC);
        }
        let files = (0..NEEDED_INODES).map(|_| unnamed_file(directory));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        rustix::fs::fallocate(&files[0], FallocateFlags::empty(), 0, NEEDED_BYTES)
    };
    trial().is_err_and(|error| FULL.contains(&error))
}
