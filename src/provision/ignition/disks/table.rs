//! Decides how a partition table changes. Pure.

use super::gpt::ENTRY_BYTES;
use super::uuid;
use crate::wire::ignition::config::Partition as Wanted;
use base::image::Uuid;

pub(super) const MIB: u64 = 1 << 20;

/// Number of entries of a new table.
const ENTRIES: u32 = 128;

/// Type of a partition unless the config gives one: Linux file system.
const DEFAULT_TYPE: &str = "0fc63daf-8483-4772-8e79-3d69d8477de4";

/// Label of the last partition of the system. It is the only one that a config may change, by making it larger.
pub(super) const ROOT: &str = "ROOT";

/// Numbers of ROOT on Fedora CoreOS and on Flatcar.
const ROOT_NUMBERS: [i64; 2] = [4, 9];

/// Labels of the system's partitions on the boot disk.
const SYSTEM: [&str; 8] =
    ["BIOS-BOOT", "EFI-SYSTEM", "USR-A", "USR-A-VERITY", "USR-B", "USR-B-VERITY", "OEM", ROOT];

/// Partition. Positions are in sectors.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Partition {
    pub(super) number: u32,
    pub(super) start: u64,
    pub(super) size: u64,
    pub(super) name: String,
    pub(super) uuid: Uuid,
    pub(super) kind: Uuid,
    pub(super) attributes: u64,
}

impl Partition {
    /// Returns the first sector behind it.
    pub(super) const fn end(&self) -> u64 {
        self.start + self.size
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TableEdit {
    Delete(Partition),
    Renumber { from: u32, to: u32 },
    Grow(Partition),
    Create(Partition),
}

/// Order in which new partitions get their places.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Order {
    /// That of the config, as Ignition passes them to `sgdisk`.
    AsListed,
    /// That of their numbers. Disks that earlier versions of CoreBox have partitioned have it.
    ByNumber,
}

/// Reason why an entry of the config cannot be followed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Conflict {
    #[error("{difference}, and it is `{label}` of the system")]
    System { difference: String, label: String },
    #[error("{difference}, and `wipePartitionEntry` is not set")]
    Differs { difference: String },
    #[error("it does not fit: {free_mib} MiB are free at {start_mib} MiB")]
    NoRoom { free_mib: u64, start_mib: u64 },
    #[error("the table has the numbers 1 to {0}")]
    NoNumber(u32),
    #[error("no disk has {0} MiB")]
    Size(i64),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("partition {name}: {conflict}")]
pub(super) struct TableError {
    name: String,
    conflict: Conflict,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Table {
    pub(super) sector_bytes: u64,
    pub(super) sectors: u64,
    pub(super) guid: Uuid,
    pub(super) first_usable: u64,
    /// Number of entries, and the first sector of their primary copy.
    pub(super) entries: u32,
    pub(super) entries_sector: u64,
    pub(super) is_boot_disk: bool,
    /// In the order of their numbers.
    pub(super) partitions: Vec<Partition>,
}

impl Table {
    pub(super) fn empty(sector_bytes: u64, sectors: u64, guid: Uuid) -> Self {
        Self {
            sector_bytes,
            sectors,
            guid,
            first_usable: 2 + sectors_of_entries(ENTRIES, sector_bytes),
            entries: ENTRIES,
            entries_sector: 2,
            is_boot_disk: false,
            partitions: Vec::new(),
        }
    }

    /// Returns the first sector of the backup copy.
    pub(super) fn usable_end(&self) -> u64 {
        self.sectors.saturating_sub(sectors_of_entries(self.entries, self.sector_bytes) + 1)
    }

    pub(super) fn is_system(&self, partition: &Partition) -> bool {
        self.is_boot_disk && SYSTEM.contains(&&*partition.name)
    }

    /// Changes the table as a config says, and returns the edits. A second call has none. The GUID of a new
    /// partition is the next of `guids`, unless the config gives one.
    pub(super) fn change(
        &mut self,
        wanted: &[Wanted],
        order: Order,
        guids: &dyn Fn() -> Uuid,
    ) -> Result<Vec<TableEdit>, TableError> {
        let of = |entry: &Wanted| {
            let label = entry.label.as_ref().map(|label| format!("`{label}`"));
            let name = label.unwrap_or_else(|| entry.number.to_string());
            move |conflict| TableError { name, conflict }
        };
        let alignment = self.alignment();
        let mut edits = self.renumber(wanted);
        let mut wanted: Vec<_> = wanted.iter().collect();
        wanted.sort_by_key(|entry| {
            let number = if order == Order::ByNumber { entry.number } else { 0 };
            (entry.should_exist != Some(false), !self.is_root(entry), entry.number == 0, number)
        });
        // The space of all replaced partitions is free before any gets its new place.
        for entry in &wanted {
            edits.extend(self.delete(entry).map_err(of(entry))?);
        }
        wanted.retain(|entry| entry.should_exist != Some(false));
        for entry in &wanted {
            let edit = match self.find(entry) {
                Some(old) if entry.size_mib.is_some() && (entry.resize || self.is_system(old)) => {
                    self.grow(entry)
                }
                Some(_) => Ok(None),
                None => self.create(entry, alignment, guids()).map(Some),
            };
            edits.extend(edit.map_err(of(entry))?);
        }
        // An entry that may be replaced and has no size takes the space that the others have left behind it.
        for entry in
            wanted.iter().filter(|entry| entry.wipe_partition_entry && entry.size_mib.is_none())
        {
            if self.find(entry).is_some_and(|old| !self.is_system(old)) {
                edits.extend(self.grow(entry).map_err(of(entry))?);
            }
        }
        Ok(edits)
    }

    /// Other systems have ROOT at other numbers, and Fedora CoreOS in lowercase.
    fn is_root(&self, entry: &Wanted) -> bool {
        let is_own =
            |old: &Partition| i64::from(old.number) == entry.number && !self.is_system(old);
        self.is_boot_disk
            && match &entry.label {
                Some(label) => label.eq_ignore_ascii_case(ROOT),
                None => {
                    entry.resize
                        && ROOT_NUMBERS.contains(&entry.number)
                        && !self.partitions.iter().any(is_own)
                }
            }
    }

    fn find(&self, entry: &Wanted) -> Option<&Partition> {
        self.partitions.iter().find(|old| match entry.number {
            _ if self.is_root(entry) => old.name == ROOT,
            0 => Some(&old.name) == entry.label.as_ref(),
            number => i64::from(old.number) == number,
        })
    }

    /// Puts a partition into the table, in place of that with its number.
    fn set(&mut self, new: &Partition) {
        self.partitions.retain(|old| old.number != new.number);
        self.partitions.push(new.clone());
        self.partitions.sort_by_key(|partition| partition.number);
    }

    /// Corrects the numbers on a disk that an earlier version has partitioned with this config. That version gave
    /// each new partition the first free number.
    fn renumber(&mut self, wanted: &[Wanted]) -> Vec<TableEdit> {
        let is_numbered = |entry: &&Wanted| {
            entry.number != 0 && entry.should_exist != Some(false) && !self.is_root(entry)
        };
        let numbers_of = |entry: &Wanted| {
            let mut all = self.partitions.iter().filter(|old| match &entry.label {
                Some(label) => old.name == *label && !self.is_system(old),
                None => i64::from(old.number) == entry.number,
            });
            let to = u32::try_from(entry.number).ok().filter(|to| *to <= self.entries)?;
            let from = all.next()?.number;
            let below = self.partitions.iter().filter(|old| old.number <= from).count();
            let was_first_free = from < to && below == from as usize;
            (all.next().is_none() && (from == to || was_first_free)).then_some((from, to))
        };
        let moves: Option<Vec<_>> = wanted.iter().filter(is_numbered).map(numbers_of).collect();
        let mut moves = moves.unwrap_or_default();
        moves.retain(|(from, to)| from != to);
        let new_number =
            |old: u32| moves.iter().find(|(from, _)| *from == old).map_or(old, |(_, to)| *to);
        let mut partitions = self.partitions.clone();
        for partition in &mut partitions {
            partition.number = new_number(partition.number);
        }
        partitions.sort_by_key(|partition| partition.number);
        let is_deleted = |(from, _): &(u32, u32)| {
            wanted
                .iter()
                .any(|entry| entry.should_exist == Some(false) && entry.number == i64::from(*from))
        };
        if moves.iter().any(is_deleted)
            || partitions.windows(2).any(|pair| pair[0].number == pair[1].number)
        {
            return Vec::new();
        }
        self.partitions = partitions;
        moves.into_iter().map(|(from, to)| TableEdit::Renumber { from, to }).collect()
    }

    /// Deletes the present partition of an entry, unless it can stay.
    fn delete(&mut self, entry: &Wanted) -> Result<Option<TableEdit>, Conflict> {
        let Some(old) = self.find(entry).cloned() else { return Ok(None) };
        let Some(difference) = self.difference(entry, &old)? else { return Ok(None) };
        if self.is_system(&old) {
            return Err(Conflict::System { difference, label: old.name });
        }
        if !entry.wipe_partition_entry {
            return Err(Conflict::Differs { difference });
        }
        self.partitions.retain(|other| other.number != old.number);
        Ok(Some(TableEdit::Delete(old)))
    }

    /// Returns the reason why a present partition cannot stay.
    fn difference(&self, entry: &Wanted, old: &Partition) -> Result<Option<String>, Conflict> {
        let per_mib = self.per_mib();
        let is_root = self.is_boot_disk && old.name == ROOT;
        let may_grow = entry.resize || is_root;
        let is_other = |given: &str, own: Uuid| {
            !is_root && uuid::parse(given).is_some_and(|given| given != own)
        };
        let is_other_size = match self.sectors_of(entry.size_mib)? {
            Some(size) => size < old.size || size > old.size && !may_grow,
            None => entry.size_mib.is_some() && !may_grow && self.rest_for(old) > old.size,
        };
        Ok([
            (entry.should_exist == Some(false), "it exists".to_owned()),
            (
                !is_root && entry.label.as_ref().is_some_and(|label| *label != old.name),
                format!("its label is `{}`", old.name),
            ),
            (
                self.sectors_of(entry.start_mib)?.is_some_and(|start| start != old.start),
                format!("it starts at {} MiB", old.start / per_mib),
            ),
            (is_other_size, format!("it has {} MiB", old.size / per_mib)),
            (is_other(&entry.guid, old.uuid), format!("its GUID is {}", uuid::text(old.uuid))),
            (is_other(&entry.type_guid, old.kind), format!("its type is {}", uuid::text(old.kind))),
        ]
        .into_iter()
        .find_map(|(differs, why)| differs.then_some(why)))
    }

    /// Returns the size with which a partition fills the space behind it. Less than a MiB does not count, since
    /// earlier versions left it free.
    fn rest_for(&self, old: &Partition) -> u64 {
        let room = self.room_at(old.start, old.number);
        if room >= old.size + self.per_mib() { room } else { old.size }
    }

    fn grow(&mut self, entry: &Wanted) -> Result<Option<TableEdit>, Conflict> {
        let Some(old) = self.find(entry).cloned() else { return Ok(None) };
        let size = self.sectors_of(entry.size_mib)?.unwrap_or_else(|| self.rest_for(&old));
        if size <= old.size {
            return Ok(None);
        }
        self.check_room(old.start, size, old.number)?;
        if self.is_system(&old) && old.name != ROOT {
            return Err(Conflict::System {
                difference: "it would grow".to_owned(),
                label: old.name,
            });
        }
        let new = Partition { size, ..old };
        self.set(&new);
        Ok(Some(TableEdit::Grow(new)))
    }

    fn create(
        &mut self,
        entry: &Wanted,
        alignment: u64,
        guid: Uuid,
    ) -> Result<TableEdit, Conflict> {
        let is_free = |number: &u32| self.partitions.iter().all(|old| old.number != *number);
        let number = match entry.number {
            0 => (1..=self.entries).find(is_free),
            given => u32::try_from(given).ok().filter(|number| *number <= self.entries),
        };
        let number = number.ok_or(Conflict::NoNumber(self.entries))?;
        let start = self.sectors_of(entry.start_mib)?;
        let start = start.unwrap_or_else(|| self.largest_gap().next_multiple_of(alignment));
        let size = self.sectors_of(entry.size_mib)?.unwrap_or_else(|| self.room_at(start, number));
        self.check_room(start, size, number)?;
        let kind = uuid::parse(&entry.type_guid).filter(|kind| kind.0 != [0; 16]);
        let new = Partition {
            number,
            start,
            size,
            name: entry.label.clone().unwrap_or_default(),
            uuid: uuid::parse(&entry.guid).unwrap_or(guid),
            kind: kind.or(uuid::parse(DEFAULT_TYPE)).unwrap_or(guid),
            attributes: 0,
        };
        self.set(&new);
        Ok(TableEdit::Create(new))
    }

    fn check_room(&self, start: u64, size: u64, own: u32) -> Result<(), Conflict> {
        let room = if start < self.first_usable { 0 } else { self.room_at(start, own) };
        if size.max(self.per_mib()) > room {
            return Err(Conflict::NoRoom {
                free_mib: room / self.per_mib(),
                start_mib: start / self.per_mib(),
            });
        }
        Ok(())
    }

    /// Returns the multiple of sectors at which a new partition begins: a MiB, or less if a present one does not
    /// keep to that. Only GRUB's partition on the boot disk does not count.
    fn alignment(&self) -> u64 {
        /// From this number of sectors on, `sgdisk` assumes physical sectors of eight logical ones.
        const LARGE_DISK: u64 = 585_937_500;
        let own = self.partitions.iter().filter(|old| !self.is_system(old));
        let starts = own.fold(self.per_mib(), |bits, old| bits | old.start);
        (1 << starts.trailing_zeros()).max(if self.sectors >= LARGE_DISK { 8 } else { 1 })
    }

    /// Returns the start of the largest free space, or of the first among equal ones.
    fn largest_gap(&self) -> u64 {
        let starts = self.partitions.iter().map(Partition::end).chain([self.first_usable]);
        let largest =
            starts.max_by_key(|start| (self.room_at(*start, 0), std::cmp::Reverse(*start)));
        largest.unwrap_or(self.first_usable)
    }

    /// Returns the number of free sectors from `start` on, without the partition `own`.
    fn room_at(&self, start: u64, own: u32) -> u64 {
        let behind = self.partitions.iter().filter(|old| old.number != own && old.end() > start);
        behind.map(|old| old.start).fold(self.usable_end(), u64::min).saturating_sub(start)
    }

    pub(super) const fn per_mib(&self) -> u64 {
        MIB / self.sector_bytes
    }

    /// Converts a start or a size. Zero leaves the choice to us.
    fn sectors_of(&self, mib: Option<i64>) -> Result<Option<u64>, Conflict> {
        let convert =
            |mib: i64| Some(u64::try_from(mib).ok()?.checked_mul(MIB)? / self.sector_bytes);
        mib.filter(|mib| *mib != 0).map(|mib| convert(mib).ok_or(Conflict::Size(mib))).transpose()
    }
}

fn sectors_of_entries(entries: u32, sector_bytes: u64) -> u64 {
    (u64::from(entries) * ENTRY_BYTES as u64).div_ceil(sector_bytes)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize as _;
    use serde_json::{Value, json};

    use super::*;

    /// Returns the edits on a disk of 100 MiB whose partitions are given as number, label, start and size.
    fn edits(present: &[(u32, &str, u64, u64)], wanted: &Value) -> String {
        let partition = |&(number, name, start, size): &(u32, &str, u64, u64)| Partition {
            number,
            name: name.to_owned(),
            start: start * 256,
            size: size * 256,
            uuid: Uuid([1; 16]),
            kind: Uuid([2; 16]),
            attributes: 0,
        };
        let mut table = Table {
            is_boot_disk: present.iter().any(|(_, name, ..)| *name == ROOT),
            partitions: present.iter().map(partition).collect(),
            ..Table::empty(4096, 100 * 256, Uuid([3; 16]))
        };
        let wanted = Vec::<Wanted>::deserialize(wanted).unwrap();
        let mut change = || table.change(&wanted, Order::AsListed, &|| Uuid([4; 16]));
        let edits = match change() {
            Ok(edits) => edits,
            Err(why) => return why.to_string(),
        };
        assert_eq!(change(), Ok(Vec::new()), "a second run changes the table");
        let shown = |edit: &TableEdit| match edit {
            TableEdit::Delete(old) => format!("-{}", old.number),
            TableEdit::Renumber { from, to } => format!("{from}>{to}"),
            TableEdit::Grow(new) => format!("~{} {}", new.number, new.size / 256),
            TableEdit::Create(new) => {
                format!("+{} {}+{}", new.number, new.start / 256, new.size / 256)
            }
        };
        edits.iter().map(shown).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn decision_table_is_followed() {
        for (wanted, result) in [
            (json!({"number": 2, "shouldExist": false}), ""),
            (json!({"number": 2}), "+2 11+88"),
            (
                json!({"number": 1, "shouldExist": false}),
                "partition 1: it exists, and `wipePartitionEntry` is not set",
            ),
            (json!({"number": 1, "shouldExist": false, "wipePartitionEntry": true}), "-1"),
            (json!({"number": 1, "label": "a", "sizeMiB": 10, "wipePartitionEntry": true}), ""),
            (json!({"label": "a"}), ""),
            (json!({"number": 1, "wipePartitionEntry": true}), "~1 98"),
            (json!({"number": 10, "label": "b", "sizeMiB": 5}), "+10 11+5"),
            (json!({"number": 10, "label": "a"}), "1>10"),
            (
                json!({"number": 1, "sizeMiB": 20}),
                "partition 1: it has 10 MiB, and `wipePartitionEntry` is not set",
            ),
            (json!({"number": 1, "sizeMiB": 0, "resize": true}), "~1 98"),
            (
                json!({"number": 1, "sizeMiB": 5, "resize": true}),
                "partition 1: it has 10 MiB, and `wipePartitionEntry` is not set",
            ),
            (
                json!({"number": 1, "label": "b", "sizeMiB": 5, "wipePartitionEntry": true}),
                "-1, +1 1+5",
            ),
            (
                json!({"label": "b", "sizeMiB": 89}),
                "partition `b`: it does not fit: 88 MiB are free at 11 MiB",
            ),
            (
                json!({"label": "b", "startMiB": 5}),
                "partition `b`: it does not fit: 0 MiB are free at 5 MiB",
            ),
            (json!({"label": "b", "sizeMiB": -1}), "partition `b`: no disk has -1 MiB"),
        ] {
            assert_eq!(edits(&[(1, "a", 1, 10)], &json!([wanted])), result, "{wanted}");
        }
    }

    #[test]
    fn boot_disk_changes_only_behind_root() {
        let present = [(1, "OEM", 1, 10), (2, ROOT, 11, 10)];
        for (wanted, result) in [
            (
                json!([{"label": "var"}, {"number": 4, "label": "root", "sizeMiB": 30, "resize": true}]),
                "~2 30, +3 41+58",
            ),
            (json!([{"label": "var", "startMiB": 50}]), "+3 50+49"),
            (json!([{"number": 9, "sizeMiB": 30, "resize": true}]), "~2 30"),
            (
                json!([{"number": 11, "label": "b", "sizeMiB": 1}, {"number": 10, "label": "a"}]),
                "+11 21+1, +10 22+77",
            ),
            (
                json!([{"label": "ROOT", "sizeMiB": 5}]),
                "partition `ROOT`: it has 10 MiB, and it is `ROOT` of the system",
            ),
            (
                json!([{"number": 1, "label": "x", "wipePartitionEntry": true}]),
                "partition `x`: its label is `OEM`, and it is `OEM` of the system",
            ),
        ] {
            assert_eq!(edits(&present, &wanted), result, "{wanted}");
        }
    }
}
