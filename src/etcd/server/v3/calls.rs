//! Routes a gRPC call to its service, by the first part of its path.
//!
//! The routes are a `match`, because a router costs as much as the read of a key.

use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::response::Response;
use http::{HeaderName, HeaderValue, Request};
use http_body::Body as HttpBody;
use tonic::codegen::{BoxFuture, StdError};
use tonic::{Code, Status};
use tower_service::Service as _;

use crate::consensus::grpc_metrics::Call;
use crate::server::response::ResponseFuture;
use crate::server::v3::call_metrics::{self, CountedRequest};
use crate::server::v3::complete_messages::CompleteMessages;
use crate::server::v3::leader::requires_leader;
use crate::server::v3::{CLIENT_VERSION, Limits, Service, errors, health, unary};
use crate::trust::rights;
use base::net::CertificateSlot;
use base::net::tls::RoleHolder;
use rpc::wire::v3::etcdserverpb::auth_server::AuthServer;
use rpc::wire::v3::etcdserverpb::cluster_server::ClusterServer;
use rpc::wire::v3::etcdserverpb::kv_server::KvServer;
use rpc::wire::v3::etcdserverpb::lease_server::LeaseServer;
use rpc::wire::v3::etcdserverpb::maintenance_server::MaintenanceServer;
use rpc::wire::v3::v3electionpb::election_server::ElectionServer;
use rpc::wire::v3::v3lockpb::lock_server::LockServer;
use store::auth::AuthError;

/// Header with the compression of a request. tonic refuses all but `identity`.
const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
/// Method with many responses, which are encoded while they are sent.
const WATCH: &str = "/etcdserverpb.Watch/Watch";

/// Names of the services.
pub(super) const SERVICES: [&str; 9] = [
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3electionpb.Election",
    "v3lockpb.Lock",
    "grpc.health.v1.Health",
];

/// Router to all gRPC services. Clones share the services.
#[derive(Debug, Clone)]
pub(crate) struct GrpcRouter {
    service: Arc<Service>,
}

impl GrpcRouter {
    pub(crate) fn new(service: Arc<Service>) -> Self {
        Self { service }
    }

    /// Returns the router for a client with a role.
    pub(crate) fn restricted(&self, holder: Arc<RoleHolder>) -> Self {
        Self::new(Arc::new(Service { holder: Some(holder), ..Service::clone(&self.service) }))
    }

    /// Returns the limits of requests.
    pub(super) fn limits(&self) -> &Limits {
        &self.service.limits
    }

    /// Responds to a call.
    pub(crate) fn call<B>(&self, request: Request<B>) -> ResponseFuture
    where
        B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        let call = self.service.member.metrics().grpc.begin(request.uri().path());
        let version = request.headers().get(CLIENT_VERSION).map(HeaderValue::as_bytes);
        if version.is_some_and(|version| std::str::from_utf8(version).is_err()) {
            let refused = errors::bad_client_version().into_http();
            return Box::pin(std::future::ready(Ok(call_metrics::count_response(refused, call))));
        }
        if self
            .service
            .holder
            .as_ref()
            .is_some_and(|holder| !rights::allows_method(holder.role, request.uri().path()))
        {
            let refused = errors::of_auth(AuthError::PermissionDenied).into_http();
            return Box::pin(std::future::ready(Ok(call_metrics::count_response(refused, call))));
        }
        let certificate = request.extensions().get::<CertificateSlot>();
        let calls = match self.service.for_caller(request.headers(), certificate) {
            Some(service) => Self::new(Arc::new(service)),
            None => self.clone(),
        };
        if requires_leader(request.headers()) && !self.service.member.has_leader() {
            return Box::pin(async move {
                match calls.service.leader_found().await {
                    Ok(()) => calls.respond(request, call).await,
                    Err(refused) => Ok(call_metrics::count_response(refused.into_http(), call)),
                }
            });
        }
        calls.respond(request, call)
    }

    fn respond<B>(self, request: Request<B>, call: Option<Call>) -> ResponseFuture
    where
        B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        let bytes_max = self.limits().message_bytes_max();
        let (head, body) = request.into_parts();
        let body = CountedRequest::new(CompleteMessages::new(body, bytes_max), call.as_ref());
        let decoder =
            unary::decoder(head.uri.path()).filter(|_| !head.headers.contains_key(ENCODING));
        let (decoder, call) = match (decoder, call) {
            (Some(decoder), Some(call)) => (decoder, call),
            (_, call) => {
                return Box::pin(finish(
                    self.route(Request::from_parts(head, Body::new(body))),
                    call,
                    bytes_max,
                ));
            }
        };
        let uri = head.uri;
        Box::pin(async move {
            match unary::read(body, decoder, bytes_max).await {
                Ok(request) => Ok(self.service.respond(request, call).await),
                Err(body) => {
                    let mut request = Request::new(body);
                    *request.uri_mut() = uri;
                    finish(self.route(request), Some(call), bytes_max).await
                }
            }
        })
    }

    /// Passes a call to its service.
    fn route(&self, request: Request<Body>) -> BoxFuture<http::Response<tonic::body::Body>, !> {
        let bytes_max = self.limits().message_bytes_max();
        macro_rules! by {
            ($server:ident) => {
                $server::from_arc(self.service.clone())
                    .max_decoding_message_size(bytes_max)
                    .call(request)
            };
        }
        let path = request.uri().path();
        if path == health::CHECK || path == health::WATCH {
            let service = self.service.clone();
            return Box::pin(async move { Ok(service.health(request).await) });
        }
        if path == WATCH {
            let service = self.service.clone();
            return Box::pin(async move { Ok(service.watch(request).await) });
        }
        match path.rsplit_once('/').map(|(service, _)| service) {
            Some("/etcdserverpb.KV") => by!(KvServer),
            Some("/etcdserverpb.Lease") => by!(LeaseServer),
            Some("/etcdserverpb.Cluster") => by!(ClusterServer),
            Some("/etcdserverpb.Maintenance") => by!(MaintenanceServer),
            Some("/etcdserverpb.Auth") => by!(AuthServer),
            Some("/v3electionpb.Election") => by!(ElectionServer),
            Some("/v3lockpb.Lock") => by!(LockServer),
            Some(_) | None => {
                let text = format!("no service has the method {path}");
                let response = Status::new(Code::Unimplemented, text).into_http();
                Box::pin(std::future::ready(Ok(response)))
            }
        }
    }
}

/// Waits for the response to a call. The returned body counts the end of the call.
async fn finish(
    pending: BoxFuture<http::Response<tonic::body::Body>, !>,
    call: Option<Call>,
    bytes_max: usize,
) -> Result<Response, !> {
    let response = pending.await?.map(Body::new);
    Ok(call_metrics::count_response(errors::too_large(response, bytes_max), call))
}
