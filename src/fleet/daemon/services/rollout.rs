//! Keeps the instances of services, and replaces them by a new version. Pure.
//!
//! ```text
//!   an instance is missing       ─▶ create it
//!   its machine is silent        ─▶ create another one, and remove it once that is up
//!   one is outdated or must move ─▶ create another one, wait until it is up, remove the old one; see `batches`
//!     … and there is no room     ─▶ remove the old one first
//!     … and it has data or ports ─▶ give it the new file, so that it stops and starts where it is
//!   a new version breaks         ─▶ the stable one is the goal again
//! ```
//! Each step follows from the registry alone, so another leader continues where this one stops.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::daemon::cluster::Cluster;
use crate::daemon::engine::drain::halt;
use crate::daemon::engine::orders::Order;
use crate::daemon::job::Unit;
use crate::daemon::placements::Placements;
use crate::daemon::services::batches::Batches;
use crate::daemon::services::placing::{Placer, free_numbers, group};
use crate::daemon::services::removal::removal;
use crate::daemon::services::survey::{self, Member, Survey};
use crate::daemon::services::{Service, global_rollout};
use fleet_api::wire::ServiceOptions;
use fleet_api::wire::registry::{DRAIN, DRAIN_FOR_RESTART};
use fleet_api::wire::schedule::Schedule;
use fleet_api::wire::service_api::Condition;
use fleet_api::wire::service_record::ServiceRecord;

/// Orders for one service in a round, after which the lease is checked again.
const ORDERS_MAX: usize = 64;

/// Deploys that are under way.
#[derive(Debug, Default)]
pub struct Rollouts {
    progress: BTreeMap<String, Progress>,
}

/// Last progress of a deploy. Its timeout starts again when the record or the number of ready instances changes.
#[derive(Debug)]
struct Progress {
    record_index: u64,
    ready: usize,
    since: Instant,
}

impl Rollouts {
    /// Returns `true` while time alone may end a deploy.
    pub fn is_active(&self) -> bool {
        !self.progress.is_empty()
    }

    pub fn next(&mut self, cluster: &Cluster, now: Instant) -> Vec<Order> {
        let known = std::mem::take(&mut self.progress);
        let mut orders = Vec::new();
        let mut placements = None;
        for service in cluster.services().all().filter(|service| service.has_texts()) {
            let Some(job) = cluster.job(service.name.as_str()) else { continue };
            if let Some(unit) =
                service.stable().or(service.next()).filter(|unit| job.hash != Some(unit.hash))
            {
                orders.push(Order::SetFile(unit.clone()));
                continue;
            }
            if let Some(order) = end_of_wait(cluster, service) {
                orders.push(order);
                continue;
            }
            // The engine asks only while a deploy waits for an instance.
            let mut stalled = |ready| {
                let name = service.name.to_string();
                let record_index = service.index;
                let since = match known.get(&name) {
                    Some(last) if last.record_index == record_index && last.ready == ready => {
                        last.since
                    }
                    _ => now,
                };
                self.progress.insert(name, Progress { record_index, ready, since });
                now - since
            };
            if service.is_global() {
                orders.extend(global_rollout::next(cluster, service, stalled));
            } else {
                let survey = Survey::of(cluster, service);
                let next = service.next().filter(|_| !service.record.is_awaiting());
                let is_new =
                    |member: &&Member<'_>| next.is_some_and(|it| it.hash == member.unit.hash);
                let up = survey.members().filter(is_new).filter(|member| member.is_up()).count();
                let stalled = next.map_or_default(|_| stalled(up));

                let placements = &mut placements;
                let mut step = Step { cluster, service, survey: &survey, placements, up, stalled };
                // The old instances stay while the new ones are under suspicion.
                let changes =
                    if cluster.suspicion(service).is_some() { Vec::new() } else { step.changes() };
                let changes = step.verdict(changes.is_empty()).map_or(changes, |order| vec![order]);
                if !changes.is_empty() {
                    tracing::debug!(
                        service = %service.name,
                        missing = survey.missing.len(),
                        surplus = survey.surplus.len(),
                        "rollout step planned"
                    );
                }
                orders.extend(changes.into_iter().take(ORDERS_MAX));
            }
        }
        orders
    }
}

/// Lets a deploy begin when those that it waits for are complete, and gives it up with them.
fn end_of_wait(cluster: &Cluster, service: &Service) -> Option<Order> {
    let awaits = &service.record.rollout.as_ref()?.awaits;
    let (name, version, other) = awaits.iter().find_map(|(name, version)| {
        let other = cluster.services().get(name).map(|other| &other.record);
        let goes_on =
            other.and_then(ServiceRecord::next).is_some_and(|next| next.number == *version);
        (!goes_on).then_some((name, *version, other))
    })?;
    // A job that fails when it runs again keeps its stable version.
    let stable = other.and_then(ServiceRecord::stable);
    let has_succeeded =
        stable.is_some_and(|stable| stable.number == version && stable.failure.is_empty());

    Some(edit(service, |record| match &mut record.rollout {
        Some(rollout) if has_succeeded => {
            rollout.awaits.remove(name);
        }
        Some(_) | None => {
            record.fail(&format!("it needs version {version} of {name}, which is given up"));
        }
    }))
}

/// Returns the order to change the record of a service.
pub fn edit(service: &Service, how: impl FnOnce(&mut ServiceRecord)) -> Order {
    let mut record = service.record.clone();
    how(&mut record);
    Order::Save(service.name.to_string(), Box::new(record), Some(service.index))
}

fn create(template: &Unit, number: u32, machine: &str) -> Order {
    Order::Create(Arc::new(template.instance(number)), Some(machine.to_owned()))
}

/// One step for the instances of a template.
struct Step<'a, 'b> {
    cluster: &'a Cluster,
    service: &'a Service,
    survey: &'b Survey<'a>,
    placements: &'b mut Option<Placements<'a>>,
    /// Number of the deploy's new instances that are up, and the time since that has changed.
    up: usize,
    stalled: Duration,
}

impl<'a> Step<'a, '_> {
    /// Ends a deploy that has failed or is complete. `is_still` if nothing is to be done for its instances now.
    fn verdict(&self, is_still: bool) -> Option<Order> {
        let Self { cluster, service, survey, up, stalled, .. } = *self;
        let rollout =
            service.record.rollout.as_ref().filter(|rollout| rollout.awaits.is_empty())?;
        let (next, options) = (service.next()?, service.options());
        // The client has checked it with the zones of its own computer.
        let schedule = next.service.as_ref().and_then(|options| options.schedule.as_ref());
        if let Some(Err(why)) = schedule.map(Schedule::zone) {
            return Some(edit(service, |record| record.fail(&why.to_string())));
        }

        let new = || survey.members().filter(|member| member.unit.hash == next.hash);
        let has_grace =
            service.record.stable.is_none() && stalled < options.start_grace && !self.is_heir();
        if let Some(broken) = new().find(|member| member.condition.is_broken() && !has_grace) {
            return Some(edit(service, |record| {
                record.fail_by(broken.culprit(), &broken.describe(cluster));
            }));
        }
        if let Some(suspicion) = cluster.suspicion(service) {
            return suspicion.failure.as_ref().map(|why| edit(service, |record| record.fail(why)));
        }
        let is_proven = new().any(|member| member.condition.is_ready());
        if is_proven && !rollout.is_proven && options.serves_early() && !survey.missing.is_empty() {
            return Some(edit(service, |record| {
                record.rollout.iter_mut().for_each(|rollout| rollout.is_proven = true);
            }));
        }
        // With machines down, the version is proved by the instances that fit.
        let is_short = is_still && up > 0 && rollout.hold.is_none();
        let may_lack = |member: &Member<'_>| is_short && member.condition == Condition::Unplaced;
        let awaited = new().find(|member| !member.condition.is_ready() && !may_lack(member));
        let has_all = survey.missing.is_empty() || is_short;
        if awaited.is_none() && has_all && survey.surplus.is_empty() && !survey.is_stopping() {
            let is_done = rollout.hold.is_none()
                && new().all(|member| member.condition != Condition::Standby)
                && (up == 0 || stalled >= service.pace().monitor);
            return is_done.then(|| edit(service, ServiceRecord::finish));
        }
        (stalled >= options.progress_timeout()).then(|| {
            let stuck = new().find(|member| member.is_waiting).or(awaited);
            let why = stuck.map_or_else(
                || "no machine has room".to_owned(),
                |member| member.describe(cluster),
            );
            let culprit = stuck.and_then(Member::culprit);
            edit(service, |record| record.fail_by(culprit, &format!("no progress: {why}")))
        })
    }

    /// Returns `true` for a service with data that takes the place of a stopped one. Clients wait while it crashes.
    fn is_heir(&self) -> bool {
        let stack = self.service.next().and_then(|unit| self.cluster.stacks().get(unit.stack()?));
        let cleared = stack.and_then(|it| it.rollout.as_ref()).map(|it| &it.steps.removed_first);
        self.service.options().stays()
            && cleared
                .is_some_and(|all| !all.is_empty() && !all.contains(&self.service.name.to_string()))
    }

    fn changes(&mut self) -> Vec<Order> {
        if let Some(orders) = self.in_place() {
            return orders;
        }
        let removals = self.removals();
        if !removals.is_empty() {
            return removals;
        }
        let Survey { kept, surplus, missing, .. } = self.survey;
        if let Some(failed) = kept.iter().find(|member| member.condition == Condition::Failed)
            && let Some(leaving) = surplus.iter().find(|member| member.is_leaving)
        {
            return halt(self.cluster, leaving.machine, failed.describe(self.cluster));
        }

        let mut orders = self.companions();
        let batches = Batches { cluster: self.cluster, service: self.service, survey: self.survey };
        if !orders.is_empty() || missing.is_empty() || batches.awaits_stops() {
            return orders;
        }
        if missing.len() > surplus.len() {
            orders = self.additions(&missing[..missing.len() - surplus.len()]);
        }
        if orders.is_empty() && !self.pauses() {
            self.replacements(&batches, missing[0])
        } else {
            orders
        }
    }

    /// Creates instances that replace none, as far as the machines have room for them.
    fn additions(&mut self, templates: &[&Arc<Unit>]) -> Vec<Order> {
        let (cluster, numbers) = (self.cluster, free_numbers(self.cluster, &self.service.name));
        let mut placer = self.placer();
        let add = |(template, number): (&&Arc<Unit>, u32)| {
            let machine = placer.place(template, number, |_| true).map(str::to_owned);
            let unit = Arc::new(template.instance(number));
            // It waits for the machine of its own data. A higher number would begin without any.
            let has_data = unit.data().any(|name| cluster.data().contains_key(name));
            (machine.is_some() || has_data).then_some(Order::Create(unit, machine))
        };
        templates.iter().zip(numbers).take(ORDERS_MAX).map_while(add).collect()
    }

    /// Returns `true` during the delay between two batches.
    fn pauses(&self) -> bool {
        self.up > 0 && self.stalled < self.service.pace().delay
    }

    /// Gives the next outdated instance the wanted version on its machine. Returns `None` if it is to be replaced by
    /// another instance.
    fn in_place(&mut self) -> Option<Vec<Order>> {
        let Survey { kept, surplus, missing, .. } = self.survey;
        let template = missing.first()?;
        let mut outdated: Vec<_> = surplus
            .iter()
            .filter(|old| old.unit.essence != template.essence && !old.is_leaving)
            .filter(|old| {
                [old.unit, template].iter().any(|unit| {
                    unit.requirements.fence || unit.is(ServiceOptions::is_replaced_in_place)
                })
            })
            .collect();
        outdated.sort_by_key(|old| old.unit.name.number());
        outdated.truncate(missing.len());
        // One without a machine cannot prove a version, so it comes last. A broken one comes first.
        let old = *outdated
            .iter()
            .min_by_key(|old| (old.machine.is_empty(), old.condition.is_ready()))?;
        let is_unproved =
            |own: &Member<'_>| matches!(own.condition, Condition::Starting | Condition::Failed);
        let is_new = self.service.next().is_some_and(|next| next.hash == template.hash);
        if template.is(|options| options.is_job) {
            return None;
        }
        if kept.iter().any(is_unproved) && (is_new || old.condition.is_ready()) {
            return Some(Vec::new());
        }
        if is_new
            && old.condition.is_ready()
            && (self.pauses() || self.survey.members().any(|it| self.is_returning_peer(it)))
        {
            return Some(Vec::new());
        }
        let group = group(self.cluster, template, old.unit.name.number()?);
        let must_stay = group[0].shared_data(old.unit).is_some()
            || (old.unit.is(|options| options.keeps_state) && template.is(ServiceOptions::stays));
        let fits =
            Placements::with_transits(self.cluster).accepts_instead(&group, old.unit, old.machine);
        if fits || (must_stay && (!is_new || old.machine.is_empty())) {
            return Some(vec![Order::Replace(group[0].clone(), old.machine.to_owned())]);
        }
        must_stay.then(Vec::new)
    }

    /// Returns `true` for a peer that will soon work again. One that is lost holds up no deploy.
    fn is_returning_peer(&self, member: &Member<'_>) -> bool {
        let homes = member.unit.data().filter_map(|name| self.cluster.data().get(name));
        let mut drains = homes.filter_map(|id| self.cluster.dynamic_metadata(id)?.get(DRAIN));
        member.unit.is(|options| options.has_peers)
            && ((member.condition == Condition::Starting && !member.is_waiting)
                || drains.any(|why| why.starts_with(DRAIN_FOR_RESTART)))
    }

    /// Removes the instances that the service can spare.
    fn removals(&self) -> Vec<Order> {
        let Survey { kept, surplus, silent, serving, .. } = self.survey;
        // A drain and a restart stop at the first failure, so they wait for health.
        let is_moving = surplus.iter().any(|member| member.is_leaving);
        // One that has become unhealthy does not wait for a replacement, so it holds up none.
        let counts = |member: &&Member<'_>| {
            matches!(
                member.condition,
                Condition::Healthy | Condition::Unhealthy | Condition::Stopped
            ) || (member.serves_early && !is_moving)
        };
        let counted = kept.iter().filter(counts).count();
        let replaced = (counted + surplus.len()).saturating_sub(*serving);
        let is_replacing = surplus.iter().any(|member| {
            member.is_leaving || !kept.iter().any(|own| own.unit.essence == member.unit.essence)
        });
        let too_many = self.survey.excess().saturating_sub(is_replacing.into());
        let goes = |(at, member): &(usize, &Member<'_>)| {
            let version = self.service.record.version_of(member.unit.hash);
            let is_given_up = version.is_some_and(|version| !version.failure.is_empty());
            // Without a machine it would take the place that is freed for a new one.
            *at < replaced
                || member.condition == Condition::Unplaced
                || (!member.serves() && (*at < too_many || is_given_up))
        };
        let spare = surplus.iter().rev().enumerate().filter(goes);
        let lacking = serving.saturating_sub(counted + surplus.len());
        let spare = spare.map(|(_, member)| member).chain(silent.iter().skip(lacking));
        spare.flat_map(|it| removal(self.cluster, self.service, it)).collect()
    }

    /// Gives each instance its companions. The scheduler puts them on its machine.
    fn companions(&self) -> Vec<Order> {
        let mut orders = Vec::new();
        for template in survey::companions(self.cluster, &self.service.name) {
            let numbers = |all: &mut dyn Iterator<Item = &Member<'_>>| -> BTreeSet<u32> {
                all.filter_map(|member| member.unit.name.number()).collect()
            };
            let wanted = numbers(&mut self.survey.members());
            let found = numbers(&mut survey::instances(self.cluster, &template.name).iter());
            let missing =
                wanted.difference(&found).map(|number| Arc::new(template.instance(*number)));
            orders.extend(missing.map(|unit| Order::Create(unit, None)));
            let orphans =
                found.difference(&wanted).map(|number| template.name.with_instance(*number));
            orders.extend(orphans.map(|name| Order::Destroy(name.to_string())));
        }
        orders
    }

    /// Begins the next batch, as far as the machines have room for it.
    fn replacements(&mut self, batches: &Batches<'_, '_>, template: &Arc<Unit>) -> Vec<Order> {
        let (size, is_calm) = (batches.size(template), !self.survey.is_stopping());
        match size {
            0 => return Vec::new(),
            1 if is_calm => return self.replacement(template),
            _ => {}
        }

        let numbers = free_numbers(self.cluster, &self.service.name).take(size.min(ORDERS_MAX));
        let (mut placer, mut starting) = (self.placer(), BTreeMap::new());
        let add = |number| {
            let has_memory =
                |id: &str| batches.has_memory(id, starting.get(id).copied().unwrap_or(0));
            let machine = placer.place(template, number, has_memory)?;
            *starting.entry(machine).or_default() += 1;
            Some(create(template, number, machine))
        };
        let orders: Vec<_> = numbers.map_while(add).collect();
        if orders.is_empty() && is_calm { self.replacement(template) } else { orders }
    }

    /// Creates one more instance than the service needs, or makes room for it.
    fn replacement(&mut self, template: &Arc<Unit>) -> Vec<Order> {
        let Some(old) = self.survey.surplus.last() else { return Vec::new() };
        let Some(number) = free_numbers(self.cluster, &self.service.name).next() else {
            return Vec::new();
        };
        let requested = self.cluster.moves().get(old.unit.name.as_str());
        let is_wanted = |id: &str| requested.is_none_or(|only| only == id);
        if let Some(machine) = self.placer().place(template, number, is_wanted) {
            // Another instance would run beside the old one. A fence does not prevent that: it has a lease of its own.
            return if template.requirements.fence || template.is(|options| options.stops_first) {
                removal(self.cluster, self.service, old)
            } else {
                vec![create(template, number, machine)]
            };
        }
        if requested.is_some() {
            return vec![Order::EndMove(old.unit.name.to_string())];
        }
        let healthy = self.survey.members().filter(|member| member.serves()).count();
        let placed = self.survey.members().filter(|member| !member.machine.is_empty()).count();
        let may_go =
            |member: &&Member<'_>| !member.serves() || healthy >= self.survey.serving.min(placed);
        let group = group(self.cluster, template, number);
        let mut placements = Placements::with_transits(self.cluster);
        let mut candidates = self.survey.surplus.iter().rev().filter(may_go);
        let victim =
            candidates.find(|old| placements.accepts_instead(&group, old.unit, old.machine));
        let Some(victim) = victim else { return Vec::new() };
        tracing::debug!(unit = %victim.unit.name, healthy, "no spare capacity; old instance stops first");
        removal(self.cluster, self.service, victim)
    }

    fn placer(&mut self) -> Placer<'a, '_> {
        let placements =
            self.placements.get_or_insert_with(|| Placements::with_transits(self.cluster));
        Placer::new(self.cluster, self.survey, placements)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::cluster::build;
    use crate::daemon::engine::drain::Drain;
    use crate::daemon::engine::rebalance;
    use fleet_api::wire::Key;
    use fleet_api::wire::registry::UnitObject;
    use fleet_api::wire::service_record::Culprit;

    const SHOP: &str = "shop@.service";

    /// Returns a cluster without machines, in which the first deploy of two instances has begun.
    fn deploying() -> Cluster {
        deploying_file("[X-Service]\nInstances=2")
    }

    fn deploying_file(text: &str) -> Cluster {
        let mut cluster = Cluster::default();
        let hash = build::unit(&mut cluster, SHOP, text);
        let raw = cluster.job(SHOP).unwrap().unit.as_ref().unwrap().file.canonical();
        cluster.assume_json(&Key::Version { unit: SHOP.into(), hash }, &UnitObject { raw });
        let mut record = ServiceRecord { instances: 2, ..ServiceRecord::default() };
        let version = record.add(hash, 0);
        record.begin(version, None);
        cluster.assume_json(&Key::Service(SHOP.into()), &record);
        cluster
    }

    #[test]
    fn missing_instances_go_to_different_machines() {
        let mut cluster = deploying();
        build::machine(&mut cluster, "m1", &[]);
        build::machine(&mut cluster, "m2", &[]);
        let template = cluster.services().get(SHOP).unwrap().next().unwrap();
        let orders = Rollouts::default().next(&cluster, Instant::now());
        assert_eq!(orders, [create(template, 1, "m1"), create(template, 2, "m2")]);
    }

    #[test]
    fn deploy_without_progress_fails_at_its_timeout() {
        let cluster = deploying();
        let service = cluster.services().get(SHOP).unwrap();
        let mut rollouts = Rollouts::default();
        let start = Instant::now();
        let end = start + service.options().progress_timeout();
        assert_eq!(rollouts.next(&cluster, start), []);
        assert_eq!(rollouts.next(&cluster, end - Duration::from_secs(1)), []);
        let failure = edit(service, |record| record.fail("no progress: no machine has room"));
        assert_eq!(rollouts.next(&cluster, end), [failure]);
    }

    #[test]
    fn instance_that_waits_for_its_data_stays_and_is_named() {
        let text = "[X-Service]\nInstances=2\nData=db%i";
        let mut cluster = deploying_file(text);
        for id in ["m1", "m2"] {
            build::machine(&mut cluster, id, &[]);
        }
        for (name, reason) in [("shop@1.service", ""), ("shop@2.service", "`db2` is missing")] {
            build::unit(&mut cluster, name, text);
            build::target(&mut cluster, name, Some("m1"));
            build::state(&mut cluster, name, "m1", Some("inactive"));
            let mut state = cluster.state(name, "m1").unwrap().clone();
            state.reason = reason.to_owned();
            let key = Key::State { unit: name.into(), machine: "m1".into() };
            cluster.assume_json(&key, &state);
        }

        let service = cluster.services().get(SHOP).unwrap();
        let (mut rollouts, start) = (Rollouts::default(), Instant::now());
        assert_eq!(rollouts.next(&cluster, start), []);
        assert_eq!(Drain::default().next(&cluster, start).orders, []);
        assert_eq!(rebalance::status(&cluster).moves, []);

        let why = "no progress: shop@2.service is waiting: `db2` is missing";
        let end = start + service.options().progress_timeout();
        let culprit = Some(Culprit { unit: "shop@2.service".into(), machine: "m1".into() });
        assert_eq!(
            rollouts.next(&cluster, end),
            [edit(service, |record| record.fail_by(culprit, why))]
        );
    }
}
