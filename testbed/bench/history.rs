//! Cost of the history and the copies of logs in an idle cluster, and the size and the speed of a full week.

use std::path::Path;
use std::time::{Duration, Instant};

use base::clock::{Clock as _, SystemClock};
use base::random::Random;
use clap::Args;
use fleet::daemon::history::archive::Archive;
use fleet_api::wire::history::{KEPT_SECONDS, MINUTE, Sample};
use rpc::wire::requests::Counts;
use testbed::error::LabError;
use testbed::hosting::Hosting;
use testbed::process::{Lifetime, Program};

use crate::figures::Figures;
use crate::idle::{self, MEMBERS};

const ROWS: [&str; 2] = ["idle", "week"];
const ROUNDS: usize = 3;
const SERVICES: u32 = 100;
const TIMEOUT: Duration = Duration::from_mins(1);

/// The cgroups of our daemons, with the programs that they run.
const GROUPS: &str = "/sys/fs/cgroup/corebox.slice \
    $(ls -d /sys/fs/cgroup/system.slice/corebox-*.service /sys/fs/cgroup/system.slice/vulcand.service)";
/// Without these directories, fleetd keeps no history and no copies, and vulcand no access log.
const WITHOUT: &str = "for unit in fleet vulcand; do
        mkdir -p /run/systemd/system/$unit.service.d
        printf '[Service]\\nStateDirectory=\\nLogsDirectory=\\n' > /run/systemd/system/$unit.service.d/without.conf
    done";
const WITH: &str = "rm -f /run/systemd/system/*.service.d/without.conf";
const SWAP: &str = "systemctl stop fleet; state=/var/lib/corebox/fleet
    rm -rf $state/*; mkdir $state/history; tar -C $state/history -xzf week.tgz";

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
        if row == "idle" { at_rest(&hosting, figures) } else { week(&hosting, figures) }
    })
}

/// Returns the sum of the numbers that a script prints on the members.
fn sum(hosting: &Hosting, script: &str) -> Result<f64, LabError> {
    let texts = MEMBERS.map(|number| hosting.root(number, script));
    let text = texts.into_iter().collect::<Result<String, _>>()?;
    text.split_whitespace()
        .map(|word| word.parse::<f64>().or(Err(LabError::Missing(text.clone()))))
        .sum()
}

fn at_rest(hosting: &Hosting, figures: &mut Figures) -> Result<(), LabError> {
    let cpu = format!(
        "for group in {GROUPS}; do awk '/usage_usec/ {{ print $2 }}' $group/cpu.stat; done"
    );
    let memory = format!(
        "for id in $(find {GROUPS} -name cgroup.procs -exec cat {{}} +); do awk '/RssAnon/ {{ print $2 }}' /proc/$id/status || true; done"
    );
    let mut measure = |name: &str, change: &str| {
        sum(
            hosting,
            &format!("{change}; systemctl daemon-reload; systemctl restart fleet vulcand"),
        )?;
        hosting.until("corebox status")?;

        let percent = idle::rate(|| sum(hosting, &cpu))? / 1e4 / 3.0;
        let mebibytes = sum(hosting, &memory)? / 1_024.0 / 3.0;
        figures.add(
            &format!("a member's daemons {name}: CPU time"),
            "‰ of a core",
            None,
            percent * 10.0,
        );
        figures.add(&format!("a member's daemons {name}: memory"), "MiB", None, mebibytes);
        Ok::<_, LabError>([percent, mebibytes])
    };

    idle::deploy_stacks(hosting, "1 10")?;
    let mut ratios = Vec::new();
    for _ in 0..ROUNDS {
        let without = measure("without history", WITHOUT)?;
        let with = measure("with it", WITH)?;
        ratios.push([0, 1].map(|at| with[at] / without[at]));
    }
    for [cpu, memory] in ratios {
        figures.add("CPU time with ÷ without", "", Some(1.15), cpu);
        figures.add("memory with ÷ without", "", Some(1.15), memory);
    }
    Ok(())
}

/// Writes the history of a machine on which each service has requests in each minute.
fn fill(directory: &Path) -> std::io::Result<()> {
    let mut archive = Archive::at(directory.to_owned());
    let random = Random::seeded(1);
    let now = SystemClock.now().as_secs() / MINUTE;

    for minute in now - KEPT_SECONDS / MINUTE..now {
        let mut sample =
            Sample { time: minute * MINUTE, millis: 60_000, cores: 2, ..Sample::default() };
        for name in (0..SERVICES).map(|number| format!("web.customer-{number}")) {
            let mut counts = Counts::default();
            for _ in 0..30 {
                counts.record(200, Duration::from_micros(500 << random.below(10)));
            }
            sample.routes.insert(name.clone(), counts);
            sample
                .services
                .insert(name, [random.below(9_000), 100_000 + random.below(9_000), 0].into());
        }
        archive.append(&sample)?;
    }
    Ok(())
}

fn week(hosting: &Hosting, figures: &mut Figures) -> Result<(), LabError> {
    let directory = hosting.cluster.lab().folder("history")?;
    fill(&directory).map_err(LabError::file("fill", &directory))?;
    let path = directory.with_extension("tgz");
    Program::line("tar -czf").arg(&path).arg("-C").arg(&directory).arg(".").run(TIMEOUT)?;
    let archive = std::fs::read(&path).map_err(LabError::file("read", &path))?;
    for number in MEMBERS {
        hosting.cluster.machine(number).ssh().put("week.tgz", &archive)?;
        hosting.root(number, SWAP)?;
    }
    sum(hosting, "systemctl start fleet")?;
    hosting.until("corebox status")?;
    let own = sum(hosting, "du -sk /var/lib/corebox/fleet/history | cut -f 1")?;
    figures.add(
        "a week of 100 services with routes, on each machine",
        "MB",
        Some(100.0),
        own * 1.024e-3 / 3.0,
    );

    let log = hosting.operator.home.join("dashboard.log");
    let _dashboard =
        hosting.operator.program("exec corebox dashboard").start(Lifetime::Owned, &log)?;
    let url = hosting.until("grep ^http dashboard.log")?;
    let (root, token) = url.trim().split_once('#').unwrap_or_default();
    let charts = |seconds| {
        format!("curl -sSf -H 'Authorization: Bearer {token}' {root}charts?seconds={seconds}")
    };

    // The members first copy each other's history.
    std::thread::sleep(idle::SETTLING);
    for _ in 0..ROUNDS {
        for (name, command) in [
            ("`stats` of a day", "corebox stats".to_owned()),
            ("`stats` of a week", "corebox stats --since 7d".to_owned()),
            ("the charts of an hour", charts(3_600)),
            ("the charts of a day", charts(86_400)),
            ("the charts of a week", charts(604_800)),
        ] {
            let began = Instant::now();
            hosting.operator.run(&format!("{command} > figures; grep -q customer-99 figures"))?;
            figures.add(name, "ms", Some(1_000.0), began.elapsed().as_secs_f64() * 1_000.0);
        }
    }
    Ok(())
}
