//! The system that runs from memory: an initrd for PXE, a script for iPXE, and an ISO.
//!
//! ```text
//! corebox.img ─ squashfs ─ initrd with `live/` ─┬─ corebox-pxe.initrd, corebox.ipxe
//!                                               └─ GRUB for BIOS and UEFI ─ corebox.iso, for amd64
//! ```
//! The initrd has the whole disk image, so such a machine can install itself without a download.

use std::path::Path;

use base::board::Board;
use base::image::RootHash;

use crate::files::{self, FileError};
use crate::filesystems::{self, Compression, FilesystemError};
use crate::initrd::{self, InitrdError};
use crate::tools::{self, ToolError};
use crate::tree::Tree;
use crate::{grub, kexec};

const INITRD: &str = "corebox-pxe.initrd";

const ISO_SCRIPT: &str = include_str!("../grub/iso.cfg");

/// Size of the file system with GRUB for UEFI.
const EFI_BYTES: u64 = 2 << 20;

/// Error while the files are created.
#[derive(Debug, thiserror::Error)]
pub enum LiveError {
    #[error("cannot make the system that runs from memory")]
    File(#[from] FileError),
    #[error("cannot pack the files that start the system from memory")]
    Tool(#[from] ToolError),
    /// The disk cannot be compressed.
    #[error(transparent)]
    Filesystem(#[from] FilesystemError),
    #[error(transparent)]
    Initrd(#[from] InitrdError),
}

/// Sources of the system that runs from memory.
#[derive(Debug)]
pub struct Parts<'a> {
    /// Unpacked packages.
    pub tree: &'a Tree,
    /// Directory with the modules of the kernel.
    pub modules: &'a Path,
    /// The program `corebox-init`.
    pub init: &'a [u8],
    /// Root hash of `/usr`.
    pub hash: &'a RootHash,
    /// Kernel options.
    pub options: &'a str,
    /// Compression of the disk.
    pub compression: Compression,
}

/// Adds the files to `out`, which has the disk image and the kernel.
pub fn make(parts: &Parts<'_>, scratch: &Path, out: &Path) -> Result<(), LiveError> {
    let packed = scratch.join("disk.squashfs");
    filesystems::compressed(&out.join("corebox.img"), &packed, parts.compression)?;
    // The hash is last, so that an initrd that is cut off has none.
    let hash = parts.hash.to_string();
    let live = [("disk.squashfs", &*files::read(&packed)?), ("usrhash", hash.as_bytes())];
    let initrd = initrd::make(parts.init, (parts.modules, parts.tree), &live, scratch)?;
    files::write(&out.join(INITRD), initrd)?;
    let script = format!(
        "#!ipxe\nkernel vmlinuz initrd={INITRD} {} ${{options}}\ninitrd {INITRD}\nboot\n",
        parts.options
    );
    files::write(&out.join("corebox.ipxe"), script)?;

    match parts.tree.board {
        Board::Amd64 => iso(parts, scratch, out),
        Board::Arm64 => kexec::pack(parts.tree, scratch, out),
    }
}

/// Makes an ISO that boots from a CD and from a stick, each by BIOS and by UEFI.
fn iso(parts: &Parts<'_>, scratch: &Path, out: &Path) -> Result<(), LiveError> {
    let (tree, root) = (parts.tree, scratch.join("iso"));
    let text = |path: &Path| path.display().to_string();
    files::write(&root.join("grub/grub.cfg"), ISO_SCRIPT.replace("OPTIONS", parts.options))?;
    files::copy(&out.join("vmlinuz"), &root.join("corebox/vmlinuz"), 0o644)?;
    files::copy(&out.join(INITRD), &root.join("corebox/initrd"), 0o644)?;
    let bios = root.join("grub/bios.img");
    grub::link(tree, "i386-pc-eltorito", "--prefix=/grub biosdisk iso9660", &bios)?;

    let (search, program) = (scratch.join("search.cfg"), scratch.join("BOOTX64.EFI"));
    files::write(&search, "search --file --set=root /corebox/initrd\nset prefix=($root)/grub\n")?;
    let words = format!("--prefix=/grub --config={} search iso9660 all_video", text(&search));
    grub::link(tree, "x86_64-efi", &words, &program)?;
    let efi = root.join("grub/efi.img");
    drop(files::sparse(&efi, EFI_BYTES)?);
    tools::run("mkfs.vfat", ["--invariant", &text(&efi)])?;
    tools::run("mmd", ["-i", &text(&efi), "::/EFI", "::/EFI/BOOT"])?;
    tools::run("mcopy", ["-i", &text(&efi), &text(&program), "::/EFI/BOOT/"])?;

    let options = "-as mkisofs -quiet -r -V COREBOX -b grub/bios.img -no-emul-boot -boot-load-size 4 \
                   -boot-info-table --grub2-boot-info --efi-boot grub/efi.img -efi-boot-part \
                   --efi-boot-image --protective-msdos-label --grub2-mbr";
    let mbr = text(&grub::folder(tree, "i386-pc").join("boot_hybrid.img"));
    let places = [&mbr, "-o", &text(&out.join("corebox.iso")), &text(&root)];
    tools::run("xorriso", options.split_whitespace().chain(places))?;
    Ok(())
}
