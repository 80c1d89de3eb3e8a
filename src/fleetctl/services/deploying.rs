//! Commands for services: `deploy`, `scale`, `promote`, `rollback`, `history` and `list-services`.
//!
//! The engine does the work. A command only asks for it, and then shows its progress.

use std::collections::BTreeMap;
use std::time::Duration;

use similar::TextDiff;
use tokio::time::{Instant, sleep};

use crate::arguments::WaitLimit;
use crate::services::dns::Shown;
use crate::session::{CommandResult, Session};
use crate::stack::LEAVE_DATA;
use crate::targets::base_name;
use crate::units::content;
use base::cli::consent::Consent;
use base::cli::output::{Format, Listing};
use base::clock::Timestamp;
use fleet_api::client::FleetError;
use fleet_api::wire::names::mangle;
use fleet_api::wire::names::short_name;
use fleet_api::wire::requirements::Requirements;
use fleet_api::wire::service_api::{Condition, Deploy, Instance, Phase, Service, ServiceChange};
use fleet_api::wire::service_record::{Hold, Version};
use fleet_api::wire::{UnitFile, UnitName};
use stacks::apply::Observer as _;
use stacks::cluster::by_id;
use stacks::error::StackError;
use stacks::members::{POLL_INTERVAL, SLACK};
use stacks::state::{data_of, describe_left};

/// Time for which a service without a deploy must be degraded before a command gives up. A state may be that of a
/// moment ago.
const DEGRADED_MIN: Duration = Duration::from_secs(3);

const HISTORY: [&str; 4] = ["VERSION", "HASH", "DEPLOYED", "STATE"];

impl Session {
    pub(crate) async fn deploy(
        &mut self,
        typed: &str,
        hold: Option<Hold>,
        consent: Consent,
        wait_limit: WaitLimit,
    ) -> CommandResult {
        let name = mangle(typed);
        let path = content::path_of(typed);
        let source = content::read(path.clone()).map_err(|error| {
            self.refuse(format_args!("Error deploying: {}", base::exit::chain(&error)))
        })?;
        let file = source
            .ok_or_else(|| {
                self.refuse(format_args!("Error deploying: there is no file `{}`", path.display()))
            })?
            .file;
        self.warn_of_requirements(&name, &file);
        self.warn_of_secrets(&name, &file).await;
        let stored = self.named_unit(&name).await?.map(|unit| unit.file());
        if let Some(stored) = &stored {
            self.ask_about_losses(&name, (stored, &file), Vec::new(), consent).await?;
        }
        let file = self.with_guards(&name, (stored.as_ref(), file)).await;
        let file = file.map_err(|error| self.failed("Error deploying", &error))?;
        let replacement = [(name.as_str(), stored.as_ref(), &file)];
        let new_hosts = self.show_records(&replacement, Shown::New).await;
        self.check_routes(&replacement, consent).await?;

        let answer = self.client.deploy(&name, &Deploy { hold, ..Deploy::of(&file) }).await;
        let service = answer.map_err(|error| self.failed("Error deploying", &error))?;
        let mut service =
            service.ok_or_else(|| self.refuse("This version of fleetd cannot deploy"))?;
        // The user has been told.
        service.left_behind.clear();

        match service.next {
            None => self.output.line(format_args!("{name} has this file already")),
            Some(version) => {
                let old = stored.filter(|_| service.stable.is_some()).map(|old| old.canonical());
                let new = file.canonical();
                self.output.line(format_args!("Deploying version {version} of {name}"));
                if let Some(old) = old {
                    self.output
                        .text(TextDiff::from_lines(&old, &new).unified_diff().context_radius(1));
                }
            }
        }
        self.follow_rollout(service, wait_limit).await?;
        self.show_reach(&name, &file).await;
        if wait_limit != WaitLimit::None && hold.is_none() {
            self.await_records(&new_hosts).await;
        }
        Ok(())
    }

    /// Asks about some losses, and before the new file of a service leaves data behind that a machine has.
    pub(crate) async fn ask_about_losses(
        &mut self,
        name: &str,
        (old, new): (&UnitFile, &UnitFile),
        mut losses: Vec<String>,
        consent: Consent,
    ) -> CommandResult {
        let question = if losses.is_empty() { LEAVE_DATA } else { "Go on?" };
        let dropped = &data_of(name, old) - &data_of(name, new);
        if !dropped.is_empty() {
            let (all, machines) = (self.data().await?, by_id(self.machines().await?));
            let left = all.iter().filter(|data| dropped.contains(&data.name));
            losses.extend(left.filter_map(|data| describe_left(data, name, &machines)));
        }

        if losses.is_empty() {
            Ok(())
        } else {
            self.get_consent_to(consent, &losses, question).await
        }
    }

    /// Warns if any worker may get the secrets of a unit.
    pub(crate) async fn warn_of_secrets(&mut self, name: &str, file: &UnitFile) {
        let Ok(rules) = UnitName::parse(name).map(|name| Requirements::read(&name, file)) else {
            return;
        };
        if !rules.secrets.is_empty()
            && rules.metadata.is_empty()
            && rules.machine_id.is_none()
            && self
                .client
                .machines()
                .await
                .is_ok_and(|all| all.iter().any(|machine| machine.is_worker))
        {
            self.output.complain(format_args!(
                "WARNING: any worker may get {name}, and with it its secrets; `MachineMetadata=` limits that"
            ));
        }
    }

    pub(crate) async fn change_service(
        &mut self,
        typed: &str,
        change: ServiceChange,
        wait_limit: WaitLimit,
    ) -> CommandResult {
        let answer = self.client.change_service(base_name(typed), change).await;
        let service = self.found(typed, answer)?;
        if let (ServiceChange::Rollback(_), Some(version)) =
            (change, service.next.or(service.stable))
        {
            self.output.line(format_args!("Returning {} to version {version}", service.name));
        } else if matches!(change, ServiceChange::Rollback(_)) {
            self.told(self.cluster().empty(&service.name).await)?;
            return self.conclude(&service, true);
        }
        self.follow_rollout(service, wait_limit).await
    }

    pub(crate) async fn history(&mut self, typed: &str, format: Format) -> CommandResult {
        let service = self.service(typed).await?;
        if format == Format::Table {
            let rows: Vec<_> =
                service.versions.iter().map(|it| history_cells(&service, it)).collect();
            self.print_table(&HISTORY, &rows);
        } else {
            self.print_records(format, &service.versions);
        }
        Ok(())
    }

    pub(crate) async fn list_services(&mut self, format: Format) -> CommandResult {
        let services = self.services().await?;
        let cells = |service: &Service| {
            let versions: Vec<_> =
                [service.stable, service.next].iter().flatten().map(u32::to_string).collect();
            let healthy = format!("{}/{}", service.healthy, service.wanted);
            vec![
                service.name.clone(),
                versions.join(" to "),
                healthy,
                service.shown_phase().to_string(),
                service.problem.clone(),
            ]
        };
        let headers = &["SERVICE", "VERSION", "HEALTHY", "STATE", "PROBLEM"];
        self.output.listing(format, &Listing { headers, rows: &services, cells });
        Ok(())
    }

    pub(crate) async fn services(&mut self) -> CommandResult<Vec<Service>> {
        self.told(self.cluster().services().await)
    }

    pub(crate) async fn service(&mut self, typed: &str) -> CommandResult<Service> {
        let answer = self.client.service(base_name(typed)).await;
        self.found(typed, answer)
    }

    pub(crate) fn found(
        &mut self,
        typed: &str,
        answer: Result<Option<Service>, FleetError>,
    ) -> CommandResult<Service> {
        let service =
            answer.map_err(|error| self.failed(&format!("Error with service {typed}"), &error))?;
        service.ok_or_else(|| self.fail(StackError::NoService(typed.to_owned())))
    }

    /// Shows the changes of the instances until the service is at rest.
    pub(crate) async fn follow_rollout(
        &mut self,
        service: Service,
        wait_limit: WaitLimit,
    ) -> CommandResult {
        for name in &service.left_behind {
            self.output.complain(format_args!("WARNING: the data `{name}` is left behind"));
        }
        if wait_limit == WaitLimit::None {
            return Ok(());
        }
        let version = service.next;
        self.follow_version(service, version).await
    }

    /// The same for a version whose rollout may have ended already.
    pub(crate) async fn follow_version(
        &mut self,
        mut service: Service,
        version: Option<u32>,
    ) -> CommandResult {
        let name = service.name.clone();
        let mut changed_at = Instant::now();
        let mut has_told = false;
        if !service.awaits.is_empty() {
            self.output.line(format_args!("{name} comes after {}", service.awaits.join(", ")));
        }
        loop {
            let tried = service.versions.iter().find(|entry| Some(entry.number) == version);
            let failed = tried.filter(|tried| !tried.failure.is_empty());
            if let Some(failed) = failed.filter(|_| !std::mem::replace(&mut has_told, true)) {
                let Version { number, failure, .. } = failed;
                self.output.complain(format_args!("Version {number} is given up: {failure}"));
                self.show_last_lines(&service, failed).await;
                changed_at = Instant::now();
            }
            let is_stuck = service.next.is_none()
                && !service.problem.is_empty()
                && changed_at.elapsed() >= DEGRADED_MIN;
            let has_timed_out =
                changed_at.elapsed() > Duration::from_secs(service.patience) + SLACK;
            if matches!(service.phase, Phase::Healthy | Phase::Waiting) || is_stuck || has_timed_out
            {
                // With machines down, a version is deployed if all instances that have a machine are healthy.
                let is_short = version.is_some()
                    && service.stable == version
                    && service.healthy > 0
                    && service.instances.iter().all(|one| {
                        matches!(one.condition, Condition::Healthy | Condition::Unplaced)
                    });
                let is_good = (!is_stuck || is_short) && !has_timed_out && failed.is_none();
                return self.conclude(&service, is_good);
            }
            sleep(POLL_INTERVAL).await;
            // The work goes on while the daemon is away.
            let Ok(answer) = self.client.service(&name).await else { continue };
            let next = answer.ok_or_else(|| self.refuse(format_args!("{name} is removed")))?;
            if self.show_changes(&service.instances, &next.instances).await
                || next.phase != service.phase
                || !next.awaits.is_empty()
            {
                changed_at = Instant::now();
            }
            service = next;
        }
    }

    fn conclude(&mut self, service: &Service, is_good: bool) -> CommandResult {
        let Service { name, healthy, wanted, problem, .. } = service;
        let short = short_name(name);
        let line = match (service.phase, service.next, service.stable) {
            (Phase::Waiting, Some(next), _) => {
                format!(
                    "Version {next} of {name} waits: `corebox promote {short}` or `corebox rollback {short}`"
                )
            }
            (_, Some(next), _) => format!(
                "Version {next} of {name} makes no progress; is an engine of CoreBox running?"
            ),
            (_, None, None) => format!("No version of {name} runs"),
            (_, None, Some(stable))
                if service.current().is_some_and(|it| !it.failure.is_empty()) =>
            {
                format!("{name} has not done the work of version {stable} again")
            }
            (_, None, Some(_)) if service.is_stopped => format!("{name} is stopped"),
            (_, None, Some(stable)) if !service.schedule.is_empty() => {
                format!("{name} runs version {stable} at `{}`", service.schedule)
            }
            (_, None, Some(stable)) if service.is_job => {
                format!("{name} has done the work of version {stable}")
            }
            (_, None, Some(stable)) => {
                let problem =
                    if problem.is_empty() { String::new() } else { format!("; {problem}") };
                format!(
                    "{name} runs version {stable}: {healthy} of {wanted} instances are healthy{problem}"
                )
            }
        };
        if !is_good {
            return Err(self.refuse(line));
        }
        self.output.line(line);
        Ok(())
    }

    /// Prints the instances that differ. Returns `false` if none does.
    async fn show_changes(&mut self, before: &[Instance], after: &[Instance]) -> bool {
        let seen = |instance: &Instance| {
            (
                (instance.unit.clone(), instance.machine_id.clone()),
                (instance.version, instance.condition, instance.failure.clone()),
            )
        };
        let mut gone: BTreeMap<_, _> = before.iter().map(seen).collect();
        let mut lines = Vec::new();
        for instance in after {
            let (place, now) = seen(instance);
            if gone.remove(&place) != Some(now) {
                let Instance { unit, condition, failure, .. } = instance;
                let machine = self
                    .machine_label(&place.1)
                    .await
                    .map_or_default(|label| format!(" on {label}"));
                let version =
                    instance.version.map_or_default(|number| format!(" of version {number}"));
                let why = if *condition == Condition::Healthy || failure.is_empty() {
                    String::new()
                } else {
                    format!(": {failure}")
                };
                lines.push(format!("  {unit}{version}{machine}: {condition}{why}"));
            }
        }
        let removed = gone
            .into_keys()
            .filter(|(unit, _)| after.iter().all(|instance| instance.unit != *unit));
        lines.extend(removed.map(|(unit, _)| format!("  {unit}: removed")));
        for line in &lines {
            self.output.line(line);
        }
        !lines.is_empty()
    }
}

/// Returns the cells of [`HISTORY`].
fn history_cells(service: &Service, version: &Version) -> Vec<String> {
    let state = match Some(version.number) {
        number if number == service.next => "is being deployed",
        number if number == service.stable && version.failure.is_empty() => "runs",
        _ if version.failure.is_empty() => "was replaced",
        _ => &version.failure,
    };
    let time = Timestamp::from_secs(version.time).rfc3339();
    vec![version.number.to_string(), version.hash.short(), time, state.to_owned()]
}
