//! Checks that each stack is wholly old or wholly new, and has its data for itself. Pure.

use std::collections::BTreeMap;

use crate::daemon::cluster::Cluster;
use crate::daemon::stacks::{commit, sharing};
use base::cli::output::some_of;
use fleet_api::wire::UnitHash;
use fleet_api::wire::names::short_name;
use fleet_api::wire::stack_api::{Footing, StackProblem, StackStatus};
use fleet_api::wire::stack_record::{StackRecord, UnitChange};

/// Services that a sentence names.
const NAMED_MAX: usize = 3;

/// Returns the stacks that have a record or a problem.
pub fn all(cluster: &Cluster) -> Vec<StackStatus> {
    let mut all = BTreeMap::new();
    for (name, record) in cluster.stacks().all() {
        let footing = footing(cluster, name, record);
        let text = match &footing {
            Footing::Half(text) => Some(text.clone()),
            Footing::Current | Footing::Old => unattended(cluster, name, record),
        };
        let command = format!("corebox history {name}");
        let status = StackStatus {
            name: name.to_owned(),
            footing,
            problems: Vec::from_iter(text.map(|text| StackProblem { text, command })),
            built: record.releases.iter().flat_map(|it| &it.built).cloned().collect(),
        };
        all.insert(name, status);
    }

    for (data, stacks) in sharing::conflicts(cluster) {
        let stacks = Vec::from_iter(stacks);
        let text = format!(
            "the stacks {} write to the same data `{data}`; if they should, deploy one with `external` or `x-shared`",
            stacks.join(", ")
        );
        let status = all.entry(stacks[0]).or_default();
        stacks[0].clone_into(&mut status.name);
        status.problems.push(StackProblem { text, command: "corebox data list".to_owned() });
    }
    all.into_values().collect()
}

fn unattended(cluster: &Cluster, name: &str, record: &StackRecord) -> Option<String> {
    let number = record.next().filter(|_| !commit::has_engine(cluster))?.number;
    Some(format!("release {number} of {name} waits, since all machines that may lead are too old"))
}

fn running(cluster: &Cluster, change: &UnitChange) -> Option<UnitHash> {
    Some(cluster.services().get(&change.unit)?.record.stable()?.hash)
}

/// Returns `true` if another command has deployed or destroyed the services of some changes since.
fn is_outdated(cluster: &Cluster, changes: &[UnitChange]) -> bool {
    changes.iter().any(|change| change.is_foreign(running(cluster, change)))
        || changes.iter().all(|change| cluster.services().get(&change.unit).is_none())
}

/// Returns a failed release that has reached only some of its services, with its changes.
pub(super) fn half<'a>(
    cluster: &Cluster,
    record: &'a StackRecord,
) -> Option<(u32, &'a [UnitChange])> {
    let last = record.releases.last().map(|last| (last.number, &record.changes[..]));
    let earlier = record.unsettled.as_ref().map(|(number, changes)| (*number, &changes[..]));

    last.into_iter().chain(earlier).find(|(_, changes)| {
        !is_outdated(cluster, changes)
            && changes.iter().any(|change| !change.is_old(running(cluster, change)))
            && changes.iter().any(|change| running(cluster, change) != change.new)
    })
}

fn footing(cluster: &Cluster, name: &str, record: &StackRecord) -> Footing {
    let is_new = |change: &&UnitChange| running(cluster, change) == change.new;
    let is_old = |change: &&UnitChange| change.is_old(running(cluster, change));
    if record.rollout.is_some() {
        return Footing::Current;
    }
    let Some((number, changes)) = half(cluster, record) else {
        let has_returned =
            !is_outdated(cluster, &record.changes) && record.changes.iter().all(|it| is_old(&it));
        return if has_returned { Footing::Old } else { Footing::Current };
    };

    let names = |rule: &dyn Fn(&&UnitChange) -> bool| {
        let all: Vec<_> = changes.iter().filter(rule).map(|it| short_name(&it.unit)).collect();
        some_of(&all, NAMED_MAX)
    };
    let ahead = names(&|it| !is_old(it));
    let behind = names(&|it| !is_new(it));
    Footing::Half(format!(
        "{name} is half deployed: the failed release {number} has changed {ahead}, and not reached {behind}"
    ))
}
