//! Decides how a partition table changes. Pure.

use serde::Deserialize;

use crate::wire::ignition::config::Partition as Wanted;

pub(super) const MIB: u64 = 1 << 20;

/// Number of entries of a table, and their size in bytes.
const ENTRIES: u32 = 128;
const ENTRIES_BYTES: u64 = 16 << 10;

/// Label of the last partition of the system. It is the only one that a config may change, by making it larger.
pub(super) const ROOT: &str = "ROOT";

/// Labels of the system's partitions on the boot disk.
const SYSTEM: [&str; 8] =
    ["BIOS-BOOT", "EFI-SYSTEM", "USR-A", "USR-A-VERITY", "USR-B", "USR-B-VERITY", "OEM", ROOT];

/// Partition, with the names of `sfdisk --json`. Positions are in sectors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct Partition {
    pub(super) node: String,
    #[serde(skip)]
    pub(super) number: u32,
    pub(super) start: u64,
    pub(super) size: u64,
    pub(super) name: String,
    pub(super) uuid: String,
    #[serde(rename = "type")]
    pub(super) kind: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TableEdit {
    Delete(u32),
    Grow(Partition),
    Create(Partition),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Table {
    pub(super) sector_bytes: u64,
    pub(super) sectors: u64,
    pub(super) is_boot_disk: bool,
    pub(super) partitions: Vec<Partition>,
}

impl Table {
    pub(super) fn is_system(&self, partition: &Partition) -> bool {
        self.is_boot_disk && SYSTEM.contains(&&*partition.name)
    }

    /// Changes the table as a config says, and returns the edits. A second call has none.
    pub(super) fn change(&mut self, wanted: &[Wanted]) -> Result<Vec<TableEdit>, String> {
        let (mut edits, mut wanted) = (Vec::new(), wanted.to_vec());
        wanted.sort_by_key(|it| {
            (it.should_exist != Some(false), !self.is_root(it), it.number == 0, it.number)
        });
        // The space of all replaced partitions is free before any gets its new place.
        for it in &wanted {
            let kept = self
                .keep(it, &mut edits)
                .map_err(|why| format!("partition {}: {why}", name_of(it)));
            kept?;
        }
        for it in wanted.iter().filter(|it| it.should_exist != Some(false)) {
            let placed =
                self.place(it).map_err(|why| format!("partition {}: {why}", name_of(it)))?;
            if let Some(TableEdit::Create(new) | TableEdit::Grow(new)) = &placed {
                self.partitions.retain(|old| old.number != new.number);
                self.partitions.push(new.clone());
            }
            edits.extend(placed);
        }
        Ok(edits)
    }

    /// Other systems have ROOT at other numbers, and Fedora CoreOS in lowercase.
    fn is_root(&self, it: &Wanted) -> bool {
        self.is_boot_disk && it.label.as_ref().is_some_and(|label| label.eq_ignore_ascii_case(ROOT))
    }

    fn find(&self, it: &Wanted) -> Option<&Partition> {
        self.partitions.iter().find(|old| match it.number {
            _ if self.is_root(it) => old.name == ROOT,
            0 => Some(&old.name) == it.label.as_ref(),
            number => i64::from(old.number) == number,
        })
    }

    /// Deletes the present partition of an entry, unless it can stay.
    fn keep(&mut self, it: &Wanted, edits: &mut Vec<TableEdit>) -> Result<(), String> {
        let Some(old) = self.find(it).cloned() else { return Ok(()) };
        let Some(difference) = self.difference(it, &old)? else { return Ok(()) };
        if self.is_system(&old) {
            return Err(format!("{difference}, and it is `{}` of the system", old.name));
        }
        if !it.wipe_partition_entry {
            return Err(format!("{difference}, and `wipePartitionEntry` is not set"));
        }
        self.partitions.retain(|it| it.number != old.number);
        edits.push(TableEdit::Delete(old.number));
        Ok(())
    }

    /// Returns the reason why a present partition cannot stay.
    fn difference(&self, it: &Wanted, old: &Partition) -> Result<Option<String>, String> {
        let per_mib = MIB / self.sector_bytes;
        let is_root = self.is_boot_disk && old.name == ROOT;
        let is_other = |given: &str, own: &str| {
            !given.is_empty() && !is_root && !given.eq_ignore_ascii_case(own)
        };
        let is_other_size = match self.sectors_of(it.size_mib)? {
            Some(size) => size < old.size || size > old.size && !(it.resize || is_root),
            // It may lack the rest of a MiB.
            None => {
                it.size_mib.is_some()
                    && !(it.resize || is_root)
                    && self.room_at(old.start, old.number) >= old.size + per_mib
            }
        };
        Ok([
            (it.should_exist == Some(false), "it exists".to_owned()),
            (
                !is_root && it.label.as_ref().is_some_and(|label| *label != old.name),
                format!("its label is `{}`", old.name),
            ),
            (
                self.sectors_of(it.start_mib)?.is_some_and(|start| start != old.start),
                format!("it starts at {} MiB", old.start / per_mib),
            ),
            (is_other_size, format!("it has {} MiB", old.size / per_mib)),
            (is_other(&it.guid, &old.uuid), format!("its GUID is {}", old.uuid)),
            (is_other(&it.type_guid, &old.kind), format!("its type is {}", old.kind)),
        ]
        .into_iter()
        .find_map(|(differs, why)| differs.then_some(why)))
    }

    /// Creates a partition, or lets one grow.
    fn place(&self, it: &Wanted) -> Result<Option<TableEdit>, String> {
        let (old, per_mib) = (self.find(it), MIB / self.sector_bytes);
        let free =
            (1..=ENTRIES).find(|number| self.partitions.iter().all(|it| it.number != *number));
        let given = (it.number != 0)
            .then(|| u32::try_from(it.number).ok().filter(|number| *number <= ENTRIES));
        let number = old
            .map(|old| old.number)
            .or(given.unwrap_or(free))
            .ok_or("a table has the numbers 1 to 128")?;
        let ends = self.partitions.iter().map(|it| (it.start + it.size).next_multiple_of(per_mib));
        let largest =
            ends.chain([per_mib]).max_by_key(|start| self.room_at(*start, 0)).unwrap_or(per_mib);
        let start = old.map(|old| old.start).or(self.sectors_of(it.start_mib)?).unwrap_or(largest);
        let room = self.room_at(start, number);
        let size = self.sectors_of(it.size_mib)?.unwrap_or(room - room % per_mib);
        match old {
            Some(old)
                if it.size_mib.is_none()
                    || size <= old.size
                    || !(it.resize || self.is_system(old)) =>
            {
                Ok(None)
            }
            _ if size > room || size == 0 => Err(format!(
                "it does not fit: {} MiB are free at {} MiB",
                room / per_mib,
                start / per_mib
            )),
            Some(old) if self.is_system(old) && old.name != ROOT => {
                Err(format!("it is `{}` of the system", old.name))
            }
            Some(old) => Ok(Some(TableEdit::Grow(Partition { size, ..old.clone() }))),
            None => {
                let (name, uuid, kind) =
                    (it.label.clone().unwrap_or_default(), it.guid.clone(), it.type_guid.clone());
                Ok(Some(TableEdit::Create(Partition {
                    node: String::new(),
                    number,
                    start,
                    size,
                    name,
                    uuid,
                    kind,
                })))
            }
        }
    }

    /// Returns the number of free sectors from `start` on, without the partition `own`.
    fn room_at(&self, start: u64, own: u32) -> u64 {
        let end = self.sectors.saturating_sub(ENTRIES_BYTES / self.sector_bytes + 1);
        let behind =
            self.partitions.iter().filter(|it| it.number != own && it.start + it.size > start);
        behind.map(|it| it.start).chain([end]).min().unwrap_or(end).saturating_sub(start)
    }

    /// Converts a start or a size. Zero leaves the choice to us.
    fn sectors_of(&self, mib: Option<i64>) -> Result<Option<u64>, String> {
        let convert =
            |mib: i64| Some(u64::try_from(mib).ok()?.checked_mul(MIB)? / self.sector_bytes);
        mib.filter(|mib| *mib != 0)
            .map(|mib| convert(mib).ok_or(format!("no disk has {mib} MiB")))
            .transpose()
    }
}

fn name_of(it: &Wanted) -> String {
    it.label.as_ref().map_or_else(|| it.number.to_string(), |label| format!("`{label}`"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the edits on a disk of 100 MiB whose partitions are given as number, label, start and size.
    fn edits(present: &[(u32, &str, u64, u64)], wanted: &Value) -> String {
        let partition = |&(number, name, start, size): &(u32, &str, u64, u64)| Partition {
            number,
            name: name.to_owned(),
            start: start * 256,
            size: size * 256,
            ..Partition::default()
        };
        let (is_boot_disk, partitions) =
            (present.iter().any(|it| it.1 == ROOT), present.iter().map(partition).collect());
        let mut table = Table { sector_bytes: 4096, sectors: 100 * 256, is_boot_disk, partitions };
        let wanted = Vec::<Wanted>::deserialize(wanted).unwrap();
        let edits = match table.change(&wanted) {
            Ok(edits) => edits,
            Err(why) => return why,
        };
        assert_eq!(table.change(&wanted), Ok(Vec::new()), "a second run changes the table");
        let shown = |edit: &TableEdit| match edit {
            TableEdit::Delete(number) => format!("-{number}"),
            TableEdit::Grow(it) => format!("~{} {}", it.number, it.size / 256),
            TableEdit::Create(it) => format!("+{} {}+{}", it.number, it.start / 256, it.size / 256),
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
