//! Position of each partition on the disk, computed from `layout.yaml`. Pure.

use base::board::Board;
use base::image::gpt::slot_types;
use base::yaml::{self, Node, YamlError};
use uuid::Uuid;

/// Sector size of the image in bytes.
pub const SECTOR_BYTES: u64 = 512;

/// Alignment of partitions in bytes, and size of the free space at both ends of the disk.
pub const ALIGNMENT_BYTES: u64 = 1 << 20;

/// Partition of GRUB. It has the free space before the first one, so that all others have the numbers and
/// places of released disks.
const BIOS_OFFSET: u64 = 64 * SECTOR_BYTES;
const BIOS_KIND: Uuid = Uuid::from_u128(0x2168_6148_6449_6e6f_744e_6565_6445_4649);

const PLAN: &str = include_str!("../layout.yaml");

/// Namespace for the UUIDs of partitions and file systems whose content does not determine one.
const NAMESPACE: Uuid = Uuid::from_u128(0x6b0f_2c1e_6d5a_4f0e_9a4c_0c02_eb0c_0001);

#[derive(Debug)]
struct PlannedPartition {
    label: String,
    mebibytes: u64,
    kind: Uuid,
}

impl PlannedPartition {
    fn read(node: &Node, board: Board) -> Option<Self> {
        let [usr, verity] = slot_types(board).map(|kind| Uuid::from_bytes(kind.0));
        let field = |name| node.get(name)?.text();
        let partition = Self {
            label: field("label")?,
            mebibytes: field("mebibytes")?.parse().ok()?,
            kind: match &*field("kind")? {
                "usr" => usr,
                "usr-verity" => verity,
                other => other.parse().ok()?,
            },
        };
        (node.entries().len() == 3).then_some(partition)
    }
}

/// Partition with its position on the disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Partition {
    pub label: String,
    /// Type of the partition.
    pub kind: Uuid,
    /// Offset in bytes.
    pub offset: u64,
    /// Size in bytes.
    pub bytes: u64,
}

/// Layout of the disk.
#[derive(Debug)]
pub struct Layout {
    /// Partitions, by their numbers.
    pub partitions: Vec<Partition>,
    /// Size of the disk in bytes.
    pub bytes: u64,
}

/// Error for an invalid `layout.yaml`, or for content that does not fit.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    #[error("layout.yaml is not a list of partitions")]
    Syntax(#[source] YamlError),
    /// A partition that the build needs is missing.
    #[error("layout.yaml has no partition `{0}`")]
    Absent(&'static str),
    /// The content exceeds its partition.
    #[error(
        "{label} needs {bytes} bytes, but has {room} on the disks of released versions\nhint: \
         remove files by drop.list, usr-modules.list or modules.list"
    )]
    TooLarge {
        /// Label of the partition.
        label: String,
        /// Size of the content.
        bytes: u64,
        /// Size of the partition.
        room: u64,
    },
}

/// Computes the layout from `layout.yaml`.
pub fn plan(board: Board) -> Result<Layout, LayoutError> {
    lay_out(PLAN, board)
}

fn lay_out(plan: &str, board: Board) -> Result<Layout, LayoutError> {
    let planned = yaml::parse(plan).map_err(LayoutError::Syntax)?;
    let mut offset = ALIGNMENT_BYTES;
    let mut partitions = Vec::new();
    for node in planned.elements() {
        let Some(PlannedPartition { label, mebibytes, kind }) = PlannedPartition::read(node, board)
        else {
            let message = "expected `label`, `mebibytes` and `kind`".to_owned();
            return Err(LayoutError::Syntax(YamlError { line: node.line, message }));
        };
        let bytes = mebibytes << 20;
        partitions.push(Partition { label, kind, offset, bytes });
        offset += bytes;
    }
    let (label, bytes) = ("BIOS-BOOT".to_owned(), ALIGNMENT_BYTES - BIOS_OFFSET);
    partitions.push(Partition { label, kind: BIOS_KIND, offset: BIOS_OFFSET, bytes });
    Ok(Layout { partitions, bytes: offset + ALIGNMENT_BYTES })
}

impl Partition {
    /// Refuses content that is larger than the partition.
    pub fn check_room(&self, bytes: u64) -> Result<(), LayoutError> {
        if bytes > self.bytes {
            let label = self.label.clone();
            return Err(LayoutError::TooLarge { label, bytes, room: self.bytes });
        }
        Ok(())
    }
}

impl Layout {
    pub fn partition(&self, label: &'static str) -> Result<&Partition, LayoutError> {
        self.partitions
            .iter()
            .find(|partition| partition.label == label)
            .ok_or(LayoutError::Absent(label))
    }
}

/// Returns a UUID that depends only on `name`.
pub fn fixed_uuid(name: &str) -> Uuid {
    Uuid::new_v5(&NAMESPACE, name.as_bytes())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn partitions_are_adjacent_and_root_is_last() {
        let mut layout = plan(Board::Amd64).unwrap();
        let bios = layout.partitions.pop().unwrap();
        let mut end = bios.offset + bios.bytes;
        for partition in &layout.partitions {
            assert_eq!(partition.offset, end, "{}", partition.label);
            assert_eq!(partition.bytes % ALIGNMENT_BYTES, 0);
            end += partition.bytes;
        }
        assert_eq!(layout.bytes, end + ALIGNMENT_BYTES);
        assert_eq!(layout.partitions.last().unwrap().label, "ROOT");
    }

    #[test]
    fn both_slots_have_the_same_size_and_type() {
        let layout = plan(Board::Amd64).unwrap();
        for (a, b) in [("USR-A", "USR-B"), ("USR-A-VERITY", "USR-B-VERITY")] {
            let (a, b) = (layout.partition(a).unwrap(), layout.partition(b).unwrap());
            assert_eq!((a.kind, a.bytes), (b.kind, b.bytes));
        }
    }

    /// A larger partition would let the build make updates that no installed machine can take.
    #[test]
    fn content_must_fit_the_disks_of_released_versions() {
        let layout = plan(Board::Amd64).unwrap();
        for (label, mebibytes) in [("EFI-SYSTEM", 256), ("USR-A", 512), ("USR-A-VERITY", 8)] {
            let partition = layout.partition(label).unwrap();
            partition.check_room(mebibytes << 20).unwrap();
            let refusal = partition.check_room((mebibytes << 20) + 1).unwrap_err();
            assert!(refusal.to_string().starts_with(&format!("{label} needs ")), "{refusal}");
        }
    }

    #[test]
    fn types_are_the_standard_ones() {
        let layout = plan(Board::Amd64).unwrap();
        let check = |label, kind: &gpt::partition_types::Type| {
            assert_eq!(layout.partition(label).unwrap().kind, kind.guid, "{label}");
        };
        check("EFI-SYSTEM", &gpt::partition_types::EFI);
        check("BIOS-BOOT", &gpt::partition_types::BIOS);
        check("OEM", &gpt::partition_types::LINUX_FS);
        check("ROOT", &gpt::partition_types::LINUX_ROOT_X64);
        let slot = layout.partition("USR-A").unwrap().kind.to_string();
        assert_eq!(slot, "8484680c-9521-48c6-9c11-b0720656f69e");
    }

    #[test]
    fn unknown_key_is_refused() {
        assert_matches!(
            lay_out("- { label: X, megabytes: 3 }", Board::Amd64),
            Err(LayoutError::Syntax(_))
        );
    }
}
