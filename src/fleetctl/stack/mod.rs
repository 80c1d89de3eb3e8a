//! `deploy` and `destroy` of Compose files: the questions and the output around the steps of the crate `stacks`.
//!
//! ```text
//!   lock ─▶ survey ─▶ build ─▶ find the images ─▶ check, ask ─▶ pull, try new ports ─┐  nothing that runs is changed
//!        ┌───────────────────────────────────────────────────────────────────────────┘
//!        └─▶ back up ─▶ plan ─▶ apply
//! ```

pub(crate) mod building;
pub(crate) mod compose_files;
pub(crate) mod locks;
mod reporting;
pub(crate) mod safeguard;

use crate::arguments::WaitLimit;
use crate::session::{CommandResult, Session};
use crate::stack::compose_files::{Disk, tell};
use base::cli::consent::Consent;
use base::clock::{Clock as _, SystemClock};
use fleet_api::wire::lock;
use fleet_api::wire::service_api::Service;
use stacks::apply::apply;
use stacks::compose::{self, Known, Request};
use stacks::gather::{Facts, Sources, Survey};
use stacks::plan::{Step, plan};

/// Question before a deploy that leaves data behind.
pub(crate) const LEAVE_DATA: &str = "Its files stay on the machine. Go on without it?";

/// Extent of a `deploy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    /// The command only shows its plan.
    PlanOnly,
    Whole,
}

/// Options of `deploy` for a stack.
#[derive(Debug)]
pub(crate) struct StackDeploy {
    pub(crate) request: Request,
    pub(crate) extent: Extent,
    pub(crate) consent: Consent,
    /// `true` if services that have left the file are destroyed.
    pub(crate) prunes: bool,
    /// `true` if a stack with a schedule is backed up before its data may change.
    pub(crate) backs_up: bool,
    pub(crate) wait_limit: WaitLimit,
}

impl Session {
    pub(crate) async fn deploy_stack(&mut self, deploy: StackDeploy) -> CommandResult {
        let sources = Sources::new(Disk);
        let name = self.told(sources.translate(&deploy.request, &Known::default()))?.name;
        self.services().await?;
        self.client.become_patient();

        let held = self.take_lock(lock::of_stack(&name), "Error deploying").await?;
        let done = held.during(Box::pin(self.deploy_alone(&sources, &deploy))).await;
        let result = self.unless_interrupted(done);

        if result.is_err()
            && let Ok(removed) = held.during(self.cluster().remove_preflights(&name)).await
        {
            self.told(removed).ok();
        }
        held.release().await;
        result
    }

    async fn deploy_alone(
        &mut self,
        sources: &Sources<Disk>,
        deploy: &StackDeploy,
    ) -> CommandResult {
        let facts = self.gather(sources, deploy).await?;
        self.check(&facts, deploy).await?;
        if deploy.extent == Extent::PlanOnly {
            self.show_plan(&facts);
            return Ok(());
        }

        self.get_consent(&facts, deploy.consent).await?;
        let tried = facts.try_out(&self.cluster(), self).await;
        self.told(tried)?;
        self.safeguard(&facts, deploy.backs_up).await?;

        self.announce(&facts).await;
        self.client.deploy_time = Some(SystemClock.now().as_secs());
        apply(&self.cluster(), &plan(&facts, deploy.wait_limit != WaitLimit::None), self).await?;
        self.sum_up(&facts).await;
        Ok(())
    }

    async fn gather(
        &mut self,
        sources: &Sources<Disk>,
        deploy: &StackDeploy,
    ) -> CommandResult<Facts> {
        let cluster = self.cluster();
        let survey = Survey::of(&cluster, (sources, &deploy.request), deploy.prunes, self).await;
        let mut survey = self.told(survey)?;
        if deploy.extent == Extent::Whole {
            Box::pin(self.build(&mut survey)).await?;
        }

        let facts = survey.find_images(&cluster, sources, self).await;
        let facts = self.told(facts)?;
        tell(&facts.stack.notes, &mut self.output)?;
        Ok(facts)
    }

    async fn check(&mut self, facts: &Facts, deploy: &StackDeploy) -> CommandResult {
        let checked = facts.check(&self.cluster(), self).await;
        self.told(checked)?;

        let changed =
            facts.changed().map(|new| (new.unit.as_str(), facts.state.file(new), &new.file));
        let changed: Vec<_> = changed.collect();
        let is_given = deploy.consent.is_given || deploy.extent == Extent::PlanOnly;
        self.check_routes(&changed, Consent { is_given, ..deploy.consent }).await
    }

    /// Names the data that is new or left behind, and asks about the latter.
    async fn get_consent(&mut self, facts: &Facts, consent: Consent) -> CommandResult {
        let Facts { stack, state, prunes, .. } = facts;
        for (line, _) in state.data_lines(stack).iter().filter(|(_, is_kept)| !is_kept) {
            self.output.line(line);
        }
        let left = state.left_behind(stack, *prunes);
        if left.is_empty() {
            return Ok(());
        }

        self.get_consent_to(consent, &left, LEAVE_DATA).await.inspect_err(|_| {
            self.output.complain("hint: `name:` of a volume gives it its earlier name");
        })
    }

    /// Returns the deployed services of a stack, each before those that it needs.
    pub(crate) async fn members_of(&mut self, stack: &str) -> CommandResult<Vec<Service>> {
        let members = self.told(self.cluster().members(stack).await)?;
        Ok(members.into_iter().map(|member| member.service).collect())
    }

    /// Destroys all services of a stack. Their data stays.
    pub(crate) async fn destroy_stack(&mut self, request: &Request) -> CommandResult {
        let stack = compose::translate(request, &Known::default(), &Disk);
        // Only the name matters.
        if stack.name.is_empty() {
            return tell(&stack.notes, &mut self.output);
        }
        self.destroy_named_stack(&stack.name).await
    }

    pub(crate) async fn destroy_named_stack(&mut self, stack: &str) -> CommandResult {
        self.services().await?;
        self.client.become_patient();

        let held = self.take_lock(lock::of_stack(stack), "Error destroying").await?;
        let done = held.during(self.destroy_alone(stack)).await;
        held.release().await;
        self.unless_interrupted(done)
    }

    async fn destroy_alone(&mut self, stack: &str) -> CommandResult {
        let cluster = self.cluster();
        self.told(cluster.remove_preflights(stack).await)?;
        let members = self.told(cluster.members(stack).await)?.into_iter();
        let (services, files): (Vec<_>, Vec<_>) =
            members.map(|one| (one.service, one.file)).unzip();
        if services.is_empty() {
            return Err(self.refuse(format_args!("The stack {stack} has no services")));
        }
        let warned = cluster.warn_of_neighbours(stack, [&Vec::from_iter(&files), &[]], self).await;
        self.told(warned)?;

        let commands = self.told(cluster.commands_of(&services).await)?;
        let names = commands.iter().map(|(unit, _)| &*unit.name);
        let removals = names.chain(services.iter().map(|service| &*service.name)).map(Step::Remove);
        let steps: Vec<_> = removals.chain([Step::RemoveUnusedSecrets(stack)]).collect();
        apply(&cluster, &steps, self).await
    }
}
