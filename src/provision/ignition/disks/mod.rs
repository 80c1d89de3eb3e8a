//! Partitions and file systems: looks at the devices, decides, and runs Debian's tools.
//!
//! ```text
//!   disk: reads and writes a table ─▶ table: decides ─▶ filesystem: keep, create or refuse
//! ```
//! A plan follows from the config and the devices alone, so a run that was cut off needs no record but one:
//! the UUID of a file system that was being made.
//!
//! **Not here:** files on these file systems (`mounts`, `tree`).

mod disk;
mod filesystem;
mod table;

use std::path::Path;

use super::Target;
use super::error::{IgnitionError, at, refuse};
use super::mounts::Mount;
use super::staging::Staging;
use crate::wire::ignition::config::Storage;
use disk::Disk;
use filesystem::Formatting;

#[derive(Debug, Default)]
pub(super) struct DiskPlan {
    disks: Vec<Disk>,
    formattings: Vec<Formatting>,
    pub(super) mounts: Vec<Mount>,
}

pub(super) async fn plan(
    target: &Target,
    storage: &Storage,
    staging: &Staging,
) -> Result<DiskPlan, IgnitionError> {
    let mut plan = DiskPlan::default();
    let mut filesystems = Vec::new();
    for it in &storage.filesystems {
        if !filesystem::is_done(it, None).map_err(at("file system", &it.device))? {
            filesystems.push(it);
        }
    }
    for it in &storage.disks {
        let disk = Disk::plan(target, it).await.map_err(at("disk", &it.device))?;
        if plan.disks.iter().any(|other| other.node == disk.node) {
            return refuse(format!("the config has `{}` under two names", disk.node));
        }
        plan.disks.push(disk);
    }
    if !filesystems.is_empty() && !plan.disks.iter().any(|disk| disk.table.is_boot_disk) {
        plan.disks.extend(Disk::of_boot(target).await?);
    }
    let mut devices = Vec::new();
    for it in filesystems {
        let decided = filesystem::decide(target, it, &plan.disks, staging).await;
        let Some((device, formatting, mount)) = decided.map_err(at("file system", &it.device))?
        else {
            continue;
        };
        if devices.contains(&device) {
            return refuse(format!("the config has `{device}` under two names"));
        }
        devices.push(device);
        plan.formattings.extend(formatting);
        plan.mounts.extend(mount);
    }
    Ok(plan)
}

impl DiskPlan {
    pub(super) fn changes_boot_disk(&self) -> bool {
        self.disks.iter().any(|disk| disk.table.is_boot_disk && !disk.edits.is_empty())
    }

    /// Returns a sentence for each change.
    pub(super) fn lines(&self) -> Vec<String> {
        self.disks
            .iter()
            .flat_map(Disk::lines)
            .chain(self.formattings.iter().map(ToString::to_string))
            .collect()
    }

    pub(super) async fn execute(
        &self,
        target: &Target,
        staging: &Staging,
    ) -> Result<(), IgnitionError> {
        self.lines().iter().for_each(|line| tracing::info!("{line}"));
        for disk in &self.disks {
            disk.execute(target).await.map_err(at("disk", &disk.node))?;
        }
        for it in &self.formattings {
            it.execute(target, staging).await.map_err(at("file system", &it.wanted.device))?;
        }
        Ok(())
    }
}

/// Returns the name of a device in `/sys/class/block`.
fn block(node: &str) -> std::path::PathBuf {
    Path::new("/sys/class/block").join(Path::new(node).file_name().unwrap_or_default())
}
