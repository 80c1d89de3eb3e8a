//! Settings of a member, and the seams that it uses.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use crate::consensus::auto_compaction::AutoCompaction;
use crate::consensus::identity::Cluster;
use crate::consensus::log_writer::WriterKind;
use crate::consensus::membership_rules::ChangeRules;
use crate::consensus::mistakes::{Mistake, Mistakes};
use crate::consensus::versions::{self, Versions};
use crate::limits::{QUOTA_BYTES, REPLACE_MEMBER_AFTER};
use base::clock::Clock;
use base::disk::Disk;
use base::net::Net;
use base::random::Random;
use store::wal::Sizes;

/// Bytes of log after which a checkpoint is made.
///
/// It limits the log that a restart reads, and the memory of versions that no checkpoint has yet.
/// The writer can be far ahead of a checkpoint, and the allocator keeps most of its peak. After a
/// million puts the member used 201 to 308 MiB with this value, other changes included; with 32 MiB
/// it was 309 to 491.
const CHECKPOINT_LOG_BYTES: u64 = 16 << 20;
/// Number of log entries kept after a checkpoint. A follower that was away shortly reads them and
/// needs no checkpoint.
const ENTRIES_KEPT: u64 = 5_000;
/// Maximum number of entries in one message to a follower.
const MESSAGE_ENTRIES_MAX: u64 = 300;
/// Lower limit of openraft's own election timeout, in percent of [`Options::election_ms`].
///
/// openraft waits for the leader's lease, which lasts for the upper limit, and then for a random
/// time between both limits. Together that is 75 to 90 percent.
const ELECTION_MIN_PERCENT: u64 = 30;
/// Upper limit of openraft's own election timeout, in percent.
const ELECTION_MAX_PERCENT: u64 = 45;

/// Settings of a member.
#[derive(Debug, Clone)]
pub struct Options {
    /// Id of this member.
    pub id: u64,
    /// Initial members of the cluster. Later changes are in the log.
    pub cluster: Cluster,
    /// `true` if the member joins a running cluster, `false` if it bootstraps a new one.
    pub joins: bool,
    /// `true` if no member has ever run with this id, so that it has no vote and no entries to lose.
    pub has_new_id: bool,
    /// Directory for the log and the checkpoints.
    pub folder: PathBuf,
    /// Interval between heartbeats of the leader, in milliseconds.
    pub heartbeat_ms: u64,
    /// Time without messages from a leader after which a follower becomes a candidate, in
    /// milliseconds.
    pub election_ms: u64,
    /// Thread or task for the log writer.
    pub writer: WriterKind,
    /// Sizes of log segments.
    pub sizes: Sizes,
    /// Bytes of log after which a checkpoint is made.
    pub checkpoint_log_bytes: u64,
    /// Number of log entries kept after a checkpoint.
    pub entries_kept: u64,
    /// Quota of the v3 keys in bytes; `None` for no limit.
    pub quota_bytes: Option<u64>,
    /// Automatic compaction of the v3 keys; `None` if only clients compact.
    pub auto_compaction: Option<AutoCompaction>,
    /// Settings for membership changes.
    pub change_rules: ChangeRules,
    /// Time without an answer after which a spare takes the place of a voter.
    pub replace_after: Duration,
    /// `true` if the leader records the remaining time of long leases.
    pub lease_checkpoints: bool,
    /// Supported versions of messages and log entries.
    pub versions: Versions,
    /// File that exists while the machine may still return to an older system.
    pub trial_mark: Option<PathBuf>,
    /// Planted mistake, if any.
    pub mistakes: Mistakes,
}

impl Options {
    /// Creates the default settings.
    pub fn new(id: u64, cluster: Cluster, folder: PathBuf) -> Self {
        Self {
            id,
            cluster,
            folder,
            heartbeat_ms: 100,
            election_ms: 1_000,
            writer: WriterKind::Thread,
            sizes: Sizes::default(),
            checkpoint_log_bytes: CHECKPOINT_LOG_BYTES,
            entries_kept: ENTRIES_KEPT,
            quota_bytes: Some(QUOTA_BYTES),
            auto_compaction: None,
            joins: false,
            has_new_id: false,
            change_rules: ChangeRules::default(),
            replace_after: REPLACE_MEMBER_AFTER,
            lease_checkpoints: false,
            versions: Versions::OWN,
            trial_mark: None,
            mistakes: Mistakes::default(),
        }
    }

    /// Returns the newest version of the cluster that these settings need.
    pub(super) fn wanted_version(&self) -> u32 {
        if self.lease_checkpoints { versions::LEASE_CHECKPOINTS } else { versions::USERS }
    }

    /// Returns the settings of openraft; see `docs/adr/0003-openraft.md`.
    pub(super) fn raft_config(&self) -> Config {
        let share = |percent: u64, heartbeats: u64| {
            (self.election_ms * percent / 100).max(self.heartbeat_ms * heartbeats)
        };
        Config {
            cluster_name: format!("{:x}", self.cluster.id),
            heartbeat_interval: self.heartbeat_ms,
            election_timeout_min: share(ELECTION_MIN_PERCENT, 2),
            election_timeout_max: share(ELECTION_MAX_PERCENT, 3),
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: self.entries_kept,
            max_payload_entries: MESSAGE_ENTRIES_MAX,
            backoff: Some("50ms 100ms ..500ms".to_owned()),
            enable_pre_vote: Some(true),
            // Enabled after recovery: until then the member may lack committed entries.
            enable_elect: false,
            // A follower whose data directory was restored from an older copy gets its lost entries
            // again; see `recovery`.
            allow_log_reversion: Some(true),
            // By default a former leader is a candidate at once, which is before its recovery.
            enable_leader_restore: Some(self.mistakes.makes(Mistake::RestoreLeader)),
            ..Config::default()
        }
    }
}

/// Seams that a member uses.
#[derive(Debug, Clone)]
pub struct Seams {
    pub net: Arc<dyn Net>,
    /// Disk of the log and the checkpoints.
    pub disk: Arc<dyn Disk>,
    /// Wall clock.
    pub clock: Arc<dyn Clock>,
    /// Random numbers for election timeouts.
    pub random: Arc<Random>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_leader_needs_an_election() {
        let cluster = Cluster::parse("a=http://127.0.0.1:1", "t").unwrap();
        let options = Options::new(1, cluster, PathBuf::from("/x"));
        let config = options.raft_config().validate().unwrap();
        assert_eq!(config.enable_leader_restore, Some(false));
        assert_eq!(config.enable_pre_vote, Some(true));
    }
}
