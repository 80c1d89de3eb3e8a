//! `cargo xtask sim`: runs seeds of the simulation.

use std::process::ExitCode;

use clap::Parser;
use simulation::Setup;
use testbed::progress::say;
use testbed::seeds::range;

/// Simulate a cluster of the store from seeds, and report violated guarantees
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask sim")]
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
struct Arguments {
    /// Run one seed, and print its events
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Seeds to run: a number of seeds from 0 on, or `FROM..TO`
    #[arg(long, default_value = "500", value_parser = range)]
    seeds: std::ops::Range<u64>,
    /// Plant a known mistake, and stop at the first seed that finds it
    #[arg(long, value_name = "NAME")]
    r#break: Option<String>,
    /// Run machines with fleet instead of the clients
    #[arg(long)]
    fleet: bool,
    /// Run machines with a fenced unit instead of the clients
    #[arg(long, conflicts_with = "fleet")]
    fence: bool,
    /// Run machines that probe each other, and pause, crash or lose links
    #[arg(long, conflicts_with_all = ["fleet", "fence"])]
    failover: bool,
    /// Run members that heal, on machines that are wiped, moved and lost
    #[arg(long, conflicts_with_all = ["fleet", "fence", "failover", "break"])]
    healing: bool,
}

fn main() -> ExitCode {
    let Arguments { seed, seeds, r#break, fleet, fence, failover, healing } = Arguments::parse();
    if healing {
        return heal(seed.map_or(seeds, |seed| seed..seed + 1));
    }
    let setup = match (fleet, fence) {
        (true, _) => Setup::with_fleet,
        (_, true) => Setup::with_fence,
        _ if failover => Setup::with_failover,
        _ => Setup::new,
    };
    simulate(setup, seed, seeds, r#break.as_deref())
}

fn heal(seeds: std::ops::Range<u64>) -> ExitCode {
    let (mut runs, mut writes, mut found) = (0, 0, 0);
    for seed in seeds {
        runs += 1;
        match simulation::healing::run(seed) {
            Ok(acknowledged) => writes += acknowledged,
            Err(violation) => {
                found += 1;
                say(&format!("seed {seed}: {violation}"));
            }
        }
    }
    say(&format!("seeds: {runs}; writes: {writes}; seeds with a violation: {found}"));
    ExitCode::from(u8::from(found > 0))
}

/// Runs seeds. The exit code is a success if no seed found a violation, or if one found a planted
/// mistake.
fn simulate(
    setup: fn(u64) -> Setup,
    seed: Option<u64>,
    seeds: std::ops::Range<u64>,
    planted: Option<&str>,
) -> ExitCode {
    let mistakes = match planted.map(simulation::planted).transpose() {
        Ok(mistakes) => mistakes.unwrap_or_default(),
        Err(why) => {
            say(&format!("sim: {why}"));
            return ExitCode::from(64);
        }
    };
    let (range, keep_lines) = match seed {
        Some(seed) => (seed..seed + 1, true),
        None => (seeds, false),
    };
    let (mut runs, mut crashes, mut found) = (0, 0, 0);
    for seed in range {
        let outcome = simulation::run(&Setup { mistakes, keep_lines, ..setup(seed) });
        runs += 1;
        crashes += outcome.crashes;
        for line in &outcome.lines {
            say(line);
        }
        if let Some(violation) = &outcome.violation {
            found += 1;
            say(&format!("seed {seed}: {violation}"));
            if planted.is_some() {
                break;
            }
        } else if keep_lines || seed % 50 == 49 {
            say(&format!("seed {seed}: no violation; {outcome}"));
        }
    }
    say(&format!("seeds: {runs}; crashes: {crashes}; seeds with a violation: {found}"));
    ExitCode::from(u8::from((found > 0) != planted.is_some()))
}
