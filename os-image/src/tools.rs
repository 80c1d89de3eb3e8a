//! Programs of the build machine that the build uses.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use base::board::Board;

/// Programs with their Debian packages.
pub const TOOLS: &[(&str, &str)] = &[
    ("apt-get", "apt"),
    ("cp", "coreutils"),
    ("depmod", "kmod"),
    ("dpkg-deb", "dpkg"),
    ("gzip", "gzip"),
    ("mcopy", "mtools"),
    ("mke2fs", "e2fsprogs"),
    ("mkfs.erofs", "erofs-utils"),
    ("mkfs.vfat", "dosfstools"),
    ("mksquashfs", "squashfs-tools"),
    ("mmd", "mtools"),
    ("mmdebstrap", "mmdebstrap"),
    (objcopy_for(Board::OWN), "binutils"),
    ("systemd-sysusers", "systemd"),
    ("tar", "tar"),
    ("veritysetup", "cryptsetup-bin"),
    ("xorriso", "xorriso"),
    ("xz", "xz-utils"),
];

/// Returns the `objcopy` for a board. That for another one than this computer's comes with its cross compiler.
const fn objcopy_for(board: Board) -> &'static str {
    match board {
        Board::Amd64 => "x86_64-linux-gnu-objcopy",
        Board::Arm64 => "aarch64-linux-gnu-objcopy",
    }
}

/// Program directories that may be missing in `PATH`.
const SYSTEM_FOLDERS: &str = "/usr/local/sbin:/usr/sbin:/sbin:/usr/bin:/bin";

/// Number of last output lines in the error of a failed program.
const LAST_LINES: usize = 12;

/// Error of a program.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    #[error("{programs} missing: run `apt-get install -y {packages}`")]
    Missing {
        programs: String,
        /// Packages that contain them.
        packages: String,
    },
    /// The user is not root, who alone can unpack packages with their owners.
    #[error("only root can unpack packages with their owners: run this with `sudo`")]
    NotRoot,
    #[error("cannot start `{program}`")]
    Start { program: String, source: io::Error },
    #[error("`{program}` failed:\n{lines}")]
    Failed {
        program: String,
        /// Last lines of its output.
        lines: String,
    },
}

/// Checks that the build runs as root and finds all programs.
pub fn check() -> Result<(), ToolError> {
    let missing: Vec<_> = TOOLS.iter().filter(|(program, _)| find(program).is_none()).collect();
    if missing.is_empty() {
        let owner = fs::metadata("/proc/self").map(|process| process.uid());
        return if owner.is_ok_and(|owner| owner == 0) { Ok(()) } else { Err(ToolError::NotRoot) };
    }
    let programs: Vec<&str> = missing.iter().map(|(program, _)| *program).collect();
    let packages: BTreeSet<&str> = missing.iter().map(|(_, package)| *package).collect();
    Err(ToolError::Missing {
        programs: programs.join(", "),
        packages: packages.into_iter().collect::<Vec<_>>().join(" "),
    })
}

/// Runs a program and returns its standard output.
pub fn run<A: AsRef<OsStr>>(
    program: &str,
    arguments: impl IntoIterator<Item = A>,
) -> Result<String, ToolError> {
    run_with(program, arguments, &[])
}

/// Runs the `objcopy` that reads the programs of a board.
pub(crate) fn objcopy<A: AsRef<OsStr>>(
    board: Board,
    arguments: impl IntoIterator<Item = A>,
) -> Result<(), ToolError> {
    run(objcopy_for(board), arguments).map(drop)
}

/// Like [`run`], with further environment variables.
pub(crate) fn run_with<A: AsRef<OsStr>>(
    program: &str,
    arguments: impl IntoIterator<Item = A>,
    variables: &[(&str, &Path)],
) -> Result<String, ToolError> {
    let ended = Command::new(program)
        .args(arguments)
        .envs(variables.iter().copied())
        .env("PATH", search_path())
        .env("LC_ALL", "C.UTF-8")
        .env("TZ", "UTC")
        .env("SOURCE_DATE_EPOCH", crate::EPOCH_SECONDS.to_string())
        .env("E2FSPROGS_FAKE_TIME", crate::EPOCH_SECONDS.to_string())
        .env("MTOOLS_SKIP_CHECK", "1")
        .output()
        .map_err(|source| ToolError::Start { program: program.to_owned(), source })?;
    if ended.status.success() {
        return Ok(String::from_utf8_lossy_owned(ended.stdout));
    }
    let output = [ended.stdout, ended.stderr].concat();
    Err(ToolError::Failed { program: program.to_owned(), lines: last_lines(&output) })
}

fn last_lines(output: &[u8]) -> String {
    let text = String::from_utf8_lossy(output);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LAST_LINES)..].join("\n")
}

fn search_path() -> String {
    format!("{}:{SYSTEM_FOLDERS}", std::env::var("PATH").unwrap_or_default())
}

fn find(program: &str) -> Option<PathBuf> {
    search_path()
        .split(':')
        .map(|folder| Path::new(folder).join(program))
        .find(|path| path.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_has_the_last_lines_of_the_output() {
        let failed = run("sh", ["-c", "echo first; echo because >&2; exit 3"]).unwrap_err();
        assert_eq!(failed.to_string(), "`sh` failed:\nfirst\nbecause");
    }

    #[test]
    fn missing_program_is_named() {
        assert_eq!(find("no-such-program-of-ours"), None);
        let failed = run("no-such-program-of-ours", [""; 0]).unwrap_err();
        assert_eq!(failed.to_string(), "cannot start `no-such-program-of-ours`");
    }
}
