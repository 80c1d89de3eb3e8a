//! The service `Lease`.

use futures_util::stream;
use tonic::{Request, Response, Status, Streaming};

use crate::grpc_proxy::identity::Identity;
use crate::grpc_proxy::renewals::Renewals;
use crate::grpc_proxy::service::Proxy;
use crate::server::v3::{Responses, errors};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::lease_server::Lease;

#[tonic::async_trait]
impl Lease for Proxy {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let (identity, grant) = Identity::split(request);
        let request = identity.request(grant);
        let granted = self
            .client
            .call_once(|mut services| async move { services.lease.lease_grant(request).await });
        granted.await.map(Response::new).map_err(|error| self.failed(error))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let (identity, revoke) = Identity::split(request);
        let request = identity.request(revoke);
        let revoked = self
            .client
            .call_once(|mut services| async move { services.lease.lease_revoke(request).await });
        let revoked = revoked.await;
        // The keys of the lease are gone.
        self.cache().clear();
        revoked.map(Response::new).map_err(|error| self.failed(error))
    }

    type LeaseKeepAliveStream = Responses<pb::LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let client = (request.into_inner(), self.renewals.clone(), self.stop.clone());
        let responses = stream::try_unfold(client, |(mut requests, renewals, stop)| async move {
            let Some(request) = stop.run_until_cancelled(requests.message()).await else {
                return Err(errors::stopped());
            };
            let Some(request) = request? else { return Ok(None) };
            let response = Renewals::renew(&renewals, request.id).await?;
            Ok(Some((response, (requests, renewals, stop))))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let (identity, question) = Identity::split(request);
        let read = self.client.read(|mut services| {
            let request = identity.request(question);
            async move { services.lease.lease_time_to_live(request).await }
        });
        let mut response = read.await.map_err(|error| self.failed(error))?;
        self.namespace.filter(&mut response.keys);
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let (identity, question) = Identity::split(request);
        let read = self.client.read(|mut services| {
            let request = identity.request(question);
            async move { services.lease.lease_leases(request).await }
        });
        read.await.map(Response::new).map_err(|error| self.failed(error))
    }
}
