//! Plans unit tasks from the desired and the loaded units of this machine.
//!
//! Pure. The order is unload, load, reload, stop, start. Removed units come first, so that they
//! free their ports for new ones.
//!
//! **Not here:** retries, since the next round plans a failed task again. `agent` skips a reload
//! that has no effect.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::data::rules::Standing;
use crate::daemon::job::Unit;
use crate::daemon::placements::globals_on;
use fleet_api::data::folder::Permits;
use fleet_api::wire::UnitHash;
use fleet_api::wire::registry::{JobState, MachineObject};

/// Unit that this machine should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredUnit {
    pub unit: Arc<Unit>,
    /// `true` if the unit should run.
    pub launched: bool,
    /// `true` if clients should not find it.
    pub is_hidden: bool,
    /// `true` if it gets clients from its first passed check on.
    pub is_proven: bool,
    /// Image of its version, with a digest.
    pub image: Option<String>,
}

/// Units that the registry assigns to this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredUnits {
    /// Units by name.
    pub units: BTreeMap<String, DesiredUnit>,
    /// Units whose file has not arrived yet; they are left unchanged.
    pub incomplete: BTreeSet<String>,
    /// Conditions for the data of the machine and of its units.
    pub permits: Permits,
}

/// Unit that is loaded on this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadedUnit {
    /// Hash of the loaded unit file.
    pub hash: UnitHash,
    /// `true` if the unit was started.
    pub launched: bool,
    /// `true` if that start has ended with success.
    pub has_started: bool,
}

/// Task for a unit. The variants are in the order of execution.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnitTask {
    /// Stop a unit and remove its file.
    Unload(String),
    /// Write a unit file and link it.
    Load(Arc<Unit>),
    /// Run `daemon-reload`.
    Reload,
    /// Stop a unit but keep it loaded.
    Stop(String),
    /// Start a unit.
    Start(String),
}

/// Returns the units for machine `me`: those scheduled to it and the global ones that fit beside them. Of two
/// scheduled units that conflict, only the one whose name sorts first is returned.
pub fn desired(cluster: &Cluster, me: &MachineObject) -> DesiredUnits {
    if let Some(fed) = cluster.feed() {
        return fed.clone();
    }
    let index = cluster.index();
    let scheduled = index.names_on(&me.id).filter_map(|name| cluster.job(name)?.unit.as_ref());
    let all = scheduled.filter(|unit| !unit.requirements.global).chain(globals_on(cluster, me));
    let mut units = BTreeMap::<String, DesiredUnit>::new();
    let mut with_conflicts: Vec<&Unit> = Vec::new();
    for unit in all {
        let name = unit.name.as_str();
        let requirements = &unit.requirements;
        let Some(job) = cluster.job(name) else { continue };
        if job.target_state == JobState::Inactive
            || with_conflicts.iter().any(|other| other.requirements.conflicts_with(name))
        {
            continue;
        }
        if !requirements.conflicts.is_empty() {
            if units.keys().any(|other| requirements.conflicts_with(other)) {
                continue;
            }
            with_conflicts.push(unit);
        }
        let is_transferred = |data| cluster.catalog().transfers_of(data).next().is_some();
        let launched = job.target_state == JobState::Launched && !unit.data().any(is_transferred);
        let is_hidden = cluster.services().hides(unit);
        let is_proven = cluster.services().vouches_for(unit);
        let image = cluster.services().image_of(unit).map(|pin| pin.reference.clone());
        let image = image.filter(|reference| !reference.is_empty());
        let unit = unit.clone();
        units.insert(name.to_owned(), DesiredUnit { unit, launched, is_hidden, is_proven, image });
    }
    // Without its file, a unit that has no machine may be global.
    let may_be_here = |name: &&String| {
        cluster.job(name).is_some_and(|job| {
            job.target_state != JobState::Inactive
                && job.target.as_ref().is_none_or(|id| *id == me.id)
        })
    };
    let incomplete = index.incomplete.iter().filter(may_be_here).cloned().collect();

    let names = cluster.catalog().names_at(&me.id).map(String::as_str);
    let names = names.chain(units.values().flat_map(|wanted| wanted.unit.data()));
    let permit = |name: &str| (name.to_owned(), Standing::of(cluster, name).permit(&me.id));
    let permits = names.map(permit).collect();
    DesiredUnits { units, incomplete, permits }
}

/// Plans the tasks that turn the loaded units into the desired ones.
pub fn plan(desired_units: &DesiredUnits, loaded: &BTreeMap<String, LoadedUnit>) -> Vec<UnitTask> {
    let mut steps = [const { Vec::new() }; 4];
    let [unload, load, stop, start] = &mut steps;
    for name in loaded.keys() {
        if !desired_units.units.contains_key(name) && !desired_units.incomplete.contains(name) {
            unload.push(UnitTask::Unload(name.clone()));
        }
    }
    for (name, wanted) in &desired_units.units {
        let found = loaded.get(name);
        let same = found.is_some_and(|found| found.hash == wanted.unit.hash);
        if !same {
            if found.is_some() {
                unload.push(UnitTask::Unload(name.clone()));
            }
            load.push(UnitTask::Load(wanted.unit.clone()));
        }
        let runs = same && found.is_some_and(|found| found.launched);
        match (wanted.launched, runs) {
            (true, false) => start.push(UnitTask::Start(name.clone())),
            (false, true) => stop.push(UnitTask::Stop(name.clone())),
            _ => {}
        }
    }
    if !unload.is_empty() || !load.is_empty() {
        load.push(UnitTask::Reload);
    }
    steps.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::daemon::cluster::build;
    use fleet_api::wire::{UnitFile, UnitName, UnitOption};

    fn unit(name: &str, text: &str) -> Arc<Unit> {
        let options = vec![UnitOption::new("Service", "ExecStart", text)];
        let file = Arc::new(UnitFile::from_options(options).unwrap());
        Arc::new(Unit::new(UnitName::parse(name).unwrap(), file))
    }

    fn desired_units(units: &[(&str, &str, bool)]) -> DesiredUnits {
        let one = |&(name, text, launched): &(&str, &str, bool)| {
            let unit = unit(name, text);
            (
                name.to_owned(),
                DesiredUnit { unit, launched, is_hidden: false, is_proven: false, image: None },
            )
        };
        DesiredUnits { units: units.iter().map(one).collect(), ..DesiredUnits::default() }
    }

    fn loaded(units: &[(&str, &str, bool)]) -> BTreeMap<String, LoadedUnit> {
        let one = |&(name, text, launched): &(&str, &str, bool)| {
            let hash = unit(name, text).hash;
            (name.to_owned(), LoadedUnit { hash, launched, has_started: false })
        };
        units.iter().map(one).collect()
    }

    fn described(tasks: &[UnitTask]) -> Vec<String> {
        tasks
            .iter()
            .map(|task| match task {
                UnitTask::Unload(name) => format!("unload {name}"),
                UnitTask::Load(unit) => format!("load {}", unit.name),
                UnitTask::Reload => "reload".to_owned(),
                UnitTask::Stop(name) => format!("stop {name}"),
                UnitTask::Start(name) => format!("start {name}"),
            })
            .collect()
    }

    #[test]
    fn tasks_follow_the_difference() {
        let a = "a.service";
        let check = |want: &[(&str, &str, bool)], have: &[(&str, &str, bool)], tasks: &[&str]| {
            assert_eq!(
                described(&plan(&desired_units(want), &loaded(have))),
                tasks,
                "{want:?} {have:?}"
            );
        };
        check(&[], &[(a, "1", true)], &["unload a.service", "reload"]);
        check(&[(a, "1", true)], &[], &["load a.service", "reload", "start a.service"]);
        check(&[(a, "1", false)], &[], &["load a.service", "reload"]);
        check(&[(a, "1", true)], &[(a, "1", false)], &["start a.service"]);
        check(&[(a, "1", false)], &[(a, "1", true)], &["stop a.service"]);
        check(&[(a, "1", true)], &[(a, "1", true)], &[]);
        check(&[(a, "1", false)], &[(a, "1", false)], &[]);
        check(
            &[(a, "2", true)],
            &[(a, "1", true)],
            &["unload a.service", "load a.service", "reload", "start a.service"],
        );
    }

    #[test]
    fn tasks_are_sorted_by_kind() {
        let want = [("a.service", "1", true), ("b.service", "2", true), ("c.service", "1", false)];
        let have = [("b.service", "1", true), ("c.service", "1", true), ("d.service", "1", true)];
        let tasks = described(&plan(&desired_units(&want), &loaded(&have)));
        let kinds = [
            "unload d.service",
            "unload b.service",
            "load a.service",
            "load b.service",
            "reload",
            "stop c.service",
            "start a.service",
            "start b.service",
        ];
        assert_eq!(tasks, kinds);
    }

    #[test]
    fn unit_without_a_file_is_left_unchanged() {
        let mut desired_units = desired_units(&[]);
        desired_units.incomplete.insert("a.service".to_owned());
        assert_eq!(plan(&desired_units, &loaded(&[("a.service", "1", true)])), []);
    }

    #[test]
    fn machine_gets_scheduled_and_suitable_global_units() {
        let mut cluster = Cluster::default();
        build::machine(&mut cluster, "m1", &[("role", "store")]);
        build::unit(&mut cluster, "a.service", "");
        build::target(&mut cluster, "a.service", Some("m1"));
        build::unit(&mut cluster, "b.service", "");
        build::target(&mut cluster, "b.service", Some("m2"));
        build::unit(&mut cluster, "g.service", "Global=true\nMachineMetadata=role=store");
        build::unit(&mut cluster, "h.service", "Global=true\nMachineMetadata=role=other");
        build::unit(&mut cluster, "i.service", "Global=true\nConflicts=g.service");
        build::unit(&mut cluster, "j.service", "Global=true");
        build::target_state(&mut cluster, "j.service", JobState::Inactive);
        let desired_units = desired(&cluster, &cluster.machines()["m1"]);
        let names: Vec<_> = desired_units.units.keys().map(String::as_str).collect();
        assert_eq!(names, ["a.service", "g.service"]);
    }

    fn apply(loaded: &mut BTreeMap<String, LoadedUnit>, task: UnitTask) {
        match task {
            UnitTask::Unload(name) => {
                assert!(loaded.remove(&name).is_some(), "only loaded units are unloaded");
            }
            UnitTask::Load(unit) => {
                let new = LoadedUnit { hash: unit.hash, launched: false, has_started: false };
                assert_eq!(loaded.insert(unit.name.to_string(), new), None, "loaded once");
            }
            UnitTask::Reload => {}
            UnitTask::Stop(name) => loaded.get_mut(&name).unwrap().launched = false,
            UnitTask::Start(name) => loaded.get_mut(&name).unwrap().launched = true,
        }
    }

    fn units() -> impl Strategy<Value = Vec<(String, String, bool)>> {
        prop::collection::vec(("[a-d]\\.service", "[12]", any::<bool>()), 0..6)
    }

    proptest! {
        #[test]
        fn applied_plan_leaves_no_tasks(want in units(), have in units()) {
            let want: Vec<_> = want.iter().map(|(a, b, c)| (a.as_str(), b.as_str(), *c)).collect();
            let have: Vec<_> = have.iter().map(|(a, b, c)| (a.as_str(), b.as_str(), *c)).collect();
            let desired_units = desired_units(&want);
            let mut loaded = loaded(&have);
            for task in plan(&desired_units, &loaded) {
                apply(&mut loaded, task);
            }
            prop_assert_eq!(plan(&desired_units, &loaded), vec![]);
        }
    }
}
