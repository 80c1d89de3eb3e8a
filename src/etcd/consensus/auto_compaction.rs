//! Automatic compaction of the v3 keys, by etcd's rules. The leader compacts. The other members
//! record the same revisions, so that they can take over.
//!
//! ```text
//!  Schedule::record_revision ─▶ wait ─▶ Schedule::due ─▶ compacted through the log
//! ```
//! The schedule is pure and uses a monotonic clock.

use std::collections::VecDeque;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::consensus::proposer::Proposer;
use crate::consensus::state_machine::StateMachine;
use crate::consensus::types::Raft;
use crate::consensus::versions::by_cluster;
use base::clock::{Clock as _, Timestamp, TokioClock};
use store::Outcome;
use store::keys_v3::{Change, RequestError};
use store::mvcc::MvccError;

/// Maximum interval between compactions by time.
const HOUR: Duration = Duration::from_hours(1);
/// Number of revisions that are recorded in one interval.
const SAMPLES: u32 = 10;
/// Interval between compactions by number of revisions.
const REVISION_INTERVAL: Duration = Duration::from_mins(5);
/// Timeout for the commit of a compaction.
const COMPACT_TIMEOUT: Duration = Duration::from_secs(5);

/// History that automatic compaction keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Revisions younger than this. Not zero.
    Periodic(Duration),
    /// This number of revisions. Not zero.
    Revisions(i64),
}

/// Schedule of compactions.
#[derive(Debug)]
struct Schedule {
    keep: AutoCompaction,
    /// Recorded revisions of one period, oldest first.
    revisions: VecDeque<i64>,
    /// Last compacted revision.
    compacted: i64,
    /// Time of the last compaction, or of the start.
    since: Timestamp,
    /// Time from `since` to the next compaction.
    interval: Duration,
}

impl Schedule {
    fn new(keep: AutoCompaction, now: Timestamp) -> Self {
        // The first compaction waits until there is history of that age.
        let interval = match keep {
            AutoCompaction::Periodic(period) => period,
            AutoCompaction::Revisions(_) => Duration::ZERO,
        };
        Self { keep, revisions: VecDeque::new(), compacted: 0, since: now, interval }
    }

    /// Records the revision. Returns the time until the next call of [`Self::due`].
    fn record_revision(&mut self, revision: i64) -> Duration {
        let (wait, samples) = match self.keep {
            AutoCompaction::Periodic(period) => {
                // The clock has no smaller unit.
                let step = (period.min(HOUR) / SAMPLES).max(Duration::from_nanos(1));
                (step, usize::try_from(period.as_nanos() / step.as_nanos()).unwrap_or(usize::MAX))
            }
            AutoCompaction::Revisions(_) => (REVISION_INTERVAL, 0),
        };
        self.revisions.push_back(revision);
        if self.revisions.len() > samples.saturating_add(1) {
            self.revisions.pop_front();
        }
        wait
    }

    /// Returns the revision to compact now, if any.
    fn due(&self, now: Timestamp, revision: i64) -> Option<i64> {
        let before = match self.keep {
            AutoCompaction::Periodic(_) => *self.revisions.front()?,
            AutoCompaction::Revisions(count) => revision - count,
        };
        let wanted = before > 0 && before != self.compacted;
        (wanted && now.since(self.since) >= self.interval).then_some(before)
    }

    fn record_compaction(&mut self, now: Timestamp, revision: i64) {
        self.compacted = revision;
        self.since = now;
        if let AutoCompaction::Periodic(period) = self.keep {
            self.interval = period.min(HOUR);
        }
    }
}

/// Services that automatic compaction uses.
#[derive(Debug)]
pub struct CompactionContext {
    /// openraft, which knows the leader.
    pub raft: Raft,
    pub state_machine: StateMachine,
    pub proposer: Proposer,
}

impl CompactionContext {
    /// Compacts on schedule while this member leads, until `stop`.
    pub async fn run(self, keep: AutoCompaction, stop: CancellationToken) {
        let clock = TokioClock::starting_at(Timestamp::EPOCH);
        let mut schedule = Schedule::new(keep, clock.now());
        loop {
            let wait = schedule.record_revision(self.revision());
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = tokio::time::sleep(wait) => {}
            }
            if !self.raft.is_leader() {
                continue;
            }
            if let Some(revision) = schedule.due(clock.now(), self.revision())
                && self.compact(revision).await
            {
                schedule.record_compaction(clock.now(), revision);
            }
        }
    }

    fn revision(&self) -> i64 {
        self.state_machine.progress().borrow().revision
    }

    /// Compacts at a revision. Returns `true` if the revision is compacted. After a failure the
    /// schedule tries again at its next step.
    async fn compact(&self, revision: i64) -> bool {
        let command = by_cluster(&self.state_machine.state().machine, Change::Compact { revision });
        // Marked as forwarded, so that it is not sent to another leader.
        let proposed = self.proposer.propose(vec![command], true, COMPACT_TIMEOUT).await;
        match proposed.map(|applied| applied.outcomes).as_deref() {
            Ok([Outcome::V3(Ok(_))]) => {
                tracing::info!(revision, "history compacted");
                true
            }
            // A client has already compacted this revision.
            Ok([Outcome::V3(Err(RequestError::Engine(MvccError::Compacted { .. })))]) => true,
            other => {
                tracing::warn!(revision, ?other, "automatic compaction failed");
                false
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_mins(1);

    /// Runs a schedule with the revision `revision_at` each minute. Returns the minute and the
    /// revision of each compaction.
    fn run(
        keep: AutoCompaction,
        minutes: u64,
        revision_at: impl Fn(u64) -> i64,
    ) -> Vec<(u64, i64)> {
        let mut now = Timestamp::EPOCH;
        let minute = |now: Timestamp| now.since(Timestamp::EPOCH).as_secs() / 60;
        let mut schedule = Schedule::new(keep, now);
        let mut compacted = Vec::new();
        while minute(now) < minutes {
            now = now.plus(schedule.record_revision(revision_at(minute(now))));
            if let Some(revision) = schedule.due(now, revision_at(minute(now))) {
                schedule.record_compaction(now, revision);
                compacted.push((minute(now), revision));
            }
        }
        compacted
    }

    fn each_minute(minute: u64) -> i64 {
        i64::try_from(minute).unwrap() + 1
    }

    #[test]
    fn hourly_compaction_keeps_an_hour() {
        let compacted = run(AutoCompaction::Periodic(HOUR), 200, each_minute);
        assert_eq!(compacted, [(60, 1), (120, 55), (180, 115)]);
    }

    #[test]
    fn daily_period_is_compacted_each_hour() {
        let compacted = run(AutoCompaction::Periodic(24 * HOUR), 27 * 60, each_minute);
        assert_eq!(compacted, [(1440, 1), (1500, 55), (1560, 115), (1620, 175)]);
    }

    #[test]
    fn short_period_is_its_own_interval() {
        let compacted = run(AutoCompaction::Periodic(10 * MINUTE), 40, each_minute);
        assert_eq!(compacted, [(10, 1), (20, 10), (30, 20), (40, 30)]);
    }

    #[test]
    fn unchanged_revision_is_not_compacted_again() {
        let rests = |minute: u64| each_minute(minute.min(20));
        let compacted = run(AutoCompaction::Periodic(10 * MINUTE), 80, rests);
        assert_eq!(compacted, [(10, 1), (20, 10), (30, 20), (40, 21)]);
    }

    #[test]
    fn last_revisions_are_kept() {
        let compacted = run(AutoCompaction::Revisions(8), 22, each_minute);
        assert_eq!(compacted, [(10, 3), (15, 8), (20, 13), (25, 18)]);
        assert_eq!(run(AutoCompaction::Revisions(100), 60, each_minute), []);
    }
}
