//! `bench leaders`: time without writes after the leader of three members is killed, frozen or moved, and
//! the effect of a member that catches up on other clients.

use std::net::SocketAddrV4;
use std::time::{Duration, Instant};

use clap::Args;
use comfy_table::Table;
use comfy_table::presets::ASCII_MARKDOWN;
use rpc::wire::v3::etcdserverpb as pb;
use testbed::error::{LabError, chain};
use testbed::etcd_v3::Client;
use testbed::hardware;
use testbed::progress::{Steps, print, say};
use tokio::task::JoinSet;

use crate::etcd::rows::Op;
use crate::etcd::servers::{self, Servers, System, refused};
use crate::etcd::{kv, load, stay_on_few_cores};
use crate::figures::median;
use crate::{outcome, runtime};

/// Timeout for one write of the load.
const WRITE: Duration = Duration::from_secs(2);
/// Timeout for a write that probes for a new leader. One that was forwarded to the lost leader may wait past the
/// election.
const PROBE: Duration = Duration::from_millis(50);
/// Timeout for the first accepted write after a failure.
const FIRST_WRITE: Duration = Duration::from_secs(20);
/// Duration of writes before and after the leader is moved.
const AROUND: Duration = Duration::from_millis(300);
/// Number of clients that write while the leader is killed, and while a member catches up.
const CLIENTS: usize = 8;
/// Number of clients that write the entries a stopped member misses.
const WRITERS: usize = 500;
/// Operation of all clients.
const PUTS: Op = Op::Put { keys: 10_000 };
/// Duration of a measurement with [`CLIENTS`].
const MEASURED: Duration = Duration::from_secs(5);

const ROWS: [&str; 5] = ["killed", "killed-load", "frozen", "moved", "away"];

/// Rows, repetitions and amount of data.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rows to measure, by default all
    #[arg(long, num_args = 1.., value_name = "NAME", value_parser = ROWS)]
    rows: Vec<String>,
    /// Number of leaders that each row kills, freezes or moves
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u8).range(1..=99))]
    times: u8,
    /// Number of writes that the stopped member misses before it catches up
    #[arg(long, default_value_t = 1_000_000, value_name = "N", value_parser = clap::value_parser!(u64).range(1000..))]
    missed: u64,
}

/// Measures the program under test and the newest available etcd, and prints a table.
pub(super) fn run(options: &Options) -> Result<(), LabError> {
    stay_on_few_cores()?;
    let systems = servers::systems(&[])?;
    let peer = systems.iter().rfind(|system| matches!(system, System::Peer { .. }));
    let runtime = runtime()?;
    let mut table = Table::new();
    table.load_style(ASCII_MARKDOWN).set_header(["ROW", "SYSTEM", "MEDIAN", "LONGEST"]);
    let steps = Steps::default();
    let mut failed = 0;
    for row in ROWS
        .into_iter()
        .filter(|row| options.rows.is_empty() || options.rows.iter().any(|wanted| wanted == row))
    {
        for system in std::iter::once(&System::Ours).chain(peer) {
            let name = format!("{row}, {}", system.name());
            let measured = steps.step(&name, || {
                let mut servers = Servers::start(system, 3)?;
                runtime.block_on(measure(row, &mut servers, options))
            });
            match measured {
                Ok(figures) => {
                    let longest = figures.iter().copied().fold(0.0, f64::max);
                    let unit = if row == "away" { "of the p99 undisturbed" } else { "ms" };
                    let shown = |value: f64| format!("{value:.2} {unit}");
                    let figures = [shown(median(&figures)), shown(longest)];
                    table.add_row([row.to_owned(), system.name()].into_iter().chain(figures));
                }
                Err(error) => {
                    failed += 1;
                    say(&format!("{name}: {}", chain(&error)));
                }
            }
        }
    }
    print(&format!("{}\n\n{table}\n", hardware::describe()?))?;
    outcome(failed)
}

async fn measure(
    row: &str,
    servers: &mut Servers,
    options: &Options,
) -> Result<Vec<f64>, LabError> {
    if row == "away" {
        return Ok(vec![catch_up(servers, options.missed).await?]);
    }
    let mut figures = Vec::new();
    for _ in 0..options.times {
        let leader = leader(servers).await?;
        let pause = match row {
            "moved" => moved(servers, leader).await?,
            _ => lost(servers, leader, row).await?,
        };
        figures.push(pause.as_secs_f64() * 1e3);
    }
    Ok(figures)
}

/// Waits until there is a leader.
async fn leader(servers: &Servers) -> Result<SocketAddrV4, LabError> {
    let started = Instant::now();
    loop {
        match servers.find_leader().await {
            Err(error) if started.elapsed() > FIRST_WRITE => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            found => return found,
        }
    }
}

/// Kills or freezes the leader. Returns the time until another member accepts a write.
async fn lost(
    servers: &mut Servers,
    leader: SocketAddrV4,
    row: &str,
) -> Result<Duration, LabError> {
    let others: Vec<_> =
        servers.members.iter().map(|member| member.client).filter(|at| *at != leader).collect();
    let mut load = JoinSet::new();
    if row == "killed-load" {
        for number in 0..CLIENTS {
            load.spawn(write_forever(servers.members[number % 3].client));
        }
        tokio::time::sleep(AROUND).await;
    }
    let killed = servers.members.iter_mut().find(|member| member.client == leader);
    let killed = killed.ok_or_else(|| LabError::Missing("no member leads".to_owned()))?;
    if row == "frozen" {
        killed.freeze()?;
    } else {
        killed.kill();
    }
    let start = Instant::now();
    let mut writing: JoinSet<_> = others.into_iter().map(write_once).collect();
    let first = tokio::time::timeout(FIRST_WRITE, writing.join_next()).await;
    let pause = start.elapsed();
    first.map_err(|_| LabError::Missing(format!("no write within {FIRST_WRITE:?}")))?;
    drop(load);
    killed.kill();
    killed.start_healthy()?;
    Ok(pause)
}

/// Repeats a write until it is accepted once.
async fn write_once(member: SocketAddrV4) {
    loop {
        let written = tokio::time::timeout(PROBE, Client::new(member).put("probe", "")).await;
        if matches!(written, Ok(Ok(_))) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Writes until it is dropped, and ignores errors.
async fn write_forever(member: SocketAddrV4) {
    let client = Client::new(member);
    loop {
        tokio::time::timeout(WRITE, client.put("load", "x")).await.ok();
        tokio::task::yield_now().await;
    }
}

/// Moves leadership to another member. Returns the longest pause of a client that writes through
/// the third member.
async fn moved(servers: &Servers, leader: SocketAddrV4) -> Result<Duration, LabError> {
    let members = servers.members.iter().map(|member| member.client);
    let others: Vec<_> = members.filter(|at| *at != leader).collect();
    let (to, through) = (others[0], others[1]);
    let status = Client::new(to).maintenance.clone().status(pb::StatusRequest::default()).await;
    let status = status.map_err(|status| refused(to, &status))?.into_inner();
    let target_id = status.header.map_or(0, |header| header.member_id);
    let writing = async {
        let client = Client::new(through);
        let (started, mut last, mut longest) = (Instant::now(), Instant::now(), Duration::ZERO);
        while started.elapsed() < AROUND * 2 {
            if client.put("moved", "").await.is_ok() {
                longest = longest.max(last.elapsed());
                last = Instant::now();
            }
        }
        longest
    };
    let moving = async {
        tokio::time::sleep(AROUND).await;
        let request = pb::MoveLeaderRequest { target_id };
        let moved = Client::new(leader).maintenance.clone().move_leader(request).await;
        moved.map_err(|status| refused(leader, &status))
    };
    let (longest, moved) = tokio::join!(writing, moving);
    moved.map(|_| longest)
}

/// Stops a member during `missed` writes. Returns the ratio of the 99th percentile of write
/// latency, while the member catches up, to the undisturbed one.
async fn catch_up(servers: &mut Servers, missed: u64) -> Result<f64, LabError> {
    let leader = leader(servers).await?;
    let stopped = servers.members.iter().position(|member| member.client != leader).unwrap_or(0);
    servers.members[stopped].kill();
    load::times(kv::clients(leader, PUTS, WRITERS), missed).await?;
    let clients = || kv::clients(leader, PUTS, CLIENTS);
    let window = tokio::time::sleep(MEASURED);
    let (undisturbed, ()) = load::during(clients(), AROUND, window).await?;
    servers.members[stopped].start()?;
    let window = tokio::time::sleep(MEASURED);
    let (disturbed, ()) = load::during(clients(), Duration::ZERO, window).await?;
    servers.members[stopped].healthy()?;
    Ok(disturbed.per_mille(990)? / undisturbed.per_mille(990)?)
}
