//! A stack that tries the database of another one all the time: `inputs/chaos/intruder.yaml`.

use super::world::{BOOT, WORKERS, World};
use crate::error::LabError;
use crate::machine::Machine as _;
use crate::wait;

/// Checks that each worker's intruder tries an address of the database, and has never reached it.
pub(super) fn check(world: &World) -> Result<(), LabError> {
    for host in &world.hosts[WORKERS] {
        let ssh = host.node.ssh();
        let tries =
            "cd /var/log/intruder; grep -q ^198 tried && [ $(find tried -mmin -1) ] && cat reached";
        let reached = wait::until("the intruder's tries", BOOT, || ssh.root(tries))?;
        if !reached.is_empty() {
            return Err(LabError::Missing(format!(
                "the intruder on {} has reached the database",
                host.id
            )));
        }
    }
    Ok(())
}
