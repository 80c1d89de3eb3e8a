//! Shared view of the cluster, and the health of the connection to it.
//!
//! ```text
//!   source ───────────▶ Cluster ──▶ engine, agent (triggered)      presence ──▶ Health
//!                          ▲        server (reads)
//!   own writes ────────────┘
//! ```
//! The lock is held for one read or update, never across an `await`.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::daemon::cluster::{Cluster, Impact};
use crate::daemon::restores::Restores;
use base::clock::{Clock as _, SystemClock};
use base::tasks::Tasks;
use fleet_api::wire::RegistryPaths;
use rpc::keys::Keys;
use rpc::mirror::{self, Change};

/// Time for machines to register again after an outage of the store. Each does so within a second.
const RETURN_GRACE: Duration = Duration::from_secs(3);
/// The same after an outage in which registrations have expired. Daemons of CoreOS's fleet then double
/// their delays, and were seen to need up to 16 s.
const LONG_RETURN_GRACE: Duration = Duration::from_secs(17);
/// Time without events after which the store is checked. By default, the lease changes every 2 s.
const SILENCE: Duration = Duration::from_secs(3);
/// Shortest pause of a task after a round.
const ROUND_PAUSE: Duration = Duration::from_millis(10);
/// Longest pause. It must not delay the renewal of a lease or a state too much.
const ROUND_PAUSE_MAX: Duration = Duration::from_millis(500);
/// Further pause for each unit of a machine: about a hundred times what a round needs for it.
const PAUSE_PER_UNIT: Duration = Duration::from_micros(150);

/// Time for which a daemon of a large cluster keeps the whole registry after a client's request.
const DEMAND_TIME: Duration = Duration::from_mins(5);

/// Maximum number of changes that are applied before other tasks can read the cluster.
const BATCH_MAX: usize = 1_024;

/// Health of the connection to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Health {
    /// `true` if the view is up to date with the store.
    pub up_to_date: bool,
    /// `true` if this machine is registered.
    pub present: bool,
    /// `true` if the view has the whole registry, and not only this machine's feed.
    pub is_whole: bool,
    /// Time until which absent machines may be on their way back from an outage of the store.
    pub grace_end: Instant,
    /// Start of the last outage.
    lost_at: Instant,
}

impl Health {
    /// Returns `true` if the daemon may act on its own units.
    pub fn live(&self) -> bool {
        self.up_to_date && self.present
    }

    /// Returns `true` if the daemon may also lead and answer requests.
    pub fn knows_all(&self) -> bool {
        self.live() && self.is_whole
    }
}

/// Cluster state and health, shared by all tasks.
#[derive(Debug)]
pub struct ClusterView {
    cluster: RwLock<Cluster>,
    triggers: watch::Sender<u64>,
    health: watch::Sender<Health>,
    /// Time until which clients may ask for the whole registry.
    demand: watch::Sender<Instant>,
    agent_ttl: Duration,
    restores: Mutex<Restores>,
}

impl ClusterView {
    pub fn new(paths: &RegistryPaths, agent_ttl: Duration) -> Arc<Self> {
        let now = Instant::now();
        let health = Health {
            up_to_date: false,
            present: false,
            is_whole: false,
            grace_end: now,
            lost_at: now,
        };
        Arc::new(Self {
            cluster: RwLock::new(Cluster::new(paths.clone())),
            triggers: watch::Sender::new(0),
            health: watch::Sender::new(health),
            demand: watch::Sender::new(now),
            agent_ttl,
            restores: Mutex::default(),
        })
    }

    /// Returns `true` if a machine is the leader, and absent machines have had time to return from an outage.
    pub fn is_led_by(&self, machine: &str) -> bool {
        let health = *self.health.borrow();
        health.knows_all()
            && Instant::now() >= health.grace_end
            && self
                .read(|cluster| cluster.leader().is_some_and(|lease| lease.machine_id == machine))
    }

    /// Returns a view that follows the whole registry until `tasks` stop.
    pub fn follow(
        keys: Arc<dyn Keys>,
        paths: &RegistryPaths,
        agent_ttl: Duration,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let view = Self::new(paths, agent_ttl);
        let fed = view.clone();
        let paths = paths.clone();
        let owner = tasks.clone();
        tasks.spawn_until_stopped(
            "source",
            async move { fed.follow_whole(keys, &paths, &owner).await },
        );
        view
    }

    /// Follows the whole registry until `tasks` stop.
    pub async fn follow_whole(&self, keys: Arc<dyn Keys>, paths: &RegistryPaths, tasks: &Tasks) {
        let mut changes = mirror::follow_closely(keys, paths.root(), SILENCE, tasks);
        let mut batch = Vec::with_capacity(BATCH_MAX);
        while changes.recv_many(&mut batch, BATCH_MAX).await > 0 {
            let up_to_date = batch.iter().rev().find_map(|change| match change {
                Change::Listed(_) => Some(true),
                Change::Lost { .. } => Some(false),
                Change::Changed { .. } => None,
            });
            for change in &batch {
                self.notice_restore(change);
                if let Change::Lost { why } = change {
                    tracing::warn!(%why, "store unavailable; units keep running, nothing is scheduled");
                    self.set_lost();
                }
            }
            self.update(|cluster| {
                batch.iter().map(|change| cluster.apply(change)).max().unwrap_or(Impact::None)
            });
            batch.clear();
            if let Some(up_to_date) = up_to_date {
                self.change_health(|health| {
                    health.up_to_date = up_to_date;
                    health.is_whole = up_to_date;
                });
            }
        }
    }

    /// Gives all machines time to report if a change follows a restore, whose registry has their old reports.
    pub fn notice_restore(&self, change: &Change) {
        if self.restores.lock().is_first_after(change, || SystemClock.now()) {
            tracing::info!("the store may have been restored; waiting for the other machines");
            self.change_health(|health| health.grace_end = Instant::now() + LONG_RETURN_GRACE);
        }
    }

    /// Updates the cluster from this machine's feed.
    pub fn set_feed(&self, how: impl FnOnce(&mut Cluster) -> Impact) {
        self.change_health(|health| health.is_whole = false);
        self.update(how);
        self.change_health(|health| health.up_to_date = true);
    }

    /// Records that the view may be outdated.
    pub fn set_lost(&self) {
        self.change_health(|health| health.up_to_date = false);
    }

    /// Asks for the whole registry, for a client.
    pub fn want_whole(&self) {
        self.demand.send_replace(Instant::now() + DEMAND_TIME);
    }

    /// Returns `true` if a client has asked lately.
    pub fn is_wanted_whole(&self) -> bool {
        *self.demand.borrow() > Instant::now()
    }

    /// Waits until a client asks.
    pub async fn wanted_whole(&self) {
        self.demand.subscribe().wait_for(|until| *until > Instant::now()).await.ok();
    }

    pub fn read<T>(&self, look: impl FnOnce(&Cluster) -> T) -> T {
        look(&self.cluster.read())
    }

    /// Updates the cluster and wakes the tasks that this concerns.
    pub fn update(&self, how: impl FnOnce(&mut Cluster) -> Impact) {
        let impact = how(&mut self.cluster.write());
        if impact == Impact::Deciders {
            self.triggers.send_modify(|count| *count += 1);
        }
    }

    /// Returns a counter that triggers the engine: it rises with each change that may
    /// need a decision.
    pub fn triggers(&self) -> watch::Receiver<u64> {
        self.triggers.subscribe()
    }

    /// Waits for a change that concerns a machine after the revision `seen`, and updates that. Cancel safe.
    pub async fn machine_changed(&self, machine: &str, seen: &mut u64) {
        let mut triggers = self.triggers();
        loop {
            let revision = self.read(|cluster| cluster.revision_of(machine));
            if std::mem::replace(seen, revision) != revision {
                return;
            }
            triggers.changed().await.ok();
        }
    }

    /// Returns the health and its changes.
    pub fn health(&self) -> watch::Receiver<Health> {
        self.health.subscribe()
    }

    /// Records whether this machine is registered.
    pub fn set_present(&self, present: bool) {
        self.change_health(|health| health.present = present);
    }

    fn change_health(&self, how: impl FnOnce(&mut Health)) {
        self.health.send_if_modified(|health| {
            let before = *health;
            let now = Instant::now();
            how(health);
            if before.live() && !health.live() {
                // The outage may have begun before the silence and the checks that followed it.
                health.lost_at = now.checked_sub(SILENCE * 2).unwrap_or(now);
            } else if !before.live() && health.live() {
                // Machines renew their registration after half of its time.
                let is_long = now - health.lost_at >= self.agent_ttl / 2;
                let grace = if is_long { LONG_RETURN_GRACE } else { RETURN_GRACE };
                health.grace_end = health.grace_end.max(now + grace);
            }
            before != *health
        });
    }
}

/// Lets changes gather after a round over the units of a machine. With a round for each change, the time
/// to start many units would grow with their square.
pub async fn pause_after_round(units: usize) {
    let pause = ROUND_PAUSE + PAUSE_PER_UNIT * u32::try_from(units).unwrap_or(u32::MAX);
    tokio::time::sleep(pause.min(ROUND_PAUSE_MAX)).await;
}
