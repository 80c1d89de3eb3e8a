//! EFI system partition with systemd-boot, the script of GRUB and the kernel image.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use base::board::Board;
use update::wire::boot_files::{GRUB_RECORD, TriedKernel};

use crate::files::{self, FileError};
use crate::grub::DISK_SCRIPT;
use crate::tools::{self, ToolError};

const FOLDERS: &[&str] = &["EFI", "EFI/BOOT", "EFI/Linux", "EFI/systemd", "grub", "loader"];

/// No menu, and no changes of the command line, because it contains the root hash.
const LOADER_CONF: &str = "timeout 0\nconsole-mode keep\neditor no\n";

/// Volume id: the letters `CBOX`.
const VOLUME: &str = "43424f58";

/// Number of kernel images on a machine that has updated: one for each slot.
const KERNEL_IMAGES: u64 = 2;

/// Room for the tables of FAT32, the boot loaders and their settings.
const OTHER_BYTES: u64 = 4 << 20;

/// Error while the partition is created.
#[derive(Debug, thiserror::Error)]
pub enum EspError {
    #[error("cannot collect the EFI system partition")]
    File(#[from] FileError),
    #[error("cannot fill the EFI system partition")]
    Tool(#[from] ToolError),
}

/// Content of the partition.
#[derive(Debug)]
pub struct Contents<'a> {
    pub board: Board,
    /// Path of systemd-boot.
    pub loader: &'a Path,
    /// Path of the kernel image.
    pub uki: &'a Path,
    /// Name of the kernel image under `EFI/Linux`.
    pub uki_name: &'a str,
}

/// Returns the size that the partition needs for updates between kernel images of this size.
pub fn bytes_needed(kernel_image_bytes: u64) -> u64 {
    KERNEL_IMAGES * kernel_image_bytes + OTHER_BYTES
}

/// Writes a partition of `bytes` to `out`. `scratch` is a directory for temporary files.
pub fn make(
    contents: &Contents<'_>,
    bytes: u64,
    scratch: &Path,
    out: &Path,
) -> Result<(), EspError> {
    drop(files::sparse(out, bytes)?);
    let image = out.display().to_string();
    // Boot loaders read cluster by cluster. Larger ones would be too few for FAT32.
    tools::run(
        "mkfs.vfat",
        ["-F32", "-s4", "--invariant", "-i", VOLUME, "-n", "EFI-SYSTEM", &image],
    )?;
    for folder in FOLDERS {
        tools::run("mmd", ["-i", &image, &format!("::/{folder}")])?;
    }
    let name = format!("EFI/Linux/{}", contents.uki_name);
    let loader = files::read(contents.loader)?;
    let cpu = contents.board.uefi_name();
    let copies: [(&[u8], &str); 6] = [
        (&loader, &format!("EFI/BOOT/BOOT{}.EFI", cpu.to_uppercase())),
        (&loader, &format!("EFI/systemd/systemd-boot{cpu}.efi")),
        (LOADER_CONF.as_bytes(), "loader/loader.conf"),
        (DISK_SCRIPT.as_bytes(), "grub/grub.cfg"),
        (&TriedKernel::none(), GRUB_RECORD),
        (&files::read(contents.uki)?, &name),
    ];
    for (bytes, to) in copies {
        let copy = scratch.join("copy");
        files::write(&copy, bytes)?;
        set_time(&copy)?;
        tools::run(
            "mcopy",
            ["-m", "-i", &image, &copy.display().to_string(), &format!("::/{to}")],
        )?;
    }
    Ok(())
}

/// Sets the time of a file to that of the image.
fn set_time(path: &Path) -> Result<(), FileError> {
    let time = UNIX_EPOCH + Duration::from_secs(crate::EPOCH_SECONDS);
    File::options()
        .write(true)
        .open(path)
        .and_then(|file| file.set_modified(time))
        .map_err(files::failed("set time of", path))
}
