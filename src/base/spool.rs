//! A directory of lines that drops its oldest ones. One process appends, and any number may read.
//!
//! The lines are in segments, named `NUMBER-TIME`. Their count and their size are limited, and no limit needs a correct
//! clock. Nothing is synced, so the last line of a segment may be torn. All calls block.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// Full segments of a spool.
const SEGMENTS_MAX: u64 = 32;
/// Most bytes of one read at a [`Position`]. No line may be longer.
const READ_BYTES_MAX: u64 = 1 << 20;

/// Amount of lines that a spool keeps: whichever is less.
#[derive(Debug, Clone, Copy)]
pub struct Extent {
    pub bytes: u64,
    pub seconds: u64,
}

/// One file of a spool.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Segment {
    number: u64,
    /// Unix time of its first line.
    pub began: u64,
    pub bytes: u64,
    pub path: PathBuf,
}

/// Place of a reader that follows a spool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    number: u64,
    offset: u64,
}

/// Whole lines behind a [`Position`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Chunk {
    pub lines: Vec<u8>,
    /// `true` if lines before them were dropped unread.
    pub has_gap: bool,
}

impl Segment {
    /// Returns its whole lines, up to the size at its listing. One that is gone since has none.
    pub fn read(&self) -> Vec<u8> {
        self.read_at(0, self.bytes)
    }

    /// The same for the first ones from an offset on.
    pub fn read_from(&self, offset: u64) -> Vec<u8> {
        self.read_at(offset, READ_BYTES_MAX)
    }

    fn read_at(&self, offset: u64, length_max: u64) -> Vec<u8> {
        let length = self.bytes.saturating_sub(offset).min(length_max);
        let mut bytes = vec![0; usize::try_from(length).unwrap_or(0)];
        let read = File::open(&self.path).and_then(|file| file.read_exact_at(&mut bytes, offset));

        let end = read.ok().and_then(|()| bytes.iter().rposition(|byte| *byte == b'\n'));
        bytes.truncate(end.map_or(0, |at| at + 1));
        bytes
    }

    fn is_torn(&self) -> bool {
        self.bytes > 0 && self.read_at(self.bytes - 1, 1).is_empty()
    }
}

/// Returns the segments, the oldest first. A missing directory has none.
pub fn segments(directory: &Path) -> Vec<Segment> {
    let segment = |entry: fs::DirEntry| {
        let name = entry.file_name();
        let (number, began) = name.to_str()?.split_once('-')?;
        Some(Segment {
            number: number.parse().ok()?,
            began: began.parse().ok()?,
            bytes: entry.metadata().ok()?.len(),
            path: entry.path(),
        })
    };

    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut all: Vec<_> = entries.filter_map(segment).collect();
    all.sort();
    all
}

/// Returns the segments that may have lines from a Unix time on.
pub fn segments_since(directory: &Path, since: u64) -> Vec<Segment> {
    let mut all = segments(directory);
    let older = all.iter().skip(1).take_while(|next| next.began < since).count();
    all.split_off(older)
}

/// Splits the text of a segment or a chunk.
pub fn lines(text: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty())
}

/// Appends whole lines at a Unix time, and drops the oldest segments.
pub fn append(directory: &Path, extent: Extent, lines: &[u8], now: u64) -> io::Result<()> {
    let mut all = segments(directory);
    let has_room = |last: &&Segment| {
        last.bytes < extent.bytes / SEGMENTS_MAX
            && now.abs_diff(last.began) < extent.seconds.div_ceil(SEGMENTS_MAX)
            && !last.is_torn()
    };

    let path = if let Some(last) = all.last().filter(has_room) {
        last.path.clone()
    } else {
        let mut bytes = lines.len() as u64;
        let fits = |(count, segment): &(u64, &Segment)| {
            bytes += segment.bytes;
            *count < SEGMENTS_MAX && bytes <= extent.bytes
        };
        let dropped = all.len() - (0..).zip(all.iter().rev()).take_while(fits).count();
        // An emptied spool repeats no number, so a reader sees the gap.
        let number = all.last().map_or(now.saturating_mul(1_000), |last| last.number + 1);
        all.drain(..dropped).try_for_each(|segment| fs::remove_file(segment.path))?;

        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        directory.join(format!("{number}-{now}"))
    };
    File::options().create(true).append(true).mode(0o600).open(path)?.write_all(lines)
}

/// Removes the segments that may have a line older than some seconds, at a Unix time.
pub fn expire(directory: &Path, seconds: u64, now: u64) -> io::Result<()> {
    let mut old = segments(directory).into_iter().filter(|it| now.abs_diff(it.began) >= seconds);
    old.try_for_each(|segment| fs::remove_file(segment.path))
}

impl Position {
    /// Returns the place behind the whole lines of some listed segments.
    pub fn behind(segments: &[Segment]) -> Self {
        let Some(last) = segments.last() else { return Self::default() };
        let start = last.bytes.saturating_sub(READ_BYTES_MAX);
        Self { number: last.number, offset: start + last.read_at(start, u64::MAX).len() as u64 }
    }

    /// Returns the next lines, and moves behind them. There are none at the end.
    pub fn read(&mut self, directory: &Path) -> Chunk {
        let mut all = segments(directory);
        if all.is_empty() {
            *self = Self::default();
        }
        let has_gap = *self != Self::default() && all.iter().all(|it| it.number != self.number);
        if !has_gap {
            all.retain(|segment| segment.number >= self.number);
        }

        for segment in all {
            if segment.number != self.number {
                *self = Self { number: segment.number, offset: 0 };
            }
            let lines = segment.read_from(self.offset);
            if !lines.is_empty() {
                self.offset += lines.len() as u64;
                return Chunk { lines, has_gap };
            }
        }
        Chunk::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXTENT: Extent = Extent { bytes: 3_200, seconds: 3_200 };

    fn text(directory: &Path) -> String {
        String::from_utf8(segments(directory).iter().flat_map(Segment::read).collect()).unwrap()
    }

    #[test]
    fn flood_and_a_jumping_clock_stay_within_the_extent() {
        for clock in [|_| 7, |step| step % 2 * 1_000_000] as [fn(u64) -> u64; 2] {
            let directory = tempfile::tempdir().unwrap();
            for step in 0..600 {
                append(directory.path(), EXTENT, format!("{step:09}\n").as_bytes(), clock(step))
                    .unwrap();
                let all = segments(directory.path());
                assert!(all.len() <= 33 && all.iter().map(|it| it.bytes).sum::<u64>() <= 3_300);
            }
            assert!(text(directory.path()).contains("000000570\n000000571\n"));
        }
    }

    #[test]
    fn lines_last_for_the_seconds_of_the_extent() {
        let directory = tempfile::tempdir().unwrap();
        for time in (0..10_000).step_by(50) {
            append(directory.path(), EXTENT, format!("{time}\n").as_bytes(), time).unwrap();
        }
        assert!(text(directory.path()).starts_with("6700\n"));
        assert_eq!(segments_since(directory.path(), 9_850).len(), 2);

        expire(directory.path(), 150, 10_000).unwrap();
        assert_eq!(text(directory.path()), "9900\n9950\n");
    }

    #[test]
    fn torn_line_costs_no_other_one() {
        let directory = tempfile::tempdir().unwrap();
        append(directory.path(), EXTENT, b"a\nto", 1).unwrap();
        append(directory.path(), EXTENT, b"b\n", 1).unwrap();
        assert_eq!(text(directory.path()), "a\nb\n");
    }

    #[test]
    fn reader_gets_each_line_once_and_learns_of_a_gap() {
        let directory = tempfile::tempdir().unwrap();
        let add = |line: &str, now| append(directory.path(), EXTENT, line.as_bytes(), now).unwrap();
        add("old\n", 1);
        let mut position = Position::behind(&segments(directory.path()));
        add("a\n", 1);
        add("b\n", 500);

        let mut next = || position.read(directory.path());
        assert_eq!([next().lines, next().lines, next().lines], [&b"a\n"[..], b"b\n", b""]);
        expire(directory.path(), 0, 600).unwrap();
        add("c\n", 600);
        assert_eq!(next(), Chunk { lines: b"c\n".into(), has_gap: true });
    }
}
