//! Lets the kernel judge the mount options of a file system that does not exist yet.

use std::io;

use crate::ignition::error::{IgnitionError, refuse};

/// Options that `mount` handles itself. Most of them can begin with `no`.
const OF_MOUNT: [&str; 35] = [
    "_netdev",
    "atime",
    "auto",
    "comment",
    "context",
    "defaults",
    "defcontext",
    "dev",
    "diratime",
    "exec",
    "fail",
    "fscontext",
    "group",
    "helper",
    "iversion",
    "loud",
    "owner",
    "private",
    "relatime",
    "rootcontext",
    "rprivate",
    "rshared",
    "rslave",
    "runbindable",
    "seclabel",
    "shared",
    "silent",
    "slave",
    "strictatime",
    "suid",
    "symfollow",
    "uhelper",
    "unbindable",
    "user",
    "users",
];

/// Beginnings of the options whose validity depends on the device or its size.
const OF_DEVICE: [&str; 9] =
    ["dax", "device", "journal_dev", "journal_path", "logdev", "rtdev", "sb=", "sunit", "swidth"];

/// Returns the options that the file system's driver gets.
fn of_driver(options: &[String]) -> impl Iterator<Item = &str> {
    let is_of_mount = |option: &str| {
        let name = option.split_once('=').map_or(option, |(name, _)| name);
        name.starts_with("x-")
            || name.starts_with("X-")
            || OF_MOUNT.contains(&name.trim_prefix("no"))
    };
    // The categories of a label for SELinux are in quotes, and have commas.
    let unquoted = options.iter().flat_map(|list| list.split('"').step_by(2));
    unquoted
        .flat_map(|list| list.split(','))
        .filter(move |option| !option.is_empty() && !is_of_mount(option))
}

/// Returns `true` if a mount of another file system of this format can tell more than [`check`].
pub(super) fn need_trial(format: &str, options: &[String]) -> bool {
    ["ext4", "xfs", "btrfs"].contains(&format)
        && of_driver(options).next().is_some()
        && !of_driver(options).any(|option| OF_DEVICE.iter().any(|start| option.starts_with(start)))
}

/// Checks each option by itself.
pub(super) fn check(format: &str, options: &[String]) -> Result<(), IgnitionError> {
    // Without the right to mount, the check is left to the mount itself.
    match of_driver(options).find(|option| is_refused(format, option).unwrap_or(false)) {
        Some(option) => refuse(format!("`{option}` is not a mount option of {format}")),
        None => Ok(()),
    }
}

fn is_refused(format: &str, option: &str) -> io::Result<bool> {
    base::linux_only!({
        use rustix::io::Errno;
        use rustix::mount::{FsOpenFlags, fsconfig_set_flag, fsconfig_set_string, fsopen};

        let context = fsopen(format, FsOpenFlags::FSOPEN_CLOEXEC)?;
        let set = match option.split_once('=') {
            Some((name, value)) => fsconfig_set_string(&context, name, value),
            None => fsconfig_set_flag(&context, option),
        };
        Ok(matches!(set, Err(Errno::INVAL | Errno::RANGE)))
    })
}
