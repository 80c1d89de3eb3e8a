//! `fleetd`: the command line, settings and signals of the fleet daemon.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::cli::{fence, isolation, keeper};
use crate::daemon::agent::vitals;
use crate::daemon::config::{self, Config, ConfigError};
use crate::daemon::context::{Context, FLEET_VERSION, connect_through};
use crate::daemon::history::History;
use crate::daemon::run::{self, ControlMessage};
use crate::daemon::services::checks::LocalChecker;
use crate::daemon::services::{dns, steady};
use base::board::Board;
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::cli::{daemon, environment};
use base::clock::{Clock as _, SystemClock};
use base::exit::{Exit, Hint, chain, report};
use base::host::conditions::{Conditions, OomWatch, oom_kills_since_boot};
use base::host::{Host as _, Linux};
use base::http::client::HttpClient;
use base::net::{Address, Incoming, Net, TokioNet};
use base::systemd::dbus::Dial;
use base::systemd::{DbusSystemd, Systemd};
use base::tasks::{Tasks, blocking};
use base::text;
use fleet_api::wire::api::SOCKET;
use fleet_api::wire::registry::Resources;

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: NAME,
    about: "Run this machine's share of the cluster's units",
    command,
    run: |matches| Ok(run_applet(matches)),
    usage_error: Exit::Failure,
    ..Applet::PLAIN
};

const NAME: &str = "fleetd";

/// Capacity of the queue for control messages.
const CONTROL_MAX: usize = 8;

/// Interval between two lookups of the address. One takes a few microseconds.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between two checks of disks, OOM kills and the clock.
const CONDITIONS_INTERVAL: Duration = Duration::from_secs(5);

fn command() -> Command {
    Command::new(NAME)
        .about("Run this machine's share of the cluster's units")
        .long_about(
            "Run this machine's share of the cluster's units, and take part in deciding which \
             machine runs which.\n\n\
             Settings are in /etc/fleet/fleet.conf, one `key=value` a line; each can be given as \
             an environment variable too: agent_ttl is FLEET_AGENT_TTL. SIGHUP reads them again, \
             SIGUSR1 prints what is known as JSON, SIGTERM unloads every unit and leaves the \
             cluster.",
        )
        .disable_version_flag(true)
        .arg(Arg::new("config").long("config").value_name("FILE").help("Read settings from FILE"))
        .arg(
            Arg::new("version")
                .long("version")
                .action(ArgAction::SetTrue)
                .help("Print the version and exit"),
        )
        .arg(Arg::new("word").hide(true).value_parser(["version"]))
        .args(fence::arguments())
        .args(keeper::arguments())
        .args(isolation::arguments())
}

/// Longest configuration file, in bytes. All settings together need a few hundred.
const FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("cannot read `{}`", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("cannot listen on {at}")]
    Listen { at: String, source: io::Error },
    #[error("this machine has no id")]
    MachineId { source: io::Error },
}

impl Hint for StartError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Config(error) => error.hint(),
            Self::MachineId { .. } => Some("create it with `systemd-machine-id-setup`".to_owned()),
            Self::File { .. } | Self::Listen { .. } => None,
        }
    }
}

fn run_applet(matches: &ArgMatches) -> Exit {
    if matches.get_flag("version") || matches.contains_id("word") {
        Output::of_process().line(format_args!("{NAME} version {FLEET_VERSION}"));
        return Exit::Ok;
    }
    if let Some(exit) =
        [fence::run, keeper::run, isolation::run].iter().find_map(|run| run(matches))
    {
        return exit;
    }
    let file = matches.get_one::<String>("config").map(PathBuf::from);
    let config = match load(file.as_deref()) {
        Ok((config, _)) => config,
        Err(error) => {
            Output::of_process().complain(report(NAME, &error));
            return Exit::Failure;
        }
    };
    daemon::start_logging(match config.verbosity {
        0 => "info",
        1 => "info,fleet=debug,base=debug,rpc=debug",
        _ => "info,fleet=trace,base=trace,rpc=trace",
    });
    daemon::run(|stop| async move {
        match serve(config, file, stop).await {
            Ok(()) => Exit::Ok,
            Err(error) => {
                daemon::log_failure(NAME, &error);
                Exit::Failure
            }
        }
    })
}

/// Reads the settings. The default file may be missing, but not a file from `--config`.
fn load(file: Option<&Path>) -> Result<(Config, Vec<String>), StartError> {
    let path = file.unwrap_or(Path::new(config::FILE));
    let text = match read(path).and_then(|bytes| decode(&bytes)) {
        Err(error) if file.is_none() && error.kind() == io::ErrorKind::NotFound => None,
        Err(source) => return Err(StartError::File { path: path.to_owned(), source }),
        Ok(text) => Some(text),
    };
    let name = path.display().to_string();
    let variables: BTreeMap<String, String> = config::variables()
        .filter_map(|name| environment::variable(&name).map(|value| (name, value)))
        .collect();
    let (mut config, warnings) =
        config::read(text.as_deref().map(|text| (name.as_str(), text)), &variables)?;
    config.port.root = Some("/".into());
    Ok((config, warnings))
}

/// Reads a file of at most [`FILE_BYTES_MAX`] bytes. It may be a device without an end.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let why = format!("a configuration file has at most {FILE_BYTES_MAX} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
    }
    Ok(bytes)
}

/// Decodes the file. The encoding of comments does not matter.
fn decode(bytes: &[u8]) -> io::Result<String> {
    let is_damaged =
        |line: &str| line.contains(text::UNREADABLE) && !line.trim().starts_with(['#', ';']);
    text::decode(bytes).or_else(|bad| {
        if bad.readable.lines().any(is_damaged) {
            Err(io::Error::other(bad))
        } else {
            Ok(bad.readable)
        }
    })
}

async fn serve(
    config: Config,
    file: Option<PathBuf>,
    stop: CancellationToken,
) -> Result<(), StartError> {
    if let Ok((_, warnings)) = load(file.as_deref()) {
        warn(&warnings);
    }
    let net: Arc<dyn Net> = Arc::new(TokioNet::with_inherited(daemon::inherited_sockets()));
    let incoming = listen(net.as_ref()).await?;
    let tasks = Tasks::default();
    let host = Linux::default();
    let machine_id = host.machine_id().map_err(|source| StartError::MachineId { source })?;
    let systemd = systemd(&config, &tasks);
    let checker = Arc::new(LocalChecker::new(net.clone(), Arc::new(Linux::default())));
    let state = environment::variable("STATE_DIRECTORY");
    let history = state.map(|path| History::new(path.as_ref(), HttpClient::new(net.clone())));
    let context = Context {
        checker: checker.clone(),
        vitals: vitals::follow(systemd.clone(), history.clone(), &tasks),
        store_net: Some(net.clone()),
        boot_id: host.boot_id(),
        address: follow_address(&tasks),
        room: room(),
        board: Board::OWN,
        conditions: follow_conditions(history.clone(), &tasks),
        history,
        ..Context::new(connect_through(net.clone()), systemd, machine_id, String::new())
    };
    tasks.spawn_until_stopped("containers", async move { checker.keep_up().await });
    let directory = context.directory.clone();
    let folder = context.run_folder.join("fleet");
    tasks
        .spawn_until_stopped("addresses", directory.clone().kept_in(folder.join("addresses.json")));
    tasks.spawn_until_stopped("steady", steady::run(directory, context.systemd.clone(), folder));
    if let Some(at) = config.dns_address
        && let Err(error) = dns::serve(&*net, at, context.directory.clone(), &tasks).await
    {
        tracing::warn!(%at, %error, "not answering for names of services; `dns_address` sets the address");
    }
    daemon::notify_ready();
    let (control, messages) = mpsc::channel(CONTROL_MAX);
    tokio::select! {
        biased;
        () = run::run(config, context, incoming, messages, tasks) => {}
        () = forward_signals(control, file, stop) => {}
    }
    Ok(())
}

/// Returns the conditions of this machine, and keeps them current.
fn follow_conditions(history: Option<Arc<History>>, tasks: &Tasks) -> watch::Receiver<Conditions> {
    let (sender, receiver) = watch::channel(Conditions::default());
    tasks.spawn_until_stopped("conditions", async move {
        let mut kills = OomWatch::default();
        loop {
            let oom_kills = kills.update(oom_kills_since_boot(), SystemClock.now());
            let filling_disks = history.as_ref().map_or_default(|it| it.filling_disks());
            let now = Conditions { filling_disks, oom_kills, ..blocking(Conditions::read).await };
            sender.send_if_modified(|before| std::mem::replace(before, now.clone()) != now);
            tokio::time::sleep(CONDITIONS_INTERVAL).await;
        }
    });
    receiver
}

fn room() -> Resources {
    let system = rustix::system::sysinfo();
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    Resources {
        memory: system.totalram * u64::from(system.mem_unit),
        milli_cpus: cpus as u64 * 1_000,
    }
}

fn warn(warnings: &[String]) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

fn systemd(config: &Config, tasks: &Tasks) -> Arc<dyn Systemd> {
    if config.systemd_user {
        let dial: Dial = Box::new(|| Box::pin(zbus::Connection::session()));
        return Arc::new(DbusSystemd::with_dial(tasks, dial));
    }
    Arc::new(DbusSystemd::system(tasks))
}

/// Returns the inherited sockets, or listens on the default one.
async fn listen(net: &dyn Net) -> Result<Vec<Box<dyn Incoming>>, StartError> {
    let inherited = net
        .inherited()
        .map_err(|source| StartError::Listen { at: "the inherited sockets".to_owned(), source })?;
    if !inherited.is_empty() {
        return Ok(inherited);
    }
    let bound = net.bind(&Address::Unix(SOCKET.into())).await;
    let bound = bound.map_err(|source| StartError::Listen { at: SOCKET.to_owned(), source })?;
    Ok(vec![bound])
}

/// Returns the address of this machine and its changes. Without a default route, the last one stays.
fn follow_address(tasks: &Tasks) -> watch::Receiver<String> {
    let look = || address().ok().map(|address| address.to_string());
    let (sender, receiver) = watch::channel(look().unwrap_or_default());
    tasks.spawn_until_stopped("address", async move {
        loop {
            tokio::time::sleep(ADDRESS_INTERVAL).await;
            if let Some(address) = look().filter(|address| *address != *sender.borrow()) {
                tracing::info!(%address, "address changed");
                sender.send_replace(address);
            }
        }
    });
    receiver
}

/// Returns the source address of the default route. No packet is sent.
fn address() -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    // An address for documentation (RFC 5737), which only the default route covers.
    socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9))?;
    Ok(socket.local_addr()?.ip())
}

/// Sends a control message for each signal until the daemon closes the queue.
async fn forward_signals(
    control: mpsc::Sender<ControlMessage>,
    file: Option<PathBuf>,
    stop: CancellationToken,
) {
    let signals = (signal(SignalKind::hangup()), signal(SignalKind::user_defined1()));
    let (Ok(mut hangup), Ok(mut dump)) = signals else {
        tracing::error!("cannot listen for signals");
        return;
    };
    loop {
        let message = tokio::select! {
            biased;
            () = stop.cancelled() => Some(ControlMessage::Stop),
            _ = hangup.recv() => reload(file.as_deref()),
            _ = dump.recv() => {
                print_dump(&control).await;
                None
            }
        };
        let stopping = matches!(message, Some(ControlMessage::Stop));
        if let Some(message) = message
            && control.send(message).await.is_err()
        {
            return;
        }
        if stopping {
            // The daemon ends once all units are unloaded.
            return std::future::pending().await;
        }
    }
}

/// Returns the message for SIGHUP. Invalid settings are logged, and the old ones stay.
fn reload(file: Option<&Path>) -> Option<ControlMessage> {
    match load(file) {
        Ok((config, warnings)) => {
            warn(&warnings);
            Some(ControlMessage::Reload(Box::new(config)))
        }
        Err(error) => {
            tracing::error!(why = %chain(&error), "invalid settings; keeping the old ones");
            None
        }
    }
}

async fn print_dump(control: &mpsc::Sender<ControlMessage>) {
    let (answer, dumped) = oneshot::channel();
    if control.send(ControlMessage::Dump(answer)).await.is_ok()
        && let Ok(text) = dumped.await
    {
        Output::of_process().line(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_the_only_argument() {
        assert!(command().try_get_matches_from([NAME, "version"]).is_ok());
        assert!(command().try_get_matches_from([NAME, "start"]).is_err());
    }

    #[test]
    fn config_file_has_a_size_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "#".repeat(1 << 20)).unwrap();
        load(Some(file.path())).unwrap();
        std::fs::write(&file, "#".repeat((1 << 20) + 1)).unwrap();
        for path in [file.path(), Path::new("/dev/zero")] {
            let refused = report(NAME, &load(Some(path)).unwrap_err());
            assert!(refused.contains("has at most 1048576 bytes"), "{refused}");
        }
    }

    #[test]
    fn missing_config_file_is_an_error() {
        let missing = Path::new("/nonexistent/fleet.conf");
        let refused = load(Some(missing)).unwrap_err();
        assert_eq!(refused.to_string(), "cannot read `/nonexistent/fleet.conf`");
    }
}
