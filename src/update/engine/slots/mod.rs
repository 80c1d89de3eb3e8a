//! The two slots of the disk, and the kernel images that boot them.
//!
//! ```text
//! Slots::clear ─▶ EmptySlot ─▶ verify ─▶ VerifiedSlot ─▶ arm ─▶ the next boot tries the slot
//! ```
//!
//! Each step consumes the one before it, so only a verified system can be armed. A kernel image finds
//! its slot by the root hash on its command line. The running slot and its kernel image are never
//! changed, so a loss of power at any moment leaves a system that boots.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use object::read::pe::PeFile64;
use object::{Object as _, ObjectSection as _};

use crate::engine::partition_table::{PartitionTable, TableError};
use crate::engine::stored_tree;
use crate::wire::boot_files::{GRUB_RECORD, TriedKernel};
use crate::wire::hash_tree::{BadTree, HashTree};
use crate::wire::kernel_name::{KernelName, TRIES, Tries};
use base::disk::{Disk, DiskFile};
use base::image::RootHash;
use base::image::verity::BLOCK_BYTES;
use base::sha256::Sha256;

/// Name of a kernel image that is not complete. systemd-boot ignores it, and the next installation
/// uses what it has.
const INCOMPLETE: &str = "corebox.efi.new";

/// Part of a kernel image that contains its headers and command line, in bytes. The stub in front of
/// them has about 100 KiB.
const KERNEL_HEAD_BYTES: u64 = 1 << 20;

/// Size of one read while a slot is verified, in bytes.
const READ_BYTES: usize = 1 << 20;

/// One of the two places for a system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotName {
    /// First slot.
    A,
    /// Second slot.
    B,
}

/// Devices with the two slots, all on one disk.
#[derive(Debug, Clone)]
pub struct SlotDevices {
    /// The whole disk, for its partition table.
    pub disk: PathBuf,
    /// Size of the disk's sectors in bytes.
    pub sector_bytes: u64,
    pub a: SlotPartitions,
    pub b: SlotPartitions,
    /// Directory of the EFI system partition.
    pub esp: PathBuf,
    /// Directory of the kernel images on it.
    pub kernels: PathBuf,
}

/// Partitions of one slot.
#[derive(Debug, Clone)]
pub struct SlotPartitions {
    /// Partition of `/usr`.
    pub usr: PathBuf,
    /// Partition of its hash tree.
    pub verity: PathBuf,
}

/// Content of a slot, as the boot loader treats it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotStatus {
    pub name: SlotName,
    /// `true` if the machine runs from it.
    pub running: bool,
    /// Name of its kernel image. A slot without one is empty.
    pub kernel: Option<KernelName>,
}

/// Error while a slot is read or changed.
#[derive(Debug, thiserror::Error)]
pub enum SlotError {
    /// A device or file returned an error.
    #[error("cannot access `{}`", path.display())]
    Disk {
        /// Device or file.
        path: PathBuf,
        source: io::Error,
    },
    /// The partition table cannot be used.
    #[error(transparent)]
    Table(#[from] TableError),
    #[error("the running system is in none of the disk's slots")]
    NotRunning,
    /// The running system may still fail, so the system of the other slot is needed.
    #[error("the running system is still on trial")]
    OnTrial,
    /// The written hash tree is wrong.
    #[error("the new system is corrupt")]
    Tree(#[from] BadTree),
    #[error("block {0} of the new system is corrupt")]
    Block(u64),
    #[error("the new kernel image is corrupt")]
    Kernel,
    #[error("the new kernel image boots another system")]
    ForeignKernel,
    #[error("this system runs already")]
    SameSystem,
    #[error("the other slot has no system")]
    Empty,
}

impl SlotError {
    /// Returns the number that `update_engine` reports in the `errorcode` of an event.
    pub const fn code(&self) -> u32 {
        match self {
            Self::Disk { .. } | Self::Table(_) => 7,
            Self::Tree(_) | Self::Block(_) => 15,
            Self::Kernel | Self::ForeignKernel => 16,
            Self::NotRunning => 20,
            Self::OnTrial | Self::SameSystem | Self::Empty => 36,
        }
    }
}

/// The slots of this machine. Clones are the same slots.
#[derive(Debug, Clone)]
pub struct Slots {
    disk: Arc<dyn Disk>,
    devices: SlotDevices,
    running: RootHash,
}

/// Images of the system that runs. They can only be read.
#[derive(Debug, Clone)]
pub struct RunningSystem {
    /// Partition of `/usr`.
    pub usr: Arc<dyn DiskFile>,
    /// Partition of its hash tree.
    pub verity: Arc<dyn DiskFile>,
    pub kernel: Arc<dyn DiskFile>,
}

/// The slot that does not run, without a kernel image. Its partitions can be written.
#[derive(Debug)]
pub struct EmptySlot {
    slots: Slots,
    name: SlotName,
}

/// A slot whose bytes were all read back and verified.
#[derive(Debug)]
pub struct VerifiedSlot {
    slots: Slots,
}

impl SlotName {
    /// Returns the other slot.
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::A => Self::B,
            Self::B => Self::A,
        }
    }

    fn usr_label(self) -> &'static str {
        match self {
            Self::A => "USR-A",
            Self::B => "USR-B",
        }
    }

    fn verity_label(self) -> &'static str {
        match self {
            Self::A => "USR-A-VERITY",
            Self::B => "USR-B-VERITY",
        }
    }
}

impl Slots {
    /// Returns the slots of a machine that runs the system with the root hash `running`.
    pub fn new(disk: Arc<dyn Disk>, devices: SlotDevices, running: RootHash) -> Self {
        Self { disk, devices, running }
    }

    /// Returns the status of both slots.
    pub fn status(&self) -> Result<[SlotStatus; 2], SlotError> {
        let (table, kernels) = (self.table()?, self.kernels()?);
        let running = self.running_slot(&table)?;
        let status = |name: SlotName| {
            let usr = table.uuid(name.usr_label())?;
            let in_slot = |(_, hash): &&(KernelName, RootHash)| hash.usr_uuid() == usr;
            let kernel = kernels.iter().filter(in_slot).max_by_key(|(name, _)| name.generation);
            let kernel = kernel.map(|(name, _)| name.clone());
            Ok::<_, SlotError>(SlotStatus { name, running: name == running, kernel })
        };
        Ok([status(SlotName::A)?, status(SlotName::B)?])
    }

    /// Opens the images of the running system.
    pub fn running(&self) -> Result<RunningSystem, SlotError> {
        let SlotPartitions { usr, verity } = self.partitions(self.running_slot(&self.table()?)?);
        let boots_running = |path: &PathBuf| {
            kernel_name(path).is_some() && self.root_hash(path) == Some(self.running)
        };
        let kernel = self.files()?.into_iter().find(boots_running).ok_or(SlotError::NotRunning)?;
        Ok(RunningSystem {
            usr: self.view(usr)?,
            verity: self.view(verity)?,
            kernel: self.view(&kernel)?,
        })
    }

    /// Removes the kernel image of the slot that does not run, so that nothing boots it while it is
    /// written.
    pub fn clear(&self) -> Result<EmptySlot, SlotError> {
        let name = self.running_slot(&self.table()?)?.other();
        let boots_running = |path: &PathBuf| self.root_hash(path) == Some(self.running);
        let (running, others): (Vec<_>, Vec<_>) = self
            .files()?
            .into_iter()
            .filter(|path| kernel_name(path).is_some())
            .partition(boots_running);
        let works = |path: &PathBuf| kernel_name(path).is_some_and(|name| name.tries.is_none());
        if !running.iter().any(works) {
            return Err(SlotError::OnTrial);
        }
        for path in others.into_iter().chain(self.lost_files()?) {
            self.disk.remove(&path).map_err(failed(&path))?;
        }
        self.sync_names()?;
        // The next image may get the name of a removed one.
        self.count_tries()?;
        Ok(EmptySlot { slots: self.clone(), name })
    }

    /// Ends the trial of the running system. Returns the new name of its kernel image.
    pub fn accept(&self) -> Result<KernelName, SlotError> {
        self.count_tries()?;
        let running = self.status()?.into_iter().find(|slot| slot.running);
        let name = running.and_then(|slot| slot.kernel).ok_or(SlotError::NotRunning)?;
        let accepted = KernelName { tries: None, ..name.clone() };
        if accepted != name {
            self.rename(&name.to_string(), &accepted)?;
        }
        Ok(accepted)
    }

    /// Moves the tries that GRUB has recorded into the name of the kernel image, where systemd-boot counts them.
    pub fn count_tries(&self) -> Result<(), SlotError> {
        let path = self.devices.esp.join(GRUB_RECORD);
        let record = match base::disk::read(&*self.disk, &path) {
            // Disks of early versions have no GRUB.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            record => record.map_err(failed(&path))?,
        };
        let none = TriedKernel::none();
        if record == none {
            return Ok(());
        }
        if let Some(TriedKernel { name, tries }) = TriedKernel::parse(&record)
            && let Some(parsed) = KernelName::parse(&name)
            && self.files()?.contains(&self.devices.kernels.join(&name))
        {
            // The record does not apply to the new name, so a loss of power counts nothing twice.
            self.rename(&name, &parsed.after(tries))?;
        }
        let clear = |file: Arc<dyn DiskFile>| file.write_at(0, &none).and_then(|()| file.sync());
        self.disk.open(&path).and_then(clear).map_err(failed(&path))
    }

    /// Returns the name of the other slot's kernel image.
    pub fn other(&self) -> Result<Option<KernelName>, SlotError> {
        Ok(self.status()?.into_iter().find(|slot| !slot.running).and_then(|slot| slot.kernel))
    }

    /// Returns an error if this is the root hash of the running system.
    pub fn check_new(&self, root: &RootHash) -> Result<(), SlotError> {
        if *root == self.running { Err(SlotError::SameSystem) } else { Ok(()) }
    }

    /// Lets the next boot start the system of the other slot, with new tries.
    pub fn roll_back(&self) -> Result<KernelName, SlotError> {
        let next = self.next_name(self.other()?.ok_or(SlotError::Empty)?.version)?;
        self.rename_other(&next)?;
        Ok(next)
    }

    /// Renames the other slot's kernel image. Its former name cancels a rollback.
    pub fn rename_other(&self, name: &KernelName) -> Result<(), SlotError> {
        self.rename(&self.other()?.ok_or(SlotError::Empty)?.to_string(), name)
    }

    fn table(&self) -> Result<PartitionTable, SlotError> {
        let device = self.view(&self.devices.disk)?;
        Ok(PartitionTable::read(&*device, self.devices.sector_bytes)?)
    }

    fn running_slot(&self, table: &PartitionTable) -> Result<SlotName, SlotError> {
        for name in [SlotName::A, SlotName::B] {
            if table.uuid(name.usr_label())? == self.running.usr_uuid() {
                return Ok(name);
            }
        }
        Err(SlotError::NotRunning)
    }

    fn partitions(&self, name: SlotName) -> &SlotPartitions {
        match name {
            SlotName::A => &self.devices.a,
            SlotName::B => &self.devices.b,
        }
    }

    fn view(&self, path: &Path) -> Result<Arc<dyn DiskFile>, SlotError> {
        self.disk.view(path).map_err(failed(path))
    }

    /// Opens a device for writing. It must exist: otherwise a file would be created in `/dev`.
    fn open(&self, device: &Path) -> Result<Arc<dyn DiskFile>, SlotError> {
        self.view(device)?;
        self.disk.open(device).map_err(failed(device))
    }

    /// Returns what `fsck.fat` saved as files after a loss of power. They take the space of an update.
    fn lost_files(&self) -> Result<Vec<PathBuf>, SlotError> {
        let is_lost = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_ascii_uppercase();
            let name = name.to_string_lossy();
            name.strip_prefix("FSCK").is_some_and(|number| number.strip_suffix(".REC").is_some())
        };
        let files = self.disk.list(&self.devices.esp).map_err(failed(&self.devices.esp))?;
        Ok(files.into_iter().filter(is_lost).collect())
    }

    fn files(&self) -> Result<Vec<PathBuf>, SlotError> {
        self.disk.list(&self.devices.kernels).map_err(failed(&self.devices.kernels))
    }

    /// Returns our kernel images that can be read, with the root hashes that they boot.
    fn kernels(&self) -> Result<Vec<(KernelName, RootHash)>, SlotError> {
        read_each(|| self.files(), |path| Some((kernel_name(path)?, self.root_hash(path)?)))
    }

    /// Returns the root hash on the command line of a kernel image.
    fn root_hash(&self, path: &Path) -> Option<RootHash> {
        let file = self.disk.view(path).ok()?;
        let bytes = usize::try_from(file.len().ok()?.min(KERNEL_HEAD_BYTES)).ok()?;
        let mut head = vec![0; bytes];
        file.read_at(0, &mut head).ok()?;
        let image = PeFile64::parse(&*head).ok()?;
        let cmdline = image.section_by_name(".cmdline")?.data().ok()?;
        let cmdline = std::str::from_utf8(cmdline).ok()?;
        RootHash::from_cmdline(cmdline.trim_end_matches('\0')).ok()
    }

    /// Returns a name that sorts after all others, with new tries.
    fn next_name(&self, version: String) -> Result<KernelName, SlotError> {
        let names = self.files()?;
        let names = names.iter().filter_map(|path| kernel_name(path));
        let generation = names.map(|name| name.generation).max().unwrap_or(0).saturating_add(1);
        Ok(KernelName { generation, version, tries: Some(Tries { left: TRIES, done: 0 }) })
    }

    fn rename(&self, from: &str, to: &KernelName) -> Result<(), SlotError> {
        let path = self.devices.kernels.join(from);
        let to = self.devices.kernels.join(to.to_string());
        self.disk.rename(&path, &to).map_err(failed(&path))?;
        // FAT keeps size and place of a file beside its name, and Linux writes them only with the file. After a
        // sync of the directory alone, the disk has an empty file.
        self.disk.open(&to).and_then(|file| file.sync()).map_err(failed(&to))?;
        self.sync_names()
    }

    fn sync_names(&self) -> Result<(), SlotError> {
        self.disk.sync_folder(&self.devices.kernels).map_err(failed(&self.devices.kernels))
    }
}

impl EmptySlot {
    /// Opens the partition of `/usr`.
    pub fn usr(&self) -> Result<Arc<dyn DiskFile>, SlotError> {
        self.slots.open(&self.slots.partitions(self.name).usr)
    }

    /// Opens the partition of the hash tree.
    pub fn verity(&self) -> Result<Arc<dyn DiskFile>, SlotError> {
        self.slots.open(&self.slots.partitions(self.name).verity)
    }

    /// Opens the file for the kernel image. It has what an interrupted installation wrote.
    pub fn kernel(&self) -> Result<Arc<dyn DiskFile>, SlotError> {
        let path = self.kernel_path();
        self.slots.disk.open(&path).map_err(failed(&path))
    }

    /// Syncs all that was written, reads it back and compares it with the two hashes. Then the root
    /// hash finds this slot.
    pub fn verify(self, root: &RootHash, kernel: &[u8; 32]) -> Result<VerifiedSlot, SlotError> {
        self.slots.check_new(root)?;
        self.verify_usr(root)?;
        self.verify_kernel(root, kernel)?;
        let mut table = self.slots.table()?;
        table.set_uuid(self.name.usr_label(), root.usr_uuid())?;
        table.set_uuid(self.name.verity_label(), root.verity_uuid())?;
        table.write(&*self.slots.open(&self.slots.devices.disk)?)?;
        Ok(VerifiedSlot { slots: self.slots })
    }

    fn verify_usr(&self, root: &RootHash) -> Result<(), SlotError> {
        let SlotPartitions { usr, verity } = self.slots.partitions(self.name);
        let device = self.verity()?;
        let read = || {
            device.sync()?;
            device.drop_cache()?;
            stored_tree::read(&*device)
        };
        let tree = HashTree::verify(&read().map_err(failed(verity))?, root)?;
        let device = self.usr()?;
        device.sync().and_then(|()| device.drop_cache()).map_err(failed(usr))?;
        let block_bytes = BLOCK_BYTES as usize;
        let mut buffer = vec![0; READ_BYTES];
        let mut number = 0;
        while number < tree.data_blocks() {
            let left = usize::try_from(tree.data_blocks() - number).unwrap_or(usize::MAX);
            let part = &mut buffer[..READ_BYTES.min(left.saturating_mul(block_bytes))];
            device.read_at(number * u64::from(BLOCK_BYTES), part).map_err(failed(usr))?;
            for block in part.chunks_exact(block_bytes) {
                if !tree.matches(number, block) {
                    return Err(SlotError::Block(number));
                }
                number += 1;
            }
        }
        Ok(())
    }

    fn verify_kernel(&self, root: &RootHash, expected: &[u8; 32]) -> Result<(), SlotError> {
        let path = self.kernel_path();
        let hash = || {
            let file = self.kernel()?;
            file.sync().and_then(|()| file.drop_cache()).map_err(failed(&path))?;
            let bytes = file.len().map_err(failed(&path))?;
            let (mut hash, mut at, mut buffer) = (Sha256::default(), 0, vec![0; READ_BYTES]);
            while at < bytes {
                let left = usize::try_from(bytes - at).unwrap_or(usize::MAX);
                let part = &mut buffer[..READ_BYTES.min(left)];
                file.read_at(at, part).map_err(failed(&path))?;
                hash.update(&*part);
                at += part.len() as u64;
            }
            Ok::<[u8; 32], SlotError>(hash.finalize())
        };
        if hash()? != *expected {
            return Err(SlotError::Kernel);
        }
        if self.slots.root_hash(&path) != Some(*root) {
            return Err(SlotError::ForeignKernel);
        }
        Ok(())
    }

    fn kernel_path(&self) -> PathBuf {
        self.slots.devices.kernels.join(INCOMPLETE)
    }
}

impl VerifiedSlot {
    /// Lets the next boot try this slot. Returns the name of its kernel image.
    pub fn arm(self, version: &str) -> Result<KernelName, SlotError> {
        let name = self.slots.next_name(version.to_owned())?;
        self.slots.rename(INCOMPLETE, &name)?;
        Ok(name)
    }
}

/// Reads the listed files, and again if their names have changed meanwhile: `systemd-bless-boot` renames a kernel image
/// once, at the end of its first good boot.
fn read_each<T>(
    list: impl Fn() -> Result<Vec<PathBuf>, SlotError>,
    read: impl Fn(&Path) -> Option<T>,
) -> Result<Vec<T>, SlotError> {
    let read_all = |files: &[PathBuf]| files.iter().filter_map(|path| read(path)).collect();
    let before = list()?;
    let found = read_all(&before);
    let after = list()?;
    Ok(if after == before { found } else { read_all(&after) })
}

fn kernel_name(path: &Path) -> Option<KernelName> {
    KernelName::parse(path.file_name()?.to_str()?)
}

fn failed(path: &Path) -> impl Fn(io::Error) -> SlotError + use<> {
    let path = path.to_owned();
    move |source| SlotError::Disk { path: path.clone(), source }
}

#[cfg(any(test, fuzzing))]
pub(super) mod tests;
