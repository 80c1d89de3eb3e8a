//! The client for macOS. Zig links it, so the build needs no Mac and no SDK.

use std::path::PathBuf;

use crate::board;
use crate::build::Build;
use crate::packages::{self, Need};
use crate::run::{Failure, Invocation, root};

const TARGET: &str = "aarch64-apple-darwin";
/// Versions and hashes of the tools.
const TOOLS: &str = "testbed/xtask/zigbuild.txt";

/// Builds the program, and returns its path.
pub(crate) fn build(build: Build) -> Result<PathBuf, Failure> {
    let tools = tools()?;
    let profile = (build == Build::Release).then_some("--release");
    let cargo = Invocation::program(tools.join("bin/cargo-zigbuild"))
        .args(["zigbuild", "--package", "corebox", "--bin", "corebox", "--target", TARGET])
        .args(profile)
        .env("CARGO_ZIGBUILD_ZIG_PATH", tools.join("ziglang/zig"));

    board::for_target(cargo, TARGET)?.run()?;
    Ok(build.output(TARGET).join("corebox"))
}

/// Installs the tools, unless these versions are there. Returns their directory.
fn tools() -> Result<PathBuf, Failure> {
    let directory = root().join("target/tools/zigbuild");
    let installed = directory.join("installed");
    if Invocation::line("cmp").args([&*installed, TOOLS.as_ref()]).silently() {
        return Ok(directory);
    }

    packages::ensure(&[Need::Pip])?;
    let pip = "python3 -m pip install --quiet --disable-pip-version-check --no-deps --upgrade --requirement";
    Invocation::line(pip).args([TOOLS, "--target"]).args([&directory]).run()?;
    Invocation::line("cp").args([TOOLS.as_ref(), &*installed]).run()?;
    Ok(directory)
}
