//! `corebox log-shipper`, the program of `corebox-log-shipper.service`.

use std::time::Duration;

use clap::Command;

use crate::machine;
use crate::shipper::{Delivery, Shipper};
use base::cli::{daemon, environment};
use base::exit::Exit;
use base::host::{Host as _, Linux};
use base::http::proxy::Proxies;
use cluster::log_receiver::{BadReceiver, HEADERS_VARIABLE, LogReceiver, URL_VARIABLE};

pub(super) const NAME: &str = "log-shipper";
/// Time for which it goes on after SIGTERM, so that the last lines of a machine that stops arrive.
const LAST_LINES_TIME: Duration = Duration::from_secs(1);

pub(super) fn command() -> Command {
    Command::new(NAME).about("Ship this machine's logs by syslog or OTLP; its unit runs this")
}

pub(super) fn run() -> Result<Exit, String> {
    let variable = |name| environment::variable(name).unwrap_or_default();
    let refused = |why: BadReceiver| format!("`{URL_VARIABLE}`: {why}");
    let receiver: LogReceiver = variable(URL_VARIABLE).parse().map_err(refused)?;
    let headers = receiver.headers(&variable(HEADERS_VARIABLE)).map_err(refused)?;
    let http = machine::http().with_proxies(Proxies::of_process());
    let delivery =
        Delivery::new(receiver, headers, http, Linux::default().hostname().unwrap_or_default());

    daemon::start_logging("info");
    Ok(daemon::run_on(1, async |stop| {
        let ship = async {
            let mut shipper = Shipper::open(delivery).await?;
            let result = tokio::select! {
                biased;
                failed = shipper.run() => failed.map(drop),
                () = async {
                    stop.cancelled().await;
                    tokio::time::sleep(LAST_LINES_TIME).await;
                } => Ok(()),
            };
            shipper.save();
            result
        };

        match Box::pin(ship).await {
            Err(error) => {
                tracing::error!(%error, "cannot read the journal");
                Exit::Failure
            }
            Ok(()) => Exit::Ok,
        }
    }))
}
