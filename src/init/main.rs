//! `corebox-init`, the program of the initrd: boots from the bare kernel to systemd on a verified
//! `/usr`.
//!
//! ```text
//! kernel → modules → disk with the partitions of `usrhash=` → dm-verity → /usr → ROOT → /etc →
//! systemd
//! ```
//!
//! It is small, synchronous, and the only program of the initrd. A failure prints one line on the
//! consoles and reboots the machine. The boot loader counts the attempt and finally falls back to the
//! other slot. An initrd for PXE has the system in itself ([`live`]).
//!
//! **Not here:** creating users, growing ROOT, host keys. systemd does this from `/usr`.

mod disk;
mod ext4;
mod findings;
mod live;
mod loader;
mod machine_id;
mod modules;
mod reserve;
mod reset;
mod root_check;
mod root_size;
mod sysroot;
mod verity;

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::system::{RebootCommand, reboot};

use base::exit::chain;
use base::image::verity::BadSuperblock;
use base::image::{BadRootHash, RootHash, TRIAL_MARK};
use findings::Findings;
use loader::Loader;
use modules::Modules;

/// Delay before the reboot, so that a slow serial console prints the last line.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Kernel log, and the priority `notice`: a kernel with `quiet` does not repeat such lines on the
/// console.
const KERNEL_LOG: &str = "/dev/kmsg";
const NOTICE: &str = "<5>";
/// Priority that the kernel prints on all consoles.
const ERROR: &str = "<3>";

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
    #[error("the initrd is cut off, or this machine has too little memory for it")]
    CutOff,
    #[error("no disk has the ext4 file system that `root={name}` names")]
    NoRoot { name: String },
    #[error("the hash tree on `{}` cannot be used", path.display())]
    HashTree { path: PathBuf, source: BadSuperblock },
    #[error("/usr does not have its root hash")]
    Corrupt(#[source] io::Error),
    #[error("device-mapper refused to {step} the verity device")]
    DeviceMapper { step: &'static str, source: rustix::io::Errno },
    #[error("cannot enter the new root")]
    Enter { source: rustix::io::Errno },
    #[error("cannot start `{}`", sysroot::SYSTEMD)]
    Start { source: io::Error },
}

fn main() {
    let Err(error) = boot();
    let line = format!("{}; rebooting", chain(&error));
    if fs::write(KERNEL_LOG, format!("{ERROR}corebox-init: {line}\n")).is_err() {
        log(&line);
    }
    sleep(RESTART_DELAY);
    rustix::fs::sync();
    // If PID 1 returns, the kernel panics and reboots the machine too.
    if let Err(errno) = reboot(RebootCommand::Restart) {
        log(&format!("cannot reboot: {errno}"));
    }
}

fn boot() -> Result<!, BootError> {
    sysroot::mount_kernel_filesystems()?;
    let cmdline = read("/proc/cmdline")?;
    let in_memory = live::root_hash()?;
    let mut modules = Modules::open(&log)?;
    modules.load_list(modules::ALWAYS)?;
    let mut findings = Findings { is_live: in_memory.is_some(), ..Findings::default() };
    let root = match in_memory {
        Some(hash) => open_memory(&hash, &cmdline, &mut modules)?,
        None => Some(open_disk(&cmdline, &mut modules, &mut findings)?),
    };
    modules::delete_files();
    if let Some(root) = &root {
        root_check::run(root, &log);
        // The reserve grows with the file system, and the lower bound of a small one would become a huge one.
        if !findings.has(findings::GROW) {
            reserve::reserve_blocks(root, &log);
        }
    }
    let seen = sysroot::assemble(root.as_deref(), &log)?;
    if root.is_none() {
        live::copy_oem_files()?;
    }
    findings.note(findings::OWN_USERS, seen.own_users);
    findings.add_autologin(&cmdline);
    if let Err(why) = findings.write() {
        log(&format!("cannot pass findings to systemd: {}", chain(&why)));
    }
    if let Err(why) = machine_id::ensure(Path::new(sysroot::ETC)) {
        log(&format!("cannot write a machine id, systemd creates a temporary one: {why}"));
    }
    sysroot::switch()
}

/// Mounts the `/usr` of the slot that the command line names. Returns the device of ROOT.
fn open_disk(
    cmdline: &str,
    modules: &mut Modules<'_>,
    findings: &mut Findings,
) -> Result<PathBuf, BootError> {
    let hash = RootHash::from_cmdline(cmdline).map_err(BootError::NoHash)?;
    let loader = Loader::read(cmdline);
    findings.note(TRIAL_MARK, loader.trial.is_some());
    let slot = disk::find(&hash, loader.partition, modules)?;
    if !slot.twins.is_empty() {
        let doubt = format!(
            "{} is used, but {} has the same system and may be the boot disk; erase or detach the wrong one",
            slot.disk,
            slot.twins.join(" and ")
        );
        log(&doubt);
        findings.files.push((format!("{}/11-disks", base::motd::DIRECTORY), doubt + "\n"));
    }
    match disk::randomize_uuids(&slot.disk, !loader.is_named_by_firmware) {
        Ok(true) => log(&format!("{} has a new random GUID", slot.disk)),
        Ok(false) => {}
        // A read-only disk keeps its GUID. A later step reports the disk if it matters.
        Err(why) => log(&format!("{} keeps the GUID of the image: {why}", slot.disk)),
    }
    let usr = verity::open(&slot.usr, &slot.verity, &hash, loader.trial.is_some());
    // Further tries would find the same hash.
    if let (Err(BootError::Corrupt(_) | BootError::HashTree { .. }), Some(name), Some(esp)) =
        (&usr, &loader.trial, &slot.esp)
        && let Err(why) = modules.load_list(modules::ESP).and_then(|()| loader::give_up(name, esp))
    {
        log(&format!("{name} keeps its tries: {}", chain(&why)));
    }
    sysroot::mount_usr(&usr?)?;
    log(&format!("/usr is {}, / is {}", slot.usr.display(), slot.root.display()));
    match root_size::can_grow(&slot.root, slot.free_after_root) {
        Ok(can) => findings.note(findings::GROW, can),
        Err(why) => log(&format!("cannot check the size of ROOT: {why}")),
    }
    let links = [("usr", Some(slot.usr)), ("esp", slot.esp), ("oem", slot.oem)];
    findings.links.extend(links.into_iter().filter_map(|(name, device)| Some((name, device?))));
    Ok(slot.root)
}

/// Mounts the `/usr` of the initrd. Returns the device of ROOT, if it has one.
fn open_memory(
    hash: &RootHash,
    cmdline: &str,
    modules: &mut Modules<'_>,
) -> Result<Option<PathBuf>, BootError> {
    // The drivers are those of disks, and of devices that systemd would find late.
    modules.load_drivers(modules::DriverSet::Quick);
    let root = live::root(cmdline, modules)?;
    let [usr, tree] = live::partitions(hash)?;
    sysroot::mount_usr(&verity::open(&usr, &tree, hash, true)?)?;
    let place = root.as_ref().map_or("in memory".into(), |root| root.to_string_lossy());
    log(&format!("/usr is in memory, / is {place}"));
    Ok(root)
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
