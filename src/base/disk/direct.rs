//! Appends to a file past the kernel's cache (`O_DIRECT`).
//!
//! A sync of a few records through the cache spends most of its CPU time on the way into the cache and out
//! of it again.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use crate::disk::Appender;
use crate::linux_only;

/// Alignment of offsets, lengths and memory, in bytes. It suits all disks with sectors up to this size.
const BLOCK_BYTES: usize = 4096;
/// Largest write, in bytes.
const BUFFER_BYTES: usize = 256 << 10;

/// Appender that writes whole blocks. Each write repeats the beginning of its first block, as the kernel would
/// do with a page, and fills up the last one with zeros.
#[derive(Debug)]
pub(super) struct DirectAppender {
    file: File,
    /// Memory with [`BUFFER_BYTES`] aligned bytes at `start`.
    memory: Box<[u8]>,
    start: usize,
    /// Offset of the buffer in the file.
    offset: u64,
    /// Number of valid bytes in the buffer.
    filled: usize,
}

impl DirectAppender {
    /// Opens a file to write at `end`. Fails if its file system does not support that.
    pub(super) fn open(path: &Path, end: u64) -> io::Result<Self> {
        let mut options = File::options();
        let file: io::Result<File> =
            linux_only!(options.read(true).write(true).custom_flags(libc::O_DIRECT).open(path));
        let file = file?;
        let memory = vec![0; BUFFER_BYTES + BLOCK_BYTES].into_boxed_slice();
        let start = memory.as_ptr().addr().next_multiple_of(BLOCK_BYTES) - memory.as_ptr().addr();
        let offset = end - end % BLOCK_BYTES as u64;
        let filled = usize::try_from(end - offset).map_err(io::Error::other)?;
        let mut appender = Self { file, memory, start, offset, filled };
        // This also finds a disk with larger sectors.
        let read = appender.file.read_at(&mut appender.memory[start..][..BLOCK_BYTES], offset)?;
        if read < filled { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(appender) }
    }

    /// Writes the buffer, and keeps its incomplete block.
    fn write(&mut self) -> io::Result<()> {
        let blocks = &mut self.memory[self.start..][..self.filled.next_multiple_of(BLOCK_BYTES)];
        blocks[self.filled..].fill(0);
        self.file.write_all_at(blocks, self.offset)?;
        let complete = self.filled - self.filled % BLOCK_BYTES;
        blocks.copy_within(complete..self.filled, 0);
        self.offset += complete as u64;
        self.filled -= complete;
        Ok(())
    }
}

impl Appender for DirectAppender {
    fn append(&mut self, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let (now, later) = data.split_at(data.len().min(BUFFER_BYTES - self.filled));
            self.memory[self.start + self.filled..][..now.len()].copy_from_slice(now);
            self.filled += now.len();
            data = later;
            if self.filled == BUFFER_BYTES {
                self.write()?;
            }
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        if self.filled > 0 {
            self.write()?;
        }
        self.file.sync_data()
    }
}
