//! HTTP/1.1 client over [`Net`], with a pool of idle connections. A connection has one request at a
//! time.
//!
//! ```text
//!   call ─▶ idle connection to the origin, else a new one ─▶ request, response ─▶ idle again
//! ```
//! There are no background tasks: a connection is polled only while a caller waits for its
//! response. So a client has no tasks to stop, and a simulation repeats exactly.
//!
//! A failed call closes its connection. If an idle connection did not accept a request, it is sent
//! on a new one. If the request may have arrived, it is sent again only if it is a read.
//!
//! **Not here:** redirects, a choice between several endpoints.

use std::collections::BTreeMap;
use std::fmt;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use http::header::{AUTHORIZATION, PROXY_AUTHORIZATION};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::http::dial;
use crate::http::proxy::{Proxies, Proxy};
use crate::limits::{CONNECT_TIMEOUT, RESPONSE_BYTES_MAX};
use crate::net::{Alpn, Io, Net, within};
use crate::url::Origin;

/// Default limit of idle connections to one origin. An agent has few concurrent calls besides its
/// watches.
const IDLE_CONNECTIONS_MAX: usize = 4;
/// Time after which an idle connection is closed. Routers drop idle connections after some minutes.
const IDLE_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Clone)]
pub struct Request {
    pub method: Method,
    /// Encoded path and query, beginning with `/`.
    pub target: String,
    /// Headers, without `Content-Length`. `Host` is that of the origin unless they have one.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    pub body: Bytes,
    /// Timeout for the whole call. For [`HttpClient::open`], it ends with the response headers.
    pub deadline: Option<Duration>,
}

impl Request {
    /// Creates a request without a body or a deadline.
    pub fn new(method: Method, target: impl Into<String>) -> Self {
        let target = target.into();
        Self { method, target, headers: Vec::new(), body: Bytes::new(), deadline: None }
    }

    pub fn get(target: impl Into<String>) -> Self {
        Self::new(Method::GET, target)
    }

    /// Sets the deadline.
    #[must_use]
    pub fn within(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline);
        self
    }

    /// Sets the body and its content type.
    #[must_use]
    pub fn with_body(self, content_type: &'static str, body: impl Into<Bytes>) -> Self {
        let mut with =
            self.with(http::header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        with.body = body.into();
        with
    }

    /// Adds a header.
    #[must_use]
    pub fn with(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    fn to_hyper(
        &self,
        origin: &Origin,
        proxy: Option<&Proxy>,
    ) -> Result<http::Request<Full<Bytes>>, http::Error> {
        let mut builder = http::Request::builder().method(self.method.clone());
        if self.headers.iter().all(|(name, _)| name != http::header::HOST) {
            builder = builder.header(http::header::HOST, origin.host_header());
        }
        let mut builder = match proxy {
            None => builder.uri(&self.target),
            Some(_) => builder.uri(format!("http://{}{}", origin.host_header(), self.target)),
        };
        if let Some(user) = proxy.and_then(|proxy| proxy.authorization.clone()) {
            builder = builder.header(PROXY_AUTHORIZATION, user);
        }
        let builder = self
            .headers
            .iter()
            .fold(builder, |builder, (name, value)| builder.header(name.clone(), value.clone()));
        builder.body(Full::new(self.body.clone()))
    }
}

/// Complete response.
#[derive(Debug, Clone)]
pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    /// Body of at most [`RESPONSE_BYTES_MAX`].
    pub body: Bytes,
}

#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// No connection; nothing was sent.
    #[error("cannot connect to {origin}")]
    Connect { origin: Origin, source: io::Error },
    /// The request is invalid; nothing was sent.
    #[error("cannot send an invalid request to {origin}")]
    Malformed { origin: Origin, source: http::Error },
    /// The request was sent, at least in part, without a response. The server may have executed it.
    #[error("no answer from {origin}")]
    NoAnswer { origin: Origin, source: io::Error },
}

impl HttpError {
    /// Returns `true` if the server cannot have received the request.
    pub const fn nothing_was_sent(&self) -> bool {
        matches!(self, Self::Connect { .. } | Self::Malformed { .. })
    }
}

/// Proof of a user's identity.
#[derive(Clone, PartialEq, Eq)]
pub enum Login {
    /// A password, for which the store gives a token.
    Password { user: String, password: String },
    /// A signed token.
    Token(String),
}

/// Shows neither the password nor the token.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Password { user, .. } => f.debug_tuple("Password").field(user).finish(),
            Self::Token(_) => f.write_str("Token"),
        }
    }
}

/// HTTP client for any number of servers. Clones share the idle connections.
#[derive(Debug, Clone)]
pub struct HttpClient {
    net: Arc<dyn Net>,
    connect_deadline: Duration,
    idle_max: usize,
    /// Header for servers that ask who calls.
    authorization: Option<HeaderValue>,
    proxies: Option<Arc<Proxies>>,
    idle: Arc<Mutex<BTreeMap<Origin, Vec<IdleConnection>>>>,
}

impl HttpClient {
    /// Creates a client that connects through `net`.
    pub fn new(net: Arc<dyn Net>) -> Self {
        let (connect_deadline, idle_max) = (CONNECT_TIMEOUT, IDLE_CONNECTIONS_MAX);
        Self {
            net,
            connect_deadline,
            idle_max,
            authorization: None,
            proxies: None,
            idle: Arc::default(),
        }
    }

    /// Returns the network through which it connects.
    pub fn net(&self) -> &Arc<dyn Net> {
        &self.net
    }

    /// Uses proxies. They are for servers outside of the cluster.
    #[must_use]
    pub fn with_proxies(self, proxies: Proxies) -> Self {
        Self { proxies: Some(Arc::new(proxies)), ..self }
    }

    /// Sends the proof of a user with each request, if there is one.
    #[must_use]
    pub fn with_login(self, login: Option<&Login>) -> Self {
        match login {
            None => self,
            Some(Login::Password { user, password }) => self.with_user(user, password),
            Some(Login::Token(token)) => self.with_token(token),
        }
    }

    /// Sends the name and password of a user with each request.
    #[must_use]
    pub fn with_user(self, user: &str, password: &str) -> Self {
        self.with_authorization(&format!("Basic {}", STANDARD.encode(format!("{user}:{password}"))))
    }

    /// Sends a token with each request.
    #[must_use]
    pub fn with_token(self, token: &str) -> Self {
        self.with_authorization(&format!("Bearer {token}"))
    }

    fn with_authorization(self, text: &str) -> Self {
        let mut value = HeaderValue::try_from(text).ok();
        if let Some(value) = &mut value {
            value.set_sensitive(true);
        }
        Self { authorization: value, ..self }
    }

    /// Sets the timeout for a connect.
    #[must_use]
    pub fn with_connect_deadline(self, deadline: Duration) -> Self {
        Self { connect_deadline: deadline, ..self }
    }

    /// Sets the limit of idle connections to one origin.
    #[must_use]
    pub fn with_idle_max(self, idle_max: usize) -> Self {
        Self { idle_max, ..self }
    }

    /// Closes connections that have been idle for too long.
    pub fn close_stale(&self) {
        let now = Instant::now();
        self.idle().retain(|_, of_origin| {
            of_origin.retain(|idle| now.duration_since(idle.since) < IDLE_MAX);
            !of_origin.is_empty()
        });
    }

    /// Sends a request and reads the whole response.
    pub async fn call(&self, origin: &Origin, request: Request) -> Result<Response, HttpError> {
        let until = request.deadline.map(|deadline| Instant::now() + deadline);
        let mut streaming = self.open(origin, request).await?;
        let body = within(until, streaming.read_all(RESPONSE_BYTES_MAX)).await;
        let body = body.and_then(|read| read).map_err(|source| streaming.no_answer(source))?;
        Ok(Response { status: streaming.status, headers: streaming.headers, body })
    }

    /// Sends a request and returns after the response headers.
    pub async fn open(
        &self,
        origin: &Origin,
        request: Request,
    ) -> Result<StreamingResponse, HttpError> {
        let until = request.deadline.map(|deadline| Instant::now() + deadline);
        let mut tries = 0;
        loop {
            let idle = if tries == 0 { self.take_idle(origin).await } else { None };
            let reused = idle.is_some();
            let connection = match idle {
                Some(connection) => connection,
                None => self.connect(origin, until).await?,
            };
            tries += 1;
            match self.send(connection, origin, &request, until).await {
                Err(SendError::Rejected | SendError::Broken(_))
                    if reused && request.method.is_safe() => {}
                Err(SendError::Rejected) if reused => {}
                Err(SendError::Rejected) => {
                    let source = io::ErrorKind::ConnectionReset.into();
                    return Err(HttpError::Connect { origin: origin.clone(), source });
                }
                Err(SendError::Broken(source) | SendError::Timeout(source)) => {
                    return Err(HttpError::NoAnswer { origin: origin.clone(), source });
                }
                Err(SendError::Malformed(source)) => {
                    return Err(HttpError::Malformed { origin: origin.clone(), source });
                }
                Ok(streaming) => return Ok(streaming),
            }
        }
    }

    async fn send(
        &self,
        mut connection: Connection,
        origin: &Origin,
        request: &Request,
        until: Option<Instant>,
    ) -> Result<StreamingResponse, SendError> {
        let mut request =
            request.to_hyper(origin, connection.proxy.as_ref()).map_err(SendError::Malformed)?;
        if let Some(authorization) = &self.authorization {
            let headers = request.headers_mut();
            headers.entry(AUTHORIZATION).or_insert_with(|| authorization.clone());
        }
        let response = connection.sender.try_send_request(request);
        let response = within(until, drive(&mut connection.driver, response)).await;
        match response.map_err(SendError::Timeout)? {
            Ok(response) => {
                let (head, body) = response.into_parts();
                Ok(StreamingResponse {
                    status: head.status,
                    headers: head.headers,
                    body,
                    origin: origin.clone(),
                    connection: Some(connection),
                    client: self.clone(),
                })
            }
            Err(mut failed) => Err(match failed.take_message() {
                Some(_untouched) => SendError::Rejected,
                None => SendError::Broken(io::Error::other(failed.into_error())),
            }),
        }
    }

    async fn connect(
        &self,
        origin: &Origin,
        until: Option<Instant>,
    ) -> Result<Connection, HttpError> {
        let latest = Instant::now() + self.connect_deadline;
        let until = until.map_or(latest, |until| until.min(latest));
        let failed = |source| HttpError::Connect { origin: origin.clone(), source };
        let proxy = self.proxies.as_ref().map_or(Ok(None), |proxies| proxies.route(origin));
        let proxy = proxy.map_err(failed)?;
        let io = match &proxy {
            None => dial::connect(&*self.net, origin, Alpn::Unnamed, Some(until)).await,
            Some(proxy) => {
                within(Some(until), Box::pin(self.connect_through(proxy, origin))).await.flatten()
            }
        };
        let proxy = proxy.filter(|_| !origin.is_encrypted());
        within(Some(until), handshake(io.map_err(failed)?, proxy)).await.flatten().map_err(failed)
    }

    async fn connect_through(&self, proxy: &Proxy, origin: &Origin) -> io::Result<Box<dyn Io>> {
        let named = |error: io::Error| {
            io::Error::new(error.kind(), format!("proxy {}: {error}", proxy.origin))
        };
        let mut io =
            dial::connect(&*self.net, &proxy.origin, Alpn::Unnamed, None).await.map_err(named)?;
        if !origin.is_encrypted() {
            return Ok(io);
        }
        proxy.tunnel(&mut *io, origin).await.map_err(named)?;
        self.net.secure(io, origin.server_name(), Alpn::Unnamed).await
    }

    /// Takes an idle connection that is still open.
    async fn take_idle(&self, origin: &Origin) -> Option<Connection> {
        let now = Instant::now();
        loop {
            let IdleConnection { mut connection, since } = self.idle().get_mut(origin)?.pop()?;
            if now.duration_since(since) < IDLE_MAX && connection.is_usable().await {
                return Some(connection);
            }
        }
    }

    fn put_idle(&self, origin: Origin, connection: Connection) {
        let mut idle = self.idle();
        let of_origin = idle.entry(origin).or_default();
        of_origin.push(IdleConnection { connection, since: Instant::now() });
        if of_origin.len() > self.idle_max {
            of_origin.remove(0);
        }
    }

    fn idle(&self) -> MutexGuard<'_, BTreeMap<Origin, Vec<IdleConnection>>> {
        self.idle.lock()
    }
}

/// Response whose body is read in chunks.
pub struct StreamingResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    body: Incoming,
    origin: Origin,
    /// `None` after the end of the body or an error.
    connection: Option<Connection>,
    client: HttpClient,
}

impl fmt::Debug for StreamingResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamingResponse").field("status", &self.status).finish_non_exhaustive()
    }
}

impl StreamingResponse {
    /// Waits for the next chunk of the body; `None` at its end. Cancel safe.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, HttpError> {
        self.read().await.map_err(|source| self.no_answer(source))
    }

    /// Reads the rest of the body. It is an error if this is longer than `bytes_max`.
    pub async fn rest(&mut self, bytes_max: usize) -> Result<Bytes, HttpError> {
        self.read_all(bytes_max).await.map_err(|source| self.no_answer(source))
    }

    fn no_answer(&self, source: io::Error) -> HttpError {
        HttpError::NoAnswer { origin: self.origin.clone(), source }
    }

    async fn read_all(&mut self, bytes_max: usize) -> io::Result<Bytes> {
        let mut all = BytesMut::new();
        while let Some(chunk) = self.read().await? {
            if all.len() + chunk.len() > bytes_max {
                self.connection = None;
                let why = format!("the response is longer than {bytes_max} bytes");
                return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
            }
            all.extend_from_slice(&chunk);
        }
        Ok(all.freeze())
    }

    async fn read(&mut self) -> io::Result<Option<Bytes>> {
        while let Some(connection) = &mut self.connection {
            match drive(&mut connection.driver, self.body.frame()).await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
                Some(Err(error)) => {
                    self.connection = None;
                    return Err(io::Error::other(error));
                }
                None => self.finish().await,
            }
        }
        Ok(None)
    }

    async fn finish(&mut self) {
        if let Some(mut connection) = self.connection.take()
            && connection.is_usable().await
        {
            self.client.put_idle(self.origin.clone(), connection);
        }
    }
}

/// Failure of a request on one connection.
enum SendError {
    /// The connection was closed before the request was sent.
    Rejected,
    /// The connection failed after at least a part of the request was sent.
    Broken(io::Error),
    /// The deadline passed.
    Timeout(io::Error),
    /// The request is invalid.
    Malformed(http::Error),
}

type Driver = Pin<Box<http1::Connection<TokioIo<Box<dyn Io>>, Full<Bytes>>>>;

/// HTTP/1.1 connection.
struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// Future that performs the I/O; `None` once the connection has ended.
    driver: Option<Driver>,
    /// Proxy that reads the requests.
    proxy: Option<Proxy>,
}

impl Connection {
    /// Polls the connection once, and returns `true` if it can send another request.
    async fn is_usable(&mut self) -> bool {
        drive(&mut self.driver, std::future::ready(())).await;
        self.driver.is_some() && self.sender.is_ready()
    }
}

struct IdleConnection {
    connection: Connection,
    since: Instant,
}

impl fmt::Debug for IdleConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdleConnection").field("since", &self.since).finish_non_exhaustive()
    }
}

/// Starts HTTP/1.1 on a new connection.
async fn handshake(io: Box<dyn Io>, proxy: Option<Proxy>) -> io::Result<Connection> {
    let (sender, driver) = http1::handshake(TokioIo::new(io)).await.map_err(io::Error::other)?;
    let mut connection = Connection { sender, driver: Some(Box::pin(driver)), proxy };
    let Connection { sender, driver, .. } = &mut connection;
    drive(driver, sender.ready()).await.map_err(io::Error::other)?;
    Ok(connection)
}

/// Waits for `work` while polling the connection.
async fn drive<T>(driver: &mut Option<Driver>, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    poll_fn(|context| {
        if let Some(connection) = driver
            && connection.as_mut().poll(context).is_ready()
        {
            // The pending request receives the error of the connection.
            *driver = None;
        }
        work.as_mut().poll(context)
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::http::scripted::{Reply, ScriptedServer, origin};
    use crate::net::MemoryNet;
    use crate::tasks::Tasks;

    const SECOND: Duration = Duration::from_secs(1);

    async fn server(replies: Vec<Reply>) -> (HttpClient, ScriptedServer, Tasks) {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let server = ScriptedServer::start(&net, &origin(), &tasks, replies).await;
        (HttpClient::new(Arc::new(net)), server, tasks)
    }

    #[tokio::test(start_paused = true)]
    async fn successive_calls_share_a_connection() {
        let (client, server, _tasks) = server(vec![Reply::ok("a"), Reply::ok("b")]).await;
        for expected in ["a", "b"] {
            let request = Request::get("/x").within(SECOND);
            let response = client.call(&origin(), request).await.unwrap();
            assert_eq!((response.status.as_u16(), &response.body[..]), (200, expected.as_bytes()));
        }
        assert_eq!(server.connections(), 1);
        assert!(server.requests()[0].starts_with("GET /x HTTP/1.1\r\nhost: 10.0.0.1:2379\r\n"));
    }

    #[tokio::test(start_paused = true)]
    async fn read_is_retried_if_an_idle_connection_fails() {
        let replies = vec![Reply::ok("a"), Reply::Cut, Reply::ok("b")];
        let (client, server, _tasks) = server(replies).await;
        client.call(&origin(), Request::get("/").within(SECOND)).await.unwrap();
        let second = client.call(&origin(), Request::get("/").within(SECOND)).await.unwrap();
        assert_eq!((&second.body[..], server.connections()), (&b"b"[..], 2));
    }

    #[tokio::test(start_paused = true)]
    async fn write_that_may_have_arrived_is_not_retried() {
        let replies = vec![Reply::ok("a"), Reply::Cut, Reply::ok("b")];
        let (client, server, _tasks) = server(replies).await;
        client.call(&origin(), Request::get("/").within(SECOND)).await.unwrap();
        let put = Request::new(Method::PUT, "/").with_body("text/plain", "x").within(SECOND);
        let failed = client.call(&origin(), put).await.unwrap_err();
        assert_matches!(failed, HttpError::NoAnswer { .. });
        assert_eq!(server.requests().len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn write_is_retried_if_the_idle_connection_was_closed() {
        let (client, server, _tasks) = server(vec![Reply::last("a"), Reply::ok("b")]).await;
        client.call(&origin(), Request::get("/").within(SECOND)).await.unwrap();
        let put = Request::new(Method::PUT, "/").with_body("text/plain", "x").within(SECOND);
        let second = client.call(&origin(), put).await.unwrap();
        assert_eq!((&second.body[..], server.connections()), (&b"b"[..], 2));
    }

    #[tokio::test(start_paused = true)]
    async fn missing_response_ends_the_call_at_the_deadline() {
        let (client, server, _tasks) = server(vec![Reply::Hang, Reply::ok("b")]).await;
        let started = Instant::now();
        let failed = client.call(&origin(), Request::get("/").within(SECOND)).await.unwrap_err();
        assert_eq!(started.elapsed(), SECOND);
        assert!(!failed.nothing_was_sent());
        client.call(&origin(), Request::get("/").within(SECOND)).await.unwrap();
        assert_eq!(server.connections(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn refused_connection_means_nothing_was_sent() {
        let client = HttpClient::new(Arc::new(MemoryNet::default()));
        let failed = client.call(&origin(), Request::get("/").within(SECOND)).await.unwrap_err();
        assert!(failed.nothing_was_sent());
        assert_eq!(
            crate::exit::chain(&failed),
            "cannot connect to http://10.0.0.1:2379: connection refused",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn streamed_body_arrives_in_chunks() {
        let start = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        let reply = Reply::Raw(format!("{start}3\r\none\r\n3\r\ntwo\r\n0\r\n\r\n"));
        let (client, _server, _tasks) = server(vec![reply]).await;
        let mut streaming = client.open(&origin(), Request::get("/")).await.unwrap();
        let mut received = Vec::new();
        while let Some(chunk) = streaming.chunk().await.unwrap() {
            received.push(chunk);
        }
        assert_eq!(received.concat(), b"onetwo");
    }

    #[tokio::test(start_paused = true)]
    async fn too_long_response_is_an_error() {
        let (client, _server, _tasks) = server(vec![Reply::ok("0123456789")]).await;
        let mut streaming = client.open(&origin(), Request::get("/")).await.unwrap();
        let failed = streaming.rest(9).await.unwrap_err();
        assert_eq!(
            crate::exit::chain(&failed),
            "no answer from http://10.0.0.1:2379: the response is longer than 9 bytes",
        );
    }
}
