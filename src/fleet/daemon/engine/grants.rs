//! The leader tells the store what each worker has: its units, their addresses and their secrets.
//!
//! The store refuses a worker all else, and needs to know nothing of unit files for that.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};

use crate::daemon::agent::plan;
use crate::daemon::cluster::Cluster;
use crate::daemon::placements::may_have_secrets;
use crate::daemon::registry::{RegistryClient, WriteResult};
use crate::daemon::services::directory;
use crate::daemon::view::ClusterView;
use crate::wire::registry::MachineObject;
use rpc::document;
use rpc::keys::Write;
use rpc::wire::trust::{Grant, Listing};

/// Grants that one round writes.
const WRITES_MAX: usize = 256;
const CONCURRENT_WRITES_MAX: usize = 16;

/// Grant in the store.
#[derive(Debug, Default)]
struct Written {
    /// Revision of its machine at which it was right.
    revision: Option<u64>,
    /// Text; empty if a write has no known outcome.
    text: String,
}

/// Grants during one term of a leader.
#[derive(Debug, Default)]
pub struct Grants {
    /// Grants by machine; `None` until those of earlier leaders are read.
    written: Option<BTreeMap<String, Written>>,
    is_behind: bool,
}

impl Grants {
    /// Returns `true` if grants wait for the next round.
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Writes the grants that have changed. Unless `is_settled`, absent machines may be on their way back.
    pub async fn round(
        &mut self,
        view: &ClusterView,
        registry: &RegistryClient,
        is_settled: bool,
    ) -> WriteResult {
        let (keys, folder) = (registry.keys(), registry.paths().grants());
        let mut written = if let Some(written) = self.written.take() {
            written
        } else {
            let found = document::list(&*keys, &folder).await?.into_iter();
            found
                .map(|(id, node)| {
                    (id, Written { revision: None, text: node.value.unwrap_or_default() })
                })
                .collect()
        };
        let changes = view.read(|cluster| changes(cluster, &mut written, is_settled));
        self.is_behind = changes.len() >= WRITES_MAX;
        let (keys, folder) = (&*keys, &folder);
        let mut results = stream::iter(changes)
            .map(|(id, new)| async move {
                let path = format!("{folder}/{id}");
                let result = match &new {
                    Some(grant) => keys.put(&path, Write::set(&grant.text)).await.map(drop),
                    None => document::remove(keys, &path).await.map(drop),
                };
                (id, result.map_or(Some(Written::default()), |()| new))
            })
            .buffer_unordered(CONCURRENT_WRITES_MAX);
        while let Some((id, stored)) = results.next().await {
            self.is_behind |= stored.as_ref().is_some_and(|grant| grant.revision.is_none());
            match stored {
                Some(grant) => written.insert(id, grant),
                None => written.remove(&id),
            };
        }
        self.written = Some(written);
        Ok(())
    }
}

/// Returns the grants to write, and with `None` those to remove.
fn changes(
    cluster: &Cluster,
    written: &mut BTreeMap<String, Written>,
    is_settled: bool,
) -> Vec<(String, Option<Written>)> {
    let is_kept = |id: &str| {
        cluster.machines().get(id).map_or(!is_settled, |machine| machine.features.worker)
    };
    let mut changes: Vec<_> =
        written.keys().filter(|id| !is_kept(id)).map(|id| (id.clone(), None)).collect();
    for (id, machine) in cluster.machines().iter().filter(|(_, machine)| machine.features.worker) {
        let revision = Some(cluster.revision_of(id));
        if changes.len() >= WRITES_MAX
            || written.get(id).is_some_and(|grant| grant.revision == revision)
        {
            continue;
        }
        let text = serde_json::json!(grant(cluster, machine)).to_string();
        match written.get_mut(id).filter(|grant| grant.text == text) {
            Some(same) => same.revision = revision,
            None => changes.push((id.clone(), Some(Written { revision, text }))),
        }
    }
    changes.truncate(WRITES_MAX);
    changes
}

fn grant(cluster: &Cluster, machine: &MachineObject) -> Grant {
    let plan::DesiredUnits { units, incomplete } = plan::desired(cluster, machine);
    let mut grant = Grant { units: incomplete, ..Grant::default() };
    for (name, plan::DesiredUnit { unit, .. }) in units {
        // A worker may have denied being one while the unit was placed.
        if may_have_secrets(&unit, machine).is_ok() {
            grant.secrets.extend(unit.requirements.secrets.iter().cloned());
        }
        if let Some(service) = &unit.service {
            let listing =
                Listing { unit: name.clone(), port: service.port, route: service.route.clone() };
            grant.listings.insert(directory::path(&directory::place(&unit, &machine.id)), listing);
        }
        grant.units.insert(name);
    }
    grant
}
