//! Tries the deploys of a stack on a copy of the cluster, so that a refusal comes before the first change. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::data::rules::Standing;
use crate::daemon::job::Unit;
use crate::daemon::placements::Placements;
use crate::daemon::reject_reason::RejectReason;
use crate::daemon::services::releases::{self, Direction, Intent, Release};
use crate::daemon::services::survey;
use fleet_api::wire::copies::Newest;
use fleet_api::wire::data::Home;
use fleet_api::wire::image::Pin;
use fleet_api::wire::registry::{JobObject, UnitObject};
use fleet_api::wire::service_api::Trial;
use fleet_api::wire::{JobState, Key, UnitName};

/// Returns the first refusal, with the name of its service.
///
/// A deploy is submitted while the earlier ones have only begun, and runs after them. So it has to fit both times.
pub fn run(mut cluster: Cluster, trial: &Trial, units: &[Arc<Unit>]) -> Result<(), String> {
    let Trial { destroyed, kept, homes, replaced, shared, goes_back, .. } = trial;
    let direction = if *goes_back { Direction::Back } else { Direction::Forward };
    let intent = Intent { direction, replaced, shared: shared.as_ref(), ..Intent::default() };

    for name in destroyed.iter().filter_map(|name| UnitName::parse(name).ok()) {
        remove_instances(&mut cluster, &name);
        cluster.assume(&Key::JobObject(name.to_string()), None);
        cluster.assume(&Key::Service(name.to_string()), None);
    }

    for unit in units {
        let Some(variants) = trial.variants.get(unit.name.as_str()).cloned() else { continue };
        let key = Key::Image { unit: unit.name.to_string(), essence: unit.essence };
        cluster.assume_json(&key, &Pin { variants, ..Pin::default() });
    }

    settle(&mut cluster, homes)?;

    for name in kept {
        if let Some(unit) = cluster.services().get(name).and_then(|own| own.latest()).cloned() {
            begin(&mut cluster, &unit, &intent)?;
        }
    }

    let mut finished = cluster.clone();
    for unit in units {
        begin(&mut cluster, unit, &intent)?;
        let release = begin(&mut finished, unit, &intent)?;
        finish(&mut finished, unit, release);
    }
    Ok(())
}

/// Returns the reason why the deploy that a release begins would wait for its data. It must not stop what runs.
pub fn data_obstacle(cluster: &Cluster, name: &UnitName, release: &Release) -> Option<String> {
    let service = cluster.services().get(name.as_str());
    let was_idle = service.is_none_or(|service| service.record.rollout.is_none());
    let hash = release.record.next().filter(|_| was_idle)?.hash;
    let stored = service.and_then(|service| service.units.get(&hash));
    let template = release.texts.iter().find(|unit| unit.hash == hash).or(stored)?;
    template.data().next()?;

    let running = survey::instances(cluster, name);
    let numbers = running.iter().filter_map(|member| member.unit.name.number());
    let obstacle = |data: &str| match cluster.catalog().transfers_of(data).next() {
        Some(_) => Some(format!("a transfer of `{data}` runs")),
        None => Standing::of(cluster, data).problem().filter(|_| cluster.data().contains_key(data)),
    };
    numbers.chain([1]).find_map(|number| template.instance(number).data().find_map(obstacle))
}

/// Gives data other machines, as its owner's choice does, and checks that its units can follow.
fn settle(cluster: &mut Cluster, homes: &BTreeMap<String, String>) -> Result<(), String> {
    for (name, machine) in homes {
        let found = cluster.machines().get(machine).ok_or("the machine is not in the cluster")?;
        if found.is_drained() && cluster.data().get(name) != Some(machine) {
            return Err(format!("the machine {} is drained", found.public_ip));
        }
        cluster.assume_json(&Key::Data(name.clone()), &Home { machine: machine.clone() });
        cluster.assume_json(
            &Key::Newest(name.clone()),
            &Newest { home_index: 1, ..Newest::default() },
        );
    }

    let mut placements = Placements::with_transits(cluster);
    for unit in cluster.units().filter(|unit| !unit.name.is_template()) {
        let Some(machine) = unit.data().find_map(|name| homes.get(name)) else { continue };
        match placements.fits(unit, machine) {
            // That unit follows too.
            Ok(()) | Err(RejectReason::Peer { .. }) => placements.add(unit, machine),
            Err(why) => return Err(format!("{}: {why}", unit.name)),
        }
    }
    Ok(())
}

fn begin(cluster: &mut Cluster, unit: &Arc<Unit>, intent: &Intent<'_>) -> Result<Release, String> {
    let name = &unit.name;
    let release =
        releases::deploy(cluster, unit, intent).map_err(|why| format!("{name}: {why}"))?;
    if let Some(why) = data_obstacle(cluster, name, &release) {
        return Err(format!("{name}: {why}"));
    }

    for text in &release.texts {
        let key = Key::Version { unit: name.to_string(), hash: text.hash };
        cluster.assume_json(&key, &UnitObject { raw: text.file.canonical() });
    }
    cluster.assume_json(&Key::Service(name.to_string()), &release.record);
    Ok(release)
}

/// Replaces the instances of a service, each on its machine if it fits there.
fn finish(cluster: &mut Cluster, template: &Arc<Unit>, Release { mut record, .. }: Release) {
    record.finish();
    cluster.assume_json(&Key::Service(template.name.to_string()), &record);
    if template.requirements.global {
        return launch(cluster, template);
    }

    let is_job = template.is(|options| options.is_job);
    let before = remove_instances(cluster, &template.name);
    let mut before = before.iter().map(String::as_str);
    let mut placements = Placements::with_transits(cluster);
    let place = |number| {
        let unit = Arc::new(template.instance(number));
        let machine = placements.choose(&unit, before.next())?;
        placements.add(&unit, machine);
        Some((unit, machine.to_owned()))
    };
    let placed: Vec<_> = (1..=record.instances.max(is_job.into())).filter_map(place).collect();

    for (unit, machine) in placed {
        for name in unit.data() {
            if !cluster.data().contains_key(name) {
                cluster
                    .assume_json(&Key::Data(name.to_owned()), &Home { machine: machine.clone() });
            }
        }
        if !is_job {
            cluster.assume(&Key::JobTarget(unit.name.to_string()), Some(&machine));
            launch(cluster, &unit);
        }
    }
}

/// Removes the instances of a template, and returns their machines.
fn remove_instances(cluster: &mut Cluster, template: &UnitName) -> Vec<String> {
    let instances = survey::instances(cluster, template).into_iter();
    let (names, machines): (Vec<_>, Vec<_>) =
        instances.map(|member| (member.unit.name.to_string(), member.machine.to_owned())).unzip();

    for name in names {
        cluster.assume(&Key::JobObject(name.clone()), None);
        cluster.assume(&Key::JobTarget(name), None);
    }
    machines
}

fn launch(cluster: &mut Cluster, unit: &Unit) {
    let name = unit.name.to_string();
    cluster.assume_json(&Key::Unit(unit.hash), &UnitObject { raw: unit.file.canonical() });
    cluster.assume(&Key::JobTargetState(name.clone()), Some(JobState::Launched.as_str()));
    cluster.assume_json(&Key::JobObject(name.clone()), &JobObject { name, unit_hash: unit.hash });
}
