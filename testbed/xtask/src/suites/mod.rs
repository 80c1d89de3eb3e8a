//! `cargo xtask test` and `check`: selects suites, and runs those that this computer can run.
//!
//! ```text
//!   words ─▶ suites of the table ─▶ prepare: build, install ─▶ each in its turn ─▶ results
//! ```
//!
//! **Not here:** the environment of a test, which `.cargo/test-runner` sets.

mod results;
mod soak;
mod table;
#[cfg(test)]
mod workflows;

use std::thread::ScopedJoinHandle;
use std::time::Instant;

use self::results::{Outcome, Row};
use self::table::Turn::{Alone, Background, Beside, Foreground, Idle, Late};
use self::table::{SOAK_OF_RELEASE, SUITES, Suite, Tier, Turn};
use crate::packages::{self, Need};
use crate::run::{Failure, Invocation, root, say};
use crate::{build, nextest, peers, probes};

/// Suites of `cargo xtask check`.
const FAST_SUITES: &[&str] = &["check", "unit", "tidy"];

/// Runs the suites that the words select.
pub(crate) fn test(words: &[&str]) -> Result<(), Failure> {
    let end = words.iter().position(|word| *word == "--").unwrap_or(words.len());
    let cases = words.get(end + 1..).unwrap_or_default();
    let (options, names): (Vec<&str>, Vec<&str>) =
        words[..end].iter().partition(|word| word.starts_with('-'));
    let suites = select(&options, &names)?;
    nextest::ensure()?;

    if options == ["--prepare"] {
        return report(&prepare(&suites));
    }
    if !names.is_empty() || !cases.is_empty() {
        return report(&suites.iter().map(|suite| run_one(suite, cases)).collect::<Vec<_>>());
    }

    let begun = Instant::now();
    let mut rows = prepare(&suites);
    // The first row is the build. Without a package, only the suites that need it fail.
    if rows[0].outcome == Outcome::Passed {
        rows.extend(run_in_turns(&suites, obstacle));
    }

    let verdict = report(&rows);
    say(&format!(
        "\nThe run took {} s. Some steps ran at the same time.",
        begun.elapsed().as_secs()
    ));
    say(&left_out(&suites));
    verdict
}

/// Runs the fast suites.
pub(crate) fn check() -> Result<(), Failure> {
    test(FAST_SUITES)
}

fn select(options: &[&str], names: &[&str]) -> Result<Vec<&'static Suite>, Failure> {
    let usage = |text: String| Err(Failure::Usage(text));
    let tiers: &[Tier] = match (options, names) {
        (["--release"], ["soak"]) => return Ok(vec![&SOAK_OF_RELEASE]),
        (["--release"], _) => return usage("`--release` is for the suite `soak` alone".to_owned()),
        ([] | ["--prepare"], []) => &[Tier::Quick, Tier::Rest],
        ([], _) | (["--soak"], []) => &[Tier::Quick, Tier::Rest, Tier::Soak],
        (["--quick"], _) => &[Tier::Quick],
        (["--rest"], _) => &[Tier::Rest],
        _ => return usage(format!("cannot use `{}`", [options, names].concat().join(" "))),
    };

    let mut suites: Vec<_> = SUITES.iter().filter(|suite| tiers.contains(&suite.tier)).collect();
    if let Some(name) = names.iter().find(|name| !suites.iter().any(|suite| suite.is_named(name))) {
        let all: Vec<_> = suites.iter().map(|suite| suite.name).collect();
        return usage(format!("no suite `{name}`; there are {}", all.join(" ")));
    }
    suites.retain(|suite| names.is_empty() || names.iter().any(|name| suite.is_named(name)));
    Ok(suites)
}

/// Names the suites of the other tiers, with their commands.
fn left_out(selected: &[&Suite]) -> String {
    let commands = [
        (Tier::Quick, "`cargo xtask test --quick` runs them"),
        (
            Tier::Rest,
            "`cargo xtask test --rest` runs them; most need root, and it installs packages",
        ),
        (Tier::Soak, "`cargo xtask test cross soak` runs them, in eight hours or more"),
    ];
    let others =
        commands.into_iter().filter(|(tier, _)| selected.iter().all(|suite| suite.tier != *tier));

    let lines = others.map(|(tier, command)| {
        let names = SUITES.iter().filter(|suite| suite.tier == tier).map(|suite| suite.name);
        format!("Left out: {}\n  {command}", names.collect::<Vec<_>>().join(" "))
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the reason if this computer cannot run a suite, whatever this user installs.
fn obstacle(suite: &Suite) -> Option<String> {
    packages::unmet(suite.needs)
        .or_else(|| suite.needs.iter().find_map(|need| probes::unmet(probes::of(*need))))
}

/// Builds the suites. Meanwhile it installs the packages, clients and peers of those that can run.
fn prepare(suites: &[&Suite]) -> Vec<Row> {
    // It is missing before the first run.
    std::fs::remove_dir_all(root().join("target/tmp/homes")).ok();
    if suites.iter().all(|suite| suite.tier == Tier::Quick) {
        return vec![timed("build", || {
            build::tests("--test=cli --test=cluster --test=sim").into()
        })];
    }

    let possible = suites.iter().filter(|suite| obstacle(suite).is_none());
    let needs: Vec<_> = possible.flat_map(|suite| suite.needs).copied().collect();
    std::thread::scope(|scope| {
        let installed = scope.spawn(|| timed("install", || install(&needs).into()));
        vec![timed("build", || build::tests("--test=*").into()), join(installed)]
    })
}

fn install(needs: &[Need]) -> Result<(), Failure> {
    packages::ensure(needs)?;
    if needs.contains(&Need::Clients) {
        table::install_peers()?;
    }
    if needs.contains(&Need::Image) {
        peers::registry()?;
    }
    Ok(())
}

/// Runs suites, each in its [`Turn`].
fn run_in_turns(suites: &[&Suite], obstacle: fn(&Suite) -> Option<String>) -> Vec<Row> {
    let finish = |thread: ScopedJoinHandle<'_, (Row, String)>| {
        let (row, output) = join(thread);
        say(&output);
        row
    };

    std::thread::scope(|scope| {
        let mut rows = Vec::new();
        let mut running = Vec::new();
        let mut idle = Vec::new();
        for suite in suites {
            if [Late, Alone].contains(&suite.turn) {
                rows.extend(running.drain(..).map(finish));
            }
            if let Some(why) = obstacle(suite) {
                rows.push(timed(suite.name, || Outcome::CannotRun(why)));
            } else if [Background, Idle, Late, Beside].contains(&suite.turn) {
                say(&format!("── {}: in the background, its output follows later ──", suite.name));
                let threads =
                    if [Background, Idle].contains(&suite.turn) { &mut idle } else { &mut running };
                let start = priority(suite.turn);
                threads.push(scope.spawn(move || in_background(suite, start)));
            } else {
                rows.push(in_foreground(suite, &[]));
            }
        }
        rows.extend(running.into_iter().chain(idle).map(finish));
        rows
    })
}

fn run_one(suite: &Suite, cases: &[&str]) -> Row {
    match obstacle(suite) {
        Some(why) => timed(suite.name, || Outcome::CannotRun(why)),
        None => in_foreground(suite, cases),
    }
}

fn in_foreground(suite: &Suite, cases: &[&str]) -> Row {
    say(&format!("── {} ──", suite.name));
    timed(suite.name, || packages::ensure(suite.needs).and_then(|()| (suite.run)(cases)).into())
}

/// Returns the start of a background suite's command. It may copy from `target`, so call it before the next suite builds.
fn priority(turn: Turn) -> Result<Invocation, Failure> {
    Ok(match turn {
        Idle => Invocation::line("chrt --idle 0").env("CARGO_TARGET_DIR", build::lint_directory()?),
        Background => Invocation::line("nice -n 19"),
        Foreground | Beside | Late | Alone => Invocation::line("nice -n 0"),
    })
}

/// Runs a suite in another process, which fails unless the suite has run. Returns its output too.
fn in_background(suite: &Suite, start: Result<Invocation, Failure>) -> (Row, String) {
    let mut text = String::new();
    let run = || {
        let tier = if suite.tier == Tier::Quick { "--quick" } else { "--rest" };
        // A build may replace the file of this program at any time.
        let xtask = format!("/proc/{}/exe", std::process::id());

        let output = start?.args([&xtask, "test", tier, suite.name]).capture(|_| ())?;
        text = output.text;
        if output.status.success() {
            Ok(())
        } else {
            Err(Failure::First(nextest::failures_in(&text)))
        }
    };
    (timed(suite.name, || run().into()), text)
}

fn timed(name: &'static str, work: impl FnOnce() -> Outcome) -> Row {
    let begun = Instant::now();
    Row { name, outcome: work(), took: begun.elapsed() }
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn report(rows: &[Row]) -> Result<(), Failure> {
    say(&results::summary(rows));
    results::verdict(rows, std::env::var("CI").is_ok_and(|value| value == "true"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(options: &[&str], names: &[&str]) -> Vec<&'static str> {
        let mut names: Vec<_> =
            select(options, names).unwrap().iter().map(|suite| suite.name).collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn suite_that_cannot_run_is_never_shown_as_passed() {
        let turns = [Foreground, Background, Beside, Idle, Late, Alone];
        let suites = turns.map(|turn| table::suite("any", Tier::Rest, turn, &[], |_| Ok(())));

        let rows = run_in_turns(&suites.each_ref(), |_| Some("it needs root".to_owned()));
        let summary = results::summary(&rows);
        assert_eq!(summary.matches("CANNOT RUN").count(), turns.len(), "{summary}");
        assert!(!summary.contains("passed") && summary.contains("it needs root"), "{summary}");
    }

    #[test]
    fn both_tiers_together_run_each_suite_once() {
        let mut both = [selected(&["--quick"], &[]), selected(&["--rest"], &[])].concat();
        both.sort_unstable();
        assert_eq!(both, selected(&[], &[]));
        assert_eq!(both.len(), SUITES.iter().filter(|suite| suite.tier != Tier::Soak).count());
    }

    #[test]
    fn quick_run_names_all_that_it_leaves_out() {
        let text = left_out(&select(&["--quick"], &[]).unwrap());
        for suite in SUITES {
            let is_named = text.split_whitespace().any(|word| word == suite.name);
            assert_eq!(is_named, suite.tier != Tier::Quick, "{}: {text}", suite.name);
        }
    }

    #[test]
    fn name_of_a_suite_selects_all_its_parts() {
        assert_eq!(selected(&[], &["cluster"]), ["cluster", "cluster/long", "cluster/peers"]);
        assert_eq!(selected(&["--quick"], &["cluster"]), ["cluster"]);
        assert_eq!(selected(&[], FAST_SUITES), ["check", "tidy", "unit", "unit/apt", "unit/ext4"]);
        assert!(select(&["--quick"], &["vm"]).is_err() && select(&["--quik"], &[]).is_err());
    }

    #[test]
    fn runner_hides_the_developers_settings() {
        let names = [
            "HOME",
            "XDG_CONFIG_HOME",
            "COREBOX_CONTEXT",
            "ETCDCTL_ENDPOINTS",
            "http_proxy",
            "SSH_AUTH_SOCK",
        ];
        let env = Invocation::isolated("env").env("COREBOX_BIN", "kept");
        let env = names.into_iter().fold(env, |env, name| env.env(name, "mine")).text().unwrap();

        assert_eq!(env.lines().find(|line| line.ends_with("=mine")), None);
        assert!(env.contains("COREBOX_BIN=kept"));
        assert!(std::env::var("HOME").unwrap().contains("/target/tmp/homes/"), "cargo uses it too");
    }
}
