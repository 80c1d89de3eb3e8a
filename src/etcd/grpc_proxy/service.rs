//! Routes the requests of clients, and holds what the services share.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::response::Response;
use http::Request;
use hyper::body::Incoming;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use tower_service::Service;

use crate::grpc_proxy::cache::Cache;
use crate::grpc_proxy::cluster::MEMBER_LIST;
use crate::grpc_proxy::config::GrpcProxyConfig;
use crate::grpc_proxy::feed::Feeds;
use crate::grpc_proxy::namespace::{Namespace, NoKey};
use crate::grpc_proxy::renewals::Renewals;
use crate::server::claims;
use crate::server::client_port::is_grpc;
use crate::server::response::ResponseFuture;
use crate::server::v3::errors;
use base::http::client::HttpClient;
use base::limits::{GRPC_OVERHEAD_BYTES_MAX, REQUEST_BYTES_MAX};
use rpc::v3::{Client, ClientError};
use rpc::wire::v3::etcdserverpb::kv_server::KvServer;
use rpc::wire::v3::etcdserverpb::lease_server::LeaseServer;
use rpc::wire::v3::etcdserverpb::watch_server::WatchServer;
use rpc::wire::v3::v3electionpb::election_server::ElectionServer;
use rpc::wire::v3::v3lockpb::lock_server::LockServer;

/// Metadata with the token of a user.
const TOKENS: [&str; 2] = ["token", "authorization"];
/// Method that renews leases. Its messages have no keys.
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

/// State that the services share. Clones share it too.
#[derive(Debug, Clone)]
pub(super) struct Proxy {
    pub(super) config: Arc<GrpcProxyConfig>,
    pub(super) namespace: Namespace,
    /// Connection to the members.
    pub(super) client: Client,
    /// Connections for the pages of members.
    pub(super) http: HttpClient,
    pub(super) feeds: Feeds,
    pub(super) renewals: Renewals,
    /// Ends streams when the proxy stops.
    pub(super) stop: CancellationToken,
    pub(super) cache: Arc<Mutex<Cache>>,
}

impl Proxy {
    pub(super) fn cache(&self) -> MutexGuard<'_, Cache> {
        self.cache.lock()
    }

    /// Converts the error of a call. After a failure of a member, the next call begins with another.
    pub(super) fn failed(&self, error: ClientError) -> Status {
        if error.is_broken() {
            self.client.switch_endpoint();
        }
        match error {
            ClientError::Refused { status } => status,
            ClientError::Unreachable { .. } | ClientError::TimedOut => {
                Status::unavailable(error.to_string())
            }
        }
    }
}

impl From<NoKey> for Status {
    fn from(_: NoKey) -> Self {
        errors::refused(Code::InvalidArgument, "key is not provided")
    }
}

/// Handler of all requests. Clones share the proxy.
#[derive(Debug, Clone)]
pub(super) struct Handler(pub(super) Proxy);

impl Service<Request<Incoming>> for Handler {
    type Response = Response;
    type Error = !;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Incoming>) -> ResponseFuture {
        let bytes_max =
            self.0.config.request_bytes_max.max(REQUEST_BYTES_MAX) + GRPC_OVERHEAD_BYTES_MAX;
        macro_rules! by {
            ($server:ident) => {{
                let mut server = $server::new(self.0.clone()).max_decoding_message_size(bytes_max);
                let response = server.call(request);
                Box::pin(async move { Ok(response.await?.map(Body::new)) })
            }};
        }
        if !is_grpc(&request) {
            return Pages(self.0.clone()).call(request);
        }
        claims::mark_proxied(request.headers_mut());
        let has_token = TOKENS.iter().any(|name| request.headers().contains_key(*name));
        let needs_no_change =
            self.0.config.namespace.is_empty() || request.uri().path() == KEEP_ALIVE;
        if has_token && needs_no_change {
            // Members check what a user may do, so nothing is shared with other clients.
            let proxy = self.0.clone();
            return Box::pin(async move { Ok(proxy.forward(request).await) });
        }
        let path = request.uri().path();
        match path.rsplit_once('/').map(|(service, _)| service) {
            Some("/etcdserverpb.KV") => by!(KvServer),
            Some("/etcdserverpb.Watch") => by!(WatchServer),
            Some("/etcdserverpb.Lease") => by!(LeaseServer),
            Some("/v3electionpb.Election") => by!(ElectionServer),
            Some("/v3lockpb.Lock") => by!(LockServer),
            Some(_) | None => {
                let lists_proxies = path == MEMBER_LIST && !self.0.config.advertised.is_empty();
                let proxy = self.0.clone();
                Box::pin(async move {
                    Ok(if lists_proxies {
                        proxy.member_list(request).await.map(Body::new)
                    } else {
                        proxy.forward(request).await
                    })
                })
            }
        }
    }
}

/// Handler of health and metrics alone. Clones share the proxy.
#[derive(Debug, Clone)]
pub(super) struct Pages(pub(super) Proxy);

impl Service<Request<Incoming>> for Pages {
    type Response = Response;
    type Error = !;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Incoming>) -> ResponseFuture {
        let proxy = self.0.clone();
        Box::pin(async move { Ok(proxy.page(request).await) })
    }
}
