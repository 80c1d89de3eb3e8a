//! Counts of responses: since the start, in the last ten minutes, and in the last ten seconds.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use rpc::wire::requests::{self, Share};

/// Time that the recent counts cover.
const WINDOW: Duration = Duration::from_secs(10);
const SLOT: Duration = Duration::from_secs(1);
/// The same for the shares of failures.
const LONG_WINDOW: Duration = Duration::from_mins(10);
const MINUTE: Duration = Duration::from_mins(1);

/// Failures last if there are this many within some time, in several of its minutes, and in one of the last two.
const LASTING_FAILURES_MIN: u32 = 5;
const LASTING_WINDOW: Duration = Duration::from_mins(5);
const LASTING_MINUTES_MIN: usize = 3;

/// Result of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Outcome {
    pub(crate) status: u16,
    /// `true` if no server has answered.
    pub(crate) is_network_error: bool,
    /// Time until the head of the response.
    pub(crate) latency: Duration,
    pub(crate) at: Instant,
}

impl Outcome {
    /// Returns `true` if a server has answered with 5xx. Any client can cause a 501 or a 505.
    pub(crate) const fn is_failure_of_server(&self) -> bool {
        !self.is_network_error && self.is_failure_of_route()
    }

    /// The same, also if none has answered. A route without a server may be stopped on purpose, and gets 503.
    pub(crate) const fn is_failure_of_route(&self) -> bool {
        self.status >= 500
            && !matches!((self.status, self.is_network_error), (501 | 505, _) | (503, true))
    }
}

/// Counts of a period. The lists are short, because few values occur.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) statuses: Vec<(u16, u64)>,
    /// By microseconds, cut to their first three bits.
    latencies: Vec<(u32, u64)>,
    pub(crate) network_errors: u64,
    pub(crate) share: Share,
}

impl Counts {
    pub(crate) fn total(&self) -> u64 {
        self.statuses.iter().map(|(_, count)| count).sum()
    }

    /// Returns the number of responses with a status in `range`.
    pub(crate) fn within(&self, range: &Range<f64>) -> u64 {
        let within = self.statuses.iter().filter(|(status, _)| range.contains(&f64::from(*status)));
        within.map(|(_, count)| count).sum()
    }

    /// Returns the latency that `percent` of the responses have at most. It is up to a fifth too low.
    pub(crate) fn latency(&self, percent: f64) -> Duration {
        let mut sorted = self.latencies.clone();
        let total = self.total();
        sorted.sort_unstable();
        let mut seen = 0;
        let found = sorted.into_iter().find(|(_, count)| {
            seen += count;
            ratio(seen, total) * 100.0 >= percent
        });
        Duration::from_micros(found.unwrap_or_default().0.into())
    }

    /// Returns the field `Stats` of the API.
    pub(crate) fn to_json(&self) -> Value {
        let mut statuses = self.statuses.clone();
        statuses.sort_unstable();
        let status = |(code, count)| json!({"Code": code, "Count": count});
        let bracket =
            |percent: f64| json!({"Quantile": percent, "Value": self.latency(percent).as_nanos()});
        json!({
            "Verdict": {"IsBad": false, "Anomalies": null},
            "Counters": {
                "Period": WINDOW.as_nanos(),
                "NetErrors": self.network_errors,
                "Total": self.total(),
                "StatusCodes": statuses.into_iter().map(status).collect::<Value>(),
            },
            "LatencyBrackets": ([50.0, 75.0, 95.0, 99.0, 99.9].map(bracket)),
        })
    }
}

/// Returns `part / whole`, or 0 if `whole` is 0.
#[expect(clippy::cast_precision_loss, reason = "counts of ten seconds are small")]
pub(crate) fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 { 0.0 } else { part as f64 / whole as f64 }
}

fn add<K: PartialEq>(counts: &mut Vec<(K, u64)>, key: K, more: u64) {
    match counts.iter_mut().find(|(known, _)| *known == key) {
        Some((_, count)) => *count += more,
        None => counts.push((key, more)),
    }
}

#[derive(Debug, Default)]
pub(crate) struct Stats {
    /// Counts since the start, without latencies.
    pub(crate) all: Counts,
    /// The same by classes, with latencies.
    pub(crate) totals: requests::Counts,
    minutes: VecDeque<(Instant, Share)>,
    slots: VecDeque<(Instant, Counts)>,
}

impl Stats {
    pub(crate) fn record(&mut self, outcome: &Outcome, is_failure: bool) {
        let share = Share { failed: is_failure.into(), total: 1 };
        self.totals.record(outcome.status, outcome.latency);
        self.add_to_minute(share, outcome.at);

        if self.slots.back().is_none_or(|(began, _)| outcome.at >= *began + SLOT) {
            // The oldest slot lends its memory to the new one.
            let expired =
                self.slots.front().is_some_and(|(began, _)| outcome.at >= *began + WINDOW);
            let oldest = expired.then(|| self.slots.pop_front()).flatten();
            let mut counts = oldest.map_or_default(|(_, counts)| counts);
            counts.statuses.clear();
            counts.latencies.clear();
            (counts.network_errors, counts.share) = Default::default();
            self.slots.push_back((outcome.at, counts));
        }
        let Some((_, slot)) = self.slots.back_mut() else { return };
        let micros = u32::try_from(outcome.latency.as_micros()).unwrap_or(u32::MAX);
        let cut = micros.checked_ilog2().unwrap_or(0).saturating_sub(2);
        add(&mut slot.latencies, micros >> cut << cut, 1);
        slot.share = [slot.share, share].into_iter().sum();
        for counts in [slot, &mut self.all] {
            add(&mut counts.statuses, outcome.status, 1);
            counts.network_errors += u64::from(outcome.is_network_error);
        }
    }

    fn add_to_minute(&mut self, share: Share, now: Instant) {
        if let Some((_, sum)) = self.minutes.back_mut().filter(|(began, _)| now < *began + MINUTE) {
            *sum = [*sum, share].into_iter().sum();
        } else {
            self.minutes.retain(|(began, _)| now < *began + LONG_WINDOW);
            self.minutes.push_back((now, share));
        }
    }

    fn minutes_within(&self, time: Duration, now: Instant) -> impl Iterator<Item = Share> {
        self.minutes.iter().filter(move |(began, _)| now < *began + time).map(|(_, share)| *share)
    }

    /// Returns the failures of the last ten minutes.
    pub(crate) fn lately(&self, now: Instant) -> Share {
        self.minutes_within(LONG_WINDOW, now).sum()
    }

    /// Returns `true` while a notable share of the requests has been failing for some minutes.
    pub(crate) fn keeps_failing(&self, now: Instant) -> bool {
        let minutes = || self.minutes_within(LASTING_WINDOW, now);
        let all: Share = minutes().sum();

        all.is_notable()
            && all.failed >= LASTING_FAILURES_MIN
            && minutes().filter(|share| share.is_notable()).count() >= LASTING_MINUTES_MIN
            && self.minutes_within(2 * MINUTE, now).any(Share::is_notable)
    }

    /// Returns the counts of the last ten seconds.
    pub(crate) fn recent(&self, now: Instant) -> Counts {
        let mut sum = Counts::default();
        for (_, slot) in self.slots.iter().filter(|(began, _)| now < *began + WINDOW) {
            for (status, count) in &slot.statuses {
                add(&mut sum.statuses, *status, *count);
            }
            for (micros, count) in &slot.latencies {
                add(&mut sum.latencies, *micros, *count);
            }
            sum.network_errors += slot.network_errors;
            sum.share = [sum.share, slot.share].into_iter().sum();
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the minutes after which a route keeps failing, if each fifth request of some minutes gets a status.
    fn failing_minutes(status: u16, is_network_error: bool, bad: Range<u32>) -> Vec<u32> {
        let mut route = Stats::default();
        let start = Instant::now();
        let mut keeps_failing = |minute: &u32| {
            let at = start + MINUTE * *minute;
            for request in 0..20 {
                let status = if bad.contains(minute) && request % 5 == 0 { status } else { 200 };
                let outcome = Outcome { status, is_network_error, latency: SLOT, at };
                route.record(&outcome, outcome.is_failure_of_route());
            }
            route.keeps_failing(at + SLOT)
        };
        (0..12).filter(|minute| keeps_failing(minute)).collect()
    }

    #[test]
    fn only_failures_that_last_and_are_not_planned_count() {
        assert_eq!(failing_minutes(500, false, 2..7), [4, 5, 6, 7]);
        assert_eq!(failing_minutes(504, true, 2..7), [4, 5, 6, 7]);
        for (status, is_network_error, bad) in
            [(500, false, 2..4), (503, true, 2..7), (501, false, 2..7)]
        {
            assert_eq!(failing_minutes(status, is_network_error, bad), [0; 0], "{status}");
        }
    }
}
