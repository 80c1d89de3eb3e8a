//! The application that `try` deploys, and things to try with it.

use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};

use super::{HOST_TIMEOUT, NODES, STEP_TIMEOUT, shell};
use crate::error::{LabError, chain};
use crate::operator::Operator;
use crate::process::Program;
use crate::progress::say;
use crate::view::ClusterView;
use crate::wait;

/// Path of the Compose file in the checkout.
const FILE: &str = "testbed/inputs/applications/guestbook/compose.yaml";
/// Number of times that a failed deploy is repeated. On an overloaded computer its requests time out.
const REPEATS: usize = 2;

pub(super) fn deploy(operator: &Operator) -> Result<(), LabError> {
    let deploy = format!("corebox deploy {}", shell::word(&file()));
    let attempt = || operator.program(&deploy).run(STEP_TIMEOUT).map(drop);

    for _ in 0..REPEATS {
        match attempt() {
            Err(LabError::Failed { output, .. }) => say(&format!("{output}\ndeploying again")),
            result => return result,
        }
    }
    attempt()
}

/// Waits until the site shows its page, which needs the database.
pub(super) fn wait_for_page(site: SocketAddrV4) -> Result<(), LabError> {
    let curl = Program::line(&format!("curl --disable -sSf --noproxy * http://{site}/"));
    let ask = || curl.clone().run(HOST_TIMEOUT).map_err(|error| chain(&error));
    wait::until("the site", STEP_TIMEOUT, ask)?;
    Ok(())
}

/// Returns three things to try.
pub(super) fn suggestions(view: ClusterView<'_>) -> Result<String, LabError> {
    let machines = view.fleet_ready(NODES[0], &NODES, STEP_TIMEOUT)?;
    let number = view.states_until(NODES[0], "a web server alone", HOST_TIMEOUT, |states| {
        let runs = |id: &str, service| {
            states.iter().any(|state| state.machine == id && state.unit.starts_with(service))
        };
        // Clients ask the first member first, and are slower while it is off.
        let last = machines.iter().rfind(|(_, id)| runs(id, "web.") && !runs(id, "db."));
        last.map(|(number, _)| *number)
    })?;

    let file = shell::word(&file());
    Ok(format!(
        "
Three things to try, with the dashboard open:

  1. Cut the power of a web server's machine. The other one takes over, and a new one starts.
       cargo xtask down node{number}
       cargo xtask up node{number}
  2. Deploy a new version without downtime. Your own Compose file works too.
       TITLE=Hello corebox deploy {file}
  3. Look inside.
       corebox exec db.guestbook psql -U guestbook -c 'TABLE entries'
       corebox logs guestbook

`cargo xtask status` shows the URLs again, and `cargo xtask down` removes the cluster with its data.
"
    ))
}

fn file() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name(FILE)
}
