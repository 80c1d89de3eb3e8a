//! Ignition on disks that have data, beside `sgdisk`.

use std::fmt::Write as _;

use base::random::Random;
use serde_json::{Value, json};
use testbed::process::Program;

use super::SOON;
use super::machine::{Disk, Machine, Partition, SECTORS_PER_MIB};

const DISK_MIB: u64 = 64;

/// Partition of the config that made a disk. 0 is the first free number, and the rest of the disk.
#[derive(Debug, Clone)]
struct Entry {
    number: u64,
    label: String,
    mib: u64,
}

/// Difference of the second config for one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    None,
    WipeFilesystem,
    Resize,
    /// It gets another size, with `wipePartitionEntry`.
    Replace,
    /// It gets another size, without permission.
    Mismatch,
    Delete,
    Omit,
}

/// Event between the two configs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    None,
    Grown,
    /// An installation has replaced the table, as on a boot disk.
    TableLost,
    Damaged,
}

#[derive(Debug)]
struct Case {
    entries: Vec<(Entry, Change)>,
    added: Option<Entry>,
    /// `true` if the disk is as commit `0af66495` has partitioned it.
    is_released: bool,
    event: Event,
    wipe_table: bool,
}

fn pick<T: Copy>(random: &Random, choices: &[T]) -> T {
    choices[usize::try_from(random.below(choices.len() as u64)).unwrap()]
}

fn shuffled(random: &Random, all: std::ops::Range<u64>) -> Vec<u64> {
    let mut all: Vec<_> = all.collect();
    all.sort_by_cached_key(|_| random.next_u64());
    all
}

impl Entry {
    fn flags(&self, start: u64, sectors: u64) -> String {
        format!(" --new={0}:{start}:+{sectors} --change-name={0}:{1}", self.number, self.label)
    }
}

impl Case {
    fn of(seed: u64) -> Self {
        let random = Random::seeded(seed);
        let (count, is_same) = (random.between(1, 4), random.one_in(3));
        let numbers = shuffled(&random, 1..pick(&random, &[count + 1, 12]));
        let mut entries = Vec::new();
        for (number, mib) in
            numbers.into_iter().zip(shuffled(&random, 3..12)).take(count.try_into().unwrap())
        {
            let others = [
                Change::WipeFilesystem,
                Change::Resize,
                Change::Replace,
                Change::Mismatch,
                Change::Delete,
                Change::Omit,
            ];
            let change =
                if is_same || random.one_in(2) { Change::None } else { pick(&random, &others) };
            entries.push((Entry { number, label: format!("p{number}"), mib }, change));
        }
        if random.one_in(2) {
            let (number, change) = (
                pick(&random, &[0, 12]),
                if is_same {
                    Change::None
                } else {
                    pick(&random, &[Change::None, Change::WipeFilesystem])
                },
            );
            entries.push((Entry { number, label: "rest".to_owned(), mib: 0 }, change));
        }
        let added = Entry {
            number: pick(&random, &[0, 20]),
            label: "added".to_owned(),
            mib: pick(&random, &[0, 2, 30]),
        };
        Self {
            entries,
            added: (!is_same && random.one_in(2)).then_some(added),
            is_released: random.one_in(3),
            event: pick(
                &random,
                &[Event::None, Event::None, Event::Grown, Event::TableLost, Event::Damaged],
            ),
            wipe_table: random.one_in(3),
        }
    }

    /// Returns the disk of the first config after the event, and the partitions with files.
    fn used_disk(&self, seed: u64) -> (Disk, Vec<Partition>) {
        let (disk, mut flags) = (Disk::new(DISK_MIB), String::new());
        let mut entries: Vec<_> = self.entries.iter().map(|(entry, _)| entry.clone()).collect();
        if self.is_released {
            // That version went by numbers, gave each the first free one, and rounded the rest down.
            entries.sort_by_key(|entry| (entry.number == 0, entry.number));
            let rest = DISK_MIB - 2 - entries.iter().map(|entry| entry.mib).sum::<u64>();
            for entry in &mut entries {
                (entry.number, entry.mib) = (0, if entry.mib == 0 { rest } else { entry.mib });
            }
        }
        for entry in &entries {
            flags += &entry.flags(0, entry.mib * SECTORS_PER_MIB);
        }
        disk.sgdisk(&flags).unwrap();
        let partitions = disk.partitions();
        for partition in &partitions {
            disk.fill(partition);
        }
        let end = disk.sectors();
        match self.event {
            Event::None => {}
            Event::Grown => std::fs::File::options()
                .write(true)
                .open(&disk.file)
                .unwrap()
                .set_len(end * 768)
                .unwrap(),
            Event::TableLost => {
                disk.clear(0..34);
                disk.clear(end - 33..end);
            }
            Event::Damaged => {
                let sector = pick(&Random::seeded(seed), &[0, 1, 2, end - 1]);
                disk.clear(sector..sector + 1);
            }
        }
        (disk, partitions)
    }

    /// Returns the entries of the second config that should exist, with their new sizes.
    fn wanted(&self) -> Vec<(Entry, Change)> {
        let all = self
            .entries
            .iter()
            .cloned()
            .chain(self.added.clone().map(|added| (added, Change::None)));
        let resized = |(entry, change): (Entry, Change)| {
            let mib = match change {
                Change::Resize => entry.mib + 1,
                Change::Replace | Change::Mismatch => entry.mib - 1,
                Change::None | Change::WipeFilesystem | Change::Delete | Change::Omit => entry.mib,
            };
            (Entry { mib, ..entry }, change)
        };
        all.filter(|(_, change)| ![Change::Delete, Change::Omit].contains(change))
            .map(resized)
            .collect()
    }

    fn config(&self, device: &str) -> Value {
        let (mut partitions, mut filesystems) = (Vec::new(), Vec::new());
        for (Entry { number, label, mib }, change) in self.wanted() {
            let (resize, wipe) = (change == Change::Resize, change == Change::Replace);
            let size = (mib > 0).then_some(mib);
            partitions.push(json!({"number": number, "label": label, "sizeMiB": size, "resize": resize, "wipePartitionEntry": wipe}));
            let (device, wipe) = (
                format!("/dev/disk/by-partlabel/{label}"),
                wipe || change == Change::WipeFilesystem,
            );
            filesystems.push(json!({"device": device, "format": "ext4", "wipeFilesystem": wipe, "options": ["-O", "^has_journal"]}));
        }
        for (entry, _) in self.entries.iter().filter(|(_, change)| *change == Change::Delete) {
            partitions.push(
                json!({"number": entry.number, "shouldExist": false, "wipePartitionEntry": true}),
            );
        }
        json!({"storage": {"disks": [{"device": device, "wipeTable": self.wipe_table, "partitions": partitions}], "filesystems": filesystems}})
    }

    fn has_table(&self) -> bool {
        !self.wipe_table && self.event != Event::TableLost
    }

    fn has_same_layout(&self) -> bool {
        self.added.is_none()
            && self
                .entries
                .iter()
                .all(|(_, change)| [Change::None, Change::WipeFilesystem].contains(change))
    }

    /// Returns the table that results from the calls of Ignition, unless `sgdisk` refuses them.
    fn table_of_sgdisk(&self, disk: &Disk, old: &[Partition]) -> Option<Vec<Partition>> {
        let (mut deletions, mut creations) = ("--move-second-header".to_owned(), String::new());
        let disk = if self.has_table() {
            disk.copy()
        } else {
            Disk::new(disk.sectors() / SECTORS_PER_MIB)
        };
        let present = |label: &str| old.iter().find(|old| old.label == label && self.has_table());
        for (entry, change) in &self.entries {
            if [Change::Resize, Change::Replace, Change::Delete].contains(change)
                && self.has_table()
            {
                write!(deletions, " --delete={}", entry.number).unwrap();
            }
        }
        let mut wanted = self.wanted();
        wanted.sort_by_key(|(entry, _)| entry.number == 0);
        for (entry, change) in wanted {
            let start = match (present(&entry.label), change) {
                (None, _) | (_, Change::Replace) => 0,
                (Some(old), Change::Resize) => old.start,
                (Some(_), _) => continue,
            };
            creations += &entry.flags(start, entry.mib * SECTORS_PER_MIB);
        }
        let table = disk.sgdisk(&(deletions + &creations)).ok().map(|_| disk.partitions());
        // On a full disk it takes the sectors before the first MiB, which hold nothing of use.
        table.filter(|all| all.iter().all(|partition| partition.start >= SECTORS_PER_MIB))
    }

    /// Returns `true` if the config gives up the files of a partition.
    fn wipes(&self, partition: &Partition) -> bool {
        let is_wiped = |(entry, change): &(Entry, Change)| match change {
            Change::WipeFilesystem => entry.label == partition.label,
            // An entry is named by its number, which may be another on a disk of the released version.
            Change::Replace | Change::Delete => {
                entry.label == partition.label || entry.number == partition.number
            }
            Change::None | Change::Resize | Change::Mismatch | Change::Omit => false,
        };
        self.entries.iter().any(is_wiped) || !self.has_table() && !self.has_same_layout()
    }
}

/// Returns `true` if the config was applied, and `true` if its table was compared with that of `sgdisk`.
fn check(seed: u64) -> (bool, bool) {
    let case = Case::of(seed);
    let (disk, old) = case.used_disk(seed);
    let before = disk.copy();
    let applied = disk.attached(|device| Machine::new().boot(&case.config(device)));
    let new = disk.partitions();
    let context = format!("seed {seed}: {applied:?}\n{case:?}\nbefore: {old:?}\nafter: {new:?}");
    if let Err(why) = &applied {
        assert!(disk.equals(&before), "a refused config has changed the disk; {context}");
        let is_damaged = case.event == Event::Damaged && !case.wipe_table;
        assert!(
            is_damaged || !case.has_same_layout(),
            "the disk does not match its own config; {context}"
        );
        let protects_data = ["is not set", "fits two orders"].iter().any(|it| why.contains(it));
        let is_expected = is_damaged || case.is_released || protects_data;
        assert!(
            is_expected || case.table_of_sgdisk(&before, &old).is_none(),
            "sgdisk has room; {context}"
        );
        return (false, false);
    }
    for partition in old.iter().filter(|partition| !case.wipes(partition)) {
        let now = new.iter().find(|now| now.label == partition.label);
        assert_eq!(
            now.map(|now| disk.text(now, "/data")),
            Some(partition.label.clone()),
            "{context}"
        );
    }
    let of_sgdisk = case.table_of_sgdisk(&before, &old).filter(|_| !case.is_released);
    assert!(
        of_sgdisk.as_ref().is_none_or(|table| *table == new),
        "sgdisk: {of_sgdisk:?}; {context}"
    );
    (true, of_sgdisk.is_some())
}

fn check_all(seeds: std::ops::Range<u64>) {
    let results: Vec<_> = seeds.map(check).collect();
    for (what, count) in [
        ("refused", results.iter().filter(|(is_applied, _)| !is_applied).count()),
        ("compared", results.iter().filter(|(_, is_compared)| *is_compared).count()),
    ] {
        assert!(count > results.len() / 8, "only {count} of {} were {what}", results.len());
    }
}

#[test]
fn files_survive_unless_the_config_wipes_them() {
    check_all(0..20);
}

#[test]
fn soak_disks_keep_their_files_with_many_configs() {
    check_all(20..400);
}

#[test]
fn bad_input_gets_one_sentence_and_changes_no_byte() {
    let whole = Disk::new(DISK_MIB);
    whole.sgdisk("--new=1:0:+8M --change-name=1:old").unwrap();
    whole.fill(&whole.partitions()[0]);
    let new = |mib: u64| json!({"label": "new", "sizeMiB": mib});
    let wiped = |options| json!({"device": "/dev/disk/by-partlabel/old", "format": "ext4", "wipeFilesystem": true, "mountOptions": options});
    let kept = json!({"device": "/dev/disk/by-partlabel/moved", "format": "ext4", "path": "/srv"});
    let root = json!({"device": "/dev/disk/by-partlabel/ROOT", "format": "ext4", "label": "ROOT"});
    let mut read_only = wiped(json!(["ro"]));
    read_only["path"] = "/srv".into();
    let several = json!({"device": "/dev/disk/by-partlabel/new", "format": "btrfs", "options": ["/dev/disk/by-partlabel/old"]});
    for (cleared, wipe_table, partition, filesystem, why) in [
        (Some(0), false, new(8), wiped(json!([])), "the protective MBR of its GPT is missing"),
        (Some(1), false, new(8), wiped(json!([])), "the primary copy of its GPT is damaged"),
        (
            Some(whole.sectors() - 1),
            false,
            new(8),
            wiped(json!([])),
            "the backup copy of its GPT is damaged",
        ),
        (None, false, new(DISK_MIB), wiped(json!([])), "it does not fit"),
        (
            None,
            false,
            new(8),
            wiped(json!(["noatime", "data=ordred"])),
            "`data=ordred` is not a mount option",
        ),
        (
            None,
            true,
            json!({"label": "moved", "sizeMiB": 7}),
            kept.clone(),
            "would be cut off at 7 MiB",
        ),
        // This shows only when the new table is there, so the old one must return.
        (None, true, json!({"label": "moved"}), kept, "file `/srv/data`: a file is there already"),
        (None, false, new(8), wiped(json!(["data=journal", "delalloc"])), "does not mount ext4"),
        (None, false, new(8), read_only, "is on a file system with the option `ro`"),
        (None, false, new(8), several, "btrfs on several devices is not supported"),
        (None, true, json!({"label": "ROOT"}), root, "ROOT on another device is not supported"),
    ] {
        let disk = whole.copy();
        if let Some(sector) = cleared {
            disk.clear(sector..sector + 1);
        }
        let (before, machine) = (disk.copy(), Machine::new());
        let refusal = disk.attached(|device| {
            let disks =
                [json!({"device": device, "wipeTable": wipe_table, "partitions": [partition]})];
            let files = [json!({"path": "/srv/data", "contents": {"source": "data:,other"}})];
            machine.boot(
                &json!({"storage": {"disks": disks, "filesystems": [filesystem], "files": files}}),
            )
        });
        let message = machine.text("/run/motd.d/50-ignition");
        assert_eq!(
            message.lines().filter(|line| line.contains(why)).count(),
            1,
            "{why}: {refusal:?}"
        );
        assert!(disk.equals(&before), "{why}: the disk has changed");
    }
}

#[test]
fn file_system_of_a_whole_disk_survives_the_wipe_of_a_stale_table() {
    let disk = Disk::new(16);
    let whole = Partition { number: 0, label: "whole".to_owned(), start: 0, size: disk.sectors() };
    disk.fill(&whole);
    Program::line("sfdisk --wipe never").arg(&disk.file).input(",\n").run(SOON).unwrap();
    disk.attached(|device| {
        let (disks, filesystems) = (
            [json!({"device": device, "wipeTable": true})],
            [json!({"device": device, "format": "ext4"})],
        );
        Machine::new()
            .boot(&json!({"storage": {"disks": disks, "filesystems": filesystems}}))
            .unwrap();
    });
    assert_eq!(disk.text(&whole, "/data"), "whole");
}
