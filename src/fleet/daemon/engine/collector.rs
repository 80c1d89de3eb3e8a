//! Removes garbage from the registry: unit files without a job, and states and addresses from dead machines.
//!
//! Only the leader collects. The store has no transactions, so a job may begin to use a file at the
//! moment of its removal. Our daemons prevent this by writing the file again. For those of CoreOS, the
//! collector keeps a copy for a while, and puts it back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::Instant;

use crate::daemon::cluster::{Cluster, StoredFile};
use crate::daemon::registry::{RegistryClient, WriteResult};
use crate::daemon::services::directory::{Directory, Entry, Place};
use fleet_api::wire::{UnitFile, UnitHash};

/// Interval between two collections.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time for which an unused file stays in the registry, and then in memory.
pub const FILE_GRACE: Duration = Duration::from_mins(5);
/// Concurrent writes. They must not crowd out the engine's.
const CONCURRENT_WRITES_MAX: usize = 4;
/// Chores of one collection, after which the view is read again.
const CHORES_MAX: usize = 500;

/// Change of the registry.
#[derive(Debug)]
enum Chore {
    RestoreFile(Arc<UnitFile>),
    RemoveFile { hash: UnitHash, index: u64 },
    RemoveState { unit: String, machine: String },
    Unlist(Place, Entry),
}

/// Files without a job, and the time at which they were first seen so.
#[derive(Debug, Default)]
struct UnusedFiles(BTreeMap<UnitHash, (StoredFile, Instant)>);

impl UnusedFiles {
    fn chores(&mut self, cluster: &Cluster, now: Instant) -> Vec<Chore> {
        let files = cluster.files();
        let users = &cluster.index().file_users;
        self.0.retain(|hash, (seen, since)| match files.get(hash) {
            Some(stored) => stored.index == seen.index && !users.contains_key(hash),
            None => now < *since + FILE_GRACE * 2,
        });
        for (hash, stored) in files.iter().filter(|(hash, _)| !users.contains_key(hash)) {
            self.0.entry(*hash).or_insert_with(|| (stored.clone(), now));
        }
        let chores = self.0.iter().filter_map(|(hash, (seen, since))| {
            if users.contains_key(hash) {
                return Some(Chore::RestoreFile(seen.file.clone()));
            }
            let is_due = files.contains_key(hash) && now >= *since + FILE_GRACE;
            is_due.then_some(Chore::RemoveFile { hash: *hash, index: seen.index })
        });
        chores.collect()
    }
}

/// Collects while `machine` is the leader. Never returns.
pub async fn run(registry: RegistryClient, directory: Arc<Directory>, machine: String) {
    let view = registry.view();
    let mut unused = UnusedFiles::default();
    let mut suspects = BTreeSet::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !view.is_led_by(&machine) {
            continue;
        }
        let now = Instant::now();
        let chores: Vec<Chore> = view.read(|cluster| {
            stale_entries(cluster, &directory, registry.paths().root(), &mut suspects)
                .into_iter()
                .chain(unused.chores(cluster, now))
                .chain(dead_states(cluster))
                .take(CHORES_MAX)
                .collect()
        });
        let done = stream::iter(chores)
            .map(Ok)
            .try_for_each_concurrent(CONCURRENT_WRITES_MAX, |chore| execute(&registry, chore));
        if let Err(failure) = done.await {
            tracing::debug!(why = %failure, "garbage not removed; retrying");
        }
    }
}

/// Returns the addresses on dead machines, and those of units that reported no health at the last collection either.
/// An agent lists a unit just before it reports its health.
fn stale_entries(
    cluster: &Cluster,
    directory: &Directory,
    root: &str,
    suspects: &mut BTreeSet<Place>,
) -> Vec<Chore> {
    let before = std::mem::take(suspects);
    let mut chores = Vec::new();
    directory.read(|all| {
        for (service, instances) in all {
            for (instance, entry) in instances.iter().filter(|(_, entry)| entry.registry == root) {
                let is_alive = cluster.machines().contains_key(&entry.machine);
                if !is_alive
                    || cluster
                        .state(&entry.unit, &entry.machine)
                        .is_none_or(|state| state.health.is_none())
                {
                    let place = (service.clone(), instance.clone());
                    chores.extend(
                        (!is_alive || before.contains(&place))
                            .then(|| Chore::Unlist(place.clone(), entry.clone())),
                    );
                    suspects.insert(place);
                }
            }
        }
    });
    chores
}

fn dead_states(cluster: &Cluster) -> impl Iterator<Item = Chore> {
    let machines = cluster.states().by_machine().iter();
    machines.filter(|(id, _)| !cluster.machines().contains_key(*id)).flat_map(|(id, units)| {
        units.iter().map(|unit| Chore::RemoveState { unit: unit.clone(), machine: id.clone() })
    })
}

async fn execute(registry: &RegistryClient, chore: Chore) -> WriteResult {
    match chore {
        Chore::RestoreFile(file) => registry.save_file(&file).await,
        Chore::RemoveFile { hash, index } => registry.remove_file(hash, index).await,
        Chore::RemoveState { unit, machine } => registry.remove_state(&unit, &machine).await,
        Chore::Unlist(place, entry) => {
            registry.unlist(&place, &entry).await?;
            tracing::info!(
                unit = entry.unit,
                "address removed, since its machine does not report it"
            );
            Ok(())
        }
    }
}
