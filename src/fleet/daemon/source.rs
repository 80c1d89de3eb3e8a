//! Fills the view of a daemon: from the whole registry, or from this machine's feed while a leader keeps one.
//!
//! ```text
//!            the lease promises feeds, this machine is not a standby, and no client has asked for a while
//!   whole ───────────────────────────────────────────────────────────────────────────────────────────▶ feed
//!         ◀─────────────────────────────────────────────────────────────────────────────────────────────
//!            a client asks, this machine becomes a standby, or nobody has kept the feed for minutes
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::daemon::agent::plan::{DesiredUnit, DesiredUnits};
use crate::daemon::job::Unit;
use crate::daemon::registry::RegistryClient;
use crate::daemon::view::ClusterView;
use base::tasks::Tasks;
use fleet_api::wire::copies::Permit;
use fleet_api::wire::registry::{FedUnit, Feed, Feeding, LeaseObject};
use fleet_api::wire::{UnitFile, UnitHash, UnitName};
use rpc::keys::KeysFailure;
use rpc::mirror::{self, Change};

/// Interval between two looks at the lease.
const LEASE_INTERVAL: Duration = Duration::from_secs(10);

/// The same while something is missing.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Shortest time without a kept feed after which a machine reads the whole registry, and may lead. Each machine
/// adds up to [`TIMEOUT_SPREAD`], so that the first one has taken over before the others try.
const TIMEOUT: Duration = Duration::from_secs(30);
const TIMEOUT_SPREAD: Duration = Duration::from_mins(5);

/// Fills a view.
#[derive(Debug)]
pub struct Source {
    /// Id of this machine.
    pub machine: String,
    pub view: Arc<ClusterView>,
    pub registry: RegistryClient,
}

impl Source {
    /// Fills the view. Never returns.
    pub async fn run(self, tasks: Tasks) {
        let mut has_feed = self.begins_with_feed().await;
        loop {
            if has_feed {
                self.follow_feed(&tasks).await;
                tracing::info!("following the whole registry");
            }
            tokio::select! {
                biased;
                () = self.view.follow_whole(self.registry.keys(), self.registry.paths(), &tasks) => return,
                () = self.feed_is_enough() => has_feed = true,
            }
        }
    }

    async fn begins_with_feed(&self) -> bool {
        let mut has_warned = false;
        loop {
            match tokio::try_join!(self.registry.lease(), self.registry.has_feed(&self.machine)) {
                Ok((lease, has_feed)) => {
                    let feeding = lease.and_then(|stored| stored.lease.feeding);
                    return feeding
                        .map_or(has_feed, |feeding| !feeding.engines.contains(&self.machine));
                }
                Err(KeysFailure::Refused(_)) => return false,
                Err(why) if !std::mem::replace(&mut has_warned, true) => {
                    tracing::warn!(%why, "store unavailable");
                }
                Err(_) => {}
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn feed_is_enough(&self) {
        loop {
            sleep(LEASE_INTERVAL).await;
            let is_spared = |lease: &LeaseObject| {
                lease
                    .feeding
                    .as_ref()
                    .is_some_and(|feeding| !feeding.engines.contains(&self.machine))
            };
            if self.view.read(|cluster| cluster.leader().is_some_and(is_spared))
                && !self.view.is_wanted_whole()
                && self.registry.has_feed(&self.machine).await.unwrap_or(false)
            {
                return;
            }
        }
    }

    /// Follows the feed until the whole registry is needed.
    async fn follow_feed(&self, tasks: &Tasks) {
        tracing::info!("following only the units of this machine");
        let mut changes =
            mirror::follow(self.registry.keys(), &self.registry.paths().feed(&self.machine), tasks);
        // A feed counts once a leader has promised it. It may be from long ago.
        let mut feed = None::<Feed>;
        let mut promise = None::<Feeding>;
        let mut is_kept = false;
        let mut files = BTreeMap::new();
        let mut is_following = false;
        let mut look_at = Instant::now();
        let mut kept_at = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = self.view.wanted_whole() => return,
                Some(change) = changes.recv() => {
                    self.view.notice_restore(&change);
                    feed = parsed(change);
                }
                () = sleep_until(look_at) => {
                    match self.registry.lease().await.map(|found| found.map(|stored| stored.lease.feeding)) {
                        Ok(Some(Some(feeding))) if feeding.engines.contains(&self.machine) => return,
                        Ok(Some(Some(feeding))) => (promise, is_kept) = (Some(feeding), true),
                        Ok(Some(None)) if feed.is_none() && promise.is_some() => return,
                        Ok(_) => is_kept = false,
                        Err(_) => kept_at = Instant::now(),
                    }
                    let is_served = is_kept && feed.is_some();
                    look_at = Instant::now() + if is_served { LEASE_INTERVAL } else { RETRY_DELAY * 4 };
                    kept_at = if is_served { Instant::now() } else { kept_at };
                    if kept_at.elapsed() > feed_timeout(&self.machine) {
                        return;
                    }
                }
            }
            if feed.as_ref().is_some_and(|feed| feed.is_engine) {
                return;
            }
            let (Some(feed), Some(promise)) = (&feed, &promise) else {
                self.view.set_lost();
                is_following = false;
                continue;
            };
            let desired = self.desired(feed, &mut files).await;
            if desired.units.len() < feed.units.len() {
                look_at = look_at.min(Instant::now() + RETRY_DELAY);
            }
            let is_new = !std::mem::replace(&mut is_following, true);
            self.view.set_feed(|cluster| {
                cluster.put_feed(&self.machine, feed, desired, promise.states, is_new)
            });
        }
    }

    /// Returns the units of a feed. `files` has the texts of the last one.
    async fn desired(
        &self,
        feed: &Feed,
        files: &mut BTreeMap<UnitHash, Arc<UnitFile>>,
    ) -> DesiredUnits {
        let mut known = std::mem::take(files);
        let mut desired = DesiredUnits {
            units: BTreeMap::new(),
            incomplete: feed.incomplete.clone(),
            permits: feed.permits.clone(),
        };
        let mut can_ask = true;
        for (name, fed) in &feed.units {
            let mut file = known.get(&fed.hash).cloned();
            if file.is_none() && can_ask {
                let found = self.registry.file(name, fed.hash).await;
                can_ask = found.is_ok();
                file = found.ok().flatten().map(Arc::new);
            }
            let (Some(file), Ok(unit)) = (file, UnitName::parse(name)) else {
                desired.incomplete.insert(name.clone());
                continue;
            };
            known.insert(fed.hash, file.clone());
            files.insert(fed.hash, file.clone());
            let unit = Arc::new(Unit::with_hash(unit, file, fed.hash));
            for data in unit.data() {
                desired.permits.entry(data.to_owned()).or_insert(Permit::Unchecked);
            }
            let FedUnit { launched, hidden: is_hidden, proven: is_proven, image, .. } = fed.clone();
            desired
                .units
                .insert(name.clone(), DesiredUnit { unit, launched, is_hidden, is_proven, image });
        }
        desired
    }
}

fn parsed(change: Change) -> Option<Feed> {
    let text = match change {
        Change::Listed(snapshot) => snapshot.entries.into_values().next()?.value,
        Change::Changed { value, .. } => value?,
        Change::Lost { why } => {
            tracing::warn!(%why, "store unavailable; units keep running");
            return None;
        }
    };
    serde_json::from_str(&text).ok()
}

fn feed_timeout(machine: &str) -> Duration {
    let share = machine.bytes().fold(0_u32, |sum, byte| (sum * 31 + u32::from(byte)) % 1_000);
    TIMEOUT + TIMEOUT_SPREAD * share / 1_000
}
