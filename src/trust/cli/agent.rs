//! `corebox trust-agent`, the program of `corebox-trust.service`.

use std::net::Ipv4Addr;
use std::sync::Arc;

use clap::Command;

use crate::agent::Agent;
use base::cli::context::CLIENT_PORT;
use base::cli::daemon;
use base::exit::Exit;
use base::host::Linux;
use provision::cloudinit::Root;

pub(super) const NAME: &str = "trust-agent";

pub(super) fn command() -> Command {
    Command::new(NAME)
        .about("Join the cluster, and follow changes of its certificates; its unit runs this")
}

pub(super) fn run() -> Exit {
    daemon::start_logging("info");
    let agent = Agent {
        host: Arc::new(Linux::default()),
        root: Root::new("/"),
        store: (Ipv4Addr::LOCALHOST, CLIENT_PORT).into(),
    };
    daemon::run_on(1, async |stop| {
        match stop.run_until_cancelled(agent.run(daemon::notify_ready)).await {
            None | Some(Ok(())) => Exit::Ok,
            Some(Err(error)) => {
                daemon::log_failure(NAME, &error);
                Exit::Failure
            }
        }
    })
}
