//! Command lines: `corebox cluster`, `context`, `access`, `token`, `machine`, `update` and `trust-agent`.

mod access;
mod agent;
mod cluster;
mod context;
mod dns_keeper;
mod install;
mod machine;
mod settings;
mod token;
mod update;

use std::path::Path;
use std::pin::Pin;

use clap::{Arg, ArgAction, ArgMatches, Command};
use tokio::sync::watch;

use crate::admin::founding::Folder;
use crate::error::{CommandError, Result, invalid};
use base::cli::consent::Consent;
use base::cli::context::{Contexts, NAME_RULE, is_name};
use base::cli::output::{Format, Output};
use base::exit::{Exit, report};
use rpc::wire::report::Observed;

const DIRECTORY_HELP: &str = "Directory of the cluster [default: the name of the context]";

/// Function that keeps finding the problems of this machine. `corebox status` has it, which stands above this crate.
pub type Watcher = fn(watch::Sender<Observed>) -> Pin<Box<dyn Future<Output = !>>>;

pub fn commands() -> [Command; 8] {
    [
        cluster::command(),
        context::command(),
        access::command(),
        token::command(),
        machine::command(),
        update::command(),
        agent::command(),
        dns_keeper::command(),
    ]
}

/// Runs one of the commands. Returns `None` for another name.
pub fn run(
    name: &str,
    matches: &ArgMatches,
    watcher: Watcher,
    output: &mut Output,
) -> Option<Exit> {
    let verb: fn(&str, &ArgMatches, &mut Output) -> Result<()> = match name {
        "cluster" => cluster::run,
        "context" => context::run,
        "access" => access::run,
        "token" => token::run,
        "machine" => machine::run,
        update::NAME => update::run,
        dns_keeper::NAME => dns_keeper::run,
        agent::NAME => return Some(agent::run(matches, watcher, output)),
        _ => return None,
    };
    let (word, matches) = matches.subcommand().unwrap_or(("", matches));
    let Err(error) = verb(word, matches, output) else { return Some(Exit::Ok) };
    output.complain(report(format!("corebox {name} {word}").trim_end(), &error));
    Some(Exit::Failure)
}

fn group(name: &'static str, about: &'static str) -> Command {
    Command::new(name).about(about).subcommand_required(true).arg_required_else_help(true)
}

fn verb(name: &'static str, about: &'static str) -> Command {
    Command::new(name).about(about)
}

/// Describes the argument `name`, which is shown as `shown`.
fn name_argument(shown: &'static str) -> Arg {
    Arg::new("name").value_name(shown).required(true)
}

fn option(name: &'static str, shown: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(shown).help(help)
}

/// Describes an option with a list. It may be repeated, and have commas.
fn list(name: &'static str, shown: &'static str, help: &'static str) -> Arg {
    option(name, shown, help).value_delimiter(',').action(ArgAction::Append)
}

fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).help(help).action(ArgAction::SetTrue)
}

fn directory_option() -> Arg {
    option("directory", "DIR", DIRECTORY_HELP)
}

/// Returns the words that name the author of a grant, if that is known.
fn by(author: &str) -> String {
    if author.is_empty() {
        String::new()
    } else {
        format!(", by {}", crate::machines::printable(author))
    }
}

/// Returns the directory at a typed path, or else that of the context in use, with the name of its context.
fn cluster_folder(typed: &str, contexts: &Contexts) -> Result<(String, Folder)> {
    let given = Some(typed.to_owned()).filter(|path| !path.is_empty());
    let typed = given.or_else(|| contexts.in_use()).ok_or(CommandError::NoContext)?;

    // `.` and `..` have no name of their own.
    let path = Path::new(&typed);
    let whole = if path.file_name().is_some() { path.to_owned() } else { path.canonicalize()? };
    let name = whole.file_name().unwrap_or_default().to_string_lossy().into_owned();
    if !is_name(&name) {
        return invalid(format!("`{name}` cannot name a cluster: {NAME_RULE}"));
    }
    Ok((name, Folder(path.components().collect())))
}

/// Returns the consent of a command that has the flag `--yes`.
fn consent(matches: &ArgMatches) -> Consent {
    Consent::yes(matches.get_flag("yes"))
}

/// Returns the value of an argument. It is empty if none is given.
fn text<'a>(matches: &'a ArgMatches, name: &str) -> &'a str {
    matches.try_get_one::<String>(name).ok().flatten().map_or("", String::as_str)
}

fn texts(matches: &ArgMatches, name: &str) -> Vec<String> {
    matches
        .get_many::<String>(name)
        .unwrap_or_default()
        .map(|text| text.trim().to_owned())
        .collect()
}

fn format(matches: &ArgMatches) -> Format {
    matches.get_one("output").copied().unwrap_or_default()
}
