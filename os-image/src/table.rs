//! Writer for the GUID partition table.

use std::fs::File;

use base::image::{NEW_DISK, RootHash};
use gpt::disk::LogicalBlockSize;
use gpt::mbr::ProtectiveMBR;
use gpt::partition::Partition;
use gpt::partition_types::{OperatingSystem, Type};
use uuid::Uuid;

use crate::layout::{Layout, SECTOR_BYTES, fixed_uuid};

/// Error while the table is written.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    #[error("cannot write the protective MBR")]
    Protective(#[source] gpt::mbr::MBRError),
    #[error("cannot write the partition table")]
    Table(#[source] gpt::GptError),
}

/// Writes the partition table of `layout`. The UUIDs of slot A come from its root hash, all others
/// from the labels.
pub fn write(disk: &mut File, layout: &Layout, hash: &RootHash) -> Result<(), TableError> {
    let sectors = u32::try_from(layout.bytes / SECTOR_BYTES - 1).unwrap_or(u32::MAX);
    let mbr = ProtectiveMBR::with_lb_size(sectors);
    mbr.overwrite_lba0(disk).map_err(TableError::Protective)?;
    let config = gpt::GptConfig::new().writable(true).logical_block_size(LogicalBlockSize::Lb512);
    let new_disk = Uuid::from_bytes(NEW_DISK.0);
    let mut table = config.create_from_device(disk, Some(new_disk)).map_err(TableError::Table)?;
    let rows = (1u32..).zip(&layout.partitions).map(|(number, partition)| {
        let row = Partition {
            part_type_guid: Type { guid: partition.kind, os: OperatingSystem::None },
            part_guid: partition_uuid(&partition.label, hash),
            first_lba: partition.offset / SECTOR_BYTES,
            last_lba: (partition.offset + partition.bytes) / SECTOR_BYTES - 1,
            flags: 0,
            name: partition.label.clone(),
        };
        (number, row)
    });
    table.update_partitions(rows.collect()).map_err(TableError::Table)?;
    table.write_inplace().map_err(TableError::Table)
}

fn partition_uuid(label: &str, hash: &RootHash) -> Uuid {
    match label {
        "USR-A" => Uuid::from_bytes(hash.usr_uuid().0),
        "USR-A-VERITY" => Uuid::from_bytes(hash.verity_uuid().0),
        other => fixed_uuid(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{files, layout};

    #[test]
    fn written_table_is_read_back() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk");
        let layout = layout::plan(base::board::Board::OWN).unwrap();
        let mut disk = files::sparse(&path, layout.bytes).unwrap();
        let digits = "0123456789abcdef0123456789abcdeffedcba9876543210fedcba9876543210";
        write(&mut disk, &layout, &RootHash::parse(digits).unwrap()).unwrap();
        let table = gpt::GptConfig::new().open(&path).unwrap();
        let disk_guid = table.backup_header().unwrap().disk_guid.to_string();
        assert_eq!(disk_guid, "00000000-0000-0000-0000-000000000001");
        let rows: Vec<(&str, String)> = table
            .partitions()
            .values()
            .map(|row| (row.name.as_str(), row.part_guid.to_string()))
            .collect();
        let fixed = |label| (label, fixed_uuid(label).to_string());
        let expected = [
            fixed("EFI-SYSTEM"),
            ("USR-A", "01234567-89ab-cdef-0123-456789abcdef".to_owned()),
            ("USR-A-VERITY", "fedcba98-7654-3210-fedc-ba9876543210".to_owned()),
            fixed("USR-B"),
            fixed("USR-B-VERITY"),
            fixed("OEM"),
            fixed("ROOT"),
            fixed("BIOS-BOOT"),
        ];
        assert_eq!(rows, expected);
    }
}
