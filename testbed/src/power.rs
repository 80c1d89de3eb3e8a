//! `down NODE` and `up NODE`: the power of one node.

use testbed::error::LabError;
use testbed::local::{PowerCommand, control};
use testbed::playground::{PlaygroundFiles, STEP_TIMEOUT};
use testbed::progress::say;
use testbed::wait;

use crate::up::{LabKind, RunningLab};

/// Executes a command for a node of the running lab.
pub(crate) fn switch(node: &str, command: fn(u8) -> PowerCommand) -> Result<(), LabError> {
    let running = RunningLab::find()?;
    let number = running.number(node)?;
    let command = command(number);

    match &running.kind {
        LabKind::Local(layout) => control::send(&layout.control_socket(), command)?,
        LabKind::Machines(lab, _) if running.is_playground => {
            control::send(&PlaygroundFiles::of(lab.id()).control, command)?;
            if command != PowerCommand::Halt(number) {
                let login = || lab.ssh(number).run("true").map_err(|_| "it is booting");
                wait::until(&format!("ssh on node{number}"), STEP_TIMEOUT, login)?;
            }
        }
        LabKind::Machines(..) => {
            return Err(LabError::Missing(format!(
                "only nodes of `try` and of a local cluster can be powered off; \
                 `cargo xtask ssh node{number} sudo systemctl poweroff --force --force` comes close"
            )));
        }
    }

    say(&match command {
        PowerCommand::Halt(_) => {
            format!("{node}: powered off; `cargo xtask up {node}` powers it on")
        }
        PowerCommand::Start(_) => format!("{node}: powered on"),
        PowerCommand::Reinstall(_) => {
            format!("{node}: powered on, with an empty disk and a new machine id")
        }
    });
    Ok(())
}
