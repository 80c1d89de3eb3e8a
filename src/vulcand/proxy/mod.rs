//! The path of a request from a client to a server, and of its response.
//!
//! ```text
//!   listeners ─▶ connection ─▶ request ─▶ forward ─▶ backend: the next server ─▶ upstream
//!     port        preface      headers    policy     transport                   upload
//!     sockets     watched_io   admission
//!                 streams      answer ◀── reply ─▶ access_log
//!                 batches                 └─▶ gzip
//! ```
//! `client` has the state that these steps share. An HTTP/1.1 request stays in the task of its client's
//! connection, which also drives the connection to the server.
//!
//! **Not here:** the choice of the frontend (`table`), and the middlewares.

mod access_log;
mod admission;
mod answer;
mod backend;
mod batches;
mod client;
mod connection;
mod forward;
mod gzip;
mod headers;
mod listeners;
mod policy;
mod port;
mod preface;
mod reply;
mod request;
mod sockets;
mod streams;
mod transport;
mod upload;
mod upstream;
mod watched_io;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore};

pub(crate) use access_log::AccessLog;
pub(crate) use answer::Answer;
pub(crate) use backend::{Backend, Server};
use base::http::client::HttpClient;
use base::metrics::{Counter, Gauge};
use base::net::Net;
use base::tasks::Tasks;
pub(crate) use gzip::ENCODERS_MAX;
pub(crate) use headers::{header_value, is_among, origin_form};
pub(crate) use listeners::{ListenError, Listeners, SecurePort, serve_socket};
pub(crate) use policy::Policy;
pub(crate) use port::Port;
#[cfg(fuzzing)]
pub use preface::fuzz as fuzz_preface;
pub(crate) use sockets::Sockets;
pub(crate) use transport::{Endpoint, Transport};
pub(crate) use upstream::machine_answers;

use crate::settings::Settings;
use crate::table::SharedTable;

/// Shared state of all requests.
#[derive(Debug)]
pub(crate) struct Proxy {
    pub(crate) settings: Arc<Settings>,
    pub(crate) table: Arc<SharedTable>,
    pub(crate) net: Arc<dyn Net>,
    /// Owner of the connections.
    pub(crate) tasks: Tasks,
    pub(crate) webhooks: HttpClient,
    pub(crate) access_log: Arc<AccessLog>,
    /// Gets each failure of a request.
    pub(crate) failed: Notify,
    pub(crate) connections: Gauge,
    /// Requests that have reached no frontend.
    pub(crate) unrouted: Counter,
    pub(crate) sockets: Sockets,
    pub(crate) unfinished: Unfinished,
    /// Has a permit for each further response that may be compressed.
    pub(crate) encoders: Arc<Semaphore>,
}

/// Requests that a stop waits for: those that have begun before it.
#[derive(Debug, Default)]
pub(crate) struct Unfinished {
    count: AtomicUsize,
    is_stopping: AtomicBool,
}

impl Unfinished {
    /// Returns `true` if the request counts, and so must call [`Unfinished::end`].
    fn begin(&self) -> bool {
        let counts = !self.is_stopping.load(Relaxed);
        self.count.fetch_add(counts.into(), Relaxed);
        counts
    }

    fn end(&self) {
        self.count.fetch_sub(1, Relaxed);
    }

    /// Waits for the end of the requests that run now.
    pub(crate) async fn finish(&self) {
        self.is_stopping.store(true, Relaxed);
        while self.count.load(Relaxed) > 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
