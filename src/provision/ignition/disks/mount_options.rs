//! Lets the kernel judge the mount options of a file system that does not exist yet.

use rustix::io::Errno;
use rustix::mount::{FsOpenFlags, fsconfig_set_flag, fsconfig_set_string, fsopen};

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

pub(super) fn check(format: &str, options: &[String]) -> Result<(), IgnitionError> {
    let is_of_mount = |name: &str| {
        name.starts_with("x-")
            || name.starts_with("X-")
            || OF_MOUNT.contains(&name.strip_prefix("no").unwrap_or(name))
    };
    // The categories of a label for SELinux are in quotes, and have commas.
    let unquoted = options.iter().flat_map(|list| list.split('"').step_by(2));
    for option in unquoted.flat_map(|list| list.split(',')).filter(|option| !option.is_empty()) {
        let (name, value) =
            option.split_once('=').map_or((option, None), |(name, value)| (name, Some(value)));
        if is_of_mount(name) {
            continue;
        }
        // Without the right to mount, the check is left to the mount itself.
        let Ok(context) = fsopen(format, FsOpenFlags::FSOPEN_CLOEXEC) else { return Ok(()) };
        let set = match value {
            Some(value) => fsconfig_set_string(&context, name, value),
            None => fsconfig_set_flag(&context, name),
        };
        if matches!(set, Err(Errno::INVAL | Errno::RANGE)) {
            return refuse(format!("`{option}` is not a mount option of {format}"));
        }
    }
    Ok(())
}
