//! Takes a new version of a global unit from machine to machine, in the order of their ids. Pure.
//!
//! The record has the last id that was reached, and each agent picks its version by that. A failure sends the
//! mark back the same way. Daemons of CoreOS change at the end, when the job gets the new file.

use std::time::Duration;

use crate::daemon::cluster::Cluster;
use crate::daemon::engine::orders::Order;
use crate::daemon::placements::suits_cpu;
use crate::daemon::services::Service;
use crate::daemon::services::rollout::edit;
use crate::daemon::services::survey::global_instances;
use fleet_api::wire::JobState;
use fleet_api::wire::service_api::Condition;
use fleet_api::wire::service_record::{Hold, ServiceRecord};

/// Returns the next orders. `stalled` returns the time since the last step, or since its argument has changed.
pub fn next(
    cluster: &Cluster,
    service: &Service,
    stalled: impl FnOnce(usize) -> Duration,
) -> Vec<Order> {
    let rollout = service.record.rollout.as_ref().filter(|rollout| rollout.awaits.is_empty());
    let Some(rollout) = rollout else { return Vec::new() };
    let Some(next) = service.next() else { return Vec::new() };
    let (name, options) = (service.name.to_string(), service.options());
    let is_first = service.record.stable.is_none();
    let mark = |id: &str| {
        tracing::debug!(service = %service.name, up_to = id, rollout.is_returning, "global rollout step planned");
        edit(service, |record| {
            record.rollout.iter_mut().for_each(|rollout| id.clone_into(&mut rollout.up_to));
        })
    };
    let members = global_instances(cluster, &service.name);
    let reached = members.partition_point(|member| is_first || member.machine <= &*rollout.up_to);
    let (new, old) = members.split_at(reached);
    // The new version may suit other machines than the old one.
    let suits = |id: &&String| {
        let machine = &cluster.machines()[*id];
        machine.room.is_some()
            && ((next.requirements.unmet_metadata(&machine.metadata).is_none()
                && suits_cpu(cluster, next, machine).is_ok())
                || members.binary_search_by(|member| member.machine.cmp(id)).is_ok())
    };
    if rollout.is_returning {
        if old.first().is_some_and(|member| member.condition == Condition::Starting)
            && stalled(0) < options.progress_timeout()
        {
            return Vec::new();
        }
        let previous =
            cluster.machines().keys().rev().filter(|id| **id < rollout.up_to).find(suits);
        return vec![
            previous.map_or_else(|| edit(service, |record| record.rollout = None), |id| mark(id)),
        ];
    }
    if cluster.job(&name).is_some_and(|job| job.target_state != JobState::Launched) {
        return vec![Order::SetState(name, JobState::Launched)];
    }
    let waiting = new.iter().filter(|member| member.condition != Condition::Healthy);
    if let Some(member) = waiting.max_by_key(|member| member.condition) {
        if !member.condition.is_broken() && stalled(0) < options.progress_timeout() {
            return Vec::new();
        }
        let failure =
            edit(service, |record| record.fail_by(member.culprit(), &member.describe(cluster)));
        let stop = is_first.then_some(Order::SetState(name, JobState::Inactive));
        return [failure].into_iter().chain(stop).collect();
    }

    let calm = stalled(1);
    let pace = service.pace();
    match cluster.machines().keys().filter(|id| !is_first && **id > rollout.up_to).find(suits) {
        _ if matches!(rollout.hold, Some(Hold::Canary(count)) if new.len() >= count as usize) => {
            Vec::new()
        }
        Some(_) if !new.is_empty() && calm < pace.delay => Vec::new(),
        Some(id) => vec![mark(id)],
        None if rollout.hold.is_some() || calm < pace.monitor => Vec::new(),
        None => vec![edit(service, ServiceRecord::finish)],
    }
}
