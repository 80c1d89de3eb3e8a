//! `bench flannel`: speed of the container network between two network namespaces, and of its repairs.
//!
//! Each namespace has one core, with its daemon and its end of the measurement. All paths are measured one
//! after the other in every round, because the speed of a machine changes.

mod nodes;
mod packets;
mod repairs;

use clap::Args;
use testbed::error::LabError;
use testbed::progress::Steps;

use crate::figures::{Figures, median};
use crate::flannel::nodes::Nodes;

/// Settings of the benchmark.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Number of rounds; each figure is the median
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=99))]
    rounds: u8,
    /// Duration of each measurement in seconds
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=60))]
    seconds: u8,
}

/// Shares: name, the path, the one to compare with, and the least share.
const SHARES: [(&str, &str, &str, f64); 5] = [
    ("udp, partial checksums ÷ veth", "partial", "veth", 0.45),
    ("udp, as flannel ÷ veth", "complete", "veth", 0.3),
    ("udp, encrypted ÷ veth", "sealed", "veth", 0.35),
    ("vxlan ÷ by hand", "vxlan", "vxlan by hand", 0.97),
    ("host-gw ÷ by hand", "routes", "routes by hand", 0.97),
];

/// All paths. Those of a share are close to each other.
const ORDER: [&str; 8] =
    ["partial", "complete", "veth", "sealed", "vxlan by hand", "vxlan", "routes by hand", "routes"];

/// Runs the benchmark, and prints a table.
pub(super) fn run(options: &Options) -> Result<(), LabError> {
    let steps = Steps::default();
    let mut figures = Figures::default();
    let nodes = steps.step("two nodes join five networks", Nodes::start)?;
    let paths = nodes.paths()?;
    let address = |wanted: &str| {
        let found = paths.iter().find(|(name, _)| *name == wanted);
        found.map(|(_, address)| *address).ok_or_else(|| LabError::Missing(wanted.to_owned()))
    };
    let server = nodes.iperf_server()?;
    for round in 1..=options.rounds {
        steps.step(&format!("TCP, round {round}"), || {
            let mut speeds = std::collections::BTreeMap::new();
            for name in ORDER {
                let address = address(name)?;
                let speed = nodes.iperf(address, options.seconds)?;
                figures.add(name, "Gbit/s", None, speed);
                speeds.insert(name, speed);
            }
            for (name, path, other, least) in SHARES {
                figures.add_with_least(name, least, speeds[path] / speeds[other]);
            }
            Ok::<_, LabError>(())
        })?;
    }
    drop(server);
    let plain = packets::PlainTunnel::start(&nodes)?;
    for round in 1..=options.rounds {
        steps.step(&format!("small packets, round {round}"), || {
            let ours = packets::each_second(&nodes, address("partial")?, options.seconds)?;
            let simple = packets::each_second(&nodes, plain.address(), options.seconds)?;
            figures.add("packets of 100 B", "1000/s", None, ours / 1000.0);
            figures.add_with_least("packets of 100 B ÷ one call for each", 2.0, ours / simple);
            Ok::<_, LabError>(())
        })?;
    }
    steps.step("repairs with 1000 peers", || repairs::measure(&nodes, &mut figures))?;
    figures.print()
}

/// Returns the median of durations in milliseconds.
fn median_ms(times: &[std::time::Duration]) -> f64 {
    let times: Vec<_> = times.iter().map(|time| time.as_secs_f64() * 1000.0).collect();
    median(&times)
}
