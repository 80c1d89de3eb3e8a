//! Finds out what a device holds.

use super::{block, gpt, uuid};
use crate::ignition::Target;
use crate::ignition::error::{IgnitionError, refuse};

/// Types of `blkid` for a member of an array and for an encrypted volume.
pub(super) const RAID_MEMBER: &str = "linux_raid_member";
pub(super) const LUKS: &str = "crypto_LUKS";

/// Exit codes of `blkid`.
const NOTHING_FOUND: i32 = 2;
const AMBIVALENT: i32 = 8;

/// Number of bytes at the start of a file system that have its size. That of btrfs is the last.
const HEAD_BYTES: u64 = 68 << 10;

/// Content of a device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Signature {
    /// Type of the file system, or else of the partition table.
    pub(super) kind: String,
    pub(super) label: String,
    pub(super) uuid: String,
    /// Type of the partition table. It may be empty.
    pub(super) table: String,
    /// Size that the file system states. It is 0 for other content.
    pub(super) bytes: u64,
}

impl Signature {
    /// Returns the first difference to what a config asks for. An empty label or UUID accepts any.
    pub(super) fn difference(&self, kind: &str, label: &str, uuid: &str) -> Option<String> {
        if self.kind != kind {
            Some(format!("it has `{}`", self.kind))
        } else if !label.is_empty() && label != self.label {
            Some(format!("its label is `{}`", self.label))
        } else if !uuid.is_empty() && uuid::digits(uuid) != uuid::digits(&self.uuid) {
            Some(format!("its UUID is {}", self.uuid))
        } else {
            None
        }
    }
}

/// Looks at a device, or at a part of it. Returns `None` only if it could be read and has nothing.
pub(super) async fn signature(
    target: &Target,
    node: &str,
    part: Option<block::Extent>,
) -> Result<Option<Signature>, IgnitionError> {
    // `blkid` has one exit code for a device without signatures and for one that it cannot read.
    let (start, bytes) = match part {
        Some(part) => (part.start, part.bytes),
        None => (0, block::bytes_of(node)?),
    };
    let head = block::read(node, start, bytes.min(HEAD_BYTES).try_into().unwrap_or_default())?;
    let mut words = ["blkid", "--probe", "--output=udev", node].map(str::to_owned).to_vec();
    if let Some(part) = part {
        words.extend([format!("--offset={}", part.start), format!("--size={}", part.bytes)]);
    }
    let ended = target.call(&words, "").await?;
    let mut found = parse(&String::from_utf8_lossy(&ended.output));
    match ended.code {
        Some(0 | NOTHING_FOUND) if ended.errors.is_empty() => {}
        Some(AMBIVALENT) => "several file systems".clone_into(&mut found.kind),
        Some(_) | None => {
            let why = String::from_utf8_lossy(&ended.errors);
            return refuse(format!("`blkid` cannot read `{node}`: {}", why.trim()));
        }
    }
    // `blkid` overlooks a GPT that has lost its first sector.
    if found.kind.is_empty()
        && part.is_none()
        && block::parent(node).is_none()
        && table(node)? != gpt::StoredTable::default()
    {
        "gpt".clone_into(&mut found.kind);
        "gpt".clone_into(&mut found.table);
    }
    found.bytes = stated_bytes(&found.kind, &head).unwrap_or_default();
    Ok((!found.kind.is_empty()).then_some(found))
}

/// Reads both copies of a disk's GPT.
pub(super) fn table(disk: &str) -> Result<gpt::StoredTable, IgnitionError> {
    let sector_bytes = block::sector_bytes(disk)?;
    let sectors = block::bytes_of(disk)? / sector_bytes;
    Ok(gpt::read(sector_bytes, sectors, |offset, bytes| block::read(disk, offset, bytes))?)
}

/// Returns the value of a line `KEY=VALUE`, or an empty text.
pub(super) fn value<'a>(lines: &'a str, key: &str) -> &'a str {
    lines.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).unwrap_or_default()
}

fn parse(lines: &str) -> Signature {
    let kinds =
        ["ID_FS_TYPE", "ID_FS_AMBIVALENT", "ID_PART_TABLE_TYPE"].map(|key| value(lines, key));
    // udev writes a space as `\x20`.
    let label = value(lines, "ID_FS_LABEL_ENC").replace('%', "%25").replace("\\x", "%");
    Signature {
        kind: kinds.into_iter().find(|kind| !kind.is_empty()).unwrap_or_default().to_owned(),
        label: percent_encoding::percent_decode_str(&label).decode_utf8_lossy().into(),
        uuid: value(lines, "ID_FS_UUID").to_owned(),
        table: value(lines, "ID_PART_TABLE_TYPE").to_owned(),
        bytes: 0,
    }
}

/// Returns the size in the superblock of a file system. Older versions of `blkid` do not print it.
fn stated_bytes(kind: &str, head: &[u8]) -> Option<u64> {
    /// Feature of ext4 that gives the number of blocks 32 more bits.
    const EXT4_64BIT: u64 = 0x80;
    let join = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
    let field = |at: usize, bytes: usize| head.get(at..at + bytes).unwrap_or_default().iter();
    let little = |at: usize, bytes: usize| field(at, bytes).rev().fold(0, join);
    let big = |at: usize, bytes: usize| field(at, bytes).fold(0, join);
    let (blocks, block_bytes) = match kind {
        "ext4" => {
            let high = if little(0x460, 4) & EXT4_64BIT == 0 { 0 } else { little(0x550, 4) };
            (high << 32 | little(0x404, 4), 1024u64.checked_shl(little(0x418, 4).try_into().ok()?)?)
        }
        "xfs" => (big(8, 8), big(4, 4)),
        "btrfs" => (little(0x1_00d1, 8), 1),
        "vfat" => (little(0x13, 2).max(little(0x20, 4)), little(0x0b, 2)),
        "swap" => (little(0x404, 4) + 1, 4096),
        _ => return None,
    };
    blocks.checked_mul(block_bytes)
}
