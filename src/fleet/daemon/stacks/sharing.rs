//! Finds data to which several stacks write, although none of them says so. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::daemon::cluster::Cluster;
use crate::daemon::job::Unit;
use crate::daemon::services::Service;
use base::docker::run_line::Mount;
use fleet_api::wire::data::overlaps;

/// Returns the data that a unit mounts for writing. `Data=` also has what it only reads, or only stays with.
fn written(unit: &Unit) -> Vec<String> {
    let Some(run) = unit.data().next().and_then(|_| unit.file.run_line()) else {
        return Vec::new();
    };
    let preparations: Vec<_> = unit.file.values("Service", "ExecStartPre").collect();
    // A volume with `driver_opts` may stand for a directory.
    let device = |volume: &str| {
        let line =
            preparations.iter().find(|it| it.contains(&format!(" volume create {volume} ")))?;
        line.split_whitespace().find_map(|word| word.trim_matches('"').strip_prefix("device="))
    };

    let writable =
        run.mounts().filter(|mount| !mount.is_read_only).map(|Mount { source, .. }| {
            unit.name.with_instance(1).expand(device(source).unwrap_or(source))
        });
    writable.filter(|source| unit.data().any(|name| Path::new(name) == Path::new(source))).collect()
}

/// Returns the stack of a service, and the data that it writes to without declaring that shared.
fn claims<'a>(cluster: &Cluster, service: &'a Service) -> Vec<(&'a str, String)> {
    let versions = [service.stable(), service.next()].into_iter().flatten();
    let all = versions
        .filter(|unit| unit.data().next().is_some())
        .flat_map(|unit| written(unit).into_iter().filter_map(|name| Some((unit.stack()?, name))));
    let is_shared = |stack, name: &String| {
        cluster.stacks().get(stack).is_some_and(|record| record.shared.contains(name))
    };
    all.filter(|(stack, name)| !is_shared(stack, name)).collect()
}

/// Returns data that a unit would begin to write to beside another stack, and that stack. Its own stack may share the
/// `shared` data.
pub fn other_writer(
    cluster: &Cluster,
    unit: &Unit,
    shared: &BTreeSet<String>,
) -> Option<(String, String)> {
    let stack = unit.stack()?;
    let mut new = written(unit);
    new.retain(|name| !shared.contains(name));
    // Stacks that share data already keep running.
    for own in cluster.services().of_stack(stack).filter_map(Service::stable) {
        let old = written(own);
        new.retain(|name| !old.contains(name));
    }
    new.first()?;

    let mut claims = cluster.services().all().flat_map(|service| claims(cluster, service));
    claims.find_map(|(other, theirs)| {
        let name = new.iter().find(|name| other != stack && overlaps(name, &theirs))?;
        Some((name.clone(), other.to_owned()))
    })
}

/// Returns the stacks that write to the same data, by its name.
pub fn conflicts(cluster: &Cluster) -> BTreeMap<String, BTreeSet<&str>> {
    let mut writers = BTreeMap::<_, BTreeSet<_>>::new();
    for (stack, name) in cluster.services().all().flat_map(|service| claims(cluster, service)) {
        writers.entry(name).or_default().insert(stack);
    }

    let with_those_above = writers.keys().map(|name| {
        let above = Path::new(name).ancestors().filter_map(|it| writers.get(it.to_str()?));
        (name.clone(), above.flatten().copied().collect::<BTreeSet<_>>())
    });
    with_those_above.filter(|(_, stacks)| stacks.len() > 1).collect()
}
