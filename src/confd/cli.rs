//! `confd`: the command line, and the connection to the store.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::{Backend, Config, ConfigError, Nodes, REFUSED, StoreAccess};
use crate::machine::Machine;
use crate::run::{Runner, Schedule};
use crate::source::Source;
use crate::sync::Syncer;
use base::cli::applet::Applet;
use base::cli::local_store::LocalStore;
use base::cli::output::Output;
use base::cli::{daemon, endpoints, environment, runtime};
use base::exit::{Exit, chain};
use base::host::{Linux, process};
use base::http::client::HttpClient;
use base::net::tls::Trust;
use base::net::{Net, TokioNet, within};
use base::tasks::Tasks;
use base::url::Url;
use rpc::keys_http::KeysClient;
use rpc::v3;

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: NAME,
    about: ABOUT,
    command,
    run: |matches| Ok(run(matches)),
    usage_error: Exit::Code(2),
    ..Applet::PLAIN
};

const NAME: &str = "confd";
const ABOUT: &str = "Write files from the store's keys, and reload their services";

/// Version of confd with the same flags and functions.
pub(crate) const VERSION: &str = concat!("confd 0.16.0 (corebox ", env!("CARGO_PKG_VERSION"), ")");
/// Timeout for the SRV records of the store.
const SRV_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for a small request to one member. A whole directory may take longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Flags with their placeholders and help texts. A switch has no placeholder, and `*` marks a flag that may
/// be repeated.
const FLAGS: &[(&str, &str, &str)] = &[
    ("onetime", "", "Write the files once and exit; with 1 if any resource has failed"),
    ("watch", "", "Write the files when their keys change"),
    ("interval", "SECONDS", "Time between two runs [default: 600; with --watch none]"),
    ("noop", "", "Only print the changes, as a diff"),
    ("sync-only", "", "Write the files without `check_cmd` and `reload_cmd`"),
    ("keep-stage-file", "", "Keep a new file that has failed its check"),
    ("command-timeout", "SECONDS", "Timeout for a `check_cmd` or `reload_cmd` [default: 180]"),
    ("confdir", "DIR", "Directory with `conf.d` and `templates` [default: /etc/confd]"),
    ("config-file", "FILE", "Options in TOML; flags win [default: /etc/confd/confd.toml]"),
    ("prefix", "KEY", "Directory of all keys, instead of the `prefix` of each resource"),
    ("backend", "NAME", "Source of the keys: `etcd`, `etcdv3`, `env` or `file` [default: etcd]"),
    ("node", "*URL", "Store endpoint [default: the store of this machine]"),
    ("srv-record", "NAME", "SRV records with the members"),
    ("srv-domain", "DOMAIN", "The same as --srv-record _BACKEND._tcp.DOMAIN"),
    ("scheme", "SCHEME", "Scheme of members without one [default: http; with certificates https]"),
    ("client-ca-keys", "FILE", "CA certificates that verify the store"),
    ("client-cert", "FILE", "Client certificate for the store"),
    ("client-key", "FILE", "Private key of the certificate"),
    ("basic-auth", "", "Log in; --username implies it"),
    ("username", "NAME", "Username for the store"),
    ("password", "PASSWORD", "Password for the store"),
    ("auth-token", "TOKEN", "Signed token, instead of a user"),
    ("file", "*PATH", "YAML file, or directory of them, for --backend=file"),
    ("filter", "PATTERN", "Names of the files in such a directory [default: *]"),
    ("log-level", "LEVEL", "`debug`, `info`, `warn` or `error` [default: info]"),
    ("version", "", "Print the version and exit"),
];

fn command() -> Command {
    let flag = |&(name, placeholder, help): &(&'static str, &'static str, &'static str)| {
        let arg = Arg::new(name).long(name).help(help);
        match (placeholder, placeholder.strip_prefix('*')) {
            ("", _) => arg.action(ArgAction::SetTrue),
            ("SECONDS", _) => {
                arg.value_name(placeholder).value_parser(clap::value_parser!(u32).range(1..))
            }
            (_, Some(placeholder)) => arg.value_name(placeholder).action(ArgAction::Append),
            (_, None) => arg.value_name(placeholder),
        }
    };
    Command::new(NAME)
        .about(ABOUT)
        .disable_version_flag(true)
        .args_override_self(true)
        .args(FLAGS.iter().map(flag))
        .args(REFUSED.iter().map(|name| Arg::new(name).long(name).hide(true)))
}

fn run(matches: &ArgMatches) -> Exit {
    let mut output = Output::of_process();
    if matches.get_flag("version") {
        output.line(VERSION);
        return Exit::Ok;
    }
    let variables = Arc::new(environment::with_prefix(""));
    let opened = Config::read(matches, &variables).and_then(|config| {
        let source = open(&config.backend, &variables)?;
        Ok((config, source))
    });
    let (config, source) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            output.complain(format_args!("{NAME}: {}", chain(&error)));
            return Exit::Failure;
        }
    };
    daemon::start_logging(config.log);
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    if config.schedule != Schedule::Once
        && let Err(why) = process::use_small_pages()
    {
        tracing::debug!(%why, "this process may get more memory than it needs");
    }
    daemon::run(|stop| async move {
        let syncer = Syncer {
            settings: config.sync,
            host: Arc::new(Linux::default()),
            output: Mutex::new(output),
            stop: stop.clone(),
            new_world: Box::new(move || Box::new(Machine::new(variables.clone(), stop.clone()))),
        };
        let runner = Runner {
            confdir: config.confdir,
            prefix: config.prefix,
            source: Arc::new(source),
            syncer,
        };
        runner.run(config.schedule).await
    })
}

/// Creates the source of the keys. It may ask the network, so call it outside of a runtime.
fn open(
    backend: &Backend,
    variables: &Arc<BTreeMap<String, String>>,
) -> Result<Source, ConfigError> {
    Ok(match backend {
        Backend::V2(access) => {
            let (net, endpoints) = reach(access)?;
            let http = HttpClient::new(net).with_login(access.login.as_ref());
            Source::V2(Arc::new(KeysClient::new(http, endpoints).with_deadline(REQUEST_TIMEOUT)))
        }
        Backend::V3(access) => {
            let (net, endpoints) = reach(access)?;
            let settings =
                v3::Settings { login: access.login.clone(), ..v3::Settings::of(endpoints) };
            Source::V3(v3::Client::new(net, Tasks::default(), settings))
        }
        Backend::Environment => Source::Environment(variables.clone()),
        Backend::Files(files) => Source::Files(files.clone()),
    })
}

/// Returns the members, and a network with the certificates for them.
fn reach(access: &StoreAccess) -> Result<(Arc<dyn Net>, Vec<Url>), ConfigError> {
    let mut local = LocalStore::of_etcdctl();
    let endpoints = match &access.nodes {
        Nodes::Listed(urls) => urls.clone(),
        Nodes::Local => {
            let list = local.endpoints(None).map_err(ConfigError::Certificates)?;
            endpoints::parse(list.as_deref().unwrap_or(endpoints::DEFAULT))?
        }
        Nodes::Srv { record, scheme } => {
            endpoints::parse(&runtime::on_this_thread(members(record, scheme))?)?
        }
    };
    let tls = local.complete(access.tls.clone(), &endpoints);
    let net = tls.secure(Arc::new(TokioNet::default()), Trust::Known);
    Ok((net.map_err(ConfigError::Certificates)?, endpoints))
}

/// Returns the URLs of SRV records, separated by commas.
async fn members(record: &str, scheme: &str) -> Result<String, ConfigError> {
    let net = TokioNet::default();
    let found = within(Some(Instant::now() + SRV_TIMEOUT), net.services(record)).await.flatten();
    let found =
        found.map_err(|source| ConfigError::Lookup { record: record.to_owned(), source })?;
    if found.is_empty() {
        return Err(ConfigError::NoRecord(record.to_owned()));
    }
    let urls = found.iter().map(|(host, port)| format!("{scheme}://{host}:{port}"));
    Ok(urls.collect::<Vec<_>>().join(","))
}
