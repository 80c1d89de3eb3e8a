//! Rows of the benchmark: each is one workload that runs on every system.

use std::time::Duration;

/// Size of every value in bytes.
pub(super) const VALUE_BYTES: usize = 256;
/// Number of keys that a listing returns.
pub(super) const LISTED: u64 = 5000;
/// Number of keys that exist for reads.
pub(crate) const READ: u64 = 10_000;

/// Metric of a measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Metric {
    /// Operations, or events, per second.
    Rate,
    /// CPU time of the servers for each operation.
    Cpu,
    /// CPU time of the clients for each operation, which no server can reduce.
    Client,
    Median,
    /// 99th percentile of latency.
    P99,
    /// 99th percentile of latency during a defragmentation. The program under test never needs one.
    Defragmenting,
    /// Median time for a page of a listing.
    Page,
    /// Anonymous and shared memory.
    Memory,
    /// Resident memory, with mapped files.
    Resident,
    /// Time from the start of a process until it is healthy.
    Healthy,
    /// CPU time without any requests.
    Idle,
}

impl Metric {
    /// Name with unit, for the table.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Rate => "1/s",
            Self::Cpu => "server CPU each, µs",
            Self::Client => "client CPU each, µs",
            Self::Median => "p50, ms",
            Self::P99 => "p99, ms",
            Self::Defragmenting => "p99 at defragmentation, ms",
            Self::Page => "page of 500, ms",
            Self::Memory => "memory, MiB",
            Self::Resident => "all resident, MiB",
            Self::Healthy => "to healthy, ms",
            Self::Idle => "idle, % of a core",
        }
    }

    /// Returns the better of two values.
    pub(super) fn better(self, one: f64, other: f64) -> f64 {
        if self == Self::Rate { one.max(other) } else { one.min(other) }
    }

    /// Returns `true` if a ratio is at least as good as `promised`.
    pub(super) fn reaches(self, ratio: f64, target: f64) -> bool {
        if self == Self::Rate { ratio >= target } else { ratio <= target }
    }
}

/// Operation of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Op {
    /// Put, over `keys` keys at most.
    Put { keys: u64 },
    /// Linearizable read of one key.
    Get,
    /// Linearizable read of [`LISTED`] keys.
    List,
    /// Transaction that puts a key if it is new.
    Txn,
    /// `PUT /v2/keys`.
    PutV2,
    /// `GET /v2/keys`.
    GetV2,
}

/// Puts, each with a new key.
const NEW: Op = Op::Put { keys: u64::MAX };

/// Workload of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    /// Clients in a closed loop.
    Load { op: Op, clients: usize, members: usize },
    /// One client of a follower, in a cluster of three.
    Forwarded(Op),
    /// A thousand watchers that receive every put of one client.
    Watch,
    /// Puts of a million keys: measures memory, then a restart.
    Fill,
    /// Puts of values as large as the objects of Kubernetes, and then pages of an earlier revision.
    Large,
    /// Start without data.
    Start,
    /// No requests.
    Idle,
    /// Puts while a million revisions are compacted.
    Compact,
}

/// Target of a metric, as the ratio of our value to the better peer's.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Bar {
    pub(super) metric: Metric,
    /// Required ratio.
    pub(super) must: f64,
    /// Desired ratio.
    pub(super) should: f64,
}

/// Row of the benchmark.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Row {
    /// Name on the command line.
    pub(super) name: &'static str,
    /// Description in the table.
    pub(super) about: &'static str,
    pub(super) work: Work,
    /// Targets.
    pub(super) bars: &'static [Bar],
    /// Metrics that the table shows without a target.
    pub(super) shown: &'static [Metric],
    /// `true` if the row takes minutes. It then runs in the first round only.
    pub(super) long: bool,
    /// Target for the ratio to a server without a store, if there is one.
    pub(super) of_limit: Option<f64>,
}

const fn bar(metric: Metric, must: f64, should: f64) -> Bar {
    Bar { metric, must, should }
}

const fn load(op: Op, clients: usize) -> Work {
    Work::Load { op, clients, members: 1 }
}

const fn row(name: &'static str, about: &'static str, work: Work, bars: &'static [Bar]) -> Row {
    Row { name, about, work, bars, shown: &[], long: false, of_limit: None }
}

/// Metrics that every load shows without a target.
const LOAD: &[Metric] = &[Metric::Client, Metric::Median, Metric::P99];

pub(super) const ROWS: &[Row] = &[
    Row {
        of_limit: Some(0.5),
        shown: LOAD,
        ..row(
            "put-64",
            "put, 64 clients",
            load(NEW, 64),
            &[bar(Metric::Rate, 3.0, 4.0), bar(Metric::Cpu, 0.28, 0.2)],
        )
    },
    Row {
        shown: LOAD,
        ..row(
            "put-1000",
            "put, 1000 clients",
            load(NEW, 1000),
            &[bar(Metric::Rate, 2.7, 3.5), bar(Metric::Cpu, 0.55, 0.33)],
        )
    },
    Row {
        shown: &[Metric::Rate, Metric::Cpu, Metric::P99],
        ..row("put-1", "put, 1 client", load(NEW, 1), &[bar(Metric::Median, 0.7, 0.5)])
    },
    Row {
        shown: &[Metric::Rate, Metric::Cpu, Metric::P99],
        ..row(
            "put-1-three",
            "put, 1 client, three members",
            Work::Load { op: NEW, clients: 1, members: 3 },
            &[bar(Metric::Median, 0.75, 0.55)],
        )
    },
    Row {
        shown: &[Metric::Rate, Metric::Cpu, Metric::P99],
        ..row(
            "put-1-follower",
            "put, 1 client of a follower",
            Work::Forwarded(NEW),
            &[bar(Metric::Median, 1.0, 0.7)],
        )
    },
    Row {
        shown: &[Metric::Rate, Metric::Cpu, Metric::P99],
        ..row(
            "get-1-follower",
            "linearizable get, 1 client of a follower",
            Work::Forwarded(Op::Get),
            &[bar(Metric::Median, 1.0, 0.7)],
        )
    },
    Row {
        shown: &[Metric::Cpu, Metric::Client, Metric::P99],
        ..row(
            "put-three",
            "put, 64 clients, three members",
            Work::Load { op: NEW, clients: 64, members: 3 },
            &[bar(Metric::Rate, 3.0, 4.0)],
        )
    },
    Row {
        of_limit: Some(0.8),
        shown: LOAD,
        ..row(
            "get-64",
            "linearizable get, 64 clients",
            load(Op::Get, 64),
            &[bar(Metric::Rate, 2.2, 6.0), bar(Metric::Cpu, 0.35, 0.25)],
        )
    },
    Row {
        shown: &[Metric::Cpu, Metric::Client, Metric::P99],
        ..row(
            "list-8",
            "range of 5000 keys, 8 clients",
            load(Op::List, 8),
            &[bar(Metric::Rate, 5.0, 10.0)],
        )
    },
    Row {
        shown: &[Metric::Cpu, Metric::Client, Metric::P99],
        ..row(
            "txn-64",
            "txn of compare and put, 64 clients",
            load(Op::Txn, 64),
            &[bar(Metric::Rate, 2.6, 3.0)],
        )
    },
    Row {
        shown: &[Metric::Cpu, Metric::Client],
        ..row(
            "large",
            "put of 4 KiB, 100 clients; then pages of the third of five rounds",
            Work::Large,
            &[bar(Metric::Rate, 2.2, 3.0), bar(Metric::Page, 0.5, 0.25)],
        )
    },
    Row {
        shown: &[Metric::Client],
        ..row(
            "watch",
            "1000 watchers on 10 streams, events",
            Work::Watch,
            &[bar(Metric::Cpu, 0.35, 0.15), bar(Metric::Rate, 2.0, 6.0)],
        )
    },
    Row {
        long: true,
        shown: &[Metric::Resident],
        ..row(
            "fill",
            "a million keys",
            Work::Fill,
            &[bar(Metric::Memory, 0.6, 0.4), bar(Metric::Healthy, 0.2, 0.1)],
        )
    },
    row("start", "start without data", Work::Start, &[bar(Metric::Healthy, 0.15, 0.05)]),
    Row {
        long: true,
        ..row("idle", "one member, nobody asks", Work::Idle, &[bar(Metric::Idle, 0.5, 0.2)])
    },
    Row {
        shown: LOAD,
        ..row(
            "put-v2",
            "v2 put over HTTP, 64 clients",
            load(Op::PutV2, 64),
            &[bar(Metric::Rate, 1.4, 2.0), bar(Metric::Cpu, 0.5, 0.3)],
        )
    },
    Row {
        shown: LOAD,
        ..row(
            "get-v2",
            "v2 get over HTTP, 64 clients",
            load(Op::GetV2, 64),
            &[bar(Metric::Rate, 1.2, 2.0), bar(Metric::Cpu, 0.5, 0.3)],
        )
    },
    Row {
        long: true,
        shown: &[Metric::Median, Metric::Defragmenting],
        ..row(
            "compact",
            "put, 64 clients, while a million revisions are compacted",
            Work::Compact,
            &[bar(Metric::P99, 0.7, 0.3)],
        )
    },
];

/// Finds a row by its name.
pub(super) fn named(name: &str) -> Result<Row, String> {
    let found = ROWS.iter().find(|row| row.name == name).copied();
    let names: Vec<_> = ROWS.iter().map(|row| row.name).collect();
    found.ok_or_else(|| format!("there is no row `{name}`; there are: {}", names.join(" ")))
}

/// Durations and sizes, so that a trial run can be short.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scale {
    /// Duration of a load.
    pub(super) time: Duration,
    /// Duration of the idle measurement.
    pub(super) idle: Duration,
    /// Number of keys, or revisions, in the rows of "a million".
    pub(super) million: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_have_unique_names_and_ordered_targets() {
        for row in ROWS {
            assert_eq!(named(row.name).unwrap().about, row.about);
            for Bar { metric, must, should } in row.bars {
                assert!(metric.reaches(*should, *must), "{}: {metric:?}", row.name);
                assert!(!metric.reaches(*must, *should), "{}: {metric:?}", row.name);
            }
        }
        assert!(named("no-such-row").unwrap_err().contains("put-64"));
    }
}
