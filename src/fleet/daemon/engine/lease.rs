//! Decisions about the engine's lease, which at most one machine holds.
//!
//! Pure. Each write of the lease requires that the key is absent or unchanged, so that two machines
//! cannot both acquire it.

use std::time::Duration;

use fleet_api::wire::registry::{ENGINE_VERSION, LeaseObject};

/// Duration of a lease in engine intervals.
const INTERVALS: u32 = 5;

/// Returns the TTL of a lease. The store counts whole seconds.
pub fn ttl(interval: Duration) -> Duration {
    whole_seconds(interval * INTERVALS)
}

/// Rounds up to whole seconds, at least one.
pub fn whole_seconds(time: Duration) -> Duration {
    let up = u64::from(time.subsec_nanos() > 0);
    Duration::from_secs((time.as_secs() + up).max(1))
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredLease {
    pub lease: LeaseObject,
    /// Index of the last write.
    pub index: u64,
    /// Remaining time.
    pub left: Duration,
}

impl StoredLease {
    /// Returns `true` if its holder has missed two renewals.
    pub fn is_neglected(&self, interval: Duration) -> bool {
        self.left + interval * 2 < ttl(interval)
    }
}

/// Next action for the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseAction {
    /// Create it.
    Acquire,
    /// Replace it, since it belongs to this machine or to a dead one.
    TakeOver {
        /// Index of the present lease.
        index: u64,
    },
    /// Replace the lease of an older engine, and wait until that one would have expired.
    Steal {
        /// Index of the present lease.
        index: u64,
        /// Time to wait before the first decision.
        wait: Duration,
    },
    /// Do nothing, since another machine leads.
    StandBy,
}

/// Returns the next action. `holder_is_gone` is `true` if the holder's presence has expired, or if it is silent and no
/// longer renews the lease.
pub fn next_action(found: Option<&StoredLease>, me: &str, holder_is_gone: bool) -> LeaseAction {
    let Some(found) = found else { return LeaseAction::Acquire };
    let index = found.index;
    if found.lease.machine_id == me || (holder_is_gone && found.lease.version <= ENGINE_VERSION) {
        LeaseAction::TakeOver { index }
    } else if found.lease.version < ENGINE_VERSION {
        LeaseAction::Steal { index, wait: found.left }
    } else {
        LeaseAction::StandBy
    }
}

/// Engine version in the registry, compared with ours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SchemaVersion {
    /// Same version.
    Current,
    /// Older or missing version, which must be raised first.
    Older,
    /// Newer version, which excludes this machine from the election.
    Newer,
}

/// Compares the engine version in the registry with ours.
pub fn compare_version(version: u64) -> SchemaVersion {
    match version.cmp(&ENGINE_VERSION) {
        std::cmp::Ordering::Less => SchemaVersion::Older,
        std::cmp::Ordering::Equal => SchemaVersion::Current,
        std::cmp::Ordering::Greater => SchemaVersion::Newer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(machine: &str, version: u64) -> StoredLease {
        let lease =
            LeaseObject { machine_id: machine.into(), version, feeding: None, is_large: false };
        StoredLease { lease, index: 7, left: Duration::from_secs(4) }
    }

    #[test]
    fn action_follows_holder_and_version() {
        assert_eq!(next_action(None, "m1", false), LeaseAction::Acquire);
        assert_eq!(
            next_action(Some(&found("m1", 1)), "m1", false),
            LeaseAction::TakeOver { index: 7 }
        );
        assert_eq!(next_action(Some(&found("m2", 1)), "m1", false), LeaseAction::StandBy);
        assert_eq!(
            next_action(Some(&found("m2", 1)), "m1", true),
            LeaseAction::TakeOver { index: 7 }
        );
        assert_eq!(next_action(Some(&found("m2", 2)), "m1", true), LeaseAction::StandBy);
        let wait = Duration::from_secs(4);
        assert_eq!(
            next_action(Some(&found("m2", 0)), "m1", false),
            LeaseAction::Steal { index: 7, wait }
        );
    }

    #[test]
    fn newer_engine_excludes_this_machine() {
        assert_eq!(
            [compare_version(0), compare_version(1), compare_version(2)],
            [SchemaVersion::Older, SchemaVersion::Current, SchemaVersion::Newer]
        );
    }

    #[test]
    fn lease_lasts_whole_seconds() {
        assert_eq!(ttl(Duration::from_secs(2)), Duration::from_secs(10));
        assert_eq!(ttl(Duration::from_millis(250)), Duration::from_secs(2));
        assert_eq!(whole_seconds(Duration::ZERO), Duration::from_secs(1));
    }
}
