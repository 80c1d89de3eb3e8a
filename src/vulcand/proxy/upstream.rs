//! Connection to a server. It carries one request at a time, which drives it.
//!
//! That holds for HTTP/2 too, so no client can use up the streams or the window that others need.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, Wake, Waker, ready};
use std::time::Duration;

use futures_util::future::Either;
use futures_util::task::AtomicWaker;
use http::uri::{Authority, Scheme};
use http::{HeaderValue, Request, Response, Uri, header};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::sync::DropGuard;

use crate::proxy::upload::Upload;
use crate::proxy::{Endpoint, Transport, origin_form};
use base::http::dial;
use base::net::{Alpn, Io, Layer, Layered, Net, within};
use base::tasks::Tasks;
use base::url::Origin;

/// Maximum number of response headers.
const HEADERS_MAX: usize = 256;
/// Bytes of a response that an HTTP/2 server may send before the client has taken them.
const WINDOW_BYTES: u32 = 512 << 10;

/// Opens a TCP connection.
async fn reach(net: &dyn Net, origin: &Origin, timeout: Duration) -> io::Result<Box<dyn Io>> {
    dial::connect(net, &origin.without_tls(), Alpn::Unnamed, Some(Instant::now() + timeout)).await
}

/// Returns `true` if a machine takes or refuses a connection in time.
pub(crate) async fn machine_answers(net: &dyn Net, origin: &Origin, timeout: Duration) -> bool {
    reach(net, origin, timeout)
        .await
        .err()
        .is_none_or(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Waker of a driver. It passes wakes on to the request that holds the connection.
#[derive(Default)]
struct Relay {
    request: AtomicWaker,
    /// `true` while the request itself causes a wake, and is about to drive the connection.
    is_muted: AtomicBool,
}

impl Wake for Relay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_muted.load(SeqCst) {
            self.request.wake();
        }
    }
}

/// Holds back the failure of a write until all is read. A server that refuses an upload answers and closes, and hyper
/// would report the failure in place of that answer.
#[derive(Default)]
struct ReadsToEnd {
    has_ended: bool,
    is_waiting: bool,
}

impl Layer for ReadsToEnd {
    fn poll_read(
        &mut self,
        io: Pin<&mut impl AsyncRead>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = ready!(io.poll_read(context, buffer));
        self.has_ended |= buffer.filled().len() == before;
        if self.has_ended && std::mem::take(&mut self.is_waiting) {
            context.waker().wake_by_ref();
        }
        Poll::Ready(read)
    }

    fn after_write(
        &mut self,
        _: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let is_closed = |error: &io::Error| {
            matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
        };
        if !self.has_ended && matches!(&written, Poll::Ready(Err(error)) if is_closed(error)) {
            self.is_waiting = true;
            return Poll::Pending;
        }
        written
    }
}

/// Runs the tasks that hyper needs for one HTTP/2 connection.
#[derive(Clone)]
struct Executor(Tasks);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, work: F) {
        self.0.spawn_until_stopped("server", work);
    }
}

type Driver = Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>>;

enum Sender {
    Http1(http1::SendRequest<Upload>),
    Http2 { sender: http2::SendRequest<Upload>, scheme: Scheme, _ends_tasks: DropGuard },
}

impl Sender {
    async fn http1(io: Box<dyn Io>) -> hyper::Result<(Self, Driver)> {
        let io = TokioIo::new(Layered { io, layer: ReadsToEnd::default() });
        let mut builder = http1::Builder::new();
        builder.writev(false).title_case_headers(true).max_headers(HEADERS_MAX);
        let (sender, driver) =
            builder.allow_spaces_after_header_name_in_responses(true).handshake(io).await?;
        Ok((Self::Http1(sender), Box::pin(driver.with_upgrades())))
    }

    async fn http2(io: Box<dyn Io>, origin: &Origin) -> hyper::Result<(Self, Driver)> {
        let tasks = Tasks::default();
        let guard = tasks.stopping().drop_guard();
        let mut builder = http2::Builder::new(Executor(tasks));
        let (sender, driver) =
            builder.initial_stream_window_size(WINDOW_BYTES).handshake(TokioIo::new(io)).await?;
        let scheme = if origin.is_encrypted() { Scheme::HTTPS } else { Scheme::HTTP };
        Ok((Self::Http2 { sender, scheme, _ends_tasks: guard }, Box::pin(driver)))
    }
}

/// Result of sending a request.
type Sent = Result<Response<Incoming>, TrySendError<Request<Upload>>>;

pub(super) struct Connection {
    sender: Sender,
    /// `None` after the end of the connection.
    driver: Option<Driver>,
    timer: Pin<Box<Sleep>>,
    relay: Arc<Relay>,
    /// `relay` as a waker.
    waker: Waker,
    /// Time at which its last request began.
    pub(super) used_at: Instant,
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Connection")
    }
}

impl Connection {
    pub(super) async fn open(
        net: &dyn Net,
        Endpoint { origin, is_http2 }: &Endpoint,
        transport: &Transport,
    ) -> io::Result<Box<Self>> {
        let mut io = reach(net, origin, transport.dial).await?;
        if origin.is_encrypted() {
            let (name, alpn) =
                (origin.server_name(), if *is_http2 { Alpn::Http2 } else { Alpn::Unnamed });
            let until = Some(Instant::now() + transport.handshake);
            io = match &transport.tls {
                Some(tls) => within(until, tls.secure(io, name, alpn)).await??,
                None => within(until, net.secure(io, name, alpn)).await??,
            };
        }
        let begun =
            if *is_http2 { Sender::http2(io, origin).await } else { Sender::http1(io).await };
        let (sender, driver) = begun.map_err(io::Error::other)?;
        let timer = Box::pin(sleep(transport.read));
        let relay = Arc::<Relay>::default();
        let waker = relay.clone().into();
        let used_at = Instant::now();
        Ok(Box::new(Self { sender, driver: Some(driver), timer, relay, waker, used_at }))
    }

    /// Sends a request that has `Host`. One that comes back unsent may go to a server of the other protocol.
    #[expect(clippy::result_large_err, reason = "hyper's error has the unsent request")]
    pub(super) fn send(
        &mut self,
        mut request: Request<Upload>,
    ) -> impl Future<Output = Sent> + use<> {
        if let Some(host) =
            request.uri().authority().and_then(|host| HeaderValue::try_from(host.as_str()).ok())
        {
            request.headers_mut().entry(header::HOST).or_insert(host);
            *request.uri_mut() = origin_form(request.uri());
        }
        match &mut self.sender {
            Sender::Http1(sender) => Either::Left(sender.try_send_request(request)),
            Sender::Http2 { sender, scheme, .. } => {
                let mut parts = request.uri().clone().into_parts();
                let host = request.headers().get(header::HOST);
                parts.authority = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
                parts.scheme = Some(scheme.clone());
                if let Ok(uri) = Uri::from_parts(parts) {
                    *request.uri_mut() = uri;
                    // nginx refuses a request that has both.
                    request.headers_mut().remove(header::HOST);
                }
                Either::Right(Box::pin(sender.try_send_request(request)))
            }
        }
    }

    /// Reads and writes what is possible. Ready at the end of the connection; its errors go to the request.
    pub(super) fn drive(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.relay.request.register(context.waker());
        self.advance()
    }

    fn advance(&mut self) -> Poll<()> {
        if let Some(driver) = &mut self.driver {
            ready!(driver.as_mut().poll(&mut Context::from_waker(&self.waker))).ok();
            self.driver = None;
        }
        Poll::Ready(())
    }

    /// Polls a part of an exchange, drives the connection, and polls that part again. The part only changes while
    /// the connection is driven, so it needs no waker. Each wake would poll the client's whole connection again.
    pub(super) fn poll_part<T>(
        &mut self,
        context: &mut Context<'_>,
        mut part: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        // In HTTP/2 it changes in other tasks.
        if matches!(self.sender, Sender::Http2 { .. }) {
            _ = self.drive(context);
            return part(context);
        }
        let mut quiet = Context::from_waker(Waker::noop());
        self.relay.is_muted.store(true, SeqCst);
        let polled = part(&mut quiet);
        self.relay.is_muted.store(false, SeqCst);
        _ = self.drive(context);
        if polled.is_ready() { polled } else { part(&mut quiet) }
    }

    /// Returns `true` if the last exchange is complete, and the server has not closed the connection.
    pub(super) fn is_usable(&mut self) -> bool {
        self.relay.request.take();
        self.advance().is_pending()
            && match &self.sender {
                Sender::Http1(sender) => sender.is_ready(),
                Sender::Http2 { sender, .. } => sender.is_ready(),
            }
    }

    /// Waits until `at`. Nearly all deadlines are met, so the timer is only moved when it is too early.
    pub(super) fn poll_until(&mut self, context: &mut Context<'_>, at: Instant) -> Poll<()> {
        if self.timer.deadline() > at {
            self.timer.as_mut().reset(at);
        }
        loop {
            ready!(self.timer.as_mut().poll(context));
            if self.timer.deadline() >= at {
                return Poll::Ready(());
            }
            self.timer.as_mut().reset(at);
        }
    }
}
