//! Journals of instances that a deploy has replaced or given up.
//!
//! The registry forgets such an instance, but its machine keeps the journal. Only the failure of a version names a
//! machine, so the others are searched.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use crate::session::{CommandResult, Session};
use crate::shell::ssh::command::Input;
use crate::units::remote::{JournalOptions, label, succeeded};
use base::cli::output::some_of;
use base::exit::chain;
use base::shell::quoted;
use fleet_api::wire::UnitName;
use fleet_api::wire::api::Machine;
use fleet_api::wire::names::short_name;
use fleet_api::wire::service_api::Service;
use fleet_api::wire::service_record::Version;

/// Lines that a failed deploy shows. systemd and Docker add about eight to the program's own.
const LAST_LINES: u32 = 20;
/// Time for the login and these lines together.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of machines that are searched, all at once.
const MACHINES_MAX: usize = 64;
/// Exit code of a search that has found no unit.
const NOT_FOUND: u8 = 3;

/// Units whose journals are wanted.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wanted<'a> {
    /// All instances, except the present ones.
    Replaced,
    Unit(&'a UnitName),
}

impl Session {
    /// Shows the last lines of the instance for which a version was given up, or else the command for them. It asks
    /// no question, and does not fail.
    pub(crate) async fn show_last_lines(&mut self, service: &Service, version: &Version) {
        let shown = timeout(LAST_LINES_TIMEOUT, Box::pin(self.last_lines(version))).await;
        if !matches!(shown, Ok(Some(()))) && failed_unit(version).is_some() {
            let name = short_name(&service.name);
            self.output.complain(format_args!("hint: `corebox logs {name}` shows its output"));
        }
    }

    async fn last_lines(&mut self, version: &Version) -> Option<()> {
        let (unit, place) = failed_unit(version)?;
        let machines = self.client.machines().await.ok()?;
        let machine =
            machines.iter().find(|machine| machine.id == place || machine.primary_ip == place)?;
        let title = format!("Last lines of {unit} on {}:", label(machine));
        let format = "cat".to_owned();
        let (lines, since) = (Some(LAST_LINES), Some(version.time));
        let options = JournalOptions { lines, since, format, ..JournalOptions::default() };

        if let Some(lines) = self.lines_on(machine, unit, &options).await {
            self.output.complain(title);
            for line in lines {
                self.output.complain(format_args!("  | {}", line.text));
            }
            return Some(());
        }
        let shell = self.shells.open_unasked(machine).await.ok()?;
        self.output.complain(title);
        let line = format!("{} >&2", options.labelled(&options.line(unit), "' '"));
        succeeded(shell.run(&line, Input::Closed).await.ok()?).ok()
    }

    /// Shows the journals that the machines have of former instances. Returns `false` if none has any. A machine
    /// without a login only causes a warning, since it may never have had an instance.
    pub(crate) async fn journal_of_replaced(
        &mut self,
        services: &[&Service],
        wanted: Wanted<'_>,
        options: &JournalOptions,
    ) -> CommandResult<bool> {
        let versions = services.iter().flat_map(|service| &service.versions);
        let named: BTreeSet<_> =
            versions.filter_map(|version| Some(failed_unit(version)?.1)).collect();
        let is_named = |machine: &Machine| {
            named.contains(&*machine.id) || named.contains(&*machine.primary_ip)
        };
        let mut machines = self.machines().await?;
        machines.sort_by_key(|machine| !is_named(machine));
        if machines.len() > MACHINES_MAX {
            machines.truncate(MACHINES_MAX);
            self.output.complain(format_args!(
                "WARNING: only {MACHINES_MAX} machines are searched for replaced instances"
            ));
        }

        let (certain, others) = machines.split_at(machines.partition_point(is_named));
        let mut shells = Vec::new();
        for machine in certain {
            shells.push(self.shells.open(machine, &mut self.output).await);
        }
        shells
            .extend(join_all(others.iter().map(|machine| self.shells.open_unasked(machine))).await);

        let (mut has_found, mut missed) = (false, Vec::new());
        for (machine, shell) in machines.iter().zip(shells) {
            let line = search_line(services, wanted, &machine.id, options);
            match async { shell?.run(&line, Input::Closed).await }.await {
                Ok(exit) if exit.code() == NOT_FOUND => {}
                Ok(exit) => has_found = succeeded(exit).map(|()| true)?,
                Err(error) => missed.push((label(machine), chain(&error))),
            }
        }

        if let Some((_, why)) = missed.first() {
            let labels: Vec<_> = missed.iter().map(|(machine, _)| machine).collect();
            let unreached = some_of(&labels, 1);
            self.output.complain(format_args!(
                "WARNING: no journal of replaced instances from {unreached}: {why}"
            ));
        }
        Ok(has_found)
    }
}

/// Returns the unit for which a version was given up, and the id or the address of its machine.
fn failed_unit(version: &Version) -> Option<(&str, &str)> {
    if let Some(culprit) = &version.culprit {
        return Some((&culprit.unit, &culprit.machine));
    }

    // 0.3.0 has only a sentence, such as `a@2.service has failed on 10.0.0.1: …`.
    let failure = version.failure.trim_prefix("no progress: ");
    match failure.splitn(6, ' ').collect::<Vec<_>>()[..] {
        [unit, "has" | "is", _, "on", address, ..] if UnitName::parse(unit).is_ok() => {
            Some((unit, address.trim_suffix(':')))
        }
        _ => None,
    }
}

/// Returns the command line that prints the journals of the wanted units on one machine.
fn search_line(
    services: &[&Service],
    wanted: Wanted<'_>,
    machine: &str,
    options: &JournalOptions,
) -> String {
    let (mut present, mut patterns) = (vec!["''".to_owned()], Vec::new());
    match wanted {
        Wanted::Unit(unit) => patterns.push(quoted(unit.as_str())),
        Wanted::Replaced => {
            let instances = services.iter().flat_map(|service| &service.instances);
            present.extend(
                instances.filter(|one| one.machine_id == machine).map(|one| quoted(&one.unit)),
            );
            let templates = services.iter().filter_map(|service| service.name.split_once("@."));
            patterns.extend(
                templates.map(|(name, end)| format!("{}@[1-9]*.{}", quoted(name), quoted(end))),
            );
        }
    }

    // `UNIT` is in systemd's lines about a unit, and `_SYSTEMD_UNIT` in the unit's own.
    let program = options.program();
    let units = format!(
        "{{ {program} --quiet --field=UNIT; {program} --quiet --field=_SYSTEMD_UNIT; }} | sort -u"
    );
    let journal = JournalOptions { follows: false, ..options.clone() }.line_for_word(r#""$unit""#);
    format!(
        r#"code={NOT_FOUND}; for unit in $({units}); do case "$unit" in {}) ;; {}) code=0; {} ;; esac; done; exit $code"#,
        present.join("|"),
        patterns.join("|"),
        options.labelled(&journal, r#""${unit%.service}""#),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::host::{Host as _, Linux, Program};
    use fleet_api::wire::UnitHash;

    #[test]
    fn failure_names_a_unit_and_its_machine() {
        for (failure, expected) in [
            (
                "a@2.service has failed on 10.0.0.1: it has stopped",
                Some(("a@2.service", "10.0.0.1")),
            ),
            ("no progress: a.service is starting on fd00::1", Some(("a.service", "fd00::1"))),
            ("no progress: a@1.service is unplaced", None),
            ("it needs version 2 of a@.service, which is given up", None),
        ] {
            let (hash, failure) = (UnitHash([0; 20]), failure.to_owned());
            let version = serde_json::json!({"number": 1, "hash": hash.to_string(), "time": 0, "failure": failure});
            assert_eq!(failed_unit(&serde_json::from_value(version).unwrap()), expected);
        }
    }

    #[test]
    fn recorded_culprit_needs_no_sentence() {
        let culprit = serde_json::json!({"unit": "a@2.service", "machineID": "m"});
        let version =
            serde_json::json!({"number": 1, "hash": "0".repeat(40), "time": 0, "culprit": culprit});
        assert_eq!(
            failed_unit(&serde_json::from_value(version).unwrap()),
            Some(("a@2.service", "m"))
        );
    }

    /// Runs a search in a shell whose `journalctl` knows some units. Returns its exit code and its output.
    async fn search(wanted: Wanted<'_>, machine: &str) -> (i32, String) {
        let journalctl = r#"journalctl() { case "$*" in
            *--field=UNIT) printf '%s\n' web@1.service web@2.service pull.web@1.service web@x.service ;;
            *--field=*) printf '%s\n' web@2.service web2@1.service ;;
            *--follow*) echo endless ;;
            *) echo "$2" ;;
        esac; }"#;
        let service = serde_json::json!({
            "name": "web@.service", "phase": "healthy", "wanted": 1, "healthy": 1, "problem": "", "patience": 1,
            "versions": [],
            "instances": [{"unit": "web@1.service", "machineID": "m1", "condition": "healthy", "failure": ""}],
        });
        let service = serde_json::from_value(service).unwrap();
        let options = JournalOptions {
            lines: Some(1),
            format: "cat".into(),
            follows: true,
            ..JournalOptions::default()
        };

        let line = search_line(&[&service], wanted, machine, &options);
        let program = Program::new("/bin/sh", Duration::from_mins(1))
            .arg("-c")
            .arg(format!("{journalctl}; {line}"));
        let ended = Linux::default().run(&program).await.unwrap();
        (ended.code.unwrap(), String::from_utf8(ended.output).unwrap())
    }

    #[tokio::test]
    async fn search_finds_the_instances_that_have_left_a_machine() {
        let [one, two] =
            [1, 2].map(|number| format!("web@{number} | --unit=web@{number}.service\n"));
        assert_eq!(search(Wanted::Replaced, "m1").await, (0, two.clone()));
        assert_eq!(search(Wanted::Replaced, "m2").await, (0, one + &two));

        let [known, unknown] = ["web@2.service", "web@3.service"].map(|name| name.parse().unwrap());
        assert_eq!(search(Wanted::Unit(&known), "m1").await, (0, two));
        assert_eq!(search(Wanted::Unit(&unknown), "m1").await, (NOT_FOUND.into(), String::new()));
    }
}
