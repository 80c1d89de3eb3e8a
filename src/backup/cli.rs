//! `corebox backups`: the program of `corebox-backup.service`, and the way to a bucket without a cluster.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};
use serde::Serialize;

use crate::destinations::Members;
use crate::error::{Result, refused};
use crate::images::{registry, upkeep};
use crate::leader;
use crate::leader::Leader;
use crate::machine;
use crate::place::{self, foreign, keys};
use crate::store::{Store, tls_file};
use base::cli::output::{Format, Listing, Output};
use base::cli::{BINARY, daemon, environment, runtime};
use base::clock::{SystemClock, Timestamp};
use base::exit::{Exit, report};
use base::host::{Host as _, Linux};
use base::shell::quoted;
use base::tasks::Tasks;
use fleet_api::wire::backups::{Point, Source, size};
use rpc::wire::report::sentence;
use stacks::cluster::local_fleet;

pub const NAME: &str = "backups";

/// Interval between two looks for the certificates, which a worker gets only when it has joined.
const START_INTERVAL: Duration = Duration::from_secs(1);

/// Backup in a listing of a bucket.
#[derive(Serialize)]
struct Found {
    /// Directory of its cluster.
    cluster: String,
    stack: String,
    #[serde(flatten)]
    point: Point,
}

fn bucket_arguments() -> [Arg; 2] {
    let option = |name, value, help| Arg::new(name).long(name).value_name(value).help(help);
    [
        option("from", "s3://BUCKET/PREFIX", "Read this bucket, with the keys in AWS_*")
            .requires("directory"),
        option("directory", "DIR", "Directory of its cluster").requires("from"),
    ]
}

/// Lets `corebox data backups` list a bucket, which needs no cluster.
pub fn with_bucket(data: Command) -> Command {
    data.mut_subcommand("backups", |listing| listing.args(bucket_arguments()))
}

/// Runs `corebox data` if it lists a bucket.
pub fn list_bucket(data: &ArgMatches, output: &mut Output) -> Option<Exit> {
    let matches = data.subcommand_matches("backups").filter(|it| it.contains_id("from"))?;
    let format = matches.get_one::<Format>("output").copied().unwrap_or_default();
    Some(on_bucket(matches, output, async |source, output| {
        list(source, text(matches, "name"), format, output).await
    }))
}

pub fn command() -> Command {
    Command::new(NAME)
        .about("Open backups without a cluster; `corebox data` makes and restores them")
        .subcommand_required(true)
        .subcommands([
            Command::new("locate")
                .about("Print the variables with which restic reads the backups of a stack in a bucket")
                .arg(Arg::new("stack").value_name("STACK").required(true))
                .args(bucket_arguments().map(|argument| argument.required(true))),
            Command::new("agent").about("Back up and move this machine's data; its unit runs this"),
        ])
}

pub fn run(matches: &ArgMatches, output: &mut Output) -> Exit {
    let Some(("locate", matches)) = matches.subcommand() else { return serve() };
    on_bucket(matches, output, async |source, output| {
        locate(source, text(matches, "stack").unwrap_or_default(), output).await
    })
}

fn text<'a>(matches: &'a ArgMatches, id: &str) -> Option<&'a str> {
    matches.get_one::<String>(id).map(String::as_str)
}

fn on_bucket(
    matches: &ArgMatches,
    output: &mut Output,
    work: impl AsyncFnOnce(&Source, &mut Output) -> Result<()>,
) -> Exit {
    let ended = runtime::on_this_thread(async {
        let [from, directory] =
            ["from", "directory"].map(|id| text(matches, id).unwrap_or_default());
        work(&Source::read(from, Path::new(directory), environment::variable)?, output).await
    });

    let Err(error) = ended else { return Exit::Ok };
    output.complain(report(BINARY, &error));
    Exit::Failure
}

async fn locate(source: &Source, stack: &str, output: &mut Output) -> Result<()> {
    let (shelf, key) = keys::find(source, stack, None).await?;
    let repository = shelf.for_restic(&place::repository(stack));

    for (name, value) in
        [("RESTIC_REPOSITORY", repository), ("RESTIC_PASSWORD", key.password(stack))]
    {
        output.line(format_args!("export {name}={}", quoted(&value)));
    }
    Ok(())
}

async fn list(
    source: &Source,
    stack: Option<&str>,
    format: Format,
    output: &mut Output,
) -> Result<()> {
    let all = foreign::list(source, stack).await?;
    if all.is_empty() {
        let whose = stack.map_or_default(|stack| format!(" of {stack}"));
        return refused(format!("there are no backups{whose} in {}", source.address));
    }

    let mut rows = Vec::new();
    for foreign::Listed { cluster, stack, points } in all {
        let (cluster, stack) = (sentence(&cluster), sentence(&stack));
        if let closed @ 1.. = points.iter().filter(|point| point.is_none()).count() {
            output.complain(format_args!(
                "WARNING: that directory does not open {closed} of the backups of {stack} in the cluster {cluster}"
            ));
        }
        let found = |point| Found { cluster: cluster.clone(), stack: stack.clone(), point };
        rows.extend(points.into_iter().flatten().map(found));
    }

    let headers = &["CLUSTER", "STACK", "TIME", "SIZE", "MISSING"];
    output.listing(format, &Listing { headers, rows: &rows, cells: Found::cells });
    Ok(())
}

impl Found {
    fn cells(&self) -> Vec<String> {
        let Self { cluster, stack, point } = self;
        let missing = point.missing.iter().cloned().collect::<Vec<_>>().join(", ");
        let time = Timestamp::from_secs(point.time).rfc3339();
        vec![cluster.clone(), stack.clone(), time, size(point.bytes()), missing]
    }
}

fn serve() -> Exit {
    daemon::start_logging("info");
    daemon::run_on(2, async |stop| {
        let tasks = Tasks::default();
        let ended = stop.run_until_cancelled(Box::pin(work(&tasks))).await;
        tasks.drain(base::limits::STOP_GRACE).await.ok();

        let Some(Err(error)) = ended else { return Exit::Ok };
        daemon::log_failure(NAME, &error);
        Exit::Failure
    })
}

async fn work(tasks: &Tasks) -> Result<!> {
    let id = Linux::default().machine_id();
    let id = id.or_else(|error| refused(format!("cannot read the machine id: {error}")))?;
    let store = loop {
        match Store::local() {
            Ok(store) => break store,
            Err(error) => tracing::debug!(%error, "waiting for the certificates"),
        }
        tokio::time::sleep(START_INTERVAL).await;
    };

    if Path::new(&tls_file(keys::MEMBER_KEYS)).exists() {
        let keeper = place::server::start(store.clone(), id.clone(), tasks).await?;
        tasks.spawn_until_stopped("images", upkeep::run(keeper, local_fleet(), id.clone()));
        let (destinations, clock) = (Arc::new(Members(store.clone())), Arc::new(SystemClock));
        let leader = Leader::new(id.clone(), store.clone(), local_fleet(), destinations, clock);
        tasks.spawn_until_stopped("leader", leader::contend(Arc::new(leader)));
    }
    // Backups go on if a program of the owner has that port.
    if let Err(error) = registry::start(store.clone(), tasks).await {
        tracing::error!(why = error.sentence(), "images of the cluster cannot be pulled here");
    }
    machine::obey(id, store, tasks).await
}
