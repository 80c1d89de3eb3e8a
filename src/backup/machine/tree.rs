//! Lists a tree of files, and decides which of them a copy lacks.
//!
//! Size and mtime miss a write through a mapping, so a file also counts if its ctime is at or after a noted time. A
//! sync after that time makes each mapped page fault at its next write, and that raises the ctime.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::OWN_PREFIX;
use crate::error::{Result, refused};
use base::file_error::failed;
use base::sha256::Sha256;

/// Most entries of one tree. Each takes about 200 bytes of memory, twice.
pub(super) const ENTRIES_MAX: usize = 2_000_000;
/// Seconds by which the clock of a file system may lag.
pub(super) const SLACK: i64 = 2;
/// Size from which the content of a file costs more than its attributes.
const LARGE_BYTES: u64 = 1 << 20;

/// Path that begins with the name of the tree's root.
pub(super) type Name = Box<[u8]>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) kind: FileType,
    size: u64,
    /// Bytes on the disk.
    pub(super) stored: u64,
    modified: (i64, i64),
    pub(super) changed: i64,
    inode: u64,
    has_links: bool,
}

/// Entries by their names. A directory sorts before its content.
#[derive(Debug, Default)]
pub(super) struct Tree {
    pub(super) entries: BTreeMap<Name, Entry>,
    /// Mount points, whose content is left out.
    pub(super) mounts: Vec<Name>,
}

/// State of a tree at the last pass. The default knows nothing, so all files count.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Baseline {
    /// Unix time from before that pass.
    noted: i64,
    /// Hashes of the names and inodes of the directories. A rename raises no ctime below them.
    directories: BTreeSet<u64>,
}

/// Changes that make a copy equal to its tree.
#[derive(Debug, Default)]
pub(super) struct Plan<'a> {
    pub(super) remove: Vec<&'a Name>,
    pub(super) copy: BTreeSet<&'a Name>,
}

pub(super) fn path(name: &[u8]) -> &Path {
    OsStr::from_bytes(name).as_ref()
}

/// Opens an entry below a directory, and follows no link that a container has made. Returns `None` if it is gone.
pub(super) fn open(parent: &Path, name: &[u8]) -> io::Result<Option<File>> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    match rustix::fs::openat2(File::open(parent)?, path(name), flags, Mode::empty(), within) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        opened => Ok(Some(opened?.into())),
    }
}

/// Returns the time for the next [`Baseline`], and syncs the file system of a path.
pub(super) fn note(path: &Path) -> Result<i64> {
    let noted = crate::store::now().cast_signed() - SLACK;
    sync(path)?;
    Ok(noted)
}

pub(super) fn sync(path: &Path) -> Result<()> {
    let synced = File::open(path).and_then(|file| Ok(rustix::fs::syncfs(file)?));
    Ok(synced.map_err(failed("sync", path))?)
}

pub(super) fn remove(path: &Path) -> Result<()> {
    Ok(base::file_tree::remove(path).map_err(failed("remove", path))?)
}

impl Entry {
    fn of(about: &Metadata) -> Self {
        Self {
            kind: FileType::from_raw_mode(about.mode()),
            size: if about.is_dir() { 0 } else { about.len() },
            stored: about.blocks() * 512,
            modified: (about.mtime(), about.mtime_nsec()),
            changed: about.ctime(),
            inode: about.ino(),
            has_links: !about.is_dir() && about.nlink() > 1,
        }
    }

    fn is_directory(&self) -> bool {
        self.kind == FileType::Directory
    }

    /// Returns `true` for a large file with only one name.
    pub(super) const fn is_large(&self) -> bool {
        self.stored >= LARGE_BYTES && !self.has_links
    }

    fn looks_like(&self, other: &Self) -> bool {
        (self.kind, self.size, self.modified) == (other.kind, other.size, other.modified)
    }

    fn identity(&self, name: &[u8]) -> u64 {
        let hash = Sha256::default().with(self.inode.to_le_bytes()).with(name).finalize();
        hash[..8].iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte))
    }
}

/// Returns `None` for an entry that has gone since its directory was read.
fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if [ErrorKind::NotFound, ErrorKind::NotADirectory].contains(&error.kind()) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

impl Tree {
    /// Lists `root` in the directory `parent`. It may be a file, or missing.
    pub(super) fn read(parent: &Path, root: &OsStr) -> Result<Self> {
        Self::read_at_most(parent, root, ENTRIES_MAX)
    }

    /// Returns the bytes that a tree has on the disk; `None` if it has more entries, or cannot be read.
    pub(super) fn bytes_at(top: &Path, entries_max: usize) -> Option<u64> {
        Some(Self::read_at_most(top.parent()?, top.file_name()?, entries_max).ok()?.bytes())
    }

    fn read_at_most(parent: &Path, root: &OsStr, entries_max: usize) -> Result<Self> {
        let mut tree = Self::default();
        let top = parent.join(root);
        let Some(about) = unless_gone(top.symlink_metadata()).map_err(failed("read", &top))? else {
            return Ok(tree);
        };

        tree.entries.insert(root.as_bytes().into(), Entry::of(&about));
        let mut directories: Vec<Name> =
            Vec::from_iter(about.is_dir().then(|| root.as_bytes().into()));
        while let Some(name) = directories.pop() {
            let directory = parent.join(path(&name));
            let listed = tree.add(&directory, &name, about.dev(), &mut directories, entries_max);
            listed.map_err(failed("list", &directory))?;
            if tree.entries.len() > entries_max {
                return refused(format!("`{}` has more than {entries_max} files", top.display()));
            }
        }
        Ok(tree)
    }

    fn add(
        &mut self,
        directory: &Path,
        name: &[u8],
        device: u64,
        todo: &mut Vec<Name>,
        entries_max: usize,
    ) -> io::Result<()> {
        let is_root = !name.contains(&b'/');
        for entry in unless_gone(fs::read_dir(directory))?.into_iter().flatten() {
            let Some(entry) = unless_gone(entry)? else { break };
            let own = entry.file_name();
            let Some(about) = unless_gone(entry.metadata())? else { continue };
            // A socket is useless without its process, and restic saves none.
            let is_socket = FileType::from_raw_mode(about.mode()) == FileType::Socket;
            if is_socket || (is_root && own.as_bytes().starts_with(OWN_PREFIX.as_bytes())) {
                continue;
            }

            let name: Name = [name, own.as_bytes()].join(&b'/').into();
            if about.is_dir() {
                if about.dev() == device { &mut *todo } else { &mut self.mounts }
                    .push(name.clone());
            }
            self.entries.insert(name, Entry::of(&about));
            if self.entries.len() > entries_max {
                break;
            }
        }
        Ok(())
    }

    /// Returns the bytes on the disk.
    pub(super) fn bytes(&self) -> u64 {
        let mut linked = BTreeSet::new();
        let once =
            self.entries.values().filter(|entry| !entry.has_links || linked.insert(entry.inode));
        once.map(|entry| entry.stored).sum()
    }

    /// Returns the baseline after a pass that began at a noted time.
    pub(super) fn baseline(&self, noted: i64) -> Baseline {
        let directories = self.entries.iter().filter(|(_, entry)| entry.is_directory());
        Baseline {
            noted,
            directories: directories.map(|(name, entry)| entry.identity(name)).collect(),
        }
    }

    /// Returns the entries that may have changed since a baseline. `now` is a Unix time.
    pub(super) fn touched(&self, since: &Baseline, now: u64) -> BTreeSet<&Name> {
        let noted = if since.noted > now.cast_signed() { i64::MIN } else { since.noted };
        let (mut touched, mut replaced) = (BTreeSet::new(), BTreeSet::new());

        for (name, entry) in &self.entries {
            let parent = &name[..name.iter().rposition(|byte| *byte == b'/').unwrap_or(0)];
            let is_new = replaced.contains(parent)
                || (entry.is_directory() && !since.directories.contains(&entry.identity(name)));
            if is_new && entry.is_directory() {
                replaced.insert(&**name);
            }
            if is_new || entry.changed >= noted {
                touched.insert(name);
            }
        }
        touched
    }

    /// Plans a pass. Each file that is copied is removed first, so an interrupted pass leaves none that looks current.
    pub(super) fn plan<'a>(&'a self, copy: &'a Self, since: &Baseline, now: u64) -> Plan<'a> {
        let mut plan = Plan { copy: self.touched(since, now), remove: Vec::new() };

        let mut copied = copy.entries.iter().peekable();
        for (name, entry) in &self.entries {
            plan.remove.extend(
                std::iter::from_fn(|| copied.next_if(|(own, _)| *own < name)).map(|it| it.0),
            );
            if !copied
                .next_if(|(own, _)| *own == name)
                .is_some_and(|(_, own)| own.looks_like(entry))
            {
                plan.copy.insert(name);
            }
        }
        plan.remove.extend(copied.map(|(name, _)| name));

        // rsync links only the names that it gets together.
        let entries = plan.copy.iter().map(|name| &self.entries[*name]);
        let linked: BTreeSet<_> = entries.filter(|it| it.has_links).map(|it| it.inode).collect();
        if !linked.is_empty() {
            let links =
                self.entries.iter().filter(|(_, it)| it.has_links && linked.contains(&it.inode));
            plan.copy.extend(links.map(|(name, _)| name));
        }

        let is_in_the_way = |name: &&Name| {
            copy.entries
                .get(*name)
                .is_some_and(|own| !(own.is_directory() && self.entries[*name].is_directory()))
        };
        plan.remove.extend(plan.copy.iter().copied().filter(is_in_the_way));
        plan
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A tree in which all files have one size and one mtime, with the versions of their contents.
    #[derive(Default)]
    struct Model {
        tree: Tree,
        contents: BTreeMap<u64, u64>,
        time: i64,
    }

    impl Model {
        fn take(&mut self, name: &str) -> Vec<(Vec<u8>, Entry)> {
            let all = self.tree.entries.extract_if(.., |own, _| path(own).starts_with(name));
            all.map(|(own, entry)| (own[name.len()..].to_vec(), entry)).collect()
        }

        fn change(&mut self, (verb, name, other): &(u8, String, String)) {
            self.time += 1;
            let get = |name: &[u8]| self.tree.entries.get(name).copied();
            let parent = path(name.as_bytes()).parent().unwrap().as_os_str().as_bytes();
            if name.contains('/') && !get(parent).is_some_and(|it| it.is_directory()) {
                return;
            }

            let (inode, changed) = (self.time.cast_unsigned(), self.time);
            let new = |kind| Entry {
                kind,
                size: 0,
                stored: 0,
                modified: (0, 0),
                changed,
                inode,
                has_links: false,
            };
            let entries = match (verb, get(name.as_bytes())) {
                (0, _) => vec![(Vec::new(), new(FileType::Directory))],
                (1 | 2, Some(file)) if !file.is_directory() => {
                    vec![(Vec::new(), Entry { changed, ..file })]
                }
                (1 | 2, _) => vec![(Vec::new(), new(FileType::RegularFile))],
                (3, _) => Vec::new(),
                _ if name.starts_with(other) => return,
                _ => self.take(other),
            };

            self.take(name);
            for (rest, entry) in entries {
                let changed = if rest.is_empty() { changed } else { entry.changed };
                if *verb < 3 {
                    self.contents.insert(entry.inode, inode);
                }
                self.tree
                    .entries
                    .insert([name.as_bytes(), &rest].concat().into(), Entry { changed, ..entry });
            }
        }

        fn files(&self) -> BTreeMap<Name, (Entry, u64)> {
            let content =
                |entry: &Entry| if entry.is_directory() { 0 } else { self.contents[&entry.inode] };
            self.tree
                .entries
                .iter()
                .map(|(name, entry)| (name.clone(), (*entry, content(entry))))
                .collect()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default()
        })]

        #[test]
        fn each_pass_makes_the_copy_equal_whatever_sizes_and_times_say(
            passes in prop::collection::vec(
                prop::collection::vec((0..6_u8, "[ab](/[ab]){0,2}", "[ab](/[ab])?"), 0..25), 1..8,
            ),
        ) {
            let (mut live, mut copy, mut baseline) = (Model::default(), BTreeMap::new(), Baseline::default());
            for changes in passes {
                for change in &changes {
                    live.change(change);
                }
                let entries = copy.iter().map(|(name, (entry, _)): (&Name, &(Entry, u64))| (name.clone(), *entry));
                let (listed, files) = (Tree { entries: entries.collect(), mounts: Vec::new() }, live.files());

                let plan = live.tree.plan(&listed, &baseline, live.time.cast_unsigned() + 1);
                for name in plan.remove {
                    copy.retain(|own, _| !path(own).starts_with(path(name)));
                }
                for name in plan.copy {
                    copy.entry(name.clone()).or_insert(files[name]);
                }

                let contents = |all: &BTreeMap<Name, (Entry, u64)>| {
                    all.iter().map(|(name, it)| (name.clone(), it.1)).collect::<Vec<_>>()
                };
                prop_assert_eq!(contents(&copy), contents(&files));
                baseline = live.tree.baseline(live.time + 1);
                prop_assert!(live.tree.plan(&live.tree, &baseline, u64::MAX >> 1).copy.is_empty());
            }
        }
    }

    #[test]
    fn all_files_count_after_the_clock_went_back() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("data/.corebox-before")).unwrap();
        fs::write(root.path().join("data/file"), "").unwrap();

        let tree = Tree::read(root.path(), "data".as_ref()).unwrap();
        let touched = |now| tree.touched(&tree.baseline(1 << 40), now).len();
        assert_eq!((touched(1 << 40), touched(1 << 39)), (0, 2));
    }
}
