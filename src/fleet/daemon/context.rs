//! The machine as the daemon sees it, and the record that it publishes of that.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::watch;

use crate::daemon::agent::fence::{self, Uptime};
use crate::daemon::config::Config;
use crate::daemon::history::History;
use crate::daemon::isolation::request;
use crate::daemon::services::checks::{Checker, LocalChecker};
use crate::daemon::services::directory::Directory;
use base::board::Board;
use base::clock::{Clock, SystemClock};
use base::host::Linux;
use base::host::conditions::Conditions;
use base::http::client::HttpClient;
use base::net::tls::{Role, Trust};
use base::net::{Net, TokioNet};
use base::systemd::Systemd;
use base::url::Url;
use fleet_api::wire::boards::ARCH_METADATA;
use fleet_api::wire::registry::{DISABLE_ENGINE, Features, MachineObject, Resources};
use fleet_api::wire::vitals::Vitals;
use rpc::keys::Keys;
use rpc::keys_http::KeysClient;

/// Version of fleet with the same formats and protocols.
pub const FLEET_VERSION: &str = "1.0.0";

/// Idle connections to the store: enough for the concurrent writes of the publisher.
pub(super) const IDLE_CONNECTIONS_MAX: usize = 12;

/// Returns a client for the configured store.
pub type Connect = Box<dyn Fn(&Config) -> Arc<dyn Keys> + Send + Sync>;

/// Returns clients that connect through `net`.
pub fn connect_through(net: Arc<dyn Net>) -> Connect {
    Box::new(move |config| {
        let (http, endpoints) = way_to_store(&net, config);
        Arc::new(KeysClient::new(http, endpoints).with_deadline(config.request_timeout))
    })
}

pub(super) fn way_to_store(net: &Arc<dyn Net>, config: &Config) -> (HttpClient, Vec<Url>) {
    let endpoints = config.etcd_servers.iter().filter_map(|server| server.parse().ok()).collect();
    let net = config.etcd_tls.clone().secure(net.clone(), Trust::Known).unwrap_or_else(|error| {
        tracing::error!(%error, "the certificates for the store cannot be used");
        net.clone()
    });
    let http = HttpClient::new(net).with_login(config.etcd_user.as_ref());
    (http.with_idle_max(IDLE_CONNECTIONS_MAX), endpoints)
}

/// Returns an address that never changes.
pub(super) fn fixed_address(address: String) -> watch::Receiver<String> {
    watch::channel(address).1
}

/// Services and identity that the daemon uses.
pub struct Context {
    /// Connects to the store.
    pub keys: Connect,
    pub systemd: Arc<dyn Systemd>,
    pub machine_id: String,
    pub boot_id: String,
    /// Address to publish if the configuration has none, and its changes.
    pub address: watch::Receiver<String>,
    /// Memory and CPUs of this machine.
    pub room: Resources,
    pub board: Board,
    /// Dangers to this machine, and their changes.
    pub conditions: watch::Receiver<Conditions>,
    /// Report of this machine about itself, if it makes one.
    pub vitals: watch::Receiver<Option<Vitals>>,
    /// `None` for a daemon without a directory for its state.
    pub history: Option<Arc<History>>,
    /// Network of the store, for the list of its members and for calls. A store in memory has none.
    pub store_net: Option<Arc<dyn Net>>,
    pub checker: Arc<dyn Checker>,
    /// Addresses of the services. They outlast a reload.
    pub directory: Arc<Directory>,
    /// Directory of the machine that is in memory, for the secrets, fences and drop-ins of units.
    pub run_folder: PathBuf,
    /// Path of this program, which fences and checks of data run too.
    pub program: PathBuf,
    pub uptime: Uptime,
    /// Source of the times of events.
    pub clock: Arc<dyn Clock>,
}

impl Context {
    /// Returns the context of a machine that has a fixed address, and room for everything.
    pub fn new(
        keys: Connect,
        systemd: Arc<dyn Systemd>,
        machine_id: String,
        address: String,
    ) -> Self {
        Self {
            keys,
            systemd,
            machine_id,
            boot_id: String::new(),
            address: fixed_address(address),
            room: Resources { memory: u64::MAX, milli_cpus: u64::MAX },
            board: Board::default(),
            conditions: watch::channel(Conditions::default()).1,
            vitals: watch::channel(None).1,
            history: None,
            store_net: None,
            checker: Arc::new(LocalChecker::new(
                Arc::new(TokioNet::default()),
                Arc::new(Linux::default()),
            )),
            directory: Arc::default(),
            run_folder: PathBuf::from("/run"),
            program: std::env::current_exe().unwrap_or_default(),
            uptime: Arc::new(fence::uptime),
            clock: Arc::new(SystemClock),
        }
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").field("machine_id", &self.machine_id).finish_non_exhaustive()
    }
}

/// Returns the record by which this machine registers.
pub(super) fn machine(config: &Config, context: &Context) -> MachineObject {
    let capabilities =
        [(DISABLE_ENGINE.to_owned(), config.disable_engine), ("GRPC".to_owned(), false)].into();
    // The metadata of a machine with amd64 stay as fleet 1.0 shows them.
    let arch = (!context.board.is_default())
        .then(|| (ARCH_METADATA.to_owned(), context.board.to_string()));
    MachineObject {
        id: context.machine_id.clone(),
        public_ip: config.public_ip.clone().unwrap_or_else(|| context.address.borrow().clone()),
        metadata: arch.into_iter().chain(config.metadata.clone()).collect(),
        capabilities,
        version: FLEET_VERSION.to_owned(),
        room: Some(context.room),
        conditions: Conditions::default(),
        features: features(config, context),
        assigned: BTreeSet::new(),
    }
}

/// Returns the features. Secrets need a store with certificates.
pub(super) fn features(config: &Config, context: &Context) -> Features {
    let role = config.etcd_tls.holder().and_then(|own| own.role);
    Features {
        secrets: config.etcd_tls.certificate.is_some(),
        worker: role == Some(Role::Worker),
        stacks: true,
        fences: true,
        generations: true,
        peers: true,
        runs: true,
        calls: config.etcd_tls.certificate.is_some(),
        networks: request::socket(&context.run_folder).exists(),
        isolates_stacks: config.isolates_stacks,
        sites: true,
        releases: true,
        boards: true,
        arch: context.board,
        history: context.history.is_some() && config.etcd_tls.certificate.is_some(),
    }
}
