//! `corebox backups`: the way to a bucket without a cluster.

use std::path::Path;

use clap::{Arg, ArgMatches, Command};
use serde::Serialize;

use crate::error::{Result, refused};
use crate::place::{self, foreign, keys};
use base::cli::output::{Format, Listing, Output};
use base::cli::{BINARY, environment, runtime};
use base::clock::Timestamp;
use base::exit::{Exit, report};
use base::shell::quoted;
use fleet_api::wire::backups::{Point, Source, size};
use rpc::wire::report::sentence;

pub const NAME: &str = "backups";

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
    let Some(("locate", matches)) = matches.subcommand() else {
        return cfg_select! {
            target_os = "linux" => crate::agent::serve(),
            _ => base::cli::needs_linux("corebox backups agent", output),
        };
    };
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
