//! Search for the disk and the partitions whose UUIDs are derived from the root hash.
//!
//! Several disks may contain the same system, such as an attached copy. Then the disk that the
//! firmware booted from is used, as the boot loader recorded it. Without a record, or if that disk
//! does not appear, the first one is used.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::BootError;
use crate::modules::{DriverSet, Modules};
use crate::read;
use crate::sleep;
use base::image::gpt::{self, Partition};
use base::image::{RootHash, Uuid};

const BLOCK_DEVICES: &str = "/sys/class/block";

/// Unit of a disk's size in sysfs, independent of its sector size.
const SYSFS_SECTOR_BYTES: u64 = 512;

/// Number of attempts to find the disk, and the delay between them. The sum of 10 s is enough for a
/// slow controller, and short for three attempts to boot a missing slot.
const ATTEMPTS_MAX: u32 = 1_000;
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Number of attempts that accept only the boot disk.
const BOOT_DISK_ATTEMPTS: u32 = 300;

/// Device nodes for one boot.
#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) disk: String,
    /// Partition of `/usr`.
    pub(crate) usr: PathBuf,
    /// Partition of its hash tree.
    pub(crate) verity: PathBuf,
    pub(crate) root: PathBuf,
    /// EFI system partition.
    pub(crate) esp: Option<PathBuf>,
    pub(crate) oem: Option<PathBuf>,
    /// Unallocated bytes after ROOT.
    pub(crate) free_after_root: u64,
    /// Other disks that the machine may have been started from.
    pub(crate) twins: Vec<String>,
}

struct Disk {
    name: String,
    partitions: Vec<Partition>,
    slot: gpt::Slot,
}

/// Finds the partitions of the system with this root hash. Waits for slow disks and controllers.
/// `booted` is the partition with the boot loader.
pub(crate) fn find(
    hash: &RootHash,
    booted: Option<Uuid>,
    modules: &mut Modules<'_>,
) -> Result<Slot, BootError> {
    let found = wait_for(modules, |attempt| {
        let booted = booted.filter(|_| attempt < BOOT_DISK_ATTEMPTS);
        let disks = candidates(disks_with(hash)?, booted);
        let twins = disks.iter().skip(1).map(|disk| disk.name.clone()).collect();
        Ok(disks.first().and_then(device_nodes).map(|slot| Slot { twins, ..slot }))
    })?;
    found.ok_or_else(|| BootError::NoDisk { hash: hash.to_string() })
}

/// Loads the drivers of disks until `look` finds something. It gets the number of the attempt.
pub(crate) fn wait_for<T>(
    modules: &mut Modules<'_>,
    look: impl Fn(u32) -> Result<Option<T>, BootError>,
) -> Result<Option<T>, BootError> {
    for attempt in 0..ATTEMPTS_MAX {
        modules.load_drivers(if attempt == 0 { DriverSet::Quick } else { DriverSet::All });
        if let Some(found) = look(attempt)? {
            return Ok(Some(found));
        }
        sleep(RETRY_DELAY);
    }
    Ok(None)
}

/// Returns the nodes of all disks and partitions.
pub(crate) fn block_devices() -> Result<Vec<PathBuf>, BootError> {
    let names = file_names(Path::new(BLOCK_DEVICES))?;
    Ok(names.iter().map(|name| Path::new("/dev").join(name)).collect())
}

fn disks_with(hash: &RootHash) -> Result<Vec<Disk>, BootError> {
    let disks = file_names(Path::new(BLOCK_DEVICES))?
        .into_iter()
        .filter(|name| !Path::new(BLOCK_DEVICES).join(name).join("partition").exists())
        .filter_map(|name| {
            let partitions = partition_table(&name)?;
            let slot = gpt::slot(&partitions, hash)?;
            Some(Disk { name, partitions, slot })
        });
    Ok(disks.collect())
}

fn file_names(folder: &Path) -> Result<Vec<String>, BootError> {
    let unreadable = |source| BootError::Read { path: folder.into(), source };
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).map_err(unreadable)? {
        names.extend(entry.map_err(unreadable)?.file_name().into_string());
    }
    names.sort();
    Ok(names)
}

/// Reads the partition table: the first copy, or the backup if the first is damaged.
fn partition_table(disk: &str) -> Option<Vec<Partition>> {
    let device = File::open(Path::new("/dev").join(disk)).ok()?;
    let sector_bytes = sysfs_number(disk, "queue/logical_block_size")?;
    let sectors = sysfs_number(disk, "size")? * SYSFS_SECTOR_BYTES / sector_bytes;
    let read = |from, length| bytes(&device, from, length).ok();
    gpt::read_partitions(sector_bytes, sectors, read)
}

/// Gives a new disk a random GUID, and with `esp_too` its EFI system partition. Returns `true` if the disk was new.
pub(crate) fn randomize_uuids(disk: &str, esp_too: bool) -> io::Result<bool> {
    let mut random = [[0; 16]; 2];
    File::open("/dev/urandom")?.read_exact(random.as_flattened_mut())?;
    let [guid, esp] = random.map(Uuid::of_random);

    let device = File::options().read(true).write(true).open(Path::new("/dev").join(disk))?;
    let sector_bytes = sysfs_number(disk, "queue/logical_block_size").unwrap_or(SYSFS_SECTOR_BYTES);
    let read = |from, length| bytes(&device, from, length).ok();
    let writes = gpt::with_own_uuids(sector_bytes, (guid, esp_too.then_some(esp)), read);
    for (at, bytes) in &writes {
        device.write_all_at(bytes, *at)?;
        device.sync_all()?;
    }
    Ok(!writes.is_empty())
}

fn sysfs_number(disk: &str, file: &str) -> Option<u64> {
    read(&format!("{BLOCK_DEVICES}/{disk}/{file}")).ok()?.trim().parse().ok()
}

fn bytes(device: &File, from: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length];
    device.read_exact_at(&mut bytes, from)?;
    Ok(bytes)
}

/// Returns the disks with the boot partition, or all if that is unknown.
fn candidates(mut disks: Vec<Disk>, booted: Option<Uuid>) -> Vec<Disk> {
    disks.retain(|disk| {
        booted.is_none_or(|booted| disk.partitions.iter().any(|one| one.uuid == booted))
    });
    disks
}

fn free_after(disk: &Disk, partition: u32) -> Option<u64> {
    let sector_bytes = sysfs_number(&disk.name, "queue/logical_block_size")?;
    let sectors = sysfs_number(&disk.name, "size")? * SYSFS_SECTOR_BYTES / sector_bytes;
    Some(gpt::sectors_after(&disk.partitions, partition, sectors) * sector_bytes)
}

/// Converts partition numbers to device nodes. Returns `None` until the kernel has created all of
/// them.
fn device_nodes(disk: &Disk) -> Option<Slot> {
    let folder = Path::new(BLOCK_DEVICES).join(&disk.name);
    let numbered: Vec<(String, String)> = file_names(&folder)
        .ok()?
        .into_iter()
        .filter_map(|name| {
            Some((fs::read_to_string(folder.join(&name).join("partition")).ok()?, name))
        })
        .collect();
    let node = |wanted: u32| {
        let wanted = wanted.to_string();
        let (_, name) = numbered.iter().find(|(number, _)| number.trim() == wanted)?;
        Some(Path::new("/dev").join(name)).filter(|node| node.exists())
    };
    let of_kind = |kind| {
        let partition = disk.partitions.iter().find(|partition| partition.kind == kind)?;
        node(partition.number)
    };
    Some(Slot {
        disk: disk.name.clone(),
        usr: node(disk.slot.usr)?,
        verity: node(disk.slot.verity)?,
        root: node(disk.slot.root)?,
        esp: of_kind(gpt::ESP_TYPE),
        oem: of_kind(gpt::OEM_TYPE),
        free_after_root: free_after(disk, disk.slot.root).unwrap_or(0),
        twins: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_is_used_only_if_the_boot_disk_is_unknown() {
        let disk = |name: &str, uuid| Disk {
            name: name.to_owned(),
            partitions: vec![gpt::example(Uuid([uuid; 16]))],
            slot: gpt::Slot { usr: 1, verity: 2, root: 3 },
        };
        let chosen = |booted: Option<u8>| {
            let disks = vec![disk("vda", 1), disk("vdb", 2)];
            let found = candidates(disks, booted.map(|uuid| Uuid([uuid; 16])));
            found.into_iter().map(|disk| disk.name).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(chosen(None), "vda vdb");
        assert_eq!(chosen(Some(2)), "vdb");
        assert_eq!(chosen(Some(3)), "");
    }
}
