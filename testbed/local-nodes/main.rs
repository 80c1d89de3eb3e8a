//! Process of a local cluster, which keeps running after `up` has returned.

use std::os::unix::net::UnixListener;

use local_nodes::{Nodes, start_logging};
use testbed::error::LabError;
use testbed::lab;
use testbed::local::{LocalLayout, control};

/// Runs the cluster whose layout the argument has in JSON, until the removal of the lab kills this process.
fn main() -> Result<(), LabError> {
    let layout: LocalLayout = serde_json::from_str(&std::env::args().nth(1).unwrap_or_default())
        .map_err(|error| LabError::Missing(format!("the argument is no layout: {error}")))?;

    // This comes first, so that the removal of the lab always finds this process.
    lab::record_server(layout.id())?;
    start_logging();
    let socket = layout.control_socket();
    let mut nodes = Nodes::start(layout)?;
    let listener = UnixListener::bind(&socket).map_err(LabError::file("listen at", &socket))?;
    control::serve(&listener, |command| {
        tracing::info!(%command, "command received");
        nodes.execute(command)
    });
    Ok(())
}
