//! Command lines of `etcd`, `discovery` and `corebox certs`. No decisions here.

use base::cli::daemon;
use base::exit::{Exit, Hint};

pub mod certs;
pub mod discovery;
pub mod etcd;
mod gateway;
mod grpc_proxy;

/// Returns the exit code for the result of a daemon, and logs its failure.
fn exit_of(program: &str, result: Result<(), impl Hint>) -> Exit {
    let Err(error) = result else { return Exit::Ok };
    daemon::log_failure(program, &error);
    Exit::Failure
}
