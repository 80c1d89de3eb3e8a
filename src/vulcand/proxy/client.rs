//! State that the requests of a client share: its listener, its connection, and the count of those that run.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use http::HeaderValue;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::middleware::Slot;
use crate::proxy::access_log::Line;
use crate::proxy::{Port, Proxy};
use base::metrics::GaugeGuard;

/// Settings of an open listener.
#[derive(Clone)]
pub(super) struct Door {
    pub(super) port: Arc<Port>,
    pub(super) tls: Option<TlsAcceptor>,
}

/// Shared state of the connections of a listener.
pub(super) struct Entrance {
    pub(super) proxy: Arc<Proxy>,
    pub(super) door: watch::Receiver<Door>,
    /// Cancelled when the listener is closed. Its connections end after their requests.
    pub(super) closed: CancellationToken,
}

/// Connection of a client, as its requests see it.
pub(super) struct Client {
    pub(super) entrance: Arc<Entrance>,
    /// IP address; empty for a unix socket.
    pub(super) address: HeaderValue,
    pub(super) is_encrypted: bool,
    /// `true` for a trusted proxy.
    pub(super) is_trusted: bool,
    pub(super) activity: Activity,
    _counted: (OwnedSemaphorePermit, GaugeGuard),
}

impl Client {
    pub(super) fn new(
        entrance: Arc<Entrance>,
        ip: Option<IpAddr>,
        permit: OwnedSemaphorePermit,
    ) -> Arc<Self> {
        let address = ip.and_then(|ip| ip.to_canonical().to_string().try_into().ok());
        let is_encrypted = entrance.door.borrow().tls.is_some();
        let is_trusted = entrance.door.borrow().port.trusts(ip);
        Arc::new(Self {
            is_trusted,
            address: address.unwrap_or(HeaderValue::from_static("")),
            is_encrypted,
            activity: Activity::default(),
            _counted: (permit, entrance.proxy.connections.enter()),
            entrance,
        })
    }

    pub(super) fn proxy(&self) -> &Arc<Proxy> {
        &self.entrance.proxy
    }

    /// Returns `true` if its listener is gone, or speaks the other protocol now.
    pub(super) fn is_dismissed(&self) -> bool {
        self.entrance.closed.is_cancelled()
            || self.entrance.door.borrow().tls.is_some() != self.is_encrypted
    }
}

#[derive(Debug, Default)]
pub(super) struct Activity {
    /// Number of requests whose responses have not ended.
    pub(super) requests: AtomicU32,
    /// `true` if a request has begun, or a response has made progress, since this was reset.
    pub(super) has_moved: AtomicBool,
    /// `true` if a write waits for the client.
    pub(super) is_blocked: AtomicBool,
    /// `true` if bytes of the next request have come.
    pub(super) has_head: AtomicBool,
    /// `true` if they have a `Content-Length`. hyper drops it if there is a `Transfer-Encoding`.
    pub(super) has_length: AtomicBool,
}

impl Activity {
    /// Counts a request. Returns `true` if its head had a `Content-Length`. For a pipelined request
    /// that is not known.
    fn begin(&self) -> bool {
        self.requests.fetch_add(1, Relaxed);
        self.has_moved.store(true, Relaxed);
        self.has_head.store(false, Relaxed);
        self.has_length.swap(false, Relaxed)
    }
}

/// Request whose response has not ended. It ends when this value is dropped.
pub(super) struct Running {
    pub(super) client: Arc<Client>,
    pub(super) began: Instant,
    pub(super) had_length: bool,
    /// `true` if a stop waits for it.
    delays_stop: bool,
    pub(super) slots: Vec<Slot>,
    pub(super) line: Option<Line>,
}

impl Running {
    pub(super) fn begin(client: Arc<Client>) -> Self {
        let (had_length, delays_stop) =
            (client.activity.begin(), client.proxy().unfinished.begin());
        Self {
            client,
            began: Instant::now(),
            had_length,
            delays_stop,
            slots: Vec::new(),
            line: None,
        }
    }

    /// Lets a stop go on without it.
    pub(super) fn detach(&mut self) {
        if std::mem::take(&mut self.delays_stop) {
            self.client.proxy().unfinished.end();
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.detach();
        self.client.activity.has_moved.store(true, Relaxed);
        self.client.activity.requests.fetch_sub(1, Relaxed);
        if let Some(line) = &self.line {
            self.client.proxy().access_log.add(line, self.began.elapsed());
        }
    }
}
