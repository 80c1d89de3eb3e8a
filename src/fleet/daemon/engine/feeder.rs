//! The leader's side of a large cluster: it writes one key for each machine with all that its agent needs.
//!
//! Only the leader and two others then follow the whole registry. The lease says so once all feeds are right.

use crate::daemon::agent::plan;
use crate::daemon::cluster::Cluster;
use crate::daemon::engine::machine_keys::MachineKeys;
use crate::daemon::registry::{RegistryClient, WriteResult};
use crate::daemon::view::ClusterView;
use fleet_api::wire::registry::{FedUnit, Feed, Feeding, MachineObject};

/// Machines besides the leader that stay ready to lead.
const STANDBYS: usize = 2;

/// Longest feed, in bytes. A machine with more units follows the whole registry.
const FEED_BYTES_MAX: usize = 1 << 20;

/// Feeds during one term of a leader.
#[derive(Debug, Default)]
pub struct Feeder {
    /// Feeds by machine; `None` until those of earlier leaders are read.
    written: Option<MachineKeys>,
    /// Machines that follow the whole registry.
    engines: Vec<String>,
    is_on: bool,
    /// `true` once all feeds have been right.
    is_ready: bool,
    is_behind: bool,
}

impl Feeder {
    /// Returns `true` if feeds wait for the next round.
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Returns the promise for the lease.
    pub fn promise(&self, cluster: &Cluster) -> Option<Feeding> {
        let states = cluster.states().count().next_multiple_of(1_000);
        self.is_ready.then(|| Feeding { engines: self.engines.clone(), states })
    }

    /// Writes the feeds that have changed. They begin above `threshold` machines, and end below half as many.
    /// Unless `is_settled`, absent machines may be on their way back.
    pub async fn round(
        &mut self,
        view: &ClusterView,
        registry: &RegistryClient,
        threshold: usize,
        is_settled: bool,
    ) -> WriteResult {
        let mut written = if let Some(written) = self.written.take() {
            written
        } else {
            let found = MachineKeys::of(registry.feeds().await?);
            self.is_on = !found.is_empty();
            found
        };
        let changes = view.read(|cluster| {
            let machines = cluster.machines();
            self.is_on |= machines.len() > threshold
                && machines.values().all(|machine| machine.room.is_some());
            self.is_on &= !is_settled || machines.len() > threshold / 2;
            let leader = cluster.leader().map(|lease| &lease.machine_id);
            let others = machines.values().filter(|machine| {
                Some(&machine.id) != leader && machine.room.is_some() && machine.may_lead()
            });
            let standbys = others.take(STANDBYS).map(|machine| &machine.id);
            let engines = leader.into_iter().chain(standbys).cloned().collect();
            if is_settled || self.engines.is_empty() {
                let before = std::mem::replace(&mut self.engines, engines);
                written.recheck(|id| before.contains(id) != self.engines.contains(id));
            }
            let is_fed = |id: &str| {
                self.is_on && machines.get(id).map_or(!is_settled, |machine| machine.room.is_some())
            };
            written.changes(cluster, is_fed, |machine| self.text(cluster, machine))
        });
        let set = |id: String, text: Option<String>| async move {
            registry.set_feed(&id, text.as_deref()).await
        };
        self.is_behind = written.write(changes, set).await;
        self.is_ready = self.is_on && (self.is_ready || !self.is_behind);
        self.written = Some(written);
        Ok(())
    }

    /// Returns the feed of a machine, unless it is too long.
    fn text(&self, cluster: &Cluster, machine: &MachineObject) -> Option<String> {
        let feed = Feed { is_engine: self.engines.contains(&machine.id), ..feed(cluster, machine) };
        Some(serde_json::json!(feed).to_string()).filter(|text| text.len() <= FEED_BYTES_MAX)
    }
}

fn feed(cluster: &Cluster, machine: &MachineObject) -> Feed {
    let plan::DesiredUnits { units, incomplete, permits } = plan::desired(cluster, machine);
    let reported = cluster.states().by_machine().get(&machine.id).into_iter().flatten();
    let leftovers = reported.filter(|unit| !units.contains_key(*unit)).cloned().collect();
    let fed = |desired: plan::DesiredUnit| FedUnit {
        hash: desired.unit.hash,
        launched: desired.launched,
        hidden: desired.is_hidden,
        proven: desired.is_proven,
        image: desired.image,
    };
    let units = units.into_iter().map(|(name, unit)| (name, fed(unit))).collect();
    Feed {
        units,
        incomplete,
        leftovers,
        is_engine: false,
        permits,
        metadata: cluster.dynamic_metadata(&machine.id).cloned().unwrap_or_default(),
    }
}
