//! `corebox-init`, the program of the initrd: boots from the bare kernel to systemd on a verified
//! `/usr`.
//!
//! ```text
//! kernel → modules → disk with the partitions of `usrhash=` → dm-verity → /usr → ROOT → /etc →
//! systemd
//! ```
//!
//! It is small, synchronous, and the only program of the initrd. A failure prints one line on the
//! console and restarts the machine. systemd-boot counts the attempt and finally falls back to the
//! other slot.
//!
//! **Not here:** creating users, growing ROOT, host keys. systemd does this from `/usr`.

mod disk;
mod ext4;
mod findings;
mod machine_id;
mod modules;
mod reset;
mod root_check;
mod root_size;
mod sysroot;
mod verity;

use std::convert::Infallible;
use std::error::Error;
use std::fmt::Write as _;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::system::{RebootCommand, reboot};

use base::image::verity::BadSuperblock;
use base::image::{BadRootHash, RootHash};
use modules::Modules;

/// Delay before the restart, so that a slow serial console prints the last line.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Kernel log, and the priority `notice`: a kernel with `quiet` does not repeat such lines on the
/// console.
const KERNEL_LOG: &str = "/dev/kmsg";
const NOTICE: &str = "<5>";

/// Reason for a failed boot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BootError {
    #[error("cannot read `{}`", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot create `{}`", path.display())]
    Create { path: PathBuf, source: io::Error },
    #[error("cannot mount {what}")]
    Mount { what: String, source: rustix::io::Errno },
    #[error("the kernel command line holds no root hash")]
    NoHash(#[source] BadRootHash),
    #[error("no disk has the partitions of root hash {hash} and a ROOT")]
    NoDisk { hash: String },
    #[error("the hash tree on `{}` cannot be used", path.display())]
    HashTree { path: PathBuf, source: BadSuperblock },
    #[error("device-mapper refused to {step} the verity device")]
    DeviceMapper { step: &'static str, source: rustix::io::Errno },
    #[error("cannot enter the new root")]
    Enter { source: rustix::io::Errno },
    #[error("cannot start `{}`", sysroot::SYSTEMD)]
    Start { source: io::Error },
}

fn main() {
    let Err(error) = boot();
    log(&format!("{}; restarting", chain(&error)));
    sleep(RESTART_DELAY);
    rustix::fs::sync();
    // If PID 1 returns, the kernel panics and restarts the machine too.
    if let Err(errno) = reboot(RebootCommand::Restart) {
        log(&format!("cannot restart: {errno}"));
    }
}

fn boot() -> Result<Infallible, BootError> {
    sysroot::mount_kernel_filesystems()?;
    let cmdline = read("/proc/cmdline")?;
    let hash = RootHash::from_cmdline(&cmdline).map_err(BootError::NoHash)?;
    let mut modules = Modules::open(&log)?;
    modules.load_common()?;
    let slot = disk::find(&hash, &mut modules)?;
    modules::delete_files();
    match disk::randomize_guid(&slot.disk) {
        Ok(true) => log(&format!("{} has a new random GUID", slot.disk)),
        Ok(false) => {}
        // A read-only disk keeps its GUID. A later step reports the disk if it matters.
        Err(why) => log(&format!("{} keeps the GUID of the image: {why}", slot.disk)),
    }
    sysroot::mount_usr(&verity::open(&slot.usr, &slot.verity, &hash)?)?;
    log(&format!("/usr is {}, / is {}", slot.usr.display(), slot.root.display()));
    let mut conditions = Vec::new();
    match root_size::can_grow(&slot.root, slot.free_after_root) {
        Ok(can) => conditions.extend(can.then_some(findings::GROW)),
        Err(why) => log(&format!("cannot check the size of ROOT: {why}")),
    }
    root_check::run(&slot.root, &log);
    let seen = sysroot::assemble(&slot.root, &log)?;
    conditions.extend(seen.own_users.then_some(findings::OWN_USERS));
    let links = [("usr", Some(&slot.usr)), ("esp", slot.esp.as_ref()), ("oem", slot.oem.as_ref())];
    let links: Vec<_> =
        links.into_iter().filter_map(|(name, device)| Some((name, &**device?))).collect();
    if let Err(why) = findings::write(&conditions, &links) {
        log(&format!("cannot pass findings to systemd: {}", chain(&why)));
    }
    if let Err(why) = machine_id::ensure(Path::new(sysroot::ETC)) {
        log(&format!("cannot write a machine id, systemd creates a temporary one: {why}"));
    }
    sysroot::switch()
}

pub(crate) fn read(path: &str) -> Result<String, BootError> {
    fs::read_to_string(path).map_err(|source| BootError::Read { path: path.into(), source })
}

/// Writes one line to the console and, for the journal, to the kernel log. Errors are ignored,
/// because they must not stop a boot.
fn log(line: &str) {
    writeln!(io::stdout().lock(), "corebox-init: {line}").ok();
    fs::write(KERNEL_LOG, format!("{NOTICE}corebox-init: {line}\n")).ok();
}

#[expect(clippy::disallowed_methods, reason = "there is no runtime here that could wait")]
pub(crate) fn sleep(time: Duration) {
    std::thread::sleep(time);
}

/// Joins an error and its causes into one line.
fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let _ = write!(text, ": {cause}");
        source = cause.source();
    }
    text
}
