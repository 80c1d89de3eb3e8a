//! Unpacks a layer into a folder of its own, as overlayfs wants it.
//!
//! The kernel resolves every path with that folder as its root, so no link leads out of it.

use std::cell::Cell;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::rc::Rc;

use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use tar::{Archive, Entry, EntryType};

use super::room::Room;
use crate::error::{Cannot as _, Result, failure};
use crate::files::{self, open_within, path_of};
use base::file_error::failed;

const BUFFER_BYTES: usize = 256 << 10;
/// Longest header, with its long names and attributes.
const HEADER_BYTES_MAX: u64 = 1 << 20;
/// Space of an entry without its content.
const ENTRY_BYTES: u64 = 4096;
const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";

/// Returns the content of a file that is compressed by gzip, by zstd, or not at all.
pub(super) fn decompressed(file: File) -> io::Result<Box<dyn Read>> {
    let mut file = BufReader::with_capacity(BUFFER_BYTES, file);
    let plain: Box<dyn Read> = match file.fill_buf()? {
        [0x1f, 0x8b, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(zstd::Decoder::with_buffer(file)?)
        }
        _ => return Ok(Box::new(file)),
    };
    Ok(Box::new(BufReader::with_capacity(BUFFER_BYTES, plain)))
}

/// Unpacks a tar file into an empty folder.
pub(super) fn unpack(tar: impl Read, folder: &Path) -> Result<()> {
    let root = OwnedFd::from(File::open(folder).map_err(failed("open", folder))?);
    rustix::fs::fchmod(&root, Mode::from(0o755)).cannot("open it to all")?;
    let space = Room::new(&root)?;
    let mut tree =
        Tree { root, room: space, last: None, later: Vec::new(), buffer: vec![0; BUFFER_BYTES] };
    let allowed = Cell::new(HEADER_BYTES_MAX);
    let mut archive = Archive::new(Limited { tar, allowed: &allowed });
    for entry in archive.entries().cannot("read it")? {
        let mut entry = entry.cannot("read it")?;
        allowed.set(u64::MAX);
        let path = inside(&entry.path_bytes())?;
        tree.room.take(ENTRY_BYTES)?;
        tree.add(&path, &mut entry).map_err(|failure| {
            failure.within(format_args!("`{:.200}`", path.display().to_string()))
        })?;
        allowed.set(HEADER_BYTES_MAX);
    }
    for (path, step) in std::mem::take(&mut tree.later) {
        tree.finish(&path, &step).cannot(format_args!("finish `{}`", path.display()))?;
    }
    Ok(())
}

/// Reader that ends a header of any length. The library keeps it in memory.
struct Limited<'a, R> {
    tar: R,
    allowed: &'a Cell<u64>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.tar.read(buffer)?;
        let rest = self.allowed.get().checked_sub(count as u64);
        self.allowed.set(rest.ok_or_else(|| io::Error::other("a header has more than 1 MiB"))?);
        Ok(count)
    }
}

/// Returns a name as a path below the root.
fn inside(name: &[u8]) -> Result<PathBuf> {
    let path = Path::new(OsStr::from_bytes(name));
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(failure!(
            "the path `{:.200}` has `..`, and could leave the image",
            path.display().to_string()
        ));
    }
    Ok(path.components().filter(|part| matches!(part, Component::Normal(_))).collect())
}

/// Step that waits for the end of the layer.
enum Later {
    /// New entries change the time of their folder.
    Time(Timestamps),
    /// A whiteout deletes only from the layers below.
    Delete,
}

struct Tree {
    root: OwnedFd,
    room: Room,
    /// Folder of the last entry.
    last: Option<(PathBuf, Rc<OwnedFd>)>,
    later: Vec<(PathBuf, Later)>,
    buffer: Vec<u8>,
}

impl Tree {
    fn add(&mut self, path: &Path, entry: &mut Entry<'_, impl Read>) -> Result<()> {
        let kind = entry.header().entry_type();
        let name = path.file_name().unwrap_or_else(|| OsStr::new("."));
        // Folders of AUFS begin like this.
        let is_bookkeeping =
            |part: &OsStr| part.as_bytes().starts_with(b".wh..wh.") && part.as_bytes() != OPAQUE;
        if kind == EntryType::XGlobalHeader || path.iter().any(is_bookkeeping) {
            return Ok(());
        }
        let parent = path.parent().unwrap_or(path);
        let folder = self.folder(parent)?;
        if name.as_bytes() == OPAQUE {
            return hide_lower(&folder).cannot("mark its folder");
        }
        if let Some(deleted) = name.as_bytes().strip_prefix(WHITEOUT) {
            if matches!(deleted, b"" | b"." | b"..") {
                return Err(failure!("it deletes no file"));
            }
            self.later.push((parent.join(OsStr::from_bytes(deleted)), Later::Delete));
            return Ok(());
        }
        let link = entry.link_name_bytes().unwrap_or_default().into_owned();
        let mode = Mode::from(0o700);
        #[expect(clippy::wildcard_enum_match_arm, reason = "the library hides a variant")]
        match kind {
            // An app has no filter for devices, so it gets only those of its `/dev`.
            EntryType::Char | EntryType::Block => return Ok(()),
            EntryType::Link => {
                let target = inside(&link)?;
                let from = self.open(target.parent().unwrap_or(&target));
                let file = target.file_name().unwrap_or_default();
                let link = |from| {
                    self.create(&folder, name, || {
                        rustix::fs::linkat(&from, file, &*folder, name, AtFlags::empty())
                    })
                };
                return from
                    .map_err(io::Error::from)
                    .and_then(link)
                    .cannot(format_args!("link it to `{}` of this layer", target.display()));
            }
            EntryType::Directory if is_folder(&folder, name) => Ok(()),
            EntryType::Directory => {
                self.create(&folder, name, || rustix::fs::mkdirat(&*folder, name, mode))
            }
            EntryType::Symlink => {
                self.create(&folder, name, || rustix::fs::symlinkat(&*link, &*folder, name))
            }
            EntryType::Fifo => self.create(&folder, name, || {
                rustix::fs::mknodat(&*folder, name, FileType::Fifo, mode, 0)
            }),
            _ => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let file =
                    self.create(&folder, name, || rustix::fs::openat(&*folder, name, flags, mode));
                self.fill(file.cannot("create it")?.into(), entry)?;
                Ok(())
            }
        }
        .cannot("create it")?;
        let times = describe(&folder, name, entry).cannot("set its owner, mode or attributes")?;
        if kind == EntryType::Directory {
            self.later.push((path.to_owned(), Later::Time(times)));
            return Ok(());
        }
        rustix::fs::utimensat(&*folder, name, &times, AtFlags::SYMLINK_NOFOLLOW)
            .cannot("set its time")
    }

    /// Creates an entry. It replaces an earlier one of this layer.
    fn create<T>(
        &mut self,
        folder: &OwnedFd,
        name: &OsStr,
        make: impl Fn() -> Result<T, Errno>,
    ) -> io::Result<T> {
        match make() {
            Err(Errno::EXIST) if name != "." => {
                self.last = None;
                files::remove(&path_of(folder, name))
                    .map_err(|failure| io::Error::other(failure.to_string()))?;
                Ok(make()?)
            }
            result => Ok(result?),
        }
    }

    fn fill(&mut self, mut file: File, entry: &mut Entry<'_, impl Read>) -> Result<()> {
        let mut missing = entry.size();
        if missing > BUFFER_BYTES as u64 {
            self.room.expect(missing)?;
        }
        while missing > 0 {
            let count = entry.read(&mut self.buffer).cannot("read it")?;
            if count == 0 {
                return Err(failure!("the layer ends within it"));
            }
            self.room.take(count as u64)?;
            file.write_all(&self.buffer[..count]).cannot("write it")?;
            missing = missing.saturating_sub(count as u64);
        }
        Ok(())
    }

    /// Opens a folder. A layer need not list the parents of its files.
    fn folder(&mut self, path: &Path) -> Result<Rc<OwnedFd>> {
        if let Some((_, folder)) = self.last.as_ref().filter(|(last, _)| last == path) {
            return Ok(folder.clone());
        }
        let folder = Rc::new(match self.open(path) {
            Err(Errno::NOENT) => self.make_folders(path)?,
            opened => opened.cannot("open its folder")?,
        });
        self.last = Some((path.to_owned(), folder.clone()));
        Ok(folder)
    }

    fn make_folders(&mut self, path: &Path) -> Result<OwnedFd> {
        let (mut reached, mode) = (PathBuf::new(), Mode::from(0o755));
        let mut folder = self.open(&reached).cannot("open the root")?;
        for name in path {
            reached.push(name);
            self.room.take(ENTRY_BYTES)?;
            match rustix::fs::mkdirat(&folder, name, mode) {
                Ok(()) => rustix::fs::chmodat(&folder, name, mode, AtFlags::empty()),
                Err(Errno::EXIST) => Ok(()),
                Err(error) => Err(error),
            }
            .cannot("create its folder")?;
            folder = self
                .open(&reached)
                .map_err(|_| failure!("the link `{}` leads out of the layer", reached.display()))?;
        }
        Ok(folder)
    }

    fn open(&self, path: &Path) -> Result<OwnedFd, Errno> {
        open_within(&self.root, path, OFlags::RDONLY | OFlags::DIRECTORY)
    }

    fn finish(&self, path: &Path, step: &Later) -> Result<(), Errno> {
        // A later entry may have replaced the folder.
        let Ok(folder) = self.open(path.parent().unwrap_or(path)) else { return Ok(()) };
        let name = path.file_name().unwrap_or_else(|| OsStr::new("."));
        match step {
            Later::Time(times) => {
                match rustix::fs::utimensat(&folder, name, times, AtFlags::SYMLINK_NOFOLLOW) {
                    Err(Errno::NOENT) => Ok(()),
                    set => set,
                }
            }
            Later::Delete if is_folder(&folder, name) => hide_lower(&self.open(path)?),
            Later::Delete => match rustix::fs::mknodat(
                &folder,
                name,
                FileType::CharacterDevice,
                Mode::empty(),
                0,
            ) {
                Err(Errno::EXIST) => Ok(()),
                made => made,
            },
        }
    }
}

/// Sets owner, mode and extended attributes, in the order in which none clears another. Returns the time.
fn describe(
    folder: &OwnedFd,
    name: &OsStr,
    entry: &mut Entry<'_, impl Read>,
) -> io::Result<Timestamps> {
    let header = entry.header();
    // Some writers leave these fields empty.
    let id = |id: io::Result<u64>| {
        u32::try_from(id.unwrap_or(0)).ok().filter(|id| *id < u32::MAX).ok_or(Errno::INVAL)
    };
    let (uid, gid) = (Uid::from_raw(id(header.uid())?), Gid::from_raw(id(header.gid())?));
    rustix::fs::chownat(folder, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
    if header.entry_type() != EntryType::Symlink {
        rustix::fs::chmodat(folder, name, Mode::from(header.mode()? & 0o7777), AtFlags::empty())?;
    }
    let time = Timespec { tv_sec: header.mtime().unwrap_or(0).cast_signed(), tv_nsec: 0 };
    for extension in entry.pax_extensions()?.into_iter().flatten().flatten() {
        // Those of overlayfs could point to files of other layers.
        let key = extension.key_bytes().strip_prefix(b"SCHILY.xattr.").filter(|key| {
            *key == b"security.capability"
                || key.starts_with(b"user.")
                || key.starts_with(b"system.posix_acl")
        });
        let Some(key) = key else { continue };
        match rustix::fs::lsetxattr(
            path_of(folder, name),
            key,
            extension.value_bytes(),
            XattrFlags::empty(),
        ) {
            // Links have no attributes of users.
            Ok(()) | Err(Errno::NOTSUP | Errno::PERM) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(Timestamps { last_access: time, last_modification: time })
}

fn hide_lower(folder: &OwnedFd) -> Result<(), Errno> {
    rustix::fs::fsetxattr(folder, "trusted.overlay.opaque", b"y", XattrFlags::empty())
}

fn is_folder(folder: &OwnedFd, name: &OsStr) -> bool {
    let found = rustix::fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW);
    found.is_ok_and(|found| FileType::from_raw_mode(found.st_mode).is_dir())
}
