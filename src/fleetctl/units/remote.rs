//! Commands that run on the machine of a unit: `status`, `journal`, `ssh`, and `restart` of a global unit.

use serde::{Deserialize, Serialize};

use crate::columns::{Ids, is_global, machine_label};
use crate::services::logs::Selection;
use crate::services::replaced::Wanted;
use crate::session::{CommandResult, Session};
use crate::shell::terminal::Tty;
use crate::targets::{units_of, without_instances};
use base::exit::Exit;
use base::shell::quoted;
use fleet_api::client::StateFilter;
use fleet_api::wire::api::{Machine, Unit, UnitState};
use fleet_api::wire::names::mangle;
use fleet_api::wire::{JobState, UnitName};

/// Exit code if a machine is not reached, as that of `ssh`.
pub(crate) const UNREACHED: Exit = Exit::Code(255);

/// Machine for `ssh`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Target {
    /// Beginning of its id.
    Machine(String),
    /// Unit on it.
    Unit(String),
    /// One of the two.
    Either(String),
}

/// Options for reading a journal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct JournalOptions {
    /// Number of the last lines; `None` for all.
    pub(crate) lines: Option<u32>,
    /// Unix time of the first one.
    pub(crate) since: Option<u64>,
    pub(crate) format: String,
    pub(crate) follows: bool,
    pub(crate) as_root: bool,
    /// `true` if `why` asks the machine by a call. `fleetctl` prints what journalctl does, by ssh.
    pub(crate) prefers_calls: bool,
    /// A member of 0.3.0 refuses it.
    #[serde(default, skip_serializing_if = "Selection::is_plain")]
    pub(crate) selection: Selection,
}

impl JournalOptions {
    /// Returns the command line for a unit.
    pub(crate) fn line(&self, unit: &str) -> String {
        self.line_for_word(&quoted(unit))
    }

    /// The same for a word of the shell, such as a variable.
    pub(crate) fn line_for_word(&self, unit: &str) -> String {
        let follow = if self.follows { " --follow" } else { "" };
        let (program, format) = (self.program(), quoted(&self.format));
        let lines = self.lines.map_or("all".to_owned(), |count| count.to_string());
        let since = self.since.map_or_default(|time| format!(" --since=@{time}"));
        format!(
            "{program} --no-pager --unit={unit} --lines={lines} --output={format}{since}{follow}"
        )
    }

    /// Returns a command line that prints the lines of a journal behind a label, which is a word of the shell. JSON names
    /// its unit itself.
    pub(crate) fn labelled(&self, journal: &str, label: &str) -> String {
        if self.format.starts_with("json") {
            return format!("{journal} --quiet");
        }
        format!(
            r#"{journal} --quiet | while IFS= read -r line; do printf '%s | %s\n' {label} "$line"; done"#
        )
    }

    /// Returns the first words of a command line.
    pub(crate) const fn program(&self) -> &'static str {
        if self.as_root { "sudo journalctl" } else { "journalctl" }
    }
}

impl Session {
    /// Shows the status of units, until one has none or is not active. A service shows all its instances first.
    pub(crate) async fn status(&mut self, units: &[String]) -> CommandResult {
        let mut separator = "";
        for typed in units {
            let services = self.services_meant(typed).await?;
            let mut names: Vec<_> = services.iter().flat_map(units_of).collect();
            match services.first() {
                None => names.push(typed.clone()),
                Some(service) if names.is_empty() => {
                    return Err(self.refuse(without_instances(service)));
                }
                Some(_) => {}
            }

            let mut result = Ok(());
            for name in &names {
                result = result.and(self.status_of(name, &mut separator).await);
            }
            result?;
        }
        Ok(())
    }

    /// Shows the status of a unit, behind the separator. A global one has one on each machine.
    async fn status_of(&mut self, typed: &str, separator: &mut &str) -> CommandResult {
        let unit = self.existing_unit(typed).await?;
        let line = format!("systemctl status --full --no-pager -- {}", quoted(&unit.name));

        let mut result = Ok(());
        for machine in self.hosts(&unit, "loaded").await? {
            self.output.text(std::mem::replace(separator, "\n"));
            if is_global(&unit) {
                self.output.line(format_args!("On {}:", label(&machine)));
            }
            result = result.and(self.run_on(&machine, &line).await);
        }
        result
    }

    pub(crate) async fn journal(
        &mut self,
        units: &[String],
        options: &JournalOptions,
    ) -> CommandResult {
        if let [typed] = units
            && self.unit(typed).await?.is_none_or(|unit| unit.machine_id.is_empty())
        {
            let services = self.services_named(typed).await?;
            if !services.is_empty() {
                return Box::pin(self.journal_of_services(services, options)).await;
            }
            if Box::pin(self.journal_of_former_instance(typed, options)).await? {
                return Ok(());
            }
        }
        let unit = self.single_unit(units).await?;
        if is_global(&unit) {
            return Err(self
                .refuse(format_args!("Unable to retrieve journal of global unit {}.", unit.name)));
        }
        let hosts = self.hosts(&unit, "running").await?;
        self.run_on(&hosts[0], &options.line(&unit.name)).await
    }

    /// Shows the journals of an instance that has no machine now. Returns `false` if there are none.
    async fn journal_of_former_instance(
        &mut self,
        typed: &str,
        options: &JournalOptions,
    ) -> CommandResult<bool> {
        let name = UnitName::parse(&mangle(typed)).ok().filter(|name| name.number().is_some());
        let Some(name) = name else { return Ok(false) };
        let Ok(Some(service)) = self.client.service(name.prefix()).await else { return Ok(false) };
        self.journal_of_replaced(&[&service], Wanted::Unit(&name), options).await
    }

    /// Restarts a global unit on one machine after the other, until it fails on one.
    pub(crate) async fn restart_global(&mut self, unit: &Unit) -> CommandResult {
        let name = &unit.name;
        if let Some(state @ (JobState::Inactive | JobState::Loaded)) = unit.desired_state {
            return Err(self.refuse(format_args!("Unable to restart unit {name} in state {state}")));
        }
        let mut line = format!("sudo systemctl restart -- {}", quoted(name));
        if !unit.secrets().is_empty() {
            line = format!("sudo fleetctl secret fetch -- {} && {line}", quoted(name));
        }
        for machine in self.hosts(unit, "running").await? {
            self.run_on(&machine, &line).await?;
            self.output.line(format_args!("Unit {name} restarted on {}", label(&machine)));
        }
        Ok(())
    }

    pub(crate) async fn ssh(
        &mut self,
        target: &Target,
        line: &str,
        forwards_agent: bool,
    ) -> CommandResult {
        let machines = self.machines().await?;
        let unit = match target {
            Target::Machine(_) => None,
            Target::Either(typed) if machines.iter().any(|one| one.id.starts_with(typed)) => {
                self.unit(typed).await?
            }
            Target::Unit(typed) | Target::Either(typed) => self.unit_or_instance(typed).await?,
        };
        let found = find(target, &machines, unit.as_ref());
        let machine = found.map_err(|why| self.refuse(format_args!("Unable to proceed: {why}")))?;
        if let Some(ssh) = &mut self.shells.ssh {
            ssh.settings.forwards_agent = forwards_agent;
        }
        let ended = self.shells.attach(machine, line, Tty::of_process(), &mut self.output).await;
        succeeded(ended.map_err(|error| self.failed("Failed building SSH client", &error))?)
    }

    /// Returns the unit with a name, or else the healthiest instance of such a service.
    async fn unit_or_instance(&mut self, typed: &str) -> CommandResult<Option<Unit>> {
        let unit = self.unit(typed).await?;
        let (None, Ok(Some(service))) = (&unit, self.client.service(typed).await) else {
            return Ok(unit);
        };

        let best = service.instances.iter().min_by_key(|one| one.condition);
        let best = best.ok_or_else(|| self.refuse(without_instances(&service)))?;
        self.named_unit(&best.unit).await
    }

    pub(crate) async fn run_on(&mut self, machine: &Machine, line: &str) -> CommandResult {
        match self.shells.run(machine, line, &mut self.output).await {
            Ok(exit) => succeeded(exit),
            Err(error) => {
                self.failed("Unable to SSH to remote host", &error);
                Err(UNREACHED)
            }
        }
    }

    pub(crate) async fn single_unit(&mut self, units: &[String]) -> CommandResult<Unit> {
        let [typed] = units else { return Err(self.refuse("One unit file must be provided.")) };
        self.existing_unit(typed).await
    }

    async fn existing_unit(&mut self, typed: &str) -> CommandResult<Unit> {
        let unit = self.unit(typed).await?;
        unit.ok_or_else(|| self.refuse(format_args!("Unit {} does not exist.", mangle(typed))))
    }

    pub(crate) async fn states(&mut self, unit: &Unit) -> CommandResult<Vec<UnitState>> {
        let states = self.client.states(StateFilter::Unit(&unit.name)).await;
        states.map_err(|error| self.failed("Error retrieving list of units", &error))
    }

    /// Returns the machines that have a unit: at least one.
    async fn hosts(&mut self, unit: &Unit, expected: &str) -> CommandResult<Vec<Machine>> {
        let states = self.states(unit).await?;
        let mut machines = self.machines().await?;
        let is_global = is_global(unit);
        machines.retain(|machine| {
            (is_global || machine.id == unit.machine_id)
                && states.iter().any(|state| state.machine_id == machine.id)
        });
        if machines.is_empty() {
            return Err(
                self.refuse(format_args!("Unit {} does not appear to be {expected}.", unit.name))
            );
        }
        Ok(machines)
    }
}

/// Returns the name of a machine for people.
pub(crate) fn label(machine: &Machine) -> String {
    machine_label(&machine.id, &machine.primary_ip, Ids::Short)
}

pub(crate) fn succeeded(exit: Exit) -> CommandResult {
    if exit.code() == 0 { Ok(()) } else { Err(exit) }
}

/// Returns the one machine that a target means. `unit` is the unit with its name.
fn find<'a>(
    target: &Target,
    machines: &'a [Machine],
    unit: Option<&Unit>,
) -> Result<&'a Machine, &'static str> {
    let (prefix, missing) = match target {
        Target::Machine(prefix) => (&**prefix, "machine does not exist"),
        Target::Unit(_) if unit.is_some() => ("", "the unit has no machine of its own"),
        Target::Unit(_) => ("", "unit does not exist"),
        Target::Either(prefix) => (&**prefix, "could not find matching unit or machine"),
    };
    // A unit comes before a hostname, which a worker chooses.
    let mut found = Machine::called(machines, prefix);
    if let Some(unit) = unit {
        found.retain(|machine| machine.id.starts_with(prefix) && machine.id != unit.machine_id);
        found.extend(machines.iter().filter(|machine| machine.id == unit.machine_id));
    }
    match found[..] {
        [machine] => Ok(machine),
        [] => Err(missing),
        _ => Err("several machines match; give a longer id, `--machine` or `--unit`"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_must_mean_one_machine() {
        let machines = ["db12", "dc34"].map(|id| Machine { id: id.into(), ..Machine::default() });
        let named = [Machine {
            hostname: "web".into(),
            primary_ip: "10.0.0.1".into(),
            ..Machine::default()
        }];
        for typed in ["web", "10.0.0.1"] {
            assert_eq!(find(&Target::Either(typed.into()), &named, None), Ok(&named[0]));
        }
        let db = Unit { machine_id: "dc34".into(), ..Unit::default() };
        let found =
            |target, unit| find(&target, &machines, unit).map(|machine| machine.id.as_str()).ok();
        assert_eq!(found(Target::Either("db".into()), None), Some("db12"));
        assert_eq!(found(Target::Either("db".into()), Some(&db)), None);
        assert_eq!(found(Target::Unit("db".into()), Some(&db)), Some("dc34"));
        assert_eq!(found(Target::Machine("d".into()), None), None);
    }

    #[test]
    fn names_and_formats_stay_text_for_the_shell() {
        let options =
            JournalOptions { lines: Some(1), format: "a';b".into(), ..JournalOptions::default() };
        assert!(
            options.line(r"a\x2d.mount").ends_with(r"'a\x2d.mount' --lines=1 --output='a'\'';b'")
        );
    }
}
