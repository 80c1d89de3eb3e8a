//! `corebox backups`: the program of `corebox-backup.service`, and the way to a bucket for stock restic.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};

use crate::error::{Result, refused};
use crate::images::{registry, upkeep};
use crate::leader;
use crate::leader::Leader;
use crate::machine;
use crate::place::{self, keys};
use crate::store::{Store, local_fleet, tls_file};
use base::cli::output::Output;
use base::cli::{BINARY, daemon, environment, runtime};
use base::exit::{Exit, report};
use base::host::{Host as _, Linux};
use base::tasks::Tasks;
use fleet::ssh::command::quoted;
use fleet::wire::backups::Source;

pub const NAME: &str = "backups";

/// Interval between two looks for the certificates, which a worker gets only when it has joined.
const START_INTERVAL: Duration = Duration::from_secs(1);

pub fn command() -> Command {
    let option =
        |name, value, help| Arg::new(name).long(name).value_name(value).required(true).help(help);
    Command::new(NAME)
        .about("Open backups without a cluster; `corebox data` makes and restores them")
        .subcommand_required(true)
        .subcommands([
            Command::new("locate")
                .about("Print the variables with which restic reads the backups of a stack in a bucket")
                .args([
                    Arg::new("stack").value_name("STACK").required(true),
                    option("from", "s3://BUCKET/PREFIX", "The cluster's bucket, with the keys in AWS_*"),
                    option("directory", "DIR", "Directory of the cluster"),
                ]),
            Command::new("agent").about("Back up and move this machine's data; its unit runs this"),
        ])
}

pub fn run(matches: &ArgMatches, output: &mut Output) -> Exit {
    let Some(("locate", matches)) = matches.subcommand() else { return serve() };
    let text = |id| matches.get_one::<String>(id).map_or("", String::as_str);

    let directory = PathBuf::from(text("directory"));
    match runtime::on_this_thread(locate(text("stack"), text("from"), &directory)) {
        Ok(variables) => {
            for (name, value) in variables {
                output.line(format_args!("export {name}={}", quoted(&value)));
            }
            Exit::Ok
        }
        Err(error) => {
            output.complain(report(BINARY, &error));
            Exit::Failure
        }
    }
}

async fn locate(stack: &str, from: &str, directory: &Path) -> Result<[(&'static str, String); 2]> {
    let source = Source::read(from, directory, environment::variable)?;
    let (shelf, key) = keys::find(&source, stack, None).await?;
    let repository = shelf.for_restic(&place::repository(stack));
    Ok([("RESTIC_REPOSITORY", repository), ("RESTIC_PASSWORD", key.password(stack))])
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

async fn work(tasks: &Tasks) -> Result<Infallible> {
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
        let leader = Arc::new(Leader::new(id.clone(), store.clone()));
        tasks.spawn_until_stopped("leader", leader::contend(leader));
    }
    // Backups go on if a program of the owner has that port.
    if let Err(error) = registry::start(store.clone(), tasks).await {
        tracing::error!(why = error.sentence(), "images of the cluster cannot be pulled here");
    }
    Ok(machine::obey(id, store, tasks).await)
}
