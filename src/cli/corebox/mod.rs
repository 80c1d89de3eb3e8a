//! `corebox` itself: runs applets and serves the commands that concern all of them.
//!
//! ```text
//!   argv ─▶ multicall ─┬▶ applet      called by its name, or as `corebox APPLET`
//!                      └▶ this file   --list, --install, --manual, --completions
//! ```
//!
//! **Not here:** the table of applets, which is in [`crate::cli`]. Everything here gets it as an
//! argument.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, ArgAction, Command};

use base::cli::BINARY;
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::exit::{Exit, report};
use etcd::cli::certs;

mod install;
mod manual;
pub mod multicall;
mod reset;

/// Returns the command line of `corebox` itself.
pub fn command(applets: &[Applet]) -> Command {
    let folder = |name: &'static str, help: &'static str| {
        let parser = clap::value_parser!(PathBuf);
        Arg::new(name).long(name).value_name("DIR").help(help).value_parser(parser).exclusive(true)
    };
    let list = Arg::new("list").long("list").help("List every applet").exclusive(true);
    Command::new(BINARY)
        .about("A cluster's operating system in one binary")
        .override_usage("corebox APPLET [ARGUMENTS]…\n       corebox certs [NAME=HOST]…\n       corebox reset [--keep PATH]…\n       corebox OPTION")
        .version(env!("CARGO_PKG_VERSION"))
        .arg(list.action(ArgAction::SetTrue))
        .arg(folder("install", "Link every applet into this folder"))
        .arg(folder("manual", "Write the man pages of all applets into this folder"))
        .arg(folder("completions", "Write completions for bash, zsh and fish into this folder"))
        .subcommand(certs::command())
        .subcommand(reset::command())
        .after_help(format!("Applets:\n{}", list_of(applets)))
}

/// Runs `corebox` with options of its own, or with none.
fn run(applets: &[Applet], args: &[OsString], output: &mut Output) -> Exit {
    let matches = match command(applets).try_get_matches_from(args) {
        Ok(matches) => matches,
        Err(error) => return multicall::print_clap_error(&error, Exit::Usage),
    };
    match matches.subcommand() {
        Some((certs::NAME, matches)) => return certs::run(matches, output),
        Some((reset::NAME, matches)) => return reset::run(matches, output),
        Some(_) | None => {}
    }
    let folder = |name: &str| matches.get_one::<PathBuf>(name);
    let done = if let Some(folder) = folder("install") {
        install::install(applets, folder, output)
    } else if let Some(folder) = folder("manual") {
        manual::write_pages(commands(applets), folder, output)
    } else if let Some(folder) = folder("completions") {
        manual::write_completions(commands(applets), folder, output)
    } else {
        output.text(list_of(applets));
        Ok(())
    };
    match done {
        Ok(()) => Exit::Ok,
        Err(error) => {
            output.complain(report(BINARY, &error));
            Exit::Failure
        }
    }
}

/// Returns the command lines of `corebox` and of each applet.
fn commands(applets: &[Applet]) -> Vec<Command> {
    let applet_commands = applets.iter().map(|applet| (applet.command)());
    std::iter::once(command(applets)).chain(applet_commands).collect()
}

fn list_of(applets: &[Applet]) -> String {
    let line = |applet: &Applet| format!("{:<24} {}\n", applet.name, applet.about);
    applets.iter().map(line).collect()
}
