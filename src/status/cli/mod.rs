//! The command lines.

mod dashboard;
mod events;
mod exporter;
mod notifier;
mod shipper;
mod status;

use std::net::SocketAddr;

use axum::Router;
use clap::{ArgMatches, Command};

use base::cli::output::Output;
use base::cli::{BINARY, daemon};
use base::exit::Exit;
use base::http::listen;
use base::net::{Address, Net as _, TokioNet};
use base::tasks::Tasks;

/// Returns the commands of `corebox` that show a cluster.
pub fn commands() -> [Command; 6] {
    [
        status::command(),
        events::command(),
        dashboard::command(),
        exporter::command(),
        notifier::command(),
        shipper::command(),
    ]
}

/// Runs a command. Returns `None` if it is none of these.
pub fn run(name: &str, matches: &ArgMatches, output: &mut Output) -> Option<Exit> {
    let ran = match name {
        status::NAME => Ok(status::run(matches, output)),
        events::NAME => events::run(matches, output),
        dashboard::NAME => dashboard::run(matches, output),
        exporter::NAME => exporter::run(matches, output),
        notifier::NAME => notifier::run(),
        shipper::NAME => shipper::run(),
        _ => return None,
    };
    Some(ran.unwrap_or_else(|why| {
        output.complain(format_args!("{BINARY} {name}: {why}"));
        Exit::Failure
    }))
}

/// Serves the routes that `start` returns for the bound address, until SIGINT or SIGTERM.
fn serve(at: SocketAddr, start: impl FnOnce(SocketAddr, &Tasks) -> Router) -> Result<Exit, String> {
    let mut failure = None;
    let exit = daemon::run(|stop| async {
        let tasks = Tasks::default();
        match TokioNet::default().bind(&Address::Tcp(at)).await {
            Ok(incoming) => {
                let bound = if let Address::Tcp(bound) = incoming.local() { bound } else { at };
                listen::serve(incoming, start(bound, &tasks), &tasks);
                stop.cancelled_owned().await;
            }
            Err(error) => failure = Some(format!("cannot listen on {at}: {error}")),
        }
        tasks.stop();
        Exit::Ok
    });
    failure.map_or(Ok(exit), Err)
}
