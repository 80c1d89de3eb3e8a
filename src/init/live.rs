//! The system that runs from memory, after a boot by PXE or from the ISO.
//!
//! ```text
//! /live/disk.squashfs ─ corebox.img ─ a loop device for each partition of slot A ─ dm-verity
//! ```
//! ROOT is in memory too, unless `root=` names a file system.

use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use rustix::ioctl::{Opcode, Setter, ioctl};
use rustix::mount::MountFlags;

use crate::BootError;
use crate::disk;
use crate::ext4::Superblock;
use crate::modules::Modules;
use crate::read;
use crate::sysroot::{create_folder, mount_filesystem};
use base::image::{RootHash, gpt};

const FOLDER: &str = "/live";
const PACKED: &str = "/live/disk.squashfs";
/// Last file of the initrd.
const HASH: &str = "/live/usrhash";
/// Directory with the disk image.
pub(crate) const UNPACKED: &str = "/live/disk";
const IMAGE: &str = "/live/disk/corebox.img";
/// Files that stand for those of the OEM partition.
const OEM: &str = "/live/oem";

const SECTOR_BYTES: u64 = 512;

const LOOP_CONFIGURE: Opcode = 0x4c0a;

/// The kernel's `struct loop_config`, in words of eight bytes.
type LoopConfig = [u64; 38];

/// Returns the root hash of the system in the initrd, or `None` if the system is on a disk.
pub(crate) fn root_hash() -> Result<Option<RootHash>, BootError> {
    if !Path::new(FOLDER).exists() {
        return Ok(None);
    }
    let hash = read(HASH).ok().and_then(|digits| RootHash::parse(&digits));
    hash.map(Some).ok_or(BootError::CutOff)
}

/// Returns the devices of `/usr` and of its hash tree.
pub(crate) fn partitions(hash: &RootHash) -> Result<[PathBuf; 2], BootError> {
    create_folder(Path::new(UNPACKED), 0o755)?;
    mount_filesystem(attach(0, PACKED, 0..0)?, UNPACKED, "squashfs", MountFlags::RDONLY, None)?;
    let image =
        File::open(IMAGE).map_err(|source| BootError::Read { path: IMAGE.into(), source })?;
    let read = |at, length| {
        let mut bytes = vec![0; length];
        image.read_exact_at(&mut bytes, at).ok().map(|()| bytes)
    };
    let sectors = image.metadata().map_or(0, |about| about.len() / SECTOR_BYTES);
    let table = gpt::read_partitions(SECTOR_BYTES, sectors, read);
    let device = |number, uuid| {
        let partition = table.iter().flatten().find(|partition| partition.uuid == uuid);
        let partition = partition.ok_or_else(|| BootError::NoDisk { hash: hash.to_string() })?;
        attach(number, IMAGE, partition.bytes(SECTOR_BYTES))
    };
    Ok([device(1, hash.usr_uuid())?, device(2, hash.verity_uuid())?])
}

/// Copies the files that were appended to the initrd to `oem` in the present directory, which is the new root.
pub(crate) fn copy_oem_files() -> Result<(), BootError> {
    if !Path::new(OEM).exists() {
        return Ok(());
    }
    let path = PathBuf::from("oem");
    base::file_tree::copy(Path::new(OEM), &path)
        .map_err(|source| BootError::Create { path, source })
}

/// Makes a part of a file a read-only loop device. An empty range stands for the whole file.
#[expect(unsafe_code, reason = "rustix has no loop devices; this is the seam to them")]
fn attach(number: u8, path: &str, bytes: std::ops::Range<u64>) -> Result<PathBuf, BootError> {
    let device = PathBuf::from(format!("/dev/loop{number}"));
    let attach = || {
        let file = File::open(path)?;
        let config = loop_config(file.as_raw_fd().unsigned_abs(), &bytes);
        // SAFETY: this code reads one `struct loop_config`, which has the size of the array and no pointers.
        let call = unsafe { Setter::<LOOP_CONFIGURE, LoopConfig>::new(config) };
        let device = File::open(&device)?;
        // SAFETY: as above, and the file stays open during the call.
        Ok(unsafe { ioctl(&device, call) }?)
    };
    attach().map_err(|source| BootError::Create { path: device.clone(), source })?;
    Ok(device)
}

fn loop_config(file: u32, bytes: &std::ops::Range<u64>) -> LoopConfig {
    let mut config = [0; 38];
    (config[0], config[4], config[5]) = (file.into(), bytes.start, bytes.end - bytes.start);
    config
}

/// Returns the device that the last `root=` names. Waits for slow disks.
pub(crate) fn root(cmdline: &str, modules: &mut Modules<'_>) -> Result<Option<PathBuf>, BootError> {
    let words = cmdline.split_ascii_whitespace();
    let Some(wanted) = words.filter_map(|word| word.strip_prefix("root=")).next_back() else {
        return Ok(None);
    };
    let fits = |device: &PathBuf| {
        let superblock = File::open(device).and_then(|file| Superblock::read(&file));
        superblock.ok().flatten().is_some_and(|found| is_named(wanted, device, &found))
    };
    let found = disk::wait_for(modules, |_| Ok(disk::block_devices()?.into_iter().find(fits)))?;
    found.map(Some).ok_or_else(|| BootError::NoRoot { name: wanted.to_owned() })
}

fn is_named(name: &str, device: &Path, superblock: &Superblock) -> bool {
    match name.split_once('=') {
        Some(("LABEL", label)) => superblock.label() == label.as_bytes(),
        Some(("UUID", uuid)) => {
            format!("{:?}", superblock.uuid()).eq_ignore_ascii_case(&uuid.replace('-', ""))
        }
        Some(_) | None => Path::new(name) == device,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loop_config_has_the_kernels_layout() {
        let bytes: Vec<u8> =
            loop_config(7, &(512..1536)).iter().flat_map(|word| word.to_le_bytes()).collect();
        assert_eq!((bytes.len(), &bytes[..8]), (304, &[7, 0, 0, 0, 0, 0, 0, 0][..]));
        // `lo_offset` and `lo_sizelimit` follow three fields of the `loop_info64` at byte 8.
        assert_eq!(bytes[32..48], [512u64.to_le_bytes(), 1024u64.to_le_bytes()].concat());
    }

    #[test]
    fn root_is_named_by_label_uuid_or_device() {
        let image = tempfile::NamedTempFile::new().unwrap();
        image.as_file().set_len(8 << 20).unwrap();
        let uuid = "00112233-4455-6677-8899-AABBCCDDEEFF";
        #[expect(clippy::disallowed_methods, reason = "a test makes its file system")]
        let made = std::process::Command::new("/usr/sbin/mke2fs")
            .args(["-q", "-t", "ext4", "-L", "ROOT", "-U", uuid])
            .arg(image.path())
            .status();
        assert!(made.unwrap().success());
        let superblock = Superblock::read(image.as_file()).unwrap().unwrap();
        let named = |name: &str| is_named(name, Path::new("/dev/sda1"), &superblock);
        assert!(named("LABEL=ROOT") && named(&format!("UUID={uuid}")) && named("/dev/sda1"));
        assert!(!named("LABEL=ROO") && !named("UUID=") && !named("/dev/sda") && !named("ROOT"));
    }
}
