//! Finds the slots on the disk that this machine runs from.
//!
//! Other disks may have partitions with the same labels, such as a copy of this one. Therefore the
//! search begins at the device below `/usr`.

use std::io;
use std::path::{Path, PathBuf};

use crate::engine::slots::{SlotDevices, SlotPartitions};
use base::disk::Disk;
use base::env_file;
use base::host::Host;

/// Disks and their partitions.
pub(crate) const BLOCK_DEVICES: &str = "/sys/block";

/// Name of the verified `/usr` in device mapper.
const USR: &str = "usr";

/// Directory of the EFI system partition.
const ESP: &str = "/boot";

/// Directory of the kernel images on it.
const KERNELS: &str = "/boot/EFI/Linux";

/// Error for a machine without slots.
#[derive(Debug, thiserror::Error)]
pub enum NoSlots {
    #[error("cannot read the block devices of this machine")]
    Read(#[source] io::Error),
    /// `/usr` is not on a disk of the image.
    #[error("this machine does not run from a disk with two slots")]
    NoDisk,
}

/// Returns the devices of the slots.
pub fn find(disk: &dyn Disk, host: &dyn Host) -> Result<SlotDevices, NoSlots> {
    let disks = disk.list(Path::new(BLOCK_DEVICES)).map_err(NoSlots::Read)?;
    let text = |path: PathBuf| attribute(host, &path);
    let usr = disks.iter().find(|device| text(device.join("dm/name")).as_deref() == Some(USR));
    let below = disk.list(&usr.ok_or(NoSlots::NoDisk)?.join("slaves")).map_err(NoSlots::Read)?;
    let partition = below.first().and_then(|path| path.file_name()).ok_or(NoSlots::NoDisk)?;
    let has_partition = |disk: &&PathBuf| text(disk.join(partition).join("partition")).is_some();
    let found = disks.iter().find(has_partition).ok_or(NoSlots::NoDisk)?;
    let partitions = partitions(disk, host, found).map_err(NoSlots::Read)?;
    let labelled = |label: &str| {
        let found = partitions.iter().find(|(_, name)| name == label);
        found.map(|(node, _)| node.clone()).ok_or(NoSlots::NoDisk)
    };
    let sector_bytes = text(found.join("queue/logical_block_size"));
    let sector_bytes = sector_bytes.and_then(|bytes| bytes.parse().ok()).ok_or(NoSlots::NoDisk)?;
    Ok(SlotDevices {
        disk: node(found).ok_or(NoSlots::NoDisk)?,
        sector_bytes,
        a: SlotPartitions { usr: labelled("USR-A")?, verity: labelled("USR-A-VERITY")? },
        b: SlotPartitions { usr: labelled("USR-B")?, verity: labelled("USR-B-VERITY")? },
        esp: ESP.into(),
        kernels: KERNELS.into(),
    })
}

/// Returns the device nodes and labels of a disk's partitions. `folder` is that of the disk in sysfs.
pub(crate) fn partitions(
    disk: &dyn Disk,
    host: &dyn Host,
    folder: &Path,
) -> io::Result<Vec<(PathBuf, String)>> {
    let partition = |path: PathBuf| {
        host.read(&path.join("partition")).ok()?;
        let about = host.read(&path.join("uevent")).ok()?;
        let label = env_file::parse(&about).remove("PARTNAME").unwrap_or_default();
        Some((node(&path)?, label))
    };
    Ok(disk.list(folder)?.into_iter().filter_map(partition).collect())
}

/// Returns the text of a file in sysfs.
pub(crate) fn attribute(host: &dyn Host, path: &Path) -> Option<String> {
    let bytes = host.read(path).ok()?;
    Some(String::from_utf8_lossy(&bytes).trim().to_owned())
}

/// Returns the device node of a directory in sysfs.
fn node(device: &Path) -> Option<PathBuf> {
    Some(Path::new("/dev").join(device.file_name()?))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use super::*;
    use base::disk::{DiskFile, MemoryDisk};
    use base::host::MemoryHost;
    use base::random::Random;

    /// Writes a file below [`BLOCK_DEVICES`]. The disk lists it, and the host reads it.
    pub(crate) fn put_attribute(disk: &dyn Disk, host: &MemoryHost, path: &str, text: &str) {
        let path = Path::new(BLOCK_DEVICES).join(path);
        disk.create_folder(path.parent().unwrap()).unwrap();
        drop(disk.open(&path).unwrap());
        host.write(path.to_str().unwrap(), text.as_bytes());
    }

    /// Returns a file with this content, on a disk of its own in memory.
    pub(crate) fn memory_file(content: &[u8]) -> Arc<dyn DiskFile> {
        let disk = MemoryDisk::new(Random::seeded(1), 0);
        disk.create_folder(Path::new("/d")).unwrap();
        let file = disk.open(Path::new("/d/file")).unwrap();
        file.write_at(0, content).unwrap();
        file
    }

    #[test]
    fn copy_on_another_disk_is_ignored() {
        let (disk, host) = (MemoryDisk::new(Random::seeded(1), 0), MemoryHost::default());
        let put = |path: &str, text: &str| put_attribute(&disk, &host, path, text);
        let labels = ["EFI-SYSTEM", "USR-A", "USR-A-VERITY", "USR-B", "USR-B-VERITY", "ROOT"];
        for name in ["vda", "vdb"] {
            put(&format!("{name}/queue/logical_block_size"), "512\n");
            for (number, label) in (1..).zip(labels) {
                put(&format!("{name}/{name}{number}/partition"), &format!("{number}\n"));
                let about = format!("MAJOR=254\nDEVTYPE=partition\nPARTNAME={label}\n");
                put(&format!("{name}/{name}{number}/uevent"), &about);
            }
        }
        put("dm-0/dm/name", "data\n");
        assert_matches!(find(&disk, &host), Err(NoSlots::NoDisk));
        put("dm-1/dm/name", "usr\n");
        put("dm-1/slaves/vdb4", "");
        let found = find(&disk, &host).unwrap();
        assert_eq!((found.disk, found.sector_bytes), ("/dev/vdb".into(), 512));
        assert_eq!((found.a.usr, found.b.verity), ("/dev/vdb2".into(), "/dev/vdb5".into()));
    }
}
