//! Turns the request for a release into the record that commits it. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::job::Unit;
use crate::daemon::services::Service;
use crate::daemon::services::releases::{Refusal, check_idle};
use crate::daemon::stacks::history::{self, released, with_earlier_facts};
use crate::daemon::stacks::promises;
use fleet_api::wire::JobState;
use fleet_api::wire::stack_api::{Commit, History};
use fleet_api::wire::stack_record::{
    Contents, ReleasedService, StackRelease, StackRollout, Stage, Steps, Target, UnitChange,
};

/// Units of a commit, in the order of its services, each with its fallback.
pub type Texts = [(Arc<Unit>, Option<Arc<Unit>>)];

/// Reason for refusing a commit.
#[derive(Debug, thiserror::Error)]
pub enum CommitRefusal {
    #[error("release {0} is being deployed; wait for it, or cancel it by a rollback")]
    Busy(u32),
    #[error("another command has changed the stack meanwhile; try again")]
    Outdated,
    #[error("no machine that may lead is new enough for releases; update the cluster first")]
    NoEngine,
    #[error(
        "the machine {0} is too old for releases; update it, or deploy with the `corebox` of its version"
    )]
    OldMachine(String),
    #[error("the text of {0} is missing")]
    MissingText(String),
    #[error("{0} is no service of this stack")]
    Foreign(String),
    #[error("the history has no release {0}")]
    UnknownRelease(u32),
    #[error("{0}: {1}")]
    Service(String, Refusal),
}

/// Refuses a release for a stack that has one under way, or that no engine would carry out.
pub fn check_ready(cluster: &Cluster, stack: &str) -> Result<(), CommitRefusal> {
    let record = cluster.stacks().get(stack);
    if let Some(next) = record.and_then(|record| record.next()) {
        return Err(CommitRefusal::Busy(next.number));
    }

    // One machine that was rolled back must not hold up the fix of a stack that has releases already.
    let mut leaders = cluster.machines().values().filter(|machine| machine.may_lead());
    match leaders.find(|machine| !machine.features.releases) {
        Some(old) if record.is_none() => Err(CommitRefusal::OldMachine(old.id.clone())),
        Some(_) if !has_engine(cluster) => Err(CommitRefusal::NoEngine),
        Some(_) | None => Ok(()),
    }
}

/// Returns `true` if a machine can carry out releases.
pub fn has_engine(cluster: &Cluster) -> bool {
    cluster.machines().values().any(|machine| machine.may_lead() && machine.features.releases)
}

/// Returns a history with a new release, or as it is if that would change nothing. `release` has author and time.
pub fn commit(
    cluster: &Cluster,
    (stack, mut history): (&str, History),
    (request, texts): (&Commit, &Texts),
    release: StackRelease,
) -> Result<History, CommitRefusal> {
    check(cluster, (stack, &history), (request, texts))?;
    let present: Vec<_> = cluster.services().of_stack(stack).collect();
    let contents = contents(cluster, &present, &history, (request, texts));
    if is_at_rest(cluster, &history, request, &contents) {
        return Ok(history);
    }

    let changes = changes(cluster, request);
    keep_fallbacks(cluster, &mut history, &changes, texts);
    let repeated = request.returns_to.and_then(|number| history.record.release(number));
    let origin = repeated.map_or(&request.origin, |repeated| &repeated.origin).clone();

    // The services to which a failure returns keep what they share.
    let is_in_use =
        |name: &str| present.iter().filter_map(|it| it.stable()).any(|it| has(it, name));
    history.record.shared.retain(|name| is_in_use(name) && !is_named(texts, name));
    history.record.shared.extend(contents.shared.iter().cloned());
    let exists = |change: &UnitChange| cluster.services().get(&change.unit).is_some();
    let half = promises::half(cluster, &history.record);
    history.record.unsettled =
        half.map(|(number, all)| (number, all.iter().filter(|it| exists(it)).cloned().collect()));

    let stopped = present.iter().filter(|service| is_stopped(cluster, service));
    history.record.rollout = Some(StackRollout {
        stage: if request.removed_first.is_empty() { Stage::Starting } else { Stage::Clearing },
        steps: steps(request, &contents),
        is_returning: false,
        is_cancelled: false,
        previous: previous(cluster, &present, texts),
        stopped: stopped.map(|service| service.name.to_string()).collect(),
    });
    history.record.changes = changes;
    let release = StackRelease { origin, returns_to: request.returns_to, ..release };
    history::add(&mut history, release, contents);
    Ok(history)
}

fn check(
    cluster: &Cluster,
    (stack, history): (&str, &History),
    (request, texts): (&Commit, &Texts),
) -> Result<(), CommitRefusal> {
    check_ready(cluster, stack)?;
    if request.after != history.last_number() {
        return Err(CommitRefusal::Outdated);
    }
    if let Some(number) = request.returns_to.filter(|it| history.record.release(*it).is_none()) {
        return Err(CommitRefusal::UnknownRelease(number));
    }

    let mut units = texts.iter().flat_map(|(unit, fallback)| [unit].into_iter().chain(fallback));
    if let Some(unit) = units.find(|unit| unit.stack() != Some(stack)) {
        return Err(CommitRefusal::Foreign(unit.name.to_string()));
    }

    // The engine would take its version for that of another command.
    for name in request.removed_first.iter().chain(&request.removed_last) {
        let idle = cluster.services().get(name).map(|service| check_idle(&service.record));
        idle.transpose().map_err(|why| CommitRefusal::Service(name.clone(), why))?;
    }
    Ok(())
}

/// Returns `true` if a service of the request has some data.
fn is_named(texts: &Texts, data: &str) -> bool {
    texts.iter().any(|(unit, _)| has(unit, data))
}

fn fallback_of<'a>(texts: &'a Texts, name: &str) -> Option<&'a Arc<Unit>> {
    texts.iter().find(|(unit, _)| unit.name.as_str() == name)?.1.as_ref()
}

fn has(unit: &Unit, data: &str) -> bool {
    unit.data().any(|own| own == data)
}

/// Returns the whole stack after a release.
fn contents(
    cluster: &Cluster,
    present: &[&Service],
    history: &History,
    (request, texts): (&Commit, &Texts),
) -> Contents {
    let named = |unit: &Unit| request.services.iter().find(|it| it.unit == unit.name.as_str());
    let is_removed = |unit: &Unit| {
        request.removed_first.iter().chain(&request.removed_last).any(|it| it == unit.name.as_str())
    };
    let others = present.iter().filter_map(|service| service.stable()).map(|unit| &**unit);
    let others = others.filter(|unit| named(unit).is_none() && !is_removed(unit));
    let mut units: Vec<_> = texts.iter().map(|(unit, _)| &**unit).chain(others).collect();
    history::sort(&mut units);

    // A request knows only about the data of its own services.
    let earlier = history
        .record
        .shared
        .iter()
        .filter(|name| !is_named(texts, name) && units.iter().any(|unit| has(unit, name)));
    let shared = earlier.chain(&request.shared).cloned().collect();

    let service = |unit: &Unit| match named(unit) {
        Some(own) => ReleasedService {
            variables: own.variables.clone(),
            is_confined: own.is_confined,
            ..released(cluster, unit)
        },
        None => with_earlier_facts(released(cluster, unit), history),
    };
    Contents { services: units.into_iter().map(service).collect(), shared }
}

pub(super) fn is_stopped(cluster: &Cluster, service: &Service) -> bool {
    let job = cluster.job(service.name.as_str());
    service.record.stopped.is_some()
        || job.is_some_and(|job| job.is_global() && job.target_state != JobState::Launched)
}

/// Returns `true` if the stack has this release already, and none of its services has to start.
fn is_at_rest(cluster: &Cluster, history: &History, request: &Commit, contents: &Contents) -> bool {
    let record = &history.record;
    let is_same_place = request.origin.as_ref().is_none_or(|it| record.place() == Some(&it.place));
    let runs = |name: &str| {
        cluster.services().get(name).is_some_and(|service| {
            let own = &service.record;
            let is_good = own.stable().is_some_and(|stable| stable.failure.is_empty());
            is_good && own.rollout.is_none() && !own.has_returned && !is_stopped(cluster, service)
        })
    };

    record.stable == Some(history.last_number())
        && history.stable() == Some(contents)
        && is_same_place
        && promises::half(cluster, record).is_none()
        && request.removed_first.is_empty()
        && request.removed_last.is_empty()
        && request.services.iter().all(|service| runs(&service.unit))
}

fn changes(cluster: &Cluster, request: &Commit) -> Vec<UnitChange> {
    let change = |unit: &String, new, fallback| {
        let old = cluster.services().get(unit).and_then(|it| Some(it.record.stable()?.hash));
        UnitChange { unit: unit.clone(), old, new, fallback: old.and(fallback) }
    };
    let deployed = request.services.iter().map(|it| change(&it.unit, Some(it.hash), it.fallback));

    let mut removed: BTreeSet<_> =
        request.removed_first.iter().chain(&request.removed_last).collect();
    removed.retain(|name| request.services.iter().all(|service| service.unit != **name));
    deployed.chain(removed.into_iter().map(|name| change(name, None, None))).collect()
}

/// Gives the stable release the files that find the rescued data, so that a rollback does not start without it.
fn keep_fallbacks(cluster: &Cluster, history: &mut History, changes: &[UnitChange], texts: &Texts) {
    let Some(mut contents) = history.stable().cloned() else { return };
    for service in &mut contents.services {
        let is_old = |it: &UnitChange| it.unit == service.unit && it.old == Some(service.hash);
        if let Some(unit) = fallback_of(texts, &service.unit).filter(|_| changes.iter().any(is_old))
        {
            let variables = std::mem::take(&mut service.variables);
            *service = ReleasedService {
                variables,
                is_confined: service.is_confined,
                ..released(cluster, unit)
            };
        }
    }

    let (key, record) = (contents.key(), &mut history.record);
    for stable in record.releases.iter_mut().filter(|it| Some(it.number) == record.stable) {
        stable.contents.clone_from(&key);
    }
    history.contents.insert(key, contents);
}

fn steps(request: &Commit, contents: &Contents) -> Steps {
    let deployed = request.services.iter().map(|service| Target {
        unit: service.unit.clone(),
        hash: service.hash,
        image: contents.service(&service.unit).and_then(|own| own.image.clone()),
        instances: service.instances,
    });
    Steps {
        removed_first: request.removed_first.clone(),
        deployed: deployed.collect(),
        removed_last: request.removed_last.clone(),
    }
}

/// Returns the services to which a failure leads back.
fn previous(cluster: &Cluster, present: &[&Service], texts: &Texts) -> Vec<Target> {
    let stable = present.iter().filter_map(|service| service.stable());
    let mut units: Vec<_> =
        stable.map(|unit| &**fallback_of(texts, unit.name.as_str()).unwrap_or(unit)).collect();
    history::sort(&mut units);

    let target = |unit: &Unit| {
        let ReleasedService { unit, hash, image, .. } = released(cluster, unit);
        let service = cluster.services().get(&unit).filter(|it| !it.is_global() && !it.is_job());
        let instances = service.map(|it| it.record.stopped.unwrap_or(it.record.instances));
        Target { unit, hash, image, instances }
    };
    units.into_iter().map(target).collect()
}
