//! Check of programs for the image, which must be linked statically.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use base::board::Board;
use object::elf::{ET_DYN, FileHeader64, PT_INTERP};
use object::read::elf::{ElfFile64, FileHeader as _, ProgramHeader as _};
use object::{Endianness, ReadCache, bytes_of};

/// Error for an unsuitable program.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    #[error("cannot read the program `{}`", path.display())]
    Read {
        /// Path of the file.
        path: PathBuf,
        source: io::Error,
    },
    #[error("`{}` is not a 64-bit ELF program", path.display())]
    NotElf {
        /// Path of the file.
        path: PathBuf,
        source: object::Error,
    },
    /// The program needs the dynamic linker.
    #[error(
        "`{}` is linked dynamically, and the image has no libraries for it: build it with \
         `-C target-feature=+crt-static`",
        path.display()
    )]
    Dynamic {
        /// Path of the file.
        path: PathBuf,
    },
    #[error("`{}` is not position independent: build it as a static PIE", path.display())]
    Fixed {
        /// Path of the file.
        path: PathBuf,
    },
    #[error("`{}` is for another CPU than the image", .0.display())]
    Board(PathBuf),
}

/// Refuses a program that is not a static PIE. Returns its board.
pub fn check_static(path: &Path) -> Result<Board, ProgramError> {
    let unreadable = |source| ProgramError::Read { path: path.to_owned(), source };
    let file = File::open(path).map_err(unreadable)?;
    let cache = ReadCache::new(file);
    let not_elf = |source| ProgramError::NotElf { path: path.to_owned(), source };
    let elf: ElfFile64<'_, Endianness, _> = ElfFile64::parse(&cache).map_err(not_elf)?;
    let header: &FileHeader64<Endianness> = elf.elf_header();
    let headers = header.program_headers(elf.endian(), &cache).map_err(not_elf)?;
    if headers.iter().any(|part| part.p_type(elf.endian()) == PT_INTERP) {
        return Err(ProgramError::Dynamic { path: path.to_owned() });
    }
    if header.e_type(elf.endian()) != ET_DYN {
        return Err(ProgramError::Fixed { path: path.to_owned() });
    }
    Board::of_program(bytes_of(header)).ok_or_else(|| ProgramError::Board(path.to_owned()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn static_program_is_accepted() {
        assert_eq!(check_static(&std::env::current_exe().unwrap()).unwrap(), Board::OWN);
    }

    #[test]
    fn dynamic_program_is_refused() {
        let refusal = check_static(Path::new("/bin/sh")).unwrap_err();
        assert_matches!(refusal, ProgramError::Dynamic { .. }, "{refusal}");
    }

    #[test]
    fn other_file_is_refused() {
        let text = Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml");
        assert_matches!(check_static(&text), Err(ProgramError::NotElf { .. }));
        let absent = Path::new("/nowhere/at/all");
        assert_matches!(check_static(absent), Err(ProgramError::Read { .. }));
    }
}
