//! GRUB, which starts the disk by BIOS. It runs from its unpacked packages, and needs no device to install to.
//!
//! ```text
//! sector 0: boot.img ─▶ BIOS-BOOT: core ─▶ ESP: grub/grub.cfg ─▶ section `.bios` of a kernel image
//! ```

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::files::{self, FileError};
use crate::layout::{Partition, SECTOR_BYTES};
use crate::tools::ToolError;
use crate::tree::Tree;

/// Script on the EFI system partition.
pub(crate) const DISK_SCRIPT: &str = include_str!("../grub/disk.cfg");

/// Modules that each of our scripts needs.
const MODULES: &str = "normal linux serial terminal echo test";
const DISK_MODULES: &str =
    "biosdisk part_gpt fat loadenv loopback regexp probe configfile boot sleep reboot";

/// Size of the code in the first sector. The partition table follows it.
const CODE_BYTES: usize = 440;
/// Place in this code with the number of the core's first sector.
const CORE_SECTOR_AT: usize = 0x5c;
/// Place in the core with the number of its second sector.
const REST_SECTOR_AT: usize = 0x1f4;
/// Place of a jump over the correction of a drive number that some firmware gets wrong.
const DRIVE_CHECK_AT: usize = 0x66;

/// Error while GRUB is installed.
#[derive(Debug, thiserror::Error)]
pub enum GrubError {
    #[error("cannot install GRUB")]
    File(#[from] FileError),
    #[error("cannot install GRUB")]
    Tool(#[from] ToolError),
    #[error("GRUB takes {0} bytes, which is more than its partition has")]
    TooLarge(usize),
}

/// Returns the directory with GRUB's files for a platform, such as `i386-pc`.
pub(crate) fn folder(tree: &Tree, platform: &str) -> PathBuf {
    tree.loaders.join("usr/lib/grub").join(platform)
}

/// Links a core in a format such as `i386-pc`. `words` are further options and modules.
pub(crate) fn link(tree: &Tree, format: &str, words: &str, out: &Path) -> Result<(), ToolError> {
    let program = tree.loaders.join("usr/bin/grub-mkimage");
    let folder = folder(tree, format.trim_end_matches("-eltorito"));
    let arguments = [
        program.display().to_string(),
        format!("--directory={}", folder.display()),
        format!("--format={format}"),
        format!("--output={}", out.display()),
    ];
    let words = words.split(' ').chain(MODULES.split(' ')).map(str::to_owned);
    tree.run_linked(arguments.into_iter().chain(words)).map(drop)
}

/// Writes GRUB to the first sector of a disk, and to its partition.
pub(crate) fn install(
    tree: &Tree,
    disk: (&File, &Path),
    partition: &Partition,
    scratch: &Path,
) -> Result<(), GrubError> {
    let core = scratch.join("core.img");
    link(tree, "i386-pc", &format!("--prefix=(,gpt1)/grub {DISK_MODULES}"), &core)?;
    let mut core = files::read(&core)?;
    if core.len() as u64 > partition.bytes {
        return Err(GrubError::TooLarge(core.len()));
    }
    let mut first = files::read(&folder(tree, "i386-pc").join("boot.img"))?;
    let sector = partition.offset / SECTOR_BYTES;
    first[CORE_SECTOR_AT..][..8].copy_from_slice(&sector.to_le_bytes());
    first[DRIVE_CHECK_AT..][..2].fill(0x90);
    core[REST_SECTOR_AT..][..8].copy_from_slice(&(sector + 1).to_le_bytes());
    let (file, path) = disk;
    let written = file.write_all_at(&first[..CODE_BYTES], 0);
    let written = written.and_then(|()| file.write_all_at(&core, partition.offset));
    Ok(written.map_err(files::failed("write", path))?)
}
