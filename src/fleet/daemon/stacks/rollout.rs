//! Carries out the release of a stack, one step in each round of the engine.
//!
//! ```text
//!   clearing ─▶ starting ─▶ proving ─▶ pruning ─▶ the release is the stable one
//!       └───────────┴──────────┴─ a failure, or `rollback` ─▶ cancelling ─▶ the same four stages, on the way back
//! ```
//! Each step follows from the registry alone, so another leader continues where this one stops. It comes before the
//! steps of the services. So nothing starts after a failure, and a deploy by another command is seen before it ends.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::engine::orders::Order;
use crate::daemon::job::Unit;
use crate::daemon::registry::{RegistryClient, WriteResult};
use crate::daemon::services::releases::{self, Direction, Intent, Refusal, Release};
use crate::daemon::services::rollout::edit;
use crate::daemon::services::survey::Survey;
use crate::daemon::services::{Service, runs, trial};
use crate::daemon::stacks::archive::Archive;
use crate::daemon::stacks::{commit, way_back};
use fleet_api::wire::service_record::ServiceRecord;
use fleet_api::wire::stack_record::{
    StackRecord, StackRelease, StackRollout, Stage, Steps, Target, UnitChange,
};
use fleet_api::wire::{JobState, UnitHash, UnitName};

/// Units that the stacks are about to deploy, by name and hash. `None` stands for a text that the store lacks.
#[derive(Debug, Default)]
pub struct StackRollouts(BTreeMap<(String, UnitHash), Option<Arc<Unit>>>);

impl StackRollouts {
    /// Reads the texts that the next steps need.
    pub async fn load(&mut self, registry: &RegistryClient) -> WriteResult {
        let mut needed = BTreeMap::new();
        registry.view().read(|cluster| {
            for (stack, record) in cluster.stacks().rolling() {
                let starting = record.rollout.iter().filter(|it| it.stage == Stage::Starting);
                for Target { unit, hash, .. } in starting.flat_map(|it| &it.steps.deployed) {
                    let changes = record.changes.iter().filter(|change| change.unit == *unit);
                    let hashes = changes.filter_map(|change| change.fallback).chain([*hash]);
                    needed.extend(hashes.map(|hash| ((unit.clone(), hash), stack.to_owned())));
                }
            }
        });

        self.0.retain(|key, _| needed.contains_key(key));
        needed.retain(|key, _| !self.0.contains_key(key));
        for ((name, hash), stack) in needed {
            let unit = match UnitName::parse(&name) {
                Ok(name) => Archive { registry, stack: &stack }.unit(&name, hash).await?,
                Err(_) => None,
            };
            self.0.insert((name, hash), unit);
        }
        Ok(())
    }

    /// Returns the next step of one stack, so that each step sees the result of all others. Pure.
    pub fn next(&self, cluster: &Cluster) -> Vec<Order> {
        let step = cluster.stacks().rolling().find_map(|(name, record)| {
            let (rollout, release) = record.rollout.as_ref().zip(record.next())?;
            Step { cluster, texts: self, name, record, rollout, release }.orders()
        });
        step.unwrap_or_default()
    }
}

/// One step of a stack. Its functions return `None` while it has to wait.
struct Step<'a> {
    cluster: &'a Cluster,
    texts: &'a StackRollouts,
    name: &'a str,
    record: &'a StackRecord,
    rollout: &'a StackRollout,
    release: &'a StackRelease,
}

impl Step<'_> {
    fn orders(&self) -> Option<Vec<Order>> {
        // Whatever another command has deployed stays.
        if let Some(change) = self.record.changes.iter().find(|it| self.is_taken_over(it)) {
            return Some(self.save(|record| {
                record.give_up(&format!("another command has changed {}", change.unit));
                record.finish();
            }));
        }

        let Steps { removed_first, removed_last, .. } = &self.rollout.steps;
        match self.rollout.stage {
            Stage::Clearing => self.remove(removed_first, |record| enter(record, Stage::Starting)),
            Stage::Starting => self.start(),
            Stage::Proving => self.prove(),
            Stage::Cancelling => Some(self.cancel()),
            Stage::Pruning => self.remove(removed_last, StackRecord::finish),
        }
    }

    fn save(&self, how: impl FnOnce(&mut StackRecord)) -> Vec<Order> {
        let mut record = self.record.clone();
        how(&mut record);
        let index = self.cluster.stacks().index_of(self.name);
        vec![Order::SaveStack(self.name.to_owned(), Box::new(record), index)]
    }

    fn service(&self, unit: &str) -> Option<&Service> {
        self.cluster.services().get(unit)
    }

    /// Returns `true` if a service runs or gets a version that this rollout has not asked for.
    fn is_taken_over(&self, change: &UnitChange) -> bool {
        let Some(service) = self.service(&change.unit) else { return false };
        let target = self.rollout.steps.deployed.iter().find(|it| it.unit == change.unit);
        let is_own = |next: UnitHash| {
            let goes_on = change.old == change.new || way_back::has_data(service.next());
            target.is_some_and(|it| it.hash == next) || (Some(next) == change.new && goes_on)
        };

        change.is_foreign(service.record.stable().map(|stable| stable.hash))
            || service.record.wanted_next().is_some_and(|next| !is_own(next.hash))
    }

    /// Removes the first of some services that still exists. After the last one, `then` changes the record.
    fn remove(&self, names: &[String], then: impl FnOnce(&mut StackRecord)) -> Option<Vec<Order>> {
        let Some(service) = names.iter().find_map(|name| self.service(name)) else {
            return Some(self.save(then));
        };
        let destroy = vec![Order::Destroy(service.name.to_string())];
        if service.is_global() {
            return Some(destroy);
        }
        if service.record.stopped.is_none() || service.record.rollout.is_some() {
            return Some(vec![edit(service, |record| {
                record.stop();
                record.asked_by.clone_from(&self.release.by);
            })]);
        }

        let is_empty = Survey::of(self.cluster, service).is_complete()
            && runs::run_of(self.cluster, service).is_none();
        is_empty.then_some(destroy)
    }

    /// Begins the rollout of the next service. Each then waits for those that it needs.
    fn start(&self) -> Option<Vec<Order>> {
        for target in &self.rollout.steps.deployed {
            let change = self.record.changes.iter().find(|change| change.unit == target.unit);
            let text = |hash| self.texts.0.get(&(target.unit.clone(), hash)).cloned();
            let fallback = match change.and_then(|change| change.fallback) {
                Some(hash) if !self.rollout.is_returning => text(hash)?,
                Some(_) | None => None,
            };

            let unit = text(target.hash)?.ok_or_else(|| Refusal::MissingText.to_string());
            match unit.and_then(|unit| self.begin(target, &unit, fallback.as_ref())) {
                Ok(orders) if orders.is_empty() => {}
                Ok(orders) => return Some(orders),
                Err(why) if self.rollout.is_returning => {
                    tracing::debug!(unit = target.unit, why, "service cannot return");
                }
                Err(why) => return Some(self.fail(&format!("{}: {why}", target.unit))),
            }
        }

        Some(self.save(|record| {
            self.note_versions(record);
            enter(record, Stage::Proving);
        }))
    }

    /// Returns the orders that bring a service on its way; none if it is there, or on its way.
    fn begin(
        &self,
        target: &Target,
        unit: &Arc<Unit>,
        fallback: Option<&Arc<Unit>>,
    ) -> Result<Vec<Order>, String> {
        let (cluster, service) = (self.cluster, self.service(&target.unit));
        let goes_back = self.rollout.is_returning || self.release.returns_to.is_some();
        let intent = Intent {
            time: self.release.time,
            direction: if goes_back { Direction::Back } else { Direction::Forward },
            replaced: &self.rollout.steps.removed_last,
            shared: Some(&self.record.shared),
            instances: target.instances,
            hold: None,
        };
        if self.rollout.is_returning && service.is_none() {
            way_back::check_successors(cluster, self.record, unit)?;
        }

        let is_off =
            cluster.job(&target.unit).is_some_and(|it| it.target_state == JobState::Loaded);
        if unit.requirements.global && is_off && !goes_back {
            return Ok(vec![Order::SetState(target.unit.clone(), JobState::Launched)]);
        }

        let release = releases::deploy(cluster, unit, &intent).map_err(|why| why.to_string())?;
        let mut release = fallback.into_iter().fold(release, Release::with_fallback);
        if service.is_some_and(|service| service.record == release.record) {
            return Ok(Vec::new());
        }
        if let Some(why) = trial::data_obstacle(cluster, &unit.name, &release) {
            return Err(why);
        }

        release.record.asked_by.clone_from(&self.release.by);
        let known = cluster.services().recorded_image(unit).map(|pin| &pin.reference);
        let pin = target.image.clone().filter(|pin| known != Some(&pin.reference));
        let image = pin.map(|pin| Order::SetImage(target.unit.clone(), unit.essence, Some(pin)));
        Ok(image.into_iter().chain(release.orders(cluster, &unit.name)).collect())
    }

    /// Records the versions that the release has begun.
    fn note_versions(&self, record: &mut StackRecord) {
        let begun = self.record.changes.iter().filter_map(|change| {
            let own = &self.service(&change.unit)?.record;
            let is_changed = change.old != change.new || own.rollout.is_some();
            let version = own.wanted_next().or(own.stable()).filter(|_| is_changed)?;
            (Some(version.hash) == change.new).then(|| (change.unit.clone(), version.number))
        });
        if let Some(release) = record.releases.last_mut().filter(|_| !self.rollout.is_returning) {
            release.versions = begun.collect();
        }
    }

    fn fail(&self, why: &str) -> Vec<Order> {
        self.save(|record| {
            if self.rollout.stage == Stage::Starting {
                self.note_versions(record);
            }
            record.give_up(why);
        })
    }

    /// Waits for the rollouts of the services. On the way back, a failure changes nothing more.
    fn prove(&self) -> Option<Vec<Order>> {
        let begun = self.release.versions.iter().filter(|_| !self.rollout.is_returning);
        for (unit, number) in begun {
            match self.service(unit).and_then(|service| service.record.version(*number)) {
                Some(version) if version.failure.is_empty() => {}
                Some(version) if version.culprit.is_some() => {
                    return Some(self.fail(&version.failure));
                }
                Some(version) => return Some(self.fail(&format!("{unit}: {}", version.failure))),
                // The command that has destroyed it would meet the way back.
                None => {
                    return Some(self.save(|record| {
                        record.give_up(&format!("another command has destroyed {unit}"));
                        record.finish();
                    }));
                }
            }
        }

        let mut services = self.record.changes.iter().filter_map(|it| self.service(&it.unit));
        let is_done = services.all(|service| service.record.rollout.is_none());
        if is_done && let Some(order) = self.stop_again() {
            return Some(vec![order]);
        }

        let is_last = self.rollout.steps.removed_last.is_empty();
        let go_on = |record: &mut StackRecord| {
            if is_last { record.finish() } else { enter(record, Stage::Pruning) }
        };
        is_done.then(|| self.save(go_on))
    }

    /// On the way back, stops a service that the release has started.
    fn stop_again(&self) -> Option<Order> {
        let stopped = self.rollout.stopped.iter().filter(|_| self.rollout.is_returning);
        let mut services = stopped.filter_map(|unit| self.service(unit));
        let service = services.find(|service| !commit::is_stopped(self.cluster, service))?;

        Some(if service.is_global() {
            Order::SetState(service.name.to_string(), JobState::Loaded)
        } else {
            edit(service, ServiceRecord::stop)
        })
    }

    /// Cancels the rollouts of the services, and then turns back. After a failure, a service with data that has begun
    /// may go on: its files may be upgraded already.
    fn cancel(&self) -> Vec<Order> {
        let is_cancelled = self.rollout.is_cancelled;
        let failed = format!("release {} has failed", self.release.number);
        let why = if is_cancelled { &self.release.failure } else { &failed };
        let changes = self.record.changes.iter();
        let services = changes.filter_map(|change| self.service(&change.unit));
        let under_way = services.filter(|service| {
            let goes_on = way_back::has_data(service.next()) && !service.record.is_awaiting();
            service.record.wanted_next().is_some() && (is_cancelled || !goes_on)
        });

        let orders: Vec<_> = under_way.map(|it| edit(it, |record| record.cancel(why))).collect();
        if !orders.is_empty() {
            return orders;
        }

        let steps = way_back::steps(self.cluster, self.record, self.rollout);
        let has_run = |(unit, number): &(&String, &u32)| {
            let job = self.service(unit).filter(|it| it.is_job() && !it.has_schedule());
            job.is_some_and(|job| job.record.stable == Some(**number))
        };
        let jobs = self.release.versions.iter().filter(has_run).map(|(unit, _)| unit.clone());
        self.save(|record| {
            if let Some(release) = record.releases.last_mut().filter(|it| it.returns_to.is_none()) {
                release.jobs_done = jobs.collect();
            }
            let (stage, previous) = (Stage::Clearing, Vec::new());
            let rollout = self.rollout.clone();
            record.rollout =
                Some(StackRollout { stage, steps, is_returning: true, previous, ..rollout });
        })
    }
}

fn enter(record: &mut StackRecord, stage: Stage) {
    record.rollout.iter_mut().for_each(|rollout| rollout.stage = stage);
}
