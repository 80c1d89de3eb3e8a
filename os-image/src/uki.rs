//! Unified kernel image: systemd's stub with the kernel, the initrd, the command line and an
//! os-release as additional sections. On amd64, the section `.bios` tells GRUB how to start the same file.

use std::ops::Range;
use std::path::{Path, PathBuf};

use base::board::Board;
use object::read::pe::PeFile64;
use object::{Object as _, ObjectSection as _};

use crate::files::{self, FileError};
use crate::layout::SECTOR_BYTES;
use crate::tools::{self, ToolError};

/// Alignment of sections in memory, in bytes.
const PAGE_BYTES: u64 = 4096;

/// Offset of the pointer to the PE header, and offsets of two fields in that header.
const PE_POINTER_AT: usize = 0x3c;
const TIME_IN_HEADER: usize = 8;
const CHECKSUM_IN_HEADER: usize = 88;

/// Place of the script for GRUB in the file. `grub/disk.cfg` is on machines for good, so it never changes.
const SCRIPT: Range<usize> = 512 * 512..520 * 512;

/// Error while the image is created.
#[derive(Debug, thiserror::Error)]
pub enum UkiError {
    #[error("cannot collect the sections of the kernel image")]
    File(#[from] FileError),
    #[error("systemd's stub is not an EFI program")]
    Stub(#[source] object::Error),
    #[error("cannot add the sections to systemd's stub")]
    Tool(#[source] ToolError),
    /// The sections are not where GRUB can read them.
    #[error("systemd's stub leaves no room for the script of GRUB")]
    Script,
}

/// Content of the image.
#[derive(Debug)]
pub struct Parts<'a> {
    pub board: Board,
    /// Path of systemd's stub.
    pub stub: &'a Path,
    /// os-release that systemd-boot shows. It has no version, so that the file name decides which
    /// image is newer.
    pub os_release: &'a str,
    /// Kernel command line.
    pub cmdline: &'a str,
    pub initrd: &'a Path,
    pub kernel: &'a Path,
}

/// Writes the image to `out`. `scratch` is a directory for temporary files.
pub fn make(parts: &Parts<'_>, scratch: &Path, out: &Path) -> Result<(), UkiError> {
    let (os_release, cmdline) = (scratch.join("osrel"), scratch.join("cmdline"));
    files::write(&os_release, parts.os_release)?;
    files::write(&cmdline, parts.cmdline)?;
    let bios = scratch.join("bios");
    let has_bios = parts.board == Board::Amd64;
    files::write(&bios, vec![0; SCRIPT.end])?;
    // The kernel is last, because it may use the memory after itself.
    let sections: Vec<(&str, PathBuf, u64)> = [
        (".osrel", os_release),
        (".cmdline", cmdline),
        (".bios", bios),
        (".initrd", parts.initrd.to_owned()),
        (".linux", parts.kernel.to_owned()),
    ]
    .into_iter()
    .filter(|(name, _)| has_bios || *name != ".bios")
    .map(|(name, path)| files::read(&path).map(|contents| (name, path, contents.len() as u64)))
    .collect::<Result<_, _>>()?;
    let mut address = end(&files::read(parts.stub)?).map_err(UkiError::Stub)?;
    let mut arguments = Vec::new();
    for (name, path, bytes) in &sections {
        address = address.next_multiple_of(PAGE_BYTES);
        arguments.push(format!("--add-section={name}={}", path.display()));
        arguments.push(format!("--change-section-vma={name}={address:#x}"));
        arguments.push(format!("--set-section-flags={name}=alloc,load,readonly,data"));
        address += bytes;
    }
    arguments.extend([parts.stub, out].map(|path| path.display().to_string()));
    tools::objcopy(parts.board, arguments).map_err(UkiError::Tool)?;
    let mut image = files::read(out)?;
    clear_time(&mut image);
    if has_bios {
        let script = grub_script(&image, parts.cmdline).ok_or(UkiError::Script)?;
        image[SCRIPT].copy_from_slice(&script);
    }
    files::write(out, image)?;
    Ok(())
}

/// Returns the commands that load kernel and initrd from the sectors of the image. Returns `None` if their
/// place is not inside the section `.bios`.
fn grub_script(image: &[u8], cmdline: &str) -> Option<Vec<u8>> {
    let image = PeFile64::parse(image).ok()?;
    let place = |name| image.section_by_name(name)?.file_range();
    let sectors = |name| {
        let (at, bytes) = place(name).filter(|(at, _)| at % SECTOR_BYTES == 0)?;
        Some(format!("(image){}+{}", at / SECTOR_BYTES, bytes.div_ceil(SECTOR_BYTES)))
    };
    let (kernel, initrd) = (sectors(".linux")?, sectors(".initrd")?);
    let mut script = format!("linux {kernel} {cmdline} $options\ninitrd {initrd}\n").into_bytes();
    let fits = place(".bios")?.0 <= SCRIPT.start as u64 && script.len() < SCRIPT.len();
    script.resize(SCRIPT.len(), b'#');
    fits.then_some(script)
}

/// Clears the timestamp of objcopy and the checksum over it, which no firmware checks.
fn clear_time(image: &mut [u8]) {
    let header =
        image.get(PE_POINTER_AT..PE_POINTER_AT + 4).and_then(|bytes| bytes.try_into().ok());
    let header = header.map(u32::from_le_bytes).and_then(|at| usize::try_from(at).ok());
    for field in [TIME_IN_HEADER, CHECKSUM_IN_HEADER] {
        let bytes = header.and_then(|at| image.get_mut(at + field..at + field + 4));
        bytes.unwrap_or_default().fill(0);
    }
}

/// Returns the first address after all sections of a program.
fn end(program: &[u8]) -> Result<u64, object::Error> {
    let program = PeFile64::parse(program)?;
    let ends = program.sections().map(|section| section.address() + section.size());
    Ok(ends.max().unwrap_or_default())
}

/// Returns the sections of an image with their first and last addresses.
pub fn sections(image: &[u8]) -> Result<Vec<(String, u64, u64)>, object::Error> {
    let image = PeFile64::parse(image)?;
    let spans = image.sections().map(|section| {
        let (from, to) = (section.address(), section.address() + section.size());
        Ok((section.name()?.to_owned(), from, to))
    });
    spans.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_time_and_checksum_are_cleared() {
        let mut image = vec![0xff; 0x100];
        image[PE_POINTER_AT..PE_POINTER_AT + 4].copy_from_slice(&0x80u32.to_le_bytes());
        clear_time(&mut image);
        let cleared: Vec<usize> = (0x40..0x100).filter(|at| image[*at] == 0).collect();
        assert_eq!(cleared, [0x88, 0x89, 0x8a, 0x8b, 0xd8, 0xd9, 0xda, 0xdb]);
        clear_time(&mut [1, 2, 3]);
    }
}
