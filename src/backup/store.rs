//! The cluster's store, with this machine's certificate.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Result;
use base::cli::context::is_name;
use base::cli::local_store::TLS_FOLDER;
use base::clock::{Clock as _, SystemClock};
use base::net::Net;
use fleet_api::wire::backups::LEADER;
use rpc::document;
use rpc::keys::{Keys, Write};
use rpc::mirror::Values;
use rpc::trust_http::TrustClient;
use rpc::wire::settings::Notice;
use stacks::cluster::Vault;

/// Clients of the store, and the way to the members.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    pub(crate) keys: Arc<dyn Keys>,
    pub(crate) trust: TrustClient,
    /// Network that shows this machine's certificate.
    pub(crate) net: Arc<dyn Net>,
}

/// Returns the path of a file among the machine's certificates.
pub(crate) fn tls_file(name: &str) -> String {
    format!("{TLS_FOLDER}/{name}")
}

/// Returns the Unix time.
pub(crate) fn now() -> u64 {
    SystemClock.now().as_secs()
}

/// Returns hexadecimal digits that nothing else has.
pub(crate) fn new_id() -> String {
    hex::encode(base::random::secret::<8>())
}

/// Returns the documents of a mirrored directory by their stacks, without those that cannot be parsed.
pub(crate) fn by_stack<T: DeserializeOwned>(values: &Values) -> BTreeMap<&str, T> {
    let parsed = values.by_path.iter().filter_map(|(path, text)| {
        let stack = path.rsplit('/').next().filter(|it| is_name(it))?;
        Some((stack, serde_json::from_str::<T>(text).ok()?))
    });
    parsed.collect()
}

impl Store {
    pub(crate) fn local() -> io::Result<Self> {
        let Vault { keys, trust } = Vault::local()?;
        Ok(Self { keys, net: trust.http.net().clone(), trust })
    }

    /// Reads a document. One that cannot be parsed counts as none.
    pub(crate) async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        Ok(document::parsed(&*self.keys, path).await?)
    }

    /// Reads the documents of a directory, by name.
    pub(crate) async fn list<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<BTreeMap<String, T>> {
        Ok(document::all_parsed(&*self.keys, path).await?)
    }

    /// Reads a document that may be written again. It fails for one that cannot be parsed.
    pub(crate) async fn document<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        document::get(&*self.keys, path).await.map(|found| found.map(|(own, _)| own))
    }

    /// Reads such documents in a directory, by name.
    pub(crate) async fn documents<T: DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<BTreeMap<String, Result<T>>> {
        let nodes = document::list(&*self.keys, path).await?.into_iter();
        Ok(nodes.map(|(name, node)| (name, document::of_node(&node).map_err(Into::into))).collect())
    }

    /// Returns `true` if the member with this id leads the backups.
    pub(crate) async fn is_leader(&self, id: &str) -> Result<bool> {
        Ok(document::read(&*self.keys, LEADER).await?.is_some_and(|(holder, _)| holder == id))
    }

    /// Writes a document. Returns the index of the write.
    pub(crate) async fn write(&self, path: &str, value: &(impl Serialize + Sync)) -> Result<u64> {
        let written = self.keys.put(path, Write::json(value)).await?;
        Ok(written.event.node.map_or(written.index, |node| node.modified_index))
    }

    pub(crate) async fn remove(&self, path: &str) -> Result<()> {
        document::remove(&*self.keys, path).await?;
        Ok(())
    }

    /// Leaves an event. What it tells has happened, so a failure is only logged.
    pub(crate) async fn notify(&self, notice: &Notice) {
        tracing::info!(stack = notice.subject, "{}", notice.text);
        if let Err(failure) = document::post(&*self.keys, notice).await {
            tracing::warn!(%failure, "event not recorded");
        }
    }
}
