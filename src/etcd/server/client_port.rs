//! The client port: routes each request to gRPC, the JSON gateway, the v2 API or a page.
//!
//! ```text
//!  request ─┬─▶ v3: gRPC
//!           ├─▶ v3::gateway: the same calls as JSON
//!           ├─▶ v2: /v2/…
//!           ├─▶ trust_api: /corebox/…
//!           └─▶ health, metrics, debug, version
//! ```

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::response::Response;
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, header};
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::codegen::StdError;

use crate::server::access::{Access, HOST_REFUSED};
use crate::server::claims::{self, Claim, Rank};
use crate::server::response::{
    ResponseFuture, empty, if_method, json_response, not_found, text, text_error,
};
use crate::server::v2::{self, form, keys};
use crate::server::v3::calls::GrpcRouter;
use crate::server::v3::{self, gateway, websocket};
use crate::server::{debug, health, metrics, trust_api, version};
use crate::trust::{Trust, rights};
use base::net::CertificateSlot;
use base::net::tls::{Role, RoleHolder};
use rpc::wire::trust::API;

const CORS: [(HeaderName, &str); 2] = [
    (header::ACCESS_CONTROL_ALLOW_HEADERS, "accept, content-type, authorization"),
    (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE"),
];

/// Routes requests to gRPC, the JSON gateway, the v2 API or a page. Clones share the services.
///
/// Only pages and rare methods pass a [`Router`]: it costs as much as a read.
#[derive(Debug, Clone)]
pub struct ClientPort {
    grpc: GrpcRouter,
    http_api: Arc<HttpApi>,
    router: Router,
    protocols: Protocols,
    /// Free places for calls of the JSON gateway.
    json_calls: Arc<Semaphore>,
}

/// Protocols that a port serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocols {
    /// gRPC and HTTP.
    All,
    /// Only gRPC.
    Grpc,
    /// The JSON gateway, the v2 API and the pages.
    Http,
}

impl ClientPort {
    /// Serves both APIs of one member.
    pub fn new(v3: Arc<v3::Service>, v2: v2::Service, access: Access) -> Self {
        let http_api = HttpApi::new(v2, access);
        Self {
            json_calls: Arc::new(Semaphore::new(v3.limits.streams_max as usize)),
            grpc: GrpcRouter::new(v3),
            http_api: Arc::new(http_api.clone()),
            router: http_api.router(),
            protocols: Protocols::All,
        }
    }

    /// Also serves the API for workers, people and secrets.
    #[must_use]
    pub fn with_trust(self, trust: Option<Arc<Trust>>) -> Self {
        let http_api = HttpApi { trust, ..HttpApi::clone(&self.http_api) };
        Self { http_api: Arc::new(http_api.clone()), router: http_api.router(), ..self }
    }

    /// Limits this port to the role of a request's client. Each connection has a port of its own, so no header
    /// and no way through the services can lose the role.
    fn restrict<B>(&mut self, request: &Request<B>) {
        let certificate = request.extensions().get().and_then(CertificateSlot::get);
        let holder = certificate.and_then(|shown| shown.holder.as_ref());
        if let Some(holder) = holder.filter(|holder| holder.role != Role::Admin)
            && self.http_api.holder.as_ref().is_none_or(|known| !Arc::ptr_eq(known, holder))
        {
            self.grpc = self.grpc.restricted(holder.clone());
            self.http_api = Arc::new(HttpApi {
                holder: Some(holder.clone()),
                ..HttpApi::clone(&self.http_api)
            });
        }
    }

    /// Returns the same port with only these protocols.
    #[must_use]
    pub fn serving(&self, protocols: Protocols) -> Self {
        Self { protocols, ..self.clone() }
    }
}

impl<B> tower_service::Service<Request<B>> for ClientPort
where
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<StdError> + Send + 'static,
{
    type Response = Response;
    type Error = !;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<B>) -> ResponseFuture {
        let refuse = |response| -> ResponseFuture { Box::pin(std::future::ready(Ok(response))) };
        self.restrict(&request);
        claims::forget_proxy(&mut request);
        if is_grpc(&request) {
            if self.protocols == Protocols::Http {
                return refuse(Status::unimplemented("this port serves no gRPC").into_http());
            }
            return self.grpc.call(request);
        }
        let access = &self.http_api.access;
        if self.protocols == Protocols::Grpc || access.is_off(request.uri().path()) {
            return refuse(not_found());
        }
        if keys::skips_router(&request) {
            if let Some(response) = self.http_api.try_local_read(&request) {
                return Box::pin(std::future::ready(Ok(response)));
            }
            let http_api = self.http_api.clone();
            let request = request.map(Body::new);
            return Box::pin(async move { Ok(http_api.respond(request).await) });
        }
        let request = request.map(Body::new);
        if gateway::serves(request.uri().path()) {
            if !access.allows_host(&request) {
                return refuse(text_error(StatusCode::MISDIRECTED_REQUEST, HOST_REFUSED));
            }
            let (grpc, places) = (self.grpc.clone(), self.json_calls.clone());
            if websocket::is_asked_for(&request) {
                let response = websocket::accept(grpc, places, access, request);
                return Box::pin(std::future::ready(Ok(response)));
            }
            return Box::pin(async move { Ok(gateway::respond(grpc, places, request).await) });
        }
        let is_restricted = self.http_api.holder.is_some();
        let mut router = if is_restricted {
            HttpApi::clone(&self.http_api).router()
        } else {
            self.router.clone()
        };
        Box::pin(async move { router.call(request).await })
    }
}

/// Returns `true` for a call of gRPC.
pub(crate) fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Returns a router for the v2 API and the pages, without the v3 API.
pub fn v2_router(v2: v2::Service, access: Access) -> Router {
    HttpApi::new(v2, access).router()
}

/// Returns the router of an address that serves metrics and health alone.
pub fn metrics_router(v2: v2::Service) -> Router {
    let http_api = HttpApi::new(v2, Access::default());
    Router::new().fallback(respond_metrics).with_state(http_api)
}

async fn respond_metrics(State(http_api): State<HttpApi>, request: Request<Body>) -> Response {
    if is_for_monitors(request.uri().path()) { http_api.route(request).await } else { not_found() }
}

/// Returns `true` for the paths that an address for metrics serves.
pub(crate) fn is_for_monitors(path: &str) -> bool {
    path == "/metrics" || health::serves(path)
}

/// The v2 API and the pages.
#[derive(Debug, Clone)]
struct HttpApi {
    v2: v2::Service,
    access: Access,
    trust: Option<Arc<Trust>>,
    /// The client, unless it has all rights.
    holder: Option<Arc<RoleHolder>>,
}

impl HttpApi {
    const fn new(v2: v2::Service, access: Access) -> Self {
        Self { v2, access, trust: None, holder: None }
    }

    fn router(self) -> Router {
        let handler =
            |State(http_api): State<Self>, request| async move { http_api.respond(request).await };
        Router::new().fallback(handler).with_state(self)
    }

    /// Responds to a request that only reads the current keys of this member. Returns `None` for
    /// any other request.
    fn try_local_read<B>(&self, request: &Request<B>) -> Option<Response> {
        if !self.access.allows_host(request) {
            return None;
        }
        let mut response = self.v2.try_local_read(request, self.holder.as_deref())?;
        allow_origin(self.access.origin(request), &mut response);
        Some(response)
    }

    async fn respond(&self, request: Request<Body>) -> Response {
        if !self.access.allows_host(&request) {
            return text_error(StatusCode::MISDIRECTED_REQUEST, HOST_REFUSED);
        }
        let origin = self.access.origin(&request);
        let mut response = if request.method() == Method::OPTIONS {
            empty(StatusCode::OK)
        } else {
            self.route(request).await
        };
        allow_origin(origin, &mut response);
        response
    }

    async fn route(&self, request: Request<Body>) -> Response {
        let path = request.uri().path();
        if !form::has_valid_escapes(path) {
            return text(StatusCode::BAD_REQUEST, "400 Bad Request");
        }
        let (member, method) = (&self.v2.member, request.method());
        let holder = self.holder.as_deref();
        if path.starts_with(API) {
            return Box::pin(trust_api::respond(self.trust.as_deref(), &self.v2, holder, request))
                .await;
        }
        if holder.is_some_and(|holder| {
            !(keys::serves(path) || method.is_safe() && rights::allows_page(holder.role, path))
        }) {
            return v2::denied();
        }
        if self.access.needs_user(path)
            && !Claim::of(&request).proves(Rank::AnyUser, member, &self.v2.passwords).await
        {
            return v2::denied();
        }
        match path {
            path if path.starts_with("/v2/") => self.v2.respond(request, holder).await,
            // As in etcd, every method is allowed.
            "/metrics" => metrics::metrics(member),
            "/debug/vars" => if_method(&Method::GET, method, || debug::vars(member)),
            "/config/local/log" => {
                let may_change = self.v2.permits_management(Claim::of(&request)).await;
                if may_change { debug::log(request).await } else { v2::denied() }
            }
            "/version" => {
                if_method(&Method::GET, method, || json_response(StatusCode::OK, version::json()))
            }
            path if health::serves(path) => {
                health::respond(member, path, method, request.uri().query()).await
            }
            _ => not_found(),
        }
    }
}

/// Allows pages of `origin` to read the response.
fn allow_origin(origin: Option<HeaderValue>, response: &mut Response) {
    let Some(origin) = origin else { return };
    let headers = response.headers_mut();
    for (name, value) in CORS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http_body_util::BodyExt as _;
    use tokio_util::sync::CancellationToken;
    use tower_service::Service as _;

    use super::*;
    use crate::consensus::identity::Cluster;
    use crate::consensus::log_writer::WriterKind;
    use crate::consensus::member::{Member, Options, Seams};
    use base::clock::{Clock, ManualClock, Timestamp};
    use base::disk::MemoryDisk;
    use base::net::MemoryNet;
    use base::random::Random;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Serves the v2 API of a cluster of one member.
    async fn http_api() -> HttpApi {
        let cluster = Cluster::parse("one=http://localhost:1", "test").unwrap();
        let mut options = Options::new(cluster.named("one").unwrap(), cluster, "/data".into());
        options.writer = WriterKind::Task;
        let clock: Arc<dyn Clock> = Arc::new(ManualClock::at(Timestamp::from_secs(1_000)));
        let seams = Seams {
            net: Arc::new(MemoryNet::default()),
            disk: Arc::new(MemoryDisk::new(Random::seeded(1), 0)),
            clock: clock.clone(),
            random: Arc::new(Random::seeded(2)),
        };
        let member = Member::start(options, seams).await.unwrap();
        let v2 = v2::Service {
            member,
            clock,
            deadline: TIMEOUT,
            stop: CancellationToken::new(),
            passwords: v2::V2Passwords::default(),
        };
        HttpApi::new(v2, Access::default())
    }

    fn request(method: Method, path: &str) -> Request<Body> {
        Request::builder().method(method).uri(path).header("host", "a").body(Body::empty()).unwrap()
    }

    /// Returns all parts of a response but the length, which only the router adds.
    async fn parts(response: Response) -> (StatusCode, Vec<(String, HeaderValue)>, Bytes) {
        let (mut head, body) = response.into_parts();
        head.headers.remove(header::CONTENT_LENGTH);
        let headers = head.headers.iter();
        let headers = headers.map(|(name, value)| (name.as_str().to_owned(), value.clone()));
        (head.status, headers.collect(), body.collect().await.unwrap().to_bytes())
    }

    #[tokio::test(start_paused = true)]
    async fn local_reads_equal_routed_reads() {
        let mut http_api = http_api().await;
        for path in ["/v2/keys/a/b%20c?value=1", "/v2/keys/a/d/e?value=%22&ttl=100"] {
            assert_eq!(http_api.respond(request(Method::PUT, path)).await.status(), 201, "{path}");
        }
        http_api.access.origins = vec!["http://a".to_owned()];
        let mut router = http_api.clone().router();
        for path in [
            "/v2/keys",
            "/v2/keys/",
            "/v2/keys/a?recursive=true",
            "/v2/keys//a/./b%20c/",
            "/v2/keys/a/d/e?quorum=false&sorted=true",
            "/v2/keys/none",
            "/v2/keys/a/b%20c/none",
        ] {
            for origin in ["http://a", "http://b"] {
                let request = || {
                    let mut request = request(Method::GET, path);
                    request.headers_mut().insert(header::ORIGIN, HeaderValue::from_static(origin));
                    request
                };
                let now = http_api.try_local_read(&request()).unwrap();
                let by_router = router.call(request()).await.unwrap();
                assert_eq!(parts(now).await, parts(by_router).await, "{path} for {origin}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_plain_reads_skip_the_router() {
        let mut http_api = http_api().await;
        for path in [
            "/v2/keys/a?wait=true",
            "/v2/keys/a?quorum=true",
            "/v2/keys/a?recursive=x",
            "/v2/keys/a?b=%zz",
            "/v2/keys/%",
            "/v2/keysa",
            "/version",
        ] {
            assert!(http_api.try_local_read(&request(Method::GET, path)).is_none(), "{path}");
        }
        for method in [Method::HEAD, Method::PUT, Method::POST, Method::DELETE, Method::OPTIONS] {
            assert!(http_api.try_local_read(&request(method, "/v2/keys/a")).is_none());
        }
        assert!(http_api.try_local_read(&request(Method::GET, "/v2/keys/a")).is_some());
        http_api.access.hosts = vec!["b".to_owned()];
        assert!(http_api.try_local_read(&request(Method::GET, "/v2/keys/a")).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn long_polls_are_aborted_when_the_member_stops() {
        let http_api = http_api().await;
        for path in ["/v2/keys/a?wait=true", "/v2/keys/a?wait=true&stream=true"] {
            let response = http_api.respond(request(Method::GET, path)).await;
            assert_eq!(response.status(), 200);
            let stopping = async { http_api.v2.stop.cancel() };
            let (body, ()) = tokio::join!(response.into_body().collect(), stopping);
            assert!(body.is_err(), "{path}: the response ends as if it were complete");
        }
    }

    #[test]
    fn common_key_requests_skip_the_router() {
        for (method, path, skips) in [
            (Method::GET, "/v2/keys", true),
            (Method::PUT, "/v2/keys/a", true),
            (Method::DELETE, "/v2/keys/a?x", true),
            (Method::POST, "/v2/keys/", true),
            (Method::HEAD, "/v2/keys/a", false),
            (Method::OPTIONS, "/v2/keys/a", false),
            (Method::GET, "/v2/keysa", false),
            (Method::GET, "/", false),
        ] {
            assert_eq!(keys::skips_router(&request(method, path)), skips, "{path}");
        }
    }
}
