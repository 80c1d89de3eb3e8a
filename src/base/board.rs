//! The kinds of machines that CoreBox runs on, and the names that other programs have for them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// CPU of a machine, and so of its image and its updates. The default is that of a record that names none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Board {
    #[default]
    Amd64,
    Arm64,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{}` is neither amd64 nor arm64", .0.escape_debug())]
pub struct UnknownBoard(String);

impl Board {
    pub const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];

    /// Board that this program is built for.
    pub const OWN: Self = cfg_select! {
        target_arch = "x86_64" => Self::Amd64,
        target_arch = "aarch64" => Self::Arm64,
        _ => compile_error!("CoreBox runs on x86-64 and arm64"),
    };

    /// Returns the name that Debian and Docker use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Returns the name that `uname -m` prints.
    pub const fn cpu(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Returns the name in feeds and Omaha requests.
    pub fn coreos_name(self) -> String {
        format!("{self}-usr")
    }

    /// Returns the name in those of UEFI programs, as in `BOOTX64.EFI`.
    pub const fn uefi_name(self) -> &'static str {
        match self {
            Self::Amd64 => "x64",
            Self::Arm64 => "aa64",
        }
    }

    /// Returns the field `Machine` of its UEFI programs.
    pub const fn uefi_machine(self) -> u16 {
        match self {
            Self::Amd64 => 0x8664,
            Self::Arm64 => 0xaa64,
        }
    }

    /// Returns the field `e_machine` of its Linux programs.
    const fn elf_machine(self) -> u16 {
        match self {
            Self::Amd64 => 62,
            Self::Arm64 => 183,
        }
    }

    /// Returns the board of a Linux or UEFI program, from its first kilobyte.
    pub fn of_program(head: &[u8]) -> Option<Self> {
        let number = |at: usize| Some(u16::from_le_bytes(*head.get(at..)?.first_chunk()?));
        let (machine, of): (_, fn(Self) -> u16) = match head {
            [0x7f, b'E', b'L', b'F', ..] => (number(18)?, Self::elf_machine),
            [b'M', b'Z', ..] => (number(usize::from(number(0x3c)?) + 4)?, Self::uefi_machine),
            _ => return None,
        };
        Self::ALL.into_iter().find(|board| of(*board) == machine)
    }

    /// Returns `true` if it runs a container image with this `architecture`. Many arm64 servers run no 32-bit code.
    pub fn runs(self, architecture: &str) -> bool {
        architecture.is_empty() || Self::of_platform(architecture) == Some(self)
    }

    /// Returns the board for a value of Docker's `--platform`, such as `linux/arm64/v8`.
    pub fn of_platform(platform: &str) -> Option<Self> {
        let platform = platform.to_ascii_lowercase();
        match platform.trim_prefix("linux/").split('/').next()? {
            "386" | "i386" => Some(Self::Amd64),
            architecture => architecture.parse().ok(),
        }
    }

    /// Returns the name of its file among those of all boards: `stable.json`, and `stable-arm64.json`.
    pub fn file(self, name: &str) -> String {
        let (stem, ending) = name.split_at(name.find('.').unwrap_or(name.len()));
        if self.is_default() { name.to_owned() } else { format!("{stem}-{self}{ending}") }
    }

    /// Returns the place of its files in a release: the top for amd64, and else a directory with its name.
    pub fn directory(self) -> &'static str {
        if self.is_default() { "" } else { self.name() }
    }

    /// Returns `true` for the board that records need not name.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl FromStr for Board {
    type Err = UnknownBoard;

    fn from_str(text: &str) -> Result<Self, UnknownBoard> {
        let name = text.trim_suffix("-usr").replace('-', "_").to_ascii_lowercase();
        let found = Self::ALL.into_iter().find(|it| [it.name(), it.cpu()].contains(&&*name));
        found.ok_or_else(|| UnknownBoard(text.to_owned()))
    }
}

impl fmt::Display for Board {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::Board::{Amd64, Arm64};
    use super::*;

    #[test]
    fn each_spelling_names_its_board() {
        let parsed = |names: &str| names.split(' ').map(|it| it.parse().ok()).collect::<Vec<_>>();
        assert_eq!(parsed("amd64 x86_64 x86-64 amd64-usr"), [Some(Amd64); 4]);
        assert_eq!(parsed("arm64 AArch64 arm64-usr"), [Some(Arm64); 3]);
        assert_eq!(parsed("riscv64 armv7l -usr"), [None::<Board>; 3]);

        let platforms = ["linux/386", "linux/arm64/v8", "aarch64", "linux/arm/v7", "windows/amd64"];
        let boards = [Some(Amd64), Some(Arm64), Some(Arm64), None, None];
        assert_eq!(platforms.map(Board::of_platform), boards);
    }

    #[test]
    fn program_tells_its_board() {
        let mut head = [0; 1024];
        std::fs::File::open(std::env::current_exe().unwrap())
            .unwrap()
            .read_exact(&mut head)
            .unwrap();
        assert_eq!(Board::of_program(&head), Some(Board::OWN));
        assert!((0..20).all(|bytes| Board::of_program(&head[..bytes]).is_none()));
    }

    #[test]
    fn files_of_amd64_keep_their_names() {
        let names = Board::ALL.map(|board| board.file("corebox.img.zst"));
        assert_eq!(names, ["corebox.img.zst", "corebox-arm64.img.zst"]);
    }
}
