//! `bench cloudinit`: time and memory that a cloud-config adds to a boot.

use std::time::{Duration, Instant};

use provision::cloudinit::cloud_config::{PlanInput, plan};
use provision::wire::cloud_config::config::CloudConfig;
use provision::wire::cloud_config::metadata::Metadata;
use provision::wire::cloud_config::substitute::Addresses;
use testbed::cluster::{Cluster, Kind};
use testbed::error::LabError;
use testbed::inputs;
use testbed::process::Lifetime;
use testbed::progress::Steps;
use testbed::ssh::Ssh;

use crate::figures::Figures;

const BOOT: Duration = Duration::from_mins(3);
/// Number of runs of each kind. The median of eleven is stable.
const RUNS: u8 = 11;
const CONFIG: &str = "/home/core/full.yml";

/// Runs the benchmark, and prints a table.
pub(super) fn run() -> Result<(), LabError> {
    let steps = Steps::default();
    let mut figures = Figures::default();
    for _ in 0..RUNS {
        let start = Instant::now();
        let config = CloudConfig::parse(inputs::FULL)
            .map_err(|error| LabError::Missing(format!("full.yml: {error}")))?;
        let planned = plan(PlanInput {
            rotation: None,
            config: &config,
            scripts: &[],
            metadata: &Metadata::default(),
            addresses: &Addresses::default(),
            ssh_key_name: "coreos-cloudinit",
        });
        let took = start.elapsed().as_secs_f64() * 1e3;
        figures.add(&format!("parse and plan {} steps", planned.len()), "ms", Some(5.0), took);
    }
    let mut cluster = Cluster::empty(Kind::Containers, Lifetime::Owned)?;
    cluster.add(1, "#cloud-config\nhostname: bench\n")?;
    let ssh = cluster.machine(1).ssh();
    steps.step("a node boots", || ssh.ready(BOOT))?;
    ssh.put(CONFIG, inputs::FULL.as_bytes())?;
    steps.step("its first run", || once(ssh))?;
    steps.step("runs without changes", || {
        for _ in 0..RUNS {
            let (milliseconds, mebibytes) = once(ssh)?;
            figures.add("a run without changes", "ms", Some(100.0), milliseconds);
            figures.add("memory of such a run, at most", "MiB", Some(20.0), mebibytes);
        }
        Ok::<_, LabError>(())
    })?;
    figures.print()
}

/// Applies the config once. Returns the time in milliseconds and the peak memory in MiB.
fn once(ssh: &Ssh) -> Result<(f64, f64), LabError> {
    let command = format!(
        "from=$(date +%s%N); \
         busybox time -f 'memory %M' coreos-cloudinit --from-file={CONFIG} 2>&1 | grep ^memory; \
         echo time $(( $(date +%s%N) - from ))"
    );
    let output = ssh.root(&command)?;
    let figure = |name: &str| {
        let line =
            output.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        line.ok_or_else(|| LabError::Missing(format!("no {name} in `{output}`")))
    };
    Ok((figure("time")? / 1e6, figure("memory")? / 1024.0))
}
