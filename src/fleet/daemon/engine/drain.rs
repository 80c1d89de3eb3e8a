//! Moves units: away from machines that are being emptied, for a rebalance, and if restarts do not help them.
//!
//! The engine moves one unit of a kind at a time: of `web@1` and `web@2`, the second one leaves when the first is
//! healthy elsewhere. If it fails there, it returns, and no other unit leaves its machine. Each move is in the
//! registry, so another leader completes it.
//!
//! **Not here:** healthy instances of a deployed service, which `rollout` replaces.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::daemon::cluster::Cluster;
use crate::daemon::engine::orders::Order;
use crate::daemon::engine::schedule::{Decision, UnscheduleReason};
use crate::daemon::job::Unit;
use crate::daemon::placements::Placements;
use crate::daemon::registry::RegistryClient;
use crate::daemon::services::survey::Member;
use crate::daemon::view::Health;
use base::backoff::Backoff;
use fleet_api::wire::api::MetadataChange;
use fleet_api::wire::registry::{DRAIN, DRAIN_FOR_RESTART, Transit};
use fleet_api::wire::service_api::Condition;

/// Units that move at the same time.
const MOVES_MAX: usize = 8;

/// Time for a unit without `[X-Service]` to start elsewhere. It may have to pull an image.
const MOVE_TIMEOUT: Duration = Duration::from_mins(10);

/// Time for which such a unit must stay active there.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Delays between two moves of a unit that is healthy nowhere.
const SICK_DELAY: Duration = Duration::from_mins(1);
const SICK_DELAY_MAX: Duration = Duration::from_mins(30);

/// Interval of the engine while units move.
pub const INTERVAL: Duration = Duration::from_millis(250);

/// Times of a move, as this leader has seen it.
#[derive(Debug, Clone, Copy)]
struct Times {
    began: Instant,
    active_since: Option<Instant>,
}

/// Progress of a move.
#[derive(Debug)]
enum Progress {
    AtHome,
    OnItsWay,
    Over,
    Failed(String),
}

/// Moves units.
#[derive(Debug, Default)]
pub struct Drain {
    moving: BTreeMap<String, Times>,
    /// Units that were moved for their health, and the earliest time of their next move.
    sick: BTreeMap<String, (Instant, Backoff)>,
}

/// Changes of the registry in one round.
#[derive(Debug, Default)]
pub struct Step {
    /// Changes that are written first.
    pub orders: Vec<Order>,
    /// Changes of the machines of units.
    pub decisions: Vec<Decision>,
}

impl Step {
    fn leave(&mut self, unit: &str, machine: &str) {
        let unit = unit.to_owned();
        let machine = machine.to_owned();
        self.decisions.push(Decision::Unschedule { unit, machine, why: UnscheduleReason::Moves });
    }
}

impl Drain {
    /// Returns `true` while units are on their way.
    pub fn is_active(&self) -> bool {
        !self.moving.is_empty()
    }

    pub fn next(&mut self, cluster: &Cluster, now: Instant) -> Step {
        self.moving.retain(|unit, _| cluster.transits().contains_key(unit));
        self.sick.retain(|_, (next, _)| now < *next + SICK_DELAY_MAX);
        let mut step = Step::default();
        let mut placements = Placements::with_transits(cluster);
        for (name, transit) in cluster.transits() {
            match self.progress(cluster, &mut placements, name, transit, now) {
                Progress::AtHome => step.leave(name, &transit.from),
                Progress::OnItsWay => {}
                Progress::Over => step.orders.push(Order::Transit(name.clone(), None)),
                Progress::Failed(why) => return self.turn_back(cluster, transit, why),
            }
        }
        let drained = cluster.machines().values().filter(|machine| machine.is_drained());
        let drained = drained
            .flat_map(|machine| cluster.index().names_on(&machine.id))
            .map(|name| (name, None));
        let requested = cluster.moves().iter().map(|(name, to)| (name.as_str(), Some(to.as_str())));
        let is_due = |name: &&String| self.sick.get(*name).is_none_or(|(next, _)| now >= *next);
        let sick: Vec<_> = cluster
            .wanting_to_move()
            .iter()
            .filter(is_due)
            .map(|name| (name.as_str(), None))
            .collect();
        let mut kinds: BTreeSet<_> = self.moving.keys().map(|name| kind(name).to_owned()).collect();
        for (name, to) in drained.chain(requested).chain(sick) {
            let job = cluster.job(name).filter(|job| job.needs_machine());
            let found = job.and_then(|job| Some((job.unit.as_ref()?, job.target.as_deref()?)));
            let is_sick = cluster.wanting_to_move().contains(name);
            let is_replaced =
                found.is_some_and(|(unit, _)| cluster.services().owner(&unit.name).is_some());
            if self.moving.len() >= MOVES_MAX
                || kinds.contains(kind(name))
                || (is_replaced && !is_sick)
            {
                continue;
            }
            let Some((group, transit)) =
                found.and_then(|(unit, home)| begin(cluster, &mut placements, unit, home, to))
            else {
                step.orders.extend(to.map(|_| Order::EndMove(name.to_owned())));
                continue;
            };
            for unit in group {
                let must_work = Member::on(cluster, &unit, &transit.from).condition.is_ready();
                step.orders.push(Order::Transit(
                    unit.name.to_string(),
                    Some(Transit { must_work, ..transit.clone() }),
                ));
                self.moving.insert(unit.name.to_string(), Times { began: now, active_since: None });
                kinds.insert(kind(unit.name.as_str()).to_owned());
            }
            step.leave(name, &transit.from);
            if is_sick {
                let (next, backoff) = self
                    .sick
                    .entry(name.to_owned())
                    .or_insert((now, Backoff::new(SICK_DELAY, SICK_DELAY_MAX)));
                *next = now + backoff.next_wait();
            }
        }
        step
    }

    fn progress(
        &mut self,
        cluster: &Cluster,
        placements: &mut Placements<'_>,
        name: &str,
        transit: &Transit,
        now: Instant,
    ) -> Progress {
        let times =
            self.moving.entry(name.to_owned()).or_insert(Times { began: now, active_since: None });
        let job = cluster.job(name).filter(|job| job.needs_machine());
        let Some((job, unit)) = job.and_then(|job| Some((job, job.unit.as_ref()?))) else {
            return Progress::Over;
        };
        let machine = job.target.as_deref().unwrap_or_default();
        let member = Member::on(cluster, unit, machine);
        let timeout = unit.service.as_ref().map(|options| options.progress_timeout());
        let has_timed_out = now >= times.began + timeout.unwrap_or(MOVE_TIMEOUT);
        if !machine.is_empty() && machine == transit.from {
            let group = placements.group(unit, machine);
            let follows =
                unit.requirements.peers.iter().any(|peer| cluster.transits().contains_key(peer));
            return match placements.has(&transit.to)
                && placements.accepts(&group, &transit.to).is_ok()
            {
                _ if has_timed_out => Progress::Over,
                _ if follows => Progress::OnItsWay,
                true => Progress::AtHome,
                false => Progress::Over,
            };
        }
        let is_healthy = member.condition.is_ready();
        times.active_since = is_healthy.then(|| times.active_since.unwrap_or(now));
        let has_settled = times
            .active_since
            .is_some_and(|since| unit.service.is_some() || now >= since + SETTLE_TIME);
        let has_failed = member.condition.is_broken() || has_timed_out;
        let has_left = cluster.states().on(name, &transit.from).is_none() && !machine.is_empty();
        // One that did not work before may take hours, as a long job does.
        let needs_no_wait = member.condition == Condition::Stopped
            || (!transit.must_work
                && unit.service.is_none()
                && cluster.state(name, machine).is_some());
        if has_failed && transit.must_work && !is_healthy {
            Progress::Failed(member.describe(cluster))
        } else if has_failed || (has_left && (has_settled || needs_no_wait)) {
            Progress::Over
        } else {
            Progress::OnItsWay
        }
    }

    /// Stops the moves from a machine, and returns the units that took this way.
    fn turn_back(&mut self, cluster: &Cluster, failed: &Transit, why: String) -> Step {
        let mut orders = halt(cluster, &failed.from, why);
        for (name, _) in cluster
            .transits()
            .iter()
            .filter(|(_, transit)| (&transit.from, &transit.to) == (&failed.from, &failed.to))
        {
            let from = cluster
                .job(name)
                .and_then(|job| job.target.clone())
                .filter(|at| *at != failed.from);
            let back = Transit {
                from: from.unwrap_or_default(),
                to: failed.from.clone(),
                must_work: false,
            };
            orders.push(Order::Transit(name.clone(), Some(back)));
            self.moving.remove(name);
        }
        Step { orders, decisions: Vec::new() }
    }
}

/// Returns the orders that end the drain of a machine, and a rebalance.
pub fn halt(cluster: &Cluster, machine: &str, why: String) -> Vec<Order> {
    let requested = cluster.moves().keys().map(|unit| Order::EndMove(unit.clone()));
    [Order::Halt(machine.to_owned(), why)].into_iter().chain(requested).collect()
}

/// Finds a machine, `to` or any, for a unit with its followers. One that has done its work would do it again.
fn begin(
    cluster: &Cluster,
    placements: &mut Placements<'_>,
    unit: &Arc<Unit>,
    home: &str,
    to: Option<&str>,
) -> Option<(Vec<Arc<Unit>>, Transit)> {
    if cluster
        .state(unit.name.as_str(), home)
        .is_some_and(|state| state.has_ended && state.health.is_none())
    {
        return None;
    }
    let group = placements.group(unit, home);
    let next = placements.relocate(&group, home, |id, _| to.is_none_or(|to| to == id))?;
    Some((group, Transit { from: home.to_owned(), to: next.to_owned(), must_work: false }))
}

/// Returns the part of a name that all instances share.
fn kind(unit: &str) -> &str {
    unit.split_once('@').map_or(unit, |(template, _)| template)
}

/// Ends the drain of this machine if it was for a reboot, and this is another boot.
pub async fn end_after_reboot(
    registry: RegistryClient,
    machine: String,
    boot_id: String,
    stop: CancellationToken,
) {
    let view = registry.view();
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
    use std::assert_matches;

    use super::*;
    use crate::daemon::cluster::build;
    use crate::daemon::engine::schedule::{AbsentMachines, decide};
    use fleet_api::wire::Key;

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
        cluster.assume(&key, Some(reason));
    }

    /// Returns the units that leave now.
    fn leaving(drain: &mut Drain, cluster: &mut Cluster, now: Instant) -> Vec<String> {
        let Step { orders, decisions } = drain.next(cluster, now);
        let mut units = Vec::new();
        for order in orders {
            if let Order::Transit(unit, transit) = order {
                let value = transit.map(|transit| serde_json::json!(transit).to_string());
                cluster.assume(&Key::Transit(unit), value.as_deref());
            } else {
                assert_matches!(order, Order::Halt(..));
                self::drain(cluster, "");
            }
        }
        for decision in decisions {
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
        for decision in decide(cluster, AbsentMachines::Dead, 0) {
            let Decision::Schedule { unit, machine } = decision else { panic!("{decision:?}") };
            build::target(cluster, &unit, Some(&machine));
            build::state(cluster, &unit, &machine, Some("active"));
        }
    }

    #[test]
    fn instances_move_one_after_the_other() {
        let mut cluster =
            cluster(&[("db.service", ""), ("web@1.service", ""), ("web@2.service", "")]);
        build::machine(&mut cluster, "m2", &[]);
        let mut drain = Drain::default();
        let start = Instant::now();
        let mut at = |cluster: &mut Cluster, seconds| {
            leaving(&mut drain, cluster, start + SETTLE_TIME * seconds).join(" ")
        };
        assert_eq!(at(&mut cluster, 0), "db.service web@1.service");
        assert_eq!(at(&mut cluster, 100), "", "a slow start lets no other unit leave");
        arrive(&mut cluster);
        assert_eq!(
            [101, 102, 103].map(|seconds| at(&mut cluster, seconds)),
            ["", "", "web@2.service"]
        );
        arrive(&mut cluster);
        assert_eq!([104, 105].map(|seconds| at(&mut cluster, seconds)), ["", ""]);
        assert!(cluster.transits().is_empty());
        assert!(cluster.jobs().all(|(_, job)| job.target.as_deref() == Some("m2")));
    }

    #[tokio::test(start_paused = true)]
    async fn unit_that_fits_nowhere_else_stays() {
        let mut cluster = cluster(&[("a.service", "MachineID=m1"), ("b.service", "Global=true")]);
        build::machine(&mut cluster, "m2", &[]);
        assert_eq!(leaving(&mut Drain::default(), &mut cluster, Instant::now()), [""; 0]);
        let mut alone = self::cluster(&[("c.service", "")]);
        assert_eq!(leaving(&mut Drain::default(), &mut alone, Instant::now()), [""; 0]);
    }

    #[test]
    fn unit_that_does_not_start_in_time_returns_under_another_leader() {
        let mut cluster = cluster(&[("web@1.service", ""), ("web@2.service", "")]);
        build::machine(&mut cluster, "m2", &[]);
        let mut drain = Drain::default();
        let now = Instant::now();
        assert_eq!(leaving(&mut Drain::default(), &mut cluster, now), ["web@1.service"]);
        build::target(&mut cluster, "web@1.service", Some("m2"));
        let left = [now, now + MOVE_TIMEOUT, now + MOVE_TIMEOUT]
            .map(|now| leaving(&mut drain, &mut cluster, now).join(" "));
        assert_eq!(left, ["", "", "web@1.service"]);
        arrive(&mut cluster);
        assert!(cluster.jobs().all(|(_, job)| job.target.as_deref() == Some("m1")));
    }

    #[test]
    fn move_ends_when_the_old_state_is_gone() {
        let mut cluster = cluster(&[("a.service", "")]);
        build::machine(&mut cluster, "m2", &[]);
        let mut drain = Drain::default();
        let now = Instant::now();
        assert_eq!(leaving(&mut drain, &mut cluster, now), ["a.service"]);
        arrive(&mut cluster);
        for (seconds, old) in [(0, Some("inactive")), (5, Some("inactive")), (6, None)] {
            build::state(&mut cluster, "a.service", "m1", old);
            leaving(&mut drain, &mut cluster, now + SETTLE_TIME * seconds);
            assert_eq!(cluster.transits().is_empty(), old.is_none());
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
        assert_eq!(decide(&cluster, AbsentMachines::Dead, 0), []);
        drain(&mut cluster, "");
        assert_eq!(decide(&cluster, AbsentMachines::Dead, 0).len(), 1, "an empty reason is none");
    }
}
