//! The leader tells the store what each worker has: its units, their addresses, secrets and images.
//!
//! The store refuses a worker all else, and needs to know nothing of unit files for that.

use crate::daemon::agent::plan;
use crate::daemon::cluster::Cluster;
use crate::daemon::engine::machine_keys::MachineKeys;
use crate::daemon::placements::may_have_secrets;
use crate::daemon::registry::{RegistryClient, WriteResult};
use crate::daemon::services::directory;
use crate::daemon::view::ClusterView;
use fleet_api::wire::registry::MachineObject;
use rpc::document;
use rpc::keys::Write;
use rpc::wire::trust::{Grant, Listing};

/// Grants during one term of a leader.
#[derive(Debug, Default)]
pub struct Grants {
    /// Grants by machine; `None` until those of earlier leaders are read.
    written: Option<MachineKeys>,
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
        let mut written = match self.written.take() {
            Some(written) => written,
            None => MachineKeys::of(registry.texts(&folder).await?),
        };
        let changes = view.read(|cluster| {
            let is_kept = |id: &str| {
                cluster.machines().get(id).map_or(!is_settled, |machine| machine.features.worker)
            };
            written.changes(cluster, is_kept, |machine| {
                Some(serde_json::json!(grant(cluster, machine)).to_string())
            })
        });
        let set = |id: String, text: Option<String>| {
            let keys = &*keys;
            let path = format!("{folder}/{id}");
            async move {
                match text {
                    Some(text) => keys.put(&path, Write::set(text)).await.map(drop),
                    None => document::remove(keys, &path).await.map(drop),
                }
            }
        };
        self.is_behind = written.write(changes, set).await;
        self.written = Some(written);
        Ok(())
    }
}

fn grant(cluster: &Cluster, machine: &MachineObject) -> Grant {
    let plan::DesiredUnits { units, incomplete, .. } = plan::desired(cluster, machine);
    let mut grant = Grant { units: incomplete, ..Grant::default() };
    for (name, plan::DesiredUnit { unit, .. }) in units {
        // A worker may have denied being one while the unit was placed.
        if may_have_secrets(&unit, machine).is_ok() {
            grant.secrets.extend(unit.requirements.secrets.iter().cloned());
        }
        if let Some(service) = &unit.service {
            let (route, frontend) = service.frontend.listed();
            let listing = Listing { unit: name.clone(), port: service.port, route, frontend };
            let place = directory::place(&unit, &machine.id);
            if !service.names.is_empty() {
                let bare = Listing { port: None, route: None, frontend: None, ..listing.clone() };
                let place = (directory::unhealthy(&place.0), place.1.clone());
                grant.listings.insert(directory::path(&place), bare);
            }
            grant.listings.insert(directory::path(&place), listing);
        }
        grant.images.extend(unit.images.iter().cloned());
        grant.networks.extend(unit.networks().map(str::to_owned));
        grant.units.insert(name);
    }
    grant
}
