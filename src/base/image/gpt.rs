//! Parser for GUID partition tables, and selection of a slot.
//!
//! The kernel has parsed the same table, but sysfs does not show the UUIDs of partitions.

use flate2::Crc;

use crate::board::Board;
use crate::image::{NEW_DISK, RootHash, Uuid};

/// Type of the ROOT partition: 4f68bce3-e8cd-4db1-96e7-fbcaf984b709 (root, x86-64), on all boards.
const ROOT_TYPE: Uuid = Uuid([
    0x4f, 0x68, 0xbc, 0xe3, 0xe8, 0xcd, 0x4d, 0xb1, 0x96, 0xe7, 0xfb, 0xca, 0xf9, 0x84, 0xb7, 0x09,
]);

/// Type of the EFI system partition: c12a7328-f81f-11d2-ba4b-00a0c93ec93b.
pub const ESP_TYPE: Uuid = Uuid([
    0xc1, 0x2a, 0x73, 0x28, 0xf8, 0x1f, 0x11, 0xd2, 0xba, 0x4b, 0x00, 0xa0, 0xc9, 0x3e, 0xc9, 0x3b,
]);

/// Type of the OEM partition: 0fc63daf-8483-4772-8e79-3d69d8477de4 (Linux data).
pub const OEM_TYPE: Uuid = Uuid([
    0x0f, 0xc6, 0x3d, 0xaf, 0x84, 0x83, 0x47, 0x72, 0x8e, 0x79, 0x3d, 0x69, 0xd8, 0x47, 0x7d, 0xe4,
]);

/// Types of a slot's `/usr` and of its hash tree, from the Discoverable Partitions Specification.
pub const fn slot_types(board: Board) -> [Uuid; 2] {
    let [usr, verity]: [u128; 2] = match board {
        Board::Amd64 => {
            [0x8484_680c_9521_48c6_9c11_b072_0656_f69e, 0x77ff_5f63_e7b6_4633_acf4_1565_b864_c0e6]
        }
        Board::Arm64 => {
            [0xb0e0_1050_ee5f_4390_949a_9101_b171_04e9, 0x6e11_a4e7_fbca_4ded_b9e9_e1a5_12bb_664e]
        }
    };
    [Uuid(usr.to_be_bytes()), Uuid(verity.to_be_bytes())]
}

/// Returns the board of a disk, by the type of its slots.
pub fn board(partitions: &[Partition]) -> Option<Board> {
    let has = |kind| partitions.iter().any(|partition| partition.kind == kind);
    Board::ALL.into_iter().find(|board| has(slot_types(*board)[0]))
}

/// Smallest size of a header in bytes.
const HEADER_BYTES_MIN: usize = 92;

/// Largest size of the entries in bytes: 1024 entries of 128 bytes, eight times the usual number.
const ENTRIES_BYTES_MAX: usize = 128 * 1024;

/// Position of the entries, as the header describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// First sector of the entries.
    pub entries_sector: u64,
    /// Size of all entries in bytes.
    pub entries_bytes: usize,
    /// Sector of the other copy of the header.
    pub other_sector: u64,
    /// Size of the header in bytes.
    pub own_bytes: usize,
    /// Size of one entry in bytes.
    pub entry_bytes: usize,
    entries_crc: u32,
}

/// Partition in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Partition {
    /// Number, from 1.
    pub number: u32,
    /// UUID of its type.
    pub kind: Uuid,
    pub uuid: Uuid,
    first_sector: u64,
    last_sector: u64,
}

impl Partition {
    /// Returns its place on the disk in bytes.
    pub fn bytes(&self, sector_bytes: u64) -> std::ops::Range<u64> {
        let end = self.last_sector.max(self.first_sector).saturating_add(1);
        self.first_sector.saturating_mul(sector_bytes)..end.saturating_mul(sector_bytes)
    }
}

/// Partition numbers for one boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slot {
    /// Partition of `/usr`.
    pub usr: u32,
    /// Partition of its hash tree.
    pub verity: u32,
    /// Partition ROOT.
    pub root: u32,
}

/// Parses a header. Returns `None` if it is missing or its checksum is wrong.
pub fn header(sector: &[u8]) -> Option<Header> {
    let bytes = usize::try_from(u32_at(sector, 12)?).ok()?;
    if !sector.starts_with(b"EFI PART") || bytes < HEADER_BYTES_MIN || bytes > sector.len() {
        return None;
    }
    if header_crc(&sector[..bytes]) != u32_at(sector, 16)? {
        return None;
    }
    let count = usize::try_from(u32_at(sector, 80)?).ok()?;
    let entry_bytes = usize::try_from(u32_at(sector, 84)?).ok()?;
    let entries_bytes = count.checked_mul(entry_bytes)?;
    let plausible = entry_bytes >= 128 && entries_bytes <= ENTRIES_BYTES_MAX;
    plausible.then_some(Header {
        entries_sector: u64_at(sector, 72)?,
        entries_bytes,
        other_sector: u64_at(sector, 32)?,
        own_bytes: bytes,
        entry_bytes,
        entries_crc: u32_at(sector, 88)?,
    })
}

/// Parses the entries for a header. Returns `None` if their checksum is wrong.
pub fn partitions(header: &Header, entries: &[u8]) -> Option<Vec<Partition>> {
    let entries = entries.get(..header.entries_bytes)?;
    if crc(entries) != header.entries_crc {
        return None;
    }
    let used = (1u32..)
        .zip(entries.chunks_exact(header.entry_bytes))
        .filter_map(|(number, entry)| {
            Some(Partition {
                number,
                kind: uuid_at(entry, 0)?,
                uuid: uuid_at(entry, 16)?,
                first_sector: u64_at(entry, 32)?,
                last_sector: u64_at(entry, 40)?,
            })
        })
        .filter(|partition| partition.kind != Uuid([0; 16]));
    Some(used.collect())
}

/// Reads the first copy of a table, or the backup if the first is damaged. `read` returns bytes of the
/// disk, given by their offset and number. Returns the sector of the header, the sector's bytes and the
/// entries.
pub fn read_copy(
    sector_bytes: u64,
    sectors: u64,
    read: impl Fn(u64, usize) -> Option<Vec<u8>>,
) -> Option<(u64, Vec<u8>, Vec<u8>)> {
    [1, sectors.checked_sub(1)?].into_iter().find_map(|at| {
        let sector = read(at.checked_mul(sector_bytes)?, usize::try_from(sector_bytes).ok()?)?;
        let header = header(&sector)?;
        let entries = read(header.entries_sector.checked_mul(sector_bytes)?, header.entries_bytes)?;
        partitions(&header, &entries)?;
        Some((at, sector, entries))
    })
}

/// Like [`read_copy`], but returns the partitions.
pub fn read_partitions(
    sector_bytes: u64,
    sectors: u64,
    read: impl Fn(u64, usize) -> Option<Vec<u8>>,
) -> Option<Vec<Partition>> {
    let (_, sector, entries) = read_copy(sector_bytes, sectors, read)?;
    partitions(&header(&sector)?, &entries)
}

/// Finds the partitions of the system with this root hash. Returns `None` if one is missing.
pub fn slot(partitions: &[Partition], hash: &RootHash) -> Option<Slot> {
    let with = |wanted: &dyn Fn(&Partition) -> bool| {
        partitions.iter().find(|partition| wanted(partition)).map(|partition| partition.number)
    };
    Some(Slot {
        usr: with(&|partition| partition.uuid == hash.usr_uuid())?,
        verity: with(&|partition| partition.uuid == hash.verity_uuid())?,
        root: with(&|partition| partition.kind == ROOT_TYPE)?,
    })
}

/// Returns the number of unallocated sectors after a partition.
pub fn sectors_after(partitions: &[Partition], number: u32, disk_sectors: u64) -> u64 {
    let it = partitions.iter().find(|partition| partition.number == number);
    let Some(last) = it.map(|partition| partition.last_sector) else { return 0 };
    let starts = partitions.iter().map(|partition| partition.first_sector);
    let next = starts.filter(|first| *first > last).min().unwrap_or(disk_sectors);
    next.saturating_sub(last.saturating_add(1))
}

/// Returns the writes that give a new disk a GUID of its own, each as an offset with bytes. With `esp`, its EFI system
/// partition gets that UUID. There are none for any other disk. `read` is that of [`read_copy`].
pub fn with_own_uuids(
    sector_bytes: u64,
    (guid, esp): (Uuid, Option<Uuid>),
    read: impl Fn(u64, usize) -> Option<Vec<u8>>,
) -> Vec<(u64, Vec<u8>)> {
    let copy = |at: u64| {
        let at = at.checked_mul(sector_bytes)?;
        let mut sector = read(at, usize::try_from(sector_bytes).ok()?)?;
        let own = header(&sector).filter(|_| uuid_at(&sector, 56) == Some(NEW_DISK))?;
        let entries_at = own.entries_sector.checked_mul(sector_bytes)?;
        let mut entries = read(entries_at, own.entries_bytes)?;
        partitions(&own, &entries)?;

        let mut each = entries.chunks_exact_mut(own.entry_bytes);
        if let Some((entry, esp)) = each.find(|it| uuid_at(it, 0) == Some(ESP_TYPE)).zip(esp) {
            entry[16..32].copy_from_slice(&in_table_order(esp));
        }
        sector[56..72].copy_from_slice(&in_table_order(guid));
        sector[88..92].copy_from_slice(&crc(&entries).to_le_bytes());
        let sum = header_crc(&sector[..own.own_bytes]);
        sector[16..20].copy_from_slice(&sum.to_le_bytes());

        // The kernel reads only the first copy, so its header and its entries change in one write.
        let writes = if entries_at == at + sector_bytes {
            vec![(at, [sector, entries].concat())]
        } else {
            vec![(entries_at, entries), (at, sector)]
        };
        Some((own.other_sector, writes))
    };

    let Some((other, first)) = copy(1) else { return Vec::new() };
    copy(other).into_iter().flat_map(|(_, writes)| writes).chain(first).collect()
}

/// Computes the checksum of a header. Its own field counts as zero.
pub fn header_crc(header: &[u8]) -> u32 {
    let mut summed = header.to_vec();
    summed[16..20].fill(0);
    crc(&summed)
}

/// Computes the checksum of entries.
pub fn crc(bytes: &[u8]) -> u32 {
    let mut crc = Crc::new();
    crc.update(bytes);
    crc.sum()
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}

/// Reads a UUID at an offset of a table.
pub fn uuid_at(bytes: &[u8], at: usize) -> Option<Uuid> {
    let uuid: [u8; 16] = bytes.get(at..at + 16)?.try_into().ok()?;
    Some(Uuid(in_table_order(Uuid(uuid))))
}

/// Converts a UUID between text order and table order. The first three fields are little-endian in
/// a table.
pub fn in_table_order(Uuid(mut uuid): Uuid) -> [u8; 16] {
    uuid[..4].reverse();
    uuid[4..6].reverse();
    uuid[6..8].reverse();
    uuid
}

/// Returns a partition with this UUID, for tests.
pub fn example(uuid: Uuid) -> Partition {
    Partition { number: 1, kind: ROOT_TYPE, uuid, first_sector: 0, last_sector: 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash() -> RootHash {
        RootHash::parse("000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f").unwrap()
    }

    /// Returns the header and the entries of a table without a partition 2.
    fn table() -> (Vec<u8>, Vec<u8>) {
        let mut entries = vec![0; 128 * 128];
        let rows = [(1, [7; 16], hash().usr_uuid()), (3, [8; 16], hash().verity_uuid())];
        for (number, kind, uuid) in rows.into_iter().chain([(4, ROOT_TYPE.0, Uuid([9; 16]))]) {
            let at = (number - 1) * 128;
            entries[at..at + 16].copy_from_slice(&in_table_order(Uuid(kind)));
            entries[at + 16..at + 32].copy_from_slice(&in_table_order(uuid));
            let first = 1000 * u64::try_from(number).unwrap();
            entries[at + 32..at + 40].copy_from_slice(&first.to_le_bytes());
            entries[at + 40..at + 48].copy_from_slice(&(first + 99).to_le_bytes());
        }
        let mut header = vec![0; 512];
        header[..8].copy_from_slice(b"EFI PART");
        header[12..16].copy_from_slice(&92u32.to_le_bytes());
        header[56..72].copy_from_slice(&in_table_order(NEW_DISK));
        header[72..80].copy_from_slice(&2u64.to_le_bytes());
        header[80..84].copy_from_slice(&128u32.to_le_bytes());
        header[84..88].copy_from_slice(&128u32.to_le_bytes());
        header[88..92].copy_from_slice(&crc(&entries).to_le_bytes());
        let sum = crc(&header[..92]);
        header[16..20].copy_from_slice(&sum.to_le_bytes());
        (header, entries)
    }

    #[test]
    fn slot_is_found_by_the_root_hash() {
        let (sector, entries) = table();
        let header = header(&sector).unwrap();
        assert_eq!((header.entries_sector, header.entries_bytes), (2, 128 * 128));
        let partitions = partitions(&header, &entries).unwrap();
        assert_eq!(partitions.len(), 3);
        assert_eq!(slot(&partitions, &hash()), Some(Slot { usr: 1, verity: 3, root: 4 }));
        assert_eq!(slot(&partitions[1..], &hash()), None);
    }

    #[test]
    fn free_space_ends_at_the_next_partition_or_the_disks_end() {
        let (sector, entries) = table();
        let partitions = partitions(&header(&sector).unwrap(), &entries).unwrap();
        assert_eq!(sectors_after(&partitions, 1, 5000), 1900);
        assert_eq!(sectors_after(&partitions, 4, 5000), 900);
        assert_eq!(sectors_after(&partitions, 4, 4100), 0);
        assert_eq!(sectors_after(&partitions, 4, 10), 0);
        assert_eq!(sectors_after(&partitions, 2, 5000), 0);
    }

    #[test]
    fn any_wrong_bit_is_detected() {
        let (sector, entries) = table();
        for at in 0..92 {
            let mut broken = sector.clone();
            broken[at] ^= 1;
            assert_eq!(header(&broken), None, "byte {at}");
        }
        let good = header(&sector).unwrap();
        let mut broken = entries.clone();
        broken[5] ^= 1;
        assert_eq!(partitions(&good, &broken), None);
        assert_eq!(partitions(&good, &entries[..100]), None);
    }

    #[test]
    fn new_disk_gets_its_own_uuids_once() {
        let (mut sector, mut entries) = table();
        entries[..16].copy_from_slice(&in_table_order(ESP_TYPE));
        sector[88..92].copy_from_slice(&crc(&entries).to_le_bytes());
        let sum = header_crc(&sector[..92]);
        sector[16..20].copy_from_slice(&sum.to_le_bytes());
        let writes = |disk: &[u8]| {
            let read =
                |at, bytes| Some(disk.get(usize::try_from(at).ok()?..)?.get(..bytes)?.to_vec());
            with_own_uuids(512, (Uuid([5; 16]), Some(Uuid([6; 16]))), read)
        };

        let [(512, new)] = &writes(&[vec![0; 512], sector, entries].concat())[..] else { panic!() };
        let found = partitions(&header(&new[..512]).unwrap(), &new[512..]).unwrap();
        assert_eq!(uuid_at(new, 56), Some(Uuid([5; 16])));
        assert_eq!([found[0].uuid, found[1].uuid], [Uuid([6; 16]), hash().verity_uuid()]);
        assert_eq!(writes(&[&[0; 512], &new[..]].concat()), []);
    }

    #[test]
    fn short_or_empty_sector_is_not_a_header() {
        for length in [0, 8, 91, 512] {
            assert_eq!(header(&vec![0; length]), None);
        }
    }
}
