//! Content of `/usr`: Debian packages without the paths in `drop.list`, `rootfs/`, Docker and `corebox`.
//!
//! Debian's `/etc` becomes `/usr/share/corebox/etc`, the lower layer of the overlay.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use base::board::Board;
use base::directory::matching;
use update::installer::drivers::{CARD_DRIVERS, disk_drivers};

use crate::files::{self, FileError};
use crate::firmware;
use crate::ids;
use crate::list::lines;
use crate::modules::{self, ModulesError};
use crate::tools::{self, ToolError};

const DROPPED: &str = include_str!("../drop.list");
const KEPT_MODULES: &str = include_str!("../usr-modules.list");

/// Lower layer of `/etc` in `/usr`.
const ETC: &str = "usr/share/corebox/etc";

/// Place of the extension with Docker.
const DOCKER: &str = "usr/share/corebox/extensions/docker.raw";

/// Debian units that run before `sysinit.target` and would delay all others. A unit that needs DNS
/// or the time is ordered after them explicitly.
const DELAYING_UNITS: &[&str] = &["systemd-resolved.service", "systemd-timesyncd.service"];

/// Error while `/usr` is assembled.
#[derive(Debug, thiserror::Error)]
pub enum UsrError {
    #[error("cannot assemble /usr")]
    File(#[from] FileError),
    #[error("cannot assemble /usr")]
    Tool(#[from] ToolError),
    #[error("cannot choose the modules of /usr")]
    Modules(#[from] ModulesError),
    /// An id could change with the next version.
    #[error("the id of {0} is not the one in ids.list: add a new name there")]
    Id(String),
}

/// Sources of `/usr`.
#[derive(Debug)]
pub struct Parts<'a> {
    pub board: Board,
    /// Tree of the Debian packages.
    pub tree: &'a Path,
    /// Extension with Docker.
    pub docker: &'a Path,
    /// Tree of the packages with firmware.
    pub firmware: &'a Path,
    /// Directories with the structure of the disk. Later ones override earlier ones.
    pub overlays: &'a [PathBuf],
    /// Path of the `corebox` program.
    pub corebox: &'a Path,
    /// Files that depend on the build, by their paths below the root.
    pub files: &'a [(&'a str, String)],
}

/// Assembles `/usr` below `root`.
pub fn assemble(parts: &Parts<'_>, root: &Path) -> Result<(), UsrError> {
    files::remove(root)?;
    for part in ["usr", "etc"] {
        files::folder(root)?;
        let paths = [parts.tree.join(part), root.join(part)];
        tools::run("cp", ["-a", "--reflink=auto"].map(PathBuf::from).iter().chain(&paths))?;
    }
    for pattern in lines(DROPPED, parts.board) {
        for path in matching(root, pattern)? {
            files::remove(&path)?;
        }
    }
    firmware::copy_for_cards(parts.firmware, root)?;
    let mut kept = lines(KEPT_MODULES, parts.board);
    kept.extend(disk_drivers(parts.board).chain(CARD_DRIVERS.split_whitespace()));
    for version in files::names(&root.join("usr/lib/modules"))? {
        modules::keep(&kept, &root.join("usr"), &version)?;
        // kubeadm checks the kernel by it.
        let config = parts.tree.join(format!("boot/config-{version}"));
        files::copy(&config, &root.join(format!("usr/lib/modules/{version}/config")), 0o644)?;
    }
    files::folder(&root.join("usr/share/corebox"))?;
    let moved = [root.join("etc"), root.join(ETC)];
    std::fs::rename(&moved[0], &moved[1]).map_err(files::failed("move", &moved[0]))?;
    for overlay in parts.overlays {
        files::overlay(overlay, root)?;
    }
    add_program((parts.corebox, parts.board), &root.join("usr/bin"))?;
    files::copy(parts.docker, &root.join(DOCKER), 0o644)?;
    add_static_nodes(&root.join("usr/lib"))?;
    for unit in DELAYING_UNITS {
        let path = root.join("usr/lib/systemd/system").join(unit);
        files::write(&path, without_sysinit(&files::read_text(&path)?))?;
    }
    for (path, text) in parts.files {
        files::write(&root.join(path), text)?;
    }
    add_users(root)
}

/// Adds the program and the links of all applets to a directory. The symbols of a test build would not fit into `/usr`.
pub(crate) fn add_program((corebox, board): (&Path, Board), folder: &Path) -> Result<(), UsrError> {
    let place = folder.join("corebox");
    files::copy(corebox, &place, 0o755)?;
    let path = place.display().to_string();
    tools::objcopy(board, ["--strip-all", &path])?;
    tools::run(&path, ["--install", &folder.display().to_string()])?;
    Ok(())
}

/// Writes a list of device nodes that load a module when they are opened.
/// `kmod-static-nodes.service` would create it at every boot.
fn add_static_nodes(lib: &Path) -> Result<(), UsrError> {
    let modules = lib.join("modules");
    let mut nodes = String::new();
    for version in files::names(&modules)? {
        let list = files::read_text(&modules.join(version).join("modules.devname"))?;
        nodes.push_str(&static_nodes(&list));
    }
    files::write(&lib.join("tmpfiles.d/static-nodes.conf"), nodes)?;
    Ok(())
}

/// Converts lines such as `tun net/tun c10:200` to the format of tmpfiles.
fn static_nodes(list: &str) -> String {
    let mut nodes = String::new();
    for line in list.lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<_> = line.split_ascii_whitespace().collect();
        let &[_, path, device] = &words[..] else { continue };
        let Some((kind, numbers)) = device.split_at_checked(1) else { continue };
        if let Some((folder, _)) = path.rsplit_once('/') {
            let _ = writeln!(nodes, "d /dev/{folder} 0755 - - -");
        }
        let _ = writeln!(nodes, "{kind}! /dev/{path} 0600 - - - {numbers}");
    }
    nodes
}

/// Removes `sysinit.target`, which precedes every other service, from the `Before=` of a unit.
fn without_sysinit(unit: &str) -> String {
    let mut text = String::new();
    for line in unit.lines() {
        let line = match line.strip_prefix("Before=") {
            Some(names) => {
                let names = names.split_ascii_whitespace().filter(|name| *name != "sysinit.target");
                format!("Before={}", names.collect::<Vec<_>>().join(" "))
            }
            None => line.to_owned(),
        };
        text.push_str(&line);
        text.push('\n');
    }
    text
}

/// Writes the users of `sysusers.d` to the lower `/etc`, so that no boot has to.
fn add_users(root: &Path) -> Result<(), UsrError> {
    let etc = root.join("etc");
    files::link(&etc, ETC)?;
    let made = tools::run("systemd-sysusers", [format!("--root={}", root.display())]);
    files::remove(&etc)?;
    for left in ["passwd-", "group-", "shadow-", "gshadow-", ".pwd.lock"] {
        files::remove(&root.join(ETC).join(left))?;
    }
    made?;
    let table = |name| files::read_text(&root.join(ETC).join(name));
    // An sshd without PAM takes `!` for a locked account, and refuses its keys too.
    files::write(
        &root.join(ETC).join("shadow"),
        table("shadow")?.replace("\ncore:!*:", "\ncore:*:"),
    )?;
    ids::unpinned(&table("passwd")?, &table("group")?)
        .map_or(Ok(()), |name| Err(UsrError::Id(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_is_no_longer_before_sysinit() {
        let unit = "[Unit]\nBefore=sysinit.target network.target\nAfter=sysinit.target\n";
        assert_eq!(without_sysinit(unit), "[Unit]\nBefore=network.target\nAfter=sysinit.target\n");
    }

    #[test]
    fn device_nodes_are_converted_for_tmpfiles() {
        let list = "# Device nodes\nfuse fuse c10:229\ntun net/tun c10:200\n";
        assert_eq!(
            static_nodes(list),
            "c! /dev/fuse 0600 - - - 10:229\nd /dev/net 0755 - - -\n\
             c! /dev/net/tun 0600 - - - 10:200\n"
        );
    }

    #[test]
    fn patterns_stay_within_a_name() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        for path in ["etc/rc0.d/x", "etc/rcS.d/x", "etc/rc.d/x", "etc/passwd-", "etc/passwd"] {
            files::write(&root.join(path), "").unwrap();
        }
        let check = |pattern: &str, expected: &[&str]| {
            let expected: Vec<PathBuf> = expected.iter().map(|path| root.join(path)).collect();
            assert_eq!(matching(root, pattern).unwrap(), expected, "{pattern}");
        };
        check("etc/rc?.d", &["etc/rc0.d", "etc/rcS.d"]);
        check("etc/*-", &["etc/passwd-"]);
        check("*/rc*.d/x", &["etc/rc.d/x", "etc/rc0.d/x", "etc/rcS.d/x"]);
        check("etc/absent", &[]);
        check("etc/passwd/x*", &[]);
    }
}
