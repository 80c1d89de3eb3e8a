//! `cargo xtask test` and `check`: the test suites with their requirements and results.

use std::io::IsTerminal as _;
use std::path::Path;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use self::Turn::{Alone, Background, Beside, Foreground, Idle, Late};
use crate::build::{self, Build};
use crate::clients;
use crate::dist::Dist;
use crate::operate;
use crate::packages::{self, Need};
use crate::peers;
use crate::released;
use crate::run::{Failure, Invocation, say};
use crate::tour;

/// Test suite, as described in `docs/testing.md`.
#[derive(Debug)]
struct Suite {
    name: &'static str,
    needs: &'static [Need],
    turn: Turn,
    run: fn(&[&str]) -> Result<(), Failure>,
}

/// Place of a suite in a run of all suites.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    /// It runs before the next suite.
    Foreground,
    /// It mostly waits, so it runs beside the next suites.
    Beside,
    /// Its results do not depend on time, so it uses the CPU time that the later suites leave.
    Background,
    /// Like `Background`, with an even lower priority and a target directory of its own.
    Idle,
    /// It waits for the suites before it, and then runs beside the next one.
    Late,
    /// It needs all CPUs, so it waits for the suites before it that have the normal priority.
    Alone,
}

const NODES: &[Need] = &[Need::Network, Need::Nodes, Need::Image, Need::Gateway, Need::Browser];
const MACHINES: &[Need] = &[Need::Network, Need::Machines, Need::Image, Need::Drives];

/// All suites. The fastest ones are first, so that most failures show early.
const SUITES: &[Suite] = &[
    Suite { name: "check", needs: &[], turn: Idle, run: lints },
    Suite { name: "unit", needs: &[], turn: Foreground, run: unit },
    Suite { name: "tidy", needs: &[], turn: Foreground, run: |cases| quick("tidy", cases) },
    Suite {
        name: "cli",
        needs: &[Need::Sandbox],
        turn: Foreground,
        run: |cases| quick("cli", cases),
    },
    Suite {
        name: "tour",
        needs: &[],
        turn: Foreground,
        run: |_| tour::walk().and_then(|()| operate::run()),
    },
    Suite { name: "nodes", needs: NODES, turn: Beside, run: nodes },
    Suite {
        name: "cluster",
        needs: &[Need::Archive, Need::Clients, Need::Sandbox],
        turn: Foreground,
        run: cluster,
    },
    Suite {
        name: "netns",
        needs: &[Need::Network, Need::Plugins, Need::Faults, Need::Ignition, Need::Drives],
        turn: Foreground,
        run: |cases| quick("netns", cases),
    },
    Suite { name: "dist", needs: &[Need::Image, Need::Dist], turn: Late, run: dist },
    Suite {
        name: "kubernetes",
        needs: &[Need::Network, Need::Nodes, Need::Image, Need::CondaForge],
        turn: Foreground,
        run: kubernetes,
    },
    Suite { name: "sim", needs: &[], turn: Background, run: |cases| quick("sim", cases) },
    Suite { name: "vm", needs: MACHINES, turn: Alone, run: machines },
    Suite { name: SOAK, needs: MACHINES, turn: Alone, run: |cases| soak(Build::Dev, cases) },
];

/// Suite that runs only on request: it takes as long as all others together.
const SOAK: &str = "soak";
/// The same suite with the program of `cargo xtask dist`.
const SOAK_OF_RELEASE: Suite =
    Suite { name: SOAK, needs: MACHINES, turn: Alone, run: |cases| soak(Build::Release, cases) };

/// Suites of `cargo xtask check`.
const FAST_SUITES: &[&str] = &["check", "unit", "tidy"];

/// Result of a suite.
#[derive(Debug, Clone, PartialEq, Eq)]
enum SuiteResult {
    Passed,
    /// It has failed for this reason.
    Failed(String),
    Impossible,
}

/// Number of lines of a reason that are repeated at the end of a run.
const REASON_LINES_MAX: usize = 40;
/// Number of lines of a panic that belong to a reason.
const PANIC_LINES: usize = 6;

/// Name, result and duration of a suite.
type Row = (&'static str, SuiteResult, Duration);

/// Runs the named suites, or all of them.
pub(crate) fn test(words: &[&str]) -> Result<(), Failure> {
    let end = words.iter().position(|word| *word == "--").unwrap_or(words.len());
    let (names, cases) = (&words[..end], words.get(end + 1..).unwrap_or_default());
    let is_whole = names == ["--soak"];
    if is_whole || names.is_empty() {
        let begun = Instant::now();
        let suites: Vec<_> = SUITES.iter().filter(|suite| is_whole || suite.name != SOAK).collect();
        let result = report(&run_all(&suites, cases)?);
        say(&format!(
            "\nThe run took {} s. Some steps ran at the same time.",
            begun.elapsed().as_secs()
        ));
        if !is_whole {
            say("The suite `soak` was not run: `cargo xtask test soak`");
        }
        return result;
    }
    if names.contains(&"--release") {
        if !matches!(names, [SOAK, _] | [_, SOAK]) {
            return Err(Failure::Usage("`--release` is for the suite `soak` alone".to_owned()));
        }
        ensure_nextest()?;
        return report(&[in_foreground(&SOAK_OF_RELEASE, cases)]);
    }
    if let Some(name) = names.iter().find(|name| !SUITES.iter().any(|suite| suite.name == **name)) {
        let all: Vec<_> = SUITES.iter().map(|suite| suite.name).collect();
        return Err(Failure::Usage(format!("no suite `{name}`; there are {}", all.join(" "))));
    }
    run_named(names, cases)
}

/// Runs the fast suites.
pub(crate) fn check() -> Result<(), Failure> {
    run_named(FAST_SUITES, &[])
}

/// Runs suites one after the other.
fn run_named(names: &[&str], cases: &[&str]) -> Result<(), Failure> {
    ensure_nextest()?;
    let suites = SUITES.iter().filter(|suite| names.contains(&suite.name));
    report(&suites.map(|suite| in_foreground(suite, cases)).collect::<Vec<_>>())
}

/// Runs suites, each in its [`Turn`].
fn run_all(suites: &[&'static Suite], cases: &[&str]) -> Result<Vec<Row>, Failure> {
    ensure_nextest()?;
    let [installed, built] = prepare(suites);
    let is_built = built.1 == SuiteResult::Passed;
    // Without a package, only the suites that need it fail.
    let mut rows = vec![installed, built];
    if !is_built {
        return Ok(rows);
    }
    let finish = |thread: ScopedJoinHandle<'_, (Row, String)>| {
        let (row, output) = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        say(&output);
        row
    };
    let lint_directory = &build::lint_directory()?;
    std::thread::scope(|scope| {
        let mut running = Vec::new();
        let mut idle = Vec::new();
        for suite in suites {
            if [Late, Alone].contains(&suite.turn) {
                rows.extend(running.drain(..).map(finish));
            }
            if [Background, Idle, Late, Beside].contains(&suite.turn) {
                say(&format!("── {}: in the background, its output follows later ──", suite.name));
                let is_idle = [Background, Idle].contains(&suite.turn);
                let threads = if is_idle { &mut idle } else { &mut running };
                threads.push(scope.spawn(move || in_background(suite, cases, lint_directory)));
            } else {
                rows.push(in_foreground(suite, cases));
            }
        }
        rows.extend(running.into_iter().chain(idle).map(finish));
    });
    Ok(rows)
}

/// Installs the packages, clients and peers of the suites while the compiler runs.
fn prepare(suites: &[&Suite]) -> [Row; 2] {
    let possible = suites.iter().filter(|suite| packages::unmet(suite.needs).is_none());
    let needs: Vec<_> = possible.flat_map(|suite| suite.needs).copied().collect();
    let install = || {
        packages::ensure(&needs)?;
        clients::install()?;
        peers::unpack()?;
        peers::registry()
    };
    let step = |name, work: &dyn Fn() -> Result<(), Failure>| {
        let begun = Instant::now();
        let failed = work().err().map(|failure| SuiteResult::Failed(failure.to_string()));
        (name, failed.unwrap_or(SuiteResult::Passed), begun.elapsed())
    };
    std::thread::scope(|scope| {
        let installed = scope.spawn(|| step("install", &install));
        let built = step("build", &build::everything);
        [installed.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), built]
    })
}

fn in_foreground(suite: &Suite, cases: &[&str]) -> Row {
    say(&format!("── {} ──", suite.name));
    let begun = Instant::now();
    (suite.name, one(suite, cases), begun.elapsed())
}

/// Runs a suite in another process. Returns its output too.
fn in_background(suite: &Suite, cases: &[&str], lint_directory: &Path) -> (Row, String) {
    let begun = Instant::now();
    let priority = match suite.turn {
        Idle => Invocation::line("chrt --idle 0").env("CARGO_TARGET_DIR", lint_directory),
        Background => Invocation::line("nice -n 19"),
        Foreground | Beside | Late | Alone => Invocation::line("nice -n 0"),
    };
    // A build may replace the file of this program at any time.
    let xtask = format!("/proc/{}/exe", std::process::id());
    let command = priority.args([&xtask, "test", suite.name, "--"]);
    let (result, output) = match command.args(cases).capture(|_| ()) {
        Ok(output) if output.success => (SuiteResult::Passed, output.text),
        Ok(output) => (SuiteResult::Failed(failures_in(&output.text)), output.text),
        Err(failure) => (SuiteResult::Failed(failure.to_string()), String::new()),
    };
    ((suite.name, result, begun.elapsed()), output)
}

/// Prints the results. The reasons of failures come again, since a long log may be cut to its end.
fn report(rows: &[Row]) -> Result<(), Failure> {
    for (name, result, _) in rows {
        if let SuiteResult::Failed(reason) = result {
            let lines: Vec<_> = reason.lines().take(REASON_LINES_MAX).collect();
            say(&format!("\nsuite {name}: {}", lines.join("\n")));
        }
    }
    say(&table(rows));
    check_results(rows, std::env::var("CI").is_ok_and(|value| value == "true"))
}

fn one(suite: &Suite, cases: &[&str]) -> SuiteResult {
    if let Some(why) = packages::unmet(suite.needs) {
        say(&format!("suite {} cannot run on this machine: {why}", suite.name));
        return SuiteResult::Impossible;
    }
    let done = packages::ensure(suite.needs).and_then(|()| (suite.run)(cases));
    match done {
        Ok(()) => SuiteResult::Passed,
        Err(failure) => {
            say(&format!("suite {}: {failure}", suite.name));
            SuiteResult::Failed(failure.to_string())
        }
    }
}

/// Returns an error if a suite failed. In CI, a suite that cannot run is a failure too.
fn check_results(rows: &[Row], is_ci: bool) -> Result<(), Failure> {
    let named = |counts: fn(&SuiteResult) -> bool| {
        let names = rows.iter().filter(|row| counts(&row.1)).map(|row| row.0);
        names.collect::<Vec<_>>().join(" ")
    };
    let failed = named(|result| matches!(result, SuiteResult::Failed(_)));
    let impossible = named(|result| *result == SuiteResult::Impossible);
    if !failed.is_empty() {
        return Err(Failure::First(format!("failed: {failed}")));
    }
    if !impossible.is_empty() && is_ci {
        return Err(Failure::First(format!("could not run here: {impossible}")));
    }
    Ok(())
}

fn table(rows: &[Row]) -> String {
    let lines = rows.iter().map(|(name, verdict, took)| {
        let verdict = match verdict {
            SuiteResult::Passed => "passed",
            SuiteResult::Failed(_) => "FAILED",
            SuiteResult::Impossible => "CANNOT RUN",
        };
        format!("\n{name:<10} {verdict:<12} {:>8.1}", took.as_secs_f64())
    });
    let head = format!("\n{:<10} {:<12} {:>8}", "STEP", "RESULT", "SECONDS");
    std::iter::once(head).chain(lines).collect()
}

fn lints(_: &[&str]) -> Result<(), Failure> {
    Invocation::cargo("fmt --all --check").run()?;
    for targets in build::ALL_TARGETS {
        Invocation::cargo(&format!("clippy --workspace {targets} -- -D warnings")).run()?;
    }
    Invocation::cargo("doc --workspace --no-deps --document-private-items")
        .env("RUSTDOCFLAGS", "-D warnings")
        .run()
}

fn unit(cases: &[&str]) -> Result<(), Failure> {
    nextest("--lib --bins", cases)?;
    if cases.is_empty() {
        // nextest does not run doc tests.
        Invocation::cargo("test --quiet --workspace --doc").run()?;
    }
    Ok(())
}

/// Runs the cases of a file in `testbed/suites` that are not part of `soak`.
fn quick(suite: &str, cases: &[&str]) -> Result<(), Failure> {
    build::programs(&["corebox"])?;
    nextest(&format!("--test {suite} --filterset !test(soak_)"), cases)
}

fn cluster(cases: &[&str]) -> Result<(), Failure> {
    clients::install()?;
    peers::unpack()?;
    quick("cluster", cases)
}

fn nodes(cases: &[&str]) -> Result<(), Failure> {
    prepare_nodes()?;
    build::package()?;
    nextest("--test nodes --filterset !test(kubernetes::)&!test(soak_)", cases)
}

/// Builds and fetches all that `try` would, since its test has no network.
fn prepare_nodes() -> Result<(), Failure> {
    peers::registry()?;
    peers::postgres()?;
    build::programs(&["testbed"])?;
    build::image(Build::Dev)
}

/// Takes the steps of `cargo xtask dist` with the build of the other suites, and checks the files.
fn dist(cases: &[&str]) -> Result<(), Failure> {
    Dist::in_all_formats().build(Build::Dev)?;
    nextest("--test vm --filterset test(dist::files_)", cases)
}

fn kubernetes(cases: &[&str]) -> Result<(), Failure> {
    build::image(Build::Dev)?;
    build::lab_kubernetes(build::KUBERNETES[0])?;
    nextest("--test nodes --filterset test(kubernetes::)", cases)
}

fn machines(cases: &[&str]) -> Result<(), Failure> {
    images(Build::Dev)?;
    nextest("--test vm --filterset !test(soak_)&!test(dist::)", cases)
}

fn soak(build: Build, cases: &[&str]) -> Result<(), Failure> {
    let what =
        "--test cluster --test netns --test nodes --test sim --test vm --filterset test(soak_)";
    let list = Invocation::cargo(&format!("nextest list --profile ci --workspace {what}"));
    let selected = list.args(cases).text()?;
    released::images(&selected)?;
    if build == Build::Release {
        build::released()?;
    }
    if selected.contains("members_are_updated") {
        released::programs()?;
    }
    if selected.contains("soak_disks") {
        packages::ensure(&[Need::Ignition, Need::Tpm])?;
    }
    if ["disk_use_levels_off", "soak_renewals", "soak_healing"]
        .iter()
        .any(|name| selected.contains(name))
    {
        packages::ensure(&[Need::Nodes])?;
    }
    if selected.contains("soak_guide") {
        peers::prometheus()?;
    }
    if ["soak_applications", "soak_chaos", "soak_guide"].iter().any(|name| selected.contains(name))
    {
        packages::ensure(&[Need::Nodes, Need::Archive, Need::CondaForge])?;
        peers::applications()?;
    }
    if selected.contains("soak_healing_replaces") {
        packages::ensure(&[Need::CondaForge])?;
        peers::s3()?;
    }
    if selected.contains("page_fits") || selected.contains("soak_browser") {
        packages::ensure(&[Need::Browser])?;
    }
    if selected.contains("testbed::nodes") {
        packages::ensure(NODES)?;
        prepare_nodes()?;
    }
    if selected.contains("testbed::vm") || selected.contains("demonstration") {
        images(build)?;
    }
    if selected.contains("soak_platform") || selected.contains("soak_live") {
        packages::ensure(&[Need::Platforms])?;
    }
    if selected.contains("soak_kubernetes") {
        // The control plane of two cases is on a container node.
        packages::ensure(&[Need::CondaForge, Need::Nodes])?;
        build::KUBERNETES.into_iter().try_for_each(build::lab_kubernetes)?;
    }
    if selected.contains("production_image") || selected.contains("releases_are_made") {
        packages::ensure(&[Need::Dist])?;
        build::released()?;
    }
    if selected.contains("soak_production_image") {
        Dist::default().build(Build::Release)?;
    }
    if selected.contains("soak_live") {
        build::live_image(build)?;
    }
    build::programs(&["corebox"])?;
    nextest_on(build, what, cases)
}

/// Builds the files that virtual machines boot and fetch.
fn images(build: Build) -> Result<(), Failure> {
    peers::registry()?;
    build::image(build)?;
    build::next_image(build)
}

fn nextest(what: &str, cases: &[&str]) -> Result<(), Failure> {
    nextest_on(Build::Dev, what, cases)
}

/// Runs tests on the program and the image of `build`.
fn nextest_on(build: Build, what: &str, cases: &[&str]) -> Result<(), Failure> {
    let step = Invocation::cargo(&format!("nextest run --profile ci --workspace {what}"));
    let step = build.environment(step.args(cases));
    // nextest shows its progress only if it writes to the terminal itself.
    if std::io::stderr().is_terminal() {
        return step.run();
    }
    let output = step.run_shown()?;
    if output.success { Ok(()) } else { Err(Failure::First(failures_in(&output.text))) }
}

/// Returns the errors of cargo and the failed tests in an output, with the first lines of their panics.
fn failures_in(output: &str) -> String {
    // nextest repeats the failed tests after its summary.
    let end = output.rfind("     Summary [").map_or(output, |at| &output[at..]);
    let (mut lines, mut left) = (Vec::new(), 0);
    for line in end.lines().map(str::trim).filter(|line| !line.is_empty()) {
        if line.contains(" panicked at ") {
            left = PANIC_LINES;
        } else if line.starts_with("note: run with `RUST_BACKTRACE") {
            left = 0;
        }
        let is_result = ["FAIL [", "TIMEOUT [", "SIG", "error", "Diff in "];
        if left > 0 || is_result.iter().any(|start| line.starts_with(start)) {
            lines.push(line);
        }
        left = left.saturating_sub(1);
    }
    lines.join("\n")
}

/// Installs cargo-nextest if it is missing.
pub(crate) fn ensure_nextest() -> Result<(), Failure> {
    if Invocation::cargo("nextest --version").silently() {
        return Ok(());
    }
    say("cargo-nextest runs the suites and is not here: cargo installs it, which takes minutes");
    // The flags of the workspace do not apply to this tool.
    Invocation::cargo("install --locked cargo-nextest").env("CARGO_BUILD_RUSTFLAGS", "").run()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suite_that_cannot_run_fails_only_in_ci() {
        let rows = [
            ("tidy", SuiteResult::Passed, Duration::ZERO),
            ("vm", SuiteResult::Impossible, Duration::ZERO),
        ];
        check_results(&rows, false).unwrap();
        assert_eq!(check_results(&rows, true).unwrap_err().to_string(), "could not run here: vm");
    }

    #[test]
    fn failed_suite_is_named() {
        let rows = [("cli", SuiteResult::Failed(String::new()), Duration::ZERO)];
        assert_eq!(check_results(&rows, false).unwrap_err().to_string(), "failed: cli");
        assert!(table(&rows).contains("cli        FAILED"));
    }

    #[test]
    fn reason_names_each_failed_test_once() {
        let failed = "        FAIL [   0.1s] (2/2) testbed::cli lists\n  stderr ───\n\n    \
                      thread 'lists' panicked at cli.rs:1:1:\n    no applet\n    \
                      note: run with `RUST_BACKTRACE=1`\n";
        let output = format!(
            "        PASS [   0.1s] (1/2) testbed::cli links\n{failed}     \
             Summary [   0.2s] 2 tests run\n{failed}error: test run failed\n"
        );
        assert_eq!(
            failures_in(&output),
            "FAIL [   0.1s] (2/2) testbed::cli lists\nthread 'lists' panicked at cli.rs:1:1:\n\
             no applet\nerror: test run failed"
        );
    }

    #[test]
    fn fast_suites_exist() {
        assert!(FAST_SUITES.iter().all(|name| SUITES.iter().any(|suite| suite.name == *name)));
    }
}
