//! Carries out a verb of `corebox` for a whole stack, a service or a unit.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::arguments::{Replace, WaitLimit};
use crate::data::backups::now;
use crate::outdated::OutdatedOptions;
use crate::services::copying::Copying;
use crate::services::proxy::Ports;
use crate::services::stats::{Focus, StatsOptions};
use crate::session::{CommandResult, Session};
use crate::shell::terminal::Tty;
use crate::stack::rollback::Rollback;
use crate::targets::why_idle;
use crate::units::remote::JournalOptions;
use base::cli::consent::Consent;
use base::cli::output::Format;
use base::wait;
use fleet_api::client::StateFilter;
use fleet_api::wire::api::{Machine, UnitState};
use fleet_api::wire::events::printable;
use fleet_api::wire::names::short_name;
use fleet_api::wire::one_off::OneOff;
use fleet_api::wire::registry::Starts;
use fleet_api::wire::service_api::{Condition, Instance, Service, ServiceChange};
use fleet_api::wire::stack::stack_in_name;
use fleet_api::wire::{JobState, built};
use stacks::cluster::by_id;
use stacks::confinement::is_in_scope;

/// Compose files at hand.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Project {
    pub(crate) stack: String,
    /// Names of its services. There are none if only `--name` has named the stack.
    pub(crate) keys: BTreeSet<String>,
    pub(crate) files: Vec<String>,
}

/// Without a name it is the project's stack, and without either all services.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Subject {
    pub(crate) name: Option<String>,
    pub(crate) project: Option<Project>,
}

#[derive(Debug)]
pub(crate) enum Verb {
    List(Format),
    Logs(JournalOptions),
    Stats(StatsOptions),
    Outdated(OutdatedOptions),
    Why(JournalOptions),
    /// Explains a connection to this target.
    WhyBlocked(String),
    History(Format),
    Exec(Vec<String>, Tty),
    Proxy(Ports),
    Copy(Copying),
    Run(Box<OneOff>),
    Restart,
    Change(ServiceChange, WaitLimit),
    Rollback(Rollback),
    Destroy {
        is_agreed: bool,
    },
}

/// Meaning of a [`Subject`] in the cluster.
#[derive(Clone)]
enum Meant {
    /// Each service comes before those that it needs.
    Stack(String, Vec<Service>),
    Service(Box<Service>),
    /// It may be an instance that is gone.
    Unit(String),
}

impl Verb {
    /// Returns `true` if it takes all services where no Compose file is at hand.
    pub(crate) const fn takes_all(&self) -> bool {
        matches!(self, Self::List(_) | Self::Stats(_) | Self::Outdated(_))
            || matches!(self, Self::Logs(options) if options.selection.access)
    }
}

impl Subject {
    /// Returns the name in the cluster, if it is that of a service in the project: `web.shop@2` for `web@2`.
    fn qualified(&self) -> Option<String> {
        let (name, project) = self.name.as_ref().zip(self.project.as_ref())?;
        let (key, instance) = name.split_at(name.find('@').unwrap_or(name.len()));
        let is_own = project.keys.contains(key) || (project.files.is_empty() && !key.contains('.'));
        is_own.then(|| format!("{}.{}{instance}", key.to_lowercase(), project.stack))
    }

    /// Returns the stack that it names, or to which its service belongs by its name. It is empty for all services.
    pub(crate) fn stack(&self) -> String {
        let Some(name) = self.qualified().or(self.name.clone()) else {
            return self.project.as_ref().map_or_default(|project| project.stack.clone());
        };
        stack_in_name(&name).to_lowercase()
    }
}

impl Meant {
    fn name(&self) -> String {
        match self {
            Self::Stack(name, _) | Self::Unit(name) => name.clone(),
            Self::Service(service) => short_name(&service.name).to_owned(),
        }
    }

    fn services(self) -> Vec<Service> {
        match self {
            Self::Stack(_, all) => all,
            Self::Service(service) => vec![*service],
            Self::Unit(_) => Vec::new(),
        }
    }
}

impl Session {
    /// Returns the services in the user's scope that are named after a stack; all of them for an empty name.
    async fn own_services(&mut self, stack: &str) -> CommandResult<Vec<Service>> {
        let all = match stack {
            "" => self.services().await?,
            _ => self.told(self.cluster().services_named_after(stack).await)?,
        };
        let Some(scope) = self.scope.clone() else { return Ok(all) };

        let mut own = Vec::new();
        for service in all.into_iter().filter(|it| scope.has_stack(stack_in_name(&it.name))) {
            if is_in_scope(&scope, &self.stored_file(&service.name).await?) {
                own.push(service);
            }
        }
        Ok(own)
    }

    /// With `may_be_gone`, it takes any instance of a service.
    async fn meant(&mut self, subject: Subject, may_be_gone: bool) -> CommandResult<Meant> {
        let all = self.own_services(&subject.stack()).await?;
        let Some(name) = subject.qualified().or(subject.name) else {
            let Some(Project { stack, .. }) = subject.project else {
                return Ok(Meant::Stack(String::new(), all));
            };
            return match self.members_of(&stack).await? {
                members if members.is_empty() => Err(self.refuse(format_args!(
                    "The stack {stack} has no services\nhint: `corebox deploy` deploys it, and `corebox ps --all` lists the others"
                ))),
                members => Ok(Meant::Stack(stack, members)),
            };
        };

        if let Some(service) =
            all.iter().find(|it| short_name(&it.name).eq_ignore_ascii_case(short_name(&name)))
        {
            return Ok(Meant::Service(Box::new(service.clone())));
        }
        let members = self.members_of(&name).await?;
        if !members.is_empty() {
            return Ok(Meant::Stack(name, members));
        }
        let is_instance = name
            .split_once('@')
            .is_some_and(|(own, _)| all.iter().any(|it| short_name(&it.name) == own));
        let is_unit = (is_instance || self.scope.is_none()) && self.unit(&name).await?.is_some();
        if is_unit || (is_instance && may_be_gone) {
            return Ok(Meant::Unit(name));
        }
        Err(self.refuse(format_args!(
            "There is no service, stack or unit {name}\nhint: `corebox ps --all` lists the services"
        )))
    }

    pub(crate) async fn on_subject(&mut self, subject: Subject, verb: Verb) -> CommandResult {
        let (is_named, here) =
            (subject.name.is_some(), subject.project.as_ref().map(|it| it.stack.clone()));
        if is_named || here.is_some() || !verb.takes_all() {
            self.permit(&subject.stack())?;
        }
        match (&verb, &subject.name) {
            (Verb::Logs(options), _) if !options.selection.more.is_empty() => {
                return self.logs_of_several(subject, options).await;
            }
            (Verb::Stats(options), Some(name))
                if self.scope.is_none() && self.is_machine(name).await? =>
            {
                return Box::pin(self.stats(Focus::Machine(name.clone()), *options)).await;
            }
            _ => {}
        }
        let meant = self.meant(subject, matches!(verb, Verb::Logs(_))).await?;
        let name = meant.name();

        // In the wrong directory, the name of a service may be that of a whole stack.
        let is_other =
            matches!(meant, Meant::Stack(..)) && here.as_ref().is_some_and(|here| *here != name);
        if is_other {
            self.output
                .complain(format_args!("stack: {name}, which is not that of this directory"));
        }
        let is_plain = is_named && !is_other;

        let change = match (&verb, &meant) {
            (Verb::Change(change, _), _) => *change,
            (Verb::Rollback(own), Meant::Service(_)) => ServiceChange::Rollback(own.wish.number),
            _ => return self.on_meant(meant, verb, is_plain).await,
        };
        let services = meant.clone().services();
        let work =
            async |session: &mut Self| Box::pin(session.on_meant(meant, verb, is_plain)).await;
        self.changing(&services, change, work).await
    }

    async fn logs_of_several(&mut self, first: Subject, options: &JournalOptions) -> CommandResult {
        let (mut services, mut units) = (Vec::<Service>::new(), Vec::new());
        for name in first.name.iter().chain(&options.selection.more) {
            let subject = Subject { name: Some(name.clone()), project: first.project.clone() };
            self.permit(&subject.stack())?;
            match self.meant(subject, true).await? {
                Meant::Unit(unit) => units.push(unit),
                meant @ (Meant::Stack(..) | Meant::Service(_)) => services.extend(meant.services()),
            }
        }

        services.sort_by(|one, other| one.name.cmp(&other.name));
        services.dedup_by(|one, other| one.name == other.name);
        self.logs(None, (services, units), options).await
    }

    /// Carries out `fleetctl rollback`.
    pub(crate) async fn on_rollback(&mut self, typed: &str, rollback: Rollback) -> CommandResult {
        let service = self.service(typed).await?;
        let work =
            async |session: &mut Self| session.roll_back_service(&service, rollback, false).await;
        let change = ServiceChange::Rollback(rollback.wish.number);
        self.changing(std::slice::from_ref(&service), change, work).await
    }

    /// Carries out `fleetctl scale` or `promote`.
    pub(crate) async fn on_service(
        &mut self,
        typed: &str,
        change: ServiceChange,
        limit: WaitLimit,
    ) -> CommandResult {
        let service = self.service(typed).await?;
        let work = async |session: &mut Self| session.change_service(typed, change, limit).await;
        self.changing(&[service], change, work).await
    }

    /// `is_plain` is `true` if the user has named the subject, and it is no stack of another directory.
    async fn on_meant(&mut self, meant: Meant, verb: Verb, is_plain: bool) -> CommandResult {
        let name = meant.name();
        let (names, endless) = (std::slice::from_ref(&name), WaitLimit::Endless);

        match (verb, meant) {
            (Verb::Logs(options), meant) => {
                let stack = matches!(meant, Meant::Stack(..)).then_some(&*name);
                let units = Vec::from_iter(matches!(meant, Meant::Unit(_)).then(|| name.clone()));
                self.logs(stack, (meant.services(), units), &options).await
            }
            (Verb::Stats(options), Meant::Service(service)) => {
                Box::pin(self.stats(Focus::Service(service), options)).await
            }
            (Verb::Stats(options), Meant::Stack(_, all)) => {
                let is_whole = name.is_empty() && self.scope.is_none();
                let focus = if is_whole { Focus::Cluster } else { Focus::Services(all) };
                Box::pin(self.stats(focus, options)).await
            }
            (Verb::Outdated(options), meant @ (Meant::Stack(..) | Meant::Service(_))) => {
                Box::pin(self.outdated(&meant.services(), options)).await
            }
            (Verb::Why(options), Meant::Unit(_)) => self.why(names, &options).await,
            (Verb::Why(options), meant) => self.why_of_services(&meant.services(), &options).await,
            (Verb::WhyBlocked(target), Meant::Service(service)) => {
                self.why_blocked(&service.name, &target).await
            }
            (Verb::Change(ServiceChange::Stop, limit), Meant::Unit(_)) => {
                self.lower(names, JobState::Loaded, limit).await
            }
            (Verb::Change(ServiceChange::Stop, limit), meant) => {
                self.switch(meant.services(), ServiceChange::Stop, limit).await
            }
            (Verb::Change(ServiceChange::Start, limit), Meant::Unit(_)) => {
                self.raise(names, JobState::Launched, Replace::Never, limit).await
            }
            (Verb::Change(ServiceChange::Start, limit), meant) => {
                let services = meant.services().into_iter().rev().collect();
                self.switch(services, ServiceChange::Start, limit).await
            }
            (Verb::Restart, Meant::Stack(_, all)) => self.restart_stack(&name, all).await,
            (Verb::Restart, _) => self.restart(names, endless).await,
            (Verb::Destroy { is_agreed }, Meant::Stack(_, all)) => {
                let services: Vec<_> = all.iter().map(|it| short_name(&it.name)).collect();
                let loss = format!("this removes {}; their data stays", services.join(", "));
                let losses = if is_plain { Vec::new() } else { vec![loss] };
                let consent = Consent::yes(is_agreed || is_plain);
                self.get_consent_to(consent, &losses, "Destroy them?").await?;
                self.destroy_named_stack(&name).await
            }
            (Verb::Destroy { .. }, Meant::Service(service)) => {
                self.destroy(&[service.name], endless).await
            }
            (Verb::Destroy { .. }, Meant::Unit(_)) => self.destroy(names, endless).await,
            (Verb::Rollback(rollback), Meant::Stack(_, all)) => {
                self.roll_back_stack(&name, &all, rollback).await
            }
            (Verb::History(format), Meant::Stack(..)) => self.list_releases(&name, format).await,
            (Verb::List(format), meant @ (Meant::Stack(..) | Meant::Service(_))) => {
                self.list_instances(&meant.services(), format).await
            }
            (Verb::Exec(words, tty), Meant::Service(_) | Meant::Unit(_)) => {
                self.exec(&name, &words, tty).await
            }
            (Verb::Proxy(ports), Meant::Service(_) | Meant::Unit(_)) => {
                Box::pin(self.proxy(&name, ports)).await
            }
            (Verb::Copy(copying), Meant::Service(_) | Meant::Unit(_)) => {
                Box::pin(self.copy(&name, copying)).await
            }
            (Verb::Run(command), Meant::Service(service)) => {
                self.run_once(&service, &command).await
            }
            (Verb::History(format), Meant::Service(_)) => self.history(&name, format).await,
            // Only a release says that a version has no privileges.
            (Verb::Rollback(_), Meant::Service(_)) if self.scope.is_some() => {
                Err(self.refuse("The role `deploy` rolls back only whole stacks"))
            }
            (Verb::Rollback(rollback), Meant::Service(service)) => {
                self.roll_back_service(&service, rollback, true).await
            }
            (Verb::Change(change, limit), Meant::Service(_)) => {
                self.change_service(&name, change, limit).await
            }
            (_, Meant::Stack(_, all)) => {
                let services: Vec<_> = all.iter().map(|it| short_name(&it.name)).collect();
                Err(self
                    .refuse(format_args!("{name} is a stack; name one of {}", services.join(", "))))
            }
            (_, Meant::Unit(_)) => {
                Err(self.refuse(format_args!("{name} is a unit, and this needs a service")))
            }
        }
    }

    async fn restart_stack(&mut self, name: &str, all: Vec<Service>) -> CommandResult {
        if all.iter().any(|it| it.next.is_some()) {
            return Err(self.refuse(format_args!(
                "{name} is being deployed; wait for that, or cancel it by a rollback"
            )));
        }

        let running = all.into_iter().rev().filter(|it| !it.is_job && !it.instances.is_empty());
        match &running.map(|it| it.name).collect::<Vec<_>>()[..] {
            [] => Err(self
                .refuse(format_args!("Nothing of {name} runs\nhint: `corebox start` starts it"))),
            running => self.restart(running, WaitLimit::Endless).await,
        }
    }

    /// Stops or starts one service after the other.
    async fn switch(
        &mut self,
        services: Vec<Service>,
        change: ServiceChange,
        limit: WaitLimit,
    ) -> CommandResult {
        for service in services.into_iter().filter(|it| !it.is_job || !it.schedule.is_empty()) {
            let name = &service.name;
            if !name.contains("@.") {
                self.switch_global(&service, change, limit).await?;
                continue;
            }

            let stopped = service.instances.iter().filter(|it| it.condition == Condition::Stopped);
            for Instance { unit, .. } in stopped.filter(|_| change == ServiceChange::Start) {
                self.set_state(unit, JobState::Launched).await?;
            }
            self.change_service(name, change, limit).await?;
        }
        Ok(())
    }

    pub(crate) async fn set_state(&mut self, unit: &str, state: JobState) -> CommandResult {
        let set = self.client.set_desired(unit, state).await;
        set.map_err(|error| self.failed(&format!("Error with {unit}"), &error))
    }

    async fn switch_global(
        &mut self,
        service: &Service,
        change: ServiceChange,
        limit: WaitLimit,
    ) -> CommandResult {
        let Service { name, patience, .. } = service;
        if change == ServiceChange::Start {
            self.set_state(name, JobState::Launched).await?;
            let started = self.service(name).await?;
            return self.follow_rollout(started, limit).await;
        }

        self.set_state(name, JobState::Loaded).await?;
        if limit == WaitLimit::None {
            return Ok(());
        }

        let are_down = |states: &Vec<_>| states.iter().all(UnitState::is_stopped);
        let look = || self.client.states(StateFilter::Unit(name));
        let states = wait::until(Duration::from_secs(*patience), look, are_down).await;
        if !are_down(
            &states.map_err(|error| self.failed(&format!("Error stopping {name}"), &error))?,
        ) {
            return Err(self.refuse(format_args!("{name} does not stop on all machines")));
        }

        self.output.line(format_args!("{name} is stopped"));
        Ok(())
    }

    async fn list_instances(&mut self, services: &[Service], format: Format) -> CommandResult {
        if format != Format::Table {
            self.print_records(format, services);
            return Ok(());
        }

        let machines = by_id(self.machines().await?);
        let mut rows = Vec::new();
        for service in services {
            let row =
                |name: &str, version: Option<u32>, machine: &str, starts: Starts, state: &str| {
                    let [version, restarts] = [version, starts.restarts]
                        .map(|it| it.map_or("-".to_owned(), |number| number.to_string()));
                    let up = starts
                        .started_at
                        .map_or("-".to_owned(), |time| uptime(now().saturating_sub(time)));
                    [name, &version, machine, &built::label(&service.image), &up, &restarts, state]
                        .map(printable)
                        .to_vec()
                };
            for Instance { unit, machine_id, version, condition, failure, starts } in
                &service.instances
            {
                let machine = machines.get(machine_id).map_or("-", Machine::name);
                let why = if condition.is_ready() || failure.is_empty() {
                    String::new()
                } else {
                    format!(": {failure}")
                };
                let works = service.is_job && *condition == Condition::Starting;
                let state =
                    if works { format!("running{why}") } else { format!("{condition}{why}") };
                rows.push(row(short_name(unit), *version, machine, *starts, &state));
            }
            if service.instances.is_empty() {
                rows.push(row(
                    short_name(&service.name),
                    service.stable,
                    "-",
                    Starts::default(),
                    &why_idle(service),
                ));
            }
        }

        for (unit, service) in self.told(self.cluster().commands_of(services).await)? {
            let machine = machines.get(&unit.machine_id).map_or("-", Machine::name);
            let row = [
                short_name(&unit.name),
                "-",
                machine,
                &built::label(&service.image),
                "-",
                "-",
                "one-off command",
            ];
            rows.push(row.map(printable).to_vec());
        }

        rows.sort_by_key(|row| row[0].split('@').next().map(str::to_owned));
        self.print_table(
            &["NAME", "VERSION", "MACHINE", "IMAGE", "UP", "RESTARTS", "STATE"],
            &rows,
        );
        Ok(())
    }
}

/// Returns some seconds as `kubectl` shows an age.
fn uptime(seconds: u64) -> String {
    let units = [(86_400, 'd'), (3_600, 'h'), (60, 'm')];
    let (length, unit) =
        units.into_iter().find(|(length, _)| seconds >= 2 * length).unwrap_or((1, 's'));
    format!("{}{unit}", seconds / length)
}
