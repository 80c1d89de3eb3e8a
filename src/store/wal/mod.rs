//! Write-ahead log: segments of checksummed records, written and synced in groups.
//!
//! ```text
//!  wal/0000000000000001.wal   header │ record │ record │ … │ end      full and synced
//!  wal/0000000000000002.wal   header │ record │ torn tail │ zeros     current
//!  wal/spare-….wal            old segment for reuse, or one that was prepared
//!  wal/spare.tmp              segment in preparation
//! ```
//! A record's checksum covers the segment's number and the record's offset. So the old records in a
//! reused file are never taken for new ones.
//!
//! Each record carries the offset up to which its segment was synced when the record was written. A
//! bad record before that offset of a later one is corruption, and opening fails. Any other bad
//! record is a torn tail and is overwritten with zeros. A full segment gets an end record and is
//! synced before the next one begins.
//!
//! Within the current segment `synced <= end <= bytes` holds.
//!
//! The caller defines the content of the records. The calls block. `docs/formats/wal.md` describes
//! the format.
//!
//! **Not here:** threads and waiting for a sync; see `etcd::consensus::log_writer`.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::wal::frame::{RECORD_HEADER_BYTES, Scan, scan};
use base::disk::{Appender, Disk, DiskFile};
use base::exit::{HINT_OTHER_VERSION, HINT_REPLACE_MEMBER, Hint};

pub mod frame;

/// Size of a segment, in bytes: large enough that preparing one is rare.
pub const SEGMENT_BYTES: u64 = 64 << 20;
/// Size of the first segment of an empty log, in bytes: small, so that a new member starts at once.
pub const FIRST_SEGMENT_BYTES: u64 = 4 << 20;
/// Number of old segments that are kept for reuse. One is enough to continue on a full disk.
const SPARES_MAX: usize = 2;
/// Name of a spare segment in preparation.
const UNFINISHED: &str = "spare.tmp";
/// Number of bytes of a spare segment that are written between two syncs, so that a sync of the log
/// never waits for all of it.
const SPARE_SLICE_BYTES: usize = 4 << 20;
/// Size of one write of zeros, in bytes.
const ZEROS_BYTES: usize = 1 << 20;

/// Version of the format: the one that is written, and the only one that is read.
pub const FORMAT: u32 = 1;

/// The log cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    #[error("cannot {what} the log at `{}`", path.display())]
    Disk {
        what: &'static str,
        /// File or directory.
        path: PathBuf,
        source: io::Error,
    },
    #[error(
        "the log `{}` is damaged at byte {offset}, in a part that was synced",
        path.display()
    )]
    Corrupt {
        /// Segment.
        path: PathBuf,
        /// Offset of the first bad record.
        offset: u64,
    },
    /// A segment is missing between two others.
    #[error("the log at `{}` lacks segment {missing}", folder.display())]
    Gap {
        /// The directory.
        folder: PathBuf,
        /// Number of the missing segment.
        missing: u64,
    },
    #[error(
        "`{}` has format version {found}, and this program reads only version {FORMAT}",
        path.display()
    )]
    Format {
        /// Segment.
        path: PathBuf,
        /// Version of the format that it has.
        found: u32,
    },
}

impl Hint for WalError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Disk { .. } => return None,
            Self::Corrupt { .. } | Self::Gap { .. } => HINT_REPLACE_MEMBER,
            Self::Format { .. } => HINT_OTHER_VERSION,
        };
        Some(hint.to_owned())
    }
}

/// Sizes of segments, which simulations reduce.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// First segment of an empty log, in bytes.
    pub first_bytes: u64,
    /// Any other segment, in bytes.
    pub segment_bytes: u64,
}

impl Default for Sizes {
    fn default() -> Self {
        Self { first_bytes: FIRST_SEGMENT_BYTES, segment_bytes: SEGMENT_BYTES }
    }
}

/// A record to be written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalRecord {
    /// Content, not empty.
    pub body: Bytes,
    /// Highest log index in the record, if it has any. It decides when the segment can be removed.
    pub last_index: Option<u64>,
}

#[derive(Debug)]
struct Segment {
    number: u64,
    path: PathBuf,
    last_index: Option<u64>,
}

/// An open log.
#[derive(Debug)]
pub struct Wal {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    sizes: Sizes,
    /// Full segments, oldest first.
    full: VecDeque<Segment>,
    current: Segment,
    /// Writer of the current segment.
    file: Box<dyn Appender>,
    /// Offset of the next record.
    end: u64,
    /// Offset up to which the current segment is synced.
    synced: u64,
    /// Size of the current segment.
    bytes: u64,
    spares: Vec<PathBuf>,
}

/// Options of [`Wal::open`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Sizes of segments.
    pub sizes: Sizes,
    /// Planted mistake: the torn tail after a crash is not cleared.
    pub keep_torn_tail: bool,
}

/// Directory and options of a log.
struct Location {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    options: Options,
}

/// Open file of a segment, with the result of its scan.
type OpenedSegment = (Arc<dyn DiskFile>, Scan);

/// Prepares a spare segment while the log is in use.
#[derive(Debug)]
pub struct SpareMaker {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    bytes: u64,
    /// Number of the current segment, for which at most one spare is made.
    number: u64,
}

impl SpareMaker {
    /// Prepares and syncs the segment, and returns its path for [`Wal::add_spare`]. After an error
    /// or a crash, no unfinished file is taken for a spare.
    pub fn make(&self) -> Result<PathBuf, WalError> {
        let unfinished = self.folder.join(UNFINISHED);
        // Differs from the name that the segment itself will have as a spare.
        let path = self.folder.join(format!("spare-made-{:016x}.wal", self.number));
        let work = || {
            self.disk.open(&unfinished)?.set_len(0)?;
            let (mut file, zeros) = (self.disk.appender(&unfinished, 0)?, vec![0; ZEROS_BYTES]);
            let mut left = usize::try_from(self.bytes).map_err(io::Error::other)?;
            while left > 0 {
                let bytes = left.min(zeros.len());
                file.append(&zeros[..bytes])?;
                left -= bytes;
                // In slices, so that a sync of the log does not wait for the whole segment.
                if left.is_multiple_of(SPARE_SLICE_BYTES) {
                    file.sync()?;
                }
            }
            self.disk.rename(&unfinished, &path)?;
            self.disk.sync_folder(&self.folder)
        };
        work().map_err(|source| {
            // The log itself may need the space.
            drop(self.disk.remove(&unfinished));
            WalError::Disk { what: "prepare", path: path.clone(), source }
        })?;
        Ok(path)
    }
}

impl Wal {
    /// Opens the log in `folder`, or creates one. Returns the bodies of all records in order. Each holds its whole
    /// segment in memory, so copy those that are kept.
    pub fn open(
        disk: Arc<dyn Disk>,
        folder: &Path,
        options: Options,
        last_index: impl Fn(&[u8]) -> Option<u64>,
    ) -> Result<(Self, Vec<Bytes>), WalError> {
        let failed = |what, path: &Path| {
            let path = path.to_owned();
            move |source| WalError::Disk { what, path, source }
        };
        disk.create_folder(folder).map_err(failed("create", folder))?;
        // The program that created the files may have ended before it synced their names.
        disk.sync_folder(folder).map_err(failed("sync", folder))?;
        let names = disk.list(folder).map_err(failed("list", folder))?;
        for unfinished in names.iter().filter(|path| path.ends_with(UNFINISHED)) {
            disk.remove(unfinished).map_err(failed("remove", unfinished))?;
        }
        let (mut segments, spares) = sort_names(&names);
        let mut bodies = Vec::new();
        let mut full = VecDeque::new();
        let newest = segments.pop();
        let mut expected = segments.first().map(|(number, _)| *number);
        for (number, path) in segments {
            check_gap(folder, &mut expected, number)?;
            let mut segment = Segment { number, path, last_index: None };
            read_segment(&*disk, &mut segment, true, &mut bodies, &last_index)?;
            full.push_back(segment);
        }
        let location = Location { disk: disk.clone(), folder: folder.to_owned(), options };
        let Some((number, path)) = newest else {
            return Ok((Self::begin(location, spares, full, 1)?, bodies));
        };
        check_gap(folder, &mut expected, number)?;
        let mut current = Segment { number, path, last_index: None };
        let found = read_segment(&*disk, &mut current, false, &mut bodies, &last_index)?;
        let Some((file, scanned)) = found else {
            // A crash came before the header was synced, so the segment never had a record.
            disk.remove(&current.path).map_err(failed("remove", &current.path))?;
            return Ok((Self::begin(location, spares, full, number)?, bodies));
        };
        let bytes = file.len().map_err(failed("measure", &current.path))?;
        let end = if scanned.closed {
            Ok(scanned.end)
        } else {
            clear_tail(&*file, scanned.end..bytes, options)
        };
        let end = end.map_err(failed("write", &current.path))?;
        // An earlier process may have ended before its sync.
        file.sync().map_err(failed("sync", &current.path))?;
        let mut wal = Self {
            file: disk.appender(&current.path, end).map_err(failed("open", &current.path))?,
            disk,
            folder: folder.to_owned(),
            sizes: options.sizes,
            full,
            current,
            end,
            synced: scanned.end,
            bytes,
            spares,
        };
        if scanned.closed {
            wal.next_segment(0)?;
        }
        Ok((wal, bodies))
    }

    /// Writes records. They survive a crash only after [`Wal::sync`].
    ///
    /// `state` becomes the first record of each segment that this call begins, since its older
    /// records are removed with their segments.
    pub fn write(&mut self, records: &[WalRecord], state: &[u8]) -> Result<(), WalError> {
        let mut out = Vec::new();
        for record in records {
            let length = frame::framed_bytes(record.body.len());
            if self.end + length + frame::END_BYTES > self.bytes {
                self.flush(&mut out)?;
                self.rotate(length + frame::framed_bytes(state.len()), state)?;
            }
            frame::write(&mut out, self.current.number, self.end, self.synced, &record.body);
            self.end += length;
            self.current.last_index = self.current.last_index.max(record.last_index);
        }
        self.flush(&mut out)
    }

    /// Syncs all written records.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.file.sync().map_err(self.failed("sync"))?;
        self.synced = self.end;
        Ok(())
    }

    /// Removes the oldest segments, as long as they have no entry above `index`.
    pub fn purge(&mut self, index: u64) -> Result<(), WalError> {
        let gone = |segment: &Segment| segment.last_index.is_none_or(|last| last <= index);
        while let Some(segment) = self.full.pop_front_if(|segment| gone(segment)) {
            self.retire(segment)?;
        }
        Ok(())
    }

    /// Returns the maker of the next spare segment once the current one is half full; `None` if
    /// there is a spare.
    pub fn needs_spare(&self) -> Option<SpareMaker> {
        let soon = self.end >= self.bytes / 2;
        (soon && self.spares.is_empty()).then(|| SpareMaker {
            disk: self.disk.clone(),
            folder: self.folder.clone(),
            bytes: self.sizes.segment_bytes,
            number: self.current.number,
        })
    }

    /// Adds a spare segment that was prepared.
    pub fn add_spare(&mut self, spare: PathBuf) {
        self.spares.push(spare);
    }

    /// Returns the number of segments.
    pub fn segments(&self) -> usize {
        self.full.len() + 1
    }

    /// Creates segment `number` behind the full ones.
    fn begin(
        location: Location,
        mut spares: Vec<PathBuf>,
        full: VecDeque<Segment>,
        number: u64,
    ) -> Result<Self, WalError> {
        let Location { disk, folder, options } = location;
        let sizes = options.sizes;
        let bytes = if number == 1 { sizes.first_bytes } else { sizes.segment_bytes };
        let (path, file) = make_segment(&*disk, &folder, number, bytes, &mut spares)?;
        let end = frame::HEADER_BYTES;
        Ok(Self {
            disk,
            folder,
            sizes,
            full,
            current: Segment { number, path, last_index: None },
            file,
            end,
            synced: end,
            bytes,
            spares,
        })
    }

    fn flush(&mut self, out: &mut Vec<u8>) -> Result<(), WalError> {
        if !out.is_empty() {
            self.file.append(out).map_err(self.failed("write"))?;
            out.clear();
        }
        Ok(())
    }

    /// Closes the current segment and begins the next one, with room for `needed` bytes.
    fn rotate(&mut self, needed: u64, state: &[u8]) -> Result<(), WalError> {
        let mut out = Vec::new();
        frame::write_end(&mut out, self.current.number, self.end, self.synced);
        self.file.append(&out).map_err(self.failed("write"))?;
        self.file.sync().map_err(self.failed("sync"))?;
        self.next_segment(needed)?;
        out.clear();
        frame::write(&mut out, self.current.number, self.end, self.synced, state);
        self.file.append(&out).map_err(self.failed("write"))?;
        self.end += frame::framed_bytes(state.len());
        Ok(())
    }

    fn next_segment(&mut self, needed: u64) -> Result<(), WalError> {
        let number = self.current.number + 1;
        let room = frame::HEADER_BYTES + needed + frame::END_BYTES;
        let bytes = self.sizes.segment_bytes.max(room);
        let (path, file) =
            make_segment(&*self.disk, &self.folder, number, bytes, &mut self.spares)?;
        let next = Segment { number, path, last_index: None };
        self.full.push_back(std::mem::replace(&mut self.current, next));
        self.file = file;
        self.bytes = bytes;
        self.end = frame::HEADER_BYTES;
        self.synced = self.end;
        Ok(())
    }

    fn retire(&mut self, segment: Segment) -> Result<(), WalError> {
        let path = segment.path;
        let failed = |what| {
            let path = path.clone();
            move |source| WalError::Disk { what, path, source }
        };
        if self.spares.len() >= SPARES_MAX {
            return self.disk.remove(&path).map_err(failed("remove"));
        }
        let spare = self.folder.join(format!("spare-{:016x}.wal", segment.number));
        self.disk.rename(&path, &spare).map_err(failed("rename"))?;
        self.spares.push(spare);
        Ok(())
    }

    fn failed(&self, what: &'static str) -> impl FnOnce(io::Error) -> WalError {
        move |source| WalError::Disk { what, path: self.current.path.clone(), source }
    }
}

/// Splits the names in the directory into segments, oldest first, and spares.
fn sort_names(names: &[PathBuf]) -> (Vec<(u64, PathBuf)>, Vec<PathBuf>) {
    let mut segments = Vec::new();
    let mut spares = Vec::new();
    for path in names {
        let Some(name) = path.file_name().and_then(|name| name.to_str()) else { continue };
        let Some(name) = name.strip_suffix(".wal") else { continue };
        if name.starts_with("spare-") {
            spares.push(path.clone());
        } else if let Ok(number) = u64::from_str_radix(name, 16) {
            segments.push((number, path.clone()));
        }
    }
    segments.sort();
    (segments, spares)
}

fn check_gap(folder: &Path, expected: &mut Option<u64>, number: u64) -> Result<(), WalError> {
    if let Some(missing) = expected.filter(|expected| *expected != number) {
        return Err(WalError::Gap { folder: folder.to_owned(), missing });
    }
    *expected = Some(number + 1);
    Ok(())
}

/// Reads the records of a segment; `None` if it has no header.
fn read_segment(
    disk: &dyn Disk,
    segment: &mut Segment,
    must_be_closed: bool,
    bodies: &mut Vec<Bytes>,
    last_index: impl Fn(&[u8]) -> Option<u64>,
) -> Result<Option<OpenedSegment>, WalError> {
    let path = segment.path.clone();
    let failed = |source| WalError::Disk { what: "read", path: path.clone(), source };
    let file = disk.open(&segment.path).map_err(failed)?;
    let bytes = usize::try_from(file.len().map_err(failed)?).unwrap_or(usize::MAX);
    // The allocator would keep megabytes of such a buffer resident for as long as the member runs.
    let mut image = memmap2::MmapMut::map_anon(bytes).map_err(failed)?;
    file.read_at(0, &mut image).map_err(failed)?;
    let image = Bytes::from_owner(image);
    let corrupt = |offset| WalError::Corrupt { path: path.clone(), offset };
    match frame::header(&image, segment.number) {
        frame::HeaderCheck::Valid => {}
        frame::HeaderCheck::OtherFormat(found) => return Err(WalError::Format { path, found }),
        frame::HeaderCheck::Missing
            if must_be_closed || !frame::is_unused(&image, segment.number) =>
        {
            return Err(corrupt(0));
        }
        frame::HeaderCheck::Missing => return Ok(None),
    }
    let scanned = scan(&image, segment.number, |body| {
        segment.last_index = segment.last_index.max(last_index(body));
        bodies.push(image.slice_ref(body));
    });
    if scanned.damaged || (must_be_closed && !scanned.closed) {
        return Err(corrupt(scanned.end));
    }
    Ok(Some((file, scanned)))
}

/// Creates a segment of zeros with its header, and syncs the file and its name.
fn make_segment(
    disk: &dyn Disk,
    folder: &Path,
    number: u64,
    bytes: u64,
    spares: &mut Vec<PathBuf>,
) -> Result<(PathBuf, Box<dyn Appender>), WalError> {
    let path = folder.join(format!("{number:016x}.wal"));
    let failed = |source| WalError::Disk { what: "prepare", path: path.clone(), source };
    let mut work = || {
        // Old records in a spare are ignored: their checksums have another segment number.
        let reused = spares.pop();
        if let Some(spare) = &reused {
            disk.rename(spare, &path)?;
            // This comes first: a power failure could restore the old name, which is that of a
            // complete segment.
            disk.sync_folder(folder)?;
        }
        let file = disk.open(&path)?;
        let start = if reused.is_some() { file.len()?.min(bytes) } else { 0 };
        write_zeros(&*file, start, bytes)?;
        file.write_at(0, &frame::header_bytes(number))?;
        file.sync()?;
        disk.sync_folder(folder)?;
        disk.appender(&path, frame::HEADER_BYTES)
    };
    let file = work().map_err(failed)?;
    Ok((path, file))
}

fn write_zeros(file: &dyn DiskFile, start: u64, end: u64) -> io::Result<()> {
    let zeros = vec![0; ZEROS_BYTES];
    let mut at = start;
    while at < end {
        let bytes = usize::try_from(end - at).unwrap_or(usize::MAX).min(zeros.len());
        file.write_at(at, &zeros[..bytes])?;
        at += bytes as u64;
    }
    Ok(())
}

/// Clears the torn tail of a crash, so that it never appears behind later records. Returns the offset of the
/// next record.
fn clear_tail(file: &dyn DiskFile, tail: Range<u64>, options: Options) -> io::Result<u64> {
    if options.keep_torn_tail {
        return last_used(file, tail.start, tail.end);
    }
    clear(file, tail.start, tail.end).map(|()| tail.start)
}

/// Clears the bytes from `start` to `end`. Writes only where they are not zero, since most of a
/// tail is unused.
fn clear(file: &dyn DiskFile, start: u64, end: u64) -> io::Result<()> {
    let mut piece = vec![0; ZEROS_BYTES];
    let mut at = start;
    while at < end {
        let bytes = usize::try_from(end - at).unwrap_or(usize::MAX).min(piece.len());
        file.read_at(at, &mut piece[..bytes])?;
        if piece[..bytes].iter().any(|byte| *byte != 0) {
            write_zeros(file, at, at + bytes as u64)?;
        }
        at += bytes as u64;
    }
    Ok(())
}

/// Returns the end of the bytes that are not zero. Only the planted mistake continues there.
fn last_used(file: &dyn DiskFile, from: u64, bytes: u64) -> io::Result<u64> {
    let length = file.len()?.min(bytes).saturating_sub(from);
    let mut tail = vec![0; usize::try_from(length).unwrap_or(usize::MAX)];
    file.read_at(from, &mut tail)?;
    let used = tail.iter().rposition(|byte| *byte != 0).map_or(0, |at| at as u64 + 1);
    Ok(from + used.next_multiple_of(RECORD_HEADER_BYTES as u64))
}

#[cfg(test)]
mod tests;
