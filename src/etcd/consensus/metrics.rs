//! Metrics of a member since its start, for `/v2/stats` and `/metrics`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::consensus::grpc_metrics::GrpcMetrics;
use base::clock::Timestamp;
use base::metrics::{Counter, Gauge, Histogram, Traffic};
use rpc::wire::v3::etcdserverpb::ResponseOp;
use rpc::wire::v3::etcdserverpb::response_op::Response;
use store::Outcome;
use store::keys_v3::ChangeResponse;
use store::stats::V2Stats;

/// Number of messages over which a rate is computed, as in etcd.
const RATE_MESSAGES: usize = 200;
/// Maximum age of the newest of these messages, as in etcd.
const RATE_AGE_MAX: Duration = Duration::from_secs(1);
/// First bucket for syncs and checkpoints, as in etcd.
const DISK_BUCKET: Duration = Duration::from_millis(1);
/// First bucket for round trips, as in etcd.
const ROUND_TRIP_BUCKET: Duration = Duration::from_micros(100);

#[derive(Debug)]
pub struct MemberMetrics {
    /// Time of the start.
    pub started: Timestamp,
    /// Requests for v2 keys.
    pub keys_v2: V2Stats,
    /// gRPC calls.
    pub grpc: GrpcMetrics,
    /// Applied changes of the v3 keys.
    pub changes_v3: Changes,
    /// Open watch streams.
    pub watch_streams: Gauge,
    /// Watches on these streams.
    pub watchers: Gauge,
    /// Proposals in progress.
    pub proposals_pending: Gauge,
    /// Proposals that failed or have an unknown outcome.
    pub proposals_failed: Counter,
    /// Linearizable reads without a confirmation before their deadline.
    pub reads_failed: Counter,
    /// Durations of syncs of the log.
    pub wal_sync: Histogram,
    /// Bytes written to the log.
    pub wal_bytes: Counter,
    /// Durations of saving a checkpoint.
    pub checkpoints: Histogram,
    leadership: Mutex<Leadership>,
    sent: Mutex<AppendTraffic>,
    received: Mutex<AppendTraffic>,
    followers: Mutex<BTreeMap<u64, Arc<Follower>>>,
    peer_traffic: Mutex<BTreeMap<u64, Arc<Traffic>>>,
}

/// Operations in applied changes of the v3 keys.
#[derive(Debug, Default)]
pub struct Changes {
    pub puts: Counter,
    /// Deletions of a key or a range.
    pub deletes: Counter,
    pub txns: Counter,
}

impl Changes {
    /// Counts the operations of a batch.
    pub fn applied(&self, outcomes: &[Outcome]) {
        for outcome in outcomes {
            if let Outcome::V3(Ok(ChangeResponse::Op(done))) = outcome {
                self.count(done);
            }
        }
    }

    fn count(&self, done: &ResponseOp) {
        match &done.response {
            Some(Response::ResponsePut(_)) => self.puts.add(1),
            Some(Response::ResponseDeleteRange(_)) => self.deletes.add(1),
            Some(Response::ResponseTxn(txn)) => {
                self.txns.add(1);
                txn.responses.iter().for_each(|done| self.count(done));
            }
            Some(Response::ResponseRange(_)) | None => {}
        }
    }
}

/// Leader that this member knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    pub leader: Option<u64>,
    /// Time at which this member learned of the leader.
    pub since: Timestamp,
    /// Number of changes of the leader.
    pub changes: u64,
}

/// Appends in one direction.
#[derive(Debug, Default)]
struct AppendTraffic {
    count: u64,
    last: VecDeque<(Instant, usize)>,
}

/// Rate of appends in one direction.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Rate {
    /// Total number of appends.
    pub count: u64,
    /// Recent appends per second.
    pub appends: f64,
    /// Recent bytes per second.
    pub bytes: f64,
}

impl AppendTraffic {
    fn add(&mut self, now: Instant, bytes: usize) {
        self.count += 1;
        if self.last.len() == RATE_MESSAGES {
            self.last.pop_front();
        }
        self.last.push_back((now, bytes));
    }

    fn rate(&self, now: Instant) -> Rate {
        let none = Rate { count: self.count, ..Rate::default() };
        let (Some((first, _)), Some((last, _))) = (self.last.front(), self.last.back()) else {
            return none;
        };
        let span = last.duration_since(*first);
        if now.duration_since(*last) > RATE_AGE_MAX || span.is_zero() {
            return none;
        }
        let bytes: usize = self.last.iter().map(|(_, bytes)| bytes).sum();
        let in_a_second = |number: usize| to_f64(number as u64) / span.as_secs_f64();
        Rate { appends: in_a_second(self.last.len()), bytes: in_a_second(bytes), ..none }
    }
}

/// Appends to one follower.
#[derive(Debug)]
pub struct Follower {
    /// Appends without an answer.
    pub fail: Counter,
    pub round_trips: Histogram,
    latency: Mutex<Latency>,
}

/// Round-trip times of a follower, in milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Latency {
    /// Number of answers.
    pub count: u64,
    /// Last value.
    pub current: f64,
    pub average: f64,
    pub minimum: f64,
    pub maximum: f64,
    squares: f64,
}

impl Latency {
    fn add(&mut self, took: Duration) {
        let millis = took.as_secs_f64() * 1_000.0;
        let before = to_f64(self.count);
        self.count += 1;
        let mean = |average: f64, next: f64| (average * before + next) / (before + 1.0);
        self.current = millis;
        self.average = mean(self.average, millis);
        self.squares = mean(self.squares, millis * millis);
        self.minimum = if self.count == 1 { millis } else { self.minimum.min(millis) };
        self.maximum = self.maximum.max(millis);
    }

    /// Returns the standard deviation.
    pub fn deviation(&self) -> f64 {
        self.average.mul_add(-self.average, self.squares).max(0.0).sqrt()
    }
}

#[expect(clippy::cast_precision_loss, reason = "2^53 of anything is not counted here")]
fn to_f64(number: u64) -> f64 {
    number as f64
}

impl Follower {
    /// Returns the round-trip times.
    pub fn latency(&self) -> Latency {
        *self.latency.lock()
    }
}

impl MemberMetrics {
    pub fn new(started: Timestamp) -> Self {
        Self {
            started,
            keys_v2: V2Stats::default(),
            grpc: GrpcMetrics::default(),
            changes_v3: Changes::default(),
            watch_streams: Gauge::default(),
            watchers: Gauge::default(),
            proposals_pending: Gauge::default(),
            proposals_failed: Counter::default(),
            reads_failed: Counter::default(),
            wal_sync: Histogram::new(DISK_BUCKET),
            wal_bytes: Counter::default(),
            checkpoints: Histogram::new(DISK_BUCKET),
            leadership: Mutex::default(),
            sent: Mutex::default(),
            received: Mutex::default(),
            followers: Mutex::default(),
            peer_traffic: Mutex::default(),
        }
    }

    /// Returns the traffic counters for connections with another member.
    pub fn peer_traffic(&self, member: u64) -> Arc<Traffic> {
        self.peer_traffic.lock().entry(member).or_default().clone()
    }

    /// Returns the known leader.
    pub fn leadership(&self) -> Leadership {
        *self.leadership.lock()
    }

    /// Records the leader at the time `now`.
    pub fn record_leader(&self, leader: Option<u64>, now: Timestamp) {
        let mut leadership = self.leadership.lock();
        if leader == leadership.leader {
            return;
        }
        let changes = leadership.changes + u64::from(leader.is_some());
        *leadership = Leadership { leader, since: now, changes };
    }

    /// Counts a sent append.
    pub fn sent(&self, bytes: usize) {
        self.sent.lock().add(Instant::now(), bytes);
    }

    /// Counts a received append.
    pub fn received(&self, bytes: usize) {
        self.received.lock().add(Instant::now(), bytes);
    }

    /// Returns the rates of sent and received appends.
    pub fn traffic(&self) -> (Rate, Rate) {
        let now = Instant::now();
        (self.sent.lock().rate(now), self.received.lock().rate(now))
    }

    /// Counts an append to a follower with its round-trip time, or `None` if there was no answer.
    pub fn appended(&self, follower: u64, took: Option<Duration>) {
        let follower = self.followers.lock().entry(follower).or_default().clone();
        match took {
            Some(took) => {
                follower.round_trips.observe(took);
                follower.latency.lock().add(took);
            }
            None => follower.fail.add(1),
        }
    }

    /// Returns all followers to which this member has sent appends.
    pub fn followers(&self) -> BTreeMap<u64, Arc<Follower>> {
        self.followers.lock().clone()
    }
}

impl Default for Follower {
    fn default() -> Self {
        Self {
            fail: Counter::default(),
            round_trips: Histogram::new(ROUND_TRIP_BUCKET),
            latency: Mutex::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use store::keys_v3::RequestError;

    #[test]
    fn repeated_reports_of_a_leader_count_once() {
        let metrics = MemberMetrics::new(Timestamp::EPOCH);
        let at = Timestamp::from_secs;
        for (leader, secs) in [(None, 1), (Some(7), 2), (Some(7), 3), (None, 4), (Some(7), 5)] {
            metrics.record_leader(leader, at(secs));
        }
        let expected = Leadership { leader: Some(7), since: at(5), changes: 2 };
        assert_eq!(metrics.leadership(), expected);
    }

    #[tokio::test(start_paused = true)]
    async fn rate_covers_recent_messages_only() {
        let metrics = MemberMetrics::new(Timestamp::EPOCH);
        for _ in 0..=RATE_MESSAGES {
            metrics.sent(50);
            tokio::time::advance(Duration::from_millis(10)).await;
        }
        let (sent, received) = metrics.traffic();
        assert_eq!((sent.count, received), (201, Rate::default()));
        // 200 messages in 199 steps of 10 ms.
        assert!((sent.appends - 100.5).abs() < 0.1, "{sent:?}");
        assert!((sent.bytes - 5_025.0).abs() < 5.0, "{sent:?}");
        tokio::time::advance(RATE_AGE_MAX).await;
        assert_eq!(metrics.traffic().0, Rate { count: 201, ..Rate::default() });
    }

    #[test]
    fn operations_in_transactions_are_counted() {
        use rpc::wire::v3::etcdserverpb as pb;

        let done = |response| ResponseOp { response: Some(response) };
        let put = || done(Response::ResponsePut(pb::PutResponse::default()));
        let delete = done(Response::ResponseDeleteRange(pb::DeleteRangeResponse::default()));
        let responses = vec![put(), delete, put()];
        let txn = Response::ResponseTxn(pb::TxnResponse { responses, ..Default::default() });
        let changes = Changes::default();
        let outcomes = [put(), done(txn)].map(|done| Outcome::V3(Ok(ChangeResponse::Op(done))));
        changes.applied(&outcomes);
        changes.applied(&[Outcome::V3(Err(RequestError::NoSpace)), Outcome::Done]);
        let counted = (changes.puts.get(), changes.deletes.get(), changes.txns.get());
        assert_eq!(counted, (3, 1, 1));
    }

    #[test]
    fn follower_latency_has_mean_and_deviation() {
        let metrics = MemberMetrics::new(Timestamp::EPOCH);
        for millis in [2, 4, 6] {
            metrics.appended(9, Some(Duration::from_millis(millis)));
        }
        metrics.appended(9, None);
        let follower = metrics.followers()[&9].clone();
        let latency = follower.latency();
        assert_eq!((latency.count, follower.fail.get()), (3, 1));
        let close = |value: f64, expected: f64| (value - expected).abs() < 1e-6;
        assert!(close(latency.average, 4.0) && close(latency.current, 6.0), "{latency:?}");
        assert!(close(latency.minimum, 2.0) && close(latency.maximum, 6.0), "{latency:?}");
        assert!(close(latency.deviation(), (8.0_f64 / 3.0).sqrt()), "{latency:?}");
    }
}
