//! Stops the units of some data, and exports it, imports it or changes its machine meanwhile.
//!
//! The transfer's lock stops the units, so they return when this client dies.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::session::{CommandResult, Session};
use crate::shell::Shell;
use crate::shell::ssh::command::Input;
use crate::stack::locks::HeldLock;
use crate::units::remote::label;
use base::shell::quoted;
use base::wait;
use fleet_api::client::StateFilter;
use fleet_api::wire::api::{Machine, UnitState};
use fleet_api::wire::data::{self, Data};
use fleet_api::wire::{JobState, lock};

const SCRIPT: &str = include_str!("transfer.sh");
/// Directory with the keeper's locks on a machine.
const RUN: &str = "/run/fleet/data";
const STOP_TIMEOUT: Duration = Duration::from_mins(10);

/// Work on the files of one machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Fail if there are none.
    Look,
    Export,
    /// Export from a machine that has left the cluster.
    Salvage,
    Import,
}

/// Machine with a way to run commands on it.
pub(crate) struct Site<'a> {
    pub(crate) machine: &'a Machine,
    shell: Shell,
}

/// Steps while the units of some data are stopped.
pub(crate) struct Transfer<'a> {
    pub(crate) data: &'a Data,
    pub(crate) files: Option<(Action, &'a Site<'a>)>,
    pub(crate) destination: Destination<'a>,
}

/// Machine of the data after a transfer.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Destination<'a> {
    Same,
    Machine(&'a str),
    Forgotten,
}

/// Returns the command line for the data and the units of `data`, without `sudo`.
fn line(action: Action, data: &Data, machine: &str, run: &str) -> String {
    let (verb, away) = match action {
        Action::Look => ("look", ""),
        Action::Export => ("export", ""),
        Action::Salvage => ("export", machine),
        Action::Import => ("import", ""),
    };
    let file = data::file_name(&data.name);
    let words = [SCRIPT, "transfer", verb, &data.name, run, &file, away].into_iter();
    let words: Vec<_> = words.chain(data.units.iter().map(String::as_str)).map(quoted).collect();
    format!("sh -c {}", words.join(" "))
}

impl Session {
    pub(crate) async fn site<'a>(&mut self, machine: &'a Machine) -> CommandResult<Site<'a>> {
        let shell = self.shells.open(machine, &mut self.output).await;
        let shell = shell.map_err(|error| self.failed("Unable to SSH to remote host", &error))?;
        Ok(Site { machine, shell })
    }

    /// Works on the files of a machine. Messages go to standard error.
    pub(crate) async fn on_files(
        &mut self,
        action: Action,
        data: &Data,
        site: &Site<'_>,
    ) -> CommandResult {
        let input = if action == Action::Import { Input::Piped } else { Input::Closed };
        let line = format!("sudo {}", line(action, data, &site.machine.id, RUN));
        let doing = if action == Action::Look { "finding" } else { "copying" };
        let failure = format!("Error {doing} {} on {}", data.name, label(site.machine));

        match site.shell.run(&line, input).await {
            Ok(exit) if exit.code() == 0 => Ok(()),
            Ok(_) => Err(self.refuse(failure)),
            Err(error) => Err(self.failed(&failure, &error)),
        }
    }

    pub(crate) async fn transfer(&mut self, transfer: Transfer<'_>) -> CommandResult {
        self.client.become_patient();
        let held = self.take_lock(lock::of_data(&transfer.data.name), "Error with data").await?;

        let done = held.during(self.run_transfer(&transfer, &held)).await;
        held.release().await;
        self.unless_interrupted(done)
    }

    async fn run_transfer(
        &mut self,
        &Transfer { data, files, destination }: &Transfer<'_>,
        held: &HeldLock,
    ) -> CommandResult {
        // Another transfer may have ended between the listing and the lock.
        let all = self.data().await?;
        let now = all.iter().find(|now| now.name == data.name);
        if now.is_some_and(|now| now.machine != data.machine) {
            return Err(self.refuse(format_args!("{} has just changed its machine", data.name)));
        }

        // The lock also stops the units of the directories above and below.
        let touched = all.iter().filter(|other| data::overlaps(&other.name, &data.name));
        let units: BTreeSet<_> =
            touched.flat_map(|other| &other.units).chain(&data.units).collect();
        let data = &Data { units: units.into_iter().cloned().collect(), ..data.clone() };

        self.announce_stops(&data.units).await?;
        self.wait_until_stopped(&data.units).await?;
        if let Some((action, site)) = files {
            self.on_files(action, data, site).await?;
        }

        let machine = match destination {
            Destination::Same => return Ok(()),
            Destination::Machine(id) => Some(id),
            Destination::Forgotten => None,
        };
        let moved = self.client.move_data(&data.name, machine, Some(&held.lock)).await;
        moved.map_err(|error| self.failed("Error changing the machine of the data", &error))
    }

    async fn announce_stops(&mut self, units: &[String]) -> CommandResult {
        for name in units {
            let unit = self.named_unit(name).await?.unwrap_or_default();
            if unit.desired_state == Some(JobState::Launched) {
                self.output.complain(format_args!("Stopping {name} meanwhile"));
            }
        }
        Ok(())
    }

    async fn wait_until_stopped(&mut self, units: &[String]) -> CommandResult {
        let is_stopped = |state: &UnitState| state.is_stopped() && state.health.is_none();
        let are_stopped = |states: &Vec<_>| states.iter().all(is_stopped);

        for name in units {
            let look = || self.client.states(StateFilter::Unit(name));
            match wait::until(STOP_TIMEOUT, look, are_stopped).await {
                Ok(states) if are_stopped(&states) => {}
                Ok(_) => return Err(self.refuse(format_args!("Unit {name} does not stop"))),
                Err(error) => return Err(self.failed(&format!("Error stopping {name}"), &error)),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::path::Path;

    use base::host::{Host as _, Linux, Program};
    use flate2::write::GzEncoder;

    use super::*;

    async fn run(directory: &Path, action: Action, input: &[u8]) -> Option<Vec<u8>> {
        let run = tempfile::tempdir().unwrap();
        let data = Data { name: directory.display().to_string(), ..Data::default() };
        let line = line(action, &data, "", &run.path().display().to_string());
        let program = Program::new("sh", STOP_TIMEOUT).args(["-c", &line]).input(input);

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
        let records = || {
            let all = base::directory::list(folder.path()).unwrap().into_iter();
            all.map(|directory| std::fs::read_to_string(directory.join("record")).unwrap())
                .collect::<Vec<_>>()
        };

        let archive = run(&from, Action::Export, b"").await.unwrap();
        let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(&archive).unwrap();
        let packed = packed.finish().unwrap();

        let files = archive.iter().rposition(|byte| *byte != 0).unwrap().next_multiple_of(512);
        let cut = (0..=files).step_by(256).map(|end| &archive[..end]);
        for input in cut.chain([&[0; 10_240][..], &packed[..packed.len() - 1]]) {
            assert_eq!(run(&to, Action::Import, input).await, None, "{} bytes", input.len());
            assert_eq!(records(), ["from", "to"]);
        }

        run(&to, Action::Import, &archive).await.unwrap();
        assert_eq!(records(), ["from", "from", "to"]);
        assert_eq!(base::directory::list(&to).unwrap().len(), 1);

        run(&folder.path().join("unpacked"), Action::Import, &packed).await.unwrap();
        assert_eq!(records(), ["from", "from", "to", "from"]);
    }
}
