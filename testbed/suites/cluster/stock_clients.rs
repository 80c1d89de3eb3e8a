//! Client libraries from public registries. Each runs a script of `testbed/clients` against a
//! member; the script reports any unexpected answer.

use std::path::{Path, PathBuf};
use std::time::Duration;

use testbed::etcd::Member;
use testbed::process::Program;

/// Timeout for a script. All take less than 15 s, most of it for TTLs.
const SCRIPT: Duration = Duration::from_secs(90);

/// Returns the directory in which `cargo xtask` has installed a registry's clients.
fn installed(registry: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/clients").join(registry);
    let none = format!("{}: nothing is there; run `cargo xtask test cluster`", folder.display());
    assert!(folder.is_dir(), "{none}");
    folder
}

/// Runs a script with the member's host and port as its arguments.
pub(super) fn script(program: Program, name: &str, member: &Member) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients").join(name);
    steps(program.arg(path), name, member);
}

/// Runs a program with the member's host and port as arguments, and checks that it reached its end.
fn steps(program: Program, name: &str, member: &Member) {
    let (host, port) = (member.client.ip().to_string(), member.client.port().to_string());
    let output = program.args([host, port]).run(SCRIPT).unwrap_or_else(|error| {
        panic!("{name}: {}", testbed::error::chain(&error));
    });
    assert!(output.ends_with("\nend\n"), "{name} left early: {output}");
}

/// Returns Python with the packages of `PyPI`.
pub(super) fn python() -> Program {
    // `-B`: Python writes no bytecode beside the scripts.
    Program::new("/usr/bin/python3").arg("-B").env("PYTHONPATH", installed("pypi"))
}

/// Returns Node.js with the packages of npm.
pub(super) fn node() -> Program {
    Program::new("node").env("NODE_PATH", installed("npm").join("node_modules"))
}

#[test]
fn etcd3_of_pypi_works_with_a_member() {
    script(python(), "pypi_etcd3.py", &super::one_member("client-etcd3"));
}

#[test]
fn etcd3gw_of_pypi_works_with_a_member() {
    script(python(), "pypi_etcd3gw.py", &super::one_member("client-etcd3gw"));
}

#[test]
fn python_etcd_of_pypi_works_with_a_member() {
    script(python(), "pypi_python_etcd.py", &super::one_member("client-python-etcd"));
}

#[test]
fn etcd3_of_npm_works_with_a_member() {
    let member = super::one_member("client-npm");
    script(node(), "npm_etcd3.cjs", &member);
}

#[test]
fn etcd_client_of_crates_works_with_a_member() {
    let name = "crates_etcd_client";
    let program = Program::new(installed("crates").join("bin").join(name));
    steps(program, name, &super::one_member("client-crates"));
}
