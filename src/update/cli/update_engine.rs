//! `update_engine`: updates the operating system of this machine.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{CommandFactory as _, FromArgMatches as _, Parser};

use crate::engine::daemon::{Engine, Paths, Seams};
use crate::engine::{bus, state};
use crate::wire::payload::key::{BadKey, TrustedKeys};
use base::cli::applet::Applet;
use base::cli::daemon;
use base::clock::SystemClock;
use base::disk::Files;
use base::exit::{Exit, Hint, chain};
use base::host::Linux;
use base::http::proxy::Proxies;
use base::http::web::WebClient;
use base::limits::STOP_GRACE;
use base::net::TokioNet;
use base::random::Random;
use base::tasks::Tasks;

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: NAME,
    about: "Update the operating system of this machine",
    command: Cli::command,
    run: |matches| Cli::from_arg_matches(matches).map(run),
    ..Applet::PLAIN
};

const NAME: &str = "update_engine";

/// User agent.
const USER_AGENT: &str = concat!("update_engine/", env!("CARGO_PKG_VERSION"));

/// Update the operating system of this machine
///
/// Asks the feed or the update server of `/etc/coreos/update.conf` from time to time, and writes a new system into
/// the slot that does not run. The next boot starts it. `update_engine_client` controls this program
/// over the system bus.
#[derive(Debug, Parser)]
#[command(name = NAME)]
struct Cli {
    /// Has no effect: the program always stays in the foreground
    #[arg(long)]
    foreground: bool,

    /// Has no effect: messages always go to standard error
    #[arg(long)]
    logtostderr: bool,

    /// Install the payload in this file and end, on a machine without this service
    #[arg(long, value_name = "FILE")]
    install: Option<PathBuf>,

    /// Public key that has signed the payload [default: those of this machine]
    #[arg(long, value_name = "FILE", requires = "install")]
    key: Option<PathBuf>,
}

/// The key cannot be used.
#[derive(Debug, thiserror::Error)]
enum KeyError {
    #[error("cannot read `{}`", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("cannot use the key in `{}`", path.display())]
    Bad { path: PathBuf, source: BadKey },
}

impl Hint for KeyError {
    fn hint(&self) -> Option<String> {
        Some("`omahad key` prints the public key of a private one".to_owned())
    }
}

/// The engine cannot serve.
#[derive(Debug, thiserror::Error)]
#[error("cannot serve on the system bus")]
struct BusError(#[source] zbus::Error);

impl Hint for BusError {
    fn hint(&self) -> Option<String> {
        Some("start it with `systemctl start update-engine`".to_owned())
    }
}

/// Returns the services of this machine.
pub(super) fn seams() -> Seams {
    Seams {
        disk: Arc::new(Files),
        host: Arc::new(Linux::default()),
        web: Arc::new(
            WebClient::new(Arc::new(TokioNet::default()), USER_AGENT)
                .with_proxies(Proxies::of_process()),
        ),
        clock: Arc::new(SystemClock),
        random: Arc::new(Random::from_system()),
    }
}

fn run(cli: Cli) -> Exit {
    daemon::start_logging("info");
    if let Some(file) = cli.install {
        return match cli.key.as_deref().map(read_key).transpose() {
            Ok(keys) => install(file, keys),
            Err(error) => {
                daemon::log_failure(NAME, &error);
                Exit::Failure
            }
        };
    }
    daemon::run(|stop| async move {
        let (engine, handle) = Engine::new(seams(), Paths::default());
        let tasks = Tasks::default();
        tasks.spawn("update-engine", |stop| engine.run(stop));
        tasks.spawn_until_stopped("update-state", state::keep(handle.clone()));
        daemon::notify_ready();
        let served = bus::serve(bus::system_bus(), handle, stop).await;
        if let Err(late) = tasks.drain(STOP_GRACE).await {
            tracing::warn!("{late}");
        }
        match served {
            Ok(()) => Exit::Ok,
            Err(error) => {
                daemon::log_failure(NAME, &BusError(error));
                Exit::Failure
            }
        }
    })
}

fn read_key(path: &Path) -> Result<TrustedKeys, KeyError> {
    let pem = std::fs::read(path);
    let pem = pem.map_err(|source| KeyError::Read { path: path.to_owned(), source })?;
    TrustedKeys::from_pem(&pem).map_err(|source| KeyError::Bad { path: path.to_owned(), source })
}

fn install(file: PathBuf, keys: Option<TrustedKeys>) -> Exit {
    daemon::run(|stop| async move {
        let (engine, _) = Engine::new(seams(), Paths::default());
        match engine.install_file(file, keys, &stop).await {
            Ok(version) => {
                tracing::info!(version, "installed; the next boot starts it");
                Exit::Ok
            }
            Err(error) => {
                tracing::error!("{}", chain(&error));
                Exit::Failure
            }
        }
    })
}
