//! CPU time of a cluster that has nothing to do, with many stacks and with many workers.

use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use testbed::error::LabError;
use testbed::hosting::{BOOT, Hosting};
use testbed::nodes::Node;

use crate::figures::Figures;

const ROWS: [&str; 2] = ["stacks", "workers"];
pub(super) const MEMBERS: [u8; 3] = [1, 2, 3];
/// Time for the work that follows a change.
pub(super) const SETTLING: Duration = Duration::from_secs(10);
/// Length of a measurement: a multiple of the usual intervals.
const MEASURED: Duration = Duration::from_secs(30);

/// Deploys the stacks with the numbers from `$0` to `$1`, each with one container and no check.
const STACKS: &str = "echo 'services: {web: {image: coreos/example}}' > small.yaml
seq $0 $1 | xargs -P 15 -I N corebox deploy --name sN small.yaml";

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Only these rows
    #[arg(long, num_args = 1.., value_parser = ROWS)]
    rows: Vec<String>,
}

pub(super) fn run(options: &Options) -> Result<(), LabError> {
    crate::measure_rows(&ROWS, &options.rows, |row, figures| {
        let mut hosting = Hosting::empty()?;
        hosting.found("corebox cluster new shop", 3, 0)?;
        if row == "stacks" { stacks(&hosting, figures) } else { workers(&mut hosting, figures) }
    })
}

/// Returns the number of cores that some nodes keep busy, with all their processes.
pub(super) fn cores(hosting: &Hosting, nodes: &[u8]) -> Result<f64, LabError> {
    let seconds = |number: &u8| {
        let text = hosting.cluster.machine(*number).ssh().run("cat /sys/fs/cgroup/cpu.stat")?;
        let micros = text.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok());
        micros.map(|micros: f64| micros / 1e6).ok_or(LabError::Missing(text))
    };
    rate(|| nodes.iter().map(seconds).sum())
}

/// Returns the growth of a counter in each second, once the cluster has settled.
pub(super) fn rate(used: impl Fn() -> Result<f64, LabError>) -> Result<f64, LabError> {
    thread::sleep(SETTLING);
    let (before, began) = (used()?, Instant::now());
    thread::sleep(MEASURED);
    Ok((used()? - before) / began.elapsed().as_secs_f64())
}

/// `range` has the first and the last number.
pub(super) fn deploy_stacks(hosting: &Hosting, range: &str) -> Result<(), LabError> {
    hosting.run(&format!("sh -ec {} {range}", base::shell::quoted(STACKS))).map(drop)
}

fn add(figures: &mut Figures, names: [&str; 2], bar: f64, [few, many]: [f64; 2]) {
    figures.add(&format!("{} {}", names[0], names[1]), "% of a core", None, many * 100.0);
    figures.add(&format!("{} {} ÷ with a tenth", names[0], names[1]), "", Some(bar), many / few);
}

fn stacks(hosting: &Hosting, figures: &mut Figures) -> Result<(), LabError> {
    let with = |range: &str| {
        deploy_stacks(hosting, range)?;
        cores(hosting, &MEMBERS)
    };

    add(figures, ["three nodes", "with 100 stacks"], 2.0, [with("1 10")?, with("11 100")?]);
    Ok(())
}

fn workers(hosting: &mut Hosting, figures: &mut Figures) -> Result<(), LabError> {
    let config = hosting.run("sed s/wireguard/vxlan/ shop/worker.yml")?;
    let mut with = |count: u8| {
        let all: Vec<_> = (1..=MEMBERS[2] + count).collect();
        for &number in &all[hosting.cluster.machines().len()..] {
            let node = Node::create(hosting.cluster.lab(), number, &config)?;
            hosting.cluster.add_machine(Box::new(node))?;
        }

        hosting.cluster.fleet_ready(1, &all, BOOT * 2)?;
        cores(hosting, &MEMBERS).map(|all| all / 3.0)
    };

    add(figures, ["a member", "with 30 workers"], 4.0, [with(3)?, with(30)?]);
    Ok(())
}
