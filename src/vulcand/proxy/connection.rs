//! Serves the connection of a client.
//!
//! ```text
//!   PROXY ─▶ TLS ─▶ parked: waits for bytes ─┬─▶ HTTP/1.1 ─ idle ─▶ parked
//!                                            └─▶ HTTP/2
//! ```
//! A parked connection has none of hyper's buffers. One timer looks at the [`Activity`] of a connection that
//! is not parked, so a request needs no timer of its own.

use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::AsyncWriteExt as _;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, timeout};

use crate::proxy::batches::Batches;
use crate::proxy::client::{Activity, Client, Entrance, Running};
use crate::proxy::reply::Reply;
use crate::proxy::streams::Streams;
use crate::proxy::watched_io::WatchedIo;
use crate::proxy::{Proxy, preface, request};
use base::net::Io;

/// Time without activity after which a connection is parked.
const IDLE_TICK: Duration = Duration::from_millis(20);
/// Time between two looks at any other connection.
const BUSY_TICK: Duration = Duration::from_millis(500);
/// Time for a new client to send its request after its listener has closed.
const OPENING_GRACE: Duration = Duration::from_secs(1);
/// Least limit of hyper's buffer: its default. Large bodies need it for their speed.
const BUFFER_BYTES: usize = 408 << 10;
/// Maximum number of concurrent requests on an HTTP/2 connection.
const STREAMS_MAX: u32 = 250;
/// Bytes of an upload that an HTTP/2 client may send before the server has taken them.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// The same for all its uploads. Those to slow servers leave room for the others.
const CONNECTION_WINDOW_BYTES: u32 = 16 * STREAM_WINDOW_BYTES;
/// Time between two pings on a silent HTTP/2 connection.
const PING_INTERVAL: Duration = Duration::from_mins(1);
const TOO_SLOW: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

/// Serves a connection until it ends. The boxes keep the task small while it is parked.
pub(super) fn serve(
    io: Box<dyn Io>,
    entrance: Arc<Entrance>,
    ip: Option<IpAddr>,
    permit: OwnedSemaphorePermit,
) -> impl Future<Output = ()> {
    let opening = Box::pin(async move {
        let (closed, limit) = (entrance.closed.clone(), entrance.proxy.settings.client_read);
        let first_bytes = async {
            let mut io = open(io, entrance, ip, permit).await?;
            poll_fn(|context| io.poll_bytes(context)).await.then_some(io)
        };
        tokio::select! {
            biased;
            opened = timeout(limit, first_bytes) => opened.ok()?,
            () = async { closed.cancelled().await; sleep(OPENING_GRACE).await } => None,
        }
    });
    serve_requests(opening)
}

async fn serve_requests(opening: impl Future<Output = Option<Box<WatchedIo>>>) {
    let Some(mut io) = opening.await else { return };
    let mut is_first = true;
    while has_bytes(&mut io).await {
        if std::mem::take(&mut is_first) && io.unread.starts_with(b"PRI ") {
            return Box::pin(serve_http2(io)).await;
        }
        let Some(idle) = Box::pin(serve_http1(io)).await else { return };
        io = idle;
    }
    Box::pin(timeout(BUSY_TICK, io.shutdown())).await.ok();
}

/// Reads what comes before the first request.
async fn open(
    mut io: Box<dyn Io>,
    entrance: Arc<Entrance>,
    mut ip: Option<IpAddr>,
    permit: OwnedSemaphorePermit,
) -> Option<Box<WatchedIo>> {
    let port = entrance.door.borrow().port.clone();
    if port.expects_preface(ip) {
        let Some((rest, named)) = preface::read(io).await else {
            tracing::debug!(?ip, "no header of the PROXY protocol");
            return None;
        };
        (io, ip) = (rest, named.or(ip));
    }
    let client = Client::new(entrance, ip, permit);
    if client.is_encrypted {
        let acceptor = client.entrance.door.borrow().tls.clone()?;
        let secured = Box::pin(acceptor.accept(io)).await;
        io = Box::new(secured.inspect_err(|error| tracing::debug!(%error, "no handshake")).ok()?);
    }
    Some(Box::new(WatchedIo::new(io, client)))
}

/// Waits for the next request.
async fn has_bytes(io: &mut WatchedIo) -> bool {
    let entrance = io.client.entrance.clone();
    let mut too_long = pin!(sleep(entrance.proxy.settings.client_read));
    let mut closed = pin!(entrance.closed.cancelled());
    poll_fn(|context| match io.poll_bytes(context) {
        Poll::Pending if closed.as_mut().poll(context).is_ready() => Poll::Ready(false),
        Poll::Pending => too_long.as_mut().poll(context).map(|()| false),
        ready @ Poll::Ready(_) => ready,
    })
    .await
}

/// State of a connection at a look.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Look {
    /// Something has happened since the last look.
    Moving,
    /// A request waits for its server.
    Working,
    /// The client does not take its response.
    Blocked,
    /// The client has sent a part of a head.
    Heading,
    Idle,
}

impl Look {
    fn at(activity: &Activity) -> Self {
        if activity.has_moved.swap(false, Relaxed) {
            Self::Moving
        } else if activity.is_blocked.load(Relaxed) {
            Self::Blocked
        } else if activity.requests.load(Relaxed) > 0 {
            Self::Working
        } else if activity.has_head.load(Relaxed) {
            Self::Heading
        } else {
            Self::Idle
        }
    }
}

/// Drives a connection until `is_over` says so of a look and its duration. Returns that look, or `None` if
/// the connection has ended. It is shut down after its requests if its listener is gone.
async fn watch<C: Future>(
    mut served: Pin<&mut C>,
    shut_down: fn(Pin<&mut C>),
    client: &Client,
    is_over: impl Fn(Look, Duration) -> bool,
) -> Option<Look> {
    let mut tick = pin!(sleep(IDLE_TICK));
    let mut last = Look::Moving;
    let mut since = Instant::now();
    let mut is_dismissed = false;
    loop {
        tokio::select! {
            biased;
            _ = served.as_mut() => return None,
            () = tick.as_mut() => {}
        }
        let look = Look::at(&client.activity);
        let now = Instant::now();
        if std::mem::replace(&mut last, look) != look {
            since = now;
        }
        if !is_dismissed && client.is_dismissed() {
            is_dismissed = true;
            shut_down(served.as_mut());
        } else if is_over(look, now - since) {
            return (!is_dismissed).then_some(look);
        }
        let may_rest = look == Look::Moving && client.activity.requests.load(Relaxed) == 0;
        tick.as_mut().reset(now + if may_rest { IDLE_TICK } else { BUSY_TICK });
    }
}

/// Serves requests. Returns the connection when it is idle.
async fn serve_http1(io: Box<WatchedIo>) -> Option<Box<WatchedIo>> {
    let client = io.client.clone();
    let settings = &client.proxy().settings;
    let service = service_fn(|request| respond(&client, request));
    let mut served = http1::Builder::new()
        .title_case_headers(true)
        .header_read_timeout(None)
        .max_header_size(settings.head_bytes_max)
        .max_buf_size(settings.head_bytes_max.max(BUFFER_BYTES))
        .serve_connection(TokioIo::new(io), service)
        .with_upgrades();
    let is_over = |look, time| match look {
        Look::Moving | Look::Working => false,
        Look::Blocked => time >= settings.client_write,
        Look::Heading => time >= settings.client_read,
        Look::Idle => true,
    };
    let shut_down = http1::UpgradeableConnection::graceful_shutdown;
    let look = watch(Pin::new(&mut served), shut_down, &client, is_over).await?;
    let parts = served.into_parts()?;
    let mut io = parts.io.into_inner();
    if look == Look::Heading {
        timeout(BUSY_TICK, async { io.write_all(TOO_SLOW).await.and(io.shutdown().await) })
            .await
            .ok();
    }
    // A copy, because the original would keep the whole buffer.
    io.unread = [parts.read_buf, io.unread].concat().into();
    (look == Look::Idle).then_some(io)
}

async fn serve_http2(mut io: Box<WatchedIo>) {
    io.is_http2 = true;
    let client = io.client.clone();
    let Proxy { settings, tasks, .. } = &**client.proxy();
    let service = service_fn(|request| respond(&client, request));
    let served =
        http2::Builder::new(Streams { tasks: tasks.clone(), write: settings.client_write })
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .max_concurrent_streams(STREAMS_MAX)
            .max_header_list_size(settings.head_bytes_max.try_into().unwrap_or(u32::MAX))
            .serve_connection(TokioIo::new(Batches::new(io)), service);
    let mut served = pin!(served);
    let is_over = |look, time| match look {
        Look::Moving | Look::Working => false,
        Look::Blocked => time >= settings.client_write,
        Look::Heading | Look::Idle => time >= settings.client_read,
    };
    let shut_down = http2::Connection::graceful_shutdown;
    if watch(served.as_mut(), shut_down, &client, is_over)
        .await
        .is_some_and(|look| look != Look::Blocked)
    {
        // A request may be on its way.
        shut_down(served.as_mut());
        watch(served, |_| (), &client, is_over).await;
    }
}

fn respond(
    client: &Arc<Client>,
    request: http::Request<hyper::body::Incoming>,
) -> impl Future<Output = Result<http::Response<Reply>, !>> + use<> {
    let running = Running::begin(client.clone());
    // hyper moves it several times.
    Box::pin(request::respond(running, request))
}
