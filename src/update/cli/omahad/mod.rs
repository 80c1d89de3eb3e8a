//! `omahad`: an update server.

mod feed;
mod place;
mod progress;
pub(crate) mod rules;

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::cli::connection::{PortFlags, StoreFlags};
use crate::cli::omahad::place::{ENDPOINTS, Place, PlaceError};
use crate::cli::omahad::rules::{Commands, RuleError, RuleVerb};
use crate::omahad::documents::Documents;
use crate::omahad::feed::FeedDirectoryError;
use crate::omahad::known::Known;
use crate::omahad::publish::{self, PublishError, Unpatched};
use crate::omahad::serve::{self, Config, Context};
use crate::omahad::store::{Package, versions};
use crate::omahad::{Store, StoreError};
use crate::wire::payload::key::{BadKey, SigningKey};
use base::board::Board;
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::cli::{daemon, environment, runtime};
use base::clock::SystemClock;
use base::disk::Files;
use base::durable_file::{self, Attributes};
use base::exit::{Exit, Hint, chain, report};
use base::host::Linux;
use base::net::{Address, TokioNet};
use base::random::secret;
use base::sha256::Sha256;

/// The entry in the table of applets.
pub const APPLET: Applet = Applet {
    name: NAME,
    about: "Serve operating system updates",
    command: Cli::command,
    run: |matches| Cli::from_arg_matches(matches).map(run),
    ..Applet::PLAIN
};

const NAME: &str = "omahad";

/// Default directories: that of `omahad.service`, and one in the working directory.
const SERVICE_FOLDER: &str = "/var/lib/omahad";
const OWN_FOLDER: &str = "omahad.data";

/// Serve operating system updates
///
/// Without a command it answers the machines whose `/etc/coreos/update.conf` has
/// `SERVER=http://HOST:8000/v1/update/`.
#[derive(Debug, Parser)]
#[command(name = NAME)]
#[command(
    after_help = "Each flag can be given as an environment variable too: --public-url is OMAHAD_PUBLIC_URL."
)]
struct Cli {
    /// Directory with the published versions [default: omahad.data, or /var/lib/omahad if only that exists]
    #[arg(long, value_name = "DIR", global = true)]
    data_dir: Option<PathBuf>,

    /// Endpoints of a store for the rules and the machines, which several servers may share [default: the directory
    /// has them]
    #[arg(long, value_name = "URLS", global = true)]
    endpoints: Option<String>,

    #[command(flatten)]
    store: StoreFlags,

    #[command(flatten)]
    serve: Serve,

    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, Args)]
struct Serve {
    /// Address to listen on [default: 0.0.0.0:8000]
    #[arg(long, value_name = "HOST:PORT")]
    addr: Option<String>,

    /// URL of this server for machines [default: the one that they use]
    #[arg(long, value_name = "URL")]
    public_url: Option<String>,

    /// Seconds between the checks of a machine [default: the machine decides, about 45 minutes]
    #[arg(long, value_name = "SECONDS")]
    poll_interval: Option<u32>,

    #[command(flatten)]
    port: PortFlags,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Pack and sign the images of a build, and offer them to all machines
    Publish {
        /// Directory of the build, such as `target/dist`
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
        /// Then remove all but the latest N versions, unless a rule names them or a machine runs them [default: all;
        /// 10 in a feed]
        #[arg(long, value_name = "N")]
        keep: Option<NonZeroUsize>,
        #[command(flatten)]
        feed: feed::PublishFlags,
    },
    /// Sign a feed for another 30 days, or withdraw one of its versions
    Feed(feed::Renew),
    #[command(flatten)]
    Rule(RuleVerb),
    /// Offer a published version to all machines, as long as there is no channel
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
    #[error(transparent)]
    Feed(#[from] FeedDirectoryError),
    #[error("cannot use the public key `{}`", path.display())]
    FormerKey { path: PathBuf, source: BadKey },
    #[error("cannot use the private key `{}`", path.display())]
    Key { path: PathBuf, source: BadKey },
    #[error("cannot read `{}`", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Write(#[from] durable_file::WriteError),
    #[error(transparent)]
    Rule(#[from] RuleError),
    #[error(transparent)]
    Place(#[from] PlaceError),
    #[error("the channels decide which version a machine receives")]
    Channels,
    #[error("{0}")]
    Usage(String),
    #[error("cannot listen on {addr}")]
    Listen { addr: Address, source: std::io::Error },
}

impl Hint for Failure {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Publish(error) => error.hint(),
            Self::Store(error) => error.hint(),
            Self::Rule(error) => error.hint(),
            Self::Feed(error) => error.hint(),
            Self::Read { .. } => Some("`omahad key` creates a private key".to_owned()),
            Self::Channels => Some("use `omahad promote`".to_owned()),
            Self::Listen { source, .. } if source.kind() == std::io::ErrorKind::AddrInUse => Some(
                "stop the other program, or choose another address with `omahad --addr`".to_owned(),
            ),
            Self::Key { .. }
            | Self::FormerKey { .. }
            | Self::Write(_)
            | Self::Place(_)
            | Self::Usage(_)
            | Self::Listen { .. } => None,
        }
    }
}

fn variable(name: &str) -> Option<String> {
    environment::variable(&format!("OMAHAD_{name}"))
}

fn run(mut cli: Cli) -> Exit {
    let is_service = !Path::new(OWN_FOLDER).exists() && Path::new(SERVICE_FOLDER).exists();
    let folder = cli.data_dir.or_else(|| variable("DATA_DIR").map(Into::into));
    let has_data_dir = folder.is_some();
    let store = Store::new(
        folder.unwrap_or_else(|| if is_service { SERVICE_FOLDER } else { OWN_FOLDER }.into()),
    );
    cli.store.fill(variable);
    let endpoints = cli.endpoints.or_else(|| environment::variable(ENDPOINTS));
    let place = Place { folder: store.folder(), endpoints, flags: cli.store };
    let mut output = Output::of_process();
    let outcome = match cli.verb {
        None => cli
            .serve
            .config()
            .and_then(|config| Ok(serve(&store, &place, place.for_server()?, config))),
        Some(Verb::Publish { image, key, level, keep, feed, .. })
            if feed.feed.is_some() && !has_data_dir =>
        {
            read_key(&key)
                .and_then(|key| feed.publish((&image, level), &key, keep, &mut output))
                .map(|()| Exit::Ok)
        }
        Some(verb) => act(&store, &place, verb, &mut output).map(|()| Exit::Ok),
    };
    outcome.unwrap_or_else(|failure| {
        output.complain(report(NAME, &failure));
        if matches!(failure, Failure::Usage(_)) { Exit::Usage } else { Exit::Failure }
    })
}

impl Serve {
    fn config(self) -> Result<Config, Failure> {
        let addr =
            self.addr.or_else(|| variable("ADDR")).unwrap_or_else(|| "0.0.0.0:8000".to_owned());
        let listen = addr.parse().map_err(|_| {
            Failure::Usage(format!(
                "`--addr={addr}` is not an address and a port, such as `0.0.0.0:8000`"
            ))
        })?;
        let seconds = variable("POLL_INTERVAL").map_or(Ok(0), |text| text.parse());
        let seconds = seconds.map_err(|_| {
            Failure::Usage("`OMAHAD_POLL_INTERVAL` is not a number of seconds".to_owned())
        })?;
        Ok(Config {
            listen: Address::Tcp(listen),
            port: self
                .port
                .settings(variable)
                .map_err(|error| Failure::Usage(error.to_string()))?,
            public_url: self.public_url.or_else(|| variable("PUBLIC_URL")),
            poll_interval_seconds: self.poll_interval.unwrap_or(seconds),
        })
    }
}

fn serve(store: &Store, place: &Place<'_>, documents: Documents, config: Config) -> Exit {
    daemon::start_logging("info");
    daemon::run(|stop| async move {
        if let Err(why) = documents.adopt(place.folder).await {
            daemon::log_failure(NAME, &RuleError::from(why));
            return Exit::Failure;
        }
        let mut note = None;
        let serving = |address: &Address| {
            note = place
                .note()
                .inspect_err(|why| tracing::warn!(%why, "cannot write to the directory"))
                .ok();
            let rules =
                place.endpoints.clone().unwrap_or_else(|| place.folder.display().to_string());
            tracing::info!(%address, rules, "serving updates");
            daemon::notify_ready();
        };
        let context = Context {
            disk: Arc::new(Files),
            host: Arc::new(Linux::default()),
            clock: Arc::new(SystemClock),
            documents,
        };
        let addr = config.listen.clone();
        match serve::run(store.clone(), config, context, &TokioNet::default(), serving, stop).await
        {
            Ok(()) => Exit::Ok,
            Err(source) => {
                daemon::log_failure(NAME, &Failure::Listen { addr, source });
                Exit::Failure
            }
        }
    })
}

/// Returns `true` if there are channels, so that no machine receives the offered version.
fn has_channels(place: &Place<'_>, output: &mut Output) -> Result<bool, Failure> {
    if !place.is_known() {
        return Ok(false);
    }
    let known = runtime::on_this_thread(Known::read(&place.for_command()?, &Linux::default()));
    let known = known.inspect_err(|why| {
        output.complain(format_args!("warning: channels may decide instead: {}", chain(why)));
    });
    Ok(known.is_ok_and(|known| !known.channels.is_empty()))
}

fn act(store: &Store, place: &Place<'_>, verb: Verb, output: &mut Output) -> Result<(), Failure> {
    match verb {
        Verb::Rule(verb) => {
            let (documents, host) = (&place.for_command()?, &Linux::default());
            runtime::on_this_thread(
                Commands { documents, store, host, clock: &SystemClock }.act(verb, output),
            )?;
        }
        Verb::Feed(renew) => renew.run(output)?,
        Verb::Publish { image, key, level, no_offer, keep, feed } => {
            if keep.is_some() && !place.is_known() {
                let why = "`--keep` has to read the rules: give `--endpoints`, or start the server \
                    in this directory first";
                return Err(Failure::Usage(why.to_owned()));
            }
            let key = read_key(&key)?;
            feed.publish((&image, level), &key, keep, output)?;
            let offers = !no_offer && !has_channels(place, output)?;
            publish_all(store, (&image, level), &key, offers, output)?;
            keep.map_or(Ok(()), |keep| remove_old(store, place, keep, output))?;
        }
        Verb::Offer { version } => {
            if has_channels(place, output)? {
                return Err(Failure::Channels);
            }
            store.offer(&version)?;
            output.line(format_args!("{version} offered"));
        }
        Verb::List => {
            let packages = store.packages()?;
            let has_channels = has_channels(place, output)?;
            let offered = store.offered(&packages)?.filter(|_| !has_channels);
            if packages.is_empty() {
                output.complain(format_args!("`{}` has no versions", store.folder().display()));
            }
            for version in versions(&packages) {
                let is_offered = offered.is_some_and(|it| it.version == version);
                let mark = if is_offered { " (offered)" } else { "" };
                let own = packages.iter().filter(|it| it.version == version);
                output.line(format_args!("{version}{}{mark}", boards_of(own)));
            }
        }
        Verb::Sign { file, key } => {
            let key = read_key(&key)?;
            let failed = |source| Failure::Read { path: file.clone(), source };
            let mut sum = Sha256::default();
            let mut image = std::fs::File::open(&file).map_err(failed)?;
            std::io::copy(&mut image, &mut sum).map_err(failed)?;
            let path = PathBuf::from(format!("{}.sig", file.display()));
            let line = key.signature_file(&sum.finalize());
            durable_file::replace(&path, line.as_bytes(), Attributes::default())?;
        }
        Verb::Key { file } => {
            durable_file::create_key_file(&file, 0o600, || SigningKey::new_pem(&secret()))?;
            output.text(read_key(&file)?.public_pem());
        }
    }
    Ok(())
}

/// Publishes the builds in a directory, and then offers their version.
fn publish_all(
    store: &Store,
    (folder, level): (&Path, i32),
    key: &SigningKey,
    offers: bool,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut packages = Vec::new();
    for build in publish::builds_in(folder) {
        output.complain(format_args!("packing `{}`; this takes a while", build.display()));
        let published = publish::publish(store, &Files, &SystemClock, &build, key, level)?;
        warn_of_patches(published.without_patch, output);
        packages.push(published.package);
    }

    for package in &packages {
        if offers {
            store.offer(&package.version)?;
        }
        let offered = if offers { "published and offered" } else { "published" };
        let (board, mebibytes) = (boards_of([package]), package.size_bytes >> 20);
        output.line(format_args!("{}{board} {offered}, {mebibytes} MiB", package.version));
    }
    Ok(())
}

/// Returns the words that name the boards of some packages; none for amd64 alone.
fn boards_of<'a>(packages: impl IntoIterator<Item = &'a Package>) -> String {
    let boards: BTreeSet<_> = packages.into_iter().map(|package| package.board).collect();
    if boards.iter().all(Board::is_default) {
        return String::new();
    }
    format!(" for {}", boards.iter().map(|it| it.name()).collect::<Vec<_>>().join(" and "))
}

fn warn_of_patches(without_patch: Unpatched, output: &mut Output) {
    for (version, error) in without_patch {
        output
            .complain(format_args!("warning: there is no patch from {version}: {}", chain(&error)));
    }
}

/// Removes the unused versions before the latest `keep`. If the rules cannot be read, all stay.
fn remove_old(
    store: &Store,
    place: &Place<'_>,
    keep: NonZeroUsize,
    output: &mut Output,
) -> Result<(), Failure> {
    let known = runtime::on_this_thread(Known::read(&place.for_command()?, &Linux::default()));
    let known = known.map_err(RuleError::from)?;
    for version in store.remove_old(keep.get(), &known.versions_in_use())? {
        output.line(format_args!("{version} removed"));
    }
    Ok(())
}

fn read_key(path: &Path) -> Result<SigningKey, Failure> {
    let pem = std::fs::read(path);
    let pem = pem.map_err(|source| Failure::Read { path: path.to_owned(), source })?;
    SigningKey::from_pem(&pem).map_err(|source| Failure::Key { path: path.to_owned(), source })
}
