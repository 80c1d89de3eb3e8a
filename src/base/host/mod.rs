//! This machine without its disk, network and units: hostname, users, programs, kernel.
//!
//! A static binary must not call anything behind NSS, so this module parses `/etc/passwd` and
//! `/etc/group` itself.
//!
//! ```text
//!   agents ──▶ Host ──┬─▶ Linux: system calls, and files below a root
//!                     └─▶ MemoryHost: files and programs of a test, and a record of runs
//! ```

use std::ffi::{OsStr, OsString};
use std::fmt;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

pub mod conditions;
#[cfg(test)]
mod contract;
pub mod linux;
pub mod memory;
pub mod process;
pub mod time_zone;
pub mod users;
mod vmware;

pub use linux::Linux;
pub use memory::MemoryHost;

/// Largest captured output of a program, in bytes per stream. No person reads more.
pub const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// Largest file for [`Host::read`], in bytes. Configuration files are far smaller.
pub const FILE_BYTES_MAX: usize = 16 << 20;

/// Longest hostname of the kernel, in bytes (`HOST_NAME_MAX`).
pub const HOSTNAME_BYTES_MAX: usize = 64;

/// Future returned by the trait.
pub type Call<'a, T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send + 'a>>;

/// User from `/etc/passwd`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    /// Login name.
    pub name: String,
    pub uid: u32,
    /// Id of the primary group.
    pub gid: u32,
    pub home: PathBuf,
}

/// Program to run to its end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    /// Path, or a name to look up in `PATH`.
    pub path: PathBuf,
    pub arguments: Vec<OsString>,
    /// Variables beside those of this process.
    pub variables: Vec<(OsString, OsString)>,
    /// Standard input.
    pub input: Vec<u8>,
    /// Timeout. A late program is killed, and the call returns an error of kind `TimedOut`.
    pub deadline: Duration,
}

impl Program {
    pub fn new(path: impl Into<PathBuf>, deadline: Duration) -> Self {
        let (arguments, variables, input) = Default::default();
        Self { path: path.into(), arguments, variables, input, deadline }
    }

    #[must_use]
    pub fn arg(self, word: impl AsRef<OsStr>) -> Self {
        self.args([word])
    }

    #[must_use]
    pub fn args(mut self, words: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.arguments.extend(words.into_iter().map(|word| word.as_ref().to_owned()));
        self
    }

    /// Adds variables. Unlike its arguments, other users cannot read them.
    #[must_use]
    pub fn envs(
        mut self,
        all: impl IntoIterator<Item = (impl AsRef<OsStr>, impl AsRef<OsStr>)>,
    ) -> Self {
        let owned =
            all.into_iter().map(|(name, value)| (name.as_ref().into(), value.as_ref().into()));
        self.variables.extend(owned);
        self
    }

    #[must_use]
    pub fn input(self, input: impl Into<Vec<u8>>) -> Self {
        Self { input: input.into(), ..self }
    }

    /// Runs it, and returns its output. Any exit code but 0 is an error, with its name and its error output.
    pub async fn output(&self, host: &dyn Host) -> io::Result<String> {
        let ended = host.run(self).await?;
        if ended.code != Some(0) {
            let why = String::from_utf8_lossy(&ended.errors);
            return Err(io::Error::other(format!("{}: {}", self.path.display(), why.trim())));
        }
        Ok(String::from_utf8_lossy_owned(ended.output))
    }
}

/// Result of a program.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProgramOutput {
    /// Exit code. `None` if a signal ended the program.
    pub code: Option<i32>,
    /// Standard output, at most [`OUTPUT_BYTES_MAX`].
    pub output: Vec<u8>,
    /// Standard error, at most [`OUTPUT_BYTES_MAX`].
    pub errors: Vec<u8>,
}

/// Access to the machine.
pub trait Host: fmt::Debug + Send + Sync {
    /// Returns the machine id (`machine-id(5)`): 32 lowercase hexadecimal digits.
    fn machine_id(&self) -> io::Result<String>;

    /// Returns the id of this boot. It is empty if the kernel has none.
    fn boot_id(&self) -> String {
        let id = self.read("/proc/sys/kernel/random/boot_id".as_ref()).unwrap_or_default();
        String::from_utf8_lossy(&id).trim().to_owned()
    }

    fn hostname(&self) -> io::Result<String>;

    /// Sets the hostname, now and for later boots.
    fn set_hostname<'a>(&'a self, name: &'a str) -> Call<'a, ()>;

    fn user(&self, name: &str) -> io::Result<Option<User>>;

    /// Returns the first user with this id.
    fn user_by_id(&self, uid: u32) -> io::Result<Option<User>>;

    /// Returns the id of the group with this name.
    fn group(&self, name: &str) -> io::Result<Option<u32>>;

    /// Runs a program to its end.
    fn run<'a>(&'a self, program: &'a Program) -> Call<'a, ProgramOutput>;

    fn kernel_command_line(&self) -> io::Result<String>;

    /// Reads a file of at most [`FILE_BYTES_MAX`].
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Returns the variable `guestinfo.NAME` of VMware. Other hypervisors are an error of kind
    /// `Unsupported`.
    fn guestinfo<'a>(&'a self, name: &'a str) -> Call<'a, Option<String>>;
}

/// Returns `false` for the hostname that all machines have until a config or a cloud names them.
pub fn is_named(hostname: &str) -> bool {
    !matches!(hostname.split('.').next(), Some("" | "localhost"))
}

/// Accepts hostnames of letters, digits, `-`, `.` and `_`.
fn check_hostname(name: &str) -> io::Result<()> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    if !name.is_empty() && name.len() <= HOSTNAME_BYTES_MAX && name.chars().all(allowed) {
        return Ok(());
    }
    let message = format!("`{}` is not a hostname", name.escape_debug());
    Err(io::Error::new(io::ErrorKind::InvalidInput, message))
}

/// Accepts machine ids. The text `uninitialized` of a first boot is refused.
fn check_machine_id(id: &str) -> io::Result<String> {
    let digit = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    if id.len() == 32 && id.bytes().all(digit) {
        return Ok(id.to_owned());
    }
    let message = format!("`{}` in /etc/machine-id is not a machine id", id.escape_debug());
    Err(io::Error::new(io::ErrorKind::InvalidData, message))
}
