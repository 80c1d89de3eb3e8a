//! Disk to install on: its size, its contents, and its use.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use crate::engine::devices::{BLOCK_DEVICES, attribute, partitions};
use crate::engine::partition_table::reader;
use crate::installer::drivers::missing_for_disk;
use base::disk::{Disk, DiskFile};
use base::host::Host;
use base::image::gpt;

/// Unit of sizes in sysfs and in the partition table of an image, in bytes.
const SECTOR_BYTES: u64 = 512;
/// Part at each end of a device that may have a signature. That of ZFS is the furthest from the end, with 768 KiB.
const SIGNATURE_BYTES: u64 = 1 << 20;

/// Error for a device.
#[derive(Debug, thiserror::Error)]
pub enum TargetError {
    #[error("cannot read the block devices of this machine")]
    Read(#[source] io::Error),
    #[error("`{}` is not a disk", .0.display())]
    NoDisk(PathBuf),
    /// The firmware would not find the partition table.
    #[error("the disk has sectors of {0} bytes, and the image needs {SECTOR_BYTES}")]
    Sectors(u64),
    #[error("`{}` is in use: {reason}", device.display())]
    InUse {
        /// The disk.
        device: PathBuf,
        /// Its use.
        reason: String,
    },
    #[error("the system cannot boot from `{}`, since its initrd lacks the driver `{driver}`", device.display())]
    Controller { device: PathBuf, driver: String },
    #[error("cannot open `{}`", .0.display())]
    Open(PathBuf, #[source] io::Error),
}

/// Disk to install on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// Device node.
    pub device: PathBuf,
    pub bytes: u64,
    /// Model, if the disk has one.
    pub model: String,
    /// Partitions: their device nodes and labels.
    pub partitions: Vec<(PathBuf, String)>,
    /// Their places, in bytes.
    places: Vec<Range<u64>>,
}

impl Target {
    /// Examines a disk.
    pub fn examine(disk: &dyn Disk, host: &dyn Host, device: &Path) -> Result<Self, TargetError> {
        let no_disk = || TargetError::NoDisk(device.to_owned());
        let name = device.file_name().filter(|_| device.starts_with("/dev")).ok_or_else(no_disk)?;
        let folder = Path::new(BLOCK_DEVICES).join(name);
        let text = |path: PathBuf| attribute(host, &path);
        let sectors: u64 =
            text(folder.join("size")).and_then(|size| size.parse().ok()).ok_or_else(no_disk)?;
        let sector_bytes =
            text(folder.join("queue/logical_block_size")).and_then(|size| size.parse().ok());
        if let Some(other) = sector_bytes.filter(|bytes| *bytes != SECTOR_BYTES) {
            return Err(TargetError::Sectors(other));
        }
        let partitions = partitions(disk, host, &folder).map_err(TargetError::Read)?;
        let place = |(node, _): &(PathBuf, String)| {
            let number =
                |name| text(folder.join(node.file_name()?).join(name))?.parse::<u64>().ok();
            Some(
                number("start")? * SECTOR_BYTES
                    ..(number("start")? + number("size")?) * SECTOR_BYTES,
            )
        };
        let target = Self {
            device: device.to_owned(),
            bytes: sectors * SECTOR_BYTES,
            model: text(folder.join("device/model")).unwrap_or_default(),
            places: partitions.iter().filter_map(place).collect(),
            partitions,
        };
        let nodes = target.partitions.iter().map(|(node, _)| node).chain([&target.device]);
        let mounts = text("/proc/mounts".into()).unwrap_or_default();
        for node in nodes {
            let mut mounts = mounts.lines().filter_map(|line| line.split_once(' '));
            if let Some((_, rest)) = mounts.find(|(from, _)| Path::new(from) == node) {
                let place = rest.split(' ').next().unwrap_or_default();
                let reason = format!("`{}` is mounted at {place}", node.display());
                return Err(TargetError::InUse { device: device.to_owned(), reason });
            }
            let partition = node.file_name().map_or_default(|name| folder.join(name));
            let holders = disk.list(&partition.join("holders")).unwrap_or_default();
            if let Some(holder) = holders.first().and_then(|path| path.file_name()) {
                let reason = format!("{} uses `{}`", holder.display(), node.display());
                return Err(TargetError::InUse { device: device.to_owned(), reason });
            }
        }
        Ok(target)
    }

    /// Keeps others from the disk until the result is dropped. The kernel refuses a disk with any use, also one that
    /// has no name here.
    pub fn claim(&self) -> Result<File, TargetError> {
        let device = self.device.clone();
        match rustix::fs::open(
            &device,
            OFlags::RDWR | OFlags::EXCL | OFlags::CLOEXEC,
            Mode::empty(),
        ) {
            Ok(claim) => Ok(claim.into()),
            Err(Errno::BUSY) => {
                let reason = "a mount, an array, a volume, swap or a program has it".to_owned();
                Err(TargetError::InUse { device, reason })
            }
            Err(other) => Err(TargetError::Open(device, other.into())),
        }
    }

    /// Refuses a disk from which the image could not boot.
    pub fn check_controller(&self) -> Result<(), TargetError> {
        let folder = Path::new(BLOCK_DEVICES).join(self.device.file_name().unwrap_or_default());
        let folder = folder.canonicalize().map_err(TargetError::Read)?;
        let driver = |above: &Path| {
            let link = above
                .join("driver/module")
                .read_link()
                .or_else(|_| above.join("driver").read_link());
            Some(link.ok()?.file_name()?.to_str()?.to_owned())
        };

        let drivers: Vec<_> = folder.ancestors().filter_map(driver).collect();
        let Some(driver) = missing_for_disk(&drivers) else { return Ok(()) };
        Err(TargetError::Controller { device: self.device.clone(), driver: driver.to_owned() })
    }

    /// Erases both ends of each partition and of the disk. Arrays, volumes, pools and tables keep their signatures there.
    pub fn erase_signatures(&self, disk: &dyn DiskFile) -> io::Result<()> {
        for place in self.places.iter().chain([&(0..self.bytes)]) {
            let (start, end) = (place.start.min(self.bytes), place.end.min(self.bytes));
            let bytes = SIGNATURE_BYTES.min(end - start);
            if bytes > 0 {
                disk.write_zeros(start, bytes)?;
                disk.write_zeros(end - bytes, bytes)?;
            }
        }
        disk.sync()
    }
}

/// Returns the partitions in the GPT of a disk; none if it has no such table.
pub fn partition_table(disk: &dyn DiskFile) -> Vec<gpt::Partition> {
    let sectors = disk.len().unwrap_or(0) / SECTOR_BYTES;
    gpt::read_partitions(SECTOR_BYTES, sectors, reader(disk)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::devices::tests::{memory_file, put_attribute};
    use base::disk::MemoryDisk;
    use base::host::MemoryHost;
    use base::random::Random;

    #[test]
    fn used_disk_is_refused() {
        let (disk, host) = (MemoryDisk::new(Random::seeded(1), 0), MemoryHost::default());
        let put = |path: &str, text: &str| put_attribute(&disk, &host, path, text);
        put("sdb/size", "2048\n");
        put("sdb/sdb1/partition", "1\n");
        put("sdb/sdb1/uevent", "PARTNAME=photos\n");
        let examine = |device: &str| {
            Target::examine(&disk, &host, Path::new(device)).map_err(|error| error.to_string())
        };
        let target = examine("/dev/sdb").unwrap();
        assert_eq!(target.bytes, 1 << 20);
        assert_eq!(target.partitions, [("/dev/sdb1".into(), "photos".to_owned())]);
        for other in ["/dev/sdb1", "/dev/null", "sdb", "/etc/passwd"] {
            assert_eq!(examine(other).unwrap_err(), format!("`{other}` is not a disk"));
        }
        host.write("/proc/mounts", b"/dev/sdb1 /mnt ext4 rw 0 0\n");
        let refused = "`/dev/sdb` is in use: `/dev/sdb1` is mounted at /mnt";
        assert_eq!(examine("/dev/sdb").unwrap_err(), refused);
        host.write("/proc/mounts", b"");
        put("sdb/sdb1/holders/dm-0", "");
        assert_eq!(examine("/dev/sdb").unwrap_err(), "`/dev/sdb` is in use: dm-0 uses `/dev/sdb1`");
        put("sdb/queue/logical_block_size", "4096\n");
        assert_eq!(
            examine("/dev/sdb").unwrap_err(),
            "the disk has sectors of 4096 bytes, and the image needs 512"
        );
    }

    #[test]
    fn signatures_at_the_ends_of_partitions_are_erased() {
        let disk = memory_file(&vec![1; 8 << 20]);
        let (device, model, partitions) = Default::default();
        let places = vec![2 << 20..5 << 20, 7 << 20..9 << 20];
        Target { device, bytes: 8 << 20, model, partitions, places }
            .erase_signatures(&*disk)
            .unwrap();

        let mut bytes = vec![9; 8 << 20];
        disk.read_at(0, &mut bytes).unwrap();
        assert_eq!(
            bytes.into_iter().step_by(1 << 20).collect::<Vec<_>>(),
            [0, 1, 0, 1, 0, 1, 1, 0]
        );
    }
}
