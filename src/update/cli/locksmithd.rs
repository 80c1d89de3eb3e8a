//! `locksmithd`: restarts this machine after an update, in turn with the others.

use std::sync::Arc;

use clap::{ArgAction, CommandFactory as _, FromArgMatches as _, Parser};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::cli::locksmith::{LockFlags, VERSION, identity, local_machine};
use crate::locksmith::RebootLock;
use crate::locksmith::config::{Config, ConfigError, Strategy};
use crate::locksmith::coordinator::NotInCharge;
use crate::locksmith::daemon::{self as agent, Daemon, DaemonError};
use crate::locksmith::fleet_lock::{self, FleetLock};
use crate::locksmith::machine::MachineError;
use crate::locksmith::turn::Turn;
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::cli::{daemon, environment};
use base::clock::SystemClock;
use base::exit::{Exit, Hint};
use base::host::Linux;
use base::http::listen;
use base::http::web::WebClient;
use base::limits::STOP_GRACE;
use base::net::{Address, Net as _, TokioNet};
use base::random::Random;
use base::tasks::Tasks;
use rpc::keys::Keys;

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: NAME,
    about: "Restart this machine after an update, in turn with the others",
    command: Cli::command,
    run: |matches| Cli::from_arg_matches(matches).map(run),
    usage_error: Exit::Code(2),
    ..Applet::PLAIN
};

const NAME: &str = "locksmithd";

/// User agent of the client of FleetLock.
const USER_AGENT: &str = concat!("locksmithd/", env!("CARGO_PKG_VERSION"));

/// File with the reason for a restart whose lock is on a FleetLock server.
const RECORD: &str = "/var/lib/locksmith/restart.json";

/// Restart this machine after an update, in turn with the others
///
/// `REBOOT_STRATEGY` is `etcd-lock` (one machine after another), `reboot` (at once), `best-effort` (the
/// default: `etcd-lock` on machines with etcd, else `reboot`) or `off`.
#[derive(Debug, Parser)]
#[command(name = NAME, disable_version_flag = true)]
#[command(
    after_help = "Each flag can be given as an environment variable too: --group is LOCKSMITHD_GROUP."
)]
struct Cli {
    #[command(flatten)]
    lock: LockFlags,

    /// Take turns by this FleetLock server instead of the store
    #[arg(long, value_name = "URL")]
    fleet_lock: Option<String>,

    /// Serve FleetLock at this address, for machines with Fedora CoreOS or Flatcar
    #[arg(long, value_name = "HOST:PORT")]
    serve_fleet_lock: Option<String>,

    /// Print the version and exit
    #[arg(long, action = ArgAction::SetTrue)]
    version: bool,
}

/// Error that ends the daemon.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("{0}")]
    Store(String),
    #[error(transparent)]
    NotInCharge(#[from] NotInCharge),
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Daemon(#[from] DaemonError),
    #[error("this machine has no id in /etc/machine-id")]
    NoId,
    #[error("`--serve-fleet-lock={0}` is not an address and a port, such as `0.0.0.0:3333`")]
    Address(String),
    #[error("cannot serve FleetLock at {address}")]
    Listen { address: Address, source: std::io::Error },
}

impl Hint for Failure {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Daemon(error) => error.hint(),
            Self::NotInCharge(_) => Some(
                "another program restarts this machine after updates; stop one of them".to_owned(),
            ),
            Self::Config(_)
            | Self::Store(_)
            | Self::Machine(_)
            | Self::NoId
            | Self::Address(_)
            | Self::Listen { .. } => None,
        }
    }
}

fn run(cli: Cli) -> Exit {
    if cli.version {
        Output::of_process().line(format_args!("{NAME} version {VERSION}"));
        return Exit::Ok;
    }
    daemon::start_logging("info");
    daemon::run(|stop| async move {
        let tasks = Tasks::default();
        let ended = tokio::select! {
            biased;
            () = stop.cancelled() => {
                info!("Received interrupt/termination signal - locksmithd is exiting.");
                Ok(())
            }
            ended = serve(&cli, &tasks, &stop) => ended,
        };
        if let Err(late) = tasks.drain(STOP_GRACE).await {
            tracing::warn!("{late}");
        }
        match ended {
            Ok(()) => Exit::Ok,
            Err(failure) => {
                daemon::log_failure(NAME, &failure);
                Exit::Failure
            }
        }
    })
}

async fn serve(cli: &Cli, tasks: &Tasks, stop: &CancellationToken) -> Result<(), Failure> {
    let host = Linux::default();
    let config = Config::read(&host, environment::variable)?;
    let place = cli.lock.place("LOCKSMITHD", environment::variable).map_err(Failure::Store)?;
    let keys = place.keys;
    let value =
        |given: &Option<String>, name| given.clone().or_else(|| environment::variable(name));
    let serves = value(&cli.serve_fleet_lock, "LOCKSMITHD_SERVE_FLEET_LOCK");
    if let Some(address) = &serves {
        serve_fleet_lock(address, keys.clone(), tasks).await?;
    }
    daemon::notify_ready();
    if config.strategy == Strategy::Off {
        if serves.is_some() {
            info!("Reboot strategy is \"off\" - this machine only serves FleetLock.");
            stop.cancelled().await;
        } else {
            info!("Reboot strategy is \"off\" - locksmithd is exiting.");
        }
        return Ok(());
    }
    let identity = identity(&host);
    if identity.id.is_empty() {
        return Err(Failure::NoId);
    }
    let turn = if let Some(url) = value(&cli.fleet_lock, "LOCKSMITHD_FLEET_LOCK") {
        let web = WebClient::new(Arc::new(TokioNet::default()), USER_AGENT);
        Turn::FleetLock(FleetLock::new(web, &url, &identity.id, &place.group, RECORD.into()))
    } else {
        let lock = RebootLock::new(keys, &place.group, Random::from_system());
        Turn::Store(lock, identity.id.clone())
    };
    let mut coordinator = agent::claim(&config)?;
    let machine = Arc::new(local_machine(tasks).await?);
    let daemon = Daemon { config, machine, identity, turn, clock: Arc::new(SystemClock) };
    Ok(daemon.run(&mut coordinator).await?)
}

async fn serve_fleet_lock(
    address: &str,
    keys: Arc<dyn Keys>,
    tasks: &Tasks,
) -> Result<(), Failure> {
    let address = address.parse().map_err(|_| Failure::Address(address.to_owned()))?;
    let address = Address::Tcp(address);
    let incoming = TokioNet::default().bind(&address).await;
    let incoming = incoming.map_err(|source| Failure::Listen { address, source })?;
    info!(address = %incoming.local(), "serving FleetLock");
    let server = fleet_lock::Server { keys, clock: Arc::new(SystemClock) };
    listen::serve(incoming, fleet_lock::router(server), tasks);
    Ok(())
}
