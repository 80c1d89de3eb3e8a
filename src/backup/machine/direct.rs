//! Backs up data that has no room for staging copies. restic reads the live files while the units run, and again while
//! they are frozen.
//!
//! restic passes over a file whose ctime is that in the parent snapshot. A write through a mapping raises the ctime
//! only once after a sync, so a file that has changed since then may change again unseen. Each such file gets a new
//! ctime before its snapshot serves as a parent.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FileType, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use tokio::time::{Instant, sleep};

use crate::RUN;
use crate::error::Result;
use crate::machine::live::Live;
use crate::machine::tree::{self, Baseline, Tree};
use crate::machine::{STATE, Turn};
use crate::manifest::Saved;
use crate::restic::{OnProgress, Reading, Restic};
use crate::store::now;
use base::durable_file::{self, Attributes};
use base::file_error::failed;
use fleet_api::wire::data;

/// Directory of the views, below [`RUN`].
const VIEWS: &str = "live";
/// Directory below [`STATE`] with the id of each stack's last snapshot, which may serve as a parent.
const PARENTS: &str = "parents";

/// A pass that takes longer is repeated, so that the pause has only the changes of a short one.
const SHORT_PASS: Duration = Duration::from_secs(20);
const PASSES_MAX: usize = 3;
/// Time after which a new ctime no longer counts as a change.
const SETTLING_TIME: Duration = Duration::from_secs(tree::SLACK.cast_unsigned() + 1);

/// Live data as restic gets it.
#[derive(Debug, Clone)]
struct View {
    live: Live,
    /// Link to the data's parent. A snapshot has it as a directory whose only entry is the data.
    link: PathBuf,
    /// State before the last pass.
    baseline: Baseline,
}

/// Data that restic has read while it was in use.
#[derive(Debug)]
pub(super) struct Primed {
    restic: Restic,
    machine: String,
    record: PathBuf,
    views: Vec<View>,
    snapshot: String,
}

/// Snapshot of frozen data.
#[derive(Debug)]
pub(super) struct Taken {
    pub(super) snapshot: String,
    /// Each data with its place in the snapshot, and its listing.
    pub(super) data: Vec<(Live, Saved, Tree)>,
}

impl View {
    fn open(directory: &Path, stack: &str, live: Live) -> Result<Self> {
        let link = directory.join(data::file_name(&format!("{stack} {}", live.name)));
        let made = fs::create_dir_all(directory)
            .and_then(|()| base::file_tree::remove(&link))
            .and_then(|()| std::os::unix::fs::symlink(live.parent(), &link));
        made.map_err(failed("create", &link))?;
        Ok(Self { live, link, baseline: Baseline::default() })
    }

    fn path(&self) -> PathBuf {
        self.link.join(self.live.root())
    }

    fn note(&mut self) -> Result<()> {
        let noted = tree::note(&self.live.path)?;
        self.baseline = self.live.tree()?.baseline(noted);
        Ok(())
    }

    /// Gives a new ctime to each file that may have changed since the baseline.
    fn outdate(&self, tree: &Tree) -> Result<()> {
        let touched = tree.touched(&self.baseline, now()).into_iter();
        for name in touched.filter(|name| tree.entries[*name].kind == FileType::RegularFile) {
            let raised =
                tree::open(self.live.parent(), name).and_then(|it| raise_ctime(it.as_ref()));
            raised.map_err(failed("touch", &self.live.parent().join(tree::path(name))))?;
        }
        Ok(())
    }
}

/// Sets the atime, which no backup has.
fn raise_ctime(file: Option<&File>) -> io::Result<()> {
    let [last_access, last_modification] =
        [UTIME_NOW, UTIME_OMIT].map(|tv_nsec| Timespec { tv_sec: 0, tv_nsec });
    let times = Timestamps { last_access, last_modification };

    match file.map(|file| rustix::fs::futimens(file, &times)) {
        // Nobody can write to such a file through a mapping.
        None | Some(Ok(()) | Err(rustix::io::Errno::PERM | rustix::io::Errno::ROFS)) => Ok(()),
        Some(Err(errno)) => Err(errno.into()),
    }
}

impl Primed {
    /// Reads data that is in use. `owner` has the machine and the stack.
    pub(super) async fn read(
        restic: Restic,
        (machine, stack): (&str, &str),
        data: &[Live],
        turn: &Turn,
        progress: OnProgress<'_>,
    ) -> Result<Self> {
        let directory = Path::new(RUN).join(VIEWS);
        let views = data.iter().map(|live| View::open(&directory, stack, live.clone()));
        let views = views.collect::<Result<_>>()?;

        // The newest snapshot may be that of an interrupted backup.
        let record = Path::new(STATE).join(PARENTS).join(data::file_name(stack));
        let mut snapshot = fs::read_to_string(&record).unwrap_or_default();
        if !restic.trees().await?.contains_key(&snapshot) {
            snapshot.clear();
        }

        let mut own = Self { restic, machine: machine.to_owned(), record, views, snapshot };
        for number in 1..=PASSES_MAX {
            let mut views = own.views.clone();
            let note = move || views.iter_mut().try_for_each(View::note).map(|()| views);
            own.views = turn.blocking(note).await?;

            let began = Instant::now();
            own.snapshot = own.pass(Reading::InUse, progress).await?;
            if number == PASSES_MAX || began.elapsed() < SHORT_PASS {
                break;
            }
            own.outdate(turn).await?;
            sleep(SETTLING_TIME).await;
        }
        Ok(own)
    }

    pub(super) const fn restic(&self) -> &Restic {
        &self.restic
    }

    async fn pass(&self, reading: Reading, progress: OnProgress<'_>) -> Result<String> {
        let paths: Vec<_> = self.views.iter().map(View::path).collect();
        let parent = Some(&*self.snapshot).filter(|id| !id.is_empty());
        self.restic.backup_live(&self.machine, &paths, parent, reading, progress).await
    }

    /// Returns the listings of the data.
    async fn outdate(&self, turn: &Turn) -> Result<Vec<Tree>> {
        let views = self.views.clone();
        let outdate = |view: &View| view.live.tree().and_then(|it| view.outdate(&it).map(|()| it));
        turn.blocking(move || views.iter().map(outdate).collect()).await
    }

    /// Makes a snapshot of the data, which must be frozen.
    pub(super) async fn take(&self, turn: &Turn, progress: OnProgress<'_>) -> Result<Taken> {
        let trees = self.outdate(turn).await?;
        let snapshot = self.pass(Reading::Frozen, progress).await?;

        let saved = |(view, tree): (&View, Tree)| {
            let path = view.link.to_string_lossy().into_owned();
            (view.live.clone(), Saved { path, bytes: tree.bytes() }, tree)
        };
        Ok(Taken { snapshot, data: self.views.iter().zip(trees).map(saved).collect() })
    }

    /// Lets the next backup build on a snapshot. The data may be in use again.
    pub(super) async fn keep(&self, snapshot: &str, turn: &Turn) -> Result<()> {
        self.outdate(turn).await?;

        let (views, record, id) = (self.views.clone(), self.record.clone(), snapshot.to_owned());
        turn.blocking(move || {
            views.iter().try_for_each(|view| tree::sync(&view.live.path))?;
            Ok(durable_file::replace(&record, id.as_bytes(), Attributes::mode(0o600))?)
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    fn view(root: &Path, name: &str) -> View {
        let live = Live { name: name.into(), path: root.join("srv").join(name), id: None };
        fs::create_dir_all(&live.path).unwrap();
        fs::write(live.path.join("file"), name).unwrap();
        View::open(&root.join(VIEWS), "shop", live).unwrap()
    }

    #[test]
    fn data_with_one_parent_gets_a_directory_each() {
        let root = tempfile::tempdir().unwrap();
        let [one, other, again] = ["a", "b", "a"].map(|name| view(root.path(), name));

        assert!(one.link != other.link && one.link == again.link);
        assert_eq!(fs::read_to_string(other.path().join("file")).unwrap(), "b");
    }

    #[test]
    fn only_files_that_may_have_changed_are_touched_and_keep_their_mtime() {
        let root = tempfile::tempdir().unwrap();
        let mut view = view(root.path(), "a");
        let (path, mut tree) = (view.path().join("file"), view.live.tree().unwrap());
        let epoch = Timespec { tv_sec: 0, tv_nsec: 0 };
        let times = Timestamps { last_access: epoch, last_modification: epoch };
        rustix::fs::futimens(File::open(&path).unwrap(), &times).unwrap();

        tree.entries.values_mut().for_each(|entry| entry.changed = 100);
        let mut is_touched = |noted| {
            view.baseline = tree.baseline(noted);
            view.outdate(&tree).unwrap();
            path.metadata().unwrap().atime() > 0
        };
        assert!(!is_touched(101));
        assert!(is_touched(100));
        assert_eq!(path.metadata().unwrap().mtime(), 0);
    }
}
