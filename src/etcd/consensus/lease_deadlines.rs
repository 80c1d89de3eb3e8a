//! Deadlines of all leases on the leader. They use tokio's monotonic clock.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::consensus::messages::LeaseRequest;
use crate::limits::LEASES_REVOKED_MAX;
use base::clock::{Clock as _, Timestamp, TokioClock};
use store::keys_v3::Change;
use store::mvcc::{Lease, LeaseExpiry};
use store::{Batch, Outcome};

/// This member does not lead, or has not set the deadlines yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NotLeader;

/// Deadlines of all leases, set while this member leads.
#[derive(Debug)]
pub struct LeaseDeadlines {
    clock: TokioClock,
    expiry: Mutex<Option<LeaseExpiry>>,
    /// Signals that the next deadline may have changed.
    changed: Notify,
}

impl Default for LeaseDeadlines {
    fn default() -> Self {
        Self {
            clock: TokioClock::starting_at(Timestamp::EPOCH),
            expiry: Mutex::default(),
            changed: Notify::default(),
        }
    }
}

impl LeaseDeadlines {
    /// Records the leases that a batch has granted and revoked.
    pub fn applied(&self, batch: &Batch, outcomes: &[Outcome]) {
        let mut expiry = self.expiry.lock();
        let Some(expiry) = expiry.as_mut() else { return };
        let now = self.clock.now();
        for (command, outcome) in batch.commands.iter().zip(outcomes) {
            let (Some(change), Outcome::V3(Ok(_))) = (command.change_v3(), outcome) else {
                continue;
            };
            match change {
                Change::LeaseGrant { id, ttl } => expiry.granted(*id, *ttl, now),
                Change::LeaseRevoke { id } => expiry.revoked(*id),
                Change::Op(_)
                | Change::Compact { .. }
                | Change::LeaseCheckpoint(_)
                | Change::RaiseAlarm(_)
                | Change::ClearAlarm(_) => continue,
            }
            self.changed.notify_one();
        }
    }

    /// Sets the deadlines of all existing `leases`.
    pub(super) fn begin(&self, leases: impl Iterator<Item = Lease>, grace: Duration) {
        *self.expiry.lock() = Some(LeaseExpiry::promote(leases, grace, self.clock.now()));
    }

    /// Removes all deadlines.
    pub(super) fn end(&self) {
        *self.expiry.lock() = None;
    }

    /// Answers a request if this member has the deadlines.
    pub(super) fn answer(&self, request: LeaseRequest) -> Result<Option<i64>, NotLeader> {
        self.with(|expiry, now| match request {
            LeaseRequest::Renew(id) => expiry.renew(id, now),
            LeaseRequest::TimeToLive(id) => expiry.remaining(id, now),
        })
    }

    /// Calls `work` with the deadlines and their time, if this member has them.
    pub(super) fn with<T>(
        &self,
        work: impl FnOnce(&mut LeaseExpiry, Timestamp) -> T,
    ) -> Result<T, NotLeader> {
        Ok(work(self.expiry.lock().as_mut().ok_or(NotLeader)?, self.clock.now()))
    }

    pub(super) fn due(&self) -> Vec<i64> {
        self.with(|expiry, now| expiry.due(now, LEASES_REVOKED_MAX)).unwrap_or_default()
    }

    /// Waits until a lease expires.
    pub(super) async fn wait(&self) {
        loop {
            let due = self.expiry.lock().as_ref().and_then(LeaseExpiry::next_due);
            let slept = async {
                match due {
                    Some(due) => tokio::time::sleep(due.since(self.clock.now())).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                () = slept => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use store::Command;
    use store::keys_v3::ChangeResponse;
    use tokio::time::Instant;

    fn applied(leases: &LeaseDeadlines, change: Change) {
        let batch = Batch { commands: [Command::V3(change)].into(), ..Batch::default() };
        leases.applied(&batch, &[Outcome::V3(Ok(ChangeResponse::Done { revision: 1 }))]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_leader_answers_lease_requests() {
        let leases = LeaseDeadlines::default();
        applied(&leases, Change::LeaseGrant { id: 7, ttl: 10 });
        assert_eq!(leases.answer(LeaseRequest::TimeToLive(7)), Err(NotLeader));
        leases.begin(std::iter::empty(), Duration::ZERO);
        assert_eq!(leases.answer(LeaseRequest::TimeToLive(7)), Ok(None));
        leases.end();
        assert_eq!(leases.answer(LeaseRequest::Renew(7)), Err(NotLeader));
    }

    #[tokio::test(start_paused = true)]
    async fn lease_granted_during_a_wait_expires_on_time() {
        let leases = LeaseDeadlines::default();
        let old = Lease { id: 1, ttl: 100, remaining: 0 };
        leases.begin(std::iter::once(old), Duration::from_secs(1));
        let start = Instant::now();
        let grant = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            applied(&leases, Change::LeaseGrant { id: 7, ttl: 10 });
        };
        tokio::join!(leases.wait(), grant);
        assert_eq!(start.elapsed().as_secs(), 15);
        assert_eq!(leases.due(), [7]);
        applied(&leases, Change::LeaseRevoke { id: 7 });
        assert_eq!(leases.answer(LeaseRequest::TimeToLive(7)), Ok(None));
        assert_eq!(leases.answer(LeaseRequest::TimeToLive(1)), Ok(Some(86)));
    }
}
