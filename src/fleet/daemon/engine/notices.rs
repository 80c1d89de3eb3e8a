//! The leader tells load balancers the route of each deployed service, and all machines its `Names=`.
//!
//! The keys stay while the service has no healthy instance. Its requests then fail, and never reach a wider route.

use std::collections::{BTreeMap, BTreeSet};

use crate::daemon::cluster::Cluster;
use crate::daemon::registry::{RegistryClient, WriteResult};
use crate::daemon::services::Service;
use crate::daemon::view::ClusterView;
use rpc::document;
use rpc::keys::Write;

/// Writes in one round.
const WRITES_MAX: usize = 64;

/// Keys of one directory during one term of a leader.
#[derive(Debug, Default)]
pub(super) struct Notices {
    /// Texts by name; `None` until those in the store are read.
    written: Option<BTreeMap<String, String>>,
    /// Revision of the cluster at which they were right.
    revision: Option<u64>,
}

impl Notices {
    /// Returns `true` if keys wait for the next round.
    pub(super) const fn is_behind(&self) -> bool {
        self.written.is_some() && self.revision.is_none()
    }

    /// Writes the keys in `folder` that differ from the `wanted` ones.
    pub(super) async fn round(
        &mut self,
        view: &ClusterView,
        registry: &RegistryClient,
        folder: &str,
        wanted: fn(&Cluster) -> BTreeMap<String, String>,
    ) -> WriteResult {
        let changed = |cluster: &Cluster| {
            (self.revision != Some(cluster.revision()))
                .then(|| (cluster.revision(), wanted(cluster)))
        };
        let Some((revision, wanted)) = view.read(changed) else { return Ok(()) };
        let keys = registry.keys();
        // After a failure, the next round reads them again.
        let mut written = match self.written.take() {
            Some(written) => written,
            None => registry.texts(folder).await?,
        };
        let names = written.keys().chain(wanted.keys());
        let names: BTreeSet<_> =
            names.filter(|name| written.get(*name) != wanted.get(*name)).cloned().collect();
        let is_complete = names.len() <= WRITES_MAX;
        for name in names.into_iter().take(WRITES_MAX) {
            let path = format!("{folder}/{name}");
            if let Some(text) = wanted.get(&name) {
                keys.put(&path, Write::set(text)).await?;
                written.insert(name, text.clone());
            } else {
                document::remove(&*keys, &path).await?;
                written.remove(&name);
            }
        }
        *self = Self { written: Some(written), revision: is_complete.then_some(revision) };
        Ok(())
    }
}

/// Returns all services, but those that have handed their names and routes over to others.
fn staying(cluster: &Cluster) -> impl Iterator<Item = &Service> {
    let replaced: BTreeSet<_> = cluster.stacks().replaced().collect();
    cluster.services().all().filter(move |service| !replaced.contains(service.name.as_str()))
}

/// Returns the routes of the stable versions. A version that never becomes healthy takes no requests from others.
pub(super) fn routes(cluster: &Cluster) -> BTreeMap<String, String> {
    let routes = staying(cluster).filter_map(|service| {
        let options = service.stable()?.service.as_ref().filter(|options| options.is_balanced())?;
        Some((
            service.name.prefix().to_lowercase(),
            serde_json::json!(options.frontend).to_string(),
        ))
    });
    routes.collect()
}

/// Returns the services by their `Names=`. A first version has them before it starts, unless it replaces their owner.
pub(super) fn names(cluster: &Cluster) -> BTreeMap<String, String> {
    let (proved, first): (Vec<_>, Vec<_>) =
        staying(cluster).partition(|service| service.record.stable.is_some());
    let names = first.into_iter().chain(proved).flat_map(|service| {
        service.names().map(|name| (name.to_owned(), service.name.prefix().to_lowercase()))
    });
    names.collect()
}
