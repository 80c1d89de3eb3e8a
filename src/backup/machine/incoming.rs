//! The new copy of some data, beside the live one, and their exchange.
//!
//! Its directory has the copy as its only entry. After the exchange it is empty, and stays until the job has ended. So a
//! repeated exchange can tell "done" from "gone".
//!
//! Without room for both, the live files are erased first, and the data is marked as unusable until the exchange.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, XattrFlags};
use serde::{Deserialize, Serialize};

use crate::MARKS;
use crate::OWN_PREFIX;
use crate::error::{Result, refused};
use crate::machine::leftovers::BEFORE;
use crate::machine::tree;
use crate::machine::{STATE, record, records, write_record};
use base::file_error::failed;
use fleet_api::wire::data;

/// Directory of the records, below [`STATE`].
const RECORDS: &str = "incoming";
/// Entry of a directory with which no unit starts on it.
const SWAP: &str = ".corebox-swap";
/// Entry of that, once the earlier files are all aside.
const CLEARED: &str = "cleared";
/// Linux's limit for the value of an extended attribute, and for the list of their names.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Incoming {
    pub(super) stack: String,
    pub(super) job: String,
    pub(super) name: String,
    live: PathBuf,
    pub(super) directory: PathBuf,
    /// Place for the live data.
    pub(super) aside: PathBuf,
}

fn record_file(job: &str, name: &str) -> PathBuf {
    Path::new(STATE).join(RECORDS).join(data::file_name(&format!("{job} {name}")))
}

pub(super) fn all() -> Result<Vec<Incoming>> {
    records(RECORDS)
}

pub(super) fn is_mount_point(path: &Path) -> bool {
    let about = rustix::fs::statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    about.is_ok_and(|about| about.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Returns a mount point below a directory. It would leave with the earlier files.
fn mount_below(directory: &Path) -> Option<String> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mut points = mounts.lines().filter_map(|line| line.split(' ').nth(4));
    points
        .find(|it| Path::new(it) != directory && Path::new(it).starts_with(directory))
        .map(str::to_owned)
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect()
}

/// Makes a directory where a container may have left a link.
fn make_own(path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_ok_and(|about| !about.is_dir()) {
        fs::remove_file(path)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Returns the entries that belong to the data.
fn data_entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut all = entries(directory)?;
    all.retain(|it| {
        !it.file_name().unwrap_or_default().as_bytes().starts_with(OWN_PREFIX.as_bytes())
    });
    Ok(all)
}

fn move_entries(from: &Path, to: &Path) -> io::Result<()> {
    for entry in data_entries(from)? {
        fs::rename(&entry, to.join(entry.file_name().unwrap_or_default()))?;
    }
    Ok(())
}

fn remove_all(paths: &[PathBuf]) -> io::Result<()> {
    paths.iter().try_for_each(|path| base::file_tree::remove(path))
}

/// Returns the names of the extended attributes that belong to the data, ACLs included.
fn attribute_names(path: &Path) -> io::Result<Vec<Vec<u8>>> {
    let mut list = vec![0; ATTRIBUTE_BYTES_MAX];
    let length = match rustix::fs::listxattr(path, &mut list[..]) {
        Err(rustix::io::Errno::NOTSUP) => 0,
        listed => listed?,
    };

    let is_foreign = |name: &[u8]| {
        ["security.", MARKS.trim_end_matches('*')]
            .iter()
            .any(|start| name.starts_with(start.as_bytes()))
    };
    let names = list[..length].split(|byte| *byte == 0);
    Ok(names.filter(|name| !name.is_empty() && !is_foreign(name)).map(<[u8]>::to_vec).collect())
}

/// Gives a directory the owner, the extended attributes and the mode of another one.
fn copy_attributes(from: &Path, to: &Path) -> io::Result<()> {
    let about = from.metadata()?;
    std::os::unix::fs::chown(to, Some(about.uid()), Some(about.gid()))?;

    for name in attribute_names(to)? {
        rustix::fs::removexattr(to, name)?;
    }
    let mut value = vec![0; ATTRIBUTE_BYTES_MAX];
    for name in attribute_names(from)? {
        let length = rustix::fs::getxattr(from, &name[..], &mut value[..])?;
        rustix::fs::setxattr(to, name, &value[..length], XattrFlags::empty())?;
    }
    fs::set_permissions(to, about.permissions())
}

impl Incoming {
    fn beside(live: PathBuf, (stack, job): (&str, &str), name: &str, is_mount_point: bool) -> Self {
        let time = base::clock::Timestamp::from_secs(crate::store::now())
            .rfc3339()
            .replace(['-', ':', 'Z'], "");
        let [directory, aside] =
            [format!("incoming-{job}"), format!("{BEFORE}{time}")].map(|end| {
                if is_mount_point {
                    live.join(format!("{OWN_PREFIX}{end}"))
                } else {
                    live.with_added_extension(end)
                }
            });
        Self { stack: stack.into(), job: job.into(), name: name.into(), live, directory, aside }
    }

    /// Records the directory, and makes it. `job` has the stack and the id.
    pub(super) fn prepare(live: PathBuf, job: (&str, &str), name: &str) -> Result<Self> {
        if let Some(point) = mount_below(&live) {
            return refused(format!(
                "`{name}` cannot be replaced while `{point}` is mounted in it"
            ));
        }
        let is_mounted = is_mount_point(&live);
        let own = Self::beside(live, job, name, is_mounted);

        write_record(&record_file(&own.job, name), &own)?;
        let parent = own.directory.parent().unwrap_or(&own.directory);
        let made = fs::create_dir_all(parent)
            .and_then(|()| DirBuilder::new().mode(0o700).create(&own.directory));
        made.map_err(failed("create", &own.directory))?;
        Ok(own)
    }

    /// Returns `None` if the job has no copy of this data here.
    pub(super) fn find(job: &str, name: &str) -> Option<Self> {
        record::<Self>(&record_file(job, name)).filter(|own| own.directory.is_dir())
    }

    /// Returns the copy, or `None` after the exchange. A worker has written it, so it might be a link to anywhere.
    fn copy(&self) -> io::Result<Option<PathBuf>> {
        let fits = |path: &Path| {
            let is_file = |about: &fs::Metadata| about.is_file() && !self.is_in_mount_point();
            path.symlink_metadata().is_ok_and(|about| about.is_dir() || is_file(&about))
        };
        match &entries(&self.directory)?[..] {
            [] => Ok(None),
            [only] if fits(only) => Ok(Some(only.clone())),
            _ => Err(io::Error::other("the new copy is not one directory or file")),
        }
    }

    fn is_in_mount_point(&self) -> bool {
        self.directory.starts_with(&self.live)
    }

    /// Empties the directory, which an earlier attempt may have filled half-way.
    pub(super) fn clear(&self) -> Result<()> {
        let cleared = entries(&self.directory).and_then(|all| remove_all(&all));
        Ok(cleared.map_err(failed("empty", &self.directory))?)
    }

    /// Removes the live files. No unit starts on a directory with [`SWAP`], nor on a file that is missing.
    pub(super) fn erase_live(&self) -> Result<()> {
        let erase = || {
            if !self.live.is_dir() {
                return base::file_tree::remove(&self.live);
            }
            let swap = self.live.join(SWAP);
            make_own(&swap)?;
            remove_all(&entries(&swap)?)?;
            rustix::fs::syncfs(File::open(&self.live)?)?;
            remove_all(&data_entries(&self.live)?)
        };
        erase().map_err(failed("erase", &self.live))?;

        // Some file systems free the blocks only then.
        tree::sync(&self.directory)
    }

    /// Puts the copy in the place of the erased files, and leaves nothing aside.
    pub(super) fn replace_erased(&self) -> Result<()> {
        self.settle()?;
        self.exchange()?;

        tree::remove(&self.aside.join(SWAP))?;
        fs::remove_dir(&self.aside).ok();
        Ok(())
    }

    /// Checks that there is a copy, and syncs it.
    pub(super) fn settle(&self) -> Result<()> {
        match self.copy().map_err(failed("use", &self.directory))? {
            Some(_) => tree::sync(&self.directory),
            None => refused(format!("the new copy of `{}` is missing", self.name)),
        }
    }

    /// Puts the copy in the place of the live data. It continues an interrupted exchange.
    pub(super) fn exchange(&self) -> Result<()> {
        let exchanged =
            if self.is_in_mount_point() { self.exchange_entries() } else { self.exchange_whole() };
        exchanged.map_err(failed("replace", &self.live))?;
        tree::sync(&self.directory)
    }

    fn exchange_whole(&self) -> io::Result<()> {
        let Some(copy) = self.copy()? else { return Ok(()) };
        if self.live.try_exists()? && fs::remove_dir(&self.live).is_err() {
            rustix::fs::renameat_with(
                CWD,
                &self.live,
                CWD,
                &self.aside,
                rustix::fs::RenameFlags::NOREPLACE,
            )?;
        }
        fs::rename(copy, &self.live)
    }

    /// A mount point cannot be renamed.
    fn exchange_entries(&self) -> io::Result<()> {
        let swap = self.live.join(SWAP);
        let cleared = swap.join(format!("{CLEARED}-{}", self.job));
        let sync = || Ok::<_, io::Error>(rustix::fs::syncfs(File::open(&self.live)?)?);

        if let Some(copy) = self.copy()? {
            if swap.is_symlink() || !cleared.exists() {
                make_own(&swap)?;
                make_own(&self.aside)?;
                sync()?;
                move_entries(&self.live, &self.aside)?;
                sync()?;
                fs::create_dir(&cleared)?;
                sync()?;
            }

            move_entries(&copy, &self.live)?;
            copy_attributes(&copy, &self.live)?;
            sync()?;
            base::file_tree::remove(&copy)?;
            sync()?;
        }
        fs::remove_dir(&self.aside).ok();
        base::file_tree::remove(&swap)
    }

    /// Removes the directory. If the job was cancelled in the middle of an exchange, the data stays marked as unusable.
    pub(super) fn remove(&self) -> Result<()> {
        tree::remove(&self.directory)?;
        tree::remove(&record_file(&self.job, &self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Interruption<'a> = &'a dyn Fn(&Incoming);

    fn arrived(root: &Path, is_mount_point: bool) -> Incoming {
        let own = Incoming::beside(root.join("db"), ("shop", "1"), "db", is_mount_point);
        for (directory, word) in [(own.live.clone(), "old"), (own.directory.join("any"), "new")] {
            fs::create_dir_all(&directory).unwrap();
            for name in ["a", "b", word] {
                fs::write(directory.join(name), word).unwrap();
            }
        }
        own
    }

    fn words(directory: &Path) -> String {
        let files = base::directory::list(directory).unwrap();
        files.iter().filter_map(|file| fs::read_to_string(file).ok()).collect()
    }

    #[test]
    fn exchange_continues_at_each_step_and_keeps_the_earlier_files() {
        let shift = |from: &Path, to: &Path| {
            fs::create_dir_all(to).unwrap();
            fs::rename(from.join("a"), to.join("a")).unwrap();
        };
        let interruptions: [(bool, Interruption<'_>); 5] = [
            (false, &|_| {}),
            (false, &|it| fs::rename(&it.live, &it.aside).unwrap()),
            (true, &|_| {}),
            (true, &|it| shift(&it.live, &it.aside)),
            (true, &|it| {
                fs::create_dir(&it.aside).unwrap();
                move_entries(&it.live, &it.aside).unwrap();
                fs::create_dir_all(it.live.join(SWAP).join("cleared-1")).unwrap();
                shift(&it.directory.join("any"), &it.live);
            }),
        ];

        for (is_mount_point, interrupt) in interruptions {
            let root = tempfile::tempdir().unwrap();
            let own = arrived(root.path(), is_mount_point);
            interrupt(&own);
            for _ in 0..2 {
                own.exchange().unwrap();
                assert_eq!([&own.live, &own.aside].map(|it| words(it)), ["newnewnew", "oldoldold"]);
                assert!(!own.live.join(SWAP).exists());
            }
        }
    }

    #[test]
    fn erased_data_is_unusable_until_it_is_replaced() {
        for is_mount_point in [false, true] {
            let (root, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            let own = arrived(root.path(), is_mount_point);
            fs::write(elsewhere.path().join("file"), "kept").unwrap();
            for link in ["link", SWAP] {
                std::os::unix::fs::symlink(elsewhere.path(), own.live.join(link)).unwrap();
            }

            for _ in 0..2 {
                own.erase_live().unwrap();
                assert_eq!(data_entries(&own.live).unwrap().len(), 0);
                assert!(own.live.join(SWAP).symlink_metadata().unwrap().is_dir());
            }
            own.replace_erased().unwrap();
            assert_eq!([words(&own.live), words(elsewhere.path())], ["newnewnew", "kept"]);
            assert!(!own.live.join(SWAP).exists() && !own.aside.exists());
        }
    }

    #[test]
    fn erased_file_is_missing_until_it_is_replaced() {
        let root = tempfile::tempdir().unwrap();
        let own = Incoming::beside(root.path().join("db"), ("shop", "1"), "db", false);
        fs::create_dir(&own.directory).unwrap();
        fs::write(&own.live, "old").unwrap();

        own.erase_live().unwrap();
        own.replace_erased().unwrap_err();
        assert!(!own.live.exists());

        fs::write(own.directory.join("any"), "new").unwrap();
        own.replace_erased().unwrap();
        assert_eq!(words(root.path()), "new");
    }

    #[test]
    fn mount_point_gets_the_extended_attributes_of_the_copy() {
        let root = tempfile::tempdir().unwrap();
        let own = arrived(root.path(), true);
        for (path, name) in
            [(own.live.clone(), "user.old"), (own.directory.join("any"), "user.new")]
        {
            rustix::fs::setxattr(path, name, b"1", XattrFlags::empty()).unwrap();
        }

        own.exchange().unwrap();
        assert_eq!(attribute_names(&own.live).unwrap(), [b"user.new"]);
    }

    #[test]
    fn link_in_a_mount_point_leads_no_file_elsewhere() {
        let (root, elsewhere) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let own = arrived(root.path(), true);
        for link in [&own.aside, &own.live.join(SWAP)] {
            std::os::unix::fs::symlink(elsewhere.path(), link).unwrap();
        }

        own.exchange().unwrap();
        assert_eq!(
            (words(&own.aside), entries(elsewhere.path()).unwrap()),
            ("oldoldold".into(), vec![])
        );
    }

    #[test]
    fn link_never_becomes_the_data() {
        let root = tempfile::tempdir().unwrap();
        let own = arrived(root.path(), false);
        base::file_tree::remove(&own.directory.join("any")).unwrap();
        own.settle().unwrap_err();

        std::os::unix::fs::symlink(root.path(), own.directory.join("any")).unwrap();
        own.settle().unwrap_err();
        own.exchange().unwrap_err();
        assert_eq!(words(&own.live), "oldoldold");
    }
}
