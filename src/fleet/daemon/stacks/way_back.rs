//! Plans the return of a stack from a release that has failed. Pure.
//!
//! A service with data that has become healthy in the release stays, since its files may be upgraded. So do the new
//! services that it needs, and all services of a stack that has nothing to return to.

use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::job::Unit;
use fleet_api::wire::stack_record::{StackRecord, StackRollout, Steps, UnitChange};

/// Returns `true` for a version that keeps files, and is no job.
pub(super) fn has_data(unit: Option<&Arc<Unit>>) -> bool {
    unit.is_some_and(|unit| unit.is(|options| options.stays() && !options.is_job))
}

/// Returns the steps back, once the rollouts of the services are cancelled.
pub(super) fn steps(cluster: &Cluster, record: &StackRecord, rollout: &StackRollout) -> Steps {
    let StackRollout { steps: Steps { removed_first: cleared, .. }, previous, .. } = rollout;
    let service = |change: &UnitChange| cluster.services().get(&change.unit);
    let is_fresh = |it: &UnitChange| it.old.is_none() || cleared.contains(&it.unit);
    let new_unit = |change: &UnitChange| {
        let own = service(change)?;
        let unit = own.record.wanted_next().and(own.next()).or(own.stable())?;
        (Some(unit.hash) == change.new && change.old != change.new).then_some(unit)
    };

    let with_data: Vec<_> =
        record.changes.iter().filter_map(new_unit).filter(|it| has_data(Some(it))).collect();
    let stays = |change: &UnitChange| {
        let is_needed =
            |name: &str| with_data.iter().any(|it| it.is(|own| own.after.contains(name)));
        new_unit(change).is_some_and(|unit| {
            has_data(Some(unit)) || (is_fresh(change) && is_needed(unit.name.prefix()))
        })
    };
    // The services before and after a change of the isolation cannot reach each other.
    let is_switch = record.changes.iter().any(|it| it.new.is_some() && cleared.contains(&it.unit));
    if previous.is_empty() || (is_switch && !with_data.is_empty()) {
        return Steps::default();
    }

    let returning: Vec<_> = record.changes.iter().filter(|change| !stays(change)).collect();
    let has_left = |change: &UnitChange| is_fresh(change) || new_unit(change).is_some();
    let deployed = previous.iter().filter(|target| {
        returning.iter().any(|change| change.unit == target.unit && has_left(change))
    });
    let mut steps = Steps { deployed: deployed.cloned().collect(), ..Steps::default() };

    let fresh = returning.iter().rev().filter(|change| is_fresh(change));
    if cleared.is_empty() {
        // The one that has failed has no instances, and stays for its logs.
        let has_failed = |it: &UnitChange| service(it).is_some_and(|own| own.record.has_returned);
        let removed = fresh.filter(|change| change.new.is_some() && !has_failed(change));
        steps.removed_last = removed.map(|change| change.unit.clone()).collect();
    } else {
        steps.removed_first = fresh.map(|change| change.unit.clone()).collect();
    }
    steps
}

/// Refuses to make a removed service anew while the one that has taken over its data stays.
pub(super) fn check_successors(
    cluster: &Cluster,
    record: &StackRecord,
    unit: &Unit,
) -> Result<(), String> {
    let added = record.changes.iter().filter(|change| change.old.is_none());
    let mut added = added.filter_map(|change| cluster.services().get(&change.unit)?.latest());
    let successor = added.find(|new| new.shared_data(unit).is_some());
    successor.map_or(Ok(()), |new| Err(format!("{} has its data", new.name)))
}
