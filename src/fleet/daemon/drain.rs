//! Moves units away from machines that are being emptied, and carries out the moves of a rebalance.
//!
//! The engine moves one unit of a kind at a time: of `web@1` and `web@2`, the second one leaves when the first
//! runs elsewhere. So a service with two instances always has one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::daemon::cluster::Cluster;
use crate::daemon::placements::Placements;
use crate::daemon::registry::RegistryClient;
use crate::daemon::schedule::{Decision, UnscheduleReason};
use crate::daemon::view::{ClusterView, Health};
use crate::wire::api::MetadataChange;
use crate::wire::registry::{DRAIN, DRAIN_FOR_RESTART, JobState};

/// Units that move at the same time.
const MOVES_MAX: usize = 8;
/// Time for a unit to start elsewhere. Afterwards the next one leaves.
const MOVE_DEADLINE: Duration = Duration::from_secs(30);
/// Interval of the engine while units move.
pub const INTERVAL: Duration = Duration::from_millis(250);

/// Units on their way.
#[derive(Debug, Default)]
pub struct Drain {
    /// Units, the time at which they left, and their destination.
    moving: BTreeMap<String, (Instant, String)>,
}

/// Next step of the moves.
#[derive(Debug, Default)]
pub struct Step {
    /// Units that leave their machines now.
    pub leaving: Vec<Decision>,
    /// Units whose requested move is done or impossible.
    pub settled: Vec<String>,
}

impl Drain {
    /// Returns `true` while units are on their way.
    pub fn is_active(&self) -> bool {
        !self.moving.is_empty()
    }

    /// Returns the machines to which units are on their way.
    pub fn destinations(&self) -> BTreeMap<&str, &str> {
        self.moving.iter().map(|(unit, (_, to))| (unit.as_str(), to.as_str())).collect()
    }

    /// Returns the next step.
    pub fn next(&mut self, cluster: &Cluster, now: Instant) -> Step {
        self.moving.retain(|unit, (since, _)| {
            now.duration_since(*since) < MOVE_DEADLINE && !has_arrived(cluster, unit)
        });
        let mut placements = Placements::of(cluster);
        // Units without a machine must still fit their destination when they arrive.
        for (name, (_, to)) in &self.moving {
            if let Some(unit) = cluster.job(name).and_then(|job| job.unit.as_ref()) {
                placements.add(unit, to);
            }
        }
        let drained = cluster.machines().values().filter(|machine| machine.is_drained());
        let drained =
            drained.flat_map(|it| cluster.index().names_on(&it.id)).map(|name| (name, None));
        let requested = cluster.moves().iter().map(|(name, to)| (name.as_str(), Some(to.as_str())));
        let mut step = Step::default();
        for (name, to) in drained.chain(requested) {
            if self.moving.len() >= MOVES_MAX {
                break;
            }
            if self.moving.keys().any(|other| kind(other) == kind(name)) {
                continue;
            }
            match self.start(cluster, &mut placements, name, to, now) {
                Some(decision) => step.leaving.push(decision),
                None => step.settled.extend(to.map(|_| name.to_owned())),
            }
        }
        step
    }

    /// Starts to move a unit with its followers to the machine `to`, or to any, if they can run there.
    fn start(
        &mut self,
        cluster: &Cluster,
        placements: &mut Placements<'_>,
        name: &str,
        to: Option<&str>,
        now: Instant,
    ) -> Option<Decision> {
        let job = cluster.job(name).filter(|job| job.needs_machine())?;
        let home = job.target.as_deref()?;
        let group = placements.group(job.unit.as_ref()?, home);
        let next = placements.relocate(&group, home, |id, _| to.is_none_or(|to| to == id))?;
        self.moving
            .extend(group.iter().map(|unit| (unit.name.to_string(), (now, next.to_owned()))));
        let why = to.map_or(UnscheduleReason::Drained, |_| UnscheduleReason::Rebalanced);
        Some(Decision::Unschedule { unit: name.to_owned(), machine: home.to_owned(), why })
    }
}

/// Returns the part of a name that all instances share.
fn kind(unit: &str) -> &str {
    unit.split_once('@').map_or(unit, |(template, _)| template)
}

/// Returns `true` if the unit has started on its new machine, and the old one no longer lists it.
fn has_arrived(cluster: &Cluster, unit: &str) -> bool {
    let Some(job) = cluster.job(unit) else { return true };
    let Some(target) = &job.target else { return job.target_state == JobState::Inactive };
    if cluster.states().current(unit).iter().any(|state| state.machine_state.id != *target) {
        return false;
    }
    let active = cluster.state(unit, target).map(|state| state.active_state.as_str());
    job.target_state != JobState::Launched || matches!(active, Some("active" | "failed"))
}

/// Ends the drain of this machine if it was for a restart, and this is another boot.
pub async fn end_after_restart(
    view: Arc<ClusterView>,
    registry: RegistryClient,
    machine: String,
    boot_id: String,
    stop: CancellationToken,
) {
    let mut health = view.health();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            is_live = async { health.wait_for(Health::live).await.is_ok() } => {
                if !is_live {
                    return;
                }
            }
        }
        let reason = view.read(|cluster| cluster.dynamic_metadata(&machine)?.get(DRAIN).cloned());
        let boot = reason.as_ref().and_then(|reason| reason.strip_prefix(DRAIN_FOR_RESTART));
        if boot.is_none_or(|before| before == boot_id) {
            return;
        }
        let change =
            MetadataChange { machine: machine.clone(), key: DRAIN.to_owned(), value: None };
        match registry.set_metadata(&change).await {
            Ok(()) => {
                tracing::info!("this machine is back and gets units again");
                return;
            }
            Err(failure) => tracing::debug!(why = %failure, "drain not ended; retrying"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::cluster::build;
    use crate::daemon::schedule::{AbsentMachines, Round, decide};
    use crate::wire::Key;

    /// Units on `m1`, which is then drained.
    fn cluster(units: &[(&str, &str)]) -> Cluster {
        let mut cluster = Cluster::default();
        build::machine(&mut cluster, "m1", &[]);
        for (name, fleet) in units {
            build::unit(&mut cluster, name, fleet);
            build::target(&mut cluster, name, Some("m1"));
            build::state(&mut cluster, name, "m1", Some("active"));
        }
        drain(&mut cluster, "restart-boot");
        cluster
    }

    fn drain(cluster: &mut Cluster, reason: &str) {
        let key = Key::Metadata { machine: "m1".into(), key: DRAIN.into() };
        build::put(cluster, &key, Some(reason));
    }

    /// Returns the units that leave now.
    fn leaving(drain: &mut Drain, cluster: &mut Cluster, now: Instant) -> Vec<String> {
        let mut units = Vec::new();
        for decision in drain.next(cluster, now).leaving {
            let Decision::Unschedule { unit, machine, .. } = decision else {
                panic!("{decision:?}")
            };
            build::target(cluster, &unit, None);
            build::state(cluster, &unit, &machine, None);
            units.push(unit);
        }
        units
    }

    /// Schedules the units without a machine, and starts them.
    fn arrive(cluster: &mut Cluster) {
        for decision in decide(cluster, &Round::full(AbsentMachines::Dead)) {
            let Decision::Schedule { unit, machine } = decision else { panic!("{decision:?}") };
            build::target(cluster, &unit, Some(&machine));
            build::state(cluster, &unit, &machine, Some("active"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn instances_move_one_after_the_other() {
        let mut cluster =
            cluster(&[("db.service", ""), ("web@1.service", ""), ("web@2.service", "")]);
        build::machine(&mut cluster, "m2", &[]);
        let (mut drain, now) = (Drain::default(), Instant::now());
        assert_eq!(leaving(&mut drain, &mut cluster, now), ["db.service", "web@1.service"]);
        assert!(leaving(&mut drain, &mut cluster, now).is_empty());
        arrive(&mut cluster);
        assert_eq!(leaving(&mut drain, &mut cluster, now), ["web@2.service"]);
        arrive(&mut cluster);
        assert!(leaving(&mut drain, &mut cluster, now).is_empty());
        assert!(!drain.is_active());
        assert!(cluster.jobs().all(|(_, job)| job.target.as_deref() == Some("m2")));
    }

    #[tokio::test(start_paused = true)]
    async fn unit_that_fits_nowhere_else_stays() {
        let mut cluster = cluster(&[("a.service", "MachineID=m1"), ("b.service", "Global=true")]);
        build::machine(&mut cluster, "m2", &[]);
        assert!(leaving(&mut Drain::default(), &mut cluster, Instant::now()).is_empty());
        let mut alone = self::cluster(&[("c.service", "")]);
        assert!(leaving(&mut Drain::default(), &mut alone, Instant::now()).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn unit_that_does_not_start_delays_others_for_a_while() {
        let mut cluster = cluster(&[("web@1.service", ""), ("web@2.service", "")]);
        build::machine(&mut cluster, "m2", &[]);
        let (mut drain, now) = (Drain::default(), Instant::now());
        assert_eq!(leaving(&mut drain, &mut cluster, now), ["web@1.service"]);
        assert!(leaving(&mut drain, &mut cluster, now + MOVE_DEADLINE / 2).is_empty());
        assert_eq!(leaving(&mut drain, &mut cluster, now + MOVE_DEADLINE), ["web@2.service"]);
    }

    #[test]
    fn move_ends_when_the_old_state_is_gone() {
        let mut cluster = cluster(&[("a.service", "")]);
        build::machine(&mut cluster, "m2", &[]);
        let (mut drain, now) = (Drain::default(), Instant::now());
        assert_eq!(leaving(&mut drain, &mut cluster, now), ["a.service"]);
        arrive(&mut cluster);
        for old in [Some("inactive"), None] {
            build::state(&mut cluster, "a.service", "m1", old);
            drain.next(&cluster, now);
            assert_eq!(drain.is_active(), old.is_some());
        }
    }

    #[test]
    fn units_that_must_stay_block_no_others() {
        let follower = ("c.service", "MachineOf=b.service\nConflicts=other.service");
        let mut cluster = cluster(&[
            ("a@1.service", "MachineID=m1"),
            ("a@2.service", ""),
            ("b.service", ""),
            follower,
        ]);
        build::machine(&mut cluster, "m2", &[]);
        build::unit(&mut cluster, "other.service", "");
        arrive(&mut cluster);
        assert_eq!(leaving(&mut Drain::default(), &mut cluster, Instant::now()), ["a@2.service"]);
    }

    #[test]
    fn new_units_avoid_the_machine() {
        let mut cluster = cluster(&[]);
        build::unit(&mut cluster, "a.service", "");
        assert!(decide(&cluster, &Round::full(AbsentMachines::Dead)).is_empty());
        drain(&mut cluster, "");
        assert_eq!(
            decide(&cluster, &Round::full(AbsentMachines::Dead)).len(),
            1,
            "an empty reason is none"
        );
    }
}
