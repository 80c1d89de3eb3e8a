//! Takes the steps of a deploy or a restore.

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use crate::cluster::{Cluster, Vault};
use crate::compose;
use crate::error::{Result, StackError};
use crate::gather::Facts;
use crate::images;
use crate::members::{Member, in_groups};
use crate::plan::{self, Step};
use crate::preflight::{Place, Preflight};
use crate::progress::{Progress, Report, Warning};
use fleet_api::client::FleetError;
use fleet_api::wire::backups::POLICIES;
use fleet_api::wire::events::printable;
use fleet_api::wire::service_api::{Deploy, ServiceChange};
use fleet_api::wire::stack_api::Text;
use fleet_api::wire::stack_record::StackRecord;

/// Status of fleet's refusals.
const CONFLICT: u16 = 409;
/// Number of services that are removed at a time.
const REMOVALS_MAX: usize = 32;

/// The one who waits for the steps: a command, or the leader of a restore.
pub trait Observer: Report {
    type Error;

    /// Waits until a service is at rest, and fails unless it is healthy then.
    fn follow(&mut self, unit: &str) -> impl Future<Output = std::result::Result<(), Self::Error>>;

    /// Takes the failure of a step.
    fn fail(&mut self, error: StackError) -> Self::Error;
}

/// Steps that are being taken.
struct Run<'a, O> {
    cluster: &'a Cluster,
    observer: &'a mut O,
}

/// Takes the steps in their order, up to the first that fails.
pub async fn apply<O: Observer>(
    cluster: &Cluster,
    steps: &[Step<'_>],
    observer: &mut O,
) -> std::result::Result<(), O::Error> {
    let mut run = Run { cluster, observer };
    for step in steps {
        if let Step::Follow(unit) = step {
            run.observer.follow(unit).await?;
        } else {
            run.take(step).await.map_err(|error| run.observer.fail(error))?;
        }
    }
    Ok(())
}

/// Removes the services of a stack, with its releases, commands and secrets. Returns `false` if it has no services.
pub async fn destroy<O: Observer>(
    cluster: &Cluster,
    stack: &str,
    observer: &mut O,
) -> std::result::Result<bool, O::Error> {
    let found = async {
        cluster.remove_preflights(stack).await?;
        // First, so that a release under way makes no service anew.
        cluster.fleet.forget_stack(stack).await.map_err(StackError::fleet("Error destroying"))?;

        let members = cluster.members(stack).await?;
        let files: Vec<_> = members.iter().map(|member| &member.file).collect();
        cluster.warn_of_neighbours(stack, [&files, &[]], observer).await?;

        let services: Vec<_> = members.iter().map(|member| member.service.clone()).collect();
        let commands = cluster.commands_of(&services).await?.into_iter().map(|(unit, _)| unit.name);
        Ok((Vec::from_iter(commands), members))
    };
    let (commands, members) = found.await.map_err(|error| observer.fail(error))?;

    let groups = in_groups(members);
    let mut steps = vec![Step::Remove(commands.iter().map(String::as_str).collect())];
    steps.extend(removals(&groups));
    steps.push(Step::RemoveUnusedSecrets(stack));
    apply(cluster, &steps, observer).await.map(|()| !groups.is_empty())
}

/// Returns the steps that remove services, which are [`in_groups`].
pub fn removals(groups: &[Vec<Member>]) -> Vec<Step<'_>> {
    let names = groups.iter().map(|group| group.iter().map(|member| member.name.as_str()));
    names.map(|names| Step::Remove(names.collect())).collect()
}

impl Facts {
    /// Hands the prepared release over to the cluster. Returns the record, which has no rollout if nothing changes.
    pub async fn commit(&self, cluster: &Cluster) -> Result<StackRecord> {
        let committed = cluster.fleet.commit(&self.stack.name, &plan::commit(self)).await;
        committed.map_err(StackError::fleet(format!("Error deploying {}", self.stack.name)))
    }

    /// Says where the rescued files are that the earlier versions do not find, after a failure. With the commit, most of
    /// those versions have got mounts for them.
    pub fn name_rescued_files(&self, is_committed: bool, report: &mut impl Report) {
        let exposed =
            self.stack.services.iter().filter(|it| !is_committed || it.fallback.is_none());
        for compose::Service { key, rescued, kept, .. } in exposed {
            let places = rescued.keys().map(|path| (path, &kept[path]));
            for (path, volume) in places.filter(|(_, volume)| !volume.is_empty()) {
                report.warn(Warning::Rescued { key, path, volume });
            }
        }
    }
}

impl<'a, O: Observer> Run<'a, O> {
    async fn remove(&mut self, units: &[&str]) -> Result<()> {
        let cluster = self.cluster;
        let mut removals = Vec::new();
        for &unit in units {
            self.observer.progress(Progress::Removing(unit));
            removals.push(async move { cluster.remove(unit).await.map(|()| unit) });
        }

        let mut removed = stream::iter(removals).buffered(REMOVALS_MAX);
        while let Some(unit) = removed.try_next().await? {
            self.observer.progress(Progress::Removed(unit));
        }
        Ok(())
    }

    async fn take(&mut self, step: &'a Step<'_>) -> Result<()> {
        let cluster = self.cluster;
        match step {
            Step::SetPolicy { stack, policy } => {
                let written = self.vault()?.replace(&format!("{POLICIES}/{stack}"), *policy).await;
                written.map_err(StackError::store("Error with the backups"))
            }
            Step::SetSecret { name, value } => {
                let set = self.vault()?.trust.set_secret(name, &value.0).await;
                set.map_err(|source| StackError::Secret { what: "Error storing secrets", source })
            }
            Step::RecordImage { unit, request } => images::record(cluster, unit, request).await,
            Step::Rescue { service, containers } => {
                for (container, machine) in containers {
                    self.rescue(service, container, &machine.id).await?;
                }
                Ok(())
            }
            Step::SetHome { data, machine } => {
                let moved = cluster.fleet.move_data(data, Some(machine), None).await;
                moved.map_err(StackError::fleet(format!("Error with the data `{data}`")))
            }
            Step::StoreText { stack, unit, file } => {
                let text = Text { unit: unit.to_string(), options: file.options().to_vec() };
                let stored = cluster.fleet.store_text(stack, &text).await;
                stored.map_err(StackError::fleet(format!("Error deploying {unit}")))
            }
            Step::Remove(units) => self.remove(units).await,
            Step::Deploy { unit, deploy, smaller } => {
                self.deploy(unit, deploy, smaller.as_ref()).await
            }
            Step::Scale { unit, count } => self.scale(unit, *count).await,
            Step::SupplySpares(facts) => images::supply_spares(cluster, facts, self.observer).await,
            Step::RemoveUnusedSecrets(stack) => cluster.remove_unused_secrets(stack).await,
            Step::ForgetIfEmpty(stack) => {
                if cluster.members(stack).await?.is_empty() {
                    let forgotten = cluster.fleet.forget_stack(stack).await;
                    forgotten.map_err(StackError::fleet("Error destroying"))?;
                }
                cluster.remove_unused_secrets(stack).await
            }
            // Its failure is the observer's own.
            Step::Follow(_) => Ok(()),
        }
    }

    fn vault(&self) -> Result<&'a Vault> {
        self.cluster.vault.as_ref().ok_or(StackError::NoStore)
    }

    async fn rescue(
        &mut self,
        service: &compose::Service,
        container: &str,
        machine: &str,
    ) -> Result<()> {
        let key = &service.key;
        for (path, part) in &service.rescued {
            let words = ["rescue", container, path, &service.kept[path], part];
            let job = Preflight::new(service, Place::Instance(machine.to_owned()), &words);
            let outcome = self.cluster.run(&[job]).await?.pop().transpose();
            let answer = outcome.map_err(|why| StackError::NotRescued {
                path: path.clone(),
                key: key.clone(),
                why,
            })?;

            if let Some(volume) = answer.as_ref().and_then(|answer| answer.values.get("aside")) {
                self.observer.warn(Warning::SetAside {
                    key,
                    path,
                    volume: printable(volume),
                    machine,
                });
            }
        }
        Ok(())
    }

    async fn deploy(
        &mut self,
        unit: &str,
        deploy: &Deploy,
        smaller: Option<&Deploy>,
    ) -> Result<()> {
        let fleet = &self.cluster.fleet;
        let answer = match (fleet.deploy(unit, deploy).await, smaller) {
            (Err(FleetError::Refused { code: CONFLICT, .. }), Some(smaller)) => {
                fleet.deploy(unit, smaller).await
            }
            (answer, _) => answer,
        };

        let service = answer.map_err(StackError::fleet(format!("Error deploying {unit}")))?;
        if service.ok_or(StackError::Unsupported("cannot deploy"))?.next.is_some() {
            self.observer.progress(Progress::Deploying(unit));
        }
        Ok(())
    }

    async fn scale(&mut self, unit: &str, wanted: u32) -> Result<()> {
        let service = self.cluster.service(unit).await?;
        let present = service.ok_or_else(|| StackError::NoService(unit.to_owned()))?.wanted;
        if present == wanted as usize {
            return Ok(());
        }

        match self.cluster.fleet.change_service(unit, ServiceChange::Scale(wanted)).await {
            Err(FleetError::Refused { code: CONFLICT, message: why }) => {
                self.observer.warn(Warning::TooFew { unit, present, wanted, why });
                Ok(())
            }
            scaled => {
                scaled.map(drop).map_err(StackError::fleet(format!("Error with service {unit}")))
            }
        }
    }
}
