//! `corebox notifier`, the program of `corebox-notifier.service`.

use std::sync::Arc;

use clap::Command;

use crate::machine;
use crate::notifier::Notifier;
use base::cli::{daemon, environment};
use base::exit::Exit;
use base::host::{Host as _, Linux};
use base::http::proxy::Proxies;
use cluster::webhook;
use update::cli::locksmith::ClusterAccess;

pub(super) const NAME: &str = "notifier";
const STATE_FILE: &str = "/var/lib/corebox/notifier/alerts.json";

pub(super) fn command() -> Command {
    Command::new(NAME).about("Tell the webhook of the cluster's problems; its unit runs this")
}

pub(super) fn run() -> Result<Exit, String> {
    let [webhook, heartbeat] = webhook::SETTINGS.map(|(_, name)| {
        environment::variable(name)
            .map(|url| url.parse())
            .transpose()
            .map_err(|why| format!("`{name}`: {why}"))
    });
    let notifier = Notifier {
        id: Linux::default()
            .machine_id()
            .map_err(|error| format!("cannot read the machine id: {error}"))?,
        cluster: environment::variable(webhook::CLUSTER)
            .unwrap_or_else(|| "the cluster".to_owned()),
        access: Arc::new(ClusterAccess::of_this_machine()?),
        // The next call is a minute away, and a server may have closed the connection by then.
        http: machine::http().with_proxies(Proxies::of_process()).with_idle_max(0),
        webhook: webhook?,
        heartbeat: heartbeat?,
        file: STATE_FILE.into(),
    };

    daemon::start_logging("info");
    Ok(daemon::run_on(1, async |stop| {
        stop.run_until_cancelled(Box::pin(notifier.run())).await;
        Exit::Ok
    }))
}
