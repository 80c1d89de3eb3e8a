//! Initrd with `corebox-init` and its modules. Neither it nor they are compressed, so that an update can
//! reuse unchanged blocks, and a boot unpacks nothing.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

use base::image::cpio::Archive;
use update::installer::drivers::disk_drivers;

use crate::files::{self, FileError};
use crate::firmware;
use crate::list::lines;
use crate::modules::{Modules, ModulesError};
use crate::tools::{self, ToolError};
use crate::tree::Tree;

const WANTED: &str = include_str!("../modules.list");

/// Further modules of a system that runs from memory.
const LIVE_MODULES: [&str; 2] = ["loop", "squashfs"];

/// Modules that mount the EFI system partition. Only a boot that gives up its slot loads them.
const ESP_MODULES: [&str; 4] = ["vfat", "nls_cp437", "nls_ascii", "nls_utf8"];

/// Error while the initrd is created.
#[derive(Debug, thiserror::Error)]
pub enum InitrdError {
    #[error("cannot collect the initrd")]
    File(#[from] FileError),
    #[error("cannot choose the modules of the initrd")]
    Modules(#[from] ModulesError),
    #[error("cannot unpack the modules of the initrd")]
    Tool(#[from] ToolError),
}

/// Modules of the initrd, and the lists for `corebox-init`.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan<'a> {
    /// Paths of all modules.
    modules: BTreeSet<&'a str>,
    /// Modules for every machine, one per line, in load order.
    always: String,
    /// Device patterns, each on a line with its modules in load order.
    devices: String,
}

/// Creates the initrd. `folder` contains the modules of the kernel. `live` has the files of a system that runs from
/// memory, or none. `scratch` is for temporary files.
pub fn make(
    init: &[u8],
    (folder, tree): (&Path, &Tree),
    live: &[(&str, &[u8])],
    scratch: &Path,
) -> Result<Vec<u8>, InitrdError> {
    let modules = Modules::read(folder)?;
    let (mut wanted, mut archive) = (lines(WANTED, tree.board), Archive::default());
    wanted.extend(disk_drivers(tree.board));
    // The kernel finds them in the archive, and unpacks no file without a directory.
    for (path, updates) in firmware::microcode(&tree.firmware)? {
        archive.aligned(&path, &updates);
    }
    if !live.is_empty() {
        wanted.extend(LIVE_MODULES);
        archive.folder("live");
    }
    let (esp, plan) = (plan(&ESP_MODULES, &modules)?, plan(&wanted, &modules)?);
    for name in ["dev", "modules", "proc", "sys", "sysroot"] {
        archive.folder(name);
    }
    archive.console("dev/console");
    archive.program("init", init);
    for path in plan.modules.union(&esp.modules) {
        let packed = scratch.join(format!("{}.xz", file(path)));
        files::copy(&folder.join(path), &packed, 0o644)?;
        tools::run("xz", [Path::new("-df"), &packed])?;
        archive.file(&format!("modules/{}", file(path)), &files::read(&scratch.join(file(path)))?);
    }
    archive.file("modules/always", plan.always.as_bytes());
    archive.file("modules/esp", esp.always.as_bytes());
    archive.file("modules/devices", plan.devices.as_bytes());
    for (name, bytes) in live {
        archive.file(&format!("live/{name}"), bytes);
    }
    Ok(archive.finish())
}

/// Divides the modules into those for every machine and drivers for certain devices.
fn plan<'a>(wanted: &[&str], modules: &'a Modules) -> Result<Plan<'a>, ModulesError> {
    let mut plan = Plan::default();
    let mut always: Vec<&str> = Vec::new();
    for module in wanted {
        let order = modules.load_order(module)?;
        plan.modules.extend(&order);
        let devices = modules.devices(module);
        if devices.is_empty() {
            always.extend(order.iter().filter(|path| !always.contains(path)).collect::<Vec<_>>());
            continue;
        }
        let files = order.iter().map(|path| file(path)).collect::<Vec<_>>().join(" ");
        for pattern in devices {
            let _ = writeln!(plan.devices, "{pattern} {files}");
        }
    }
    plan.always = always.iter().fold(String::new(), |text, path| text + file(path) + "\n");
    Ok(plan)
}

/// Returns the name of a module's file in the initrd.
fn file(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path).trim_end_matches(".xz")
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::board::Board;

    const DEPENDENCIES: &str = "\
        k/dm-verity.ko: k/dm-bufio.ko k/dm-mod.ko\n\
        k/dm-bufio.ko: k/dm-mod.ko\n\
        k/dm-mod.ko:\n\
        k/ahci.ko.xz: k/libata.ko.xz\n\
        k/libata.ko.xz:\n";
    const ALIASES: &str = "alias pci:a* ahci\nalias pci:b* ahci\nalias devname:dm dm_mod\n";

    #[test]
    fn only_drivers_depend_on_devices() {
        let modules = Modules::parse(DEPENDENCIES, ALIASES, "k/ext4.ko\n");
        let plan = plan(&["ahci", "dm-bufio", "dm-verity", "ext4"], &modules).unwrap();
        assert_eq!(plan.always, "dm-mod.ko\ndm-bufio.ko\ndm-verity.ko\n");
        assert_eq!(plan.devices, "pci:a* libata.ko ahci.ko\npci:b* libata.ko ahci.ko\n");
        assert_eq!(plan.modules.len(), 5);
    }

    #[test]
    fn each_board_can_verify_its_system() {
        assert!(Board::ALL.into_iter().all(|board| lines(WANTED, board).contains(&"dm-verity")));
    }
}
