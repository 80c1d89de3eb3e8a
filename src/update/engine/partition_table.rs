//! Changes of partition UUIDs, which decide the slot that a root hash finds.
//!
//! A disk has two copies of its table. They are written one after the other, with a sync between
//! them, so a loss of power leaves at least one valid copy, old or new.

use std::io;

use base::disk::DiskFile;
use base::image::Uuid;
use base::image::gpt::{self, Header};

/// Offsets of fields in a header, in bytes.
const CRC: usize = 16;
const OWN_SECTOR: usize = 24;
const OTHER_SECTOR: usize = 32;
const ENTRIES_SECTOR: usize = 72;
const ENTRIES_CRC: usize = 88;
/// Offsets of fields in an entry, in bytes.
const UUID: usize = 16;
const LABEL: usize = 56;
const LABEL_END: usize = 128;

/// Sector of the first copy's header.
const FIRST_HEADER: u64 = 1;

/// Error while the partition table is read or changed.
#[derive(Debug, thiserror::Error)]
pub enum TableError {
    #[error("cannot access the partition table")]
    Disk(#[source] io::Error),
    #[error("both copies of the partition table are damaged")]
    Damaged,
    #[error("the disk has no partition `{0}`")]
    Missing(String),
}

/// Partition table of a disk.
#[derive(Debug)]
pub struct PartitionTable {
    sector_bytes: u64,
    /// Valid header sector, and the entries.
    head: Vec<u8>,
    entries: Vec<u8>,
    header: Header,
    /// `true` if the first copy is damaged.
    first_is_damaged: bool,
    last_sector: u64,
}

impl PartitionTable {
    /// Reads the first copy, or the backup if the first is damaged.
    pub fn read(disk: &dyn DiskFile, sector_bytes: u64) -> Result<Self, TableError> {
        let sectors = disk.len().map_err(TableError::Disk)? / sector_bytes;
        let (at, head, entries) =
            gpt::read_copy(sector_bytes, sectors, reader(disk)).ok_or(TableError::Damaged)?;
        let header = gpt::header(&head).ok_or(TableError::Damaged)?;
        let (first_is_damaged, last_sector) = (at != FIRST_HEADER, sectors - 1);
        Ok(Self { sector_bytes, head, entries, header, first_is_damaged, last_sector })
    }

    /// Returns the UUID of a partition.
    pub fn uuid(&self, label: &str) -> Result<Uuid, TableError> {
        gpt::uuid_at(&self.entries, self.entry(label)? + UUID).ok_or(TableError::Damaged)
    }

    /// Sets the UUID of a partition, and writes nothing yet.
    pub fn set_uuid(&mut self, label: &str, uuid: Uuid) -> Result<(), TableError> {
        let at = self.entry(label)? + UUID;
        self.entries[at..at + 16].copy_from_slice(&gpt::in_table_order(uuid));
        Ok(())
    }

    /// Writes both copies: a damaged one first, else the backup.
    pub fn write(&self, disk: &dyn DiskFile) -> Result<(), TableError> {
        let order = if self.first_is_damaged { [true, false] } else { [false, true] };
        order
            .into_iter()
            .try_for_each(|first| self.write_copy(disk, first))
            .map_err(TableError::Disk)
    }

    fn write_copy(&self, disk: &dyn DiskFile, first: bool) -> io::Result<()> {
        let sectors = (self.entries.len() as u64).div_ceil(self.sector_bytes);
        let (own, other, entries) = if first {
            (FIRST_HEADER, self.last_sector, FIRST_HEADER + 1)
        } else {
            (self.last_sector, FIRST_HEADER, self.last_sector - sectors)
        };
        let mut head = self.head.clone();
        for (at, sector) in [(OWN_SECTOR, own), (OTHER_SECTOR, other), (ENTRIES_SECTOR, entries)] {
            head[at..at + 8].copy_from_slice(&sector.to_le_bytes());
        }
        head[ENTRIES_CRC..ENTRIES_CRC + 4].copy_from_slice(&gpt::crc(&self.entries).to_le_bytes());
        let sum = gpt::header_crc(&head[..self.header.own_bytes]);
        head[CRC..CRC + 4].copy_from_slice(&sum.to_le_bytes());
        disk.write_at(entries * self.sector_bytes, &self.entries)?;
        disk.write_at(own * self.sector_bytes, &head)?;
        disk.sync()
    }

    /// Returns the offset of a partition's entry.
    fn entry(&self, label: &str) -> Result<usize, TableError> {
        let mut entries = self.entries.chunks_exact(self.header.entry_bytes);
        let number = entries.position(|entry| entry_label(entry).as_deref() == Some(label));
        let number = number.ok_or_else(|| TableError::Missing(label.to_owned()))?;
        Ok(number * self.header.entry_bytes)
    }
}

/// Returns the function through which [`gpt`] reads a disk.
pub(crate) fn reader(disk: &dyn DiskFile) -> impl Fn(u64, usize) -> Option<Vec<u8>> {
    move |at, length| {
        let mut bytes = vec![0; length];
        disk.read_at(at, &mut bytes).ok().map(|()| bytes)
    }
}

/// Returns the label of an entry: UTF-16 up to a zero.
fn entry_label(entry: &[u8]) -> Option<String> {
    let units = entry.get(LABEL..LABEL_END)?.as_chunks::<2>().0.iter();
    let units = units.map(|unit| u16::from_le_bytes(*unit));
    String::from_utf16(&units.take_while(|unit| *unit != 0).collect::<Vec<_>>()).ok()
}

/// Writes a table with these partitions to an empty disk of `bytes` bytes.
#[cfg(any(test, fuzzing))]
#[expect(clippy::unwrap_used, reason = "a test may panic")]
pub(crate) fn create(disk: &dyn DiskFile, bytes: u64, labels: &[&str]) {
    disk.set_len(bytes).unwrap();
    let mut entries = vec![0; 128 * 128];
    for (entry, label) in entries.as_chunks_mut::<128>().0.iter_mut().zip(labels) {
        let [kind, _] = gpt::slot_types(base::board::Board::Amd64);
        entry[..16].copy_from_slice(&gpt::in_table_order(kind));
        for (at, unit) in label.encode_utf16().enumerate() {
            entry[LABEL + 2 * at..LABEL + 2 * at + 2].copy_from_slice(&unit.to_le_bytes());
        }
    }
    let mut head = vec![0; 512];
    head[..8].copy_from_slice(b"EFI PART");
    head[12..16].copy_from_slice(&92u32.to_le_bytes());
    head[80..84].copy_from_slice(&128u32.to_le_bytes());
    head[84..88].copy_from_slice(&128u32.to_le_bytes());
    let sum = gpt::header_crc(&head[..92]);
    head[CRC..CRC + 4].copy_from_slice(&sum.to_le_bytes());
    let header = gpt::header(&head).unwrap();
    let last_sector = bytes / 512 - 1;
    PartitionTable {
        sector_bytes: 512,
        head,
        entries,
        header,
        first_is_damaged: true,
        last_sector,
    }
    .write(disk)
    .unwrap();
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::engine::devices::tests::memory_file;

    const BYTES: u64 = 1 << 20;

    fn disk() -> std::sync::Arc<dyn DiskFile> {
        let disk = memory_file(&[]);
        create(&*disk, BYTES, &["USR-A", "USR-B"]);
        disk
    }

    #[test]
    fn changed_uuid_is_in_both_copies() {
        let disk = disk();
        let mut table = PartitionTable::read(&*disk, 512).unwrap();
        table.set_uuid("USR-B", Uuid([7; 16])).unwrap();
        table.write(&*disk).unwrap();
        for damaged in [None, Some(512), Some(0)] {
            if let Some(at) = damaged {
                disk.write_at(at, &[0; 512]).unwrap();
            }
            let table = PartitionTable::read(&*disk, 512).unwrap();
            assert_eq!(table.uuid("USR-B").unwrap(), Uuid([7; 16]));
            assert_eq!(table.uuid("USR-A").unwrap(), Uuid([0; 16]));
        }
        disk.write_at(BYTES - 512, &[0; 512]).unwrap();
        assert_matches!(PartitionTable::read(&*disk, 512), Err(TableError::Damaged));
    }

    #[test]
    fn damaged_copy_is_repaired_by_the_next_write() {
        let disk = disk();
        disk.write_at(512, &[0; 512]).unwrap();
        PartitionTable::read(&*disk, 512).unwrap().write(&*disk).unwrap();
        disk.write_at(BYTES - 512, &[0; 512]).unwrap();
        assert!(PartitionTable::read(&*disk, 512).unwrap().uuid("USR-A").is_ok());
    }

    #[test]
    fn missing_partition_is_named() {
        let table = PartitionTable::read(&*disk(), 512).unwrap();
        assert_eq!(table.uuid("ROOT").unwrap_err().to_string(), "the disk has no partition `ROOT`");
    }
}
