//! Accepts connections, and serves HTTP/1.1 and HTTP/2 on them.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::Router;
use axum::response::Response;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, future};
use http::Request;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower_service::Service as TowerService;

use crate::http::WRITE_BYTES;
use crate::http::certified::Certified;
use crate::http::connection_task::{self, BufferedIo, RequestExecutor};
use crate::http::deadlines::Deadlines;
use crate::http::protocol::{self, HEAD_TIMEOUT, Protocol};
use crate::http::upgrade::{Upgradable, Upgrade};
use crate::limits::{CONNECTIONS_MAX, DESCRIPTORS_RESERVED, HEAD_BYTES_MAX, HTTP2_STREAMS_MAX};
use crate::net::{Accepted, Incoming, Io};
use crate::tasks::Tasks;

/// Flow-control window of an HTTP/2 stream, in bytes.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// Flow-control window of an HTTP/2 connection, in bytes.
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// Time without a frame after which the server sends a ping on an HTTP/2 connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_mins(5);
/// Timeout for the client to acknowledge the ping.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// Time to send pending responses after the server stops. It is shorter than the grace period of
/// the daemon.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);
/// Pause after a failed accept. The usual cause is that the process has no free descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Time between two warnings that the connection limit is reached.
const FULL_WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// Limit of concurrent connections, for all listeners that share it, and of the streams on each. Clones
/// are the same limit.
///
/// An idle connection takes 3 KiB of memory if it is silent, 2 KiB after the first bytes of HTTP/2,
/// 30 KiB for HTTP/1 and 33 KiB for HTTP/2. Most of the latter are buffers that hyper and h2
/// allocate in advance. Without the kernel's huge pages it would be about half, but a range of 5000
/// keys would take a fifth to a third more CPU time.
#[derive(Debug, Clone)]
pub struct ConnectionLimit {
    connections: Arc<Semaphore>,
    streams: u32,
}

impl ConnectionLimit {
    /// Allows `count` connections at a time.
    pub fn new(count: usize) -> Self {
        let connections = Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS)));
        Self { connections, streams: HTTP2_STREAMS_MAX }
    }

    /// Allows at most `count` concurrent requests on an HTTP/2 connection. Further ones wait.
    #[must_use]
    pub fn with_streams(self, count: u32) -> Self {
        Self { streams: count.min(HTTP2_STREAMS_MAX), ..self }
    }
}

impl Default for ConnectionLimit {
    fn default() -> Self {
        Self::new(CONNECTIONS_MAX)
    }
}

/// Returns the largest number of client connections for a process with this limit of descriptors.
/// The rest is reserved for the log and the other members, without which the process could not
/// continue.
pub fn connections_within(descriptors: Option<u64>) -> usize {
    let Some(descriptors) = descriptors else { return CONNECTIONS_MAX };
    let left = descriptors.saturating_sub(DESCRIPTORS_RESERVED).max(descriptors / 2);
    usize::try_from(left).unwrap_or(CONNECTIONS_MAX).min(CONNECTIONS_MAX)
}

/// Address of a client, among the extensions of a request that [`serve`] has received.
#[derive(Debug, Clone, Copy)]
pub struct CallerIp(pub std::net::IpAddr);

/// Serves `router` on `incoming` until the tasks stop. Pending responses are still sent.
pub fn serve(incoming: Box<dyn Incoming>, router: Router, tasks: &Tasks) {
    serve_limited(incoming, router, &ConnectionLimit::default(), tasks);
}

/// Like [`serve`], with a connection limit.
pub fn serve_limited(
    incoming: Box<dyn Incoming>,
    router: Router,
    limit: &ConnectionLimit,
    tasks: &Tasks,
) {
    accept(incoming, limit, tasks, move |(io, caller), stop| {
        let handler = Certified {
            handler: router.clone(),
            ip: caller.ip().map(CallerIp),
            certificate: caller.certificate,
        };
        async move { http1_connection(io, handler, stop).await }
    });
}

/// Handler of requests. It never fails, because an error is a response too. Clones are the same
/// handler.
pub trait Handler:
    TowerService<
        Request<hyper::body::Incoming>,
        Response = Response,
        Error = !,
        Future: Send + 'static,
    > + Clone
    + Send
    + Sync
    + 'static
{
}

impl<A> Handler for A where
    A: TowerService<
            Request<hyper::body::Incoming>,
            Response = Response,
            Error = !,
            Future: Send + 'static,
        > + Clone
        + Send
        + Sync
        + 'static
{
}

/// Serves HTTP/1.1 and HTTP/2 on the same port. An HTTP/2 client begins with the preface, as gRPC
/// clients do.
pub fn serve_http1_and_http2(
    incoming: Box<dyn Incoming>,
    handler: impl Handler,
    limit: &ConnectionLimit,
    tasks: &Tasks,
) {
    let streams = limit.streams;
    accept(incoming, limit, tasks, move |(io, caller), stop| {
        let handler =
            Certified { handler: handler.clone(), ip: None, certificate: caller.certificate };
        async move {
            // Boxed, so that the task stays small until the protocol is known: a silent connection
            // takes 3 KiB instead of 10.
            match protocol::detect(io, &stop).await {
                Some((Protocol::Http2, io)) => {
                    Box::pin(http2_connection(io, handler, streams, stop)).await;
                }
                Some((Protocol::Http1, io)) => Box::pin(http1_connection(io, handler, stop)).await,
                None => {}
            }
        }
    });
}

/// Accepts connections within the limit, and runs `each` for every connection in a task of its own.
///
/// Further connections wait in the kernel's listen queue, which has 4096 entries. With 128, a
/// thousand simultaneous clients lost connections, and others retried for seconds.
pub fn accept<F, W>(
    mut incoming: Box<dyn Incoming>,
    limit: &ConnectionLimit,
    tasks: &Tasks,
    each: F,
) where
    F: Fn(Accepted, CancellationToken) -> W + Send + Sync + 'static,
    W: Future<Output = ()> + Send + 'static,
{
    let connections = tasks.clone();
    let limit = limit.connections.clone();
    tasks.spawn("listener", |stop| async move {
        let mut warned_at: Option<Instant> = None;
        loop {
            let recently = warned_at.is_some_and(|warned| warned.elapsed() < FULL_WARNING_INTERVAL);
            if limit.available_permits() == 0 && !recently {
                warned_at = Some(Instant::now());
                tracing::warn!(
                    address = %incoming.local(),
                    "connection limit reached; further connections wait"
                );
            }
            let next = async {
                let permit = limit.clone().acquire_owned().await;
                (permit, incoming.accept().await)
            };
            let (permit, accepted) = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                next = next => next,
            };
            match accepted {
                Ok(accepted) => {
                    // Boxed, because the task would otherwise contain the future twice.
                    let work = Box::pin(each(accepted, stop.clone()));
                    connections.spawn("connection", |_stop| async move {
                        work.await;
                        drop(permit);
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, address = %incoming.local(), "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    });
}

/// Serves an HTTP/1.1 connection until it ends. After `stop`, only the pending response is sent.
pub async fn http1_connection(io: Box<dyn Io>, handler: impl Handler, stop: CancellationToken) {
    let mut builder = http1::Builder::new();
    // Title case, because scripts match `X-Etcd-Index` in this spelling.
    builder
        .title_case_headers(true)
        .timer(Deadlines::default())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX);
    let upgrade = Upgrade::default();
    let service = TowerToHyperService::new(Upgradable { handler, upgrade: upgrade.clone() });
    let mut served = Box::new(builder.serve_connection(TokioIo::new(io), service));
    until_ended(Pin::new(&mut *served), http1::Connection::graceful_shutdown, &stop).await;
    if let Some(protocol) = upgrade.take() {
        let http1::Parts { io, read_buf, .. } = served.into_parts();
        stop.run_until_cancelled(protocol(protocol::with_prefix(read_buf, io.into_inner()))).await;
    }
}

/// Serves an HTTP/2 connection until it ends, with at most `streams` concurrent requests. After `stop`,
/// only the pending responses are sent.
pub async fn http2_connection(
    io: Box<dyn Io>,
    handler: impl Handler,
    streams: u32,
    stop: CancellationToken,
) {
    let (requests, io) = (RequestExecutor::default(), BufferedIo::new(io));
    let mut builder = http2::Builder::new(requests.clone());
    builder
        .timer(TokioTimer::new())
        // As in etcd, whose gRPC has no date.
        .auto_date_header(false)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(streams)
        .max_send_buf_size(WRITE_BYTES)
        .keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
    // tower's adapter would clone the handler for each request, and copy the request twice. No handler limits
    // its calls, so none is asked if it is ready.
    let handler = parking_lot::Mutex::new(handler);
    let service = hyper::service::service_fn(move |request| handler.lock().call(request));
    let mut served = Box::pin(builder.serve_connection(TokioIo::new(io.clone()), service));
    let served = until_ended(served.as_mut(), http2::Connection::graceful_shutdown, &stop);
    connection_task::run(std::pin::pin!(served), &requests, &io).await;
}

/// Waits until a connection ends. On `stop`, shuts it down after the pending responses.
async fn until_ended<C>(
    mut served: Pin<&mut C>,
    shut_down: impl FnOnce(Pin<&mut C>),
    stop: &CancellationToken,
) where
    C: Future<Output = hyper::Result<()>>,
{
    let mut ended = unless_stopped(served.as_mut(), stop).await;
    if ended.is_none() {
        shut_down(served.as_mut());
        // A client that does not read delays the shutdown only for this time.
        ended = tokio::time::timeout(SHUTDOWN_GRACE, served.as_mut()).await.ok();
    }
    if let Some(Err(error)) = ended {
        tracing::debug!(%error, "connection failed");
    }
}

/// Waits for `work`. Returns `None` on `stop`.
///
/// All connections share one `stop`, and each poll of it takes two locks. In a set of its own, it
/// is polled only after a wake.
async fn unless_stopped<W>(mut work: Pin<&mut W>, stop: &CancellationToken) -> Option<W::Output>
where
    W: Future,
{
    let mut stopped = FuturesUnordered::from_iter([stop.cancelled()]);
    future::poll_fn(|context| {
        if stopped.poll_next_unpin(context).is_ready() {
            return Poll::Ready(None);
        }
        work.as_mut().poll(context).map(Some)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::client::{HttpClient, Request as ClientRequest};
    use crate::net::{Address, MemoryNet, Net as _};
    use crate::url::Url;
    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    async fn bound() -> (MemoryNet, Address, Box<dyn Incoming>) {
        let net = MemoryNet::default();
        let address = Address::Tcp(([127, 0, 0, 1], 80).into());
        let incoming = net.bind(&address).await.unwrap();
        (net, address, incoming)
    }

    /// Starts a server that responds `ok`, and returns a connection to it.
    async fn connected(tasks: &Tasks) -> Box<dyn Io> {
        let (net, address, incoming) = bound().await;
        let router = Router::new().route("/", get(|| async { "ok" }));
        serve_http1_and_http2(incoming, router, &ConnectionLimit::new(1), tasks);
        net.connect(&address).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_request_head_times_out() {
        let tasks = Tasks::default();
        let mut io = connected(&tasks).await;
        let started = Instant::now();
        io.write_all(b"GET / HTTP/1.1\r\nX: ").await.unwrap();
        let slow = async {
            while io.write_all(b"x").await.is_ok() {
                tokio::time::sleep(Duration::from_secs(5)).await;
            }
        };
        tokio::time::timeout(HEAD_TIMEOUT * 2, slow).await.unwrap();
        assert!(started.elapsed() >= HEAD_TIMEOUT, "{:?}", started.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_times_out() {
        let tasks = Tasks::default();
        let mut io = connected(&tasks).await;
        let read = tokio::time::timeout(HEAD_TIMEOUT * 2, io.read_to_end(&mut Vec::new())).await;
        assert_eq!(read.unwrap().unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_incomplete_http2_preface_times_out() {
        for sent in [&b"PRI "[..], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r"] {
            let tasks = Tasks::default();
            let mut io = connected(&tasks).await;
            io.write_all(sent).await.unwrap();
            let mut received = Vec::new();
            let read = tokio::time::timeout(HEAD_TIMEOUT * 2, io.read_to_end(&mut received)).await;
            assert_eq!(read.unwrap().unwrap(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connections_above_the_limit_wait() {
        let (net, address, incoming) = bound().await;
        let tasks = Tasks::default();
        let router = Router::new().route("/", get(|| async { "ok" }));
        serve_http1_and_http2(incoming, router, &ConnectionLimit::new(1), &tasks);
        let first = net.connect(&address).await.unwrap();
        let mut second = net.connect(&address).await.unwrap();
        second.write_all(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        let soon = Duration::from_secs(30);
        tokio::time::timeout(soon, second.read_to_end(&mut response)).await.unwrap_err();
        drop(first);
        tokio::time::timeout(soon, second.read_to_end(&mut response)).await.unwrap().unwrap();
        assert!(response.starts_with(b"HTTP/1.1 200 "), "{}", String::from_utf8_lossy(&response));
    }

    #[tokio::test(start_paused = true)]
    async fn client_learns_the_limit_of_streams() {
        const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];
        let (net, address, incoming) = bound().await;
        let tasks = Tasks::default();
        let limit = ConnectionLimit::new(1).with_streams(7);
        serve_http1_and_http2(incoming, Router::new(), &limit, &tasks);
        let mut io = net.connect(&address).await.unwrap();
        io.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        io.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await.unwrap();
        let mut head = [0; 9];
        io.read_exact(&mut head).await.unwrap();
        assert_eq!(head[3], SETTINGS);
        let mut settings = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        io.read_exact(&mut settings).await.unwrap();
        let found = settings.chunks(6).find(|setting| setting[..2] == MAX_CONCURRENT_STREAMS);
        assert_eq!(found.unwrap()[2..], [0, 0, 0, 7]);
    }

    /// Requests `/` over HTTP/2 with this `:authority`. Returns the type and the first byte of the
    /// response frame.
    async fn response_to_authority(authority: &str) -> (u8, u8) {
        const STREAM: [u8; 4] = [0, 0, 0, 1];
        let tasks = Tasks::default();
        let mut io = connected(&tasks).await;
        // `GET`, `http` and `/` from the static table (RFC 7541, appendix A), then the name
        // `:authority` from the same table with a literal value that is not Huffman-coded.
        let length = u8::try_from(authority.len()).unwrap();
        let fields = [&[0x82, 0x86, 0x84, 0x01, length], authority.as_bytes()].concat();
        let head = [0, 0, u8::try_from(fields.len()).unwrap(), HEADERS, 0x5];
        io.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        io.write_all(&[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0]).await.unwrap();
        io.write_all(&[&head[..], &STREAM, &fields].concat()).await.unwrap();
        loop {
            let mut head = [0; 9];
            io.read_exact(&mut head).await.unwrap();
            let [_, high, low, kind, _flags, stream @ ..] = head;
            let mut payload = vec![0; usize::from(u16::from_be_bytes([high, low]))];
            io.read_exact(&mut payload).await.unwrap();
            if stream == STREAM {
                return (kind, payload[0]);
            }
        }
    }

    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;

    #[tokio::test(start_paused = true)]
    async fn any_authority_is_served() {
        /// `:status 200` from the static table.
        const OK: u8 = 0x88;
        for authority in
            ["127.0.0.1:2379", "http://127.0.0.1:2379", "/run/etcd.sock", "#initially=[a;b]", ""]
        {
            assert_eq!(response_to_authority(authority).await, (HEADERS, OK), "{authority}");
        }
    }

    #[test]
    fn connections_leave_descriptors_to_the_log() {
        assert_eq!(connections_within(None), CONNECTIONS_MAX);
        assert_eq!(connections_within(Some(40_000)), CONNECTIONS_MAX);
        assert_eq!(connections_within(Some(1024)), 768);
        assert_eq!(connections_within(Some(64)), 32);
    }

    #[tokio::test(start_paused = true)]
    async fn a_head_that_is_too_long_is_refused() {
        let tasks = Tasks::default();
        let mut io = connected(&tasks).await;
        let long = "x".repeat(8 * HEAD_BYTES_MAX);
        let head = format!("GET / HTTP/1.1\r\nX: {long}\r\n\r\n");
        // The server may close the connection before it has read everything.
        io.write_all(head.as_bytes()).await.ok();
        let mut response = Vec::new();
        io.read_to_end(&mut response).await.unwrap();
        let response = String::from_utf8_lossy(&response);
        assert!(response.starts_with("HTTP/1.1 431 "), "{response}");
    }

    #[tokio::test(start_paused = true)]
    async fn unless_stopped_returns_on_stop() {
        for late in [Duration::ZERO, Duration::from_secs(1)] {
            let stop = CancellationToken::new();
            let turns = std::cell::Cell::new(0);
            if late.is_zero() {
                stop.cancel();
            }
            let busy = std::pin::pin!(async {
                loop {
                    tokio::time::sleep(Duration::from_millis(300)).await;
                    turns.set(turns.get() + 1);
                }
            });
            let stopping = async {
                tokio::time::sleep(late).await;
                stop.cancel();
            };
            let (ended, ()) = tokio::join!(unless_stopped(busy, &stop), stopping);
            assert_eq!((ended, turns.get()), (None::<()>, late.as_millis() / 300));
        }
        let stop = CancellationToken::new();
        let done = std::pin::pin!(async { 7 });
        assert_eq!(unless_stopped(done, &stop).await, Some(7));
    }

    #[tokio::test(start_paused = true)]
    async fn a_pending_response_is_sent_after_stop() {
        let (net, _, incoming) = bound().await;
        let slow = || async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            "done"
        };
        let tasks = Tasks::default();
        serve(incoming, Router::new().route("/", get(slow)), &tasks);
        let client = HttpClient::new(Arc::new(net));
        let origin = "http://127.0.0.1:80".parse::<Url>().unwrap().origin;
        let call = async {
            let response = client.call(&origin, ClientRequest::get("/"));
            let stop = async {
                tokio::time::sleep(Duration::from_millis(500)).await;
                tasks.stop();
            };
            tokio::join!(response, stop).0
        };
        assert_eq!(call.await.unwrap().body, "done");
        tasks.clone().drain(Duration::from_secs(5)).await.unwrap();
    }
}
