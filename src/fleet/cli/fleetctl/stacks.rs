//! `deploy` and `destroy` of Compose files.
//!
//! ```text
//!   translate ─▶ build and push ─▶ set secrets ─▶ pull ─▶ try new ports ─▶ submit all, in order ─▶ follow ─▶ tidy up
//! ```
//! Nothing that runs is changed before all images are there, and all ports are free.

use std::collections::BTreeSet;

use crate::cli::fleetctl::command_line::WaitLimit;
use crate::cli::fleetctl::compose_files::{Disk, tell};
use crate::cli::fleetctl::images;
use crate::cli::fleetctl::secret::{self, Vault};
use crate::cli::fleetctl::session::{CommandResult, Session};
use crate::compose::{self, Request, STACK_KEY, Stack};
use crate::wire::service::SECTION;
use crate::wire::service_api::{Deploy, Service};
use crate::wire::{ServiceOptions, UnitFile, UnitName};

/// Permission to change the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Consent {
    /// None: the command only shows its plan.
    PlanOnly,
    /// A user at a terminal is asked before data is left behind.
    Ask,
    Given,
}

/// Options of `deploy` for a stack.
#[derive(Debug)]
pub(super) struct StackDeploy {
    pub(super) request: Request,
    pub(super) consent: Consent,
    /// `true` if services that have left the file are destroyed.
    pub(super) prunes: bool,
    pub(super) wait_limit: WaitLimit,
}

impl Session {
    pub(super) async fn deploy_stack(
        &mut self,
        StackDeploy { mut request, prunes, wait_limit, .. }: StackDeploy,
    ) -> CommandResult {
        let mut stack = compose::translate(&request, &Disk);
        if stack.notes.refusals.is_empty() {
            self.read_secrets(&stack, &mut request).await?;
            stack = compose::translate(&request, &Disk);
        }
        tell(&stack, &mut self.output)?;
        let known = self.services().await?;
        self.client.become_patient();
        let settled = self.data().await?.into_iter().map(|data| data.name).collect();
        let rivals = self.rivals(&stack, &known).await?;
        if let Some(name) = rivals.first().filter(|_| !prunes) {
            return Err(self.refuse(format_args!(
                "Error deploying: {name} has left the file, and another service takes its data, name, route or port\n\
                 hint: `--prune` destroys it first"
            )));
        }
        self.build(&mut stack, &mut request).await?;
        self.set_secrets(&stack, &request).await?;
        let is_new = |service: &&compose::Service| {
            let own = known.iter().find(|own| own.name == service.unit.as_str());
            own.and_then(Service::current).is_none_or(|version| version.hash != service.file.hash())
        };
        let changed: Vec<_> = stack.services.iter().filter(is_new).collect();
        self.pull(&changed, &settled).await?;
        self.try_ports(&stack.name, &changed, &settled).await?;
        for name in &rivals {
            self.destroy_member(name).await?;
        }
        let mut submitted = Vec::new();
        let mut result = Ok(());
        for service in &stack.services {
            let is_off = |own: &Service| own.name == service.unit.as_str() && own.wanted == 0;
            if service.file.values(SECTION, "Instances").eq(["0"]) && known.iter().any(is_off) {
                self.output
                    .line(format_args!("{} has no instances, and stays as it is", service.unit));
                continue;
            }
            match self.submit(&service.unit, &service.file).await {
                Ok(state) => {
                    if let Some(version) = state.next {
                        self.output
                            .line(format_args!("Deploying version {version} of {}", state.name));
                    }
                    submitted.push(state);
                }
                Err(exit) => {
                    result = Err(exit);
                    break;
                }
            }
        }
        for state in submitted {
            result = result.and(self.follow(state, wait_limit).await);
        }
        result?;
        self.show_ports(&stack).await;
        self.tidy_up(&stack, prunes).await
    }

    /// Tells the translation which secrets the cluster has.
    async fn read_secrets(&mut self, stack: &Stack, request: &mut Request) -> CommandResult {
        let has_secrets = stack.services.iter().any(|service| !service.secrets.is_empty());
        let has_values = stack.services.iter().any(|service| service.has_private_values);
        let Some(vault) = self.vault.clone() else {
            if has_secrets {
                return Err(self.failed("Error deploying", &secret::SecretError::NoStore));
            }
            if has_values {
                self.output.complain(
                    "WARNING: every machine can read the values from `.env`, `env_file` and the shell; only a \
                     cluster with `tls-secret` keeps them as secrets",
                );
            }
            return Ok(());
        };
        let read = async {
            request.secrets = vault.names().await?;
            if has_secrets || has_values {
                request.salt = Some(vault.salt(&request.secrets).await?);
            }
            Ok::<_, secret::SecretError>(())
        };
        read.await.map_err(|error| self.failed("Error reading secrets", &error))
    }

    async fn set_secrets(&mut self, stack: &Stack, request: &Request) -> CommandResult {
        let Some(Vault { trust, .. }) = self.vault.clone() else { return Ok(()) };
        let all = stack.services.iter().flat_map(|service| &service.secrets);
        for (name, value) in all.filter(|(name, _)| !request.secrets.contains(*name)) {
            let set = trust.set_secret(name, &value.0).await.map_err(secret::SecretError::from);
            set.map_err(|error| self.failed("Error storing secrets", &error))?;
        }
        Ok(())
    }

    /// Builds the images, and gives the units their digests.
    async fn build(&mut self, stack: &mut Stack, request: &mut Request) -> CommandResult {
        for service in &stack.services {
            let Some(build) = &service.build else { continue };
            self.output.line(format_args!("Building {}", build.repository));
            let image = images::build_and_push(build).await;
            let image = image
                .map_err(|error| self.failed(&format!("Error building {}", service.key), &error))?;
            request.built.insert(service.key.clone(), image);
        }
        if request.built.is_empty() {
            return Ok(());
        }
        *stack = compose::translate(request, &Disk);
        // The user has seen them.
        stack.notes.warnings.clear();
        tell(stack, &mut self.output)
    }

    /// Gets the images by jobs: to the machine of the data if that has one, and else to any, as a proof.
    async fn pull(
        &mut self,
        services: &[&compose::Service],
        settled: &BTreeSet<String>,
    ) -> CommandResult {
        let mut jobs = Vec::new();
        let mut seen = BTreeSet::new();
        let mut result = Ok(());
        for service in services {
            let Some((name, file)) = &service.pull else { continue };
            let home = file.values(SECTION, "Data").find(|name| settled.contains(*name));
            if !seen.insert((&service.image, home)) {
                continue;
            }
            match self.start_job(service, (name, file), settled).await {
                Ok(job) => jobs.push((service, job)),
                Err(exit) => {
                    result = Err(exit);
                    break;
                }
            }
        }
        for (service, job) in jobs {
            let name = job.name.clone();
            if result.is_ok() {
                self.output.line(format_args!("Getting {}", service.image));
                if let Some(why) = self.failure_of(job).await? {
                    let compose::Service { image, key, .. } = service;
                    result = Err(self.refuse(format_args!(
                        "Error deploying: the image `{image}` of {key} cannot be pulled, so nothing is changed\n\
                         hint: {why}; the journal there has Docker's answer"
                    )));
                }
            }
            self.remove_service(&name).await?;
        }
        result
    }

    /// Lets Docker open the ports that the stack does not have yet. Programs outside of fleet reserve none.
    async fn try_ports(
        &mut self,
        stack: &str,
        services: &[&compose::Service],
        settled: &BTreeSet<String>,
    ) -> CommandResult {
        if services.iter().all(|service| service.probes.is_empty()) {
            return Ok(());
        }
        let ports_of = |name: &UnitName, file: &UnitFile| {
            let options = ServiceOptions::read(name, file).ok().flatten().unwrap_or_default();
            options.machine_ports().collect::<BTreeSet<_>>()
        };
        let mut held = BTreeSet::new();
        for Service { name, .. } in self.members_of(stack).await? {
            let file = self.stored_file(&name).await?;
            held.extend(UnitName::parse(&name).iter().flat_map(|name| ports_of(name, &file)));
        }
        for service in services {
            for (port, (name, file)) in &service.probes {
                if !ports_of(name, file).is_disjoint(&held) {
                    continue;
                }
                let job = self.start_job(service, (name, file), settled).await?;
                let failure = self.failure_of(job).await?;
                self.remove_service(name.as_str()).await?;
                if let Some(why) = failure {
                    return Err(self.refuse(format_args!(
                        "Error deploying: port {port} of {} is taken, so nothing is changed\n\
                         hint: {why}; the journal there has Docker's answer\n\
                         hint: where vulcand has the ports 80 and 443, give `x-service` a `Route` instead",
                        service.key
                    )));
                }
            }
        }
        Ok(())
    }

    /// Starts a job that prepares a service. It does not choose a machine for data that has none.
    async fn start_job(
        &mut self,
        service: &compose::Service,
        (name, file): (&UnitName, &UnitFile),
        settled: &BTreeSet<String>,
    ) -> CommandResult<Service> {
        let has_home = file.values(SECTION, "Data").any(|name| settled.contains(name));
        let file = if has_home { file.clone() } else { file.without(SECTION, "Data") };
        // An interrupted command may have left one.
        self.remove_service(name.as_str()).await?;
        self.begin_deploy(name, &file, &service.unit).await
    }

    async fn submit(&mut self, name: &UnitName, file: &UnitFile) -> CommandResult<Service> {
        self.warn_of_secrets(name.as_str(), file).await;
        self.begin_deploy(name, file, name).await
    }

    /// Begins a deploy. A refusal names `subject`.
    async fn begin_deploy(
        &mut self,
        name: &UnitName,
        file: &UnitFile,
        subject: &UnitName,
    ) -> CommandResult<Service> {
        let answer = self.client.deploy(name.as_str(), &Deploy::of(file)).await;
        let service =
            answer.map_err(|error| self.failed(&format!("Error deploying {subject}"), &error))?;
        service.ok_or_else(|| self.refuse("This version of fleetd cannot deploy"))
    }

    /// Removes a service with its instances, if it exists.
    async fn remove_service(&mut self, name: &str) -> CommandResult {
        if name.contains("@.") {
            self.empty_service(name).await?;
        }
        let removed = self.client.destroy(name).await;
        removed.map(drop).map_err(|error| self.failed(&format!("Error destroying {name}"), &error))
    }

    /// Removes a service of a stack, and says so.
    async fn destroy_member(&mut self, name: &str) -> CommandResult {
        self.remove_service(name).await?;
        self.output.line(format_args!("Destroyed {name}"));
        Ok(())
    }

    /// Says where the published ports are.
    async fn show_ports(&mut self, stack: &Stack) {
        let machines = self.client.machines().await.unwrap_or_default();
        for service in &stack.services {
            let ports: Vec<_> = service.file.values(SECTION, "Publish").collect();
            if ports.is_empty() {
                continue;
            }
            let Ok(Some(state)) = self.client.service(service.unit.as_str()).await else {
                continue;
            };
            let hosts = machines
                .iter()
                .filter(|machine| state.instances.iter().any(|one| one.machine_id == machine.id));
            let hosts: Vec<_> = hosts.map(|machine| &*machine.primary_ip).collect();
            if !hosts.is_empty() {
                self.output.line(format_args!(
                    "{} publishes {} on {}",
                    service.key,
                    ports.join(", "),
                    hosts.join(", ")
                ));
            }
        }
    }

    /// Returns the deployed services of a stack, each before those that it needs.
    pub(super) async fn members_of(&mut self, stack: &str) -> CommandResult<Vec<Service>> {
        let mut left = Vec::new();
        for service in self
            .services()
            .await?
            .into_iter()
            .filter(|service| service.name.contains(&format!(".{stack}")))
        {
            let file = self.stored_file(&service.name).await?;
            if let (true, Ok(name)) = (
                file.values("Unit", STACK_KEY).any(|own| own == stack),
                UnitName::parse(&service.name),
            ) {
                let needs =
                    ServiceOptions::read(&name, &file).ok().flatten().unwrap_or_default().after;
                left.push((name, needs, service));
            }
        }
        let mut all = Vec::new();
        while !left.is_empty() {
            let is_needed =
                |name: &UnitName| left.iter().any(|(_, needs, _)| needs.contains(name.prefix()));
            let free = left.iter().position(|(name, ..)| !is_needed(name)).unwrap_or(0);
            all.push(left.remove(free).2);
        }
        Ok(all)
    }

    /// Returns the names of the deployed services that have left the file.
    async fn departed(&mut self, stack: &Stack) -> CommandResult<Vec<String>> {
        let is_known = |name: &String| {
            stack.services.iter().any(|service| service.unit.as_str() == name)
                || stack.inactive.contains(name.trim_end_matches(".service").trim_end_matches('@'))
        };
        let all = self.members_of(&stack.name).await?.into_iter();
        Ok(all.map(|service| service.name).filter(|name| !is_known(name)).collect())
    }

    /// Returns those of them whose place a new service takes, as after a change of its name.
    async fn rivals(&mut self, stack: &Stack, known: &[Service]) -> CommandResult<Vec<String>> {
        let deployed: BTreeSet<_> = known.iter().map(|service| service.name.as_str()).collect();
        let mut all = Vec::new();
        for name in self.departed(stack).await? {
            let old = self.stored_file(&name).await?;
            let is_rival = |new: &compose::Service| {
                let shares = |key| {
                    old.values(SECTION, key)
                        .any(|value| new.file.values(SECTION, key).any(|own| own == value))
                };
                ["Names", "Route", "Publish"].into_iter().any(shares)
                    || (shares("Data") && !deployed.contains(new.unit.as_str()))
            };
            all.extend(stack.services.iter().any(is_rival).then_some(name));
        }
        Ok(all)
    }

    /// Names or destroys the services that have left the file, and removes the secrets of forgotten versions.
    async fn tidy_up(&mut self, stack: &Stack, prunes: bool) -> CommandResult {
        for name in self.departed(stack).await? {
            if prunes {
                self.destroy_member(&name).await?;
            } else {
                self.output.complain(format_args!(
                    "WARNING: {name} is not in the file; `--prune` destroys it"
                ));
            }
        }
        self.remove_unused_secrets(&stack.name).await
    }

    async fn remove_unused_secrets(&mut self, stack: &str) -> CommandResult {
        let Some(vault) = self.vault.clone() else { return Ok(()) };
        let remove = async {
            let mut unused = vault.names().await?;
            unused.retain(|name| compose::is_secret_of(stack, name));
            let of_units =
                self.client.units().await?.iter().flat_map(secret::of_unit).collect::<Vec<_>>();
            let services = self.client.services().await?.unwrap_or_default();
            for name in services.iter().flat_map(|service| &service.secrets).chain(&of_units) {
                unused.remove(name);
            }
            for name in &unused {
                vault.remove(name).await?;
            }
            Ok::<_, secret::SecretError>(())
        };
        remove.await.map_err(|error| self.failed("Error removing old secrets", &error))
    }

    /// Destroys all services of a stack. Their data stays.
    pub(super) async fn destroy_stack(&mut self, request: &Request) -> CommandResult {
        let stack = compose::translate(request, &Disk);
        // Only the name matters.
        if stack.name.is_empty() {
            return tell(&stack, &mut self.output);
        }
        let members = self.members_of(&stack.name).await?;
        if members.is_empty() {
            return Err(self.refuse(format_args!("The stack {} has no services", stack.name)));
        }
        self.client.become_patient();
        for Service { name, .. } in members {
            self.destroy_member(&name).await?;
        }
        self.remove_unused_secrets(&stack.name).await
    }
}
