//! `corebox trust-agent`, the program of `corebox-trust.service`.

use std::io::Read as _;
use std::net::Ipv4Addr;
use std::sync::Arc;

use clap::{ArgMatches, Command};
use tokio::sync::watch;

use crate::agent::Agent;
use crate::cli::{Watcher, switch};
use crate::error::{Result, invalid};
use base::cli::context::CLIENT_PORT;
use base::cli::output::Output;
use base::cli::{daemon, runtime};
use base::exit::{Exit, chain};
use base::host::Linux;
use base::interfaces::KernelInterfaces;
use provision::cloudinit::Root;

pub(super) const NAME: &str = "trust-agent";
/// Longest message of the owner. Most of it are the settings.
const HANDOVER_BYTES_MAX: u64 = 1 << 20;

pub(super) fn command() -> Command {
    Command::new(NAME)
        .about("Join the cluster, and follow its certificates and settings; its unit runs this")
        .args([
            switch(
                "describe",
                "Print the id and the role of this machine, for the owner's command",
            ),
            switch("take", "Take a later secret from the owner's command")
                .conflicts_with("describe"),
        ])
}

pub(super) fn run(matches: &ArgMatches, watcher: Watcher, output: &mut Output) -> Exit {
    let found = watch::Sender::default();
    let agent = Agent {
        host: Arc::new(Linux::default()),
        interfaces: Arc::new(KernelInterfaces),
        root: Root::new("/"),
        store: (Ipv4Addr::LOCALHOST, CLIENT_PORT).into(),
        observed: found.subscribe(),
    };
    if matches.get_flag("describe") || matches.get_flag("take") {
        let Err(error) = answer(&agent, matches.get_flag("take"), output) else { return Exit::Ok };
        output.complain(chain(&error));
        return Exit::Failure;
    }

    daemon::start_logging("info");
    daemon::run_on(1, async |stop| {
        let ended = tokio::select! {
            biased;
            () = stop.cancelled() => Ok(()),
            ended = agent.run(daemon::notify_ready) => ended,
            never = watcher(found) => match never {},
        };
        let Err(error) = ended else { return Exit::Ok };
        daemon::log_failure(NAME, &error);
        Exit::Failure
    })
}

fn answer(agent: &Agent, takes: bool, output: &mut Output) -> Result<()> {
    if !takes {
        output.line(serde_json::json!(agent.describe()?));
        return Ok(());
    }

    let mut text = Vec::new();
    std::io::stdin().take(HANDOVER_BYTES_MAX).read_to_end(&mut text)?;
    // serde's message could quote the secret.
    let handover =
        serde_json::from_slice(&text).or_else(|_| invalid("the message is cut short"))?;
    runtime::on_this_thread(agent.take(handover))
}
