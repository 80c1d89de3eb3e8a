//! Errors of the lab.

use std::io;
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

pub use base::exit::chain;

use crate::wait::TimedOut;

/// Failed operation of the lab.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    #[error("cannot {operation} {}", path.display())]
    File {
        /// Verb of the operation, such as `read`.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// A program of the host is missing or may not run.
    #[error("cannot start `{command}`; `cargo xtask up` installs what the lab needs")]
    Start { command: String, source: io::Error },
    #[error("cannot listen on {address}")]
    Listen { address: SocketAddrV4, source: io::Error },
    /// A program ended with a failure.
    #[error("`{command}` failed ({status}): {output}")]
    Failed {
        command: String,
        status: ExitStatus,
        /// Last lines of its output.
        output: String,
    },
    /// A program exceeded its timeout.
    #[error("`{command}` did not end within {limit:?}: {output}")]
    Late {
        command: String,
        limit: Duration,
        /// Last lines of its output.
        output: String,
    },
    /// A state was not reached in time.
    #[error(transparent)]
    TimedOut(#[from] TimedOut),
    /// A request could not be sent, or got no response.
    #[error("request to {target} failed")]
    Request {
        /// Server and request.
        target: String,
        source: io::Error,
    },
    #[error("unexpected response of {target}: {response}")]
    Response {
        /// Server and request.
        target: String,
        response: String,
    },
    /// A precondition is not met, or a check failed. Holds the whole message.
    #[error("{0}")]
    Missing(String),
}

impl LabError {
    /// Wraps an I/O error with the operation and the path.
    pub fn file(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { operation, path, source }
    }
}
