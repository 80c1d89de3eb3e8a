//! `fleetctl data`: lists, forgets, exports and imports what `Data=` names.

use std::io::IsTerminal as _;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command};
use tokio::time::{Instant, sleep};

use crate::cli::fleetctl::columns::{Ids, machine_label};
use crate::cli::fleetctl::remote::label;
use crate::cli::fleetctl::session::{CommandResult, Session, by_id};
use crate::client::StateFilter;
use crate::ssh::command::{Input, quoted};
use crate::wire::JobState;
use crate::wire::api::Machine;
use crate::wire::data::{self, Data};
use base::cli::output::{Format, Listing, format_argument};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STOP_TIMEOUT: Duration = Duration::from_mins(10);

/// Writes the directory `$dir` as an archive.
const EXPORT: &str = r#"tar --numeric-owner --xattrs --sparse -cf - -C "$dir" ."#;

/// Reads an archive into `$dir`. That changes only when the archive is complete, and its old files are kept.
///
/// tar succeeds if its input ends between two files. With `--block-number` it says whether it has found the NULs that
/// end every archive, and after how many blocks.
const IMPORT: &str = r#"dir=$(realpath -m "$dir"); new=$dir.import
rm -rf "$new"; mkdir -p "$new"; trap 'rm -rf "$new"' EXIT
end=$(LC_ALL=C tar --block-number --numeric-owner --xattrs --xattrs-include='*' -xpf - -C "$new")
case $end in
    'block '[1-9]*'Block of NULs'*) ;;
    *) echo 'The archive is empty, or cut short' >&2; exit 1 ;;
esac
sync -f "$new"
if [ -e "$dir" ] && ! rmdir "$dir" 2> /dev/null; then
    old=$dir.before-$(date -u +%Y%m%dT%H%M%S); mv -T "$dir" "$old"; echo "The earlier files are in $old" >&2
fi
mv -T "$new" "$dir"; sync -f "$dir""#;

#[derive(Debug)]
pub(super) enum Verb {
    List(Format),
    Forget(String),
    Export(String),
    /// The name, and the start of a machine's id.
    Import(String, Option<String>),
}

pub(super) fn command() -> Command {
    let named = |verb, about| {
        Command::new(verb).about(about).arg(Arg::new("name").value_name("NAME").required(true))
    };
    let machine = Arg::new("machine").long("machine").value_name("ID");
    Command::new("data")
        .about("List, save and move the data that keeps services on their machines")
        .subcommand_required(true)
        .subcommands([
            Command::new("list")
                .about("List the names, their machines and their units")
                .arg(format_argument()),
            named("export", "Write the files as a tar archive; their units stop meanwhile"),
            named("import", "Replace the files by a tar archive from standard input")
                .arg(machine.help("Put them on this machine, to which their units then move")),
            named("forget", "Let its units start empty on any machine; the files are not deleted"),
        ])
}

impl Verb {
    pub(super) fn of(verb: &str, matches: &ArgMatches) -> Self {
        let name = || {
            matches
                .get_one::<String>("name")
                .map_or("", |name| name.trim_end_matches('/'))
                .to_owned()
        };
        match verb {
            "forget" => Self::Forget(name()),
            "export" => Self::Export(name()),
            "import" => Self::Import(name(), matches.get_one("machine").cloned()),
            _ => Self::List(matches.get_one("output").copied().unwrap_or_default()),
        }
    }
}

/// Returns the command line that runs a script as root, with the directory of some data in `$dir`.
fn line(name: &str, script: &str) -> String {
    // Docker mounts a volume with options only while a container uses it.
    let inspect = r#"dir=$(docker volume inspect -f '{{if not .Options}}{{.Mountpoint}}{{end}}' "$0")
: "${dir:?the volume has driver options; copy its device}""#;
    let find = match (name.starts_with('/'), script == IMPORT) {
        (true, _) => "dir=$0".to_owned(),
        (false, true) => format!("docker volume create \"$0\" > /dev/null\n{inspect}"),
        (false, false) => inspect.to_owned(),
    };
    format!("sudo sh -ec {} {}", quoted(&format!("{find}\n{script}")), quoted(name))
}

impl Session {
    pub(super) async fn data(&mut self) -> CommandResult<Vec<Data>> {
        let all = self
            .client
            .data()
            .await
            .map_err(|error| self.failed("Error retrieving list of data", &error))?;
        all.ok_or_else(|| self.refuse("This version of fleetd knows no `Data=` and no stacks"))
    }

    pub(super) async fn on_data(&mut self, verb: Verb) -> CommandResult {
        let all = self.data().await?;
        let machines = by_id(self.machines().await?);
        let (name, target) = match &verb {
            Verb::List(format) => {
                let cells = |data: &Data| {
                    let address =
                        machines.get(&data.machine).map_or("away", |machine| &machine.primary_ip);
                    vec![
                        data.name.clone(),
                        machine_label(&data.machine, address, Ids::Short),
                        data.units.join(","),
                    ]
                };
                let rows: Vec<_> =
                    all.iter().map(|data| Row { cells: cells(data), data }).collect();
                let listing = Listing {
                    headers: &["DATA", "MACHINE", "UNITS"],
                    rows: &rows,
                    cells: |row| row.cells.clone(),
                };
                self.output.listing(*format, &listing);
                return Ok(());
            }
            Verb::Import(name, Some(typed)) if data::is_name(name) => {
                (name, Some(self.machine(Some(typed)).await?))
            }
            Verb::Import(name, _) | Verb::Export(name) | Verb::Forget(name) => (name, None),
        };
        let known = all.iter().find(|data| data.name == *name);
        let Some(id) = target.or(known.map(|data| data.machine.clone())) else {
            return Err(self.refuse(format_args!(
                "No machine has data `{name}`\nhint: `fleetctl data list` lists the names"
            )));
        };
        if matches!(verb, Verb::Forget(_)) {
            let forgotten = self.client.move_data(name, None).await;
            forgotten.map_err(|error| self.failed("Error forgetting data", &error))?;
            self.output.line(format_args!(
                "Forgot {name}; its files stay on {}",
                machine_label(&id, "", Ids::Short)
            ));
            return Ok(());
        }
        let machine = machines.get(&id).ok_or_else(|| {
            self.refuse(format_args!(
                "The machine {} of `{name}` is away",
                machine_label(&id, "", Ids::Short)
            ))
        })?;
        let is_import = matches!(verb, Verb::Import(..));
        if if is_import { std::io::stdin().is_terminal() } else { std::io::stdout().is_terminal() }
        {
            return Err(self.refuse("The archive needs a file or a pipe, and no terminal"));
        }
        self.transfer(name, machine, known.map(|data| &*data.units).unwrap_or_default(), is_import)
            .await
    }

    /// Exports or imports data while its units are stopped. Messages go to standard error.
    async fn transfer(
        &mut self,
        name: &str,
        machine: &Machine,
        units: &[String],
        is_import: bool,
    ) -> CommandResult {
        let shell = self.shells.open(machine, &mut self.output).await;
        let shell = shell.map_err(|error| self.failed("Unable to SSH to remote host", &error))?;
        self.client.become_patient();
        let mut stopped = Vec::new();
        let mut result = self.stop_units(units, &mut stopped).await;
        if result.is_ok() {
            let (script, input) =
                if is_import { (IMPORT, Input::Piped) } else { (EXPORT, Input::Closed) };
            result = match shell.run(&line(name, script), input).await {
                Ok(exit) if exit.code() == 0 => Ok(()),
                Ok(_) => {
                    Err(self.refuse(format_args!("Error copying {name} on {}", label(machine))))
                }
                Err(error) => Err(self.failed(&format!("Error copying {name}"), &error)),
            };
        }
        if result.is_ok() && is_import {
            let moved = self.client.move_data(name, Some(&machine.id)).await;
            result =
                moved.map_err(|error| self.failed("Error giving the data its machine", &error));
        }
        for unit in &stopped {
            let started = self.client.set_desired(unit, JobState::Launched).await;
            result = result.and(
                started.map_err(|error| self.failed(&format!("Error starting {unit}"), &error)),
            );
        }
        if result.is_ok() && is_import {
            self.output.line(format_args!("{name} is on {}", label(machine)));
            let is_behind = |data: &Data| {
                data.machine != machine.id && data.units.iter().any(|unit| units.contains(unit))
            };
            for behind in self.data().await?.into_iter().filter(is_behind) {
                self.output.line(format_args!(
                    "Its units wait until {} is imported there too",
                    behind.name
                ));
            }
        }
        result
    }

    /// Stops the launched ones among some units, and notes them. Waits until none of them all runs.
    async fn stop_units(&mut self, units: &[String], stopped: &mut Vec<String>) -> CommandResult {
        for name in units {
            if self
                .named_unit(name)
                .await?
                .is_some_and(|unit| unit.desired_state == Some(JobState::Launched))
            {
                self.output.complain(format_args!(
                    "Stopping {name} meanwhile; after an interruption, run `fleetctl start {name}`"
                ));
                stopped.push(name.clone());
                let set = self.client.set_desired(name, JobState::Loaded).await;
                set.map_err(|error| self.failed(&format!("Error stopping {name}"), &error))?;
            }
        }
        let until = Instant::now() + STOP_TIMEOUT;
        for name in units {
            loop {
                let states = self.client.states(StateFilter::Unit(name)).await;
                let states = states
                    .map_err(|error| self.failed(&format!("Error stopping {name}"), &error))?;
                if states.iter().all(|state| {
                    matches!(&*state.systemd_active_state, "inactive" | "failed")
                        && state.health.is_none()
                }) {
                    break;
                }
                if Instant::now() > until {
                    return Err(self.refuse(format_args!("Unit {name} does not stop")));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

#[derive(serde::Serialize)]
struct Row<'a> {
    #[serde(flatten)]
    data: &'a Data,
    #[serde(skip)]
    cells: Vec<String>,
}

#[cfg(test)]
mod tests {
    use base::host::{Host as _, Linux, Program};

    use super::*;

    async fn run(directory: &std::path::Path, script: &str, input: &[u8]) -> Option<Vec<u8>> {
        let line = line(&directory.display().to_string(), script).replacen("sudo ", "", 1);
        let arguments = vec!["-c".into(), line.into()];
        let program =
            Program { path: "sh".into(), arguments, input: input.into(), deadline: STOP_TIMEOUT };
        let ended = Linux::default().run(&program).await.unwrap();
        (ended.code == Some(0)).then_some(ended.output)
    }

    #[tokio::test]
    async fn import_takes_only_a_whole_archive_and_keeps_the_old_files() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| {
            let directory = folder.path().join(name);
            std::fs::create_dir(&directory).unwrap();
            std::fs::write(directory.join("record"), name).unwrap();
            directory
        });
        let archive = run(&from, EXPORT, b"").await.unwrap();
        let records = || {
            let all = base::directory::list(folder.path()).unwrap().into_iter();
            all.map(|directory| std::fs::read_to_string(directory.join("record")).unwrap())
                .collect::<Vec<_>>()
        };
        let files = archive.iter().rposition(|byte| *byte != 0).unwrap().next_multiple_of(512);
        let cut = (0..=files).step_by(256).map(|end| &archive[..end]);
        for input in cut.chain([&[0; 10_240][..]]) {
            assert_eq!(run(&to, IMPORT, input).await, None, "{} bytes", input.len());
            assert_eq!(records(), ["from", "to"]);
        }
        run(&to, IMPORT, &archive).await.unwrap();
        assert_eq!(records(), ["from", "from", "to"]);
        assert_eq!(base::directory::list(&to).unwrap().len(), 1);
    }
}
