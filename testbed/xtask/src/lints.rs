//! Format, clippy and rustdoc, of one version of Rust: each later one has new lints. Also shellcheck.

use crate::build;
use crate::run::{Failure, Invocation, root};

pub(crate) const RUST: &str = env!("CARGO_PKG_RUST_VERSION");
const _: () = assert!(!RUST.is_empty(), "the manifest names the version");

const CLIPPY_WRAPPER: &str = ".cargo/clippy-wrapper";

/// Lints each script of the product and the image: a file named `*.sh`, or one that begins with `#!` and a shell.
/// SC3013 is about `-ef`, which POSIX has since 2024.
const SHELLCHECK: &str = r"find src os-image -type f \( -name '*.sh' -o -exec grep -q '^#!.*/sh$' {} \; \) \
    ! -name '*.rs' -exec shellcheck --shell=sh --severity=warning --exclude=SC3013 {} +";

/// Returns a command of that version's cargo.
fn cargo(line: &str) -> Invocation {
    let version = Invocation::cargo("--version").text().unwrap_or_default();
    if version.starts_with(&format!("cargo {RUST}.")) {
        Invocation::cargo(line)
    } else {
        Invocation::line(&format!("rustup run {RUST} cargo {line}")).env("RUSTUP_AUTO_INSTALL", "0")
    }
}

pub(crate) fn are_installed() -> bool {
    ["fmt --version", "clippy --version"].into_iter().all(|line| cargo(line).silently())
}

pub(crate) fn run() -> Result<(), Failure> {
    let with_clippy =
        |line: &str| cargo(line).env("RUSTC_WORKSPACE_WRAPPER", root().join(CLIPPY_WRAPPER));

    cargo("fmt --all --check").run()?;
    Invocation::line("sh -euc").args([SHELLCHECK]).run()?;
    for targets in build::ALL_TARGETS {
        with_clippy(&format!("check --workspace {targets}")).run()?;
    }
    with_clippy("doc --workspace --no-deps --document-private-items")
        .env("RUSTDOCFLAGS", "-D warnings")
        .run()
}
