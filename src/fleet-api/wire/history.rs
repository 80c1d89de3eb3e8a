//! The use of a machine over time, and the messages of a call for it. `docs/formats/history.md` describes them. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::wire::logs::Origin;
use rpc::wire::requests::{Counts, service_of};

/// Seconds of a fine sample, and those for which a machine keeps it.
pub const MINUTE: u64 = 60;
pub const FINE_SECONDS: u64 = 25 * 3_600;
/// The same for a coarse one.
pub const QUARTER: u64 = 900;
pub const KEPT_SECONDS: u64 = 8 * 24 * 3_600;

const STEPS: [u64; 9] = [MINUTE, 120, 300, QUARTER, 1_800, 3_600, 7_200, 14_400, 21_600];

/// Use of one machine during some time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Sample {
    /// Unix time of its start.
    pub time: u64,
    /// Part of that time in which the machine has measured.
    pub millis: u64,
    pub machine: Use,
    pub cores: u32,
    pub memory_kib: u64,
    /// Used and free KiB at its end, by a directory of each disk.
    pub disks: BTreeMap<String, [u64; 2]>,
    /// The containers of each service, together.
    pub services: BTreeMap<String, Use>,
    /// Responses of its balancer.
    pub routes: BTreeMap<String, Counts>,
}

/// Use by a machine or a service. It is stored as a list, since there are many.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u64; 3]", into = "[u64; 3]")]
pub struct Use {
    pub cpu_millis: u64,
    /// The highest value.
    pub memory_kib: u64,
    pub restarts: u64,
}

impl From<[u64; 3]> for Use {
    fn from([cpu_millis, memory_kib, restarts]: [u64; 3]) -> Self {
        Self { cpu_millis, memory_kib, restarts }
    }
}

impl From<Use> for [u64; 3] {
    fn from(Use { cpu_millis, memory_kib, restarts }: Use) -> Self {
        [cpu_millis, memory_kib, restarts]
    }
}

impl Use {
    fn extend(&mut self, later: Self) {
        self.cpu_millis = self.cpu_millis.saturating_add(later.cpu_millis);
        self.memory_kib = self.memory_kib.max(later.memory_kib);
        self.restarts = self.restarts.saturating_add(later.restarts);
    }
}

impl Sample {
    /// Adds the time of a later sample.
    pub fn extend(&mut self, later: Self) {
        self.millis = self.millis.saturating_add(later.millis);
        self.machine.extend(later.machine);
        (self.cores, self.memory_kib, self.disks) = (later.cores, later.memory_kib, later.disks);

        for (name, used) in later.services {
            self.services.entry(name).or_default().extend(used);
        }
        for (route, counts) in later.routes {
            self.routes.entry(route).or_default().add(&counts);
        }
    }
}

/// Joins samples into one for each step of some seconds.
pub fn in_steps(samples: impl IntoIterator<Item = Sample>, step: u64) -> Vec<Sample> {
    let mut steps = BTreeMap::<u64, Sample>::new();
    for sample in samples {
        let time = sample.time - sample.time % step;
        steps.entry(time).or_insert_with(|| Sample { time, ..Sample::default() }).extend(sample);
    }
    steps.into_values().collect()
}

/// The samples that a caller wants.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Span {
    /// Unix times of the first one, and behind the last.
    pub since: u64,
    pub until: u64,
    /// Seconds of each.
    pub step: u64,
    /// Names of the services, in lower case; `None` for all.
    pub services: Option<BTreeSet<String>>,
}

impl Span {
    /// Returns the span of about so many steps between two Unix times, as far as machines have them at a third one.
    pub fn between(since: u64, until: u64, steps_max: u64, now: u64) -> Self {
        let since = since.max(now.saturating_sub(KEPT_SECONDS));
        let until = until.min(now + MINUTE);
        let least = if now.saturating_sub(since) > FINE_SECONDS { QUARTER } else { MINUTE };

        let step = step_for(until.saturating_sub(since + MINUTE), steps_max, least);
        Self { since: since - since % step, until, step, services: None }
    }

    /// Returns a sample without the other services.
    pub fn select(&self, mut sample: Sample) -> Sample {
        if let Some(wanted) = &self.services {
            sample.services.retain(|name, _| wanted.contains(name));
            sample.routes.retain(|route, _| wanted.contains(service_of(route)));
        }
        sample
    }
}

/// Returns the shortest round multiple of `least` by which some seconds have at most so many steps.
pub fn step_for(seconds: u64, steps_max: u64, least: u64) -> u64 {
    let fits = |step: &u64| step.is_multiple_of(least) && seconds <= step * steps_max;
    STEPS.into_iter().find(fits).unwrap_or(24 * 3_600)
}

/// Message of the caller. It may ask again on the same connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Question {
    Own(Span),
    /// The copies that a member has, but not of the machines with these ids.
    Copies(Span, BTreeSet<String>),
    /// The responses of its balancer since the start of that.
    Totals,
}

/// Message of a machine. A worker may send anything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Answer {
    /// The next samples are from the copy of this machine.
    Copy(Origin),
    Sample(Sample),
    /// Its last ten seconds.
    Now(Sample),
    Total(String, Counts),
    End,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_has_the_sums_and_the_peak_of_memory() {
        let sample = |time, used: [u64; 3]| Sample {
            time,
            millis: 60_000,
            services: [("web".to_owned(), used.into())].into(),
            ..Sample::default()
        };
        let steps =
            in_steps([sample(60, [5, 9, 1]), sample(900, [1; 3]), sample(120, [6, 2, 1])], QUARTER);

        let seen: Vec<_> =
            steps.iter().map(|it| (it.time, it.millis, it.services["web"])).collect();
        assert_eq!(seen, [(0, 120_000, [11, 9, 2].into()), (900, 60_000, [1; 3].into())]);
    }

    #[test]
    fn span_has_fine_steps_only_where_machines_keep_them() {
        let now = 100 * 86_400;
        let step = |ago, length| Span::between(now - ago, now - ago + length, 100, now).step;
        assert_eq!(
            [step(3_600, 3_600), step(86_400, 86_400), step(604_800, 604_800)],
            [60, 900, 7_200]
        );
        assert_eq!([step(80_000, 600), step(100_000, 600)], [60, 900]);
        assert_eq!(Span::between(0, u64::MAX, 100, now).since, now - KEPT_SECONDS);
    }
}
