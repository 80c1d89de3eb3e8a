//! Turns the samples of many machines into one series for each machine and each service. Pure.

use std::collections::BTreeMap;

use serde::{Serialize, Serializer};

use crate::wire::history::{Answer, Sample, Span, Use};
use crate::wire::logs::{Origin, plain};
use rpc::wire::requests::{Counts, service_of};

/// Samples of one machine.
#[derive(Debug, Default)]
pub struct Recording {
    origin: Origin,
    samples: BTreeMap<u64, Sample>,
    /// `None` in a copy.
    now: Option<Sample>,
}

impl Recording {
    pub fn of(origin: Origin, answers: Vec<Answer>) -> Self {
        let mut recording = Self { origin, ..Self::default() };
        for answer in answers {
            match answer {
                Answer::Sample(sample) => drop(recording.samples.insert(sample.time, sample)),
                Answer::Now(sample) => recording.now = Some(sample),
                Answer::Copy(_) | Answer::Total(..) | Answer::End => {}
            }
        }
        recording
    }
}

/// History of a cluster.
#[derive(Debug, Default)]
pub struct Timeline {
    span: Span,
    recordings: BTreeMap<String, Recording>,
    /// A sentence for each machine that has not answered.
    pub gaps: Vec<String>,
}

/// History of a machine or a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Series {
    pub name: String,
    /// Id, cores and bytes of memory of a machine; `None` for a service.
    pub id: Option<String>,
    pub cores: Option<u32>,
    pub memory_total: Option<u64>,
    /// The last ten seconds; `None` if it does not run.
    pub now: Option<Point>,
    /// Steps without a sample are left out.
    pub points: Vec<Point>,
}

/// Use during one step.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Point {
    /// Unix time of its start.
    pub time: u64,
    /// Mean number of busy cores.
    pub cpu: f64,
    /// Highest number of bytes.
    pub memory: u64,
    /// Use of a machine's fullest disk, in percent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<u8>,
    pub restarts: u64,
    #[serde(flatten, serialize_with = "figures")]
    pub requests: Counts,
}

fn figures<S: Serializer>(counts: &Counts, output: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Figures {
        requests: u64,
        status4xx: u64,
        status5xx: u64,
        /// Seconds.
        p50: Option<f64>,
        p95: Option<f64>,
    }

    let [p50, p95] = [50, 95].map(|percent| Some(counts.latency(percent)?.as_secs_f64()));
    let (status4xx, status5xx) = (counts.refused(), counts.failed());
    Figures { requests: counts.total(), status4xx, status5xx, p50, p95 }.serialize(output)
}

impl Point {
    /// Adds what has run at the same time.
    #[expect(clippy::cast_precision_loss, reason = "the figure is for people")]
    fn include(&mut self, used: Use, sample: &Sample) {
        self.cpu += (used.cpu_millis as f64 / sample.millis.max(1) as f64 * 1e4).round() / 1e4;
        self.memory = self.memory.saturating_add(used.memory_kib.saturating_mul(1_024));
        self.restarts = self.restarts.saturating_add(used.restarts);
    }

    /// Joins consecutive points into one.
    #[expect(clippy::cast_precision_loss, reason = "there are few")]
    pub fn over(points: &[Self]) -> Self {
        let mut all = Self { time: points.first().map_or(0, |it| it.time), ..Self::default() };
        for point in points {
            all.cpu += point.cpu / points.len() as f64;
            all.memory = all.memory.max(point.memory);
            all.disk = point.disk;
            all.restarts = all.restarts.saturating_add(point.restarts);
            all.requests.add(&point.requests);
        }
        all
    }

    fn of_machine(sample: &Sample) -> Self {
        let percent = |[used, free]: &[u64; 2]| {
            let all = (u128::from(*used) + u128::from(*free)).max(1);
            u8::try_from((u128::from(*used) * 100).div_ceil(all)).unwrap_or(100)
        };
        let disk = sample.disks.values().map(percent).max();

        let mut point = Self { time: sample.time, disk, ..Self::default() };
        point.include(sample.machine, sample);
        sample.routes.values().for_each(|counts| point.requests.add(counts));
        point
    }
}

impl Series {
    /// Returns its points for longer steps, each at the start of one.
    pub fn in_steps(&self, step: u64) -> Vec<Point> {
        let steps = self.points.chunk_by(|one, next| one.time / step == next.time / step);
        steps
            .map(|all| Point { time: all[0].time - all[0].time % step, ..Point::over(all) })
            .collect()
    }
}

impl Timeline {
    pub fn new(span: &Span) -> Self {
        Self { span: span.clone(), ..Self::default() }
    }

    /// Adds a recording. Two members may have copies of the same time, and the more complete one counts.
    pub fn add(&mut self, Recording { origin, samples, now }: Recording) {
        let known = self.recordings.entry(origin.id.clone()).or_default();
        (known.origin, known.now) = (origin, now);

        let is_asked = |time: &u64| (self.span.since..self.span.until).contains(time);
        for (time, sample) in samples.into_iter().filter(|(time, _)| is_asked(time)) {
            if known.samples.get(&time).is_none_or(|other| other.millis < sample.millis) {
                known.samples.insert(time, sample);
            }
        }
    }

    /// Returns the machines, by name.
    pub fn machines(&self) -> Vec<Series> {
        let series = |Recording { origin, samples, now }: &Recording| {
            let last = now.as_ref().or(samples.values().next_back())?;
            Some(Series {
                name: plain(&origin.name),
                id: Some(origin.id.clone()),
                cores: Some(last.cores),
                memory_total: Some(last.memory_kib.saturating_mul(1_024)),
                now: now.as_ref().map(Point::of_machine),
                points: samples.values().map(Point::of_machine).collect(),
            })
        };

        let mut all: Vec<_> = self.recordings.values().filter_map(series).collect();
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }

    /// Returns the services, and the routes of no service, by name.
    pub fn services(&self) -> Vec<Series> {
        // The time `None` stands for now.
        let mut all = BTreeMap::<&str, BTreeMap<Option<u64>, Point>>::new();
        for Recording { samples, now, .. } in self.recordings.values() {
            let past = samples.iter().map(|(time, sample)| (Some(*time), sample));
            for (time, sample) in past.chain(now.iter().map(|sample| (None, sample))) {
                let empty = || Point { time: sample.time, ..Point::default() };
                for (name, used) in &sample.services {
                    all.entry(name)
                        .or_default()
                        .entry(time)
                        .or_insert_with(empty)
                        .include(*used, sample);
                }
                for (route, counts) in &sample.routes {
                    let point = all.entry(service_of(route)).or_default().entry(time);
                    point.or_insert_with(empty).requests.add(counts);
                }
            }
        }

        let series = |(name, mut points): (&str, BTreeMap<_, _>)| Series {
            name: plain(name),
            now: points.remove(&None),
            points: points.into_values().collect(),
            ..Series::default()
        };
        all.into_iter().map(series).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn recording(id: &str, millis: u64, status: u16) -> Recording {
        let mut counts = Counts::default();
        counts.record(status, Duration::ZERO);
        let sample = Sample {
            time: 60,
            millis,
            services: [("web".to_owned(), [millis / 4, 1, 1].into())].into(),
            routes: [("web@admin".to_owned(), counts)].into(),
            ..Sample::default()
        };
        Recording::of(Origin { id: id.into(), name: id.into() }, vec![Answer::Sample(sample)])
    }

    #[test]
    fn service_is_the_sum_of_its_machines_and_no_copy_counts_twice() {
        let mut timeline = Timeline::new(&Span { until: 120, step: 60, ..Span::default() });
        for (id, millis, status) in [("a", 60_000, 200), ("b", 60_000, 500), ("b", 20_000, 404)] {
            timeline.add(recording(id, millis, status));
        }

        let [Series { name, points, now: None, .. }] = &timeline.services()[..] else { panic!() };
        let Point { cpu, memory, restarts, requests, .. } = &points[0];
        assert_eq!((&**name, cpu.to_string(), *memory, *restarts), ("web", "0.5".into(), 2_048, 2));
        assert_eq!(requests.classes, [0, 1, 0, 0, 1]);
    }
}
