//! Opens and closes the listeners. One that keeps its address keeps its socket and its connections.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::config::{Checked, Config};
use crate::error::ObjectError;
use crate::follow::Follower;
use crate::proxy::client::{Door, Entrance};
use crate::proxy::{Port, Proxy};
use crate::proxy::{connection, sockets};
use crate::relay::{Relayed, Relays};
use crate::wire::Kind;
use base::exit::chain;
use base::net::{Address, Caller, Incoming, Io};

const HTTPS_PORT: u16 = 443;
/// Time between two attempts to open a listener.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Pause after a failed accept. The usual cause is that the process has no free descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Time at the last stop for the connections that are being opened, or wait in the queue. Closing would reset them.
const LAST_ACCEPTS: Duration = Duration::from_millis(250);

#[derive(Debug, thiserror::Error)]
pub(crate) enum ListenError {
    #[error("cannot listen on `{address}`")]
    Bind { address: String, source: io::Error },
    #[error("the listener {0:?} has the same address")]
    SameAddress(String),
    #[error("the service {0} has the same port")]
    SamePort(String),
    #[error(transparent)]
    Settings(ObjectError),
    #[error(transparent)]
    Tls(#[from] tokio_rustls::rustls::Error),
}

/// Open listener that speaks TLS.
#[derive(Debug, Clone)]
pub(crate) struct SecurePort {
    pub(crate) address: Address,
    pub(crate) settings: Arc<Port>,
}

impl PartialEq for SecurePort {
    fn eq(&self, other: &Self) -> bool {
        self.address == other.address && Arc::ptr_eq(&self.settings, &other.settings)
    }
}

pub(crate) struct Listeners {
    proxy: Arc<Proxy>,
    permits: Arc<Semaphore>,
    /// Listener of the command line. A key with the same address takes its place.
    default: Option<Arc<Port>>,
    /// Listeners that ACME needs, by id. Any other at the same port takes the place of one.
    of_acme: Vec<(String, Arc<Port>)>,
    /// By address.
    open: BTreeMap<String, (watch::Sender<Door>, Address, DropGuard)>,
    relays: Relays,
    /// For each listener of the keys, and each port of a service, why it is not open.
    pub(crate) states: watch::Sender<BTreeMap<String, Option<String>>>,
    /// The listener at which most clients of HTTPS arrive.
    pub(crate) secure: watch::Sender<Option<SecurePort>>,
}

impl Listeners {
    pub(crate) fn new(proxy: Arc<Proxy>) -> Self {
        let permits = Arc::new(Semaphore::new(proxy.settings.connections_max));
        let settings = &proxy.settings;
        let of_acme =
            [("http", 80), ("https", HTTPS_PORT)].into_iter().filter_map(|(protocol, number)| {
                let port = Port::implied(
                    protocol,
                    format!("{}:{number}", settings.interface.as_ref()?),
                    settings,
                );
                Some((format!("acme-{protocol}"), port.ok()?.into()))
            });
        Self {
            of_acme: of_acme.collect(),
            relays: Relays::new(proxy.clone()),
            proxy,
            permits,
            default: None,
            open: BTreeMap::new(),
            states: watch::Sender::default(),
            secure: watch::Sender::default(),
        }
    }

    pub(crate) async fn open_default(&mut self, port: Port) -> Result<(), ListenError> {
        let port = self.default.insert(Arc::new(port)).clone();
        self.open(port).await
    }

    /// Follows the listeners of the configuration. Never returns.
    pub(crate) async fn run(mut self, follower: Arc<Follower>) {
        let mut changes = follower.listeners.subscribe();
        loop {
            let is_known = self.proxy.table.read().is_known;
            let wanted = self.wanted(&follower.config.lock());
            let ports = follower.config.lock().services.cluster_ports();
            let are_open = self.apply(wanted, ports).await;
            if is_known {
                self.proxy.sockets.close_unused();
            }
            timeout(
                if are_open && is_known { Duration::MAX } else { RETRY_DELAY },
                changes.changed(),
            )
            .await
            .ok();
        }
    }

    fn wanted(&self, config: &Config) -> Vec<(String, Arc<Port>)> {
        let keys = config.list(Kind::Listener, "").into_iter().filter_map(|(id, entry)| {
            let Checked::Listener(port) = &entry.checked else { return None };
            Some((id.to_owned(), port.clone()))
        });
        let keys: Vec<_> = keys.collect();
        let is_free = |port: &Port| {
            keys.iter()
                .map(|(_, other)| other)
                .chain(&self.default)
                .all(|other| other.number != port.number)
        };
        let of_acme = self.of_acme.iter().filter(|(_, port)| config.serves_acme() && is_free(port));
        keys.iter().chain(of_acme).cloned().collect()
    }

    /// Returns `true` if all listeners are open.
    async fn apply(&mut self, wanted: Vec<(String, Arc<Port>)>, ports: Vec<Relayed>) -> bool {
        let is_wanted = |address: &str| wanted.iter().any(|(_, port)| port.address == address);
        let default = self.default.clone().filter(|port| !is_wanted(&port.address));
        self.open.retain(|at, _| {
            is_wanted(at) || default.as_ref().is_some_and(|port| port.address == *at)
        });
        let mut results = Vec::new();
        let mut owners = BTreeMap::new();
        let default = default.map(|port| ("default".to_owned(), port));
        for (id, port) in wanted.into_iter().chain(default) {
            let opened = match owners.entry(port.address.clone()).or_insert_with(|| id.clone()) {
                owner if *owner == id => self.open(port).await,
                owner => Err(ListenError::SameAddress(owner.clone())),
            };
            results.push((id, opened));
        }
        results.extend(self.relays.apply(ports).await);

        let mut states = BTreeMap::new();
        for (id, opened) in results {
            let problem = opened.err().map(|error| chain(&error));
            if problem.is_some() && self.states.borrow().get(&id) != Some(&problem) {
                tracing::warn!(listener = id, why = problem, "listener is not open");
            }
            states.insert(id, problem);
        }
        let are_open = states.values().all(Option::is_none);
        self.states.send_replace(states);
        self.secure.send_replace(self.secure_port());
        are_open
    }

    fn secure_port(&self) -> Option<SecurePort> {
        let all = self.open.values().filter_map(|(door, address, _)| {
            let Door { port, tls } = &*door.borrow();
            tls.is_some().then(|| SecurePort { address: address.clone(), settings: port.clone() })
        });
        all.min_by_key(|port| port.settings.number != Some(HTTPS_PORT))
    }

    async fn open(&mut self, port: Arc<Port>) -> Result<(), ListenError> {
        let known = self.open.get(&port.address).map(|(door, ..)| door);
        if known.is_some_and(|door| Arc::ptr_eq(&door.borrow().port, &port)) {
            return Ok(());
        }
        let address = port.address.clone();
        let door = Door { tls: port.acceptor(self.proxy.table.clone())?, port };
        if let Some(known) = known {
            known.send_replace(door);
            return Ok(());
        }
        let incoming = self.proxy.sockets.bind(&address).await;
        let incoming =
            incoming.map_err(|source| ListenError::Bind { address: address.clone(), source })?;
        tracing::info!(address = %incoming.local(), "listening");
        let (sender, door) = watch::channel(door);
        let closed = self.proxy.tasks.stopping().child_token();
        self.open.insert(address, (sender, incoming.local(), closed.clone().drop_guard()));
        let entrance =
            Arc::new(Entrance { proxy: self.proxy.clone(), door, closed: closed.clone() });
        let proxy = self.proxy.clone();
        serve_socket(
            &self.proxy,
            incoming,
            (self.permits.clone(), closed),
            move |io, caller, permit| {
                proxy.tasks.spawn_short(connection::serve(
                    io,
                    entrance.clone(),
                    caller.ip(),
                    permit,
                ));
            },
        );
        Ok(())
    }
}

/// Hands the connections of a socket to `serve` until it is `closed`, each with one of the `permits`.
pub(crate) fn serve_socket(
    proxy: &Proxy,
    mut incoming: Box<dyn Incoming>,
    (permits, closed): (Arc<Semaphore>, CancellationToken),
    serve: impl Fn(Box<dyn Io>, Caller, OwnedSemaphorePermit) + Send + Sync + 'static,
) {
    let settings = proxy.settings.clone();
    let stopping = proxy.tasks.stopping();
    proxy.tasks.spawn_short(async move {
        closed.run_until_cancelled(accept(&mut *incoming, &permits, &serve)).await;
        if stopping.is_cancelled() && !settings.stop_mark.as_deref().is_some_and(Path::exists) {
            // Clients wait in the queue for the next process.
            return;
        }
        if stopping.is_cancelled() {
            sockets::refuse_new_clients(&*incoming);
            timeout(LAST_ACCEPTS, accept(&mut *incoming, &permits, &serve)).await.ok();
        }
        sockets::close(&*incoming);
    });
}

/// Accepts connections. Beyond their limit, they wait in the queue of the kernel.
async fn accept(
    incoming: &mut dyn Incoming,
    permits: &Arc<Semaphore>,
    serve: &(impl Fn(Box<dyn Io>, Caller, OwnedSemaphorePermit) + Sync),
) {
    loop {
        match incoming.accept().await {
            Ok((io, caller)) => {
                let Ok(permit) = permits.clone().acquire_owned().await else { return };
                serve(io, caller, permit);
            }
            Err(error) => {
                tracing::warn!(%error, address = %incoming.local(), "cannot accept a connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
