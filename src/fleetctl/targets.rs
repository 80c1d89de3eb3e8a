//! Finds what the argument of a command means: a unit, or else a service, or else a stack.

use std::path::Path;

use crate::session::{CommandResult, Session};
use crate::stack::compose_files::is_compose;
use crate::units::remote::JournalOptions;
use base::clock::Timestamp;
use fleet_api::wire::names::mangle;
use fleet_api::wire::names::short_name;
use fleet_api::wire::service_api::Service;

impl Session {
    /// Returns the service with this name, or else the services of such a stack.
    pub(crate) async fn services_named(&mut self, typed: &str) -> CommandResult<Vec<Service>> {
        match self.client.service(typed).await {
            Ok(Some(service)) => Ok(vec![service]),
            Ok(None) if matches!(self.client.services().await, Ok(Some(_))) => {
                self.members_of(typed).await
            }
            Ok(None) | Err(_) => Ok(Vec::new()),
        }
    }

    /// Returns the services that an argument means. A unit with this name comes first, and has none.
    pub(crate) async fn services_meant(&mut self, typed: &str) -> CommandResult<Vec<Service>> {
        if self.unit(typed).await?.is_some() {
            return Ok(Vec::new());
        }
        self.services_named(typed).await
    }

    /// Returns the service with this name, unless a unit has that name too.
    pub(crate) async fn service_meant(&mut self, typed: &str) -> CommandResult<Option<Service>> {
        if self.unit(typed).await?.is_some() {
            return Ok(None);
        }
        Ok(self.client.service(typed).await.ok().flatten())
    }

    /// Runs `why` for a unit, or for each instance of a service or a stack.
    pub(crate) async fn why_of_any(
        &mut self,
        units: &[String],
        options: &JournalOptions,
    ) -> CommandResult {
        let services = match units {
            [typed] => self.services_meant(typed).await?,
            _ => Vec::new(),
        };
        if services.is_empty() {
            return self.why(units, options).await;
        }

        self.why_of_services(&services, options).await
    }

    pub(crate) async fn why_of_services(
        &mut self,
        services: &[Service],
        options: &JournalOptions,
    ) -> CommandResult {
        let mut separator = "";
        for service in services {
            if service.instances.is_empty() {
                self.output.text(std::mem::replace(&mut separator, "\n"));
                self.output.line(without_instances(service));
            }
            for unit in units_of(service) {
                self.output.text(std::mem::replace(&mut separator, "\n"));
                self.why(&[unit], options).await?;
            }
        }
        Ok(())
    }

    /// Fails if an argument of `verb` is no unit and no service, but the name or the file of a stack.
    pub(crate) async fn refuse_stacks(&mut self, verb: &str, all: &[String]) -> CommandResult {
        for typed in all {
            // The command itself reports an unreachable fleet.
            if !matches!(self.client.unit(&mangle(typed)).await, Ok(None))
                || !matches!(self.client.service(typed).await, Ok(None))
            {
                continue;
            }

            let is_file = is_compose(typed) && Path::new(typed).is_file();
            let members = self.services_named(base_name(typed)).await?;
            if is_file || !members.is_empty() {
                let kind = if is_file { "a Compose file" } else { "a stack" };
                let hint = stack_hint(verb, if is_file { typed } else { "FILE" }, &members);
                return Err(self.refuse(format_args!(
                    "Unable to {verb} {typed}, which is {kind}\nhint: {hint}"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the units of a service's instances. Those of a global one share a name.
pub(crate) fn units_of(service: &Service) -> Vec<String> {
    let mut units: Vec<_> = service.instances.iter().map(|one| one.unit.clone()).collect();
    units.dedup();
    units
}

/// Returns the reason for which a service has no instances.
pub(crate) fn without_instances(service: &Service) -> String {
    format!("Service {} has no instances: {}", service.name, why_idle(service))
}

pub(crate) fn why_idle(service: &Service) -> String {
    let Service { name, problem, awaits, .. } = service;
    let failure = service.current().map_or("", |version| &version.failure);
    match service.stable {
        _ if !problem.is_empty() => problem.clone(),
        _ if !awaits.is_empty() => format!("its deploy comes after {}", awaits.join(", ")),
        _ if !failure.is_empty() => failure.to_owned(),
        _ if service.next.is_some() || service.wanted > 0 => "none has been created yet".to_owned(),
        _ if service.is_stopped => "it is stopped".to_owned(),
        _ if let Some(runs) = service.runs.as_ref().filter(|runs| runs.next > 0) => {
            format!("its next run is at {}", Timestamp::from_secs(runs.next).rfc3339())
        }
        Some(stable) if service.is_job => format!("it has done the work of version {stable}"),
        _ if name.contains('@') => "it is scaled to 0".to_owned(),
        _ => "no machine suits it".to_owned(),
    }
}

/// Returns the command that does for a stack what `verb` does for a unit.
fn stack_hint(verb: &str, file: &str, members: &[Service]) -> String {
    let command = match verb {
        "destroy" => format!("`fleetctl destroy {file}` removes all services of a Compose file"),
        "stop" | "unload" => {
            "`fleetctl scale SERVICE 0` stops the instances of a service".to_owned()
        }
        "restart" => "`fleetctl restart SERVICE` restarts a service".to_owned(),
        _ => format!("`fleetctl deploy {file}` runs all services of a Compose file"),
    };

    let names: Vec<_> = members.iter().map(|service| short_name(&service.name)).collect();
    if names.is_empty() {
        command
    } else {
        format!("{command}; this stack has {}", names.join(", "))
    }
}

/// Returns a name without the directory of its file.
pub(crate) fn base_name(typed: &str) -> &str {
    typed.trim_end_matches('/').rsplit('/').next().unwrap_or(typed)
}
