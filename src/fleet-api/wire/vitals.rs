//! A machine's report about itself, for people and for monitoring. Only the size of a deploy's batches depends on it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Units of the system's daemons, without `.service`.
pub const DAEMONS: [&str; 15] = [
    "containerd",
    "corebox-backup",
    "corebox-deploy",
    "corebox-dns",
    "corebox-log-shipper",
    "corebox-trust",
    "docker",
    "etcd",
    "etcd2",
    "flanneld",
    "fleet-data",
    "fleet-isolation",
    "locksmithd",
    "update-engine",
    "vulcand",
];

/// Longest hostname of Linux.
const NAME_BYTES_MAX: usize = 64;

/// Part of the value of `rooms/<id>`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Vitals {
    pub hostname: String,
    /// Version of CoreBox OS, or on another system that of the program.
    pub os_version: String,
    pub boot_id: String,
    /// Those of [`DAEMONS`] that are started. `false` stands for one that has failed, or waits for its restart.
    pub daemons: BTreeMap<String, bool>,
    pub usage: Usage,
    /// Its containers, by their names. It has those with the most memory.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub containers: BTreeMap<String, Load>,
}

/// Use of a machine by containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Load {
    /// Thousandths of a CPU.
    pub cpu: u32,
    /// KiB, without the files that the kernel would drop first, as in `docker stats`.
    pub memory: u32,
}

impl Vitals {
    /// Cuts the texts and figures to what an honest machine reports, since a worker may write anything.
    pub fn tame(&mut self) {
        for text in [&mut self.hostname, &mut self.os_version, &mut self.boot_id] {
            text.retain(|letter| letter.is_ascii_alphanumeric() || "-._+~".contains(letter));
            text.truncate(NAME_BYTES_MAX);
        }
        let Usage { cpu, memory, disk } = &mut self.usage;
        for percent in [cpu, memory, disk] {
            *percent = (*percent).min(100);
        }
    }

    /// Returns the started daemons, each with `true` if it runs. A worker may write any name, so only known ones count.
    pub fn known_daemons(&self) -> impl Iterator<Item = (&'static str, bool)> {
        DAEMONS.into_iter().filter_map(|name| Some((name, *self.daemons.get(name)?)))
    }
}

/// Use of a machine's resources, in percent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    pub cpu: u8,
    /// Memory that the kernel cannot free.
    pub memory: u8,
    /// The fullest disk of the system.
    pub disk: u8,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_of_a_hostile_worker_is_tamed() {
        let usage = Usage { cpu: 255, memory: 100, disk: 7 };
        let mut vitals = Vitals { hostname: "a\x1b é".repeat(99), usage, ..Vitals::default() };
        vitals.tame();
        assert_eq!((vitals.hostname, vitals.usage), ("a".repeat(64), Usage { cpu: 100, ..usage }));
    }
}
