//! Takes the steps of a deploy or a restore.

use std::collections::BTreeMap;

use crate::cluster::{Cluster, Vault};
use crate::compose;
use crate::error::{Result, StackError};
use crate::images;
use crate::plan::Step;
use crate::preflight::{Place, Preflight};
use crate::progress::{Progress, Report, Warning};
use fleet_api::client::FleetError;
use fleet_api::wire::JobState;
use fleet_api::wire::backups::POLICIES;
use fleet_api::wire::events::printable;
use fleet_api::wire::service_api::{Deploy, Service, ServiceChange};
use rpc::document;
use rpc::keys::Write;

/// Status of fleet's refusals.
const CONFLICT: u16 = 409;

/// The one who waits for the steps: a command, or the leader of a restore.
pub trait Observer: Report {
    type Error;

    /// Waits until a service is at rest, and fails unless it is healthy then.
    fn follow(
        &mut self,
        service: Service,
    ) -> impl Future<Output = std::result::Result<(), Self::Error>>;

    /// Takes the failure of a step.
    fn fail(&mut self, error: StackError) -> Self::Error;
}

/// Steps that are being taken.
struct Run<'a, O> {
    cluster: &'a Cluster,
    observer: &'a mut O,
    /// Services as fleet has described them at the start of their changes.
    begun: BTreeMap<&'a str, Service>,
    /// Services whose files are rescued, and whose earlier versions do not mount them.
    exposed: BTreeMap<&'a str, &'a compose::Service>,
}

/// Takes the steps in their order, up to the first that fails.
pub async fn apply<O: Observer>(
    cluster: &Cluster,
    steps: &[Step<'_>],
    observer: &mut O,
) -> std::result::Result<(), O::Error> {
    let mut run = Run { cluster, observer, begun: BTreeMap::new(), exposed: BTreeMap::new() };
    for (at, step) in steps.iter().enumerate() {
        let taken = if let Step::Follow(units) = step {
            run.follow(units).await
        } else {
            run.take(step).await.map_err(|error| run.observer.fail(error))
        };
        let Err(error) = taken else { continue };

        // The rollouts that have begun together with this one go on.
        if let Step::Deploy { unit: refused, .. } = step
            && let Some(Step::Follow(units)) =
                steps[at..].iter().find(|later| matches!(later, Step::Follow(_)))
            && units.contains(refused)
        {
            let begun = units.iter().copied().filter(|unit| run.begun.contains_key(unit));
            let begun: Vec<_> = begun.collect();
            run.follow(&begun).await.ok();
        }
        if matches!(step, Step::Deploy { .. } | Step::Follow(_)) {
            run.name_rescued_files();
        }
        return Err(error);
    }
    Ok(())
}

impl<'a, O: Observer> Run<'a, O> {
    async fn take(&mut self, step: &'a Step<'_>) -> Result<()> {
        let cluster = self.cluster;
        match step {
            Step::SetPolicy { stack, policy } => {
                let (keys, path) = (&self.vault()?.keys, format!("{POLICIES}/{stack}"));
                let written = match policy {
                    Some(policy) => keys.put(&path, Write::json(policy)).await.map(drop),
                    None => document::remove(&**keys, &path).await.map(drop),
                };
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
                self.exposed.insert(service.unit.as_str(), service);
                Ok(())
            }
            Step::SetHome { data, machine } => {
                let moved = cluster.fleet.move_data(data, Some(machine), None).await;
                moved.map_err(StackError::fleet(format!("Error with the data `{data}`")))
            }
            Step::Remove(unit) => {
                self.observer.progress(Progress::Removing(unit));
                cluster.remove(unit).await?;
                self.observer.progress(Progress::Removed(unit));
                Ok(())
            }
            Step::Deploy { unit, deploy, smaller } => {
                self.deploy(unit, deploy, smaller.as_ref()).await
            }
            Step::Scale { unit, count, if_they_fit } => {
                self.scale(unit, *count, *if_they_fit).await
            }
            Step::SupplySpares(facts) => images::supply_spares(cluster, facts, self.observer).await,
            Step::RemoveUnusedSecrets(stack) => cluster.remove_unused_secrets(stack).await,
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

    fn name_rescued_files(&mut self) {
        for compose::Service { key, rescued, kept, .. } in self.exposed.values() {
            let places = rescued.keys().map(|path| (path, &kept[path]));
            for (path, volume) in places.filter(|(_, volume)| !volume.is_empty()) {
                self.observer.warn(Warning::Rescued { key, path, volume });
            }
        }
    }

    async fn deploy(
        &mut self,
        unit: &'a str,
        deploy: &Deploy,
        smaller: Option<&Deploy>,
    ) -> Result<()> {
        let (fleet, failed) =
            (&self.cluster.fleet, || StackError::fleet(format!("Error deploying {unit}")));
        // The record of a global service does not know of its stop.
        if !unit.contains("@.")
            && let Some(stored) = self.cluster.unit(unit).await?
            && stored.desired_state == Some(JobState::Loaded)
        {
            fleet.set_desired(unit, JobState::Launched).await.map_err(failed())?;
        }

        let answer = match (fleet.deploy(unit, deploy).await, smaller) {
            (Err(FleetError::Refused { code: CONFLICT, .. }), Some(smaller)) => {
                fleet.deploy(unit, smaller).await
            }
            (answer, _) => answer,
        };
        let mut service =
            answer.map_err(failed())?.ok_or(StackError::Unsupported("cannot deploy"))?;
        if let Some(version) = service.next {
            self.observer.progress(Progress::Deploying { unit, version });
        }

        if !deploy.fallback.is_empty() {
            self.exposed.remove(unit);
        }
        // The owner has agreed to that.
        service.left_behind.clear();
        self.begun.insert(unit, service);
        Ok(())
    }

    async fn scale(&mut self, unit: &'a str, wanted: u32, if_they_fit: bool) -> Result<()> {
        let present = self.service(unit).await?.wanted;
        if present == wanted as usize {
            return Ok(());
        }

        match self.cluster.fleet.change_service(unit, ServiceChange::Scale(wanted)).await {
            Err(FleetError::Refused { code: CONFLICT, message: why }) if if_they_fit => {
                self.observer.warn(Warning::TooFew { unit, present, wanted, why });
            }
            scaled => {
                let scaled =
                    scaled.map_err(StackError::fleet(format!("Error with service {unit}")))?;
                self.begun.extend(scaled.map(|service| (unit, service)));
            }
        }
        Ok(())
    }

    async fn follow(&mut self, units: &[&'a str]) -> std::result::Result<(), O::Error> {
        let mut result = Ok(());
        for unit in units {
            let service = match self.begun.remove(unit) {
                Some(service) => service,
                None => self.service(unit).await.map_err(|error| self.observer.fail(error))?,
            };
            result = result.and(self.observer.follow(service).await);
        }
        result
    }

    async fn service(&self, unit: &str) -> Result<Service> {
        self.cluster.service(unit).await?.ok_or_else(|| StackError::NoService(unit.to_owned()))
    }
}
