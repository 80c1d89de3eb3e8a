//! Servers, their idle connections, and whose turn it is.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, timeout};

use crate::proxy::upstream::{Connection, reach};
use crate::proxy::{Answer, Endpoint, Proxy, Transport};
use crate::stats::{Outcome, Stats};
use crate::usage::Use;
use base::sha256::Sha256;
use base::url::Origin;

/// Time for which a server is left out after its first failure. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(16);
/// The same after a timeout. The request that tries it again may wait as long.
const PAUSE_OF_HUNG: Duration = Duration::from_secs(10);
/// Time after which a request without a response is overdue.
pub(super) const OVERDUE: Duration = Duration::from_secs(2);
/// Number of overdue requests at which a silent server gets further ones only if there is no other.
const OVERDUE_MAX: u32 = 3;
/// Time for which an idle connection is kept.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);
/// Time without any response after which a server with a waiting request is probed.
pub(super) const SILENCE: Duration = Duration::from_millis(500);
/// Timeout of a probe. It allows for one lost packet.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which a server that has not answered its probe gets requests only if there is no other.
const PROBE_LATE: Duration = Duration::from_millis(250);
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Backend {
    servers: Vec<Arc<Server>>,
    turn: AtomicUsize,
    is_of_service: bool,
}

impl Proxy {
    /// Returns the server for the first attempt. `tag` names that of the client's session.
    pub(super) fn pick_first(
        &self,
        backend: &str,
        tag: Option<&[u8]>,
        now: Instant,
    ) -> Result<Arc<Server>, Answer> {
        let table = self.table.read();
        let backend = table.backends.get(backend);
        let picked = backend.and_then(|backend| {
            let own = tag
                .and_then(|tag| backend.servers.iter().find(|server| server.tag.as_bytes() == tag));
            let own = own.filter(|server| server.health.lock().pause.is_none());
            own.cloned().or_else(|| backend.pick(&[], now, self))
        });
        picked.ok_or_else(|| {
            // The original answers 500 for a backend without servers.
            let is_empty = backend.is_some_and(|backend| !backend.is_of_service);
            let status = if is_empty {
                StatusCode::INTERNAL_SERVER_ERROR
            } else {
                StatusCode::SERVICE_UNAVAILABLE
            };
            Answer::error(status, "the backend has no server")
        })
    }

    /// Returns the server for a further attempt.
    pub(super) fn pick_next(
        &self,
        backend: &str,
        tried: &[Origin],
        now: Instant,
    ) -> Option<Arc<Server>> {
        self.table.read().backends.get(backend)?.pick(tried, now, self)
    }
}

impl Backend {
    pub(crate) const fn new(servers: Vec<Arc<Server>>, is_of_service: bool) -> Self {
        Self { servers, turn: AtomicUsize::new(0), is_of_service }
    }

    pub(crate) fn servers(&self) -> &[Arc<Server>] {
        &self.servers
    }

    /// Returns the next server that is not among the `tried`. One that is left out comes only if there is
    /// no other.
    fn pick(&self, tried: &[Origin], now: Instant, proxy: &Proxy) -> Option<Arc<Server>> {
        let count = self.servers.len();
        let first = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(count)?;
        let in_turn = (0..count).map(|step| (step, &self.servers[(first + step) % count]));
        let mut untried = in_turn.filter(|(_, server)| !tried.contains(&server.endpoint.origin));
        let (skipped, server) = untried
            .clone()
            .find(|(_, server)| server.takes_turn(now, proxy))
            .or_else(|| untried.next())?;
        if skipped > 0 {
            self.turn.fetch_add(skipped, Ordering::Relaxed);
        }
        Some(server.clone())
    }
}

#[derive(Debug, Default)]
pub(crate) struct Health {
    pub(crate) stats: Stats,
    /// End and length of the time for which it is left out; `None` if its last answer has come.
    pub(crate) pause: Option<(Instant, Duration)>,
    answered_at: Option<Instant>,
    probed_at: Option<Instant>,
    /// `true` while that probe has no result, and no request has been answered.
    is_probed: bool,
    /// Time at which a probe found no machine.
    vanished_at: Option<Instant>,
    /// `true` while its machine does not answer at all. A request would wait for the timeout of the dial.
    is_lost: bool,
    /// `true` if its last failure was a timeout.
    is_hung: bool,
    /// Number of its [`Overdue`] requests.
    overdue: u32,
}

impl Health {
    /// Returns `true` if it keeps requests or a probe waiting, though none has failed yet.
    fn is_silent(&self, now: Instant) -> bool {
        (self.overdue >= OVERDUE_MAX && self.answered_at.is_none_or(|at| now - at >= OVERDUE))
            || (self.is_probed && self.probed_at.is_some_and(|at| now - at >= PROBE_LATE))
    }
}

/// Request that has waited long for its response. It ends when this value is dropped.
pub(super) struct Overdue<'a>(&'a Server);

impl Drop for Overdue<'_> {
    fn drop(&mut self) {
        self.0.health.lock().overdue -= 1;
    }
}

/// Server of a backend. A request holds it until its response has ended.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) id: String,
    pub(crate) endpoint: Endpoint,
    pub(crate) transport: Arc<Transport>,
    pub(crate) health: Mutex<Health>,
    /// Its own name, for `Host`.
    pub(super) host: HeaderValue,
    /// Value of a sticky cookie. It is the same on all balancers.
    pub(super) tag: String,
    #[expect(clippy::vec_box, reason = "a connection is large, and moves with each request")]
    idle: Mutex<Vec<Box<Connection>>>,
    _use: Option<Use>,
}

impl Server {
    pub(crate) fn new(
        id: &str,
        endpoint: Endpoint,
        transport: Arc<Transport>,
        used: Option<Use>,
    ) -> Self {
        let host = endpoint.origin.host_header().try_into().unwrap_or(HeaderValue::from_static(""));
        let health = Mutex::default();
        Self {
            id: id.to_owned(),
            tag: hex::encode(&Sha256::digest(endpoint.to_string())[..8]),
            endpoint,
            transport,
            health,
            host,
            idle: Mutex::default(),
            _use: used,
        }
    }

    /// Returns `false` while it is left out. After the pause, one request at a time tries it; a lost machine has
    /// to answer a probe first.
    fn takes_turn(self: &Arc<Self>, now: Instant, proxy: &Proxy) -> bool {
        let mut health = self.health.lock();
        if health.is_silent(now) {
            return false;
        }
        let Health { pause, is_lost, is_hung, .. } = &mut *health;
        let Some((until, _)) = pause else { return true };
        if now < *until {
            return false;
        }
        let trial = if *is_hung { self.transport.read } else { PAUSE_MIN };
        *until = now + if *is_lost { PROBE_INTERVAL } else { trial };
        if *is_lost {
            self.probe(proxy);
        }
        !*is_lost
    }

    pub(super) fn record(&self, outcome: &Outcome) {
        let mut health = self.health.lock();
        health.stats.record(outcome);
        if !outcome.is_network_error {
            health.answered_at = Some(outcome.at);
            health.is_lost = false;
            health.is_probed = false;
            if health.pause.take().is_some() {
                tracing::info!(server = %self.endpoint, "server answers again");
            }
        }
    }

    /// Leaves it out for a while.
    pub(super) fn pause(&self, why: &dyn std::fmt::Display) {
        self.pause_at_least(PAUSE_MIN, why).is_hung = false;
    }

    /// Leaves it out after a timeout, unless it has answered others `since` the request began.
    pub(super) fn pause_hung(&self, since: Instant) {
        if self.health.lock().answered_at.is_none_or(|at| at <= since) {
            self.pause_at_least(PAUSE_OF_HUNG, &"it answers nothing").is_hung = true;
        }
    }

    fn pause_at_least(
        &self,
        least: Duration,
        why: &dyn std::fmt::Display,
    ) -> MutexGuard<'_, Health> {
        let mut health = self.health.lock();
        if health.pause.is_none() {
            tracing::warn!(server = %self.endpoint, %why, "server is left out");
        }
        let time = health.pause.map_or(least, |(_, time)| (time * 2).clamp(least, PAUSE_MAX));
        health.pause = Some((Instant::now() + time, time));
        health
    }

    pub(super) fn overdue(&self) -> Overdue<'_> {
        self.health.lock().overdue += 1;
        Overdue(self)
    }

    /// Leaves it out after a failed dial.
    pub(super) fn pause_unreached(&self, error: &io::Error) {
        self.health.lock().is_lost = is_silence(error);
        self.pause(error);
    }

    /// Returns `true` if its machine has vanished after `since`.
    pub(super) fn has_vanished(self: &Arc<Self>, since: Instant, proxy: &Proxy) -> bool {
        self.probe_if_silent(proxy);
        self.health.lock().vanished_at.is_some_and(|at| at > since)
    }

    /// Probes a silent server with a new connection. Nothing ends those to a machine that has lost its power.
    fn probe_if_silent(self: &Arc<Self>, proxy: &Proxy) {
        let mut health = self.health.lock();
        let now = Instant::now();
        let is_older = |at: Option<Instant>, time| at.is_none_or(|at| now - at >= time);
        if is_older(health.answered_at, SILENCE) && is_older(health.probed_at, PROBE_INTERVAL) {
            health.probed_at = Some(now);
            health.is_probed = true;
            self.probe(proxy);
        }
    }

    /// Opens a connection. If that takes long, a probe keeps further requests from waiting too.
    pub(super) async fn connect(self: &Arc<Self>, proxy: &Proxy) -> io::Result<Box<Connection>> {
        let mut opening = pin!(Connection::open(&*proxy.net, &self.endpoint, &self.transport));
        if let Ok(opened) = timeout(SILENCE, &mut opening).await {
            return opened;
        }
        self.probe_if_silent(proxy);
        opening.await
    }

    /// Dials it in the background.
    fn probe(self: &Arc<Self>, proxy: &Proxy) {
        let server = self.clone();
        let net = proxy.net.clone();
        proxy.tasks.spawn_short(async move {
            let failure = reach(&*net, &server.endpoint.origin, PROBE_TIMEOUT).await.err();
            server.health.lock().is_probed = false;
            // A server that refuses may be finishing its last requests.
            if let Some(error) = failure.filter(is_silence) {
                server.idle.lock().clear();
                server.health.lock().vanished_at = Some(Instant::now());
                server.pause_unreached(&error);
            } else if let Health { pause: Some((until, _)), is_lost: is_lost @ true, .. } =
                &mut *server.health.lock()
            {
                *until = Instant::now();
                *is_lost = false;
            }
        });
    }

    /// Returns the idle connection that was used last.
    pub(super) fn take_idle(&self) -> Option<Box<Connection>> {
        loop {
            let mut connection = self.idle.lock().pop()?;
            if connection.is_usable() {
                return Some(connection);
            }
        }
    }

    pub(super) fn keep_idle(&self, connection: Box<Connection>) {
        let mut idle = self.idle.lock();
        if idle.len() < self.transport.idle_max {
            idle.push(connection);
        }
    }

    /// Closes idle connections that are old, or that the server has closed.
    pub(crate) fn sweep(&self, now: Instant) {
        self.idle.lock().retain_mut(|connection| {
            now - connection.used_at < IDLE_TIME_MAX && connection.is_usable()
        });
    }
}

fn is_silence(error: &io::Error) -> bool {
    error.kind() != io::ErrorKind::ConnectionRefused
}
