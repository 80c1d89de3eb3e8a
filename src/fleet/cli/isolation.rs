//! The two commands of root for isolated containers ([`crate::daemon::isolation`]): `fleetd --keep-rules` and
//! `fleetd --join-network`.

use std::io;
use std::path::Path;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches};
use http::Method;
use tokio::time::{Instant, sleep};

use crate::daemon::agent::drop_ins::bridge_file;
use crate::daemon::isolation::bridge::{self, BridgeError};
use crate::daemon::isolation::keeper::Keeper;
use crate::daemon::isolation::policy::{Claim, Policy};
use crate::daemon::isolation::request;
use base::cli::output::Output;
use base::cli::{daemon, runtime};
use base::docker::Docker;
use base::durable_file::{self, Attributes, WriteError};
use base::exit::{Exit, chain};
use base::host::Linux;
use base::http::client::Request;
use base::net::{Net as _, TokioNet};
use fleet_api::wire::isolation::VARIABLE;

const RUN: &str = "/run";
/// Timeout for the removal of a container, which may have many files.
const REMOVAL_TIMEOUT: Duration = Duration::from_mins(5);
/// Time in which a claim is usually written. A longer wait is explained, and looks less often.
const USUAL_WAIT: Duration = Duration::from_secs(2);
const SHORT_INTERVAL: Duration = Duration::from_millis(5);
const LONG_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
enum JoinError {
    #[error("cannot read the addresses of isolated containers")]
    Policy(#[source] io::Error),
    #[error("cannot load the rules of isolated containers")]
    Rules(#[source] io::Error),
    #[error(transparent)]
    Bridge(#[from] BridgeError),
    #[error(transparent)]
    Write(#[from] WriteError),
}

pub(super) fn arguments() -> [Arg; 3] {
    let hidden = |name| Arg::new(name).long(name).hide(true);
    [
        hidden("keep-rules").action(ArgAction::SetTrue),
        hidden("join-network"),
        hidden("remove-container"),
    ]
}

/// Runs one of the commands. Returns `None` if there is none.
pub(super) fn run(matches: &ArgMatches) -> Option<Exit> {
    if matches.get_flag("keep-rules") {
        daemon::start_logging("info");
        let error = runtime::on_this_thread(keep());
        tracing::error!(%error, "no requests for the rules of isolated containers");
        return Some(Exit::Failure);
    }

    let unit = matches.get_one::<String>("join-network")?;
    let container = matches.get_one::<String>("remove-container");
    let Err(error) = runtime::on_this_thread(join(unit, container)) else { return Some(Exit::Ok) };
    Output::of_process().complain(format_args!("Not starting: {}", chain(&error)));
    Some(Exit::Failure)
}

async fn keep() -> io::Error {
    let net = TokioNet::with_inherited(daemon::inherited_sockets());
    match net.inherited().map(|mut all| all.pop()) {
        Ok(Some(incoming)) => Keeper::new(&Linux::default(), Path::new(RUN)).serve(incoming).await,
        Ok(None) => io::Error::other("only `fleet-isolation.socket` can start this"),
        Err(error) => error,
    }
}

/// Prepares the start of a unit's container, and tells the unit its bridge. An earlier `container` is removed first.
async fn join(unit: &str, container: Option<&String>) -> Result<(), JoinError> {
    if let Some(name) = container {
        // There is seldom one. If it stays, `docker run` names it.
        let removal = Request::new(Method::DELETE, format!("/containers/{name}?force=1"));
        Docker::local(REMOVAL_TIMEOUT).call(removal).await.ok();
    }

    let (run, net) = (Path::new(RUN), TokioNet::default());
    let (claim, mtu) = wait_for_claim(run, unit).await.map_err(JoinError::Policy)?;

    let (bridge, rules) = tokio::join!(
        biased;
        bridge::provide(&claim, mtu),
        request::ask(&net, run, Some(claim.address)),
    );
    rules.map_err(JoinError::Rules)?;
    bridge?;

    let text = format!("{VARIABLE}={}\n", claim.bridge());
    Ok(durable_file::replace(&bridge_file(run, unit), text.as_bytes(), Attributes::default())?)
}

/// Returns the claim and the MTU. The unit's timeout or its stop ends the wait.
async fn wait_for_claim(run: &Path, unit: &str) -> io::Result<(Claim, u32)> {
    let (began, mut told) = (Instant::now(), String::new());
    loop {
        let Policy { mut claims, ranges, obstacle, .. } = Policy::read(run)?;
        if let Some((claim, ranges)) = claims.remove(unit).zip(ranges) {
            return Ok((claim, ranges.mtu));
        }

        let is_late = began.elapsed() > USUAL_WAIT;
        if is_late && obstacle != told && !obstacle.is_empty() {
            Output::of_process().complain(format_args!("Waiting: {obstacle}"));
            told = obstacle;
        }
        sleep(if is_late { LONG_INTERVAL } else { SHORT_INTERVAL }).await;
    }
}
