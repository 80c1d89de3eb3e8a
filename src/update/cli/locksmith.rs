//! Flags and services that `locksmithctl` and `locksmithd` share.

use std::sync::Arc;

use clap::Args;
use serde::{Deserialize, Serialize};

use crate::cli::connection::{Connection, StoreFlags, fill};
use crate::engine::client::UpdateClient;
use crate::locksmith::RebootLock;
use crate::locksmith::logind::LoginClient;
use crate::locksmith::machine::{LocalMachine, MachineError};
use crate::locksmith::members::Members;
use base::cli::environment;
use base::disk::Files;
use base::go;
use base::host::Linux;
use base::http::client::HttpClient;
use base::net::TokioNet;
use base::random::Random;
use base::systemd::DbusSystemd;
use base::tasks::Tasks;
use base::url::{Origin, Url};
use fleet_api::client::FleetClient;
use fleet_api::wire::api::SOCKET;
use rpc::keys_http::KeysClient;

/// File with a [`ManualRestart`], until its lock is free again.
pub(super) const MANUAL_RESTART: &str = "/var/lib/locksmith/manual-restart.json";

/// locksmith version with the same keys and output.
pub(super) const VERSION: &str = "0.6.2";

/// Timeout for a request to fleet.
const FLEET_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Reads that a dashboard sends to one member at once. With fewer kept connections, each round would need handshakes.
const CONCURRENT_READS: usize = 16;

/// Flags for the lock in the store. Each can be a variable too: `LOCKSMITHCTL_GROUP`, `LOCKSMITHD_GROUP`.
#[derive(Debug, Clone, Default, Args, Serialize, Deserialize)]
pub(super) struct LockFlags {
    /// Store endpoints, separated by commas [default: http://127.0.0.1:2379,http://127.0.0.1:4001]
    #[arg(long, value_name = "URLS", global = true)]
    endpoint: Vec<String>,

    /// Group of machines with slots of its own
    #[arg(long, global = true)]
    group: Option<String>,

    /// Has no effect
    #[arg(long, global = true, hide = true)]
    debug: bool,

    #[command(flatten)]
    store: StoreFlags,

    /// Reboot even while a store member is unhealthy
    #[arg(long, global = true)]
    ignore_members: bool,
}

/// Reboot by `locksmithctl reboot`. The next boot gives its lock back, whatever the strategy is.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ManualRestart {
    /// Id of the boot before it.
    pub(super) boot_id: String,
    pub(super) flags: LockFlags,
}

/// Store and group of a lock.
#[derive(Debug)]
pub(super) struct LockPlace {
    pub(super) store: Connection,
    pub(super) group: String,
    /// The flags that name them, with the variables.
    pub(super) flags: LockFlags,
}

impl LockFlags {
    /// Returns the place of the lock. `prefix` is that of the variables. The error is for the user.
    pub(super) fn place(
        &self,
        prefix: &str,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<LockPlace, String> {
        let variable = |name: &str| variable(&format!("{prefix}_{name}"));
        let mut flags = self.clone();
        let mut list = Some(self.endpoint.join(",")).filter(|list| !list.is_empty());
        fill(&mut list, variable("ENDPOINT"));
        fill(&mut flags.group, variable("GROUP"));
        flags.store.fill(variable);
        let ignores = variable("IGNORE_MEMBERS").map_or(Some(false), |text| go::boolean(&text));
        flags.ignore_members |= ignores
            .ok_or_else(|| format!("`{prefix}_IGNORE_MEMBERS` is neither true nor false"))?;
        let store = flags.store.connect(&format!("{prefix}_ENDPOINT"), list.as_deref());
        let store = store.map_err(|error| format!("Error initializing etcd client: {error}"))?;
        flags.endpoint = list.into_iter().collect();
        Ok(LockPlace { store, group: flags.group.clone().unwrap_or_default(), flags })
    }
}

impl LockPlace {
    pub(super) fn lock(&self) -> RebootLock {
        RebootLock::new(self.store.keys(), &self.group, Random::from_system())
    }

    /// Returns `true` if somebody has named a store on another machine.
    pub(super) fn is_remote(&self) -> bool {
        !self.flags.endpoint.is_empty()
            && self.store.endpoints.iter().any(|url| !url.origin.is_loopback())
    }
}

/// The store and the lock, as `locksmithctl` without flags reaches them.
#[derive(Debug)]
pub struct ClusterAccess {
    /// Members of the store.
    pub members: Members,
    /// Its keys.
    pub keys: Arc<dyn rpc::keys::Keys>,
    /// Lock for reboots.
    pub lock: RebootLock,
    /// `true` if a variable names a store on another machine.
    pub is_remote: bool,
}

impl ClusterAccess {
    /// Reads the variables and the files of this machine. The error is for the user.
    pub fn of_this_machine() -> Result<Self, String> {
        Self::by(environment::variable)
    }

    /// Like [`Self::of_this_machine`], but the variables of `etcdctl` come first.
    pub fn of_user() -> Result<Self, String> {
        Self::by(|name| {
            let of_etcdctl = match name {
                "LOCKSMITHCTL_ENDPOINT" => "ETCDCTL_ENDPOINTS",
                "LOCKSMITHCTL_ETCD_CAFILE" => "ETCDCTL_CACERT",
                "LOCKSMITHCTL_ETCD_CERTFILE" => "ETCDCTL_CERT",
                "LOCKSMITHCTL_ETCD_KEYFILE" => "ETCDCTL_KEY",
                other => other,
            };
            [of_etcdctl, name].into_iter().find_map(environment::variable)
        })
    }

    fn by(variable: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let place = LockFlags::default().place("LOCKSMITHCTL", variable)?;
        let is_remote = place.is_remote();
        let Connection { http, endpoints } = place.store;
        let http = http.with_idle_max(CONCURRENT_READS);
        // These only read, so by default they pass over a silent member after a second.
        let keys = Arc::new(KeysClient::new(http.clone(), endpoints.clone()));
        let lock = RebootLock::new(keys.clone(), &place.group, Random::from_system());
        Ok(Self { members: Members { http, endpoints }, keys, lock, is_remote })
    }
}

/// Connects to the services of this machine.
pub(super) async fn local_machine(
    place: &LockPlace,
    tasks: &Tasks,
) -> Result<LocalMachine, MachineError> {
    let http = HttpClient::new(Arc::new(TokioNet::default()));
    let fleet = Url { origin: Origin::unix(SOCKET), target: "/".to_owned() };
    Ok(LocalMachine {
        login: LoginClient::connect().await.map_err(MachineError::Login)?,
        engine: UpdateClient::connect().await?,
        host: Arc::new(Linux::default()),
        disk: Arc::new(Files),
        systemd: Arc::new(DbusSystemd::system(tasks)),
        fleet: FleetClient::new(http, fleet, FLEET_TIMEOUT),
        keys: Arc::new(KeysClient::new(place.store.http.clone(), place.store.endpoints.clone())),
        members: (!place.flags.ignore_members)
            .then_some(place.store.clone())
            .map(|Connection { http, endpoints }| Members { http, endpoints }),
    })
}
