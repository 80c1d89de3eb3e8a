//! Cgroups of container nodes: one for each node, so that its systemd has a tree of its own
//! and one write kills all its processes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::error::LabError;
use crate::wait;

/// Timeout for the end of killed processes.
const GONE: Duration = Duration::from_secs(20);

/// Cgroup of one node.
#[derive(Debug)]
pub(super) struct Cgroup {
    folders: Vec<PathBuf>,
}

impl Cgroup {
    /// Creates the cgroup. On a host with both versions of cgroups, creates it in
    /// both.
    pub(super) fn make(lab: &str, node: &str) -> Result<Self, LabError> {
        let folders: Vec<_> = roots().iter().map(|root| root.join(lab).join(node)).collect();
        if folders.is_empty() {
            let text = "no version 2 cgroups below /sys/fs/cgroup: container nodes need them";
            return Err(LabError::Missing(text.to_owned()));
        }
        for folder in &folders {
            fs::create_dir_all(folder).map_err(LabError::file("make", folder))?;
        }

        // Without the controllers, Docker would ignore the limits of containers.
        let parent = |file| folders[0].with_file_name(file);
        for name in
            fs::read_to_string(parent("cgroup.controllers")).unwrap_or_default().split_whitespace()
        {
            fs::write(parent("cgroup.subtree_control"), format!("+{name}")).ok();
        }
        Ok(Self { folders })
    }

    /// Shell command that moves the shell into the cgroup.
    pub(super) fn enter(&self) -> String {
        let moves = self
            .folders
            .iter()
            .map(|folder| format!("echo $$ > {}/cgroup.procs", folder.display()));
        moves.collect::<Vec<_>>().join(" && ")
    }

    /// Kills all processes of the group, and waits for their end.
    pub(super) fn kill(&self) {
        let Some(unified) = self.folders.first() else { return };
        // If the file is missing, the group is gone, with all its processes.
        fs::write(unified.join("cgroup.kill"), "1").ok();
        wait::until("a killed node to be gone", GONE, || {
            let events = fs::read_to_string(unified.join("cgroup.events")).unwrap_or_default();
            if events.contains("populated 1") { Err(events) } else { Ok(()) }
        })
        .ok();
    }

    pub(super) fn remove(&self) {
        self.folders.iter().for_each(|folder| remove_tree(folder));
    }
}

/// Removes the cgroups of all nodes of a lab, with their processes.
pub(crate) fn remove_all(lab: &str) {
    for root in roots() {
        let folder = root.join(lab);
        if folder.exists() {
            fs::write(folder.join("cgroup.kill"), "1").ok();
            wait::until("the lab's nodes to be gone", GONE, || {
                remove_tree(&folder);
                if folder.exists() { Err("still populated") } else { Ok(()) }
            })
            .ok();
        }
    }
}

/// Roots of the cgroups: version 2 first, then those of version 1 that systemd uses.
fn roots() -> Vec<PathBuf> {
    let base = Path::new("/sys/fs/cgroup");
    if base.join("cgroup.controllers").exists() {
        return vec![base.to_owned()];
    }
    let unified = base.join("unified");
    if !unified.join("cgroup.controllers").exists() && !unified.join("cgroup.procs").exists() {
        return Vec::new();
    }
    let legacy = ["systemd", "memory"].map(|name| base.join(name));
    std::iter::once(unified).chain(legacy.into_iter().filter(|path| path.exists())).collect()
}

/// Removes a cgroup and those below it, from the leaves up: only `rmdir` works on them.
fn remove_tree(folder: &Path) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove_tree(&entry.path());
        }
    }
    fs::remove_dir(folder).ok();
}
