//! Superblock of ext4: name and size of the file system, and reasons for a check.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use base::image::Uuid;

/// Offset and size of the superblock, in bytes.
pub(crate) const SUPERBLOCK_AT: u64 = 1024;
pub(crate) const SUPERBLOCK_BYTES: usize = 1024;

const MAGIC: u16 = 0xef53;
/// Feature `64bit`: the number of blocks has an upper half.
const FEATURE_64BIT: u32 = 0x80;
/// Blocks of ext4 have 1 KiB to 64 KiB.
const BLOCK_SHIFT_MAX: u32 = 6;

/// Flags of the file system's state (`EXT4_VALID_FS`, `EXT4_ERROR_FS`).
const CLEAN: u16 = 1;
const ERRORS: u16 = 2;

/// Superblock of an ext4 file system.
#[derive(Debug)]
pub(crate) struct Superblock([u8; SUPERBLOCK_BYTES]);

/// Numbers of blocks in a file system. The free ones include the reserved ones.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Blocks {
    /// Size of one block.
    pub(crate) size_bytes: u64,
    pub(crate) all: u64,
    pub(crate) reserved: u64,
    pub(crate) free: u64,
}

/// Reason for a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The kernel or a person has marked the file system as damaged.
    Errors,
    /// The state is not clean: a file system without a journal was not unmounted.
    NotClean,
    /// The number of mounts has reached its limit.
    Mounts,
    /// The last check is older than the limit.
    Age,
}

impl Superblock {
    /// Reads the superblock of a device. Returns `None` if it is not ext4.
    pub(crate) fn read(device: &File) -> io::Result<Option<Self>> {
        let mut bytes = [0; SUPERBLOCK_BYTES];
        device.read_exact_at(&mut bytes, SUPERBLOCK_AT)?;
        Ok(Self::parse(&bytes))
    }

    fn parse(bytes: &[u8; SUPERBLOCK_BYTES]) -> Option<Self> {
        let superblock = Self(*bytes);
        let is_ext4 = superblock.u16_at(56) == MAGIC && superblock.u32_at(24) <= BLOCK_SHIFT_MAX;
        is_ext4.then_some(superblock)
    }

    /// Returns the label of the file system.
    pub(crate) fn label(&self) -> &[u8] {
        self.0[120..136].split(|byte| *byte == 0).next().unwrap_or_default()
    }

    /// Returns the UUID of the file system.
    pub(crate) fn uuid(&self) -> Uuid {
        Uuid(std::array::from_fn(|at| self.0[104 + at]))
    }

    /// Returns the size of the file system in bytes, or `None` on an overflow.
    pub(crate) fn size_bytes(&self) -> Option<u64> {
        let blocks = self.blocks();
        blocks.all.checked_mul(blocks.size_bytes)
    }

    /// Returns the numbers of blocks. That of the free ones is exact only after a clean unmount.
    pub(crate) fn blocks(&self) -> Blocks {
        let is_wide = self.u32_at(96) & FEATURE_64BIT != 0;
        let [all, reserved, free] = [(4, 336), (8, 340), (12, 344)].map(|(lower, upper)| {
            let upper = if is_wide { self.u32_at(upper) } else { 0 };
            u64::from(upper) << 32 | u64::from(self.u32_at(lower))
        });
        Blocks { size_bytes: 1024 << self.u32_at(24), all, reserved, free }
    }

    /// Returns the reason for a check at `now`, in seconds since the Unix epoch. The rules are
    /// those of `e2fsck -p`. A journal to replay is not a reason.
    pub(crate) fn check_due(&self, now: u64) -> Option<Reason> {
        let (state, mounts, mounts_max) = (self.u16_at(58), self.u16_at(52), self.u16_at(54));
        // 0 and -1 disable the limit.
        let limited = (1..=i16::MAX.unsigned_abs()).contains(&mounts_max);
        let checked = u64::from(self.0[0x277]) << 32 | u64::from(self.u32_at(64));
        let interval = u64::from(self.u32_at(68));
        if state & ERRORS != 0 {
            Some(Reason::Errors)
        } else if state & CLEAN == 0 {
            Some(Reason::NotClean)
        } else if limited && mounts >= mounts_max {
            Some(Reason::Mounts)
        } else if interval > 0 && now.saturating_sub(checked) >= interval {
            Some(Reason::Age)
        } else {
            None
        }
    }

    fn u16_at(&self, at: usize) -> u16 {
        u16::from_le_bytes([self.0[at], self.0[at + 1]])
    }

    fn u32_at(&self, at: usize) -> u32 {
        u32::from_le_bytes(std::array::from_fn(|byte| self.0[at + byte]))
    }
}

/// Returns a superblock like that of `mke2fs`, with `blocks` blocks of 4 KiB.
#[cfg(test)]
pub(crate) fn example(blocks: u64, wide: bool) -> [u8; SUPERBLOCK_BYTES] {
    let mut bytes = [0; SUPERBLOCK_BYTES];
    let blocks = blocks.to_le_bytes();
    bytes[4..8].copy_from_slice(&blocks[..4]);
    bytes[336..340].copy_from_slice(&blocks[4..]);
    bytes[24] = 2;
    bytes[54..56].copy_from_slice(&u16::MAX.to_le_bytes());
    bytes[56..58].copy_from_slice(&MAGIC.to_le_bytes());
    bytes[58..60].copy_from_slice(&CLEAN.to_le_bytes());
    bytes[96] = if wide { 0x80 } else { 0 };
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_has_an_upper_half_with_its_feature() {
        let size = |blocks, wide| Superblock::parse(&example(blocks, wide)).unwrap().size_bytes();
        assert_eq!(size(262_144, true), Some(1 << 30));
        assert_eq!(size(1 << 33, true), Some(1 << 45));
        assert_eq!(size(1 << 33, false), Some(0));
        assert!(Superblock::parse(&[0; SUPERBLOCK_BYTES]).is_none());
    }

    #[test]
    fn check_is_due_for_errors_mounts_and_age() {
        const NOW: u64 = 10_000;
        let due = |change: &dyn Fn(&mut [u8; SUPERBLOCK_BYTES])| {
            let mut bytes = example(1, true);
            change(&mut bytes);
            Superblock::parse(&bytes).unwrap().check_due(NOW)
        };
        assert_eq!(due(&|_| ()), None);
        assert_eq!(due(&|bytes| bytes[58] = 3), Some(Reason::Errors));
        assert_eq!(due(&|bytes| bytes[58] = 0), Some(Reason::NotClean));
        // Feature for a journal to replay.
        assert_eq!(due(&|bytes| bytes[96] |= 4), None);
        let mounted = |mounts, most: i16| {
            due(&|bytes| {
                bytes[52] = mounts;
                bytes[54..56].copy_from_slice(&most.to_le_bytes());
            })
        };
        assert_eq!(mounted(9, 10), None);
        assert_eq!(mounted(10, 10), Some(Reason::Mounts));
        assert_eq!([mounted(10, 0), mounted(10, -1)], [None, None]);
        let checked = |at: u32, interval: u32| {
            due(&|bytes| {
                bytes[64..68].copy_from_slice(&at.to_le_bytes());
                bytes[68..72].copy_from_slice(&interval.to_le_bytes());
            })
        };
        assert_eq!(checked(9_000, 1_000), Some(Reason::Age));
        assert_eq!([checked(9_001, 1_000), checked(0, 0), checked(20_000, 1_000)], [None; 3]);
    }
}
