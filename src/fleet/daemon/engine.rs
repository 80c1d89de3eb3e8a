//! Leader election and scheduling loop.
//!
//! The machine that holds the lease is the leader. It writes the decisions of `schedule` after each
//! relevant change, and renews the lease at every interval. Another machine
//! takes over when the lease expires, or earlier if the presence of the leader has expired.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::daemon::cluster::Cluster;
use crate::daemon::drain::{self, Drain};
use crate::daemon::lease::{self, LeaseAction, SchemaVersion, StoredLease};
use crate::daemon::registry::RegistryClient;
use crate::daemon::schedule::{AbsentMachines, Decision, Round, decide};
use crate::daemon::view::{ClusterView, Health, pause_after_round};
use crate::wire::registry::{ENGINE_VERSION, LeaseObject};
use rpc::keys::{Expect, KeysFailure};

/// Concurrent writes of decisions.
const CONCURRENT_WRITES_MAX: usize = 16;
/// Maximum number of decisions before the lease is checked again.
const DECISIONS_MAX: usize = 1_024;
/// Time limit for releasing the lease at the end.
const RELEASE_DEADLINE: Duration = Duration::from_secs(2);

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
    interval: Duration,
    held: Option<HeldLease>,
    drain: Drain,
    /// Revision of the cluster at which all scheduled units were on suitable machines.
    checked_revision: u64,
    /// Revision at which there was nothing to do.
    idle_revision: Option<u64>,
}

impl Engine {
    /// Returns the engine of a machine.
    pub fn new(
        machine: &str,
        registry: RegistryClient,
        view: Arc<ClusterView>,
        interval: Duration,
    ) -> Self {
        let (machine, drain) = (machine.to_owned(), Drain::default());
        Self {
            machine,
            registry,
            view,
            interval,
            held: None,
            drain,
            checked_revision: 0,
            idle_revision: None,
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
                () = tokio::time::sleep(drain::INTERVAL), if self.drain.is_active() => {}
                _ = every.tick() => {}
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = self.reconcile(&health) => {}
            }
            let fullest =
                self.view.read(|it| it.index().scheduled.values().map(|it| it.names.len()).max());
            pause_after_round(fullest.unwrap_or(0)).await;
        }
        self.release().await;
    }

    async fn reconcile(&mut self, health: &watch::Receiver<Health>) {
        let health_now = *health.borrow();
        if !health_now.live() || !self.view.read(|it| it.machines().contains_key(&self.machine)) {
            return;
        }
        let absent = if Instant::now() < health_now.grace_end {
            AbsentMachines::MayReturn
        } else {
            AbsentMachines::Dead
        };
        let Some(held) = self.ensure_lease(absent).await else { return };
        if Instant::now() < held.active_from {
            return;
        }
        let started = Instant::now();
        let (decisions, settled) = self.view.clone().read(|cluster| self.plan(cluster, absent));
        let applied =
            tokio::time::timeout_at(held.expires_at, self.apply(decisions, &settled)).await;
        self.registry.metrics().round_ended(started.elapsed());
        if applied.is_err() {
            tracing::warn!("the lease expired; remaining decisions dropped");
        }
        if started.elapsed() > self.interval {
            tracing::warn!(took = ?started.elapsed(), "scheduling took longer than the interval");
        }
    }

    /// Returns the next decisions, and the units whose requested move is over.
    fn plan(&mut self, cluster: &Cluster, absent: AbsentMachines) -> (Vec<Decision>, Vec<String>) {
        if self.idle_revision == Some(cluster.revision()) {
            return Default::default();
        }
        let (checked_revision, destinations) = (self.checked_revision, self.drain.destinations());
        let mut decisions = decide(cluster, &Round { absent, checked_revision, destinations });
        let is_checked = absent == AbsentMachines::Dead
            && decisions.iter().all(|decision| matches!(decision, Decision::Schedule { .. }));
        if is_checked {
            self.checked_revision = cluster.revision();
        }
        // Units that have no machine at all come first.
        if !decisions.is_empty() {
            decisions.truncate(DECISIONS_MAX);
            return (decisions, Vec::new());
        }
        let step = self.drain.next(cluster, Instant::now());
        if is_checked && !self.drain.is_active() && step.settled.is_empty() {
            self.idle_revision = Some(cluster.revision());
        }
        (step.leaving, step.settled)
    }

    /// Acquires or renews the lease. Returns it if this machine is the leader.
    async fn ensure_lease(&mut self, absent: AbsentMachines) -> Option<HeldLease> {
        if !self.may_lead().await {
            return None;
        }
        let now = Instant::now();
        if let Some(held) = self.held.filter(|held| now < held.expires_at) {
            return if now < held.renew_at { Some(held) } else { self.renew(held).await };
        }
        self.held = None;
        let other_machine_leads = self.view.read(|cluster| {
            cluster.leader().is_some_and(|leader| {
                let present = cluster.machines().contains_key(&leader.machine_id);
                leader.machine_id != self.machine
                    && leader.version >= ENGINE_VERSION
                    && (present || absent == AbsentMachines::MayReturn)
            })
        });
        if other_machine_leads {
            return None;
        }
        match self.elect(absent).await {
            Ok(held) => held,
            Err(failure) => {
                tracing::debug!(why = %failure, "lease not acquired");
                None
            }
        }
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
        match self.write_lease(Expect::Index(held.index), Duration::ZERO).await {
            Ok(renewed) => {
                let renewed = HeldLease { active_from: held.active_from, ..renewed };
                self.held = Some(renewed);
            }
            Err(KeysFailure::Refused(refusal)) => {
                tracing::warn!(why = %refusal, "lease lost");
                self.held = None;
            }
            // The lease stays valid until it expires, and the next round tries again.
            Err(failure) => tracing::debug!(why = %failure, "lease not renewed"),
        }
        self.held
    }

    async fn elect(&mut self, absent: AbsentMachines) -> Result<Option<HeldLease>, KeysFailure> {
        let found = self.registry.lease().await?;
        let is_gone = |found: &StoredLease| {
            let holder = &found.lease.machine_id;
            absent == AbsentMachines::Dead
                && self.view.read(|cluster| !cluster.machines().contains_key(holder))
        };
        let holder_is_gone = found.as_ref().is_some_and(is_gone);
        let (expect, wait) = match lease::next_action(found.as_ref(), &self.machine, holder_is_gone)
        {
            LeaseAction::Acquire => (Expect::Absent, Duration::ZERO),
            LeaseAction::TakeOver { index } => (Expect::Index(index), Duration::ZERO),
            LeaseAction::Steal { index, wait } => (Expect::Index(index), wait),
            LeaseAction::StandBy => return Ok(None),
        };
        let held = self.write_lease(expect, wait).await?;
        tracing::info!(machine = %self.machine, "engine leader elected");
        self.registry.metrics().elected();
        self.held = Some(held);
        Ok(self.held)
    }

    async fn write_lease(&self, expect: Expect, wait: Duration) -> Result<HeldLease, KeysFailure> {
        let lease = LeaseObject { machine_id: self.machine.clone(), version: ENGINE_VERSION };
        let ttl = lease::ttl(self.interval) + wait;
        // The TTL counts from before the request, so that the lease does not expire earlier than
        // expected.
        let sent_at = Instant::now();
        let index = self.registry.take_lease(&lease, ttl, expect).await?;
        // The next tick must find the renewal due, although it comes a little before a full interval.
        let (expires_at, renew_at) = (sent_at + ttl, sent_at + self.interval * 3 / 4);
        Ok(HeldLease { index, expires_at, renew_at, active_from: sent_at + wait })
    }

    /// Writes decisions. Units leave their old machines before others are scheduled.
    async fn apply(&self, decisions: Vec<Decision>, settled: &[String]) {
        for unit in settled {
            if let Err(failure) = self.registry.end_move(unit).await {
                tracing::debug!(%unit, why = %failure, "request for a move not removed; retrying");
            }
        }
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
        if let Err(failure) = written {
            tracing::warn!(?decision, why = %failure, "decision not written; retrying");
        }
    }

    async fn release(&mut self) {
        let Some(held) = self.held.take() else { return };
        if !self.view.health().borrow().up_to_date {
            return;
        }
        let release = self.registry.drop_lease(held.index);
        if !matches!(tokio::time::timeout(RELEASE_DEADLINE, release).await, Ok(Ok(()))) {
            tracing::debug!("lease not released; it will expire");
        }
    }
}
