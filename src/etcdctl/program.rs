//! Programs that a watch runs for each change.

use tokio::process::Command;

/// Returns the command for a program.
#[expect(
    clippy::disallowed_methods,
    reason = "the program talks to the terminal while it runs, which `Host::run` does not let it"
)]
pub(super) fn command(name: &str) -> Command {
    Command::new(name)
}
