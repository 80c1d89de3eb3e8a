//! The clients by which a deploy reaches a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;

use crate::error::{Result, StackError};
use base::cli::context::CLIENT_PORT;
use base::cli::local_store::TLS_FOLDER;
use base::http::client::HttpClient;
use base::net::TokioNet;
use base::net::tls::{TlsFiles, Trust};
use base::url::{Origin, Url};
use fleet_api::client::FleetClient;
use fleet_api::wire::api::{Machine, SOCKET, Unit};
use fleet_api::wire::data::Data;
use fleet_api::wire::registry::LeaseObject;
use fleet_api::wire::service_api::Service;
use fleet_api::wire::{Key, RegistryPaths, UnitFile, UnitName};
use rpc::calls::Caller;
use rpc::document;
use rpc::endpoints::Endpoints;
use rpc::keys::{Keys, KeysFailure, Write};
use rpc::keys_http::KeysClient;
use rpc::trust_http::TrustClient;
use rpc::wire::firewall::Opening;
use rpc::wire::report::Report;
use rpc::wire::trust::{REPORTS, SECRETS};

/// Timeouts for a request to the daemons of this machine. They cover an election.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(8);
const FLEET_TIMEOUT: Duration = Duration::from_secs(20);
/// Reads of the store that are on their way at once. Each needs a connection.
const READS_AT_ONCE: usize = 4;

/// A cluster as a client sees it.
#[derive(Debug, Clone)]
pub struct Cluster {
    pub fleet: FleetClient,
    /// `None` for an open cluster, and behind fleet's socket.
    pub vault: Option<Vault>,
}

/// The store of a secured cluster, with its secrets. fleet's socket has no users, so no value passes through it.
#[derive(Debug, Clone)]
pub struct Vault {
    pub keys: Arc<dyn Keys>,
    pub trust: TrustClient,
}

impl Cluster {
    pub async fn units(&self) -> Result<Vec<Unit>> {
        self.fleet.units().await.map_err(StackError::fleet("Error retrieving list of units"))
    }

    pub async fn unit(&self, name: &str) -> Result<Option<Unit>> {
        let unit = self.fleet.unit(name).await;
        unit.map_err(StackError::fleet(format!("Error retrieving Unit {name}")))
    }

    /// Returns the file of a stored unit, or an empty one.
    pub async fn file(&self, name: &str) -> Result<UnitFile> {
        Ok(self.unit(name).await?.as_ref().map_or_default(Unit::file))
    }

    pub async fn services(&self) -> Result<Vec<Service>> {
        let all = self.fleet.services().await;
        let all = all.map_err(StackError::fleet("Error retrieving list of services"))?;
        all.ok_or(StackError::Unsupported("has no services"))
    }

    /// Returns the services that are named after a stack.
    pub async fn services_named_after(&self, stack: &str) -> Result<Vec<Service>> {
        let all = self.fleet.services_named_after(stack).await;
        let all = all.map_err(StackError::fleet("Error retrieving list of services"))?;
        all.ok_or(StackError::Unsupported("has no services"))
    }

    pub(crate) async fn units_named_after(&self, stack: &str) -> Result<Vec<Unit>> {
        let all = self.fleet.units_named_after(stack).await;
        all.map_err(StackError::fleet("Error retrieving list of units"))
    }

    /// Returns the files of all units, by their names.
    pub(crate) async fn files(&self) -> Result<BTreeMap<UnitName, UnitFile>> {
        let all = self.fleet.files().await;
        Ok(all.map_err(StackError::fleet("Error retrieving list of units"))?.into_iter().collect())
    }

    pub async fn service(&self, name: &str) -> Result<Option<Service>> {
        let service = self.fleet.service(name).await;
        service.map_err(StackError::fleet(format!("Error with service {name}")))
    }

    pub async fn machines(&self) -> Result<Vec<Machine>> {
        let all = self.fleet.machines().await;
        all.map_err(StackError::fleet("Error retrieving list of active machines"))
    }

    pub async fn data(&self) -> Result<Vec<Data>> {
        let all = self.fleet.data().await;
        let all = all.map_err(StackError::fleet("Error retrieving list of data"))?;
        all.ok_or(StackError::Unsupported("knows no `Data=` and no stacks"))
    }

    /// Returns the openings of the members' firewall; `None` if they have none.
    pub async fn openings(&self) -> Result<Option<Vec<Opening>>> {
        let Some(vault) = &self.vault else { return Ok(None) };
        let Some(member) = self.machines().await?.into_iter().min_by_key(|one| one.is_worker)
        else {
            return Ok(None);
        };
        vault.open_ports(&member.id).await.map_err(StackError::store("Error reading the firewall"))
    }
}

impl Vault {
    /// Returns the way to the store on this machine, with the machine's certificate.
    pub fn local() -> io::Result<Self> {
        let [authorities, certificate, key] = ["ca.pem", "client.pem", "client-key.pem"]
            .map(|name| Some(format!("{TLS_FOLDER}/{name}")));
        let net = Arc::new(TokioNet::default());
        let http =
            HttpClient::new(TlsFiles { authorities, certificate, key }.secure(net, Trust::Known)?);

        let origin = Origin::tcp("127.0.0.1", CLIENT_PORT).with_tls();
        let endpoints = Endpoints::from(vec![Url { origin, target: "/".into() }]);
        let keys = KeysClient::new(http.clone(), endpoints.clone()).with_deadline(LOCAL_TIMEOUT);
        Ok(Self { keys: Arc::new(keys), trust: TrustClient { http, endpoints } })
    }

    /// Writes a document, or removes it.
    pub(crate) async fn replace(
        &self,
        path: &str,
        value: Option<&(impl Serialize + Sync)>,
    ) -> std::result::Result<(), KeysFailure> {
        match value {
            Some(value) => self.keys.put(path, Write::json(value)).await.map(drop),
            None => document::remove(&*self.keys, path).await.map(drop),
        }
    }

    pub fn caller(&self) -> Caller {
        Caller::new(self.trust.http.net().clone(), self.trust.endpoints.clone())
    }

    /// Returns the names of all secrets.
    pub async fn names(&self) -> std::result::Result<BTreeSet<String>, KeysFailure> {
        Ok(document::list(&*self.keys, SECRETS).await?.into_keys().collect())
    }

    /// Returns those of some secrets that exist. All of a large cluster would take long to list.
    pub(crate) async fn existing(
        &self,
        names: BTreeSet<String>,
    ) -> std::result::Result<BTreeSet<String>, KeysFailure> {
        let look = async |name| {
            Ok(document::read(&*self.keys, &format!("{SECRETS}/{name}")).await?.map(|_| name))
        };
        let found = stream::iter(names).map(look).buffer_unordered(READS_AT_ONCE);
        found.try_filter_map(async |name| Ok(name)).try_collect().await
    }

    /// Removes a secret. Returns `false` if there was none.
    pub async fn remove(&self, name: &str) -> std::result::Result<bool, KeysFailure> {
        document::remove(&*self.keys, &format!("{SECRETS}/{name}")).await
    }

    /// Returns the openings of a machine's firewall; `None` if it has no firewall.
    pub async fn open_ports(
        &self,
        machine: &str,
    ) -> std::result::Result<Option<Vec<Opening>>, KeysFailure> {
        let report = document::read(&*self.keys, &format!("{REPORTS}/{machine}")).await?;
        Ok(report
            .and_then(|(text, _)| serde_json::from_str::<Report>(&text).ok()?.state?.open_ports))
    }
}

/// Returns `true` if the machine with this id is fleet's leader.
pub async fn is_leader(keys: &dyn Keys, machine: &str) -> std::result::Result<bool, KeysFailure> {
    let path = RegistryPaths::default().path(&Key::EngineLeader);
    let lease = document::parsed::<LeaseObject>(keys, &path).await?;
    Ok(lease.is_some_and(|lease| lease.machine_id == machine))
}

/// Returns the client of this machine's fleetd.
pub fn local_fleet() -> FleetClient {
    let endpoint = Url { origin: Origin::unix(SOCKET), target: "/".to_owned() };
    FleetClient::new(HttpClient::new(Arc::new(TokioNet::default())), endpoint, FLEET_TIMEOUT)
}

pub fn by_id(machines: Vec<Machine>) -> BTreeMap<String, Machine> {
    machines.into_iter().map(|machine| (machine.id.clone(), machine)).collect()
}
