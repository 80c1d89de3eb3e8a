//! The nodes of a local cluster: the product's daemons inside one process.
//!
//! ```text
//!   nodes      all nodes
//!     node       a thread with a runtime of its own: dropping it is a loss of power
//!       store      the product's member: real ports on loopback, real files
//!       fleet      the product's daemon: a real socket
//!       systemd    in memory: a unit that was started is active, and nothing is executed
//! ```
//! They are a crate of their own, so that the lab builds without the daemons.
//!
//! **Not here:** their addresses, and the commands for their power (`testbed::local`).

mod node;
mod nodes;

use tracing_subscriber::EnvFilter;

pub use nodes::Nodes;

/// Log filter. Openraft logs every step as an event.
const LOG_FILTER: &str = "info,openraft=off";

/// Starts to log to standard error. The name of the thread identifies the node.
pub fn start_logging() {
    let lines = tracing_subscriber::fmt().with_env_filter(EnvFilter::new(LOG_FILTER));
    let lines = lines.with_writer(std::io::stderr).with_ansi(false);
    // Fails only if another caller was first.
    lines.compact().with_target(false).with_thread_names(true).try_init().ok();
}
