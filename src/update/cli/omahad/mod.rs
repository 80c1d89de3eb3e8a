//! `omahad`: an update server.

mod rules;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::cli::omahad::rules::{RuleError, RuleVerb};
use crate::omahad::publish::{self, PublishError};
use crate::omahad::serve::{self, Config, Context};
use crate::omahad::{Store, StoreError};
use crate::wire::payload::key::{BadKey, SigningKey};
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::cli::{daemon, environment, runtime};
use base::clock::SystemClock;
use base::disk::Files;
use base::durable_file::{self, Attributes};
use base::exit::{Exit, Hint, report};
use base::host::Linux;
use base::net::{Address, TokioNet};
use base::random::secret;
use base::sha256::Sha256;
use rpc::keys::Keys;
use store::memory_keys::MemoryKeys;

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: NAME,
    about: "Serve updates of the operating system",
    command: Cli::command,
    run: |matches| Cli::from_arg_matches(matches).map(run),
    ..Applet::PLAIN
};

const NAME: &str = "omahad";

/// Serve updates of the operating system
///
/// Without a command it answers the machines whose `/etc/coreos/update.conf` has
/// `SERVER=http://HOST:8000/v1/update/`.
#[derive(Debug, Parser)]
#[command(name = NAME)]
struct Cli {
    /// Folder with the published versions
    #[arg(long, value_name = "DIR", default_value = "omahad.data", global = true)]
    data_dir: PathBuf,

    /// Endpoints of the store with the rules and the machines. Several servers may share it [env:
    /// `OMAHAD_ENDPOINTS`]
    #[arg(long, value_name = "URLS", global = true)]
    endpoints: Option<String>,

    #[command(flatten)]
    serve: Serve,

    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, Args)]
struct Serve {
    /// Address to listen on
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:8000")]
    addr: String,

    /// URL of this server for machines [default: the one that they use]
    #[arg(long, value_name = "URL")]
    public_url: Option<String>,

    /// Seconds between the checks of a machine [default: the machine decides, about 45 minutes]
    #[arg(long, value_name = "SECONDS", default_value_t = 0, hide_default_value = true)]
    poll_interval: u32,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Pack and sign the images of a build, and offer them to all machines
    Publish {
        /// Folder of the build, such as `target/dist`
        image: PathBuf,
        /// Private key that signs the update
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
        /// Compression, from 1 (fast) to 19 (small)
        #[arg(long, value_name = "LEVEL", default_value_t = 19,
              value_parser = clap::value_parser!(i32).range(1..=19))]
        level: i32,
        /// Do not offer the version yet
        #[arg(long)]
        no_offer: bool,
    },
    #[command(flatten)]
    Rule(RuleVerb),
    /// Offer a published version to all machines, as long as the store has no rules
    Offer {
        /// The version
        version: String,
    },
    /// List the published versions
    List,
    /// Sign a disk image for `coreos-install`: writes `FILE.sig`
    Sign {
        /// The image
        file: PathBuf,
        /// Private key
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
    /// Print the public key of a private key, which is created if it is missing
    Key {
        /// The private key
        file: PathBuf,
    },
}

/// Error of a command.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Publish(#[from] PublishError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot use the private key `{}`", path.display())]
    Key { path: PathBuf, source: BadKey },
    #[error("cannot read `{}`", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Write(#[from] durable_file::WriteError),
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error("cannot listen on {addr}")]
    Listen { addr: String, source: std::io::Error },
}

impl Hint for Failure {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Publish(error) => error.hint(),
            Self::Store(error) => error.hint(),
            Self::Rule(error) => error.hint(),
            Self::Read { .. } => Some("`omahad key` creates a private key".to_owned()),
            Self::Listen { .. } => Some(
                "stop the other program, or choose another address with `omahad --addr`".to_owned(),
            ),
            Self::Key { .. } | Self::Write(_) => None,
        }
    }
}

fn run(cli: Cli) -> Exit {
    let store = Store::new(cli.data_dir);
    let endpoints = cli.endpoints.or_else(|| environment::variable("OMAHAD_ENDPOINTS"));
    let mut output = Output::of_process();
    let outcome = match cli.verb {
        None => match keys(endpoints.as_deref()) {
            Ok(keys) => return serve(store, keys, cli.serve),
            Err(error) => Err(error),
        },
        Some(verb) => act(&store, endpoints.as_deref(), verb, &mut output),
    };
    match outcome {
        Ok(()) => Exit::Ok,
        Err(failure) => {
            output.complain(report(NAME, &failure));
            Exit::Failure
        }
    }
}

/// Returns the store for the rules, which is in memory if there is no other.
fn keys(endpoints: Option<&str>) -> Result<Arc<dyn Keys>, Failure> {
    match endpoints {
        None => Ok(Arc::new(MemoryKeys::new(Arc::new(SystemClock)))),
        list => Ok(rules::connect(list)?),
    }
}

fn serve(store: Store, keys: Arc<dyn Keys>, serve: Serve) -> Exit {
    let Ok(listen) = serve.addr.parse() else {
        Output::of_process().complain(format_args!(
            "{NAME}: `--addr={}` is not an address and a port, such as `0.0.0.0:8000`",
            serve.addr
        ));
        return Exit::Usage;
    };
    let config = Config {
        listen: Address::Tcp(listen),
        public_url: serve.public_url,
        poll_interval_seconds: serve.poll_interval,
    };
    daemon::start_logging("info");
    daemon::run(|stop| async move {
        let serving = |address: &Address| {
            tracing::info!(%address, "serving updates");
            daemon::notify_ready();
        };
        let context = Context {
            disk: Arc::new(Files),
            host: Arc::new(Linux::default()),
            clock: Arc::new(SystemClock),
            keys,
        };
        match serve::run(store, config, context, &TokioNet::default(), serving, stop).await {
            Ok(()) => Exit::Ok,
            Err(source) => {
                daemon::log_failure(NAME, &Failure::Listen { addr: serve.addr, source });
                Exit::Failure
            }
        }
    })
}

fn act(
    store: &Store,
    endpoints: Option<&str>,
    verb: Verb,
    output: &mut Output,
) -> Result<(), Failure> {
    match verb {
        Verb::Rule(verb) => {
            let keys = rules::connect(endpoints)?;
            runtime::on_this_thread(rules::act(verb, &*keys, store, output))?;
        }
        Verb::Publish { image, key, level, no_offer } => {
            let key = read_key(&key)?;
            output.complain(format_args!("packing `{}`; this takes a while", image.display()));
            let package = publish::publish(store, &Files, &SystemClock, &image, &key, level)?;
            if !no_offer {
                store.offer(&package.version)?;
            }
            let offered = if no_offer { "published" } else { "published and offered" };
            let mebibytes = package.size_bytes >> 20;
            output.line(format_args!("{} {offered}, {mebibytes} MiB", package.version));
        }
        Verb::Offer { version } => {
            store.offer(&version)?;
            output.line(format_args!("{version} offered"));
        }
        Verb::List => {
            let packages = store.packages()?;
            let offered = store.offered(&packages)?;
            for package in &packages {
                let mark = if offered == Some(package) { " (offered)" } else { "" };
                output.line(format_args!("{}{mark}", package.version));
            }
        }
        Verb::Sign { file, key } => {
            let key = read_key(&key)?;
            let failed = |source| Failure::Read { path: file.clone(), source };
            let mut sum = Sha256::default();
            let mut image = std::fs::File::open(&file).map_err(failed)?;
            std::io::copy(&mut image, &mut sum).map_err(failed)?;
            let signature = STANDARD.encode(key.sign(&sum.finalize()));
            let path = PathBuf::from(format!("{}.sig", file.display()));
            let line = format!("{signature}\n");
            durable_file::replace(&path, line.as_bytes(), Attributes::default())?;
        }
        Verb::Key { file } => {
            durable_file::create_key_file(&file, 0o600, || SigningKey::new_pem(&secret()))?;
            output.text(read_key(&file)?.public_pem());
        }
    }
    Ok(())
}

fn read_key(path: &Path) -> Result<SigningKey, Failure> {
    let pem = std::fs::read(path);
    let pem = pem.map_err(|source| Failure::Read { path: path.to_owned(), source })?;
    SigningKey::from_pem(&pem).map_err(|source| Failure::Key { path: path.to_owned(), source })
}
