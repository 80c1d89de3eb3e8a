//! Addresses of the healthy instances: this machine's copy of `/services/NAME/INSTANCE` in the store.
//!
//! The keys have no TTL, so an outage of the store empties no list. An agent writes and removes those of its
//! units, and the leader removes those of dead machines. Keys of other writers are read, and left alone.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tokio::sync::{mpsc, watch};

use crate::daemon::job::Unit;
use crate::daemon::services::forwarding::Targets;
use crate::daemon::services::steady::Names;
use base::durable_file::{self, Attributes};
use rpc::balancers::UNHEALTHY;
use rpc::mirror::Change;
use rpc::wire::prefixes::SERVICES;
pub use rpc::wire::services::Entry;

/// Least time between two saves of the copy.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);

/// Name of a service, and of one of its instances.
pub type Place = (String, String);

/// Returns the place of a unit on a machine.
pub fn place(unit: &Unit, machine: &str) -> Place {
    let instance = unit.name.instance().filter(|_| !unit.requirements.global);
    (unit.name.prefix().to_lowercase(), instance.unwrap_or(machine).to_lowercase())
}

/// Returns the name below which a service with `Names=` lists the instances that run and have been healthy, but are not
/// now. No service has such a name, and the entries have no port and no route, so only steady addresses and the
/// ports on every machine use them.
pub fn unhealthy(service: &str) -> String {
    format!("{service}{UNHEALTHY}")
}

pub fn path((service, instance): &Place) -> String {
    format!("{SERVICES}/{service}/{instance}")
}

/// Entries by service and instance.
pub(super) type Entries = BTreeMap<String, BTreeMap<String, Entry>>;

/// Copy of the keys, and of the services' `Names=`. It stays while the store is away.
#[derive(Debug, Default)]
pub struct Directory {
    /// `None` until the store has answered once.
    pub(super) entries: RwLock<Option<Entries>>,
    pub(super) names: RwLock<Names>,
    pub(super) changes: watch::Sender<()>,
}

impl Directory {
    /// Applies the changes of a mirror until it ends.
    pub async fn follow(self: Arc<Self>, mut changes: mpsc::Receiver<Change>) {
        while let Some(change) = changes.recv().await {
            let mut all = self.entries.write();
            match change {
                Change::Listed(snapshot) => {
                    let all = all.insert(Entries::new());
                    for (path, stored) in &snapshot.entries {
                        apply(all, path, Some(&stored.value));
                    }
                }
                Change::Changed { path, value, .. } => {
                    apply(all.get_or_insert_default(), &path, value.as_deref());
                }
                Change::Lost { .. } => {}
            }
            self.changes.send_replace(());
        }
    }

    /// The same for a mirror of the names.
    pub async fn follow_names(self: Arc<Self>, mut changes: mpsc::Receiver<Change>) {
        while let Some(change) = changes.recv().await {
            self.names.write().apply(change);
            self.changes.send_replace(());
        }
    }

    /// Takes over what an earlier daemon has saved. Returns the task that saves each change.
    pub fn kept_in(self: Arc<Self>, file: PathBuf) -> impl Future<Output = ()> {
        let saved = std::fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok());
        if let Some((entries, names)) = saved {
            *self.entries.write() = entries;
            *self.names.write() = names;
        }
        let mut changes = self.changes.subscribe();
        async move {
            while changes.changed().await.is_ok() {
                let text = serde_json::to_vec(&(&*self.entries.read(), &*self.names.read()));
                let saved = durable_file::replace(
                    &file,
                    &text.unwrap_or_default(),
                    Attributes::mode(0o600),
                );
                if let Err(error) = saved {
                    tracing::debug!(%error, "addresses of services not saved");
                }
                tokio::time::sleep(SAVE_INTERVAL).await;
            }
        }
    }

    /// Applies an own write before the mirror delivers it.
    pub fn set(&self, place: &Place, entry: Option<Entry>) {
        if let Some(all) = &mut *self.entries.write() {
            put(all, place.clone(), entry);
        }
        self.changes.send_replace(());
    }

    /// Reads the entries. Returns `None` if they are not known.
    pub fn read<T>(&self, look: impl FnOnce(&Entries) -> T) -> Option<T> {
        self.entries.read().as_ref().map(look)
    }

    /// Returns the instances behind the steady addresses. Returns `None` if they are not known.
    pub fn targets(&self) -> Option<Targets> {
        self.read(|entries| self.names.read().targets(entries))
    }

    /// Returns `true` if an instance is listed at an address.
    pub fn has_host(&self, host: &str) -> bool {
        let found =
            self.read(|all| all.values().flat_map(BTreeMap::values).any(|it| it.host == host));
        found.unwrap_or(false)
    }

    pub fn get(&self, (service, instance): &Place) -> Option<Entry> {
        self.read(|all| all.get(service)?.get(instance).cloned()).flatten()
    }
}

fn apply(all: &mut Entries, path: &str, value: Option<&str>) {
    let place =
        path.strip_prefix(SERVICES).and_then(|rest| rest.strip_prefix('/')?.split_once('/'));
    if let Some((service, instance)) = place {
        let entry = value.and_then(|value| serde_json::from_str(value).ok());
        put(all, (service.to_owned(), instance.to_owned()), entry);
    }
}

fn put(all: &mut Entries, (service, instance): Place, entry: Option<Entry>) {
    let instances = all.entry(service.clone()).or_default();
    match entry {
        Some(entry) => instances.insert(instance, entry),
        None => instances.remove(&instance),
    };
    if instances.is_empty() {
        all.remove(&service);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn next_daemon_knows_the_addresses_without_the_store() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("fleet/addresses.json");
        let [first, second] = [(); 2].map(|()| Arc::new(Directory::default()));
        let saving = first.clone().kept_in(file.clone());
        let place = ("shop".to_owned(), "1".to_owned());
        let entry = Entry { host: "10.0.0.1".to_owned(), ..Entry::default() };
        *first.entries.write() = Some(Entries::new());
        first.set(&place, Some(entry.clone()));
        assert_eq!(saving.now_or_never(), None);
        drop(second.clone().kept_in(file));
        assert_eq!(second.get(&place), Some(entry));
    }
}
