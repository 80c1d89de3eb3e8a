//! Decides how many instances a new version replaces at a time. Pure.
//!
//! ```text
//!   one proves the version ─▶ 2 ─▶ 6 ─▶ … up to a third of all. Old instances stop meanwhile.
//! ```
//! A batch begins once all of the last one are up. `docs/adr/0039-batches-and-witnesses.md` has the reasons.

use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::job::Unit;
use crate::daemon::services::Service;
use crate::daemon::services::survey::{self, Member, Survey};
use fleet_api::wire::ServiceOptions;
use fleet_api::wire::service_api::Condition;

/// Size of a batch for each instance that is up.
const GROWTH: usize = 2;
/// A batch grows to this part of a service, or to [`SMALL_BATCH`].
const BATCH_DIVISOR: usize = 3;
const SMALL_BATCH: usize = 3;
/// The instances that start and stop are at most this part of a service, or two small batches.
const SURGE_DIVISOR: usize = 2;
/// Share of a machine's memory that a batch may fill, in percent.
const MEMORY_PERCENT_MAX: u64 = 85;

/// Rules for the batches of one service.
pub(super) struct Batches<'a, 'b> {
    pub(super) cluster: &'a Cluster,
    pub(super) service: &'a Service,
    pub(super) survey: &'b Survey<'a>,
}

impl Batches<'_, '_> {
    /// Returns `true` if no instance may start until the removed ones have stopped.
    pub(super) fn awaits_stops(&self) -> bool {
        let Self { cluster, service, survey } = self;
        let companions = survey::companions(cluster, &service.name);
        let mut units = service.next().into_iter().chain(service.stable()).chain(companions);
        survey.is_stopping() && (!survey.may_overlap || units.any(|unit| unit.takes_room()))
    }

    /// Returns the number of instances of a template to start now, beside those that they replace.
    pub(super) fn size(&self, template: &Arc<Unit>) -> usize {
        let Self { service, survey, .. } = self;
        let is_troubled = |it: &Member<'_>| it.condition == Condition::Failed || it.is_waiting;
        if survey.kept.iter().any(is_troubled) {
            return 0;
        }

        let outdated = survey.surplus.iter().filter(|old| old.unit.essence != template.essence);
        let missing = survey.missing.iter().filter(|other| other.hash == template.hash);
        let left = outdated.count().min(missing.count());
        let own = || survey.kept.iter().filter(|member| member.unit.essence == template.essence);
        let is_proven =
            service.record.is_proven(template.hash) || own().any(|it| it.condition.is_ready());
        let is_in_place = template.is(ServiceOptions::is_replaced_in_place);
        if left == 0 || !is_proven || !survey.may_overlap || is_in_place {
            return (!survey.is_busy()).into();
        }

        let starts =
            |member: &Member<'_>| member.condition == Condition::Starting && !member.is_up();
        if survey.excess() > 0 || survey.kept.iter().any(starts) {
            return 0;
        }
        left.min(match template.service.as_ref().and_then(|options| options.pace.parallelism) {
            Some(_) if survey.is_stopping() => 0,
            Some(count) => count,
            None => {
                grown(own().filter(|it| it.is_up()).count(), survey.serving, survey.stopping.len())
            }
        })
    }

    /// Returns `true` if a machine has the memory for one more instance, beside those that stop and start there. The
    /// largest instance gives the size, since few services reserve memory.
    pub(super) fn has_memory(&self, machine: &str, starting: usize) -> bool {
        let Self { cluster, survey, .. } = self;
        let bytes_of = |member: &Member<'_>| {
            let name = member.unit.service.as_ref()?.container.as_ref()?;
            Some(u64::from(cluster.vitals(member.machine)?.containers.get(name)?.memory) << 10)
        };
        let each = survey.members().filter_map(bytes_of).max().unwrap_or(0);
        let count = survey.stopping.iter().filter(|id| **id == machine).count() + starting + 1;

        let total =
            cluster.machines().get(machine).and_then(|it| it.room).unwrap_or_default().memory;
        let used = cluster.vitals(machine).map_or(0, |vitals| vitals.usage.memory);
        let free = total / 100 * MEMORY_PERCENT_MAX.saturating_sub(used.into());
        each.saturating_mul(count as u64) <= free
    }
}

/// Returns the size of the next batch if so many new instances are up, of so many that should serve.
fn grown(up: usize, serving: usize, stopping: usize) -> usize {
    let batch_max = serving.div_ceil(BATCH_DIVISOR).max(SMALL_BATCH);
    let surge_max = (serving / SURGE_DIVISOR).max(SMALL_BATCH * 2);
    (up * GROWTH).clamp(1, batch_max).min(surge_max.saturating_sub(stopping))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_grow_up_to_a_third_and_leave_room_for_those_that_stop() {
        assert_eq!([0, 1, 3, 9, 19].map(|up| grown(up, 30, 0)), [1, 2, 6, 10, 10]);
        assert_eq!([3, 5, 6, 7].map(|stopping| grown(3, 6, stopping)), [3, 1, 0, 0]);
    }
}
