//! `deploy`, `rollback` and `destroy` of stacks: the questions and the output around the steps of the crate `stacks`.
//!
//! ```text
//!   lock ─▶ survey ─▶ build ─▶ find the images ─▶ check, ask ─▶ pull, try new ports ─┐  nothing that runs is changed
//!        ┌───────────────────────────────────────────────────────────────────────────┘
//!        └─▶ back up ─▶ prepare ─▶ commit ─▶ watch                                      the cluster does the rest
//! ```

pub(crate) mod building;
pub(crate) mod compose_files;
pub(crate) mod env;
mod history;
pub(crate) mod locks;
pub(crate) mod origin;
mod reporting;
pub(crate) mod rollback;
pub(crate) mod safeguard;
mod watching;

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};

use crate::arguments::WaitLimit;
use crate::delegated::parcel::Parcel;
use crate::services::dns::Shown;
use crate::session::{CommandResult, Session};
use crate::stack::building::Order;
use crate::stack::compose_files::Disk;
use crate::stack::locks::Queue;
use base::cli::consent::Consent;
use fleet_api::wire::outdated::updates_itself;
use fleet_api::wire::service_api::Service;
use fleet_api::wire::{built, image, lock};
use rpc::document;
use rpc::wire::settings::Notice;
use stacks::apply::{apply, destroy};
use stacks::boards::BuildBoards;
use stacks::changes::Difference;
use stacks::compose::{self, Access, Files, Found, Known, Request};
use stacks::expiry::Lifetime;
use stacks::gather::{Facts, Reach, Sources, Survey};
use stacks::plan;

/// Question before a deploy that leaves data behind.
pub(crate) const LEAVE_DATA: &str = "Its files stay on the machine. Go on without it?";

/// Extent of a `deploy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Extent {
    /// The command only shows its plan.
    PlanOnly,
    Whole,
    /// It watches the release of an earlier command with these files, and begins none.
    Outcome,
}

/// Source of the files and the built images of a deploy.
#[derive(Debug)]
pub(crate) enum Supply {
    /// This computer.
    Local,
    /// The client for which this member deploys.
    Sent(Parcel),
}

impl Files for &Supply {
    fn look(&self, path: &str) -> io::Result<Found> {
        if let Supply::Sent(parcel) = self { parcel.look(path) } else { Disk.look(path) }
    }

    fn access(&self, path: &str) -> Option<Access> {
        if let Supply::Sent(parcel) = self { parcel.access(path) } else { Disk.access(path) }
    }
}

/// Options of `deploy` for a stack.
#[derive(Debug)]
pub(crate) struct StackDeploy {
    pub(crate) request: Request,
    pub(crate) supply: Supply,
    pub(crate) extent: Extent,
    pub(crate) consent: Consent,
    pub(crate) reach: Reach,
    pub(crate) queue: Queue,
    pub(crate) lifetime: Lifetime,
    /// `true` if a stack with a schedule is backed up before its data may change.
    pub(crate) backs_up: bool,
    pub(crate) wait_limit: WaitLimit,
}

impl Session {
    pub(crate) async fn deploy_stack(&mut self, deploy: StackDeploy) -> CommandResult {
        let sources = Sources::new(&deploy.supply);
        let name = self.told(sources.name(&deploy.request))?;
        self.permit(&name)?;
        self.require_services(&name).await?;

        let work = async |session: &mut Self| {
            Box::pin(session.deploy_alone((&name, &sources), &deploy)).await
        };
        let result = self.releasing(&name, (deploy.queue, "Error deploying"), work).await;

        // Such a deploy leaves no release, and so no other trace.
        if let Some((notice, vault)) = self.refusal.take().zip(self.vault.as_ref())
            && deploy.extent == Extent::Whole
        {
            let subject = format!("{}.{name}", notice.subject);
            document::post(&*vault.keys, &Notice { subject, ..notice }).await.ok();
        }
        result
    }

    /// Gives some units of a stack new digests, if that loses nothing. `before_commit` has the last word.
    pub(crate) async fn update_stack(
        &mut self,
        stack: &str,
        digests: &BTreeMap<String, String>,
        before_commit: impl Future<Output = Result<(), String>>,
    ) -> CommandResult {
        let work = async |session: &mut Self| {
            let (cluster, consent) = (session.cluster(), Consent::yes(false));
            let facts = cluster.facts_of_update(stack, digests).await;
            let facts = session.told(facts)?;
            let differences = session.check(&facts, consent).await?;
            session.get_consent(&facts, &differences, consent).await?;

            let tried = facts.try_out(&cluster, session).await;
            session.told(tried)?;
            session.safeguard(&facts, true).await?;
            before_commit.await.map_err(|why| session.refuse(why))?;
            session.release(&facts, WaitLimit::Endless).await
        };
        self.releasing(stack, (Queue::Wait, "Error updating"), work).await
    }

    /// Refuses the fleet of CoreOS before a lock is taken there.
    async fn require_services(&mut self, stack: &str) -> CommandResult {
        self.told(self.cluster().services_named_after(stack).await).map(drop)
    }

    async fn deploy_alone(
        &mut self,
        (name, sources): (&str, &Sources<&Supply>),
        deploy: &StackDeploy,
    ) -> CommandResult {
        let cluster = self.cluster();
        let end = self.told(cluster.end_of(name, deploy.lifetime).await)?;
        let facts = self.gather(name, sources, deploy).await?;
        if let Some(sentence) = end.sentence(name) {
            self.output.line(sentence);
        }
        if facts.is_under_way() && deploy.extent != Extent::PlanOnly {
            self.told(end.store(&cluster, &facts).await)?;
            return self.watch(&facts, &facts.history.record, deploy.wait_limit).await;
        }
        if deploy.extent == Extent::Outcome && facts.changed().next().is_some() {
            return Err(self.refuse(format_args!(
                "{name} does not run this release\nhint: `corebox history {name}` shows whether it has begun, and how it has ended"
            )));
        }

        let is_given = deploy.consent.is_given || deploy.extent == Extent::PlanOnly;
        let differences = self.check(&facts, Consent { is_given, ..deploy.consent }).await?;
        let all = facts
            .stack
            .services
            .iter()
            .map(|new| (new.unit.as_str(), facts.state.file(new), &new.file));
        let all: Vec<_> = all.collect();
        if deploy.extent == Extent::PlanOnly {
            self.show_plan(&facts, &differences);
            self.show_records(&all, Shown::All).await;
            return Ok(());
        }

        let new_hosts = self.show_records(&all, Shown::New).await;
        self.get_consent(&facts, &differences, deploy.consent).await?;
        let tried = facts.try_out(&cluster, self).await;
        self.told(tried)?;
        self.safeguard(&facts, deploy.backs_up).await?;
        self.told(end.store(&cluster, &facts).await)?;
        self.release(&facts, deploy.wait_limit).await?;
        if deploy.wait_limit != WaitLimit::None {
            self.await_records(&new_hosts).await;
        }
        Ok(())
    }

    /// Commits a release that has passed all checks, and watches it.
    async fn release(&mut self, facts: &Facts, wait_limit: WaitLimit) -> CommandResult {
        let cluster = self.cluster();
        self.announce(facts).await;
        apply(&cluster, &plan::preparation(facts), self).await?;

        let record = self.told(facts.commit(&cluster).await);
        let record = record.inspect_err(|_| facts.name_rescued_files(false, self))?;
        self.watch(facts, &record, wait_limit).await
    }

    async fn gather(
        &mut self,
        name: &str,
        sources: &Sources<&Supply>,
        deploy: &StackDeploy,
    ) -> CommandResult<Facts> {
        let cluster = self.cluster();
        let survey =
            Survey::of(&cluster, name, (sources, &deploy.request), deploy.reach, self).await;
        let mut survey = self.told(survey)?;
        if deploy.extent != Extent::PlanOnly {
            survey.known.built = Box::pin(self.built_images(&survey, &deploy.supply)).await?;
        }

        let facts = survey.find_images(&cluster, sources, self).await;
        let mut facts = self.told(facts)?;
        self.tell(&facts.stack.notes)?;
        facts.origin = match &deploy.supply {
            Supply::Local => origin::of(&deploy.request).await,
            Supply::Sent(parcel) => parcel.origin(),
        };
        Ok(facts)
    }

    /// Returns the names of the images that are built, by the keys of their services.
    async fn built_images(
        &mut self,
        Survey { stack, state, pulled_at, .. }: &Survey,
        supply: &Supply,
    ) -> CommandResult<BTreeMap<String, String>> {
        let orders = stack.services.iter().filter_map(|service| {
            let deployed = state.file(service).and_then(image::named_in).and_then(built::digest_in);
            Some(Order { key: &service.key, build: service.build.as_ref()?, deployed })
        });
        let Supply::Sent(parcel) = supply else {
            return self
                .build(orders.collect(), &BuildBoards::of(state), pulled_at.is_some())
                .await;
        };

        let sent = |Order { key, build, .. }| {
            let name = parcel.image(key, build).ok_or_else(|| {
                self.refuse(format_args!(
                    "Error building {key}: its `build` uses a variable of the cluster, which this context is not \
                     given\nhint: set that variable here too"
                ))
            })?;
            Ok((key.to_owned(), name))
        };
        orders.map(sent).collect()
    }

    /// Refuses what would fail halfway. Returns what changes, by unit.
    async fn check<'a>(
        &mut self,
        facts: &'a Facts,
        consent: Consent,
    ) -> CommandResult<BTreeMap<&'a str, Difference>> {
        let cluster = self.cluster();
        if let Some(scope) = &self.scope {
            let confined = facts.confine(&cluster, scope).await;
            self.told(confined)?;
        }
        if facts.changed().any(|service| updates_itself(&service.file)) {
            let machines: Vec<_> = facts.state.machines.values().cloned().collect();
            self.caller_for("`AutoUpdate`", &machines)?;
        }
        let checked = facts.check(&cluster, self).await;
        self.told(checked)?;

        let changed =
            facts.changed().map(|new| (new.unit.as_str(), facts.state.file(new), &new.file));
        self.check_routes(&changed.collect::<Vec<_>>(), consent).await?;
        self.told(facts.differences(&cluster).await)
    }

    /// Names the changes and the new data, and asks about the losses.
    async fn get_consent(
        &mut self,
        facts: &Facts,
        differences: &BTreeMap<&str, Difference>,
        consent: Consent,
    ) -> CommandResult {
        let Facts { stack, state, prunes, .. } = facts;
        for service in facts.changed() {
            let lines = differences.get(service.unit.as_str()).map_or_default(|own| &own.lines[..]);
            for line in lines {
                self.output.line(format_args!("{}: {line}", service.key));
            }
        }
        for (line, _) in state.data_lines(stack).iter().filter(|(_, is_kept)| !is_kept) {
            self.output.line(line);
        }

        let left = state.left_behind(stack, *prunes);
        let mut losses = other_losses(facts, differences);
        let question = if losses.is_empty() { LEAVE_DATA } else { "Go on?" };
        losses.extend(left.iter().cloned());
        if losses.is_empty() {
            return Ok(());
        }

        let hint = match facts.returns_to {
            None if !left.is_empty() => Some("`name:` of a volume gives it its earlier name"),
            Some(_) if differences.values().any(|own| own.has_old_secret) => {
                Some("`--keep-secrets` keeps the present values")
            }
            None | Some(_) => None,
        };
        self.get_consent_to(consent, &losses, question).await.inspect_err(|_| {
            if let Some(hint) = hint {
                self.output.complain(format_args!("hint: {hint}"));
            }
        })
    }

    /// Prints the boards for the builds of a stack, for a client that cannot read the cluster.
    pub(crate) async fn show_build_boards(&mut self, stack: &str) -> CommandResult {
        self.permit(stack)?;
        let state = self.told(self.cluster().state(stack).await)?;
        self.output.line(serde_json::json!(BuildBoards::of(&state)));
        Ok(())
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
            return self.tell(&stack.notes);
        }
        self.destroy_named_stack(&stack.name).await
    }

    pub(crate) async fn destroy_named_stack(&mut self, stack: &str) -> CommandResult {
        self.require_services(stack).await?;
        self.client.become_patient();

        let held = self.take_lock(lock::of_stack(stack), "Error destroying").await?;
        let done = held.during(self.destroy_alone(stack)).await;
        held.release().await;
        self.unless_interrupted(done)
    }

    async fn destroy_alone(&mut self, stack: &str) -> CommandResult {
        if destroy(&self.cluster(), stack, self).await? {
            return Ok(());
        }
        Err(self.refuse(format_args!("The stack {stack} has no services")))
    }
}

/// Returns the losses of a release besides data that is left behind.
fn other_losses(facts: &Facts, differences: &BTreeMap<&str, Difference>) -> Vec<String> {
    let of_services = differences.values().flat_map(|own| own.losses.iter().cloned());
    let switch = (facts.returns_to.is_some() && facts.state.switches(&facts.stack)).then(|| {
        let change = if facts.stack.is_isolated { "gets" } else { "loses" };
        format!("{} {change} its isolation, and all its services stop for that", facts.stack.name)
    });
    let of_stack = [facts.other_origin(), facts.other_values(), switch].into_iter().flatten();
    of_stack.chain(of_services).collect()
}
