//! The list of members, in which clients find the proxies.

use http::Request;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, StdError};
use tonic::server::{Grpc, UnaryService};
use tonic::{Response, Status};
use tonic_prost::ProstCodec;

use crate::grpc_proxy::service::Proxy;
use rpc::wire::v3::etcdserverpb::{MemberListRequest, MemberListResponse};

/// Path of the method.
pub(super) const MEMBER_LIST: &str = "/etcdserverpb.Cluster/MemberList";

impl Proxy {
    /// Responds to a call of `MemberList`. The members respond to the rest of the service.
    pub(super) async fn member_list<B>(self, request: Request<B>) -> http::Response<Body>
    where
        B: http_body::Body + Send + 'static,
        B::Error: Into<StdError> + Send + 'static,
    {
        Grpc::new(ProstCodec::default()).unary(MemberList(self), request).await
    }
}

struct MemberList(Proxy);

impl UnaryService<MemberListRequest> for MemberList {
    type Response = MemberListResponse;
    type Future = BoxFuture<Response<MemberListResponse>, Status>;

    fn call(&mut self, _request: tonic::Request<MemberListRequest>) -> Self::Future {
        let proxy = self.0.clone();
        Box::pin(async move {
            let members = proxy.proxies().await.map_err(|error| proxy.failed(error))?;
            Ok(Response::new(MemberListResponse { header: None, members }))
        })
    }
}
