//! The staging copy of some data. It is brought up to date while the units run, and again while they are frozen.
//!
//! It is on the data's own file system if possible, since a clone takes neither time nor room on XFS and btrfs.

use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::FileType;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::error::{BackupError, Result};
use crate::machine::content::Content;
use crate::machine::live::{Live, device_of};
use crate::machine::rsync::{self, Pass};
use crate::machine::tree::{self, Baseline, Name, Tree};
use crate::machine::{STATE, Turn, leftovers, record, records, write_record};
use crate::manifest::Saved;
use crate::place::shelf::FULL_PERCENT;
use crate::restic::OnProgress;
use crate::store::now;
use base::file_error::failed;
use base::host::conditions::DiskUse;
use fleet_api::wire::backups::size;
use fleet_api::wire::data;

/// Directories below [`STATE`] with the records, and with the copies that have no better place.
const RECORDS: &str = "staged";
const COPIES: &str = "copies";
/// Directory of the copies at the top of another file system.
const ON_OTHER_DISK: &str = ".corebox-staging";

/// Use of a disk that a copy may cause during a backup, in percent. fleet avoids a machine at 90.
const USE_MAX_PERCENT: u64 = 85;
/// Use from which no copy is kept for the next backup. The data needs room to grow, and a member's place is full then.
const REMOVAL_PERCENT: u8 = FULL_PERCENT;
/// Types of `statfs(2)` on which a copy shares the blocks of its data: XFS and btrfs.
const SHARING_TYPES: [i64; 2] = [0x5846_5342, 0x9123_683e];
/// Seconds without a backup after which a copy is removed.
const UNUSED_MAX: u64 = 8 * 24 * 3_600;

/// A pass that takes longer is repeated, so that the pause has only the changes of a short one.
const SHORT_PASS: Duration = Duration::from_secs(3);
const PASSES_MAX: usize = 3;

/// File that names a copy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) stack: String,
    name: String,
    /// Directory whose only entry is the copy.
    directory: PathBuf,
    /// Path of the data that it is a copy of.
    of: PathBuf,
    /// Unix time of its last use.
    used_at: u64,
    /// The copy is synced, and has all changes from before this.
    baseline: Baseline,
}

#[derive(Debug)]
pub(super) struct Staging {
    pub(super) live: Live,
    record: Record,
    /// Listing of the copy, from before the next pass.
    copy: Tree,
    /// Time from before the last sync of the data.
    noted: i64,
    /// Large files in use that the last pass has left out.
    postponed: BTreeSet<Name>,
    pub(super) bytes: u64,
    pub(super) mounts: Vec<Name>,
}

fn record_file(name: &str) -> PathBuf {
    Path::new(STATE).join(RECORDS).join(data::file_name(name))
}

/// Returns the copies that are unused, or on a disk that fills up.
pub(super) fn dispensable() -> Result<Vec<Record>> {
    let is_full = |path| DiskUse::read(path).is_ok_and(|disk| disk.percent() >= REMOVAL_PERCENT);
    let all = records::<Record>(RECORDS)?;
    let found =
        all.iter().filter(|it| now().abs_diff(it.used_at) > UNUSED_MAX || is_full(&it.directory));
    Ok(found.cloned().collect())
}

/// Removes the copies of a stack.
pub(super) fn remove_all(stack: &str) -> Result<()> {
    records::<Record>(RECORDS)?.iter().filter(|it| it.stack == stack).try_for_each(Record::remove)
}

/// Returns the copies on a device, of all stacks.
pub(super) fn on(device: u64) -> Result<Vec<Record>> {
    let mut all = records::<Record>(RECORDS)?;
    all.retain(|it| device_of(&it.directory) == Some(device));
    Ok(all)
}

/// Returns the bytes that the removal of the copies on a device surely frees.
pub(super) fn bytes_on(device: u64) -> Result<u64> {
    let may_share = |it: &Record| {
        rustix::fs::statfs(&it.directory).is_ok_and(|system| SHARING_TYPES.contains(&system.f_type))
    };
    let own = on(device)?.into_iter().filter(|it| !may_share(it));
    Ok(own.filter_map(|it| Tree::bytes_at(&it.directory, tree::ENTRIES_MAX)).sum())
}

impl Record {
    fn write(&self) -> Result<()> {
        write_record(&record_file(&self.name), self)
    }

    pub(super) fn remove(&self) -> Result<()> {
        tracing::info!(data = self.name, "removing the staging copy");
        tree::remove(&self.directory)?;
        tree::remove(&record_file(&self.name))
    }

    /// Returns the record of a stack's copy of some data, and makes its directory.
    fn open(stack: &str, live: &Live) -> Result<Self> {
        let top =
            live.path.ancestors().take_while(|it| device_of(it) == device_of(&live.path)).last();
        // Containers would see a copy inside the data.
        let top =
            top.filter(|top| *top != live.path && device_of(top) != device_of(STATE.as_ref()));
        let copies =
            top.map_or_else(|| Path::new(STATE).join(COPIES), |top| top.join(ON_OTHER_DISK));

        let name = format!("{stack} {}", live.name);
        let directory = copies.join(data::file_name(&name));
        let mut baseline = Baseline::default();
        match record::<Self>(&record_file(&name)) {
            Some(last) if (&last.directory, &last.of) == (&directory, &live.path) => {
                baseline = last.baseline;
            }
            Some(last) => last.remove()?,
            None => tree::remove(&directory)?,
        }

        let (stack, of) = (stack.to_owned(), live.path.clone());
        let own = Self { stack, name, directory, of, used_at: now(), baseline };
        own.write()?;
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&own.directory);
        made.map_err(failed("create", &own.directory))?;
        Ok(own)
    }
}

impl Staging {
    /// Copies data that is in use. Fails with [`BackupError::NoRoom`] if the copy does not fit.
    pub(super) async fn begin(
        stack: &str,
        live: Live,
        turn: &Turn,
        progress: OnProgress<'_>,
    ) -> Result<Self> {
        let stack = stack.to_owned();
        let open = move || {
            let record = Record::open(&stack, &live)?;
            let copy = Tree::read(&record.directory, live.root())?;
            Ok::<_, BackupError>(Self {
                live,
                record,
                copy,
                noted: 0,
                postponed: BTreeSet::new(),
                bytes: 0,
                mounts: Vec::new(),
            })
        };
        let mut staging = turn.blocking(open).await?;

        for _ in 0..PASSES_MAX {
            let began = Instant::now();
            let path = staging.live.path.clone();
            staging.noted = turn.blocking(move || tree::note(&path)).await?;
            staging = staging.pass(None, turn, progress).await?;

            let (directory, root) =
                (staging.record.directory.clone(), staging.live.root().to_owned());
            staging.copy = turn.blocking(move || Tree::read(&directory, &root)).await?;
            if began.elapsed() < SHORT_PASS {
                break;
            }
        }
        Ok(staging)
    }

    /// Copies what has changed since the last pass. `thaw` is the latest end of the pause, if this pass is in one.
    pub(super) async fn pass(
        self,
        thaw: Option<Instant>,
        turn: &Turn,
        progress: OnProgress<'_>,
    ) -> Result<Self> {
        let began = Instant::now();
        let (staging, names) = turn.blocking(move || self.clear(thaw)).await?;

        let listing = began.elapsed();
        if !names.is_empty() {
            let pass = if thaw.is_some() { Pass::Last } else { Pass::Running };
            rsync::copy(&staging.live, &names, &staging.record.directory, pass, progress).await?;
        }
        let (data, files, whole) = (&staging.live.name, names.len(), began.elapsed());
        tracing::info!(data, is_frozen = thaw.is_some(), files, ?listing, ?whole, "pass has ended");
        Ok(staging)
    }

    /// Removes all from the copy that is out of date. Returns the entries that rsync has to copy or to complete.
    fn clear(mut self, thaw: Option<Instant>) -> Result<(Self, Vec<Name>)> {
        let (tree, directory) = (self.live.tree()?, &self.record.directory);
        let plan = tree.plan(&self.copy, &self.record.baseline, now());
        for name in &plan.remove {
            tree::remove(&directory.join(tree::path(name)))?;
        }

        let content = |name| Content { from: self.live.parent(), to: directory, name };
        let files = plan.copy.iter().copied();
        let files = files.filter(|name| tree.entries[*name].kind == FileType::RegularFile);
        let files: Vec<_> = files.skip_while(|name| content(name).share().is_ok()).collect();
        let needed = files.iter().map(|name| tree.entries[*name].stored).sum::<u64>();
        check_room(&self.live.name, directory, needed.min(tree.bytes()))?;

        let large = files.into_iter().filter(|name| tree.entries[*name].is_large());
        let mut postponed = BTreeSet::new();
        if let Some(thaw) = thaw {
            // rsync copies what this leaves.
            large.for_each(|name| drop(content(name).copy(thaw)));
        } else {
            // The next pass would copy these again. A new one may be complete by now, and needs no pause.
            let is_known =
                |name| self.copy.entries.contains_key(name) || self.postponed.contains(name);
            postponed.extend(
                large
                    .filter(|it| tree.entries[*it].changed >= self.noted && is_known(*it))
                    .cloned(),
            );
        }

        let names = plan.copy.into_iter().filter(|name| !postponed.contains(*name));
        let names = names.cloned().collect();
        (self.record.baseline, self.bytes) = (tree.baseline(self.noted), tree.bytes());
        (self.mounts, self.postponed) = (tree.mounts, postponed);
        Ok((self, names))
    }

    /// Syncs the copy, so that the next backup can build on it.
    pub(super) async fn keep(&self, turn: &Turn) -> Result<Saved> {
        let record = self.record.clone();
        turn.blocking(move || tree::sync(&record.directory).and_then(|()| record.write())).await?;
        Ok(Saved { path: self.record.directory.to_string_lossy().into_owned(), bytes: self.bytes })
    }
}

fn check_room(name: &str, directory: &Path, needed: u64) -> Result<()> {
    let disk =
        rustix::fs::statvfs(directory).map_err(|error| failed("read", directory)(error.into()))?;
    let [used, free] =
        [disk.f_blocks - disk.f_bfree, disk.f_bavail].map(|blocks| blocks * disk.f_frsize);
    let room = ((used + free) / 100 * USE_MAX_PERCENT).saturating_sub(used);
    if needed <= room {
        return Ok(());
    }

    let advice = device_of(directory).map_or_default(leftovers::advice);
    Err(BackupError::NoRoom(format!(
        "there is no room for a copy of `{name}`: it needs {}, and {} are left below {USE_MAX_PERCENT} % of the disk{advice}",
        size(needed),
        size(room)
    )))
}
