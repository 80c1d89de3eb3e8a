//! Completes the history of a stack by what other commands have done to its services. Pure.
//!
//! A client of 0.3.0, a restore and the rollback of one service write no release. Their result counts as one, so that
//! nothing undoes it by surprise. The next commit records it.

use std::collections::BTreeSet;

use crate::daemon::cluster::Cluster;
use crate::daemon::job::Unit;
use crate::daemon::services::Service;
use fleet_api::wire::image::{self, Pin};
use fleet_api::wire::service_record::Version;
use fleet_api::wire::stack_api::History;
use fleet_api::wire::stack_record::{Contents, ReleasedService, StackRelease};
use fleet_api::wire::{UnitHash, built};

/// Returns a service's part in a release.
pub fn released(cluster: &Cluster, unit: &Unit) -> ReleasedService {
    let pin = cluster.services().recorded_image(unit);
    ReleasedService {
        unit: unit.name.to_string(),
        hash: unit.hash,
        tag: image::named_in(&unit.file).unwrap_or_default().to_owned(),
        image: pin.map(|pin| Pin { spare: String::new(), ..pin.clone() }),
        secrets: unit.requirements.secrets.clone(),
        variables: BTreeSet::new(),
        is_confined: false,
    }
}

/// Sorts units so that each stands after those that it needs. `Needs=` of a stack also has the indirect ones.
pub fn sort(units: &mut [&Unit]) {
    units.sort_by_key(|unit| (unit.service.as_ref().map_or(0, |it| it.after.len()), &unit.name));
}

/// Adds a release to a history, and returns its number.
pub fn add(history: &mut History, release: StackRelease, contents: Contents) -> u32 {
    let pins = contents.services.iter().filter_map(|service| service.image.as_ref());
    let built = pins.filter_map(|pin| built::digest_in(&pin.reference)).map(str::to_owned);
    let release = StackRelease { contents: contents.key(), built: built.collect(), ..release };

    history.contents.insert(release.contents.clone(), contents);
    history.record.add(release)
}

/// Adds the releases that the services of a stack show, and its record lacks.
pub fn completed(cluster: &Cluster, stack: &str, mut history: History) -> History {
    let services: Vec<_> = cluster.services().of_stack(stack).collect();
    if history.record.rollout.is_some() {
        return history;
    }

    let failed = failed_deploy(&services, &history);
    let mut times: BTreeSet<_> =
        services.iter().flat_map(|it| good(it)).map(|it| it.time).collect();
    if let Some((_, version)) = failed {
        times.split_off(&version.time);
    }
    // Before its first record, the versions tell the whole history.
    let count = if history.record.releases.is_empty() { times.len() } else { 1 };

    for time in times.iter().skip(times.len().saturating_sub(count)).copied() {
        let at_that_time = |service: &&Service| {
            let version = good(service).rfind(|it| it.time <= time).or(good(service).next());
            Some((service.name.as_str().to_owned(), version?.clone()))
        };
        let versions: Vec<_> = services.iter().filter_map(at_that_time).collect();
        let (release, contents) = found(cluster, &history, time, &versions);
        if !explains(&history, &contents) {
            history.record.stable = Some(add(&mut history, release, contents));
            history.record.changes.clear();
        }
    }

    if let Some((service, version)) = failed {
        let tried = |it: &&Service| Some((it.name.to_string(), last_tried(it)?.clone()));
        let versions: Vec<_> = services.iter().filter_map(tried).collect();
        let (release, contents) = found(cluster, &history, version.time, &versions);
        let failure = format!("{} has not reached version {}", service.name, version.number);
        add(&mut history, StackRelease { failure, ..release }, contents);
    }
    history
}

/// Returns the versions that have led to the stable one, with that.
fn good(service: &Service) -> impl DoubleEndedIterator<Item = &Version> {
    let stable = service.record.stable;
    service.record.versions.iter().filter(move |version| {
        Some(version.number) == stable
            || (Some(version.number) < stable && version.failure.is_empty())
    })
}

/// Returns the version that a service was last asked to run.
fn last_tried(service: &Service) -> Option<&Version> {
    let record = &service.record;
    let given_up = record.versions.last().filter(|_| record.has_returned);
    record.next().or(given_up).or(record.stable())
}

/// Returns a version of the last deploy that has not become stable, unless a release has it.
fn failed_deploy<'a>(
    services: &[&'a Service],
    history: &History,
) -> Option<(&'a Service, &'a Version)> {
    let tried = || services.iter().filter_map(|service| Some((*service, last_tried(service)?)));
    let last = tried().map(|(_, version)| version.time).max()?;

    tried().find(|(service, version)| {
        version.time == last
            && Some(version.number) != service.record.stable
            && !is_in(history.contents.values(), service.name.as_str(), version.hash)
    })
}

fn is_in<'a>(mut all: impl Iterator<Item = &'a Contents>, unit: &str, hash: UnitHash) -> bool {
    all.any(|contents| contents.service(unit).is_some_and(|service| service.hash == hash))
}

/// Returns the release that has these versions of some services.
fn found(
    cluster: &Cluster,
    history: &History,
    time: u64,
    versions: &[(String, Version)],
) -> (StackRelease, Contents) {
    let unit = |(name, version): &(String, Version)| {
        Some(&**cluster.services().get(name)?.units.get(&version.hash)?)
    };
    let mut units: Vec<_> = versions.iter().filter_map(unit).collect();
    sort(&mut units);

    let services =
        units.into_iter().map(|unit| with_earlier_facts(released(cluster, unit), history));
    let contents = Contents { services: services.collect(), shared: history.record.shared.clone() };
    let own = versions.iter().filter(|(_, version)| version.time == time);
    let versions = own.map(|(name, version)| (name.clone(), version.number)).collect();
    (StackRelease { time, versions, ..StackRelease::default() }, contents)
}

/// Gives a service the facts about its Compose file that an earlier release has for its version.
pub fn with_earlier_facts(mut service: ReleasedService, history: &History) -> ReleasedService {
    let releases = history.record.releases.iter().rev();
    let mut earlier = releases.filter_map(|it| history.contents_of(it)?.service(&service.unit));
    if let Some(same) = earlier.find(|earlier| earlier.hash == service.hash) {
        service.variables.clone_from(&same.variables);
        service.is_confined = same.is_confined;
    }
    service
}

/// Returns `true` if the stable release has these units, or if the failed ones after it have left them so.
fn explains(history: &History, contents: &Contents) -> bool {
    let record = &history.record;
    if record.stable == Some(history.last_number()) {
        return history.stable().is_some_and(|stable| stable.has_units_of(contents));
    }

    let since = || {
        let releases = record.releases.iter().filter(|it| Some(it.number) >= record.stable);
        releases.filter_map(|release| history.contents_of(release))
    };
    contents.services.iter().all(|service| is_in(since(), &service.unit, service.hash))
}
