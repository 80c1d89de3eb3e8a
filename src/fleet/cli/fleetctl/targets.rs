//! Finds what the argument of a command means: a unit, or else a service, or else a stack.

use std::path::Path;

use crate::cli::fleetctl::compose_files::is_compose;
use crate::cli::fleetctl::session::{CommandResult, Session};
use crate::wire::names::mangle;
use crate::wire::service_api::Service;

impl Session {
    /// Returns the service with this name, or else the services of such a stack.
    pub(super) async fn services_named(&mut self, typed: &str) -> CommandResult<Vec<Service>> {
        match self.client.service(typed).await {
            Ok(Some(service)) => Ok(vec![service]),
            Ok(None) if matches!(self.client.services().await, Ok(Some(_))) => {
                self.members_of(typed).await
            }
            Ok(None) | Err(_) => Ok(Vec::new()),
        }
    }

    /// Fails if an argument of `verb` is no unit and no service, but the name or the file of a stack.
    pub(super) async fn refuse_stacks(&mut self, verb: &str, all: &[String]) -> CommandResult {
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

/// Returns the name of a service as people type it: `shop` for `shop@.service`.
pub(super) fn short_name(unit: &str) -> &str {
    unit.trim_end_matches(".service").trim_end_matches('@')
}

/// Returns a name without the directory of its file.
pub(super) fn base_name(typed: &str) -> &str {
    typed.trim_end_matches('/').rsplit('/').next().unwrap_or(typed)
}
