//! Servers, their idle connections, and whose turn it is.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use http::{HeaderValue, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout};

use crate::proxy::upstream::{Connection, machine_answers};
use crate::proxy::{Answer, Endpoint, Proxy, Transport};
use crate::stats::{Outcome, Stats};
use crate::usage::Use;
use base::net::Net;
use base::sha256::Sha256;
use base::url::Origin;
use rpc::balancers::REFUSING_PORT;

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
pub(super) const SILENCE: Duration = Duration::from_millis(250);
/// Milliseconds after which a probe dials a server, and the time at which it ends. Both allow for lost packets. An
/// instance of a service is near, and its kernel is asked first.
const PROBE: (&[u64], Duration) = (&[0], Duration::from_secs(2));
const PROBE_OF_INSTANCE: (&[u64], Duration) = (&[200, 400], Duration::from_millis(700));
/// Time after which a server that has not answered its probe gets requests only if there is no other.
const PROBE_LATE: Duration = Duration::from_millis(250);
/// Least time between two probes that reach the server itself, whose queue may be short.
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

    /// Returns `true` if a backend has a server beside this one and the `tried` ones, whose machine is not lost.
    pub(super) fn has_other(&self, backend: &str, own: &Server, tried: &[Origin]) -> bool {
        let is_other = |server: &Arc<Server>| {
            let origin = &server.endpoint.origin;
            *origin != own.endpoint.origin
                && !tried.contains(origin)
                && !server.health.lock().is_lost
        };
        self.table
            .read()
            .backends
            .get(backend)
            .is_some_and(|backend| backend.servers.iter().any(is_other))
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
#[expect(clippy::struct_excessive_bools, reason = "each is a finding of its own")]
pub(crate) struct Health {
    pub(crate) stats: Stats,
    /// End and length of the time for which it is left out; `None` if its last answer has come.
    pub(crate) pause: Option<(Instant, Duration)>,
    answered_at: Option<Instant>,
    probed_at: Option<Instant>,
    /// `true` if that probe has not reached the server itself, so that the next one may follow soon.
    was_probe_free: bool,
    /// `true` while that probe has no result, and no request has been answered.
    is_probed: bool,
    /// Times of the first and the last probe in a row that found no machine.
    vanished: Option<(Instant, Instant)>,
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

/// Source of the answer to a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probed {
    Kernel,
    Server,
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
    /// The same as a text.
    pub(super) url: String,
    pub(crate) added_at: Instant,
    pub(crate) transport: Arc<Transport>,
    pub(crate) health: Mutex<Health>,
    /// Its own name, for `Host`.
    pub(super) host: HeaderValue,
    /// Value of a sticky cookie. It is the same on all balancers.
    pub(super) tag: String,
    #[expect(clippy::vec_box, reason = "a connection is large, and moves with each request")]
    idle: Mutex<Vec<Box<Connection>>>,
    used: Option<Use>,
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
            url: endpoint.to_string(),
            added_at: Instant::now(),
            tag: hex::encode(&Sha256::digest(endpoint.to_string())[..8]),
            endpoint,
            transport,
            health,
            host,
            idle: Mutex::default(),
            used,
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
        health.stats.record(outcome, outcome.is_failure_of_server());
        if !outcome.is_network_error {
            health.answered_at = Some(outcome.at);
            health.is_lost = false;
            health.vanished = None;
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

    pub(super) const fn is_of_service(&self) -> bool {
        self.used.is_some()
    }

    /// Returns the address by which fleet knows an instance of a service.
    pub(crate) fn listed_address(&self) -> Option<&str> {
        self.used.as_ref().map(Use::address)
    }

    /// Returns the time for which its machine has been lost, if a probe has shown that after `since`.
    pub(super) fn lost_for(self: &Arc<Self>, since: Instant, proxy: &Proxy) -> Option<Duration> {
        self.probe_if_silent(proxy);
        let (first, _) = self.health.lock().vanished.filter(|(_, last)| *last > since)?;
        Some(first.elapsed())
    }

    /// Probes a silent server with a new connection. Nothing ends those to a machine that has lost its power.
    fn probe_if_silent(self: &Arc<Self>, proxy: &Proxy) {
        let mut health = self.health.lock();
        let now = Instant::now();
        let is_older = |at: Option<Instant>, time| at.is_none_or(|at| now - at >= time);
        let interval = if health.was_probe_free { SILENCE } else { PROBE_INTERVAL };
        if is_older(health.answered_at, SILENCE) && is_older(health.probed_at, interval) {
            (health.probed_at, health.was_probe_free) = (Some(now), false);
            health.is_probed = true;
            self.probe(proxy);
        }
    }

    /// Opens a connection. If that takes long, a probe keeps further requests from waiting too. It ends the wait if the
    /// machine is lost, and the request `has_other` servers.
    pub(super) async fn connect(
        self: &Arc<Self>,
        proxy: &Proxy,
        has_other: &(dyn Fn() -> bool + Sync),
    ) -> io::Result<Box<Connection>> {
        let mut opening = pin!(Connection::open(&*proxy.net, &self.endpoint, &self.transport));
        let began = Instant::now();
        let mut pause = SILENCE;
        loop {
            if let Ok(opened) = timeout(pause, &mut opening).await {
                return opened;
            }
            if self.lost_for(began, proxy).is_some() && has_other() {
                return Err(io::ErrorKind::TimedOut.into());
            }
            pause = SILENCE / 2;
        }
    }

    /// Dials it in the background. A server that refuses may be finishing its last requests.
    fn probe(self: &Arc<Self>, proxy: &Proxy) {
        let server = self.clone();
        let net = proxy.net.clone();
        proxy.tasks.spawn_short(async move {
            let answered = server.first_answer(&*net).await;
            let mut health = server.health.lock();
            health.is_probed = false;
            health.was_probe_free = answered != Some(Probed::Server);

            if answered.is_none() {
                let now = Instant::now();
                health.vanished = Some((health.vanished.map_or(now, |(first, _)| first), now));
                let is_news = !health.is_lost;
                drop(health);
                server.idle.lock().clear();
                if is_news {
                    server.pause_unreached(&io::ErrorKind::TimedOut.into());
                }
                return;
            }

            health.vanished = None;
            if let Health { pause: Some((until, _)), is_lost: is_lost @ true, .. } = &mut *health {
                *until = Instant::now();
                *is_lost = false;
            }
        });
    }

    /// Returns `None` if its machine answers no dial of a probe. A firewall may drop that of the kernel.
    async fn first_answer(&self, net: &dyn Net) -> Option<Probed> {
        let origin = &self.endpoint.origin;
        let (delays, limit) = if self.is_of_service() { PROBE_OF_INSTANCE } else { PROBE };
        let kernel = self
            .is_of_service()
            .then(|| (Probed::Kernel, Origin::tcp(origin.server_name(), REFUSING_PORT), 0));
        let dials = kernel
            .into_iter()
            .chain(delays.iter().map(|delay| (Probed::Server, origin.clone(), *delay)));

        let mut answers = FuturesUnordered::new();
        for (probed, origin, delay) in dials {
            let delay = Duration::from_millis(delay);
            answers.push(async move {
                sleep(delay).await;
                machine_answers(net, &origin, limit.saturating_sub(delay)).await.then_some(probed)
            });
        }
        while let Some(answer) = answers.next().await {
            if answer.is_some() {
                return answer;
            }
        }
        None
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
