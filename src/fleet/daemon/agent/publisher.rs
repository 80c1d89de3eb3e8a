//! Publishes the states of this machine's units, and heartbeats for launched ones.
//!
//! The publisher reads a state when systemd reports a change, writes it if it differs, and renews
//! it before it expires. It also repairs its keys: a daemon of CoreOS deletes the states of all machines
//! when it unloads a unit, and keys expire during an outage. While systemd does not answer, as during a slow
//! `daemon-reload`, the last states are renewed: the leader would take an instance without a state off the lists.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::daemon::agent::LoadedUnits;
use crate::daemon::agent::drop_ins::DropIns;
use crate::daemon::agent::plan::LoadedUnit;
use crate::daemon::agent::reasons::Reasons;
use crate::daemon::cluster::Cluster;
use crate::daemon::registry::RegistryClient;
use crate::daemon::view::{ClusterView, pause_after_round};
use base::exit::chain;
use base::systemd::{Change, Changes, Systemd, SystemdError, UnitName, UnitState};
use fleet_api::wire::registry::{HealthReport, MachineObject, StateObject};
use fleet_api::wire::stack::is_helper;
use rpc::keys::KeysFailure;
use rpc::wire::keys_v2::Code;

const CONCURRENT_WRITES_MAX: usize = 8;
/// Delay after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Number of states in a cluster beyond which their TTL grows: the most that CoreOS's fleet supports.
const STATES_PER_TTL: usize = 1_000;
/// TTLs up to this length are renewed after half of their time.
const SHORT_TTL: Duration = Duration::from_secs(10);
/// Divisor of the TTL for the wait until systemd counts as busy. Renewals begin with a fifth of the TTL left.
const BUSY_DIVISOR: u32 = 20;

/// Returns the interval for renewing unchanged states.
pub fn renewal_interval(ttl: Duration) -> Duration {
    if ttl > SHORT_TTL { ttl * 4 / 5 } else { ttl / 2 }
}

/// Returns the TTL of a state in a cluster with so many, so that renewals load the store no more than in a
/// small one. The leader removes the states of a dead machine.
pub fn state_ttl(agent_ttl: Duration, states: usize) -> Duration {
    agent_ttl
        .saturating_mul(u32::try_from(states.div_ceil(STATES_PER_TTL)).unwrap_or(u32::MAX).max(1))
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Published {
    state: StateObject,
    loaded: LoadedUnit,
    /// Time at which all keys must be written again.
    renew_at: Instant,
}

/// Update of one unit's registry entries.
#[derive(Debug)]
struct StateUpdate {
    unit: String,
    loaded: Option<(LoadedUnit, StateObject)>,
    /// Published state; `None` if all keys must be written.
    before: Option<Published>,
}

/// Publishes states and heartbeats.
#[derive(Debug)]
pub struct Publisher {
    machine: String,
    registry: RegistryClient,
    view: Arc<ClusterView>,
    systemd: Arc<dyn Systemd>,
    drop_ins: DropIns,
    ttl: Duration,
    loaded_units: watch::Receiver<LoadedUnits>,
    published: BTreeMap<String, Published>,
    dirty: BTreeSet<String>,
    /// The agent's errors at the last round.
    start_errors: Arc<BTreeMap<String, String>>,
    /// The monitor's reports at the last round.
    reports: Arc<BTreeMap<String, HealthReport>>,
    reasons: Reasons,
}

impl Publisher {
    pub fn new(
        machine: &str,
        registry: RegistryClient,
        systemd: Arc<dyn Systemd>,
        drop_ins: DropIns,
        ttl: Duration,
        loaded_units: watch::Receiver<LoadedUnits>,
    ) -> Self {
        Self {
            machine: machine.to_owned(),
            view: registry.view(),
            registry,
            systemd,
            drop_ins,
            ttl,
            loaded_units,
            published: BTreeMap::new(),
            dirty: BTreeSet::new(),
            start_errors: Arc::default(),
            reports: Arc::default(),
            reasons: Reasons::default(),
        }
    }

    /// Publishes from the time at which the agent knows its units. Never returns.
    pub async fn run(mut self) {
        self.loaded_units.changed().await.ok();
        let mut health = self.view.health();
        let mut revision = 0;
        let mut changes: Option<Changes> = None;
        loop {
            if changes.is_none() {
                changes = self.systemd.changes().await.ok();
                self.mark_all_dirty();
            }
            let mut wake = Instant::now() + if changes.is_some() { self.ttl } else { RETRY_DELAY };
            if health.borrow_and_update().live() {
                if let Err(error) = self.publish().await {
                    tracing::debug!(why = %chain(&error), "states not published; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                let renewals = self.published.values().map(|state| state.renew_at);
                wake = renewals.fold(wake, Instant::min);
            }
            pause_after_round(self.published.len()).await;
            tokio::select! {
                biased;
                change = next(&mut changes) => self.record_changes(change, &mut changes),
                Ok(()) = health.changed() => {}
                Ok(()) = self.loaded_units.changed() => {}
                () = self.view.machine_changed(&self.machine, &mut revision) => {}
                () = tokio::time::sleep_until(wake) => {}
            }
        }
    }

    /// Marks the units of all pending changes as dirty.
    fn record_changes(&mut self, first: Option<Change>, changes: &mut Option<Changes>) {
        let mut change = first;
        loop {
            match change {
                None => {
                    *changes = None;
                    return;
                }
                Some(Change::Unit(unit)) => drop(self.dirty.insert(unit)),
                Some(Change::Overrun) => self.mark_all_dirty(),
            }
            let Some(Some(more)) = next(changes).now_or_never() else { return };
            change = Some(more);
        }
    }

    fn mark_all_dirty(&mut self) {
        self.dirty.extend(self.loaded_units.borrow().units.keys().cloned());
    }

    async fn publish(&mut self) -> Result<(), PublishError> {
        let LoadedUnits { units: loaded_units, start_errors, reports } =
            self.loaded_units.borrow_and_update().clone();
        if start_errors != self.start_errors {
            self.dirty.extend(start_errors.keys().chain(self.start_errors.keys()).cloned());
            self.start_errors = start_errors;
        }
        let changed = reports
            .keys()
            .chain(self.reports.keys())
            .filter(|unit| reports.get(*unit) != self.reports.get(*unit));
        self.dirty.extend(changed.cloned());
        self.reports = reports;
        let now = Instant::now();
        let (gone, intact, ttl) = self.view.read(|cluster| {
            let stored = cluster.states().by_machine().get(&self.machine).into_iter().flatten();
            let known = stored.chain(self.published.keys());
            let gone: BTreeSet<_> =
                known.filter(|unit| !loaded_units.contains_key(*unit)).cloned().collect();
            let all = self.published.iter().map(|(unit, state)| (unit.as_str(), state));
            let intact: BTreeMap<_, _> = all
                .filter(|(unit, state)| now < state.renew_at && state.is_in(cluster, unit))
                .collect();
            (gone, intact, state_ttl(self.ttl, cluster.state_count()))
        });
        let outdated = loaded_units.iter().filter(|(unit, loaded)| {
            self.dirty.contains(*unit)
                || intact.get(unit.as_str()).is_none_or(|published| published.loaded != **loaded)
        });
        let outdated: Vec<_> =
            outdated.filter_map(|(unit, _)| UnitName::parse(unit).ok()).collect();
        let read = read_states(&*self.systemd, &mut self.reasons, &outdated, &self.start_errors);
        let renew = async {
            tokio::time::sleep(self.ttl / BUSY_DIVISOR).await;
            loop {
                let units = self.loaded_units.borrow().units.clone();
                for (unit, Published { state, loaded, .. }) in &self.published {
                    if units.get(unit) == Some(loaded) {
                        let loaded = Some((*loaded, state.clone()));
                        let update = StateUpdate { unit: unit.clone(), loaded, before: None };
                        update.write(&self.registry, &self.machine, ttl).await.ok();
                    }
                }
                tokio::time::sleep(ttl / 4).await;
            }
        };
        let states = tokio::select! {
            biased;
            read = read => read?,
            never = renew => never,
        };
        self.dirty.clear();
        let mut updates = Vec::new();
        for unit in gone {
            self.reasons.forget(&unit);
            updates.push(StateUpdate { unit, loaded: None, before: None });
        }
        for (unit, state, reason) in states {
            let Some(&loaded) = loaded_units.get(unit.as_str()) else { continue };
            let before = intact.get(unit.as_str()).copied().cloned();
            let loaded = Some((loaded, self.state_object(&loaded, &unit, &state, reason)));
            updates.push(StateUpdate { unit: unit.to_string(), loaded, before });
        }
        self.write(updates, now + renewal_interval(ttl), ttl).await
    }

    fn state_object(
        &self,
        loaded: &LoadedUnit,
        unit: &UnitName,
        state: &UnitState,
        reason: String,
    ) -> StateObject {
        let answers =
            fleet_api::wire::UnitName::parse(unit.as_str()).is_ok_and(|name| is_helper(&name));
        StateObject {
            output: if answers { self.drop_ins.output(unit.as_str()) } else { String::new() },
            has_ended: loaded.has_started && state.active == "inactive",
            health: self
                .reports
                .get(unit.as_str())
                .filter(|_| loaded.launched)
                .cloned()
                .map(Box::new),
            load_state: state.load.clone(),
            active_state: state.active.clone(),
            sub_state: state.sub.clone(),
            machine_state: MachineObject { id: self.machine.clone(), ..MachineObject::default() },
            unit_hash: loaded.hash.to_string(),
            reason,
        }
    }

    async fn write(
        &mut self,
        updates: Vec<StateUpdate>,
        renew_at: Instant,
        ttl: Duration,
    ) -> Result<(), PublishError> {
        // After a failure, the next round writes all keys of the remaining units.
        for update in &updates {
            self.published.remove(&update.unit);
        }
        let registry = &self.registry;
        let machine = self.machine.as_str();
        let mut writes = stream::iter(updates)
            .map(
                |update| async move { update.write(registry, machine, ttl).await.map(|()| update) },
            )
            .buffer_unordered(CONCURRENT_WRITES_MAX);
        let mut refusal = Ok(());
        while let Some(written) = writes.next().await {
            let update = match written {
                // A worker is refused the state of a unit that it is about to lose. The others must not expire.
                Err(source) if source.is(Code::Unauthorized) => {
                    refusal = Err(PublishError::Store(source));
                    continue;
                }
                written => written?,
            };
            if let Some((loaded, state)) = update.loaded {
                let renew_at =
                    update.before.map_or(renew_at, |before| before.renew_at.min(renew_at));
                self.published.insert(update.unit, Published { state, loaded, renew_at });
            }
        }
        refusal
    }
}

/// Asks systemd for the states of units, each with the reason for which it does not run.
async fn read_states(
    systemd: &dyn Systemd,
    reasons: &mut Reasons,
    units: &[UnitName],
    start_errors: &BTreeMap<String, String>,
) -> Result<Vec<(UnitName, UnitState, String)>, SystemdError> {
    let mut all = Vec::new();
    if !units.is_empty() {
        for (unit, state) in systemd.states(units).await? {
            let reason =
                reasons.find(systemd, &unit, &state, start_errors.get(unit.as_str())).await;
            all.push((unit, state, reason));
        }
    }
    Ok(all)
}

impl Published {
    /// Returns `true` if the registry still has the keys.
    fn is_in(&self, cluster: &Cluster, unit: &str) -> bool {
        let machine = &self.state.machine_state.id;
        let own_job = cluster.job(unit).filter(|job| job.target.as_ref() == Some(machine));
        let lacks_heartbeat =
            self.loaded.launched && own_job.is_some_and(|job| job.heartbeat != job.target);
        !lacks_heartbeat && cluster.states().on(unit, machine) == Some(&self.state)
    }
}

impl StateUpdate {
    async fn write(
        &self,
        registry: &RegistryClient,
        machine: &str,
        ttl: Duration,
    ) -> Result<(), KeysFailure> {
        let Some((loaded, state)) = &self.loaded else {
            return registry.remove_state(&self.unit, machine).await;
        };
        if self.before.as_ref().is_none_or(|before| before.loaded.launched != loaded.launched) {
            if loaded.launched {
                registry.heartbeat(&self.unit, machine, ttl).await?;
            } else {
                registry.clear_heartbeat(&self.unit, machine).await?;
            }
        }
        if self.before.as_ref().is_none_or(|before| before.state != *state) {
            registry.save_state(&self.unit, state, ttl).await?;
        }
        Ok(())
    }
}

/// States were not published.
#[derive(Debug, thiserror::Error)]
enum PublishError {
    #[error(transparent)]
    States(#[from] SystemdError),
    #[error(transparent)]
    Store(#[from] KeysFailure),
}

async fn next(changes: &mut Option<Changes>) -> Option<Change> {
    match changes {
        Some(changes) => changes.next().await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_of_a_large_cluster_live_longer() {
        let seconds = |states| state_ttl(Duration::from_secs(30), states).as_secs();
        assert_eq!([0, 1_000, 1_001, 100_000].map(seconds), [30, 30, 60, 3_000]);
    }

    #[test]
    fn renewal_interval_follows_the_ttl() {
        assert_eq!(renewal_interval(Duration::from_secs(30)), Duration::from_secs(24));
        assert_eq!(renewal_interval(Duration::from_secs(10)), Duration::from_secs(5));
        assert_eq!(renewal_interval(Duration::from_secs(3)), Duration::from_millis(1500));
    }
}
