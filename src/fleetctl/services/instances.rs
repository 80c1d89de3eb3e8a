//! Commands that reach the instances of services on their machines: `journal` and `exec`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::services::replaced::Wanted;
use crate::session::{CommandResult, Session};
use crate::shell::ssh::command::Input;
use crate::shell::terminal::Tty;
use crate::units::remote::{JournalOptions, UNREACHED, label, succeeded};
use base::shell::quoted;
use fleet_api::wire::api::Machine;
use fleet_api::wire::service_api::Service;
use fleet_api::wire::service_record::RUN;
use fleet_api::wire::stack::{CONTAINER, STACK_KEY};
use fleet_api::wire::{ServiceOptions, UnitName};
use stacks::cluster::by_id;

/// Script that waits up to two minutes while a backup pauses the container `$1`, since Docker refuses commands then.
const AWAIT_THAW: &str = r#"frozen() { grep -qsx 1 /sys/fs/cgroup/*/docker-$1.scope/cgroup.freeze; }
frozen "*" && id=$(sudo docker inspect -f {{.Id}} "$1") || exit
for try in $(seq 1200); do frozen $id || break; sleep 0.1; done"#;

/// Interval between two looks for new instances.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Place of an instance.
#[derive(Debug)]
pub(crate) struct Located {
    pub(crate) unit: String,
    pub(crate) container: Option<String>,
    pub(crate) machine: Machine,
}

impl Session {
    /// Shows the journals of all instances, the replaced ones first, each line behind the name of its instance.
    pub(crate) async fn journal_of_services(
        &mut self,
        mut services: Vec<Service>,
        options: &JournalOptions,
    ) -> CommandResult {
        let (mut seen, mut running, mut result) =
            (BTreeSet::new(), FuturesUnordered::new(), Ok(()));
        let mut machines = by_id(self.machines().await?);
        let mut is_first = true;
        loop {
            let sources = services.iter().flat_map(|service| sources(service, &machines));
            for (unit, id) in
                sources.filter(|source| seen.insert(source.clone())).collect::<Vec<_>>()
            {
                if !machines.contains_key(&id) {
                    machines = by_id(self.machines().await?);
                }
                let Some(machine) = machines.get(&id) else { continue };
                let name = unit.trim_end_matches(".service");
                let name = if name.ends_with(|last: char| last.is_ascii_digit()) {
                    name.to_owned()
                } else {
                    format!("{name} {}", machine.primary_ip)
                };
                let line = options.labelled(&options.line(&unit), &quoted(&name));
                match self.shells.open(machine, &mut self.output).await {
                    Ok(shell) => {
                        running.push(async move { (name, shell.run(&line, Input::Closed).await) });
                    }
                    Err(error) => {
                        self.failed(
                            &format!("No journal of {unit} from {}", label(machine)),
                            &error,
                        );
                        result = Err(UNREACHED);
                    }
                }
            }

            // The user has confirmed the keys of these machines now, and their lines have not begun.
            if std::mem::take(&mut is_first) {
                let mut replacing: Vec<_> = services.iter().collect();
                replacing.retain(|service| service.name.contains("@.") && !is_anywhere(service));
                if !replacing.is_empty() {
                    self.journal_of_replaced(&replacing, Wanted::Replaced, options).await?;
                }
            }

            let look = tokio::time::sleep(POLL_INTERVAL);
            let ended = tokio::select! {
                biased;
                Some(ended) = running.next() => Some(ended),
                () = look, if options.follows => None,
                else => return result,
            };
            match ended {
                // The reader has gone.
                Some((_, Ok(exit))) => succeeded(exit)?,
                Some((name, Err(error))) => {
                    self.failed(&format!("The journal of {name} has ended"), &error);
                    result = Err(UNREACHED);
                }
                None => {
                    for service in &mut services {
                        if let Ok(Some(now)) = self.client.service(&service.name).await {
                            *service = now;
                        }
                    }
                }
            }
        }
    }

    /// Finds the healthiest instance that a name means.
    pub(crate) async fn locate(&mut self, typed: &str) -> CommandResult<Located> {
        let short = typed.trim_end_matches(".service");
        let (name, number) = short.split_once('@').unwrap_or((short, ""));
        let service = self.service(name).await?;
        let fitting = service.instances.iter().filter(|one| {
            !one.machine_id.is_empty()
                && (number.is_empty() || one.unit.ends_with(&format!("@{number}.service")))
        });
        let instance = fitting.min_by_key(|one| one.condition);
        let instance = instance
            .ok_or_else(|| self.refuse(format_args!("No instance of {typed} is on a machine")))?;
        let file = self.stored_file(&instance.unit).await?;
        let container = UnitName::parse(&instance.unit).ok().and_then(|unit| {
            let of_stack = file.values("Unit", STACK_KEY).next().map(|_| unit.expand(CONTAINER));
            ServiceOptions::read(&unit, &file).ok()??.container.or(of_stack)
        });
        let machine = by_id(self.machines().await?).remove(&instance.machine_id);
        let machine = machine.ok_or_else(|| {
            self.refuse(format_args!("The machine of {} is offline", instance.unit))
        })?;
        Ok(Located { unit: instance.unit.clone(), container, machine })
    }

    /// The same for an instance that must have a container, whose name it returns.
    pub(crate) async fn locate_container(
        &mut self,
        typed: &str,
    ) -> CommandResult<(String, Machine)> {
        let Located { unit, container, machine } = self.locate(typed).await?;
        let container = container.ok_or_else(|| {
            self.refuse(format_args!(
                "{unit} has no `Container=`\nhint: `fleetctl ssh` reaches its machine"
            ))
        })?;
        Ok((container, machine))
    }

    /// Runs a command in the container of an instance.
    pub(crate) async fn exec(&mut self, typed: &str, words: &[String], tty: Tty) -> CommandResult {
        let (container, machine) = self.locate_container(typed).await?;
        let line = exec_line(&container, words, tty);
        let ended = self.shells.attach(&machine, &line, tty, &mut self.output).await;
        succeeded(ended.map_err(|error| self.failed("Unable to SSH to remote host", &error))?)
    }
}

/// Returns the command line that runs words in a container. Docker refuses `-t` unless ssh has a terminal too.
fn exec_line(container: &str, words: &[String], tty: Tty) -> String {
    let terminal = if tty == Tty::On { " -t" } else { "" };
    let words: Vec<_> = words.iter().map(|word| quoted(word)).collect();
    format!(
        "{}; sudo docker exec -i{terminal} {} {}",
        await_thaw(container),
        quoted(container),
        words.join(" ")
    )
}

/// Returns the command that waits while a backup pauses a container.
pub(crate) fn await_thaw(container: &str) -> String {
    format!("sh -c {} - {} < /dev/null", quoted(AWAIT_THAW), quoted(container))
}

/// Returns `true` for a service without lasting instances, such as a job. It may have run on any machine.
fn is_anywhere(service: &Service) -> bool {
    service.is_job || service.stable.or(service.next).is_none()
}

/// Returns the units whose journals tell of a service, each with its machine.
fn sources(service: &Service, machines: &BTreeMap<String, Machine>) -> Vec<(String, String)> {
    if is_anywhere(service) {
        let instance = if service.schedule.is_empty() { "*" } else { RUN };
        let units = service.name.replace("@.", &format!("@{instance}."));
        return machines.keys().map(|id| (units.clone(), id.clone())).collect();
    }
    let placed = service.instances.iter().filter(|one| !one.machine_id.is_empty());
    placed.map(|one| (one.unit.clone(), one.machine_id.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_gets_a_terminal_only_with_ssh() {
        let line = |tty| exec_line("db-1", &["pg_dump".to_owned(), "a b".to_owned()], tty);
        assert!(line(Tty::Off).ends_with("; sudo docker exec -i 'db-1' 'pg_dump' 'a b'"));
        assert!(line(Tty::On).ends_with("; sudo docker exec -i -t 'db-1' 'pg_dump' 'a b'"));
    }
}
