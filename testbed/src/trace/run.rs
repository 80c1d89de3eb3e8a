//! Runs a trace against real members, at a fixed rate that does not depend on latencies.

use std::net::SocketAddrV4;
use std::time::Duration;

use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

use crate::error::LabError;
use crate::etcd::START;
use crate::trace::api_server::ApiServer;
use crate::trace::checker::ResourceId;
use crate::trace::report::Report;
use crate::trace::violation::Violation;
use crate::trace::workload::Workload;
use crate::trace::{compaction, watches};

/// Least number of apiservers. With more members there is one for each.
const API_SERVERS: usize = 2;
/// Most concurrent requests: four seconds' worth at 500 a second. Later requests wait, which counts
/// as latency.
const CONCURRENT_MAX: usize = 2_000;
/// Number of times that each stream of watches is reopened during a run.
const REOPENINGS: u32 = 4;
/// Pause between two attempts at the end of a run.
const REST: Duration = Duration::from_millis(50);

/// Faults of the members that a run tolerates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ToleratedFaults {
    /// None: any failed request or closed watch is a violation.
    None,
    /// A member may be killed. Its requests and streams may fail.
    MemberLoss,
}

/// Parameters of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// Client addresses of the members.
    pub members: Vec<SocketAddrV4>,
    pub seed: u64,
    /// Requests per second.
    pub rate: u32,
    /// Duration of the load.
    pub time: Duration,
    /// Interval between compactions.
    pub compact_every: Duration,
    pub tolerated: ToleratedFaults,
}

/// Runs a trace, and calls `midway` after half of its requests.
///
/// A violation does not fail the run; the report has it.
pub async fn run(plan: &Plan, midway: impl FnOnce()) -> Result<Report, LabError> {
    let count = plan.members.len().max(API_SERVERS);
    let servers = ApiServer::all(&plan.members, count, Workload::new(plan.seed), plan.tolerated);
    let mut watchers = JoinSet::new();
    start_watches(plan, &servers, &mut watchers).await?;
    let mut compactors = JoinSet::new();
    for server in &servers {
        compactors.spawn(compaction::keep(server.clone(), plan.compact_every));
    }
    send_requests(plan, &servers, midway).await;
    compactors.shutdown().await;
    settle(&servers).await;
    watchers.shutdown().await;
    Ok(std::mem::take(&mut servers[0].state().report))
}

/// Lists every resource, and starts its watches from that revision for every apiserver.
async fn start_watches(
    plan: &Plan,
    servers: &[ApiServer],
    watchers: &mut JoinSet<()>,
) -> Result<(), LabError> {
    let mut listed = Vec::new();
    for prefix in Workload::prefixes() {
        let found = servers[0].pages(&prefix, Instant::now()).await;
        let (revision, found) = found.ok_or_else(|| listing_error(&servers[0]))?;
        let mut state = servers[0].state();
        let of = ResourceId(listed.len());
        for (key, version) in &found {
            state.workload.observe(of, key, Some(version.modified));
        }
        listed.push((state.checker.resource(&prefix, found), revision));
    }
    for (number, server) in servers.iter().enumerate() {
        let start = |(of, revision): &(ResourceId, i64)| {
            server.state().checker.watch(&server.name, *of, *revision)
        };
        let assigned: Vec<_> = listed.iter().map(start).collect();
        // Real apiservers use one of two layouts: a stream for each resource, or one for all.
        let per_stream = if number % 2 == 0 { 1 } else { assigned.len() };
        for some in assigned.chunks(per_stream) {
            let reopen_after = plan.time / REOPENINGS;
            watchers.spawn(watches::keep(server.clone(), some.to_vec(), reopen_after));
        }
    }
    Ok(())
}

fn listing_error(server: &ApiServer) -> LabError {
    let (_, address, _) = server.member();
    let state = server.state();
    let why = state.report.first_error.clone();
    LabError::Response {
        target: address.to_string(),
        response: why.unwrap_or_else(|| "nothing".into()),
    }
}

/// Sends requests at a fixed rate, by the apiservers in turn, and waits for the responses.
async fn send_requests(plan: &Plan, servers: &[ApiServer], midway: impl FnOnce()) {
    let count = u32::try_from(plan.time.as_millis()).unwrap_or(u32::MAX);
    let count = u64::from(count) * u64::from(plan.rate) / 1000;
    let start = Instant::now();
    let (mut running, mut midway) = (JoinSet::new(), Some(midway));
    for (number, server) in (0..count).zip(servers.iter().cycle()) {
        let due = start + Duration::from_nanos(number * 1_000_000_000 / u64::from(plan.rate));
        tokio::time::sleep_until(due).await;
        while let Some(done) = running.try_join_next() {
            resume_panic(done);
        }
        if running.len() >= CONCURRENT_MAX {
            running.join_next().await.into_iter().for_each(resume_panic);
        }
        if number >= count / 2
            && let Some(midway) = midway.take()
        {
            midway();
        }
        if server.has_violation() {
            break;
        }
        let request = server.state().workload.next_request();
        running.spawn(server.clone().send(request, due));
    }
    while let Some(done) = running.join_next().await {
        resume_panic(done);
    }
}

/// Resumes the panic of a task.
fn resume_panic(done: Result<(), JoinError>) {
    if let Err(error) = done
        && let Ok(panic) = error.try_into_panic()
    {
        std::panic::resume_unwind(panic);
    }
}

/// Lists everything once more through every apiserver, and waits until all watches have reached the
/// current revision.
async fn settle(servers: &[ApiServer]) {
    let deadline = Instant::now() + START;
    for server in servers {
        for (at, _) in Workload::prefixes().enumerate() {
            while server.list(ResourceId(at), Instant::now()).await.is_none() {
                if server.has_violation() || Instant::now() > deadline {
                    return record_unfinished(server);
                }
                tokio::time::sleep(REST).await;
            }
        }
    }
    let server = &servers[0];
    let newest = server.state().checker.newest();
    while !server.state().checker.all_reached(newest)
        && !server.has_violation()
        && Instant::now() < deadline
    {
        tokio::time::sleep(REST).await;
    }
    let mut state = server.state();
    let checked = state.checker.finish(newest);
    state.record(checked);
}

/// Records that the last listing failed.
fn record_unfinished(server: &ApiServer) {
    let mut state = server.state();
    let why = state.report.first_error.clone().unwrap_or_default();
    state.record(Err(Violation::Refused { what: "the last listing".to_owned(), why }));
}
