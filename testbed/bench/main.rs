//! `cargo xtask bench`: measures the released program, beside its peers where it has some.

mod boot;
mod cloudinit;
mod confd;
mod daily;
mod data;
mod etcd;
mod faults;
mod figures;
mod flannel;
mod fleet;
mod history;
mod idle;
mod ignition;
mod isolation;
mod kubernetes;
mod leaders;
mod omahad;
mod rkt;
mod security;
mod swarm;
mod update;
mod vulcand;

use std::process::ExitCode;

use clap::Parser;
use figures::Figures;
use testbed::error::{LabError, chain};
use testbed::hardware;
use testbed::progress::{Steps, print, say};
use tokio::runtime::Runtime;

/// The C library's allocator returns the buffers of each long answer to the kernel. In a virtual machine, fresh pages
/// then cost the client more than a server's whole answer.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Run a benchmark
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask bench")]
enum Benchmark {
    /// Time to build the image and to boot one and three machines, size of the image, memory of the
    /// applets
    Boot {
        /// Number of runs; each figure is the median
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=99))]
        times: u8,
    },
    /// Time and memory that a cloud-config adds to a boot
    Cloudinit,
    /// Time from a key to its file, and templates over many keys, compared with confd
    Confd(confd::Options),
    /// Bytes and time of a deploy, also among many stacks, and the delay of a log line
    Daily(daily::Options),
    /// Backups, restores and moves, compared with `cp`, restic and an export; failovers of Patroni
    Data(data::Options),
    /// Cost of the history in an idle cluster, and the size and the speed of a week
    History(history::Options),
    /// CPU time of an idle cluster, with many stacks and with many workers
    Idle(idle::Options),
    /// Many files and a large download by Ignition, and a first boot
    Ignition,
    /// Speed of the network and time of a start, with and without the isolation of a stack
    Isolation,
    /// Starts, pulls and memory of rkt, compared with podman
    Rkt,
    /// Speed and memory of the store, compared with etcd
    Etcd(etcd::Options),
    /// Effect of misbehaving clients on the latency of others and on memory
    Faults(faults::Options),
    /// Speed of the container network, and of its repairs
    Flannel(flannel::Options),
    /// Time to start, list and move units, and the cost of a large cluster
    Fleet(fleet::Options),
    /// Time of a real apiserver in the store, compared with etcd
    Kubernetes(kubernetes::Options),
    /// Time without writes after the leader is killed or moved, compared with etcd
    Leaders(leaders::Options),
    /// Update checks of many machines
    Omahad(omahad::Options),
    /// Cost of TLS, users and snapshots, compared with etcd
    Security(security::Options),
    /// Rolling updates, starts, checks and failovers, compared with Docker Swarm
    Swarm(swarm::Options),
    /// Size and speed of an update, compared with `zstd -19` and `dd`
    Update(update::Options),
    /// Speed and memory of the load balancer, compared with nginx and `HAProxy`
    Vulcand(vulcand::Options),
    /// Serve gRPC without a store, for `etcd`
    #[command(hide = true)]
    Limit {
        /// Address to listen on
        address: std::net::SocketAddrV4,
    },
}

fn main() -> ExitCode {
    let done =
        run(&Benchmark::parse()).inspect_err(|error| say(&format!("bench: {}", chain(error))));
    ExitCode::from(u8::from(done.is_err()))
}

/// Runs a benchmark, and prints a table.
fn run(benchmark: &Benchmark) -> Result<(), LabError> {
    match benchmark {
        Benchmark::Boot { times } => boot::run(*times),
        Benchmark::Cloudinit => cloudinit::run(),
        Benchmark::Confd(options) => confd::run(options),
        Benchmark::Daily(options) => daily::run(options),
        Benchmark::Data(options) => data::run(options),
        Benchmark::History(options) => history::run(options),
        Benchmark::Idle(options) => idle::run(options),
        Benchmark::Ignition => ignition::run(),
        Benchmark::Isolation => isolation::run(),
        Benchmark::Rkt => rkt::run(),
        Benchmark::Etcd(options) => etcd::run(options),
        Benchmark::Faults(options) => faults::run(options),
        Benchmark::Flannel(options) => flannel::run(options),
        Benchmark::Fleet(options) => fleet::run(options),
        Benchmark::Kubernetes(options) => kubernetes::run(options),
        Benchmark::Leaders(options) => leaders::run(options),
        Benchmark::Omahad(options) => omahad::run(options),
        Benchmark::Security(options) => security::run(options),
        Benchmark::Swarm(options) => swarm::run(options),
        Benchmark::Update(options) => update::run(options),
        Benchmark::Vulcand(options) => vulcand::run(options),
        Benchmark::Limit { address } => etcd::limit::serve(*address),
    }
}

/// Creates a runtime with a worker for each core.
fn runtime() -> Result<Runtime, LabError> {
    let failed = |source| LabError::Request { target: "tokio for a runtime".to_owned(), source };
    Runtime::new().map_err(failed)
}

/// Measures the `wanted` rows, or else all, and prints their figures. A failure ends only its own row.
fn measure_rows(
    all: &[&str],
    wanted: &[String],
    mut measure: impl FnMut(&str, &mut Figures) -> Result<(), LabError>,
) -> Result<(), LabError> {
    let (mut figures, steps, mut failed) = (Figures::default(), Steps::default(), 0);
    for row in all.iter().filter(|row| wanted.is_empty() || wanted.iter().any(|it| it == *row)) {
        if let Err(error) = steps.step(row, || measure(row, &mut figures)) {
            failed += 1;
            say(&format!("{row}: {}", chain(&error)));
        }
    }
    print(&format!("{}\n\n{}\n", hardware::describe()?, figures.table()))?;
    outcome(failed)
}

/// Returns an error if measurements failed. The table does not contain those.
fn outcome(failed: usize) -> Result<(), LabError> {
    match failed {
        0 => Ok(()),
        failed => Err(LabError::Missing(format!("{failed} measurements failed; see above"))),
    }
}
