//! Puts the daemon together: follow the store, listen, serve, drain.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::acme::Acme;
use crate::api::Api;
use crate::complaints;
use crate::config::Source;
use crate::follow::{Contact, Follower};
use crate::handshakes::Prober;
use crate::proxy::{
    AccessLog, Backend, ENCODERS_MAX, ListenError, Listeners, Port, Proxy, Sockets, Unfinished,
};
use crate::settings::Settings;
use base::cli::daemon;
use base::exit::Hint;
use base::http::client::HttpClient;
use base::http::proxy::Proxies;
use base::limits::STOP_GRACE;
use base::metrics::{Counter, Gauge};
use base::net::{Address, Net};
use base::random::Random;
use base::tasks::Tasks;
use rpc::keys::Keys;
use rpc::wire::prefixes::{FLEET, SERVICES};
use rpc::{balancers, mirror};

/// Time for which the start waits for the store, so that the first requests see its present keys.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// The same inside a client, whose store may be far away, and have a member that is off.
const CLIENT_STORE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for the requests that run at SIGTERM to end. New ones are served meanwhile.
const FINISH_TIMEOUT: Duration = Duration::from_secs(25);
/// Time for all requests to end after the listeners have closed.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
const MEMORY_INTERVAL: Duration = Duration::from_secs(1);

/// Failure to start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    Listen(ListenError),
    #[error("cannot open the access log")]
    AccessLog(#[source] std::io::Error),
}

impl Hint for StartError {
    fn hint(&self) -> Option<String> {
        matches!(self, Self::Listen(_))
            .then(|| "stop the other program, or choose another port".to_owned())
    }
}

/// The outside world.
#[derive(Debug, Clone)]
pub(crate) struct World {
    pub(crate) net: Arc<dyn Net>,
    pub(crate) keys: Arc<dyn Keys>,
    /// The v2 keys, if fleet's services are followed.
    pub(crate) services: Option<Arc<dyn Keys>>,
    /// Beginning of the balancer's id, which the store demands of a certificate with a role. `None` inside
    /// a client, which balances nothing.
    pub(crate) id_prefix: Option<String>,
    /// Proxies on the way to a CA.
    pub(crate) proxies: Proxies,
}

impl World {
    /// Returns a client that can ask for secrets, which that of the v3 keys cannot.
    fn secrets(&self) -> Arc<dyn Keys> {
        self.services.as_ref().unwrap_or(&self.keys).clone()
    }
}

/// Serves until `stop`. Calls `ready` when it listens.
pub(crate) async fn run(
    settings: Settings,
    world: World,
    stop: CancellationToken,
    ready: impl FnOnce(),
) -> Result<(), StartError> {
    let settings = Arc::new(settings);
    let tasks = Tasks::default();
    let id = format!(
        "{}{}",
        world.id_prefix.as_deref().unwrap_or_default(),
        Random::from_system().hex(8)
    );
    let usage_keys = world.services.clone().filter(|_| world.id_prefix.is_some());
    let follower = Arc::new(Follower::new(settings.clone()));
    let access_log = AccessLog::new(&settings).map_err(StartError::AccessLog)?;
    let proxy = Arc::new(Proxy {
        settings,
        table: follower.table.clone(),
        net: world.net.clone(),
        tasks: Tasks::default(),
        webhooks: HttpClient::new(world.net.clone()),
        access_log: Arc::new(access_log),
        failed: Notify::new(),
        connections: Gauge::default(),
        unrouted: Counter::default(),
        sockets: Sockets::new(world.net.clone()),
        unfinished: Unfinished::default(),
        encoders: Arc::new(Semaphore::new(ENCODERS_MAX)),
    });
    follow(&follower, &world, &tasks).await;
    let listening = listen(&follower, &proxy, &world).await;
    if listening.is_ok() {
        keep_house(&follower, &proxy, &tasks);
        if let Some(keys) = usage_keys.clone() {
            let usage = follower.usage.clone();
            let proxy = proxy.clone();
            let id = id.clone();
            tasks.spawn_until_stopped("usage", async move {
                let complaining = complaints::publish(&proxy, &*keys, &id);
                tokio::join!(biased; usage.publish(keys.clone(), &id), complaining);
            });
        }
        if world.id_prefix.is_some() {
            let http = HttpClient::new(world.net.clone()).with_proxies(world.proxies.clone());
            let acme = Acme { follower: follower.clone(), keys: world.keys.clone(), http };
            tasks.spawn_until_stopped("acme", acme.run());
        }
        ready();
        stop.cancelled().await;
        timeout(FINISH_TIMEOUT, proxy.unfinished.finish()).await.ok();
    }
    // The configuration is still followed while the last requests run.
    if let Err(late) = proxy.tasks.clone().drain(DRAIN_TIMEOUT).await {
        tracing::warn!(%late, "connections are cut");
    }
    tasks.drain(STOP_GRACE).await.ok();
    follower.save().await;
    proxy.access_log.flush().await;
    if let Some(keys) = usage_keys.filter(|_| !follower.usage.is_empty()) {
        timeout(STORE_TIMEOUT, balancers::set(&*keys, &id, &[])).await.ok();
    }
    listening.map_err(StartError::Listen)
}

async fn follow(follower: &Arc<Follower>, world: &World, tasks: &Tasks) {
    let saver = follower.clone();
    let changes = follower.changes.subscribe();
    tasks.spawn_until_stopped("save", async move { saver.keep_saving(changes).await });
    let own = (Source::Keys, Some(&world.keys), follower.settings.prefix.as_str());
    let (services, routes) = (world.services.as_ref(), format!("{FLEET}/{}", balancers::ROUTES));
    for (source, keys, prefix) in
        [own, (Source::Services, services, SERVICES), (Source::Routes, services, &routes)]
    {
        let Some(keys) = keys else {
            follower.do_without(source);
            continue;
        };
        let follower = follower.clone();
        let prefix = prefix.to_owned();
        let mirror = mirror::follow(keys.clone(), &prefix, tasks);
        tasks.spawn_until_stopped("follow", async move {
            follower.follow(source, &prefix, mirror).await;
        });
    }
    let mut contacts = follower.contacts.subscribe();
    let limit = if world.id_prefix.is_some() { STORE_TIMEOUT } else { CLIENT_STORE_TIMEOUT };
    timeout(limit, contacts.wait_for(|all| !all.contains(&Contact::Waiting))).await.ok();
    let (secrets, keeper) = (world.secrets(), follower.clone());
    if follower.wants_seal_key()
        && timeout(limit, follower.fetch_seal_key(&*secrets)).await == Ok(Ok(()))
    {
        return;
    }
    tasks.spawn_until_stopped("seal key", async move { keeper.obtain_seal_key(&*secrets).await });
}

async fn listen(
    follower: &Arc<Follower>,
    proxy: &Arc<Proxy>,
    world: &World,
) -> Result<(), ListenError> {
    let settings = &proxy.settings;
    let mut listeners = Listeners::new(proxy.clone());
    if let Some(address) = settings.listen.clone() {
        let protocol = if settings.certificate.is_some() { "https" } else { "http" };
        let port = Port::implied(protocol, address, settings);
        listeners.open_default(port.map_err(ListenError::Settings)?).await?;
    }
    let incoming = proxy.sockets.bind(&settings.api).await;
    let incoming =
        incoming.map_err(|source| ListenError::Bind { address: settings.api.clone(), source })?;
    if matches!(incoming.local(), Address::Tcp(at) if !at.ip().is_loopback()) {
        tracing::warn!(address = %incoming.local(), "whoever reaches the API can change all routes");
    }
    let prober =
        Arc::new(Prober::new(follower.clone(), world.net.clone(), listeners.secure.subscribe()));
    if world.id_prefix.is_some() {
        let prober = prober.clone();
        proxy.tasks.spawn_until_stopped("handshakes", async move { prober.run().await });
    }
    let api = Api {
        keys: world.keys.clone(),
        secrets: world.secrets(),
        follower: follower.clone(),
        proxy: proxy.clone(),
        listeners: listeners.states.subscribe(),
        prober,
        severity: Mutex::new(settings.severity),
        needs_store: world.id_prefix.is_none(),
    };
    base::http::listen::serve(incoming, api.router(), &proxy.tasks);
    proxy.tasks.spawn_until_stopped("listeners", listeners.run(follower.clone()));
    Ok(())
}

/// Closes old connections to servers, returns the buffers of parked ones, and writes the access log.
fn keep_house(follower: &Follower, proxy: &Proxy, tasks: &Tasks) {
    let table = follower.table.clone();
    tasks.spawn_until_stopped("sweep", async move {
        loop {
            sleep(SWEEP_INTERVAL).await;
            let now = Instant::now();
            for server in table.read().backends.values().flat_map(Backend::servers) {
                server.sweep(now);
            }
        }
    });
    tasks.spawn_until_stopped("memory", async {
        daemon::return_free_memory(MEMORY_INTERVAL).await;
    });
    tasks.spawn_until_stopped("access log", proxy.access_log.clone().run());
}
