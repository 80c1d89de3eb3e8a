//! `corebox status`: this machine and its cluster on one screen, problems first.

use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::areas::{Area, Problem, STORE_COMMAND};
use crate::machine;
use crate::observer::{Observer, Pace};
use base::cli::local_store::LocalStore;
use base::cli::output::{Format, Listing, Output, format_argument};
use base::cli::runtime;
use base::clock::{Clock as _, SystemClock};
use base::exit::Exit;
use base::tasks::Tasks;
use fleet::daemon::api::inventory::Inventory;
use update::cli::locksmith::ClusterAccess;

/// Name of the command.
pub(super) const NAME: &str = "status";

/// Time between two screens of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// Problems of one area on the screen. JSON has all.
const PROBLEMS_MAX: usize = 5;

pub(super) fn command() -> Command {
    Command::new(NAME)
        .about("Show this machine and its cluster; the exit code is 1 if something is wrong")
        .arg(
            Arg::new("watch")
                .long("watch")
                .action(ArgAction::SetTrue)
                .help("Show it again every two seconds"),
        )
        .arg(format_argument())
}

pub(super) fn run(matches: &ArgMatches, output: &mut Output) -> Exit {
    let format = matches.get_one("output").copied().unwrap_or_default();
    let watches = matches.get_flag("watch");
    let is_context = LocalStore::of_etcdctl().is_context();
    let access = ClusterAccess::of_this_machine().map(Arc::new);
    runtime::on_this_thread(async {
        loop {
            let areas = if is_context {
                Box::pin(of_context(&access)).await
            } else {
                Box::pin(machine::all(&access)).await
            };
            if format == Format::Table {
                let clear =
                    if watches && std::io::stdout().is_terminal() { "\x1b[H\x1b[J" } else { "" };
                output.text(format_args!("{clear}{}", screen(&areas)));
            } else {
                output.listing(
                    format,
                    &Listing { headers: &[], rows: &areas, cells: |_| Vec::new() },
                );
            }
            if !watches || output.has_failed() {
                return if areas.iter().all(|area| area.problems.is_empty()) {
                    Exit::Ok
                } else {
                    Exit::Failure
                };
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    })
}

async fn of_context(access: &Result<Arc<ClusterAccess>, String>) -> Vec<Area> {
    let access = match access {
        Ok(access) => access,
        Err(why) => return vec![Area::unknown("store", why, STORE_COMMAND)],
    };
    let tasks = Tasks::default();
    let findings = Observer::start(access, Pace::CALM, &tasks).await.findings;
    tasks.stop();
    findings.areas(&Inventory::of(&findings.cluster), SystemClock.now())
}

fn screen(areas: &[Area]) -> String {
    let mut text = String::new();
    for Area { name, problems, .. } in areas {
        for Problem { text: problem, command } in problems.iter().take(PROBLEMS_MAX) {
            writeln!(text, "{name}: {}\n    {command}", problem.replace(char::is_control, " "))
                .ok();
        }
        if problems.len() > PROBLEMS_MAX {
            writeln!(
                text,
                "{name}: {} more\n    corebox status --output json",
                problems.len() - PROBLEMS_MAX
            )
            .ok();
        }
    }

    let unknown: Vec<_> = areas.iter().filter(|it| it.is_unknown()).map(|it| it.name).collect();
    match (text.is_empty(), unknown.is_empty()) {
        (true, true) => text += "All is well.\n",
        (true, false) => text = format!("No problem is known. Unknown: {}.\n", unknown.join(", ")),
        (false, _) => {}
    }

    text.push('\n');
    for Area { name, summary, .. } in areas {
        writeln!(text, "{name:<9} {summary}").ok();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_come_first_with_their_commands() {
        let mut areas = [Area::new("system", "1.0"), Area::new("units", "none has failed")];
        assert_eq!(screen(&areas), "All is well.\n\nsystem    1.0\nunits     none has failed\n");
        assert!(
            screen(&[Area::new("a", "unknown")]).starts_with("No problem is known. Unknown: a.")
        );
        (0..7).for_each(|number| areas[1].problem(format!("{number} has failed"), "look"));
        let shown = screen(&areas);
        assert!(
            shown.starts_with("units: 0 has failed\n    look\n")
                && shown.contains("units: 2 more\n"),
            "{shown}"
        );
    }
}
