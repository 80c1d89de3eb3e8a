//! Routes a gRPC call to its service, by the first part of its path.
//!
//! The routes are a `match`, because a router costs as much as the read of a key.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::response::Response;
use http::{HeaderValue, Request};
use http_body::Body as HttpBody;
use tonic::codec::{Codec, EncodeBuf, Encoder};
use tonic::codegen::{BoxFuture, StdError};
use tonic::server::{Grpc, UnaryService};
use tonic::{Code, Status};
use tonic_prost::ProstDecoder;
use tower_service::Service as _;

use crate::consensus::grpc_metrics::Call;
use crate::server::v3::call_metrics::{self, CountedRequest};
use crate::server::v3::complete_messages::CompleteMessages;
use crate::server::v3::leader::requires_leader;
use crate::server::v3::range_body::RangeBody;
use crate::server::v3::{CLIENT_VERSION, Limits, Service, errors, health};
use base::net::CertificateSlot;
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::auth_server::AuthServer;
use rpc::wire::v3::etcdserverpb::cluster_server::ClusterServer;
use rpc::wire::v3::etcdserverpb::kv_server::KvServer;
use rpc::wire::v3::etcdserverpb::lease_server::LeaseServer;
use rpc::wire::v3::etcdserverpb::maintenance_server::MaintenanceServer;
use rpc::wire::v3::v3electionpb::election_server::ElectionServer;
use rpc::wire::v3::v3lockpb::lock_server::LockServer;

/// Method with long responses, which are encoded directly from the store.
const RANGE: &str = "/etcdserverpb.KV/Range";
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

/// Future of a response. It never fails, because an error is a response too.
pub(crate) type CallFuture = Pin<Box<dyn Future<Output = Result<Response, Infallible>> + Send>>;

impl GrpcRouter {
    pub(crate) fn new(service: Arc<Service>) -> Self {
        Self { service }
    }

    /// Returns the limits of requests.
    pub(super) fn limits(&self) -> &Limits {
        &self.service.limits
    }

    /// Responds to a call.
    pub(crate) fn call<B>(&self, request: Request<B>) -> CallFuture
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
        let bytes_max = self.limits().message_bytes_max();
        let request = request
            .map(|body| CountedRequest::new(CompleteMessages::new(body, bytes_max), call.as_ref()));
        let certificate = request.extensions().get::<CertificateSlot>();
        let calls = match self.service.for_caller(request.headers(), certificate) {
            Some(service) => Self::new(Arc::new(service)),
            None => self.clone(),
        };
        if requires_leader(request.headers()) && !self.service.member.has_leader() {
            return Box::pin(async move {
                Ok(match calls.service.leader_found().await {
                    Ok(()) => finish(calls.route(request), call, bytes_max).await,
                    Err(refused) => call_metrics::count_response(refused.into_http(), call),
                })
            });
        }
        let pending = calls.route(request);
        Box::pin(async move { Ok(finish(pending, call, bytes_max).await) })
    }

    /// Passes a call to its service.
    fn route<B>(
        &self,
        request: Request<B>,
    ) -> BoxFuture<http::Response<tonic::body::Body>, Infallible>
    where
        B: HttpBody<Data = Bytes> + Send + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        let bytes_max = self.limits().message_bytes_max();
        macro_rules! by {
            ($server:ident) => {
                $server::from_arc(self.service.clone())
                    .max_decoding_message_size(bytes_max)
                    .call(request)
            };
        }
        let path = request.uri().path();
        if path == RANGE {
            let method = RangeMethod(self.service.clone());
            return Box::pin(async move {
                let mut grpc =
                    Grpc::new(RangeCodec).apply_max_message_size_config(Some(bytes_max), None);
                let mut response = grpc.unary(method, request).await;
                Ok(match response.extensions_mut().remove::<RangeBody>() {
                    Some(body) => response.map(|_nothing| tonic::body::Body::new(body)),
                    None => response,
                })
            });
        }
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
    pending: BoxFuture<http::Response<tonic::body::Body>, Infallible>,
    call: Option<Call>,
    bytes_max: usize,
) -> Response {
    let Ok(response) = pending.await;
    call_metrics::count_response(errors::too_large(response.map(Body::new), bytes_max), call)
}

/// Adapter of `Range` for tonic, which would copy a response of several megabytes once more. So
/// tonic encodes an empty message, and the response is in the extensions.
struct RangeMethod(Arc<Service>);

impl UnaryService<pb::RangeRequest> for RangeMethod {
    type Response = ();
    type Future = BoxFuture<tonic::Response<()>, Status>;

    fn call(&mut self, request: tonic::Request<pb::RangeRequest>) -> Self::Future {
        let service = self.0.clone();
        Box::pin(async move {
            let body = service.read_range(&request.into_inner()).await?;
            let mut response = tonic::Response::new(());
            response.extensions_mut().insert(body);
            Ok(response)
        })
    }
}

/// Codec that decodes the requests of `Range` and encodes nothing.
struct RangeCodec;

impl Codec for RangeCodec {
    type Encode = ();
    type Decode = pb::RangeRequest;
    type Encoder = Self;
    type Decoder = ProstDecoder<pb::RangeRequest>;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::default()
    }
}

impl Encoder for RangeCodec {
    type Item = ();
    type Error = Status;

    fn encode(&mut self, (): (), _to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        Ok(())
    }
}
