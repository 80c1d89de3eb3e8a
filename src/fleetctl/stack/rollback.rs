//! `rollback`: returns a stack to a release, or one service to a version, after the questions of a deploy.

use std::time::Duration;

use crate::arguments::WaitLimit;
use crate::session::{CommandResult, Session};
use crate::stack::locks::Queue;
use crate::stack::watching::Watched;
use base::cli::consent::Consent;
use fleet_api::client::holdings::stack_of;
use fleet_api::wire::UnitName;
use fleet_api::wire::names::short_name;
use fleet_api::wire::service_api::{Service, ServiceChange};
use fleet_api::wire::service_record::ServiceRecord;
use fleet_api::wire::stack::STACK_KEY;
use fleet_api::wire::stack_api::History;
use stacks::members::SLACK;
use stacks::returns::Return;
use stacks::state::options_of;

/// Options of `rollback`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rollback {
    /// Its number is a version if the subject is a service.
    pub(crate) wish: Return,
    pub(crate) consent: Consent,
    pub(crate) wait_limit: WaitLimit,
}

impl Session {
    pub(crate) async fn roll_back_stack(
        &mut self,
        stack: &str,
        services: &[Service],
        mut rollback: Rollback,
    ) -> CommandResult {
        let history = self.told(self.cluster().history(stack).await)?;
        let is_deploying =
            history.record.next().is_some() || services.iter().any(|it| it.next.is_some());
        let cancels = is_deploying && rollback.wish.number.is_none();
        if cancels {
            rollback.wish.number = history.record.stable;
            self.cancel_deploy(stack, &history, services, rollback.wait_limit).await?;
            if rollback.wish.number.is_none() || rollback.wait_limit == WaitLimit::None {
                return Ok(());
            }
        }

        // The command that is cancelled frees the lock in a moment.
        let queue = if cancels { Queue::Wait } else { Queue::Refuse };
        let work =
            async |session: &mut Self| Box::pin(session.return_to_release(stack, rollback)).await;
        self.releasing(stack, (queue, &format!("Error changing {stack}")), work).await
    }

    /// Cancels the release that is under way, or else the deploys that a client of 0.3.0 has begun.
    async fn cancel_deploy(
        &mut self,
        stack: &str,
        history: &History,
        services: &[Service],
        wait_limit: WaitLimit,
    ) -> CommandResult {
        let Some(number) = history.record.next().map(|next| next.number) else {
            // Those that wait for others come first, so that none begins.
            for service in services.iter().filter(|service| service.next.is_some()) {
                let cancelled =
                    self.client.change_service(&service.name, ServiceChange::Rollback(None)).await;
                self.found(&service.name, cancelled)?;
            }
            return Ok(());
        };

        let cancelled = self.client.cancel_release(stack).await;
        cancelled.map_err(|error| self.failed(&format!("Error with stack {stack}"), &error))?;
        self.output.line(format_args!("Release {number} of {stack} is cancelled"));
        if wait_limit != WaitLimit::None {
            let patience = Duration::from_secs(services.iter().map(|it| it.patience).sum()) + SLACK;
            let record = self.show_end(Watched { stack, number, patience }).await?;
            for job in record.release(number).iter().flat_map(|release| &release.jobs_done) {
                self.warn_of_job(job);
            }
        }
        Ok(())
    }

    async fn return_to_release(&mut self, stack: &str, rollback: Rollback) -> CommandResult {
        let cluster = self.cluster();
        let facts = cluster.facts_of_return(stack, rollback.wish, self).await;
        let facts = self.told(facts)?;
        let differences = self.check(&facts, rollback.consent).await?;
        self.get_consent(&facts, &differences, rollback.consent).await?;

        let tried = facts.try_out(&cluster, self).await;
        self.told(tried)?;
        for service in facts.changed().filter(|service| facts.state.file(service).is_some()) {
            let options = options_of(service.unit.as_str(), &service.file);
            if options.is_job && options.schedule.is_none() {
                self.warn_of_job(service.unit.as_str());
            }
        }
        self.release(&facts, rollback.wait_limit).await
    }

    pub(super) fn warn_of_job(&mut self, unit: &str) {
        let name = short_name(unit);
        self.output.complain(format_args!("WARNING: {name} has run, and that is not undone"));
    }

    /// Returns a service to an earlier version. With `follows_file`, it also gets the number of instances in that file.
    pub(crate) async fn roll_back_service(
        &mut self,
        service: &Service,
        Rollback { wish, consent, wait_limit }: Rollback,
        follows_file: bool,
    ) -> CommandResult {
        let name = &service.name;
        if wish.keeps_secrets {
            return Err(self.refuse("`--keep-secrets` is for the rollback of a whole stack"));
        }
        self.ask_about_version(service, wish.number, consent).await?;
        self.change_service(name, ServiceChange::Rollback(wish.number), wait_limit).await?;
        if !follows_file {
            return Ok(());
        }

        let now = self.service(name).await?;
        let has_other =
            now.declared != service.declared && service.next.is_none() && !now.is_stopped;
        match now.declared.filter(|_| has_other) {
            Some(count) => self.change_service(name, ServiceChange::Scale(count), wait_limit).await,
            None => Ok(()),
        }
    }

    /// Asks before a service leaves data behind, loses a guard, or gets an earlier secret.
    async fn ask_about_version(
        &mut self,
        service: &Service,
        number: Option<u32>,
        consent: Consent,
    ) -> CommandResult {
        let Service { name, versions, stable, .. } = service;
        let record =
            ServiceRecord { versions: versions.clone(), stable: *stable, ..Default::default() };
        let version = match number {
            Some(number) => record.version(number),
            // These rollbacks keep the stable version.
            None if service.next.is_some() || service.has_returned => None,
            None => record.previous(),
        };
        let (Some(version), Ok(unit)) = (version, UnitName::parse(name)) else { return Ok(()) };

        let (cluster, file) = (self.cluster(), self.stored_file(name).await?);
        let stack = stack_of(&unit, &file);
        let earlier = self.told(cluster.earlier_version(&stack, (name, version.hash)).await)?;
        let Some(earlier) = earlier else { return Ok(()) };
        let history = match file.values("Unit", STACK_KEY).next() {
            Some(_) => self.told(cluster.history(&stack).await)?,
            None => History::default(),
        };

        let difference = cluster.difference((&stack, &history), (name, &file), &earlier).await;
        let losses = self.told(difference)?.losses;
        self.ask_about_losses(name, (&file, &earlier.file), losses, consent).await
    }
}
