//! Runs the workload of a row on one system, and returns the measurements.

use std::future::Future;
use std::net::SocketAddrV4;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use rpc::wire::v3::etcdserverpb as pb;
use testbed::error::LabError;
use testbed::etcd_v3;
use testbed::latencies::Latencies;

use crate::etcd::load;
use crate::etcd::rows::{LISTED, Metric, Op, READ, Row, Scale, Work};
use crate::etcd::servers::{Servers, System, own_cpu, refused};
use crate::etcd::watch::Watchers;
use crate::etcd::{http1, kv};
use crate::runtime;

/// Duration of a load before the measurement starts.
const WARM_UP: Duration = Duration::from_secs(1);
/// Time for servers to settle after a start, or after a million puts.
const SETTLE: Duration = Duration::from_secs(3);
/// Puts per second in a run with watchers: each causes a thousand events.
const WATCHED_PUTS: u64 = 200;
/// Number of keys whose revisions are compacted.
const COMPACTED_KEYS: u64 = 10_000;
/// Number of clients that put during other work of the server.
const WRITERS: usize = 64;
/// Shortest and longest measurement of puts during other work of the server. etcd itself needs
/// about ten seconds to compact a million revisions.
const MEASURED: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(10);

/// Load of [`Work::Large`]: each round puts all keys. The pages are of the revision after one of them.
const LARGE_CLIENTS: usize = 100;
const LARGE_KEYS: u64 = 10_000;
const LARGE_ROUNDS: u64 = 5;
const PAGED_ROUND: u64 = 3;

/// Measurements of one workload.
pub(super) type Sample = Vec<(Metric, f64)>;

/// Runs the workload of a row once.
pub(super) fn measure(row: &Row, system: &System, scale: &Scale) -> Result<Sample, LabError> {
    let members = match row.work {
        Work::Load { members, .. } => members,
        Work::Forwarded(_) => 3,
        Work::Watch | Work::Fill | Work::Large | Work::Start | Work::Idle | Work::Compact => 1,
    };
    let mut servers = Servers::start(system, members)?;
    match row.work {
        Work::Load { op, clients, .. } => run(drive(&servers, op, clients, scale.time))?,
        Work::Forwarded(op) => {
            servers.use_follower();
            run(drive(&servers, op, 1, scale.time))?
        }
        Work::Watch => run(watch(&servers, scale.time))?,
        Work::Fill => fill(&mut servers, scale.million),
        Work::Large => run(large(&servers))?,
        Work::Start => Ok(vec![(Metric::Healthy, milliseconds(servers.first_start))]),
        Work::Idle => Ok(idle(&[servers], scale.idle)?.concat()),
        Work::Compact => run(compact(&servers, system, scale))?,
    }
}

/// Measures idle members of several systems at the same time, since idle processes do not disturb
/// each other.
pub(super) fn measure_idle(systems: &[&System], time: Duration) -> Result<Vec<Sample>, LabError> {
    let servers: Result<Vec<_>, _> =
        systems.iter().map(|system| Servers::start(system, 1)).collect();
    idle(&servers?, time)
}

/// Runs a future on a new runtime.
fn run<T>(work: impl Future<Output = T>) -> Result<T, LabError> {
    Ok(runtime()?.block_on(work))
}

async fn drive(
    servers: &Servers,
    op: Op,
    clients: usize,
    time: Duration,
) -> Result<Sample, LabError> {
    let address = servers.address;
    prepare(address, op).await?;
    let window = window(servers, time);
    let (latencies, used) = if matches!(op, Op::PutV2 | Op::GetV2) {
        let clients = http(address, op == Op::PutV2, clients).await?;
        load::during(clients, WARM_UP, window).await?
    } else {
        load::during(kv::clients(address, op, clients), WARM_UP, window).await?
    };
    let mut sample = used?.per_operation(float(latencies.count()));
    sample.extend(quantiles(&latencies)?);
    Ok(sample)
}

fn quantiles(latencies: &Latencies) -> Result<Sample, LabError> {
    let (median, last) = (latencies.per_mille(500)?, latencies.per_mille(990)?);
    Ok(vec![(Metric::Median, median), (Metric::P99, last)])
}

/// Puts the keys that a workload reads.
async fn prepare(address: SocketAddrV4, op: Op) -> Result<(), LabError> {
    let new = Op::Put { keys: u64::MAX };
    match op {
        Op::Get => kv::fill(address, new, READ).await.map(drop),
        Op::List => kv::fill(address, new, LISTED).await.map(drop),
        Op::GetV2 => load::times(http(address, true, WRITERS).await?, http1::KEYS).await,
        Op::Put { .. } | Op::Txn | Op::PutV2 => Ok(()),
    }
}

async fn http(
    address: SocketAddrV4,
    puts: bool,
    count: usize,
) -> Result<Vec<http1::V2Client>, LabError> {
    let failed = |source| LabError::Request { target: address.to_string(), source };
    http1::clients(address, puts, count).await.map_err(failed)
}

/// Resources used in a measurement window, in seconds.
#[derive(Debug, Clone, Copy)]
struct ResourceUsage {
    elapsed: f64,
    /// CPU time of the servers.
    servers: f64,
    /// CPU time of this process.
    clients: f64,
}

impl ResourceUsage {
    /// Divides the resources by the number of operations.
    fn per_operation(self, done: f64) -> Sample {
        vec![
            (Metric::Rate, done / self.elapsed),
            (Metric::Cpu, self.servers * 1e6 / done),
            (Metric::Client, self.clients * 1e6 / done),
        ]
    }
}

/// Start of a measurement window.
#[derive(Debug)]
struct Window {
    start: Instant,
    servers: f64,
    clients: f64,
}

impl Window {
    fn begin(servers: &Servers) -> Result<Self, LabError> {
        Ok(Self { start: Instant::now(), servers: servers.cpu()?, clients: own_cpu()? })
    }

    fn end(&self, servers: &Servers) -> Result<ResourceUsage, LabError> {
        let elapsed = self.start.elapsed().as_secs_f64();
        let (all, own) = (servers.cpu()? - self.servers, own_cpu()? - self.clients);
        Ok(ResourceUsage { elapsed, servers: all, clients: own })
    }
}

/// Waits for `time`, and returns the resources used meanwhile.
async fn window(servers: &Servers, time: Duration) -> Result<ResourceUsage, LabError> {
    let window = Window::begin(servers)?;
    tokio::time::sleep(time).await;
    window.end(servers)
}

async fn watch(servers: &Servers, time: Duration) -> Result<Sample, LabError> {
    let watchers = Watchers::open(servers.address).await?;
    let window = Window::begin(servers)?;
    let events = watchers.receive_all(WATCHED_PUTS * time.as_secs()).await?;
    Ok(window.end(servers)?.per_operation(float(events)))
}

async fn large(servers: &Servers) -> Result<Sample, LabError> {
    let address = servers.address;
    let clients = kv::large_clients(address, LARGE_KEYS, LARGE_CLIENTS);
    let window = Window::begin(servers)?;
    for _ in 0..LARGE_ROUNDS {
        load::times(clients.clone(), LARGE_KEYS).await?;
    }
    let mut sample = window.end(servers)?.per_operation(float(LARGE_ROUNDS * LARGE_KEYS));

    // An empty store has revision 1.
    let revision = (1 + PAGED_ROUND * LARGE_KEYS).cast_signed();
    let pages = clients[0].pages(LARGE_KEYS, revision).await;
    let pages =
        pages.map_err(|response| LabError::Response { target: address.to_string(), response })?;
    sample.push((Metric::Page, pages.per_mille(500)?));
    Ok(sample)
}

/// Puts a million keys. Measures the memory, and the time until a restarted member is healthy.
fn fill(servers: &mut Servers, million: u64) -> Result<Sample, LabError> {
    let address = servers.address;
    run(async {
        kv::fill(address, Op::Put { keys: u64::MAX }, million).await?;
        tokio::time::sleep(SETTLE).await;
        Ok::<_, LabError>(())
    })??;
    let (memory, resident) = (servers.memory()?, servers.resident()?);
    servers.stop()?;
    let healthy = milliseconds(servers.start_again()?);
    Ok(vec![(Metric::Memory, memory), (Metric::Resident, resident), (Metric::Healthy, healthy)])
}

fn idle(all: &[Servers], time: Duration) -> Result<Vec<Sample>, LabError> {
    run(async {
        tokio::time::sleep(SETTLE).await;
        let windows: Result<Vec<_>, _> = all.iter().map(Window::begin).collect();
        let windows = windows?;
        tokio::time::sleep(time).await;
        let used = windows.iter().zip(all).map(|(window, servers)| window.end(servers));
        used.map(|used| used.map(|used| vec![(Metric::Idle, used.servers * 100.0 / used.elapsed)]))
            .collect()
    })?
}

/// Measures puts while a server compacts its history, and while a peer defragments its database
/// afterwards.
async fn compact(servers: &Servers, system: &System, scale: &Scale) -> Result<Sample, LabError> {
    let (address, puts) = (servers.address, Op::Put { keys: COMPACTED_KEYS });
    let revision = kv::fill(address, puts, scale.million).await?;
    tokio::time::sleep(SETTLE).await;
    let mut client = etcd_v3::Client::new(address);
    let request = pb::CompactionRequest { revision, physical: true };
    let mut sample = quantiles(&during(address, puts, client.kv.compact(request)).await?)?;
    if matches!(system, System::Peer { .. }) {
        let work = client.maintenance.defragment(pb::DefragmentRequest {});
        let latencies = during(address, puts, work).await?;
        sample.push((Metric::Defragmenting, latencies.per_mille(990)?));
    }
    Ok(sample)
}

/// Runs clients that put while `work` runs, within the limits of [`MEASURED`].
async fn during<T>(
    address: SocketAddrV4,
    puts: Op,
    work: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<Latencies, LabError> {
    let work = async {
        let least = tokio::time::sleep(*MEASURED.start());
        tokio::join!(tokio::time::timeout(*MEASURED.end(), work), least).0
    };
    let clients = kv::clients(address, puts, WRITERS);
    let (latencies, done) = load::during(clients, WARM_UP, work).await?;
    match done {
        Ok(Err(status)) => Err(refused(address, &status)),
        // If the work is not finished, the measurement was long enough.
        Ok(Ok(_)) | Err(_) => Ok(latencies),
    }
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1000.0
}

/// Converts a count for calculations.
pub(crate) fn float(count: impl TryInto<u32>) -> f64 {
    // More than four billion operations would take a day.
    count.try_into().map_or(f64::INFINITY, f64::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_divided_by_operations() {
        let used = ResourceUsage { elapsed: 2.0, servers: 1.5, clients: 0.5 };
        let expected = [(Metric::Rate, 50_000.0), (Metric::Cpu, 15.0), (Metric::Client, 5.0)];
        assert_eq!(used.per_operation(100_000.0), expected);
    }
}
