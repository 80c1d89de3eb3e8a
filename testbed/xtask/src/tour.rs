//! `cargo xtask tour`: runs the commands of `docs/tour.md`.

use std::fs;
use std::path::PathBuf;

use crate::build::{self, Build};
use crate::packages::{self, Need};
use crate::pages::{Block, blocks};
use crate::run::{Failure, Invocation, root, say};

const PAGE: &str = "docs/tour.md";
/// Timeout for a block in seconds. The longest one builds the programs.
const BLOCK_SECONDS: &str = "600";

/// Guard that removes the cluster of the tour.
#[derive(Debug)]
struct ClusterGuard;

impl Drop for ClusterGuard {
    fn drop(&mut self) {
        if let Err(failure) = build::run_testbed(Build::Dev, "down", &[]) {
            say(&format!("the tour's cluster stays: {failure}"));
        }
    }
}

/// File with the exported variables of the blocks. It is removed at the end, since an environment
/// can have secrets.
#[derive(Debug)]
struct State(PathBuf);

impl State {
    fn fresh() -> Self {
        let state = Self(root().join("target/tour.sh"));
        state.remove();
        state
    }

    fn remove(&self) {
        // The file may be missing.
        fs::remove_file(&self.0).ok();
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.remove();
    }
}

/// Runs all blocks of the page.
pub(crate) fn walk() -> Result<(), Failure> {
    let text = fs::read_to_string(root().join(PAGE))
        .map_err(|error| Failure::First(format!("cannot read {PAGE}: {error}")))?;
    let blocks = blocks(&text).map_err(|error| Failure::First(format!("{PAGE}: {error}")))?;
    build::programs(&build::LOCAL_PROGRAMS)?;
    packages::ensure(&[Need::NoLab])?;
    let down = ClusterGuard;
    let state = State::fresh();
    let walked = blocks.iter().try_for_each(|block| run(block, &state));
    drop(down);
    walked
}

fn run(block: &Block, state: &State) -> Result<(), Failure> {
    for line in block.script.lines() {
        say(&format!("$ {line}"));
    }
    // The next block gets the exported variables of this one.
    let script = format!(
        "if [ -e \"$COREBOX_TOUR_STATE\" ]; then . \"$COREBOX_TOUR_STATE\"; fi\n\
         trap 'export -p > \"$COREBOX_TOUR_STATE\"' EXIT\n{}",
        block.script
    );
    let step = Invocation::isolated(&format!(
        "timeout --kill-after=5 {BLOCK_SECONDS} bash -euo pipefail -c"
    ));
    let output = step.args([&script]).env("COREBOX_TOUR_STATE", &state.0).run_shown()?;
    if !output.status.success() {
        let (line, printed) = (block.line, output.text.trim_end());
        return Err(Failure::First(format!("{PAGE} line {line}: the block failed\n{printed}")));
    }
    block.check(PAGE, &output.text).map_err(Failure::First)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_starts_and_stops_a_cluster() {
        let page = fs::read_to_string(root().join(PAGE)).unwrap();
        let blocks = blocks(&page).unwrap();
        let has = |words: &str| blocks.iter().any(|block| block.script.contains(words));
        assert!(has("cargo xtask up --local") && has("cargo xtask down"));
    }
}
