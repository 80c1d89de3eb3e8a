//! Addresses of the healthy instances: this machine's copy of `/services/NAME/INSTANCE` in the store.
//!
//! The keys have no TTL, so an outage of the store empties no list. An agent writes and removes those of its
//! units, and the leader removes those of dead machines. Keys of other writers are read, and left alone.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::daemon::job::Unit;
use rpc::balancers::Frontend;
use rpc::mirror::Change;

/// Directory of the keys in the store.
pub const PREFIX: &str = rpc::wire::trust::SERVICES;

/// Value of a key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Address of the machine.
    pub host: String,
    /// Port of the instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Requests that load balancers send to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// The same with settings, in place of `route`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frontend: Option<Box<Frontend>>,
    #[serde(default)]
    pub unit: String,
    /// Id of its machine.
    #[serde(default)]
    pub machine: String,
    /// Registry that has the unit, since several may share a store. Empty for a key of another writer.
    #[serde(default)]
    pub registry: String,
}

impl Entry {
    /// Returns the text of the value.
    pub fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }
}

/// Name of a service, and of one of its instances.
pub type Place = (String, String);

/// Returns the place of a unit on a machine.
pub fn place(unit: &Unit, machine: &str) -> Place {
    let instance = unit.name.instance().filter(|_| !unit.requirements.global);
    (unit.name.prefix().to_lowercase(), instance.unwrap_or(machine).to_lowercase())
}

/// Returns the path of a key.
pub fn path((service, instance): &Place) -> String {
    format!("{PREFIX}/{service}/{instance}")
}

/// Entries by service and instance.
type Entries = BTreeMap<String, BTreeMap<String, Entry>>;

/// Copy of the keys. It is `None` until the store has answered once, and stays while the store is away.
#[derive(Debug, Default)]
pub struct Directory(RwLock<Option<Entries>>);

impl Directory {
    /// Applies the changes of a mirror until it ends.
    pub async fn follow(self: Arc<Self>, mut changes: mpsc::Receiver<Change>) {
        while let Some(change) = changes.recv().await {
            let mut all = self.0.write();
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
        }
    }

    /// Applies an own write before the mirror delivers it.
    pub fn set(&self, place: &Place, entry: Option<Entry>) {
        if let Some(all) = &mut *self.0.write() {
            put(all, place.clone(), entry);
        }
    }

    /// Reads the entries. Returns `None` if they are not known.
    pub fn read<T>(&self, look: impl FnOnce(&Entries) -> T) -> Option<T> {
        self.0.read().as_ref().map(look)
    }

    pub fn get(&self, (service, instance): &Place) -> Option<Entry> {
        self.read(|all| all.get(service)?.get(instance).cloned()).flatten()
    }
}

fn apply(all: &mut Entries, path: &str, value: Option<&str>) {
    let place = path.strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix('/')?.split_once('/'));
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
