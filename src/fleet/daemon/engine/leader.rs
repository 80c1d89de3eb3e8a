//! Leader election and scheduling loop.
//!
//! The machine that holds the lease is the leader. It writes the decisions of `schedule` after each
//! relevant change, and renews the lease at every interval. Another machine
//! takes over when the lease expires, or earlier if the leader is absent or silent. It also takes the
//! lease from an older engine while there is work that only ours can do.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::daemon::cluster::Cluster;
use crate::daemon::config::Config;
use crate::daemon::engine::drain::{self, Drain, Step};
use crate::daemon::engine::feeder::Feeder;
use crate::daemon::engine::generations;
use crate::daemon::engine::grants::Grants;
use crate::daemon::engine::lease::{self, LeaseAction, SchemaVersion, StoredLease};
use crate::daemon::engine::notices::{self, Notices};
use crate::daemon::engine::schedule::{AbsentMachines, Decision, decide};
use crate::daemon::job::Unit;
use crate::daemon::registry::RegistryClient;
use crate::daemon::services::rollout::Rollouts;
use crate::daemon::services::{Service, removal, runs};
use crate::daemon::stacks::rollout::StackRollouts;
use crate::daemon::view::{ClusterView, pause_after_round};
use base::clock::Clock;
use fleet_api::wire::registry::{ENGINE_VERSION, LeaseObject, MachineObject};
use rpc::keys::{Expect, KeysFailure};

/// Most units of a registry that a client reads whole. That saves it a round trip for each request.
const SMALL_UNITS_MAX: usize = 100;

/// Concurrent writes of decisions.
const CONCURRENT_WRITES_MAX: usize = 16;
/// Maximum number of decisions before the lease is checked again.
const DECISIONS_MAX: usize = 1_024;
/// Timeout for releasing the lease at the end.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// Lease that this machine holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct HeldLease {
    index: u64,
    expires_at: Instant,
    renew_at: Instant,
    /// Start of the scheduling. It is later than the election if the lease belonged to an older
    /// engine.
    active_from: Instant,
}

/// Schedules units while this machine is the leader.
#[derive(Debug)]
pub struct Engine {
    machine: String,
    registry: RegistryClient,
    view: Arc<ClusterView>,
    clock: Arc<dyn Clock>,
    interval: Duration,
    feeds_above: usize,
    held: Option<HeldLease>,
    drain: Drain,
    rollouts: Rollouts,
    stacks: StackRollouts,
    feeder: Feeder,
    routes: Notices,
    names: Notices,
    /// `None` if this daemon has no certificate: its store then has no workers.
    grants: Option<Grants>,
    /// Revision of the cluster at which all scheduled units were on suitable machines.
    checked_revision: u64,
    /// Revision at which there was nothing to do.
    idle_revision: Option<u64>,
    /// Queue of the written decisions, for the events.
    decided: mpsc::Sender<Decision>,
}

impl Engine {
    pub fn new(
        machine: &str,
        registry: RegistryClient,
        clock: Arc<dyn Clock>,
        config: &Config,
        decided: mpsc::Sender<Decision>,
    ) -> Self {
        Self {
            machine: machine.to_owned(),
            view: registry.view(),
            registry,
            clock,
            interval: config.engine_reconcile_interval,
            feeds_above: config.feeds_above,
            held: None,
            drain: Drain::default(),
            rollouts: Rollouts::default(),
            stacks: StackRollouts::default(),
            feeder: Feeder::default(),
            routes: Notices::default(),
            names: Notices::default(),
            grants: config.etcd_tls.certificate.as_ref().map(|_| Grants::default()),
            checked_revision: 0,
            idle_revision: None,
            decided,
        }
    }

    /// Runs until `stop`, then releases the lease.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut triggers = self.view.triggers();
        let mut health = self.view.health();
        let mut every = tokio::time::interval(self.interval);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let grace_end = health.borrow().grace_end;
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Ok(()) = health.changed() => {}
                Ok(()) = triggers.changed() => {}
                () = tokio::time::sleep_until(grace_end), if grace_end > Instant::now() => {}
                () = tokio::time::sleep(drain::INTERVAL), if self.is_busy() => {}
                _ = every.tick() => {}
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = self.reconcile() => {}
            }
            let fullest = self.view.read(|cluster| {
                cluster.index().scheduled.values().map(|units| units.names.len()).max()
            });
            pause_after_round(fullest.unwrap_or(0)).await;
        }
        self.release().await;
    }

    fn is_busy(&self) -> bool {
        self.held.is_some()
            && (self.drain.is_active()
                || self.feeder.is_behind()
                || self.routes.is_behind()
                || self.names.is_behind()
                || self.grants.as_ref().is_some_and(Grants::is_behind))
    }

    /// Returns how absent machines count at this moment, or `None` if this machine may not decide.
    /// The answer does not outlast an `await`: an outage of the store may begin and end in it.
    fn absent_machines(&self) -> Option<AbsentMachines> {
        let health = *self.view.health().borrow();
        let may_decide = health.knows_all()
            && self.view.read(|cluster| cluster.machines().contains_key(&self.machine));
        may_decide.then(|| {
            if Instant::now() < health.grace_end {
                AbsentMachines::MayReturn
            } else {
                AbsentMachines::Dead
            }
        })
    }

    fn is_settled(&self) -> bool {
        self.absent_machines() == Some(AbsentMachines::Dead)
    }

    async fn reconcile(&mut self) {
        if self.absent_machines().is_none() {
            return;
        }
        let Some(held) = self.ensure_lease().await else { return };
        if let Err(failure) = self.stacks.load(&self.registry).await {
            tracing::debug!(why = %failure, "units of a release not read; retrying");
        }
        let Some(absent) = self.absent_machines() else { return };
        if Instant::now() < held.active_from {
            return;
        }
        let started = Instant::now();
        let step = self.view.clone().read(|cluster| self.plan(cluster, absent));
        let applied = tokio::time::timeout_at(held.expires_at, self.apply(step)).await;
        self.registry.metrics().round_ended(started.elapsed());
        if applied.is_err() {
            tracing::warn!("the lease expired; remaining decisions dropped");
        }
        if started.elapsed() > self.interval {
            tracing::warn!(took = ?started.elapsed(), "scheduling took longer than the interval");
        }
    }

    /// Returns the next changes of the registry.
    fn plan(&mut self, cluster: &Cluster, absent: AbsentMachines) -> Step {
        if self.idle_revision == Some(cluster.revision()) {
            return Step::default();
        }

        let has_absent =
            cluster.index().scheduled.keys().any(|id| !cluster.machines().contains_key(id));
        if has_absent && absent == AbsentMachines::Dead {
            let mut orders = removal::of_replaced_losses(cluster);
            if !orders.is_empty() {
                orders.truncate(DECISIONS_MAX);
                return Step { orders, decisions: Vec::new() };
            }
        }

        let mut decisions = decide(cluster, absent, self.checked_revision);
        let is_checked = absent == AbsentMachines::Dead
            && decisions.iter().all(|decision| matches!(decision, Decision::Schedule { .. }));
        if is_checked {
            self.checked_revision = cluster.revision();
        }
        // Units that have no machine at all come first.
        if !decisions.is_empty() {
            decisions.truncate(DECISIONS_MAX);
            return Step { orders: Vec::new(), decisions };
        }
        // Machines that are on their way back would look like failures.
        if has_absent {
            return Step::default();
        }
        let mut orders = self.stacks.next(cluster);
        if orders.is_empty() {
            orders = self.rollouts.next(cluster, Instant::now());
        }
        if absent == AbsentMachines::Dead {
            orders.extend(generations::orders(cluster));
        }
        if !orders.is_empty() {
            return Step { orders, decisions: Vec::new() };
        }
        let step = self.drain.next(cluster, Instant::now());
        let waits = self.drain.is_active()
            || self.rollouts.is_active()
            || cluster.stacks().rolling().next().is_some()
            || !cluster.wanting_to_move().is_empty();
        if is_checked && !waits && step.orders.is_empty() {
            self.idle_revision = Some(cluster.revision());
        }
        step
    }

    /// Acquires or renews the lease. Returns it if this machine is the leader.
    async fn ensure_lease(&mut self) -> Option<HeldLease> {
        if !self.may_lead().await {
            return None;
        }
        let now = Instant::now();
        if let Some(held) = self.held.filter(|held| now < held.expires_at) {
            return if now < held.renew_at { Some(held) } else { self.renew(held).await };
        }
        self.held = None;
        let absent = self.absent_machines()?;
        let other_machine_leads = self.view.read(|cluster| {
            cluster.leader().is_some_and(|leader| {
                let present = cluster.machines().contains_key(&leader.machine_id);
                leader.machine_id != self.machine
                    && leader.version >= ENGINE_VERSION
                    && (present || absent == AbsentMachines::MayReturn)
                    && !cluster.is_silent(&leader.machine_id)
                    && !self.must_replace(cluster, leader)
            })
        });
        if other_machine_leads {
            return None;
        }
        match self.elect().await {
            Ok(held) => held,
            Err(failure) => {
                tracing::debug!(why = %failure, "lease not acquired");
                None
            }
        }
    }

    /// Returns `true` if the leader is an older engine, and there is work that it would never do.
    fn must_replace(&self, cluster: &Cluster, leader: &LeaseObject) -> bool {
        let machines = cluster.machines();
        let Some(holder) =
            machines.get(&leader.machine_id).filter(|_| leader.version <= ENGINE_VERSION)
        else {
            return false;
        };
        let has_unit = |rule: fn(&Unit) -> bool| cluster.units().any(|unit| rule(unit));
        let lacks_services = holder.room.is_none()
            && (machines.len() > self.feeds_above
                || cluster.services().all().next().is_some()
                || !cluster.moves().is_empty()
                || machines.values().any(MachineObject::is_drained)
                || has_unit(|unit| unit.service.is_some()));
        let lacks_secrets = self.grants.is_some()
            && !holder.features.secrets
            && (machines.values().any(|machine| machine.features.worker)
                || has_unit(|unit| !unit.requirements.secrets.is_empty()));
        let needs_stacks = |unit: &Unit| unit.is(|options| options.needs_stacks);
        let lacks_stacks = !holder.features.stacks
            && (has_unit(needs_stacks)
                || cluster
                    .services()
                    .all()
                    .filter_map(Service::next)
                    .any(|unit| needs_stacks(unit)));
        let lacks_fences = !holder.features.fences && has_unit(|unit| unit.requirements.fence);
        let lacks_generations = !holder.features.generations && !cluster.data().is_empty();
        let lacks_runs =
            !holder.features.runs && cluster.services().all().any(Service::has_schedule);
        let lacks_images = self.grants.is_some()
            && !holder.features.calls
            && has_unit(|unit| !unit.images.is_empty());
        let lacks_networks = machines.get(&self.machine).is_some_and(|own| own.features.networks)
            && !holder.features.networks
            && has_unit(Unit::is_isolated);
        let lacks_releases = !holder.features.releases
            && (cluster.stacks().rolling().next().is_some()
                || has_unit(|unit| unit.is(|options| options.stops_first)));
        [
            lacks_releases,
            lacks_networks,
            lacks_services,
            lacks_secrets,
            lacks_stacks,
            lacks_fences,
            lacks_generations,
            lacks_runs,
            lacks_images,
        ]
        .contains(&true)
    }

    /// Returns `true` if the engine version in the registry allows this machine to lead.
    async fn may_lead(&self) -> bool {
        let version = self.view.read(Cluster::engine_version);
        match lease::compare_version(version) {
            SchemaVersion::Current => true,
            SchemaVersion::Newer => {
                tracing::debug!(version, "the registry belongs to a newer engine; not leading");
                false
            }
            SchemaVersion::Older => {
                self.registry.raise_engine_version(version, ENGINE_VERSION).await.is_ok()
            }
        }
    }

    async fn renew(&mut self, held: HeldLease) -> Option<HeldLease> {
        let is_replaced =
            |it: &Cluster| it.leader().is_some_and(|lease| lease.machine_id != self.machine);
        match self.write_lease(Expect::Index(held.index), Duration::ZERO).await {
            Ok(renewed) => {
                let renewed = HeldLease { active_from: held.active_from, ..renewed };
                self.held = Some(renewed);
            }
            Err(KeysFailure::Refused(refusal)) => {
                tracing::warn!(why = %refusal, "lease lost");
                self.held = None;
            }
            // The others do not wait for the lease of a silent machine.
            Err(_) if self.view.read(is_replaced) => self.held = None,
            // The lease stays valid until it expires, and the next round tries again.
            Err(failure) => tracing::debug!(why = %failure, "lease not renewed"),
        }
        self.held
    }

    async fn elect(&mut self) -> Result<Option<HeldLease>, KeysFailure> {
        let found = self.registry.lease().await?;
        let is_gone = |found: &StoredLease| {
            let holder = &found.lease.machine_id;
            let is_absent = self.view.read(|cluster| !cluster.machines().contains_key(holder));
            let is_silent = self.view.read(|cluster| cluster.is_silent(holder));
            (is_absent && self.is_settled()) || (is_silent && found.is_neglected(self.interval))
        };
        let holder_is_gone = found.as_ref().is_some_and(is_gone);
        let (expect, wait) = match lease::next_action(found.as_ref(), &self.machine, holder_is_gone)
        {
            LeaseAction::Acquire => (Expect::Absent, Duration::ZERO),
            LeaseAction::TakeOver { index } => (Expect::Index(index), Duration::ZERO),
            LeaseAction::Steal { index, wait } => (Expect::Index(index), wait),
            LeaseAction::StandBy => match found.filter(|stored| {
                self.view.read(|cluster| self.must_replace(cluster, &stored.lease))
            }) {
                Some(older) => (Expect::Index(older.index), older.left),
                None => return Ok(None),
            },
        };
        (self.feeder, self.routes, self.names, self.rollouts, self.drain) = Default::default();
        self.grants = self.grants.take().map(|_| Grants::default());
        let held = self.write_lease(expect, wait).await?;
        tracing::info!(machine = %self.machine, "engine leader elected");
        self.registry.metrics().elected();
        self.held = Some(held);
        Ok(self.held)
    }

    async fn write_lease(&self, expect: Expect, wait: Duration) -> Result<HeldLease, KeysFailure> {
        let feeding = self.view.read(|cluster| self.feeder.promise(cluster));
        let is_large = self.view.read(|cluster| cluster.jobs().nth(SMALL_UNITS_MAX).is_some());
        let machine_id = self.machine.clone();
        let lease = LeaseObject { machine_id, version: ENGINE_VERSION, feeding, is_large };
        let ttl = lease::ttl(self.interval) + wait;
        // The TTL counts from before the request, so that the lease does not expire earlier than
        // expected.
        let sent_at = Instant::now();
        let index = self.registry.take_lease(&lease, ttl, expect).await?;
        // The next tick must find the renewal due, although it comes a little before a full interval.
        let expires_at = sent_at + ttl;
        let renew_at = sent_at + self.interval * 3 / 4;
        Ok(HeldLease { index, expires_at, renew_at, active_from: sent_at + wait })
    }

    /// Writes a step, and then the grants, feeds and notices. Units leave their old machines before others are scheduled.
    async fn apply(&mut self, Step { orders, decisions }: Step) {
        let written = async {
            for order in &orders {
                order.write(&self.registry).await?;
            }
            Ok::<_, KeysFailure>(())
        };
        match written.await {
            Ok(()) => self.write_all(decisions).await,
            Err(failure) => tracing::warn!(why = %failure, "change not written; retrying"),
        }
        let now = self.clock.now().as_secs();
        for order in self.view.read(|cluster| runs::orders(cluster, now)) {
            if let Err(failure) = order.write(&self.registry).await {
                tracing::debug!(why = %failure, "run of a job not written; retrying");
                break;
            }
        }
        let is_settled = self.is_settled();
        if let Some(grants) = &mut self.grants
            && let Err(failure) = grants.round(&self.view, &self.registry, is_settled).await
        {
            tracing::debug!(why = %failure, "grants not read; retrying");
        }
        let is_settled = self.is_settled();
        if let Err(failure) =
            self.feeder.round(&self.view, &self.registry, self.feeds_above, is_settled).await
        {
            tracing::debug!(why = %failure, "feeds not read; retrying");
        }
        let paths = self.registry.paths();
        let routes =
            self.routes.round(&self.view, &self.registry, &paths.routes(), notices::routes).await;
        let names =
            self.names.round(&self.view, &self.registry, &paths.names(), notices::names).await;
        if let Err(failure) = routes.and(names) {
            tracing::debug!(why = %failure, "routes or names not written; retrying");
        }
    }

    async fn write_all(&self, decisions: Vec<Decision>) {
        let (unschedule, schedule): (Vec<_>, Vec<_>) = decisions
            .into_iter()
            .partition(|decision| matches!(decision, Decision::Unschedule { .. }));
        for part in [unschedule, schedule] {
            let writes = stream::iter(part).map(|decision| self.write(decision));
            writes.buffer_unordered(CONCURRENT_WRITES_MAX).collect::<Vec<()>>().await;
        }
    }

    async fn write(&self, decision: Decision) {
        let written = match &decision {
            Decision::Unschedule { unit, machine, why } => {
                tracing::info!(%unit, %machine, reason = %why, "unit unscheduled");
                self.registry.unschedule(unit, machine).await
            }
            Decision::Schedule { unit, machine } => {
                tracing::info!(%unit, %machine, "unit scheduled");
                self.registry.schedule(unit, machine).await
            }
        };
        self.registry.metrics().decided(&decision, written.is_ok());
        match written {
            // The engine never waits for events.
            Ok(()) => drop(self.decided.try_send(decision)),
            Err(failure) => {
                tracing::warn!(?decision, why = %failure, "decision not written; retrying");
            }
        }
    }

    async fn release(&mut self) {
        let Some(held) = self.held.take() else { return };
        if !self.view.health().borrow().up_to_date {
            return;
        }
        let release = self.registry.drop_lease(held.index);
        if !matches!(tokio::time::timeout(RELEASE_TIMEOUT, release).await, Ok(Ok(()))) {
            tracing::debug!("lease not released; it will expire");
        }
    }
}
