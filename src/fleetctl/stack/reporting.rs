//! Prints the plan, the progress and the result of a stack's deploy.

use std::collections::BTreeMap;

use crate::arguments::WaitLimit;
use crate::session::{CommandResult, Session, fail_with};
use crate::stack::other_losses;
use base::exit::Exit;
use fleet_api::wire::service::SECTION;
use rpc::wire::settings::Notice;
use stacks::apply::Observer;
use stacks::changes::Difference;
use stacks::compose::Stack;
use stacks::error::StackError;
use stacks::gather::Facts;
use stacks::progress::{Progress, Report, Warning};
use stacks::state::options_of;

impl Report for Session {
    fn progress(&mut self, progress: Progress<'_>) {
        match progress {
            Progress::Getting(image) => self.output.line(format_args!("Getting {image}")),
            Progress::Removing(_) | Progress::Deploying(_) => {}
            Progress::Removed(unit) => self.output.line(format_args!("Destroyed {unit}")),
        }
    }

    fn warn(&mut self, warning: Warning<'_>) {
        self.output.complain(format_args!("WARNING: {warning}"));
    }
}

impl Observer for Session {
    type Error = Exit;

    async fn follow(&mut self, unit: &str) -> CommandResult {
        let service = self.service(unit).await?;
        self.follow_rollout(service, WaitLimit::Endless).await
    }

    fn fail(&mut self, error: StackError) -> Exit {
        if let StackError::File(notes) = &error {
            return self.tell(notes).err().unwrap_or(Exit::Failure);
        }
        if let StackError::NotPulled { image, key, why, .. } = &error {
            let text = format!("is not deployed, since its image {image} cannot be pulled: {why}");
            self.refusal = Some(Notice { is_warning: true, ..Notice::new("service", key, text) });
        }
        fail_with(&error, &mut self.output)
    }
}

impl Session {
    /// Prints a failure.
    pub(crate) fn told<T>(&mut self, result: Result<T, StackError>) -> CommandResult<T> {
        result.map_err(|error| self.fail(error))
    }

    pub(super) fn show_plan(&mut self, facts: &Facts, differences: &BTreeMap<&str, Difference>) {
        let Facts { stack, state, prunes, .. } = facts;
        if state.switches(stack) {
            self.output.line(switch_line(stack));
        }
        for service in &stack.services {
            self.output.line(format_args!("{} {}", service.unit, state.fate(service)));
            for line in differences.get(service.unit.as_str()).iter().flat_map(|own| &own.lines) {
                self.output.line(format_args!("  {line}"));
            }
            if !service.public.is_empty() {
                let names = Vec::from_iter(service.public.iter().map(String::as_str)).join(", ");
                self.output
                    .line(format_args!("  public, since its unit has their values: {names}"));
            }
        }
        let data = state.data_lines(stack).into_iter().map(|(line, _)| line);
        for line in state.departure_lines(stack, *prunes).into_iter().chain(data) {
            self.output.line(line);
        }
        for service in stack.services.iter().filter(|service| service.build.is_some()) {
            let key = &service.key;
            self.output.line(format_args!(
                "{key} is not built for a plan; with the same image, it may stay"
            ));
        }
        for sentence in
            [other_losses(facts, differences), state.left_behind(stack, *prunes)].concat()
        {
            self.output.line(format_args!("WARNING: {sentence}"));
        }
    }

    /// Says what the steps themselves do not show.
    pub(super) async fn announce(&mut self, Facts { stack, state, .. }: &Facts) {
        let switches = state.switches(stack);
        if switches {
            self.output.line(switch_line(stack));
            for (name, count) in state.scales(stack) {
                self.output.line(format_args!("{name} keeps its {count} instances"));
            }
        }

        for service in &stack.services {
            let unit = service.unit.as_str();
            if !switches && state.is_off(service) {
                self.output.line(format_args!("{unit} has no instances, and stays as it is"));
            } else {
                self.warn_of_secrets(unit, &service.file).await;
            }
        }
    }

    /// Says where the published ports are, and names the services that have left the file.
    pub(super) async fn sum_up(&mut self, Facts { stack, state, prunes, .. }: &Facts) {
        let machines = self.client.machines().await.unwrap_or_default();
        for service in &stack.services {
            let ports: Vec<_> = service.file.values(SECTION, "Publish").collect();
            let options = options_of(service.unit.as_str(), &service.file);
            let everywhere: Vec<_> = options.cluster_ports().map(|port| port.to_string()).collect();
            if ports.is_empty() && everywhere.is_empty() {
                continue;
            }
            let Ok(Some(now)) = self.client.service(service.unit.as_str()).await else { continue };
            let hosts = machines
                .iter()
                .filter(|machine| now.instances.iter().any(|one| one.machine_id == machine.id));
            let hosts: Vec<_> = hosts.map(|machine| &*machine.primary_ip).collect();
            if !hosts.is_empty() {
                let places = [
                    (ports.join(", "), hosts.join(", ")),
                    (everywhere.join(", "), "every machine".to_owned()),
                ];
                for (ports, hosts) in places.iter().filter(|(ports, _)| !ports.is_empty()) {
                    self.output.line(format_args!("{} publishes {ports} on {hosts}", service.key));
                }
                self.show_reach(service.unit.as_str(), &service.file).await;
            }
        }

        for name in state.departed(stack).filter(|_| !prunes).map(|member| &member.name) {
            self.output.complain(format_args!(
                "WARNING: {name} is not in the file; `--prune` destroys it"
            ));
        }
    }
}

fn switch_line(Stack { name, is_isolated, .. }: &Stack) -> String {
    let state = if *is_isolated { "begins" } else { "ends" };
    format!(
        "The isolation of {name} {state}: all its services stop, and start without their earlier versions"
    )
}
