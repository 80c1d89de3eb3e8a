//! Flags and services that `locksmithctl` and `locksmithd` share.

use std::sync::Arc;

use clap::Args;

use crate::engine::client::UpdateClient;
use crate::engine::config::Config;
use crate::locksmith::logind::LoginClient;
use crate::locksmith::machine::{Identity, LocalMachine, MachineError};
use base::cli::endpoints;
use base::cli::local_store::LocalStore;
use base::disk::Files;
use base::host::{Host, Linux};
use base::http::client::HttpClient;
use base::net::TokioNet;
use base::net::tls::{TlsFiles, Trust};
use base::systemd::DbusSystemd;
use base::tasks::Tasks;
use base::url::{Origin, Url};
use fleet::client::FleetClient;
use fleet::wire::api::SOCKET;
use rpc::keys::Keys;
use rpc::keys_http::KeysClient;

/// Version of locksmith with the same keys and output.
pub(super) const VERSION: &str = "0.6.2";

/// Time limit for a request to fleet.
const FLEET_DEADLINE: std::time::Duration = std::time::Duration::from_secs(5);

/// Flags for the lock in the store. Each can be a variable too: `LOCKSMITHCTL_GROUP`, `LOCKSMITHD_GROUP`.
#[derive(Debug, Args)]
pub(super) struct LockFlags {
    /// Endpoints of the store, separated by commas [default: http://127.0.0.1:2379,http://127.0.0.1:4001]
    #[arg(long, value_name = "URLS", global = true)]
    endpoint: Vec<String>,

    /// Group of machines with slots of its own
    #[arg(long, global = true)]
    group: Option<String>,

    /// Has no effect
    #[arg(long, global = true, hide = true)]
    debug: bool,

    /// Authorities that the store's certificates come from
    #[arg(long, value_name = "FILE", global = true)]
    etcd_cafile: Option<String>,

    /// Certificate to show to the store
    #[arg(long, value_name = "FILE", global = true)]
    etcd_certfile: Option<String>,

    /// Private key of the certificate
    #[arg(long, value_name = "FILE", global = true)]
    etcd_keyfile: Option<String>,

    /// User of the store
    #[arg(long, value_name = "NAME", global = true)]
    etcd_username: Option<String>,

    /// Password of the user
    #[arg(long, value_name = "PASSWORD", global = true)]
    etcd_password: Option<String>,
}

/// Store and group of a lock.
pub(super) struct LockPlace {
    /// Keys of the store.
    pub(super) keys: Arc<dyn Keys>,
    pub(super) group: String,
}

impl LockFlags {
    /// Returns the place of the lock. `prefix` is that of the variables. The error is for the user.
    pub(super) fn place(
        &self,
        prefix: &str,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<LockPlace, String> {
        let value = |given: &Option<String>, name: &str| {
            let text = given.clone().or_else(|| variable(&format!("{prefix}_{name}")));
            text.filter(|text| !text.is_empty())
        };
        let tls = TlsFiles {
            authorities: value(&self.etcd_cafile, "ETCD_CAFILE"),
            certificate: value(&self.etcd_certfile, "ETCD_CERTFILE"),
            key: value(&self.etcd_keyfile, "ETCD_KEYFILE"),
        };
        let failed =
            |error: &dyn std::fmt::Display| format!("Error initializing etcd client: {error}");
        let names = ["ENDPOINT", "ETCD_CAFILE", "ETCD_CERTFILE", "ETCD_KEYFILE"];
        let local = LocalStore::read(names.map(|name| format!("{prefix}_{name}")));
        let list = Some(self.endpoint.join(",")).filter(|list| !list.is_empty());
        let list = value(&list, "ENDPOINT").or_else(|| local.endpoints.clone());
        let endpoints = endpoints::parse(list.as_deref().unwrap_or(endpoints::DEFAULT));
        let endpoints = endpoints.map_err(|error| failed(&error))?;
        let tls = local.complete(tls, &endpoints);
        let net = tls.secure(Arc::new(TokioNet::default()), Trust::Known);
        let mut http = HttpClient::new(net.map_err(|error| failed(&error))?);
        if let Some(user) = value(&self.etcd_username, "ETCD_USERNAME") {
            let password = value(&self.etcd_password, "ETCD_PASSWORD").unwrap_or_default();
            http = http.with_user(&user, &password);
        }
        let keys = Arc::new(KeysClient::new(http, endpoints));
        Ok(LockPlace { keys, group: value(&self.group, "GROUP").unwrap_or_default() })
    }
}

/// Reads the facts about this machine. Its id is empty if it has none.
pub(super) fn identity(host: &dyn Host) -> Identity {
    Identity {
        id: host.machine_id().unwrap_or_default(),
        boot_id: host.boot_id(),
        version: Config::read(host).version,
    }
}

/// Connects to the services of this machine.
pub(super) async fn local_machine(tasks: &Tasks) -> Result<LocalMachine, MachineError> {
    let http = HttpClient::new(Arc::new(TokioNet::default()));
    let fleet = Url { origin: Origin::unix(SOCKET), target: "/".to_owned() };
    Ok(LocalMachine {
        login: LoginClient::connect().await.map_err(MachineError::Login)?,
        engine: UpdateClient::connect().await?,
        host: Arc::new(Linux::default()),
        disk: Arc::new(Files),
        systemd: Arc::new(DbusSystemd::system(tasks)),
        fleet: FleetClient::new(http, fleet, FLEET_DEADLINE),
    })
}
