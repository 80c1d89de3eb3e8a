//! Calls that a service makes for its client. They have the client's identity, so the client needs
//! the same permissions as for its own calls.

use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};

use crate::server::v3::Service;
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::kv_server::Kv as _;
use rpc::wire::v3::etcdserverpb::lease_server::Lease as _;

/// Client of a service that calls other services for it.
#[derive(Debug, Clone)]
pub(super) struct Caller {
    pub(super) service: Service,
    metadata: MetadataMap,
    extensions: Extensions,
}

impl Caller {
    /// Splits a request into its client and its message.
    pub(super) fn of<T>(service: &Service, request: Request<T>) -> (Self, T) {
        let (metadata, extensions, message) = request.into_parts();
        (Self { service: service.clone(), metadata, extensions }, message)
    }

    /// Returns the headers of the request.
    pub(super) fn metadata(&self) -> &MetadataMap {
        &self.metadata
    }

    /// Creates a request with the identity of the client. All calls here pass through it.
    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), self.extensions.clone(), message)
    }

    pub(super) async fn range(
        &self,
        message: pb::RangeRequest,
    ) -> Result<pb::RangeResponse, Status> {
        received(self.service.range(self.request(message)).await)
    }

    pub(super) async fn put(&self, message: pb::PutRequest) -> Result<pb::PutResponse, Status> {
        received(self.service.put(self.request(message)).await)
    }

    pub(super) async fn txn(&self, message: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        received(self.service.txn(self.request(message)).await)
    }

    pub(super) async fn delete(
        &self,
        message: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        received(self.service.delete_range(self.request(message)).await)
    }

    /// Grants a lease, and returns its id.
    pub(super) async fn grant(&self, ttl: i64) -> Result<i64, Status> {
        let message = pb::LeaseGrantRequest { ttl, id: 0 };
        Ok(received(self.service.lease_grant(self.request(message)).await)?.id)
    }

    pub(super) async fn revoke(&self, id: i64) -> Result<pb::LeaseRevokeResponse, Status> {
        let message = pb::LeaseRevokeRequest { id };
        received(self.service.lease_revoke(self.request(message)).await)
    }
}

/// Returns a response, or the error as etcd's services `Lock` and `Election` return it: those about
/// keys and leases lose their code.
fn received<T>(response: Result<Response<T>, Status>) -> Result<T, Status> {
    response.map(Response::into_inner).map_err(|status| {
        if matches!(status.code(), Code::InvalidArgument | Code::NotFound) {
            return Status::unknown(status.message());
        }
        status
    })
}
