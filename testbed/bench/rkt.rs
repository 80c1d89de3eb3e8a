//! `bench rkt`: starts, pulls and memory beside podman and bare crun, and listings of many pods.

use std::fs;
use std::time::Duration;

use testbed::error::LabError;
use testbed::lab::LabFolders;
use testbed::process::Program;
use testbed::registry;

use crate::figures::Figures;

const LIMIT: Duration = Duration::from_mins(20);

/// Ratios: name, the two samples, and the bar.
const RATIOS: [(&str, &str, &str, f64); 6] = [
    ("run, host network ÷ podman", "run", "podman run", 0.4),
    ("run, host network ÷ bare crun", "run", "crun run", 1.8),
    ("run, default network ÷ podman", "run with a network", "podman run with a network", 0.5),
    ("pull of 300 MB ÷ podman", "pull", "podman pull", 0.9),
    ("list of 1000 pods ÷ of 100", "list of 1000", "list of 100", 12.0),
    ("gc of 1000 pods ÷ of 100", "gc of 1000", "gc of 100", 12.0),
];

/// Runs the benchmark, and prints a table.
pub(super) fn run() -> Result<(), LabError> {
    let (dir, mut figures) = (LabFolders::create()?.dir, Figures::default());
    let script = Program::line(
        "unshare --net --mount --cgroup --pid --fork --kill-child --mount-proc env -i PATH=/usr/sbin:/usr/bin",
    );
    let script = script.args(["bash", "-c", include_str!("rkt.sh"), "bash"]);
    let printed = script.args([&dir, &testbed::binary(), &registry::program()]).run(LIMIT);
    fs::remove_dir_all(&dir).ok();
    let printed = printed?;
    let samples: Vec<(&str, f64)> = printed
        .lines()
        .filter_map(|line| line.split_once('='))
        .filter_map(|(name, value)| Some((name, value.parse().ok()?)))
        .collect();
    for (name, value) in &samples {
        match *name {
            "memory" => {
                figures.add("private memory beside the app", "MiB", Some(3.0), value / 1024.0);
            }
            _ => figures.add(name, "ms", None, value / 1e3),
        }
    }
    let of =
        |wanted| samples.iter().filter(move |(name, _)| *name == wanted).map(|(_, value)| value);
    for (name, ours, other, bar) in RATIOS {
        of(ours)
            .zip(of(other))
            .for_each(|(ours, other)| figures.add(name, "", Some(bar), ours / other));
    }
    figures.print()
}
