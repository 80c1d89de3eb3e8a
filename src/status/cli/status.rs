//! `corebox status`: this machine and its cluster on one screen, problems first.

use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::machine;
use crate::names::Names;
use crate::observer::{Observer, Pace};
use crate::promises::{Problem, Promise, Row, Verdict};
use crate::standing::CONTEXT_COMMAND;
use crate::table::{Line, Table};
use base::cli::context::Context;
use base::cli::local_store::LocalStore;
use base::cli::output::{Format, Listing, Output, format_argument};
use base::cli::runtime;
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::exit::Exit;
use base::net::tls::Role;
use base::tasks::Tasks;
use fleet::daemon::api::inventory::Inventory;
use fleet_api::wire::backups::age;
use update::cli::locksmith::ClusterAccess;

pub(super) const NAME: &str = "status";

/// Time between two screens of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn command() -> Command {
    Command::new(NAME)
        .about("Show this machine and its cluster; the exit code is 1 unless all is well")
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
    let store = LocalStore::of_etcdctl();
    if store.context().is_some_and(only_deploys) {
        output.complain("This context only deploys\nhint: `corebox ps` shows its services");
        return Exit::Failure;
    }

    let is_context = store.is_context();
    let access = ClusterAccess::of_this_machine().map(Arc::new);
    runtime::on_this_thread(async {
        loop {
            let table = if is_context {
                Box::pin(of_context(&access)).await
            } else {
                Box::pin(machine::all(&access)).await
            };
            if format == Format::Table {
                let clear =
                    if watches && std::io::stdout().is_terminal() { "\x1b[H\x1b[J" } else { "" };
                output.text(format_args!("{clear}{}", screen(&table, SystemClock.now())));
            } else {
                output.listing(
                    format,
                    &Listing { headers: &[], rows: &table.rows, cells: |_| Vec::new() },
                );
            }
            if !watches || output.has_failed() {
                return if table.verdict() == Verdict::Kept { Exit::Ok } else { Exit::Failure };
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    })
}

/// Returns `true` for the role `deploy`, to which the store would seem silent.
fn only_deploys(context: &Context) -> bool {
    context.tls().holder().is_some_and(|holder| holder.role == Some(Role::Deploy))
}

async fn of_context(access: &Result<Arc<ClusterAccess>, String>) -> Table {
    let access = match access {
        Ok(access) => access,
        Err(why) => {
            let row = Row::silent(Promise::Store, why, CONTEXT_COMMAND);
            return Table::new(vec![row], &Names::default());
        }
    };
    let tasks = Tasks::default();
    let findings = Observer::start(access, Pace::CALM, &tasks).await.findings;
    tasks.stop();
    findings.table(&Inventory::of(&findings.cluster), SystemClock.now())
}

fn screen(table: &Table, now: Timestamp) -> String {
    let mut text = String::new();
    match table.verdict() {
        Verdict::Kept => text += "All is well.\n",
        Verdict::Unknown => {
            let unknown = table.rows.iter().filter(|row| row.is_in_doubt());
            let names: Vec<_> = unknown.map(|row| row.promise.name()).collect();
            writeln!(text, "No problem is known. Unknown: {}.", names.join(", ")).ok();
        }
        Verdict::Broken => {}
    }
    for Line { name, problem } in table.first_problems() {
        write_problem(&mut text, &name, &problem);
    }
    for Line { name, problem } in table.first_doubts() {
        write_problem(&mut text, &format!("unknown ({name})"), &problem);
    }

    text.push('\n');
    for row in &table.rows {
        let seen = row.seen_at.map(|time| format!(", seen {}", age(time.as_secs(), now.as_secs())));
        let verdict = row.verdict().name();
        writeln!(
            text,
            "{:<9} {} [{verdict}{}]",
            row.promise,
            row.summary,
            seen.unwrap_or_default()
        )
        .ok();
    }
    text
}

fn write_problem(
    screen: &mut String,
    label: &str,
    Problem { text, command, accept, .. }: &Problem,
) {
    writeln!(screen, "{label}: {text}\n    {command}").ok();
    if let Some(accept) = accept {
        writeln!(screen, "    or, to accept it: {accept}").ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(rows: &[Row]) -> String {
        screen(&Table::new(rows.to_vec(), &Names::default()), Timestamp::from_secs(5))
    }

    #[test]
    fn problems_come_first_with_their_commands() {
        let mut rows = [Row::seen(Promise::Units, "none has failed", Timestamp::EPOCH)];
        assert_eq!(
            shown(&rows),
            "All is well.\n\nunits     none has failed [kept, seen 5 seconds ago]\n"
        );

        for number in 0..7 {
            rows[0].problem(format!("{number} has failed"), "look").or_accept("forget");
        }
        let shown = shown(&rows);
        assert!(
            shown.starts_with("units: 0 has failed\n    look\n    or, to accept it: forget\n"),
            "{shown}"
        );
        assert!(shown.contains("units: 2 more\n"), "{shown}");
    }

    #[test]
    fn shared_reason_of_unknown_promises_is_shown_once() {
        let rows = [Promise::Units, Promise::Config]
            .map(|one| Row::unknown(one, "node2 is silent", "ask"));
        assert_eq!(
            shown(&rows),
            "No problem is known. Unknown: units, config.\nunknown (units, config): node2 is silent\n    ask\n\n\
             units     unknown [unknown]\nconfig    unknown [unknown]\n"
        );
    }
}
