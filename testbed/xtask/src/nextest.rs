//! Runs tests with cargo-nextest, which it installs into `target` if necessary.

use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::sync::LazyLock;

use crate::build::Build;
use crate::run::{Failure, Invocation, root, say};

/// Version that is installed, unless the user has this one or a later one.
const VERSION: &str = "0.9.143";
/// Exit code for a filter that matches no test.
const NO_TESTS_RUN: i32 = 4;
/// Number of lines of a panic that belong to a reason.
const PANIC_LINES: usize = 6;

static USER_HAS_IT: LazyLock<bool> = LazyLock::new(|| {
    Invocation::cargo("nextest --version").text().is_ok_and(|text| is_recent(&text))
});

/// Reads the output of `--version`.
fn is_recent(output: &str) -> bool {
    let numbers = |version: &str| {
        version.split('.').map_while(|part| part.parse().ok()).collect::<Vec<u32>>()
    };
    output.split_whitespace().nth(1).is_some_and(|version| numbers(version) >= numbers(VERSION))
}

fn own_directory() -> PathBuf {
    root().join(format!("target/tools/nextest-{VERSION}"))
}

fn own_program() -> PathBuf {
    own_directory().join("bin/cargo-nextest")
}

/// Installs cargo-nextest if it is missing.
pub(crate) fn ensure() -> Result<(), Failure> {
    if *USER_HAS_IT || own_program().exists() {
        return Ok(());
    }

    say(&format!(
        "building the test runner cargo-nextest {VERSION} into `target`; this takes minutes"
    ));
    // It only starts other programs, so an optimized build would not pay.
    Invocation::cargo(&format!("install --locked --debug cargo-nextest@{VERSION} --root"))
        .args([own_directory()])
        .env("CARGO_PROFILE_DEV_DEBUG", "false")
        .run()
}

/// Returns the command for `run` or `list`, with the flags that select tests.
pub(crate) fn command(verb: &str, selection: &str) -> Invocation {
    let program =
        if *USER_HAS_IT { Invocation::cargo("") } else { Invocation::program(own_program()) };
    program
        .args(["nextest", verb, "--profile", "ci", "--workspace"])
        .args(selection.split_whitespace())
}

/// Runs tests on the program and the image of `build`.
pub(crate) fn run(build: Build, selection: &str, cases: &[&str]) -> Result<(), Failure> {
    let step = build.environment(command("run", selection).args(cases));
    // nextest shows its progress only if it writes to the terminal itself.
    let (status, reason) = if std::io::stderr().is_terminal() {
        (step.status()?, "see its output above".to_owned())
    } else {
        let output = step.run_shown()?;
        (output.status, failures_in(&output.text))
    };

    match status.code() {
        Some(0) => Ok(()),
        Some(NO_TESTS_RUN) if !cases.is_empty() => Err(Failure::NoTests),
        _ => Err(Failure::First(reason)),
    }
}

/// Returns the errors of cargo and the failed tests in an output, with the first lines of their panics.
pub(crate) fn failures_in(output: &str) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_version_is_not_used() {
        let outputs = [
            "cargo-nextest 0.9.99",
            "",
            "cargo-nextest 0.9.143 (60fa45f63)",
            "cargo-nextest 0.10.0",
        ];
        assert_eq!(outputs.map(is_recent), [false, false, true, true]);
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
}
