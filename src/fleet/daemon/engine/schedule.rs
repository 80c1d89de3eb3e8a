//! Assigns units to machines.
//!
//! Pure and deterministic. Units are placed in the order of their names, those without peers first.
//! Each goes to the suitable machine with the fewest units; of several, to the one with the lowest
//! id. A machine with a full disk comes last, and the spare one that has the image of a service comes first.
//! Peers (`MachineOf=`) are units that must be on the same machine.
//!
//! ```text
//!   scheduled unit:   inactive, machine gone or no longer suitable? ──▶ unschedule
//!   unscheduled unit: desired, and stopped everywhere?              ──▶ schedule
//! ```
//! A unit that still runs on a registered machine is not started elsewhere.
//!
//! **Not here:** global units, which each machine selects by itself.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use crate::daemon::cluster::Cluster;
use crate::daemon::job::{Job, Unit};
use crate::daemon::placements::Placements;
use crate::daemon::reject_reason::RejectReason;
use fleet_api::wire::registry::{DRAIN_FOR_RESTART, JobState, MachineObject};

/// Reason for removing a unit from its machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnscheduleReason {
    /// Desired state is inactive.
    Unwanted,
    /// Machine is no longer registered.
    MachineGone,
    /// Unit has become global.
    Global,
    /// Machine is no longer suitable.
    Unsuitable(RejectReason),
    /// Unit moves to another machine.
    Moves,
    /// Machine is being emptied, and the unit waits for its return.
    StaysWithData,
}

impl fmt::Display for UnscheduleReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unwanted => f.write_str("target state inactive"),
            Self::MachineGone => f.write_str("its machine is gone"),
            Self::Global => f.write_str("it is global now"),
            Self::Unsuitable(reason) => reason.fmt(f),
            Self::StaysWithData => f.write_str("its machine is being emptied, and has its data"),
            Self::Moves => f.write_str("it moves to another machine"),
        }
    }
}

/// Scheduling decision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// Remove a unit from its machine.
    Unschedule { unit: String, machine: String, why: UnscheduleReason },
    /// Assign a unit to a machine.
    Schedule { unit: String, machine: String },
}

/// Treatment of machines that are not registered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AbsentMachines {
    /// They are dead, and their units move.
    Dead,
    /// They may register again, since the store has just returned from an outage.
    MayReturn,
}

/// Returns the decisions that place all desired units on suitable machines.
///
/// All scheduled units were on suitable machines at `checked_revision`. Machines without a later change are skipped.
pub fn decide(cluster: &Cluster, absent: AbsentMachines, checked_revision: u64) -> Vec<Decision> {
    let mut placements = Placements::of(cluster);
    let machines = cluster.index().scheduled.keys();
    let changed = machines.filter(|id| cluster.revision_of(id) > checked_revision);
    let mut decisions: Vec<Decision> =
        changed.flat_map(|id| unschedule(cluster, &mut placements, id, absent)).collect();
    let freed = decisions.iter().map(|decision| match decision {
        Decision::Unschedule { unit, .. } | Decision::Schedule { unit, .. } => unit,
    });
    let names: BTreeSet<&String> = cluster.index().unplaced.iter().chain(freed).collect();
    let pending = names.into_iter().filter_map(|name| {
        let job = cluster.job(name).filter(|job| job.needs_machine())?;
        job.unit.as_ref().filter(|_| cluster.running_on(name).next().is_none())
    });
    let placed = schedule(cluster, &mut placements, pending.collect());
    decisions.extend(placed);
    decisions
}

/// Removes units from a machine until all remaining ones are suitable.
fn unschedule(
    cluster: &Cluster,
    placements: &mut Placements<'_>,
    machine: &str,
    absent: AbsentMachines,
) -> Vec<Decision> {
    let mut decisions = Vec::new();
    let names = cluster.index().names_on(machine);
    let mut scheduled: Vec<_> = names.filter_map(|name| Some((name, cluster.job(name)?))).collect();
    loop {
        let before = scheduled.len();
        scheduled.retain(|(name, job)| {
            let Some(why) = unschedule_reason(cluster, placements, job, machine, absent) else {
                return true;
            };
            placements.remove(name, machine);
            let unit = (*name).to_owned();
            let machine = machine.to_owned();
            decisions.push(Decision::Unschedule { unit, machine, why });
            false
        });
        if scheduled.len() == before {
            return decisions;
        }
        // A removal can only affect units that require a peer.
        scheduled.retain(|(_, job)| {
            job.unit.as_ref().is_some_and(|unit| !unit.requirements.peers.is_empty())
        });
    }
}

fn unschedule_reason(
    cluster: &Cluster,
    placements: &Placements<'_>,
    job: &Job,
    machine: &str,
    absent: AbsentMachines,
) -> Option<UnscheduleReason> {
    if job.target_state == JobState::Inactive {
        return Some(UnscheduleReason::Unwanted);
    }
    if !placements.has(machine) {
        return (absent == AbsentMachines::Dead).then_some(UnscheduleReason::MachineGone);
    }
    if job.is_global() {
        return Some(UnscheduleReason::Global);
    }
    let unit = job.unit.as_ref()?;
    // Before a reboot it runs as long as it can.
    let reason = cluster.machines()[machine].drain_reason();
    if reason.is_some_and(|why| !why.starts_with(DRAIN_FOR_RESTART)) && unit.data().next().is_some()
    {
        return Some(UnscheduleReason::StaysWithData);
    }
    let reason = placements.fits(unit, machine).err()?;
    // No report stops a unit.
    let is_spared = matches!(reason, RejectReason::Copy { .. })
        && cluster.running_on(unit.name.as_str()).next().is_some();
    (!is_spared).then_some(UnscheduleReason::Unsuitable(reason))
}

/// Places as many units as possible, those without peers first.
fn schedule(
    cluster: &Cluster,
    placements: &mut Placements<'_>,
    pending: Vec<&Arc<Unit>>,
) -> Vec<Decision> {
    let mut decisions = Vec::new();
    let (mut alone, mut with_peers): (Vec<_>, Vec<_>) =
        pending.into_iter().partition(|unit| unit.requirements.peers.is_empty());
    let mut place = |unit: &Arc<Unit>| {
        let transit = cluster.transits().get(unit.name.as_str());
        let preferred = transit.map(|transit| &*transit.to).or_else(|| {
            let spare = &*cluster.services().image_of(unit)?.spare;
            (!placements.has_sibling(unit, spare)).then_some(spare)
        });
        let Some(machine) = placements.choose(unit, preferred) else { return false };
        placements.add(unit, machine);
        let unit = unit.name.to_string();
        let machine = machine.to_owned();
        decisions.push(Decision::Schedule { unit, machine });
        true
    };
    alone.retain(|unit| !place(unit));
    loop {
        let before = with_peers.len();
        with_peers.retain(|unit| !place(unit));
        if with_peers.len() == before {
            return decisions;
        }
    }
}

/// Checks a unit against each machine. The result is the number of other units there, or the reason
/// why the machine is unsuitable.
pub fn placement<'a>(
    cluster: &'a Cluster,
    unit: &Arc<Unit>,
) -> Vec<(&'a MachineObject, Result<usize, RejectReason>)> {
    let mut placements = Placements::of(cluster);
    let home = cluster.job(unit.name.as_str()).and_then(|job| job.target.as_deref());
    let group = placements.group(unit, home.unwrap_or_default());
    let verdict = |machine: &'a MachineObject| {
        let stays = home == Some(&machine.id) || unit.requirements.global;
        let fits = if stays {
            placements.fits(unit, &machine.id)
        } else {
            placements.accepts(&group, &machine.id)
        };
        (machine, fits.map(|()| placements.load(&machine.id).saturating_sub(stays.into())))
    };
    cluster.machines().values().map(verdict).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    use super::*;
    use crate::daemon::cluster::build;

    fn decide(cluster: &Cluster, absent: AbsentMachines) -> Vec<Decision> {
        super::decide(cluster, absent, 0)
    }

    fn cluster(machines: &[&str], units: &[(&str, &str)]) -> Cluster {
        let mut cluster = Cluster::default();
        for id in machines {
            build::machine(&mut cluster, id, &[("region", if *id == "m1" { "eu" } else { "us" })]);
        }
        for (name, fleet) in units {
            build::unit(&mut cluster, name, fleet);
        }
        cluster
    }

    fn apply(cluster: &mut Cluster, decisions: &[Decision]) {
        for decision in decisions {
            match decision {
                Decision::Unschedule { unit, .. } => build::target(cluster, unit, None),
                Decision::Schedule { unit, machine } => build::target(cluster, unit, Some(machine)),
            }
        }
    }

    /// Applies decisions until there are none, and returns the machine of each unit.
    fn settle(cluster: &mut Cluster) -> BTreeMap<String, String> {
        for _ in 0..8 {
            let decisions = decide(cluster, AbsentMachines::Dead);
            if decisions.is_empty() {
                break;
            }
            apply(cluster, &decisions);
        }
        assert_eq!(decide(cluster, AbsentMachines::Dead), [], "it must settle");
        let at = |(name, job): (&str, &Job)| Some((name.to_owned(), job.target.clone()?));
        cluster.jobs().filter_map(at).collect()
    }

    fn places(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(unit, id)| ((*unit).to_owned(), (*id).to_owned())).collect()
    }

    #[test]
    fn units_are_spread_over_machines() {
        let mut cluster =
            cluster(&["m2", "m1"], &[("c.service", ""), ("a.service", ""), ("b.service", "")]);
        let want = [("a.service", "m1"), ("b.service", "m2"), ("c.service", "m1")];
        assert_eq!(settle(&mut cluster), places(&want));
    }

    #[test]
    fn full_machine_keeps_its_units_and_gets_only_those_without_another_place() {
        let mut cluster = cluster(&["m1", "m2"], &[("a.service", "")]);
        settle(&mut cluster);
        build::full_disk(&mut cluster, "m1");
        for (name, fleet) in [("b", ""), ("c", ""), ("d", ""), ("e", "Conflicts=b.service")] {
            build::unit(&mut cluster, &format!("{name}.service"), fleet);
        }
        assert_eq!(
            settle(&mut cluster).values().collect::<Vec<_>>(),
            ["m1", "m2", "m2", "m2", "m1"]
        );
    }

    #[test]
    fn conflicting_units_get_a_machine_each() {
        let one = "Conflicts=e@*.service";
        let units: Vec<_> = ["e@1.service", "e@2.service", "e@3.service", "e@4.service"]
            .map(|name| (name, one))
            .into();
        let mut cluster = cluster(&["m1", "m2", "m3"], &units);
        let want = [("e@1.service", "m1"), ("e@2.service", "m2"), ("e@3.service", "m3")];
        assert_eq!(settle(&mut cluster), places(&want));
        let four = cluster.job("e@4.service").unwrap().unit.clone().unwrap();
        let verdicts = placement(&cluster, &four);
        let (machine, verdict) = &verdicts[1];
        assert_eq!(machine.id, "m2");
        let reason = verdict.as_ref().unwrap_err().to_string();
        assert_eq!(reason, "conflicts with `e@2.service`, which is here");
    }

    #[test]
    fn only_units_of_a_dead_machine_move() {
        let one = "Conflicts=e@*.service";
        let units = [("e@1.service", one), ("e@2.service", one), ("e@3.service", one)];
        let mut cluster = cluster(&["m1", "m2", "m3", "m4"], &units);
        settle(&mut cluster);
        cluster.assume(&fleet_api::wire::Key::Machine("m2".into()), None);
        assert_eq!(
            decide(&cluster, AbsentMachines::MayReturn),
            [],
            "the machine may register again"
        );
        let decisions = decide(&cluster, AbsentMachines::Dead);
        assert_eq!(
            decisions,
            [
                Decision::Unschedule {
                    unit: "e@2.service".into(),
                    machine: "m2".into(),
                    why: UnscheduleReason::MachineGone
                },
                Decision::Schedule { unit: "e@2.service".into(), machine: "m4".into() },
            ]
        );
    }

    #[test]
    fn conflict_holds_in_both_directions() {
        let mut cluster =
            cluster(&["m1"], &[("a.service", ""), ("b.service", "Conflicts=a.service")]);
        assert_eq!(settle(&mut cluster), places(&[("a.service", "m1")]));
        let mut cluster =
            self::cluster(&["m1"], &[("a.service", "Conflicts=b*"), ("b.service", "")]);
        assert_eq!(settle(&mut cluster), places(&[("a.service", "m1")]));
    }

    #[test]
    fn unit_follows_its_peer() {
        let units = [("a-ping.service", "MachineOf=b-pong.service"), ("b-pong.service", "")];
        let mut cluster = cluster(&["m1", "m2"], &units);
        let want = [("a-ping.service", "m1"), ("b-pong.service", "m1")];
        assert_eq!(settle(&mut cluster), places(&want));
        cluster.assume(&fleet_api::wire::Key::Machine("m1".into()), None);
        let want = [("a-ping.service", "m2"), ("b-pong.service", "m2")];
        assert_eq!(settle(&mut cluster), places(&want));
    }

    #[test]
    fn metadata_and_machine_id_are_required() {
        let units = [("a.service", "MachineMetadata=region=us"), ("b.service", "MachineID=m2")];
        let mut cluster = cluster(&["m1", "m2"], &units);
        let want = [("a.service", "m2"), ("b.service", "m2")];
        assert_eq!(settle(&mut cluster), places(&want));
        build::machine(&mut cluster, "m2", &[("region", "asia")]);
        assert_eq!(settle(&mut cluster), places(&[("b.service", "m2")]));
        let unit = cluster.job("a.service").unwrap().unit.clone().unwrap();
        let reasons: Vec<_> = placement(&cluster, &unit)
            .into_iter()
            .map(|(_, verdict)| verdict.unwrap_err().to_string())
            .collect();
        assert_eq!(reasons[0], "metadata `region` is `eu`, the unit asks for `us`");
        assert_eq!(reasons[1], "metadata `region` is `asia`, the unit asks for `us`");
    }

    #[test]
    fn inactive_unit_is_unscheduled() {
        let mut cluster = cluster(&["m1"], &[("a.service", "")]);
        settle(&mut cluster);
        build::target_state(&mut cluster, "a.service", JobState::Inactive);
        assert_eq!(settle(&mut cluster), places(&[]));
    }

    #[test]
    fn global_units_conflict_but_are_not_placed() {
        let units = [
            ("g.service", "Global=true\nMachineMetadata=region=eu\nConflicts=a.service"),
            ("a.service", ""),
            ("b.service", ""),
        ];
        let mut cluster = cluster(&["m1", "m2"], &units);
        let want = [("a.service", "m2"), ("b.service", "m1")];
        assert_eq!(settle(&mut cluster), places(&want));
    }

    #[test]
    fn replaced_unit_moves_to_another_machine() {
        let mut cluster = cluster(&["m1", "m2"], &[("replace.0.service", "")]);
        settle(&mut cluster);
        build::unit(&mut cluster, "kick0.service", "Replaces=replace.0.service");
        let want = [("kick0.service", "m1"), ("replace.0.service", "m2")];
        assert_eq!(settle(&mut cluster), places(&want));
    }

    #[test]
    fn only_one_of_two_mutual_replacements_is_placed() {
        let units = [("a.service", "Replaces=b.service"), ("b.service", "Replaces=a.service")];
        let mut cluster = cluster(&["m1", "m2"], &units);
        assert_eq!(settle(&mut cluster), places(&[("a.service", "m1")]));
    }

    #[test]
    fn unit_is_not_placed_while_it_runs_elsewhere() {
        let mut cluster = cluster(&["m1", "m2"], &[("a.service", "")]);
        build::state(&mut cluster, "a.service", "m1", Some("deactivating"));
        assert_eq!(decide(&cluster, AbsentMachines::Dead), []);
        build::state(&mut cluster, "a.service", "m1", None);
        assert_eq!(decide(&cluster, AbsentMachines::Dead).len(), 1);
        build::state(&mut cluster, "a.service", "gone", Some("active"));
        assert_eq!(
            decide(&cluster, AbsentMachines::Dead).len(),
            1,
            "the state from a dead machine does not count"
        );
    }

    #[test]
    fn template_and_unit_without_a_file_are_not_placed() {
        let mut cluster = cluster(&["m1"], &[("a@.service", "")]);
        cluster.assume(
            &fleet_api::wire::Key::JobObject("b.service".into()),
            Some(&format!(r#"{{"Name":"b.service","UnitHash":[{}]}}"#, ["9"; 20].join(","))),
        );
        build::target_state(&mut cluster, "b.service", JobState::Launched);
        assert_eq!(decide(&cluster, AbsentMachines::Dead), []);
    }

    fn requirements() -> impl Strategy<Value = String> {
        prop_oneof![
            Just(String::new()),
            "[a-d]".prop_map(|letter| format!("Conflicts={letter}*")),
            "[a-d]".prop_map(|letter| format!("MachineOf={letter}1.service")),
            Just("MachineMetadata=region=eu".to_owned()),
            Just("Global=true".to_owned()),
            "m[1-4]".prop_map(|id| format!("MachineID={id}")),
        ]
    }

    proptest! {
        #[test]
        fn unchanged_machines_need_no_check(
            changes in prop::collection::vec((0..5, "[a-d]1\\.service", requirements(), "m[1-3]"), 0..30),
        ) {
            let mut cluster = cluster(&["m1", "m2"], &[]);
            for (kind, unit, fleet, machine) in changes {
                settle(&mut cluster);
                let checked = cluster.revision();
                match kind {
                    0 => build::machine(&mut cluster, &machine, &[]),
                    1 => cluster.assume(&fleet_api::wire::Key::Machine(machine), None),
                    2 => cluster.assume(&fleet_api::wire::Key::JobObject(unit), None),
                    _ => drop(build::unit(&mut cluster, &unit, &fleet)),
                }
                prop_assert_eq!(super::decide(&cluster, AbsentMachines::Dead, checked), decide(&cluster, AbsentMachines::Dead));
            }
        }

        #[test]
        fn decisions_settle_on_suitable_machines(
            units in prop::collection::btree_map("[a-d][1-3]\\.service", requirements(), 0..10),
            machines in 0usize..4,
        ) {
            let units: Vec<_> = units.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
            let ids = &["m1", "m2", "m3", "m4"][..machines];
            let mut cluster = cluster(ids, &units);
            let places = settle(&mut cluster);
            let mut again = self::cluster(ids, &units);
            prop_assert_eq!(&settle(&mut again), &places, "the same input, the same places");
            let placements = Placements::of(&cluster);
            for (name, machine) in &places {
                let unit = cluster.job(name).unwrap().unit.clone().unwrap();
                prop_assert_eq!(placements.fits(&unit, machine), Ok(()));
            }
        }
    }
}
