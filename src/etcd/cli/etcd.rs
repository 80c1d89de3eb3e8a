//! `etcd`: a member of the store.

use std::fs::File;
use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};

use crate::cli::gateway::GATEWAY;
use crate::cli::grpc_proxy::GRPC_PROXY;
use crate::cli::{gateway, grpc_proxy};
use crate::consensus::Seams;
use crate::consensus::log_writer::WriterKind;
use crate::daemon::config::{self, Config};
use crate::daemon::config_error::ConfigError;
use crate::daemon::config_file::{self, ConfigFileError};
use crate::daemon::flag::Flag;
use crate::daemon::run::{self, Context, Notification};
use crate::daemon::spare_inodes::SpareInodes;
use crate::daemon::unsupported_flags::{UNSUPPORTED, described};
use crate::daemon::{full_disk, old_addresses};
use crate::server::version::SERVER_VERSION;
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::cli::{daemon, environment};
use base::clock::SystemClock;
use base::disk::Files;
use base::exit::{Exit, Hint, report};
use base::net::TokioNet;
use base::random::Random;

/// Interval at which the memory that a start or a checkpoint has freed returns to the kernel.
const MEMORY_INTERVAL: Duration = Duration::from_secs(5);

/// Argument for words that are not flags.
const WORDS: &str = "words";

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: "etcd",
    aliases: &["etcd2"],
    about: "Serve the replicated store",
    command,
    run: |matches| Ok(run_applet(matches)),
    usage_error: Exit::Failure,
    ..Applet::PLAIN
};

fn command() -> Command {
    let flags = config::supported().map(argument);
    let others = UNSUPPORTED.iter().map(|flag| argument(flag).hide(true));
    Command::new("etcd")
        .about("Serve the replicated store")
        .long_about(
            "Serve the replicated store to clients, together with the other members.\n\n\
             Without arguments it is a cluster of one on localhost. Every flag can be given as an \
             environment variable too: --data-dir is ETCD_DATA_DIR.",
        )
        .disable_version_flag(true)
        // As in Go, the last one of a repeated flag counts.
        .args_override_self(true)
        .arg(
            Arg::new("version")
                .long("version")
                .action(clap::ArgAction::SetTrue)
                .help("Print the version and exit"),
        )
        .args(flags)
        .args(others)
        .arg(Arg::new(WORDS).num_args(0..).hide(true))
        .disable_help_subcommand(true)
        .subcommand(gateway::gateway())
        .subcommand(grpc_proxy::grpc_proxy())
        .after_long_help(described())
}

fn argument(flag: &'static Flag) -> Arg {
    let argument = Arg::new(flag.name).value_name("VALUE").help(flag.about);
    let mut letters = flag.name.chars();
    let argument = match (letters.next(), letters.next()) {
        (Some(letter), None) => argument.short(letter),
        _ => argument.long(flag.name),
    };
    // A Go flag without a value is true.
    let argument = argument.num_args(0..=1).default_missing_value("true");
    let argument = argument.allow_negative_numbers(true);
    if flag.default.is_empty() {
        argument
    } else {
        argument.help(format!("{} (default `{}`)", flag.about, flag.default))
    }
}

fn run_applet(matches: &ArgMatches) -> Exit {
    if matches.get_flag("version") {
        let mut output = Output::of_process();
        output.line(format_args!("etcd Version: {SERVER_VERSION}"));
        output.line(format_args!("corebox {}", env!("CARGO_PKG_VERSION")));
        return Exit::Ok;
    }
    match (first_word(matches), matches.subcommand()) {
        (None, Some((GATEWAY, verb))) => return gateway::run(verb, context),
        (None, Some((GRPC_PROXY, verb))) => return grpc_proxy::run(verb, context),
        _ => {}
    }
    let config = match settings(matches) {
        Ok(config) => config,
        Err(error) => {
            Output::of_process().complain(report("etcd", &error));
            return Exit::Failure;
        }
    };
    if let Err(error) =
        daemon::start_logging_to(&config.log_level, config.log_encoding, &config.log_outputs)
    {
        Output::of_process().complain(format_args!("etcd: {error}"));
        return Exit::Failure;
    }
    let connections_max = daemon::raise_descriptor_limit();
    let mut context = context(connections_max);
    context.seams.disk = Arc::new(SpareInodes::new(&config.data_dir));
    daemon::run(|stop| async move {
        let (data_dir, notify) = (config.data_dir.clone(), context.notify.clone());
        // It runs on the main thread, which serves no requests.
        let result = tokio::select! {
            biased;
            result = run::run(config, context, stop.clone()) => result,
            never = daemon::return_free_memory(MEMORY_INTERVAL) => match never {},
        };
        match result {
            Ok(()) => Exit::Ok,
            Err(error) => {
                daemon::log_failure("etcd", &error);
                stop.run_until_cancelled(full_disk::wait_for_space(&error, &data_dir, &notify))
                    .await;
                Exit::Failure
            }
        }
    })
}

/// The command line or the file has no valid settings.
#[derive(Debug, thiserror::Error)]
enum SettingsError {
    #[error("'{word}' is not a valid flag")]
    Word { word: String },
    #[error("cannot read the settings in `{path}`")]
    Read { path: String, source: std::io::Error },
    #[error("cannot use the settings in `{path}`")]
    File { path: String, source: ConfigFileError },
    #[error(transparent)]
    Config(#[from] ConfigError),
}

impl Hint for SettingsError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Config(error) => error.hint(),
            Self::Word { .. } | Self::File { .. } => {
                Some("`etcd --help` lists the settings".to_owned())
            }
            Self::Read { .. } => None,
        }
    }
}

/// Returns the first word that is neither a flag nor a verb.
fn first_word(matches: &ArgMatches) -> Option<String> {
    matches.get_one::<String>(WORDS).cloned()
}

fn settings(matches: &ArgMatches) -> Result<Config, SettingsError> {
    if let Some(word) = first_word(matches) {
        return Err(SettingsError::Word { word });
    }
    let given =
        |name: &str| matches.get_one::<String>(name).cloned().or_else(|| from_environment(name));
    let Some(path) = given("config-file").filter(|path| !path.is_empty()) else {
        return Ok(Config::read(|name| old_addresses::value(name, given, is_own))?);
    };
    let mut bytes = Vec::new();
    let limit = config_file::BYTES_MAX as u64 + 1;
    let read = File::open(&path).and_then(|file| file.take(limit).read_to_end(&mut bytes));
    read.map_err(|source| SettingsError::Read { path: path.clone(), source })?;
    let known = |name: &str| config::all().find(|flag| flag.name == name);
    let file = config_file::read(&bytes, known);
    let file = file.map_err(|source| SettingsError::File { path, source })?;
    let given = |name: &str| file.get(name).cloned();
    Ok(Config::read(|name| old_addresses::value(name, given, is_own))?)
}

/// Returns `false` for an address that this machine does not have. A name is taken for its own.
fn is_own(host: &str) -> bool {
    host.parse().ok().is_none_or(|ip: std::net::IpAddr| std::net::UdpSocket::bind((ip, 0)).is_ok())
}

/// Returns the value of the environment variable of a flag.
fn from_environment(flag: &str) -> Option<String> {
    environment::variable(&format!("ETCD_{}", flag.to_uppercase().replace('-', "_")))
}

fn context(connections_max: usize) -> Context {
    let (notify, writer) = (Arc::new(notify), WriterKind::Thread);
    Context { seams: seams(), notify, writer, connections_max }
}

/// Returns the real implementations of the seams that a member uses.
pub(crate) fn seams() -> Seams {
    Seams {
        net: Arc::new(TokioNet::default()),
        disk: Arc::new(Files),
        clock: Arc::new(SystemClock),
        random: Arc::new(Random::from_system()),
    }
}

fn notify(notification: Notification<'_>) {
    match notification {
        Notification::Ready => daemon::notify_ready(),
        Notification::Status(text) => daemon::notify_status(text),
    }
}
