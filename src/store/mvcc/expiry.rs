//! Deadlines of leases. Only the leader has them; it revokes expired leases through the log.
//!
//! A new leader does not know the renewals that its predecessor granted. So it gives every lease
//! its full time to live again, or the remaining time that was recorded, plus the duration of an
//! election.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::mvcc::lease::Lease;
use base::clock::Timestamp;

/// Time after which a revocation is proposed again.
const REVOKE_RETRY: Duration = Duration::from_secs(3);

/// Deadlines of all leases.
#[derive(Debug, Default)]
pub struct LeaseExpiry {
    deadlines: BTreeMap<i64, Deadline>,
    /// Leases by the time of their next check.
    queue: BTreeSet<(Timestamp, i64)>,
    /// Leases whose remaining time is in the log, or may be on its way there.
    checkpointed: BTreeSet<i64>,
}

#[derive(Debug, Clone, Copy)]
struct Deadline {
    ttl: i64,
    ends: Timestamp,
    queued: Timestamp,
}

impl LeaseExpiry {
    /// Starts as the new leader. `grace` is the duration of an election.
    pub fn promote(
        leases: impl IntoIterator<Item = Lease>,
        grace: Duration,
        now: Timestamp,
    ) -> Self {
        let mut expiry = Self::default();
        for lease in leases {
            let secs = if lease.remaining > 0 { lease.remaining } else { lease.ttl };
            let ends = now.plus(grace).plus(seconds(secs));
            expiry.set(lease.id, lease.ttl, ends);
            expiry.checkpointed.extend((lease.remaining > 0).then_some(lease.id));
        }
        expiry
    }

    /// Adds a granted lease.
    pub fn granted(&mut self, id: i64, ttl: i64, now: Timestamp) {
        self.set(id, ttl, now.plus(seconds(ttl)));
    }

    /// Removes a revoked lease.
    pub fn revoked(&mut self, id: i64) {
        self.checkpointed.remove(&id);
        self.unqueue(id);
    }

    /// Begins a checkpoint of the leases that last longer than `interval`. Returns their ids and remaining
    /// seconds, rounded up.
    pub fn checkpoint(&mut self, interval: Duration, now: Timestamp) -> Vec<(i64, i64)> {
        let long = self.deadlines.iter().filter(|(_, lease)| seconds(lease.ttl) > interval);
        let left = long.map(|(id, lease)| (*id, lease.ttl.min(whole_seconds(lease.ends, now) + 1)));
        let left: Vec<_> = left.collect();
        self.checkpointed.extend(left.iter().map(|(id, _)| id));
        left
    }

    /// Returns `true` if a renewal must delete the checkpoint of the lease.
    pub fn has_checkpoint(&self, id: i64) -> bool {
        self.checkpointed.contains(&id)
    }

    /// Records that the checkpoint of a lease is deleted.
    pub fn checkpoint_deleted(&mut self, id: i64) {
        self.checkpointed.remove(&id);
    }

    fn unqueue(&mut self, id: i64) {
        if let Some(deadline) = self.deadlines.remove(&id) {
            self.queue.remove(&(deadline.queued, id));
        }
    }

    /// Renews a lease for its full time to live and returns that, in seconds; `None` if the lease
    /// does not exist or has expired.
    pub fn renew(&mut self, id: i64, now: Timestamp) -> Option<i64> {
        let Deadline { ttl, ends, .. } = *self.deadlines.get(&id)?;
        if ends <= now {
            return None;
        }
        self.set(id, ttl, now.plus(seconds(ttl)));
        Some(ttl)
    }

    /// Returns the whole seconds until a lease expires; `None` if it does not exist or has expired.
    pub fn remaining(&self, id: i64, now: Timestamp) -> Option<i64> {
        let ends = self.deadlines.get(&id)?.ends;
        (ends > now).then(|| whole_seconds(ends, now))
    }

    /// Returns the time at which [`LeaseExpiry::due`] has the next lease.
    pub fn next_due(&self) -> Option<Timestamp> {
        self.queue.first().map(|(at, _)| *at)
    }

    /// Returns up to `count_max` expired leases, the earliest first. They are returned again after
    /// `REVOKE_RETRY` unless they were revoked.
    pub fn due(&mut self, now: Timestamp, count_max: usize) -> Vec<i64> {
        let due = self.queue.iter().take_while(|(at, _)| *at <= now).take(count_max);
        let ids: Vec<i64> = due.map(|(_, id)| *id).collect();
        for id in &ids {
            self.queue_at(*id, now.plus(REVOKE_RETRY));
        }
        ids
    }

    fn set(&mut self, id: i64, ttl: i64, ends: Timestamp) {
        self.unqueue(id);
        self.deadlines.insert(id, Deadline { ttl, ends, queued: ends });
        self.queue.insert((ends, id));
    }

    fn queue_at(&mut self, id: i64, at: Timestamp) {
        if let Some(deadline) = self.deadlines.get_mut(&id) {
            self.queue.remove(&(deadline.queued, id));
            deadline.queued = at;
            self.queue.insert((at, id));
        }
    }
}

fn seconds(secs: i64) -> Duration {
    Duration::from_secs(u64::try_from(secs).unwrap_or(0))
}

fn whole_seconds(ends: Timestamp, now: Timestamp) -> i64 {
    i64::try_from(ends.since(now).as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(secs: u64) -> Timestamp {
        Timestamp::from_secs(1000 + secs)
    }

    #[test]
    fn a_renewed_lease_lives_its_whole_time_again() {
        let mut expiry = LeaseExpiry::default();
        expiry.granted(7, 10, at(0));
        assert_eq!(expiry.remaining(7, at(4)), Some(6));
        assert_eq!(expiry.renew(7, at(9)), Some(10));
        assert_eq!(expiry.next_due(), Some(at(19)));
        assert_eq!(expiry.due(at(18), 10), [0; 0]);
        assert_eq!(expiry.renew(7, at(19)), None, "it has ended");
        assert_eq!(expiry.remaining(7, at(19)), None);
        assert_eq!(expiry.renew(8, at(0)), None, "there is none");
    }

    #[test]
    fn expired_lease_stays_due_until_it_is_revoked() {
        let mut expiry = LeaseExpiry::default();
        for id in 1..=3 {
            expiry.granted(id, id, at(0));
        }
        assert_eq!(expiry.due(at(2), 1), [1]);
        assert_eq!(expiry.due(at(2), 10), [2]);
        assert_eq!(expiry.due(at(3), 10), [3]);
        expiry.revoked(2);
        assert_eq!(expiry.due(at(4), 10), [0; 0]);
        assert_eq!(expiry.due(at(6), 10), [1, 3]);
    }

    #[test]
    fn a_new_leader_gives_each_lease_its_time_and_a_grace() {
        let fresh = Lease { id: 1, ttl: 10, remaining: 0 };
        let old = Lease { id: -2, ttl: 1000, remaining: 50 };
        let mut expiry = LeaseExpiry::promote([fresh, old], Duration::from_secs(2), at(0));
        assert_eq!(expiry.remaining(1, at(0)), Some(12));
        assert_eq!(expiry.remaining(-2, at(0)), Some(52));
        assert_eq!(expiry.renew(-2, at(5)), Some(1000));
    }
}
