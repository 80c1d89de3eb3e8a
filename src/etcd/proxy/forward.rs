//! Forwards client requests to members.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use futures_util::stream;
use http::{HeaderValue, Method, Request, StatusCode, header};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::proxy::config::Mode;
use crate::proxy::endpoints::Endpoints;
use crate::proxy::headers;
use crate::proxy::metrics::ProxyMetrics;
use crate::server::access::{Access, HOST_REFUSED};
use crate::server::client_port::is_for_monitors;
use crate::server::metrics;
use crate::server::response::{
    ResponseFuture, empty, message, not_allowed, not_found, text, text_error,
};
use base::exit::chain;
use base::http::body::{self, BodyError};
use base::http::client::{self, HttpClient, HttpError, StreamingResponse};
use base::url::Url;

/// Timeout for the body of a client request, as in members.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Path of the endpoint list.
const ENDPOINTS: &str = "/v2/config/local/proxy";
const METRICS: &str = "/metrics";

/// State that all connections of a proxy share.
#[derive(Debug)]
pub struct Forwarder {
    /// HTTP client for the members.
    pub http: HttpClient,
    /// Members.
    pub endpoints: Mutex<Endpoints>,
    /// Requests that are forwarded.
    pub mode: Mode,
    /// Allowed hostnames of the proxy.
    pub access: Access,
    /// Longest body of a request, in bytes.
    pub body_bytes_max: usize,
    pub metrics: ProxyMetrics,
}

impl Forwarder {
    /// Locks the list of members.
    pub fn endpoints(&self) -> MutexGuard<'_, Endpoints> {
        self.endpoints.lock()
    }

    /// Returns the response to an HTTP request that the settings of this proxy do not allow.
    pub(super) fn refusal<B>(&self, request: &Request<B>) -> Option<Response> {
        if !self.access.allows_host(request) {
            return Some(text_error(StatusCode::MISDIRECTED_REQUEST, HOST_REFUSED));
        }
        self.access.is_off(request.uri().path()).then(not_found)
    }

    async fn answer(&self, from: Option<IpAddr>, request: Request<Body>) -> Response {
        let method = request.method().clone();
        if self.mode == Mode::ReadOnly && method != Method::GET || method == Method::CONNECT {
            return empty(StatusCode::NOT_IMPLEMENTED);
        }
        match request.uri().path() {
            ENDPOINTS if method == Method::GET => return self.endpoint_list(),
            ENDPOINTS => return not_allowed("GET"),
            METRICS if method == Method::GET => return metrics::with_process(self.metrics.page()),
            _ => {}
        }
        self.metrics.received(&method);
        let (head, body) = request.into_parts();
        let body = match body::read_within(body, self.body_bytes_max, BODY_TIMEOUT).await {
            Ok(body) => body,
            Err(error) => return message(status_of(&error), &error.to_string()),
        };
        let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
        let mut request = client::Request::new(method, target);
        let headers = headers::forwarded(head.headers, from);
        request.headers =
            headers.iter().map(|(name, value)| (name.clone(), value.clone())).collect();
        request.body = body;
        self.forward(&request).await
    }

    /// Sends a request to one endpoint after the other, until one answers or may have applied a
    /// write.
    async fn forward(&self, request: &client::Request) -> Response {
        let start = Instant::now();
        let available = self.endpoints().available(start);
        let mut tried = 0;
        for endpoint in &available {
            tried += 1;
            let mut pending =
                PendingRequest { endpoints: &self.endpoints, endpoint: Some(endpoint) };
            let opened = self.http.open(&endpoint.origin, request.clone()).await;
            pending.endpoint = None;
            let error = match opened {
                Ok(streaming) => {
                    self.metrics.answered(&request.method, streaming.status, start.elapsed());
                    return streamed(streaming);
                }
                Err(error @ HttpError::Malformed { .. }) => {
                    return message(StatusCode::BAD_REQUEST, &chain(&error));
                }
                Err(error) => error,
            };
            tracing::warn!(%endpoint, why = chain(&error), "endpoint failed");
            self.endpoints().fail(endpoint, Instant::now());
            if !error.nothing_was_sent() && !request.method.is_safe() {
                break;
            }
        }
        self.metrics.dropped(&request.method);
        if tried == 0 {
            return unavailable();
        }
        let text = format!("proxy: unable to get response from {tried} endpoint(s)");
        message(StatusCode::BAD_GATEWAY, &text)
    }

    fn endpoint_list(&self) -> Response {
        let endpoints = self.endpoints().available(Instant::now());
        let endpoints: Vec<_> = endpoints.iter().map(ToString::to_string).collect();
        text(StatusCode::OK, &format!("{}\n", serde_json::json!({ "endpoints": endpoints })))
    }
}

/// Guard of a request that waits for an endpoint. If the client disconnects before the response,
/// the endpoint may hang, so the next request goes to another one.
struct PendingRequest<'a> {
    endpoints: &'a Mutex<Endpoints>,
    /// `None` after a response or a failure.
    endpoint: Option<&'a Url>,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        if let Some(endpoint) = self.endpoint {
            self.endpoints.lock().postpone(endpoint);
        }
    }
}

fn status_of(error: &BodyError) -> StatusCode {
    match error {
        BodyError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        BodyError::TimedOut { .. } => StatusCode::REQUEST_TIMEOUT,
        BodyError::Broken(_) => StatusCode::BAD_REQUEST,
    }
}

/// Response if no member is available.
pub fn unavailable() -> Response {
    message(StatusCode::SERVICE_UNAVAILABLE, "proxy: zero endpoints currently available")
}

/// Streams the response of a member to the client. If the member aborts it, the proxy does too.
fn streamed(streaming: StreamingResponse) -> Response {
    let mut headers = streaming.headers.clone();
    headers::remove_hop_by_hop(&mut headers);
    let status = streaming.status;
    let chunks = stream::try_unfold(streaming, |mut streaming| async move {
        let chunk = streaming.chunk().await?;
        Ok::<_, HttpError>(chunk.map(|chunk| (chunk, streaming)))
    });
    let mut response = Response::new(Body::from_stream(chunks));
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    response
}

/// Kind of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// Whole client API.
    Clients,
    /// Metrics and health only.
    Metrics,
}

/// HTTP service of one connection.
#[derive(Clone)]
pub struct ProxyService {
    /// State of the proxy.
    pub forward: Arc<Forwarder>,
    /// Port of the connection.
    pub port: Port,
    /// IP address of the client; `None` for unix sockets.
    pub from: Option<IpAddr>,
}

impl fmt::Debug for ProxyService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProxyService").field("from", &self.from).finish_non_exhaustive()
    }
}

impl tower_service::Service<Request<hyper::body::Incoming>> for ProxyService {
    type Response = Response;
    type Error = !;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<hyper::body::Incoming>) -> ResponseFuture {
        let Self { forward, port, from } = self.clone();
        if port == Port::Metrics && !is_for_monitors(request.uri().path()) {
            return Box::pin(std::future::ready(Ok(not_found())));
        }
        if let Some(refusal) = forward.refusal(&request).filter(|_| port == Port::Clients) {
            return Box::pin(std::future::ready(Ok(refusal)));
        }
        let origin = forward.access.origin(&request);
        Box::pin(async move {
            let mut response = forward.answer(from, request.map(Body::new)).await;
            headers::limit_origin(response.headers_mut(), origin);
            Ok(response)
        })
    }
}

/// HTTP service that refuses all requests of an HTTP/2 connection that cannot be forwarded.
#[derive(Debug, Clone, Copy)]
pub enum Http2Refusal {
    /// The proxy is read-only, and cannot tell which gRPC calls only read.
    ReadOnly,
    /// No member accepts a connection.
    Unavailable,
}

impl Http2Refusal {
    pub(super) fn answer(self, is_grpc: bool) -> Response {
        // gRPC status codes: `UNIMPLEMENTED` and `UNAVAILABLE`.
        let (code, text) = match self {
            Self::ReadOnly => ("12", "proxy: read-only, so that only reads by HTTP/1.1 are served"),
            Self::Unavailable => ("14", "proxy: zero endpoints currently available"),
        };
        if !is_grpc {
            return match self {
                Self::ReadOnly => empty(StatusCode::NOT_IMPLEMENTED),
                Self::Unavailable => unavailable(),
            };
        }
        let mut response = empty(StatusCode::OK);
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert("grpc-status", HeaderValue::from_static(code));
        headers.insert("grpc-message", HeaderValue::from_static(text));
        response
    }
}

impl tower_service::Service<Request<hyper::body::Incoming>> for Http2Refusal {
    type Response = Response;
    type Error = !;
    type Future = std::future::Ready<Result<Response, !>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<hyper::body::Incoming>) -> Self::Future {
        let kind = request.headers().get(header::CONTENT_TYPE);
        let is_grpc = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        std::future::ready(Ok(self.answer(is_grpc)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use http_body_util::BodyExt as _;

    use super::*;
    use base::http::scripted::{Reply, ScriptedServer};
    use base::net::MemoryNet;
    use base::random::Random;
    use base::tasks::Tasks;

    /// Proxy of two members, in the order in which it tries them.
    struct Setup {
        forward: Forwarder,
        members: [ScriptedServer; 2],
        _tasks: Tasks,
    }

    async fn setup(mode: Mode, replies: [Vec<Reply>; 2]) -> Setup {
        let (net, tasks) = (MemoryNet::default(), Tasks::default());
        let mut endpoints = Endpoints::new(Duration::from_secs(5));
        let urls = ["http://10.0.0.1:2379", "http://10.0.0.2:2379"].map(|url| url.parse().unwrap());
        endpoints.replace(urls.to_vec(), &Random::seeded(1));
        let order = endpoints.available(Instant::now());
        let [first, second] = replies;
        let first = ScriptedServer::start(&net, &order[0].origin, &tasks, first).await;
        let second = ScriptedServer::start(&net, &order[1].origin, &tasks, second).await;
        let forward = Forwarder {
            body_bytes_max: 1 << 20,
            http: HttpClient::new(Arc::new(net)),
            endpoints: Mutex::new(endpoints),
            mode,
            access: Access::default(),
            metrics: ProxyMetrics::default(),
        };
        Setup { forward, members: [first, second], _tasks: tasks }
    }

    impl Setup {
        async fn send(&self, method: Method, path: &str, body: &str) -> (u16, String) {
            let request = Request::builder().method(method).uri(path);
            let request = request.body(Body::from(body.to_owned())).unwrap();
            let from = Some(IpAddr::from([10, 0, 0, 9]));
            let answer = self.forward.answer(from, request).await;
            let status = answer.status().as_u16();
            let body = answer.into_body().collect().await.unwrap().to_bytes();
            (status, String::from_utf8(body.to_vec()).unwrap())
        }

        /// Returns the number of requests that each member has received.
        fn requests(&self) -> [usize; 2] {
            self.members.each_ref().map(|member| member.requests().len())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_forwarded_with_the_client_address() {
        let replies = [vec![Reply::status(201, "X-Etcd-Index: 7\r\n", "done")], Vec::new()];
        let setup = setup(Mode::ReadWrite, replies).await;
        let answer = setup.send(Method::PUT, "/v2/keys/a?prevExist=false", "value=1").await;
        assert_eq!(answer, (201, "done".to_owned()));
        let request = setup.members[0].requests().remove(0);
        assert!(request.starts_with("PUT /v2/keys/a?prevExist=false HTTP/1.1\r\n"), "{request}");
        assert!(request.contains("x-forwarded-for: 10.0.0.9\r\n"), "{request}");
        assert!(request.ends_with("\r\n\r\nvalue=1"), "{request}");
    }

    #[tokio::test(start_paused = true)]
    async fn reads_are_retried_and_writes_are_not() {
        let replies = || [vec![Reply::Cut], vec![Reply::ok("b")]];
        let setup_of_read = setup(Mode::ReadWrite, replies()).await;
        let answer = setup_of_read.send(Method::GET, "/v2/keys/a", "").await;
        assert_eq!((answer, setup_of_read.requests()), ((200, "b".to_owned()), [1, 1]));

        let setup = setup(Mode::ReadWrite, replies()).await;
        let (status, body) = setup.send(Method::PUT, "/v2/keys/a", "value=1").await;
        assert_eq!((status, setup.requests()), (502, [1, 0]));
        assert_eq!(body, r#"{"message":"proxy: unable to get response from 1 endpoint(s)"}"#);
        let answer = setup.send(Method::PUT, "/v2/keys/a", "value=1").await;
        assert_eq!((answer, setup.requests()), ((200, "b".to_owned()), [1, 1]));
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_member_is_postponed_after_a_disconnect() {
        let setup = setup(Mode::ReadWrite, [vec![Reply::Hang], vec![Reply::ok("b")]]).await;
        let request = setup.send(Method::GET, "/v2/keys/a", "");
        tokio::time::timeout(Duration::from_secs(1), request).await.unwrap_err();
        assert_eq!(setup.send(Method::GET, "/v2/keys/a", "").await, (200, "b".to_owned()));
    }

    #[tokio::test(start_paused = true)]
    async fn aborted_response_is_an_error_for_the_client() {
        let half = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\none\r\n";
        let replies = [vec![Reply::RawLast(half.to_owned())], Vec::new()];
        let setup = setup(Mode::ReadWrite, replies).await;
        let request = Request::get("/v2/keys/a?wait=true").body(Body::empty()).unwrap();
        let answer = setup.forward.answer(None, request).await;
        assert_eq!(answer.status(), StatusCode::OK);
        answer.into_body().collect().await.unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn read_only_proxy_forwards_only_get() {
        let setup = setup(Mode::ReadOnly, [vec![Reply::ok("a")], Vec::new()]).await;
        for method in [Method::PUT, Method::POST, Method::DELETE, Method::HEAD] {
            assert_eq!(setup.send(method, "/v2/keys/a", "").await, (501, String::new()));
        }
        assert_eq!(setup.send(Method::GET, "/v2/keys/a", "").await, (200, "a".to_owned()));
        assert_eq!(setup.requests(), [1, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn response_without_endpoints_is_503() {
        let setup = setup(Mode::ReadWrite, [Vec::new(), Vec::new()]).await;
        setup.forward.endpoints().replace(Vec::new(), &Random::seeded(1));
        let (status, body) = setup.send(Method::GET, "/v2/keys/a", "").await;
        assert_eq!(status, 503);
        assert_eq!(body, r#"{"message":"proxy: zero endpoints currently available"}"#);
        let listed = setup.send(Method::GET, ENDPOINTS, "").await;
        assert_eq!(listed, (200, "{\"endpoints\":[]}\n".to_owned()));
    }
}
