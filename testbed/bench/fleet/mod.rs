//! `bench fleet`: time to start, list and move units, and the cost of a large cluster.

mod deploy;
mod large;
mod simulated;

use std::time::{Duration, Instant};

use clap::Args;
use testbed::cluster::{Cluster, Kind};
use testbed::error::{LabError, chain};
use testbed::etcd::{Member, TestEnv};
use testbed::inputs;
use testbed::process::Lifetime;

use crate::figures::Figures;
use crate::measure_rows;

const ROWS: [&str; 7] = ["nodes", "start", "list", "deploy", "large", "outage", "crash"];
/// The default of `agent_ttl`.
const TTL: Duration = Duration::from_secs(30);
/// Timeout for any step.
const LIMIT: Duration = Duration::from_mins(5);

/// Rows and repetitions.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Rows to measure, by default all
    #[arg(long, num_args = 1.., value_name = "NAME", value_parser = ROWS)]
    rows: Vec<String>,
    /// Number of rounds of the short rows; figures are medians
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=99))]
    rounds: u8,
    /// Factor for the number of units in the rows `start` and `list`
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=20))]
    scale: u8,
}

pub(super) fn run(options: &Options) -> Result<(), LabError> {
    let scale = usize::from(options.scale);
    measure_rows(&ROWS, &options.rows, |row, figures| match row {
        "large" => large::run(figures),
        "deploy" => deploy::run(figures),
        "outage" => simulated::outage(figures),
        _ => (0..options.rounds).try_for_each(|_| match row {
            "nodes" => on_nodes(50, 3.0, figures).and_then(|()| on_nodes(500, 60.0, figures)),
            "start" => simulated::start(3_000 * scale, figures),
            "list" => simulated::list(2_500 * scale, figures),
            _ => simulated::crash(figures),
        }),
    })
}

/// Measures `fleetctl start` on three container nodes. It ends when all units are active.
fn on_nodes(units: usize, bar: f64, figures: &mut Figures) -> Result<(), LabError> {
    let cluster = Cluster::found(Kind::Containers, 3, Lifetime::Owned)?;
    cluster.store_ready(&[1, 2, 3], LIMIT)?;
    cluster.fleet_ready(1, &[1, 2, 3], LIMIT)?;
    let ssh = cluster.machine(1).ssh();
    ssh.ready(LIMIT)?;
    ssh.put(inputs::PLAIN.0, inputs::PLAIN.1.as_bytes())?;
    ssh.run("fleetctl list-machines")?;
    let begun = Instant::now();
    ssh.run_within(&format!("fleetctl start plain@{{1..{units}}}"), LIMIT)?;
    figures.add(
        &format!("3 nodes, {units} units, all running"),
        "s",
        Some(bar),
        begun.elapsed().as_secs_f64(),
    );
    Ok(())
}

/// Store of one member, and directories for the machines.
struct Site {
    member: Member,
    test_env: TestEnv,
    /// Directory in memory, as `/run` is.
    run: tempfile::TempDir,
}

impl Site {
    fn start() -> Result<Self, LabError> {
        let base = testbed::lab::root().with_file_name("bench");
        let test_env = TestEnv::new(&base.to_string_lossy(), "fleet")?;
        let mut member = test_env.cluster(&["store"])?.remove(0);
        member.start_healthy()?;
        Ok(Self { member, test_env, run: tempfile::tempdir_in("/dev/shm").map_err(failed)? })
    }

    fn url(&self) -> String {
        format!("http://{}", self.member.client)
    }
}

fn failed(error: impl std::error::Error) -> LabError {
    LabError::Missing(chain(&error))
}
