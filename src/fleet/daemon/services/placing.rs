//! Chooses the numbers and the machines of a service's new instances. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::job::Unit;
use crate::daemon::placements::{Placements, Space};
use crate::daemon::services::survey::{self, Survey};
use fleet_api::wire::UnitName;

/// Returns an instance of a template with its companions.
pub fn group(cluster: &Cluster, template: &Arc<Unit>, number: u32) -> Vec<Arc<Unit>> {
    let templates = [template].into_iter().chain(survey::companions(cluster, &template.name));
    templates.map(|template| Arc::new(template.instance(number))).collect()
}

/// Returns the numbers of which the registry has no trace.
pub(super) fn free_numbers<'a>(
    cluster: &'a Cluster,
    name: &'a UnitName,
) -> impl Iterator<Item = u32> {
    let companions = survey::companions(cluster, name);
    (1..u32::MAX).filter(move |number| {
        let mut templates = [name].into_iter().chain(companions.iter().map(|it| &it.name));
        templates.all(|template| {
            let unit = template.with_instance(*number).to_string();
            cluster.job(&unit).is_none()
                && cluster.running_on(&unit).next().is_none()
                && !cluster.moves().contains_key(&unit)
                && !cluster.transits().contains_key(&unit)
        })
    })
}

/// Spreads the new instances of one service over the machines.
pub(super) struct Placer<'a, 'b> {
    cluster: &'a Cluster,
    placements: &'b mut Placements<'a>,
    /// By machine, the number of instances that will stay, and of all.
    crowds: BTreeMap<&'a str, (usize, usize)>,
}

impl<'a, 'b> Placer<'a, 'b> {
    pub(super) fn new(
        cluster: &'a Cluster,
        survey: &Survey<'a>,
        placements: &'b mut Placements<'a>,
    ) -> Self {
        let kept = survey::by_machine(survey.kept.iter());
        let all = survey::by_machine(survey.members()).into_iter();
        let crowds = all.map(|(id, all)| (id, (kept.get(id).copied().unwrap_or(0), all))).collect();
        Self { cluster, placements, crowds }
    }

    /// Chooses a machine for a new instance. It prefers free disk space, then the fewest instances that will stay.
    pub(super) fn place(
        &mut self,
        template: &Arc<Unit>,
        number: u32,
        is_allowed: impl Fn(&str) -> bool,
    ) -> Option<&'a str> {
        let Self { cluster, placements, crowds } = self;
        let group = group(cluster, template, number);
        let levels: BTreeSet<_> = crowds.values().copied().chain([(0, 0)]).collect();
        let machine = Space::ALL.into_iter().find_map(|space| {
            levels.iter().find_map(|level| {
                placements.relocate_among(space, &group, "", |id, _| {
                    crowds.get(id).unwrap_or(&(0, 0)) == level
                        && !cluster.is_silent(id)
                        && is_allowed(id)
                })
            })
        })?;

        let (kept, all) = crowds.entry(machine).or_default();
        *kept += 1;
        *all += 1;
        Some(machine)
    }
}
