//! Checks `Cargo.lock` for security advisories.

use crate::run::{Failure, Invocation, root, say};

const TOOLS: &str = "target/tools/audit";

/// Runs cargo-audit with these arguments. Unless the user has it, it is built into `target`.
pub(crate) fn run(rest: &[&str]) -> Result<(), Failure> {
    let own = root().join(TOOLS).join("bin/cargo-audit");
    let program = if Invocation::cargo("audit --version").silently() {
        Invocation::cargo("")
    } else {
        if !own.exists() {
            say("building cargo-audit into `target`; this takes minutes");
            let install = Invocation::cargo("install --locked --debug cargo-audit --root");
            install.args([TOOLS]).env("CARGO_PROFILE_DEV_DEBUG", "false").run()?;
        }
        Invocation::program(own)
    };

    let known = accepted(include_str!("../../../SECURITY.md"));
    program.args(["audit"]).args(known.flat_map(|id| ["--ignore", id])).args(rest).run()
}

/// Returns the advisories in the table of `SECURITY.md`, which says why each does no harm.
fn accepted(page: &str) -> impl Iterator<Item = &str> {
    let cells = page.lines().filter_map(|line| line.strip_prefix("| ")?.split('|').next());
    cells.flat_map(|cell| cell.split([' ', ','])).filter(|word| word.starts_with("RUSTSEC-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_column_accepts_an_advisory() {
        let page = "RUSTSEC-1\n| RUSTSEC-2 and RUSTSEC-3, a fault | `a` | unlike RUSTSEC-4 |\n";
        assert_eq!(accepted(page).collect::<Vec<_>>(), ["RUSTSEC-2", "RUSTSEC-3"]);
    }
}
