//! Deploys and logs, from a laptop outside of a cluster of three members.

use std::time::Instant;

use base::shell::quoted;
use clap::Args;
use testbed::error::LabError;
use testbed::hosting::{BOOT, Hosting};
use testbed::progress::say;

use crate::figures::{Figures, median};

const ROWS: [&str; 5] = ["upload", "unchanged", "changed", "logs", "stacks"];
const LAPTOP: u8 = 4;
const ROUNDS: u8 = 5;

/// An image of 100 MiB whose last layer has 4 MiB. Random bytes gain nothing from compression.
const PROJECT: &str = r"mkdir -p built/src; cd built; head -c 100M /dev/urandom > base
for file in $(seq 64); do head -c 64K /dev/urandom > src/$file; done
printf 'FROM coreos/example\nCOPY base /\nCOPY src /src\n' > Dockerfile
echo 'services: {built: {build: ., x-service: {HealthyAfter: 0}}}' > compose.yaml; corebox deploy --yes";
const LAYER_BYTES: f64 = 64.0 * (65_536.0 + 512.0);

const FIVE: &str = r#"name: five
services:
  web:
    image: coreos/example
    environment: {VERSION: "${VERSION:-0}"}
    expose: [80]
    deploy: {replicas: 2}
    x-service: {Route: 'Host("five.example")', HealthyAfter: 0, StopAfter: "${WAIT:-2s}"}
  a: &other {image: coreos/example, x-service: {HealthyAfter: 0}}
  b: *other
  c: *other
  clock:
    image: coreos/example
    volumes: ["/:/host:ro"]
    entrypoint: [busybox, chroot, /host, /bin/bash, -c, 'while sleep 0.2; do echo $$EPOCHREALTIME; done']
    stop_signal: SIGKILL
    x-service: {HealthyAfter: 0}
"#;

/// Prints the delay of twenty lines that end with their own time, in milliseconds.
const DELAYS: &str = r"while read -r line; do [[ $line =~ ([0-9]{10})\.([0-9]{6}) ]] || continue
    echo $(( (${EPOCHREALTIME/./} - ${BASH_REMATCH[1]}${BASH_REMATCH[2]}) / 1000 )); done | tail -n +220 | head -n 20";

/// Adds the stacks with the numbers from `$0` to `$1`, each with ten releases of a job that counts as done. Their
/// versions come by fleet's API, and an empty commit makes releases of them.
const CROWD: &str = r#"api() { curl -sS --fail-with-body --unix-socket /run/fleet.sock -H Content-Type:application/json "$@"; }
unit=$(api http://fleet/fleet/v1/units/job.seed@.service | grep -o '"options":\[.*\]')
for round in $(seq 10) commit; do
    for number in $(seq $0 $1); do
        own=${unit//seed/s$number}
        if [ $round = commit ]; then
            api -X PUT -d '{"after": 10}' http://fleet/fleet/v1/stacks/s$number
        else
            api -X PUT -d "{\"isDone\": true, ${own/job of/job $round of}}" \
                "http://fleet/fleet/v1/services/job.s$number@.service?at=$round"
        fi
    done > /dev/null
done"#;
const SEED: &str =
    "services: {job: {image: coreos/example, entrypoint: [sh, -c, exit], x-service: {Job: true}}}";

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Only these rows
    #[arg(long, num_args = 1.., value_parser = ROWS)]
    rows: Vec<String>,
}

struct Bench(Hosting);

pub(super) fn run(options: &Options) -> Result<(), LabError> {
    let mut hosting = Hosting::empty()?;
    hosting.found("corebox cluster new shop", 3, 0)?;
    hosting.add_laptop(LAPTOP)?;

    let bench = Bench(hosting);
    bench.laptop(&format!("echo {} > compose.yaml; corebox deploy; {PROJECT}", quoted(FIVE)))?;

    crate::measure_rows(&ROWS, &options.rows, |row, figures| match row {
        "upload" => (0..ROUNDS).try_for_each(|_| bench.upload(figures)),
        "unchanged" => (0..ROUNDS).try_for_each(|_| {
            figures.add(
                "deploy of five unchanged services",
                "s",
                Some(0.5),
                bench.seconds("corebox deploy --yes")?,
            );
            Ok(())
        }),
        "changed" => ["2s", "0"].into_iter().try_for_each(|wait| {
            bench.laptop(&format!("VERSION=0 WAIT={wait} corebox deploy --yes"))?;
            (1..=ROUNDS).try_for_each(|version| bench.changed(version, wait, figures))
        }),
        "logs" => bench.logs(figures),
        _ => bench.among_many(figures),
    })
}

fn numbers(text: &str) -> Vec<f64> {
    text.lines().filter_map(|line| line.trim().parse().ok()).collect()
}

impl Bench {
    fn laptop(&self, script: &str) -> Result<String, LabError> {
        self.0
            .cluster
            .machine(LAPTOP)
            .ssh()
            .run_within(&format!("bash -euc {}", quoted(script)), BOOT)
    }

    fn seconds(&self, script: &str) -> Result<f64, LabError> {
        let began = Instant::now();
        self.laptop(script).map(|_| began.elapsed().as_secs_f64())
    }

    /// Counts all that the laptop's card sends during the deploy.
    fn upload(&self, figures: &mut Figures) -> Result<(), LabError> {
        let count =
            "cat /sys/class/net/$(ip -o route get 10.99.0.11 | cut -d' ' -f3)/statistics/tx_bytes";
        let script = format!(
            "cd built; head -c 64K /dev/urandom > src/1; {count}; corebox deploy >&2; {count}"
        );
        let [before, after] = numbers(&self.laptop(&script)?)[..] else {
            return Err(LabError::Missing("the laptop has no counter of bytes".to_owned()));
        };
        figures.add(
            "bytes sent ÷ the changed layer",
            "",
            Some(1.2),
            (after - before) / LAYER_BYTES,
        );
        Ok(())
    }

    /// `wait` is its `StopAfter`, whose default is 2 s.
    fn changed(&self, version: u8, wait: &str, figures: &mut Figures) -> Result<(), LabError> {
        let ours = self.seconds(&format!("VERSION={version} WAIT={wait} corebox deploy --yes"))?;

        let began = Instant::now();
        let once =
            "docker run -d --name plain coreos/example; docker stop plain; docker rm -f plain";
        self.0.root(1, &format!("set -e; docker pull coreos/example; {once}; {once}"))?;
        let docker = began.elapsed().as_secs_f64();

        say(&format!("  {ours:.2} s, of which Docker's calls take {docker:.2} s"));
        figures.add(
            &format!("two changed instances, beyond Docker, StopAfter={wait}"),
            "s",
            Some(3.0),
            ours - docker,
        );
        Ok(())
    }

    /// Times the commands for one stack among ten, and among a thousand.
    fn among_many(&self, figures: &mut Figures) -> Result<(), LabError> {
        const COMMANDS: [(&str, &str, u8); 4] = [
            ("`ps`", "corebox ps", 21),
            ("`history`", "corebox history", 21),
            ("an unchanged deploy", "VERSION=0 corebox deploy --yes", 21),
            ("a changed deploy", "VERSION=$round corebox deploy --yes", ROUNDS),
        ];
        let time = |(_, command, rounds)| {
            let script = format!(
                "export WAIT=0; for round in $(seq {rounds}); do began=${{EPOCHREALTIME/./}}
                {command} >&2; echo $((${{EPOCHREALTIME/./}} - began)); done"
            );
            self.laptop(&script).map(|text| median(&numbers(&text)) / 1_000.0)
        };
        self.laptop(&format!("echo '{SEED}' > seed.yaml; corebox deploy --name seed seed.yaml"))?;

        let mut all = Vec::new();
        for range in ["4 10", "11 1000"] {
            let script = format!("sudo bash -euc {} {range}", quoted(CROWD));
            self.0.cluster.machine(1).ssh().run_within(&script, BOOT * 10)?;
            all.push(COMMANDS.into_iter().map(time).collect::<Result<Vec<_>, _>>()?);
        }
        for (((what, ..), few), many) in COMMANDS.into_iter().zip(&all[0]).zip(&all[1]) {
            figures.add(&format!("{what} among 10 stacks"), "ms", None, *few);
            figures.add(&format!("{what} among 1000 ÷ among 10"), "", Some(2.0), many / few);
        }
        Ok(())
    }

    /// The earlier lines, of which the page gets 200, do not count.
    fn logs(&self, figures: &mut Figures) -> Result<(), LabError> {
        let page = r#"corebox dashboard > url & until grep -q '#' url; do sleep 0.1; done; url=$(cat url); sleep 2
            timeout 20 curl -sN -H "Authorization: Bearer ${url#*#}" ${url%#*}logs/clock.five"#;
        for (name, reader) in
            [("`logs -f`", "timeout 20 corebox logs -f --tail 200 clock"), ("the dashboard", page)]
        {
            let delays = numbers(&self.laptop(&format!(
                "{{ {reader} || true; kill $(jobs -p) 2> /dev/null || true; }} | {DELAYS}"
            ))?);
            if delays.is_empty() {
                return Err(LabError::Missing(format!("no line has reached {name}")));
            }
            figures.add(
                &format!("a line until {name} has it"),
                "ms",
                Some(1_000.0),
                median(&delays),
            );
        }
        Ok(())
    }
}
