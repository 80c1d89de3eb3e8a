//! `bench etcd`: compares the program under test with etcd on the same machine, disk, client and
//! cores.
//!
//! ```text
//!   rows: workloads             for each row, for each round, for each system:
//!   systems: servers to compare   servers: start it ─▶ work: run the workload with load, watch, kv, http1
//!   limit: gRPC without a store     └─▶ compare: medians, ratios, a table
//! ```

mod compare;
mod http1;
pub(super) mod kv;
pub(super) mod limit;
pub(super) mod load;
pub(super) mod rows;
pub(super) mod servers;
pub(super) mod unary;
mod watch;
mod watch_codec;
pub(super) mod work;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use testbed::error::{LabError, chain};
use testbed::hardware;
use testbed::progress::{Steps, print, say};

use crate::outcome;
use compare::Samples;
use rows::{ROWS, Row, Scale, Work};
use servers::System;

/// Number of cores that client and server share.
const CORES: usize = 2;

/// Rows, repetitions and durations.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rows to measure, by default all
    #[arg(long, num_args = 1.., value_name = "NAME", value_parser = rows::named)]
    rows: Vec<Row>,
    /// Programs of etcd to compare with, instead of Debian's newest
    #[arg(long, num_args = 1.., value_name = "PROGRAM")]
    etcd: Vec<PathBuf>,
    /// Number of rounds; each round measures all systems, and figures are medians. Rows that take
    /// minutes run once
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=99))]
    rounds: u8,
    /// Duration of each load, in seconds
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Duration of the idle measurement, in seconds
    #[arg(long, default_value_t = 120, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=3600))]
    idle_seconds: u32,
    /// Number of keys, and of revisions to compact, in the rows of "a million"
    #[arg(long, default_value_t = 1_000_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1000..))]
    million: u32,
    /// Timeout in minutes, after which no measurement starts
    #[arg(long, default_value_t = 45, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1440))]
    minutes: u32,
}

impl Options {
    fn scale(&self) -> Scale {
        Scale {
            time: Duration::from_secs(self.seconds.into()),
            idle: Duration::from_secs(self.idle_seconds.into()),
            million: self.million.into(),
        }
    }
}

/// Runs the benchmark, and prints a table. Returns an error at the end if a measurement failed.
pub(super) fn run(options: &Options) -> Result<(), LabError> {
    stay_on_few_cores()?;
    let systems = servers::systems(&options.etcd)?;
    let rows: &[Row] = if options.rows.is_empty() { ROWS } else { &options.rows };
    let mut bench = Bench {
        samples: Samples::new(&systems),
        steps: Steps::default(),
        end: Instant::now() + Duration::from_secs(60 * u64::from(options.minutes)),
        failed: 0,
        options,
    };
    for row in rows {
        let rounds = if row.long { 1 } else { options.rounds };
        for round in 1..=rounds {
            bench.round(row, &systems, &format!("{} {round}/{rounds}", row.name));
        }
    }
    let ours = testbed::binary();
    let table = bench.samples.table(rows);
    print(&format!("{}\nours: {}\n\n{table}\n", hardware::describe()?, ours.display()))?;
    outcome(bench.failed)
}

/// Run of the benchmark.
struct Bench<'a> {
    options: &'a Options,
    samples: Samples,
    steps: Steps,
    /// Time after which no measurement starts.
    end: Instant,
    failed: usize,
}

impl Bench<'_> {
    /// Measures a row once for each system.
    fn round(&mut self, row: &Row, systems: &[System], name: &str) {
        let scale = self.options.scale();
        let taking_part: Vec<_> = systems.iter().filter(|system| system.takes_part(row)).collect();
        if row.work == Work::Idle {
            let measured = self.step(name, || work::measure_idle(&taking_part, scale.idle));
            for (system, sample) in taking_part.iter().zip(measured.unwrap_or_default()) {
                self.record(row, system, &sample);
            }
            return;
        }
        for system in taking_part {
            let step = format!("{name}, {}", system.name());
            if let Some(sample) = self.step(&step, || work::measure(row, system, &scale)) {
                self.record(row, system, &sample);
            }
        }
    }

    fn step<T>(&mut self, name: &str, work: impl FnOnce() -> Result<T, LabError>) -> Option<T> {
        let minutes = self.options.minutes;
        let late =
            || LabError::Missing(format!("not started: the limit of {minutes} minutes is over"));
        let done =
            if Instant::now() < self.end { self.steps.step(name, work) } else { Err(late()) };
        if let Err(error) = &done {
            self.failed += 1;
            say(&format!("{name}: {}", chain(error)));
        }
        done.ok()
    }

    fn record(&mut self, row: &Row, system: &System, sample: &[(rows::Metric, f64)]) {
        let figures = sample.iter().map(|(metric, value)| figure(*metric, *value));
        say(&format!("           {}: {}", system.name(), figures.collect::<Vec<_>>().join("; ")));
        self.samples.add(row, system, sample);
    }
}

fn figure(metric: rows::Metric, value: f64) -> String {
    format!("{}: {}", metric.name(), compare::shown(value))
}

/// Limits this process and its children to the first cores that it may use. With more cores, the
/// results would not be comparable.
pub(super) fn stay_on_few_cores() -> Result<(), LabError> {
    let failed = |errno: rustix::io::Errno| LabError::Request {
        target: "the kernel for two cores".to_owned(),
        source: errno.into(),
    };
    let allowed = sched_getaffinity(None).map_err(failed)?;
    let mut few = CpuSet::new();
    let usable = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    usable.take(CORES).for_each(|core| few.set(core));
    sched_setaffinity(None, &few).map_err(failed)
}
