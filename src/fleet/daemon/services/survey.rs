//! Compares the instances of a service with what it should have. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::job::Unit;
use crate::daemon::placements::globals_on;
use crate::daemon::services::Service;
use fleet_api::wire::registry::{MachineObject, Starts};
use fleet_api::wire::service_api::Condition;
use fleet_api::wire::service_record::{Culprit, Hold};
use fleet_api::wire::{JobState, UnitName};

/// Unit on its machine.
#[derive(Debug, Clone, Copy)]
pub struct Member<'a> {
    pub unit: &'a Arc<Unit>,
    /// Id of its machine; empty if it has none.
    pub machine: &'a str,
    pub condition: Condition,
    /// Last failure.
    pub failure: &'a str,
    /// `true` if a drain or a rebalance wants it elsewhere.
    pub is_leaving: bool,
    /// `true` if its agent does not start it yet, as without its data. `failure` has the reason.
    pub is_waiting: bool,
    /// `true` if it is still starting, but has clients already.
    pub serves_early: bool,
    pub starts: Starts,
}

impl<'a> Member<'a> {
    /// Looks at a unit on a machine. One without `[X-Service]` is healthy while it is active.
    pub fn on(cluster: &'a Cluster, unit: &'a Arc<Unit>, machine: &'a str) -> Self {
        let name = unit.name.as_str();
        let host = cluster.machines().get(machine);
        let state = cluster.state(name, machine);
        let state = state
            .filter(|state| state.unit_hash.is_empty() || state.unit_hash.parse() == Ok(unit.hash));
        let report = state.and_then(|state| state.health.as_deref());
        let condition = match (state, report) {
            _ if cluster.job(name).is_none_or(|job| job.target_state != JobState::Launched) => {
                Condition::Stopped
            }
            _ if host.is_none() => Condition::Unplaced,
            (_, Some(report)) => report.condition,
            (Some(state), None) if unit.service.is_none() => match &*state.active_state {
                "active" | "reloading" => Condition::Healthy,
                "failed" => Condition::Failed,
                _ if state.sub_state.starts_with("auto-restart") || !state.reason.is_empty() => {
                    Condition::Failed
                }
                _ if state.has_ended => Condition::Stopped,
                _ => Condition::Starting,
            },
            _ => Condition::Starting,
        };
        let reason = state.map_or("", |state| &*state.reason);
        let failure = report.map_or(reason, |report| &*report.last_failure);
        let is_leaving = !unit.is(|options| options.stays() || options.is_job)
            && (cluster.moves().contains_key(name) || host.is_some_and(MachineObject::is_drained));
        let is_waiting = condition == Condition::Starting
            && report.is_none()
            && !reason.is_empty()
            && state.is_some_and(|state| state.active_state == "inactive");
        let serves_early =
            condition == Condition::Starting && report.is_some_and(|it| it.serves_early);
        let starts = report.filter(|_| host.is_some()).map_or_default(|report| report.starts);
        Self { unit, machine, condition, failure, is_leaving, is_waiting, serves_early, starts }
    }

    /// Returns `true` if clients find it.
    pub fn serves(&self) -> bool {
        self.condition == Condition::Healthy || self.serves_early
    }

    /// Returns `true` if it can do the work of another instance.
    pub fn is_up(&self) -> bool {
        self.condition.is_ready() || self.serves_early
    }

    /// Makes an instance as bad as the worst of its companions, so that a deploy waits for them too.
    fn include(&mut self, cluster: &'a Cluster, companions: &[&Arc<Unit>]) {
        for template in companions {
            let name = template.name.with_instance(self.unit.name.number().unwrap_or_default());
            let unit = cluster.job(name.as_str()).and_then(|job| job.unit.as_ref());
            let companion = unit.map(|unit| Self::on(cluster, unit, self.machine));
            self.serves_early &= companion.is_some_and(|companion| companion.is_up());
            if let Some(waiting) = companion.filter(|companion| companion.is_waiting)
                && self.condition <= Condition::Starting
            {
                (self.condition, self.failure) = (waiting.condition, waiting.failure);
                self.is_waiting = true;
            }

            match companion.map_or(Condition::Starting, |companion| companion.condition) {
                worse if worse <= self.condition || worse == Condition::Stopped => {}
                worse => {
                    (self.condition, self.is_waiting) = (worse, false);
                    self.failure = if worse.is_broken() { "a companion does not work" } else { "" };
                }
            }
        }
    }

    /// Returns its place, for the record of a version that it has ended.
    pub fn culprit(&self) -> Option<Culprit> {
        let (unit, machine) = (self.unit.name.to_string(), self.machine.to_owned());
        (!machine.is_empty()).then_some(Culprit { unit, machine })
    }

    /// Returns a sentence about it, such as ``a.service is failed on 10.0.0.1: it has ended``.
    pub fn describe(&self, cluster: &Cluster) -> String {
        let host = cluster
            .machines()
            .get(self.machine)
            .map(|host| &*host.public_ip)
            .filter(|address| !address.is_empty());
        let place = host.map_or_default(|host| format!(" on {host}"));
        let state = if self.is_waiting { "waiting".to_owned() } else { self.condition.to_string() };
        let verb = if self.condition == Condition::Failed { "has" } else { "is" };
        let why =
            if self.failure.is_empty() { String::new() } else { format!(": {}", self.failure) };
        format!("{} {verb} {state}{place}{why}", self.unit.name)
    }
}

/// Instances of a template.
#[derive(Debug)]
pub struct Survey<'a> {
    /// Instances that should stay.
    pub kept: Vec<Member<'a>>,
    /// Instances that should go, the first to go last.
    pub surplus: Vec<Member<'a>>,
    /// Instances on silent machines. They count as missing, and stay until they are replaced.
    pub silent: Vec<Member<'a>>,
    /// Template of each instance that is missing.
    pub missing: Vec<&'a Arc<Unit>>,
    /// Number of instances that should serve clients.
    pub serving: usize,
    /// Machine of each removed instance that is still there.
    pub stopping: Vec<&'a str>,
    /// `true` if it does no harm that more instances run than it should have.
    pub may_overlap: bool,
}

impl<'a> Survey<'a> {
    /// Sorts the instances of a service.
    pub fn of(cluster: &'a Cluster, service: &'a Service) -> Self {
        let mut surplus = instances(cluster, &service.name);
        let followers = companions(cluster, &service.name);
        for member in surplus
            .iter_mut()
            .filter(|member| service.next().is_some_and(|next| next.hash == member.unit.hash))
        {
            member.include(cluster, &followers);
        }

        let units = surplus.iter().map(|member| member.unit).chain(followers);
        let may_overlap =
            units.chain(service.next()).chain(service.stable()).all(|it| it.may_overlap());
        let is_gone = |machine: &str| may_overlap && cluster.is_silent(machine);
        let silent = surplus.extract_if(.., |member| is_gone(member.machine)).collect();

        surplus.sort_by_key(|member| (member.condition, member.unit.name.number()));
        let (mut kept, mut missing) = (Vec::new(), Vec::new());
        let (serving, next, stable) = counts(service);
        for (template, count) in [(service.next(), next), (service.stable(), stable)] {
            let Some(template) = template else { continue };
            let fits = |member: &mut Member<'_>| {
                member.unit.essence == template.essence && !member.is_leaving
            };
            let mut fitting = spread(surplus.extract_if(.., fits));
            surplus.extend(fitting.split_off(count.min(fitting.len())));
            missing.extend(std::iter::repeat_n(template, count - fitting.len()));
            kept.extend(fitting);
        }
        // Removal begins on the fullest machine. The lowest number goes first, and is that of the next new instance.
        let crowds = by_machine(kept.iter().chain(&surplus));
        surplus.sort_by_key(|member| {
            let number = std::cmp::Reverse(member.unit.name.number());
            (member.condition, !member.is_up(), member.is_leaving, crowds[member.machine], number)
        });
        let prefix = format!("{}@", service.name.prefix());
        let states =
            cluster.states().starting_at(&prefix).take_while(|(name, _)| name.starts_with(&prefix));
        let removed = states.filter(|(name, _)| cluster.job(name).is_none());
        let machines = removed.map(|(_, state)| &*state.machine_state.id);
        let stopping = machines.filter(|id| cluster.machines().contains_key(*id) && !is_gone(id));
        Self { kept, surplus, silent, missing, serving, stopping: stopping.collect(), may_overlap }
    }

    pub fn is_stopping(&self) -> bool {
        !self.stopping.is_empty()
    }

    /// Returns all instances.
    pub fn members(&self) -> impl Iterator<Item = &Member<'a>> {
        self.kept.iter().chain(&self.surplus).chain(&self.silent)
    }

    /// Returns the number of instances that have no counterpart among the wanted ones.
    pub fn excess(&self) -> usize {
        self.surplus.len().saturating_sub(self.missing.len())
    }

    /// Returns `true` if no instance is missing, and none has to go.
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
            && self.surplus.is_empty()
            && self.silent.is_empty()
            && !self.is_stopping()
    }

    /// Returns `true` while an instance starts or stops, or waits for its removal. One that its agent holds back
    /// may wait for a person, and does not count.
    pub fn is_busy(&self) -> bool {
        let starts =
            |member: &Member<'_>| member.condition == Condition::Starting && !member.is_waiting;
        self.is_stopping() || self.excess() > 0 || self.kept.iter().any(starts)
    }
}

/// Returns the numbers of instances that should serve, that should have the next version, and the stable one.
fn counts(service: &Service) -> (usize, usize, usize) {
    let record = &service.record;
    let hold =
        record.rollout.as_ref().filter(|_| !record.is_awaiting()).map(|rollout| rollout.hold);
    let serving = match hold {
        _ if service.is_job() => (hold.is_some() && !service.has_schedule()).into(),
        None if service.stable().is_none() => 0,
        None | Some(_) => record.instances as usize,
    };
    match hold {
        None => (serving, 0, serving),
        Some(None) => (serving, serving, 0),
        Some(Some(Hold::Canary(count))) => {
            (serving, serving.min(count as usize), serving.saturating_sub(count as usize))
        }
        Some(Some(Hold::BlueGreen)) => (serving, serving, serving),
    }
}

/// Orders instances so that the first ones are the best, and are on as many machines as possible. With data, only
/// the numbers count.
fn spread<'a>(members: impl Iterator<Item = Member<'a>>) -> Vec<Member<'a>> {
    let mut seen = BTreeMap::<_, usize>::new();
    let ranked = members.map(|member| {
        let rank = seen.entry(member.machine).or_default();
        *rank += 1;
        let worth = member.unit.data().next().is_none().then_some((member.condition, *rank));
        ((worth, member.unit.name.number()), member)
    });
    ranked.collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Counts instances by their machine.
pub fn by_machine<'a: 'b, 'b>(
    members: impl Iterator<Item = &'b Member<'a>>,
) -> BTreeMap<&'a str, usize> {
    let mut counts = BTreeMap::new();
    for member in members {
        *counts.entry(member.machine).or_default() += 1;
    }
    counts
}

/// Returns the instances of a template that have a number.
pub fn instances<'a>(cluster: &'a Cluster, template: &UnitName) -> Vec<Member<'a>> {
    let prefix = format!("{}@", template.prefix());
    let jobs = cluster.jobs_after(&prefix).take_while(|(name, _)| name.starts_with(&prefix));
    let members = jobs.filter_map(|(_, job)| {
        let unit = job.unit.as_ref().filter(|unit| {
            unit.name.number().is_some() && unit.name.suffix() == template.suffix()
        })?;
        Some(Member::on(cluster, unit, job.target.as_deref().unwrap_or_default()))
    });
    members.collect()
}

/// Returns the instances of a global unit on the machines that can check them, by machine.
pub fn global_instances<'a>(cluster: &'a Cluster, name: &UnitName) -> Vec<Member<'a>> {
    let machines = cluster.machines().values().filter(|machine| machine.room.is_some());
    let members = machines.filter_map(|machine| {
        let unit = globals_on(cluster, machine).into_iter().find(|unit| unit.name == *name)?;
        Some(Member::on(cluster, unit, &machine.id))
    });
    members.collect()
}

/// Returns the templates whose instances follow those of `template`, by `MachineOf=shop@%i.service`.
pub fn companions<'a>(cluster: &'a Cluster, template: &UnitName) -> Vec<&'a Arc<Unit>> {
    let followers = cluster.index().following_templates.values();
    followers.filter(|unit| unit.requirements.peers.contains(template.as_str())).collect()
}
