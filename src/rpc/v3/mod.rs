//! Client of etcd's v3 API: gRPC over [`Net`], with failover between endpoints.
//!
//! ```text
//!   read, write ─▶ open connection, else the first endpoint that accepts one ─▶ Services
//!        └─ a read is retried at the next endpoint if this one is unavailable or does not answer
//! ```
//! A server that does not answer may have applied a write, and a retry could repeat it. So a write
//! is sent to the next endpoint only if the connection to the first one fails.
//!
//! With a user, each connection logs in, and does so again when its token has expired.
//!
//! **Not here:** TLS, which the network adds; load balancing.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::wire::v3::etcdserverpb as pb;
use base::http::client::Login;
use base::limits::{GRPC_OVERHEAD_BYTES_MAX, REQUEST_BYTES_MAX};
use base::net::Net;
use base::tasks::Tasks;
use base::url::Url;

mod connection;
mod election;
pub mod mirror;
mod parts;
mod session;

use connection::DialError;
pub use connection::{Channel, Services};
pub use parts::Parts;
pub use session::Session;

/// Bidirectional stream: the sender of requests, and the received responses.
pub type Stream<Q, A> = (mpsc::Sender<Q>, Streaming<A>);

/// Size limit of a response in bytes, as in etcd's client. A smaller limit would turn the response
/// of an applied transaction into an error.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

/// Number of buffered requests on a stream. If the buffer is full, the caller waits.
const REQUESTS_BUFFERED_MAX: usize = 64;

/// Delay before the next endpoint is dialled too. It allows several round trips between continents.
const NEXT_DIAL_DELAY: Duration = Duration::from_millis(300);

/// Delay before a read is sent to the next endpoint too. A member without a quorum answers after
/// seven seconds.
const NEXT_READ_DELAY: Duration = Duration::from_secs(2);

/// Shortest ping interval that all etcd versions accept. etcd closes a connection with more than
/// one ping in five seconds. The minimum of gRPC clients is ten seconds.
pub const PING_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// Endpoints and timeouts of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Endpoints in order of preference.
    pub endpoints: Vec<Url>,
    /// Timeout for a connection to one endpoint; no limit if zero.
    pub dial: Duration,
    /// Timeout for a request, including all retries.
    pub command: Duration,
    /// Interval of pings on a silent connection with open calls; no pings if zero.
    pub ping_interval: Duration,
    /// Timeout for the response to a ping.
    pub ping_timeout: Duration,
    /// Size limit of a request in bytes.
    pub request_bytes_max: usize,
    /// Size limit of a response in bytes.
    pub response_bytes_max: usize,
    /// User to log in as.
    pub login: Option<Login>,
}

impl Settings {
    /// Creates settings with the timeouts of etcdctl.
    pub fn of(endpoints: Vec<Url>) -> Self {
        Self {
            endpoints,
            dial: Duration::from_secs(2),
            command: Duration::from_secs(5),
            ping_interval: PING_INTERVAL_MIN,
            ping_timeout: Duration::from_secs(6),
            request_bytes_max: REQUEST_BYTES_MAX + GRPC_OVERHEAD_BYTES_MAX,
            response_bytes_max: RESPONSE_BYTES_MAX,
            login: None,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// No endpoint accepts a connection.
    #[error("{}", reasons.join("; "))]
    Unreachable {
        /// Causes, in the order of the endpoints.
        reasons: Vec<String>,
    },
    /// The deadline has passed. The store may have applied a write.
    #[error("context deadline exceeded")]
    TimedOut,
    /// The store or the transport returned an error.
    #[error("{}", message_of(status))]
    Refused {
        /// gRPC status.
        status: Status,
    },
}

impl ClientError {
    /// Returns `true` for the error of the store with this text, by which etcd's errors are told apart.
    pub fn is(&self, text: &str) -> bool {
        matches!(self, Self::Refused { status }
            if status.message().strip_prefix("etcdserver: ") == Some(text))
    }

    /// Returns `true` if the response was longer than [`Settings::response_bytes_max`].
    pub fn is_too_long(&self) -> bool {
        // The text is from tonic, which has no separate code for this error.
        matches!(self, Self::Refused { status } if status.code() == Code::OutOfRange
            && status.message().starts_with("Error, decoded message length too large"))
    }

    /// Returns `true` if the connection or the server failed, so that a repeated call may succeed.
    pub fn is_broken(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::TimedOut => true,
            Self::Refused { status } => is_broken(status),
        }
    }
}

/// Formats a status as etcd's clients do: errors of the store without the code, others with it.
fn message_of(status: &Status) -> String {
    let (code, text) = (status.code(), status.message());
    if is_from_store(text) {
        return text.to_owned();
    }
    // Go spells this code differently, and clients match the text.
    let code = if code == Code::Cancelled { "Canceled".to_owned() } else { format!("{code:?}") };
    format!("rpc error: code = {code} desc = {text}")
}

fn has_login_ended(error: &ClientError) -> bool {
    let ClientError::Refused { status } = error else { return false };
    status.code() == Code::Unauthenticated
        || status.message() == "etcdserver: revision of auth store is old"
}

fn is_from_store(text: &str) -> bool {
    text.starts_with("etcdserver: ") || text.starts_with("corebox: ")
}

/// Returns `true` if a stream failed with its connection or server, so that a new stream can
/// continue.
pub fn is_broken(status: &Status) -> bool {
    let lost = matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled
    );
    lost && (status.code() == Code::Unavailable || !is_from_store(status.message()))
}

/// Client of the v3 API. Clones share their connection.
#[derive(Debug, Clone)]
pub struct Client {
    net: Arc<dyn Net>,
    tasks: Tasks,
    settings: Settings,
    state: Arc<Mutex<State>>,
}

/// State that the clones of a client share.
#[derive(Debug, Default)]
struct State {
    /// Open connection.
    services: Option<Services>,
    /// Position of the endpoint that is tried first.
    first: usize,
}

impl Client {
    /// Creates a client whose connections run in `tasks`. Duplicate endpoints are removed.
    pub fn new(net: Arc<dyn Net>, tasks: Tasks, mut settings: Settings) -> Self {
        let mut seen = BTreeSet::new();
        settings.endpoints.retain(|endpoint| seen.insert(endpoint.clone()));
        Self { net, tasks, settings, state: Arc::default() }
    }

    /// Returns a client that uses only this endpoint.
    #[must_use]
    pub fn only(&self, endpoint: &Url) -> Self {
        let settings = Settings { endpoints: vec![endpoint.clone()], ..self.settings.clone() };
        Self { settings, state: Arc::default(), ..self.clone() }
    }

    /// Returns a client for another cluster, with the timeouts of this one.
    #[must_use]
    pub fn of_other_cluster(
        &self,
        net: Arc<dyn Net>,
        endpoint: &Url,
        login: Option<Login>,
    ) -> Self {
        let endpoints = vec![endpoint.clone()];
        let settings = Settings { endpoints, login, ..self.settings.clone() };
        Self { net, settings, ..self.only(endpoint) }
    }

    /// Sends a read to one endpoint after the other, until one can serve it.
    pub async fn read<T, W>(&self, call: impl Fn(Services) -> W) -> Result<T, ClientError>
    where
        W: Future<Output = Result<Response<T>, Status>>,
    {
        let reads = async {
            match self.read_from_any(&call).await {
                Err(error) if self.must_log_in(&error) => self.read_from_any(&call).await,
                read => read,
            }
        };
        timeout(self.settings.command, reads).await.unwrap_or(Err(ClientError::TimedOut))
    }

    /// Returns `true` if a call failed because a login has ended. The next call logs in again.
    fn must_log_in(&self, error: &ClientError) -> bool {
        let ended =
            has_login_ended(error) && matches!(self.settings.login, Some(Login::Password { .. }));
        if ended {
            self.state().services = None;
        }
        ended
    }

    async fn read_from_any<T, W>(&self, call: impl Fn(Services) -> W) -> Result<T, ClientError>
    where
        W: Future<Output = Result<Response<T>, Status>>,
    {
        let mut left = self.in_turn();
        let mut reads = FuturesUnordered::new();
        let mut refused = None;
        loop {
            match self.services(&left).await {
                Ok(services) => {
                    left.retain(|endpoint| *endpoint != services.at);
                    reads.push(call(services));
                }
                Err(unreachable) if reads.is_empty() => {
                    return Err(refused.unwrap_or(unreachable));
                }
                Err(_) => left.clear(),
            }
            let next_read = async {
                match left.as_slice() {
                    [] => std::future::pending().await,
                    _ => tokio::time::sleep(NEXT_READ_DELAY).await,
                }
            };
            tokio::select! {
                biased;
                Some(answer) = reads.next() => match answer {
                    Ok(answer) => return Ok(answer.into_inner()),
                    Err(status) if status.code() == Code::Unavailable => {
                        refused = Some(ClientError::Refused { status });
                    }
                    Err(status) => return Err(ClientError::Refused { status }),
                },
                () = next_read => {}
            }
            self.switch_endpoint();
        }
    }

    /// Sends a write to the first endpoint that accepts a connection.
    ///
    /// If the login has ended, the store has not applied the write, so it is sent again after a new one.
    pub async fn write<T, W>(
        &self,
        call: impl FnOnce(Services) -> W + Clone,
    ) -> Result<T, ClientError>
    where
        W: Future<Output = Result<Response<T>, Status>>,
    {
        let again =
            matches!(self.settings.login, Some(Login::Password { .. })).then(|| call.clone());
        match (self.call_once(call).await, again) {
            (Err(error), Some(again)) if has_login_ended(&error) => self.call_once(again).await,
            (result, _) => result,
        }
    }

    /// Like [`Self::write`], for a call that cannot be repeated, such as a stream.
    pub async fn call_once<T, W>(&self, call: impl FnOnce(Services) -> W) -> Result<T, ClientError>
    where
        W: Future<Output = Result<Response<T>, Status>>,
    {
        let sending = async {
            let answer = call(self.services(&self.in_turn()).await?).await;
            let answer = answer.map(Response::into_inner);
            answer.map_err(|status| ClientError::Refused { status }).inspect_err(|error| {
                self.must_log_in(error);
            })
        };
        timeout(self.settings.command, sending).await.unwrap_or(Err(ClientError::TimedOut))
    }

    /// Returns an error if a request is too long, with the text of etcd's client.
    pub fn check_size(&self, request: &impl Message) -> Result<(), ClientError> {
        let (bytes, max) = (request.encoded_len(), self.settings.request_bytes_max);
        if bytes <= max {
            return Ok(());
        }
        let text = format!("trying to send message larger than max ({bytes} vs. {max})");
        Err(ClientError::Refused { status: Status::resource_exhausted(text) })
    }

    /// Opens a watch stream that begins with these requests.
    pub async fn watch(
        &self,
        first: Vec<pb::WatchRequest>,
    ) -> Result<Stream<pb::WatchRequest, pb::WatchResponse>, ClientError> {
        self.watch_as(Request::new(first)).await
    }

    /// Like [`Self::watch`], with the headers of a request.
    pub async fn watch_as(
        &self,
        first: Request<Vec<pb::WatchRequest>>,
    ) -> Result<Stream<pb::WatchRequest, pb::WatchResponse>, ClientError> {
        let (metadata, extensions, first) = first.into_parts();
        // Some servers send no response headers before they have read a request.
        let (requests, stream) = stream_of(first);
        let mut request = Request::from_parts(metadata, extensions, stream);
        // Without this header, a member without a quorum would keep the stream open and send
        // nothing.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let answers =
            self.call_once(|mut services| async move { services.watch.watch(request).await });
        Ok((requests, answers.await?))
    }

    /// Opens a stream that keeps leases alive, beginning with this one.
    pub async fn keep_alive(
        &self,
        first: pb::LeaseKeepAliveRequest,
    ) -> Result<Stream<pb::LeaseKeepAliveRequest, pb::LeaseKeepAliveResponse>, ClientError> {
        self.keep_alive_with(Request::new(first)).await
    }

    /// Opens a stream for renewals, with the headers of the first request.
    pub async fn keep_alive_with(
        &self,
        first: Request<pb::LeaseKeepAliveRequest>,
    ) -> Result<Stream<pb::LeaseKeepAliveRequest, pb::LeaseKeepAliveResponse>, ClientError> {
        let (headers, extensions, first) = first.into_parts();
        let (requests, stream) = stream_of(vec![first]);
        let stream = Request::from_parts(headers, extensions, stream);
        let answers = self
            .call_once(|mut services| async move { services.lease.lease_keep_alive(stream).await });
        Ok((requests, answers.await?))
    }

    /// Drops the open connection, so that the next request begins with the next endpoint.
    pub fn switch_endpoint(&self) {
        let mut state = self.state();
        if let Some(services) = state.services.take() {
            let at = self.settings.endpoints.iter().position(|endpoint| *endpoint == services.at);
            state.first = at.map_or(0, |at| at + 1);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the endpoints in the current order.
    fn in_turn(&self) -> Vec<Url> {
        let mut endpoints = self.settings.endpoints.clone();
        if !endpoints.is_empty() {
            let first = self.state().first % endpoints.len();
            endpoints.rotate_left(first);
        }
        endpoints
    }

    /// Returns the services on the open connection, else on the first new one to these endpoints. A
    /// silent endpoint delays the next one only by [`NEXT_DIAL_DELAY`].
    async fn services(&self, endpoints: &[Url]) -> Result<Services, ClientError> {
        let open = self.state().services.clone();
        let usable = |open: &Services| open.is_open() && endpoints.contains(&open.at);
        if let Some(services) = open.filter(usable) {
            return Ok(services);
        }
        let mut next = endpoints.iter().enumerate();
        let mut dials = FuturesUnordered::new();
        let mut failures = Vec::new();
        loop {
            let started = next.next().map(|(place, endpoint)| {
                dials.push(async move { (place, self.connect(endpoint).await) });
            });
            let next_dial = async {
                match started {
                    Some(()) => tokio::time::sleep(NEXT_DIAL_DELAY).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                dialed = dials.next() => match dialed {
                    Some((_, Ok(services))) => {
                        self.state().services = Some(services.clone());
                        return Ok(services);
                    }
                    Some((_, Err(DialError::Refused(status)))) => {
                        return Err(ClientError::Refused { status });
                    }
                    Some((place, Err(DialError::Failed(reason)))) => {
                        failures.push((place, reason));
                    }
                    None => {
                        failures.sort();
                        let reasons = failures.into_iter().map(|(_, reason)| reason).collect();
                        return Err(ClientError::Unreachable { reasons });
                    }
                },
                () = next_dial => {}
            }
        }
    }

    async fn connect(&self, endpoint: &Url) -> Result<Services, DialError> {
        let limit = self.settings.dial;
        let dial = async {
            let services =
                Services::dial(self.net.as_ref(), &self.tasks, &self.settings, endpoint).await?;
            services.logged_in(&self.settings).await
        };
        let dialed = if limit.is_zero() {
            dial.await
        } else {
            let late = |_| Err(DialError::Failed(format!("no connection within {limit:?}")));
            timeout(limit, dial).await.unwrap_or_else(late)
        };
        dialed.map_err(|error| match error {
            DialError::Failed(why) => {
                DialError::Failed(format!("cannot connect to {endpoint}: {why}"))
            }
            DialError::Refused(status) => DialError::Refused(status),
        })
    }
}

/// Creates a stream of requests: `first`, then those that the returned sender receives.
fn stream_of<T>(first: Vec<T>) -> (mpsc::Sender<T>, impl futures_util::Stream<Item = T>) {
    let (sender, receiver) = mpsc::channel(REQUESTS_BUFFERED_MAX.max(first.len()));
    for request in first {
        // The channel has room for all of them, and the receiver exists.
        drop(sender.try_send(request));
    }
    let next = |mut receiver: mpsc::Receiver<T>| async move {
        receiver.recv().await.map(|request| (request, receiver))
    };
    (sender, stream::unfold(receiver, next))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use hyper::body::Incoming;
    use hyper::server;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::time::Instant;
    use tonic::body::Body;

    use super::*;
    use base::http::streams::Streams;
    use base::net::{Address, Incoming as Listener, MemoryNet};

    const NOBODY: &str = "http://10.0.0.9:2379";
    const FIRST: &str = "http://10.0.0.1:2379";
    const SECOND: &str = "http://10.0.0.2:2379";
    const THIRD: &str = "http://10.0.0.3:2379";

    fn client(net: &MemoryNet, endpoints: &[&str]) -> Client {
        client_with(net, endpoints, |settings| settings)
    }

    fn client_with(
        net: &MemoryNet,
        endpoints: &[&str],
        set: impl Fn(Settings) -> Settings,
    ) -> Client {
        let endpoints = endpoints.iter().map(|text| text.parse().unwrap()).collect();
        Client::new(Arc::new(net.clone()), Tasks::default(), set(Settings::of(endpoints)))
    }

    /// Listens at an endpoint. It accepts connections, but sends nothing.
    async fn silent(net: &MemoryNet, endpoint: &str) -> Box<dyn Listener> {
        let address = endpoint.trim_start_matches("http://").parse().unwrap();
        net.bind(&Address::Tcp(address)).await.unwrap()
    }

    /// Starts a server that refuses each call with `code` and the name of the endpoint.
    async fn refusing(net: &MemoryNet, endpoint: &'static str, code: Code, tasks: &Tasks) {
        let refuse = move || async move { Status::new(code, format!("etcdserver: {endpoint}")) };
        serving(net, endpoint, tasks, refuse).await;
    }

    /// Starts a server that refuses each call with the status that `answer` returns.
    async fn serving<F>(
        net: &MemoryNet,
        endpoint: &str,
        tasks: &Tasks,
        answer: impl Fn() -> F + Copy + Send + 'static,
    ) where
        F: Future<Output = Status> + Send + 'static,
    {
        let mut incoming = silent(net, endpoint).await;
        let streams = Streams(tasks.clone());
        tasks.spawn("server", move |_stop| async move {
            while let Ok((io, _)) = incoming.accept().await {
                let refuse = service_fn(move |_request: http::Request<Incoming>| {
                    let status = answer();
                    async move { Ok::<_, !>(status.await.into_http::<Body>()) }
                });
                let served = server::conn::http2::Builder::new(streams.clone())
                    .serve_connection(TokioIo::new(io), refuse);
                streams.0.spawn("connection", |_stop| async move { drop(served.await) });
            }
        });
    }

    async fn read(client: &Client) -> String {
        let get = |mut services: Services| async move {
            services.kv.range(pb::RangeRequest::default()).await
        };
        client.read(get).await.unwrap_err().to_string()
    }

    async fn write(client: &Client) -> String {
        let put = |mut services: Services| async move {
            services.kv.put(pb::PutRequest::default()).await
        };
        client.write(put).await.unwrap_err().to_string()
    }

    #[tokio::test(start_paused = true)]
    async fn write_is_sent_again_after_a_new_login() {
        static CALLS: AtomicUsize = AtomicUsize::new(0);
        let answer = || async {
            match CALLS.fetch_add(1, Ordering::Relaxed) {
                1 => Status::invalid_argument("etcdserver: revision of auth store is old"),
                3 => Status::not_found("etcdserver: second write"),
                // A login succeeds with this answer.
                _ => Status::failed_precondition("etcdserver: authentication is not enabled"),
            }
        };
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        serving(&net, FIRST, &tasks, answer).await;
        let mut client = client(&net, &[FIRST]);
        client.settings.login = Some(Login::Password { user: "u".into(), password: "p".into() });
        assert_eq!(write(&client).await, "etcdserver: second write");
    }

    #[tokio::test(start_paused = true)]
    async fn error_names_all_unreachable_endpoints() {
        let error = read(&client(&MemoryNet::default(), &[NOBODY, FIRST])).await;
        assert_eq!(
            error,
            "cannot connect to http://10.0.0.9:2379: connection refused; \
             cannot connect to http://10.0.0.1:2379: connection refused",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn silent_endpoint_delays_the_next_one_briefly() {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let _first = silent(&net, FIRST).await;
        let _second = silent(&net, SECOND).await;
        refusing(&net, THIRD, Code::NotFound, &tasks).await;
        let start = Instant::now();
        assert_eq!(
            read(&client(&net, &[FIRST, SECOND, THIRD])).await,
            format!("etcdserver: {THIRD}")
        );
        assert_eq!(
            write(&client(&net, &[FIRST, SECOND, THIRD])).await,
            format!("etcdserver: {THIRD}")
        );
        assert!(start.elapsed() < Duration::from_secs(2), "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn unanswered_read_is_retried_at_the_next_endpoint() {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        serving(&net, FIRST, &tasks, std::future::pending).await;
        refusing(&net, SECOND, Code::NotFound, &tasks).await;
        let client = client(&net, &[FIRST, SECOND]);
        assert_eq!(read(&client).await, format!("etcdserver: {SECOND}"));
        client.switch_endpoint();
        // The silent server may have applied the write.
        assert_eq!(write(&client).await, "context deadline exceeded");
    }

    #[tokio::test(start_paused = true)]
    async fn silent_server_ends_the_dial_at_its_limit() {
        let net = MemoryNet::default();
        let _first = silent(&net, FIRST).await;
        let error = read(&client(&net, &[FIRST])).await;
        assert_eq!(error, "cannot connect to http://10.0.0.1:2379: no connection within 2s");
        let unlimited = |settings| Settings { dial: Duration::ZERO, ..settings };
        let error = read(&client_with(&net, &[FIRST], unlimited)).await;
        assert_eq!(error, "context deadline exceeded");
    }

    #[tokio::test(start_paused = true)]
    async fn duplicate_endpoint_is_tried_once() {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        refusing(&net, FIRST, Code::Unavailable, &tasks).await;
        refusing(&net, SECOND, Code::NotFound, &tasks).await;
        let client = client(&net, &[FIRST, FIRST, SECOND]);
        assert_eq!(read(&client).await, format!("etcdserver: {SECOND}"));
        // A failed stream is also reopened at the next endpoint.
        for expected in [SECOND, FIRST, SECOND] {
            assert_eq!(write(&client).await, format!("etcdserver: {expected}"));
            client.switch_endpoint();
        }
    }

    #[test]
    fn too_long_request_is_not_sent() {
        let client = client(&MemoryNet::default(), &[FIRST]);
        let put = |bytes: usize| pb::PutRequest { value: vec![0; bytes], ..Default::default() };
        assert!(client.check_size(&put(2_097_000)).is_ok());
        assert_eq!(
            client.check_size(&put(2_097_152)).unwrap_err().to_string(),
            "rpc error: code = ResourceExhausted desc = \
             trying to send message larger than max (2097157 vs. 2097152)",
        );
    }

    #[test]
    fn only_errors_of_the_transport_have_a_code() {
        let check = |status: Status, expected: &str| assert_eq!(message_of(&status), expected);
        check(Status::not_found("etcdserver: member not found"), "etcdserver: member not found");
        check(Status::unimplemented("no"), "rpc error: code = Unimplemented desc = no");
        check(Status::cancelled("gone"), "rpc error: code = Canceled desc = gone");
    }

    #[test]
    fn stream_is_broken_unless_the_store_ended_it() {
        for (status, broken) in [
            (Status::unavailable("etcdserver: no leader"), true),
            (Status::unknown("the connection was reset"), true),
            (Status::permission_denied("etcdserver: permission denied"), false),
            (Status::cancelled("etcdserver: watch canceled"), false),
        ] {
            assert_eq!(is_broken(&status), broken, "{status:?}");
        }
    }
}
