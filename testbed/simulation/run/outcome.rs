//! Counts and verdict of a run.

use std::fmt;

use crate::permissions::Decided;

/// Result of a run.
#[derive(Debug, Clone, Default)]
pub struct Outcome {
    /// Hash of the trace.
    pub hash: u64,
    pub steps: u64,
    /// Calls of v2 clients.
    pub calls: usize,
    /// v2 calls with a response.
    pub answered: usize,
    /// v3 calls with a response.
    pub answered_v3: usize,
    /// Events that watches received.
    pub events: usize,
    /// Crashes of members.
    pub crashes: u64,
    /// Crashes during a sync of the disk.
    pub crashes_in_sync: u64,
    /// Members that stopped because of a disk error.
    pub disk_errors: u64,
    /// Checkpoints that members installed.
    pub installed: u64,
    /// Compactions of the v3 keys.
    pub compactions: usize,
    /// Calls of users whose answer their permission decides.
    pub decided: Decided,
    /// Leases that expired or were revoked.
    pub leases_ended: usize,
    /// Alarms that were raised.
    pub alarms: u64,
    /// Unsynced disk operations that crashes lost or tore.
    pub lost_writes: u64,
    /// Losses besides unsynced operations.
    pub losses: Losses,
    /// First violation.
    pub violation: Option<String>,
    /// Lines of the trace, if [`keep_lines`](super::Setup::keep_lines) is `true`.
    pub lines: Vec<String>,
}

/// Numbers of faults that cost members more than unsynced operations.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Losses {
    /// Disks that were replaced by empty ones.
    pub disks_lost: u64,
    /// Disks that were restored from an older copy.
    pub disks_restored: u64,
    /// Clocks that were set, to a wrong time or back.
    pub clocks_set: u64,
    /// Members that were removed and replaced by new ones.
    pub replaced: u64,
}

impl std::ops::AddAssign for Losses {
    fn add_assign(&mut self, other: Self) {
        self.disks_lost += other.disks_lost;
        self.disks_restored += other.disks_restored;
        self.clocks_set += other.clocks_set;
        self.replaced += other.replaced;
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} steps, {} of {} calls answered, {} of v3, {} events, {} compactions, {} leases ended, {} alarms, {} crashes ({} in a sync) lost {} unsynced operations, {} disk errors, {} checkpoints installed, {:?}, hash {:016x}",
            self.steps,
            self.answered,
            self.calls,
            self.answered_v3,
            self.events,
            self.compactions,
            self.leases_ended,
            self.alarms,
            self.crashes,
            self.crashes_in_sync,
            self.lost_writes,
            self.disk_errors,
            self.installed,
            self.losses,
            self.hash
        )
    }
}
