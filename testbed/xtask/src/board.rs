//! The boards, and what it takes to build and run programs for one that is not this computer's.

use std::fmt;
use std::path::{Path, PathBuf};

use crate::packages::{self, Need};
use crate::peers;
use crate::run::{Failure, Invocation, say};

/// Script that runs a command in namespaces of its own, where the emulator `$0` starts each program whose ELF header
/// has the machine `$1`. The host gets no such handler. Only a process outside can map more ids than its own.
const EMULATE: &str = r#"
coproc unshare --user sh -c 'echo $$; exec cat'
read -r holder <&"${COPROC[0]}"
for ids in uid gid; do echo 0 0 65536 > /proc/$holder/${ids}_map; done
header='\x7fELF\x02\x01\x01\x00\x00\x00\x00\x00\x00\x00\x00\x00\x02\x00'$1'\x00'
mask='\xff\xff\xff\xff\xff\xff\xff\x00\xff\xff\xff\xff\xff\xff\xff\xff\xfe\xff\xff\xff'
nsenter --user --target $holder unshare --mount --pid --kill-child --mount-proc sh -ec '
    mount -t binfmt_misc none /proc/sys/fs/binfmt_misc ||
        { echo "programs of another CPU need Linux 6.7 or later" >&2; exit 1; }
    printf %s "$0" > /proc/sys/fs/binfmt_misc/register
    "$@"' ":other:M::$header:$mask:$0:FP" "${@:2}"
"#;

/// The twin of `base::board::Board`, since this crate uses no other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Board {
    Amd64,
    Arm64,
}

impl Board {
    pub(crate) const ALL: [Self; 2] = [Self::Amd64, Self::Arm64];

    /// Board of this computer.
    pub(crate) const OWN: Self = cfg_select! {
        target_arch = "x86_64" => Self::Amd64,
        target_arch = "aarch64" => Self::Arm64,
    };

    /// The one that it is not.
    pub(crate) const OTHER: Self = Self::ALL[1 - Self::OWN as usize];

    /// Parses names that commas separate.
    pub(crate) fn parse(names: &str) -> Result<Vec<Self>, Failure> {
        let find = |name| {
            let found = Self::ALL.into_iter().find(|board| board.to_string() == name);
            found.ok_or_else(|| {
                Failure::Usage(format!("the board `{name}` is neither amd64 nor arm64"))
            })
        };
        names.split(',').filter(|name| !name.is_empty()).map(find).collect()
    }

    /// Returns the name that `uname -m` prints.
    pub(crate) const fn cpu(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Returns Rust's name for it.
    pub(crate) fn target(self) -> String {
        format!("{}-unknown-linux-gnu", self.cpu())
    }

    /// Returns the place of its files in a release.
    pub(crate) fn directory(self, release: &Path) -> PathBuf {
        if self == Self::Amd64 { release.to_owned() } else { release.join(self.to_string()) }
    }

    /// Returns the name of its file among those of all boards: `stable.json`, and `stable-arm64.json`.
    pub(crate) fn file(self, name: &str) -> String {
        let (stem, ending) = name.split_at(name.find('.').unwrap_or(name.len()));
        if self == Self::Amd64 { name.to_owned() } else { format!("{stem}-{self}{ending}") }
    }

    /// Lets a command of cargo build for it.
    pub(crate) fn targeted(self, cargo: Invocation) -> Result<Invocation, Failure> {
        if self == Self::OWN {
            return Ok(cargo);
        }
        packages::ensure(&[Need::Compiler(self)])?;

        // `.cargo/config.toml` names the linker for arm64.
        let linker = "CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER";
        let cargo =
            if self == Self::Amd64 { cargo.env(linker, "x86_64-linux-gnu-gcc") } else { cargo };
        for_target(cargo, &self.target())
    }

    /// Lets a command run its programs. That takes root, if it is another board.
    pub(crate) fn emulated(self, command: Invocation) -> Result<Invocation, Failure> {
        if self == Self::OWN {
            return Ok(command);
        }

        let machine = match self {
            Self::Amd64 => r"\x3e",
            Self::Arm64 => r"\xb7",
        };
        let script = Invocation::line("bash -euc").args([EMULATE]).args([peers::emulator(self)?]);
        Ok(command.behind(script.args([machine])).privileged())
    }
}

impl fmt::Display for Board {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        })
    }
}

/// Lets a command of cargo build for a target, with rustup's standard library, or else with one from its source.
pub(crate) fn for_target(cargo: Invocation, target: &str) -> Result<Invocation, Failure> {
    let cargo = cargo.env("CARGO_BUILD_TARGET", target);
    let library = Invocation::line("rustc --print target-libdir --target").args([target]).text()?;
    if Path::new(library.trim()).exists()
        || Invocation::line("rustup target add").args([target]).silently()
    {
        return Ok(cargo);
    }

    say(&format!("rustup has no standard library for {target}, so it is built from `rust-src`"));
    Ok(cargo.env("RUSTC_BOOTSTRAP", "1").env("CARGO_UNSTABLE_BUILD_STD", "std,panic_abort"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn own_board_is_that_of_the_build() {
        assert_eq!(Board::OWN.cpu(), std::env::consts::ARCH);
        assert_ne!(Board::OWN, Board::OTHER);
    }

    #[test]
    fn third_cpu_is_refused() {
        assert_eq!(Board::parse("amd64,arm64").unwrap(), Board::ALL);
        assert_matches!(Board::parse("amd64,riscv64"), Err(Failure::Usage(_)));
    }
}
