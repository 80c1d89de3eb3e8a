//! The service `Lease`. The leader tracks the remaining time of leases, so every member asks it for
//! them.

use std::pin::Pin;
use std::time::Duration;

use tonic::{Request, Response, Status, Streaming};

use crate::consensus::LeaseRequest;
use crate::server::v3::leader::requires_leader;
use crate::server::v3::{Responses, Service, errors};
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::lease_server::Lease;
use store::auth::{Access, Auth};
use store::keys_v3::{Change, ChangeResponse};
use store::mvcc::lease::granted_ttl;

/// Remaining time that the API reports for a missing lease.
const GONE: i64 = -1;

#[tonic::async_trait]
impl Lease for Service {
    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let request = request.into_inner();
        let ttl = granted_ttl(request.ttl, ttl_min(self.election));
        let ttl = ttl.map_err(|error| errors::of_store(&error.into()))?;
        let (id, revision) = match request.id {
            0 => self.grant_new(ttl).await?,
            id => (id, self.grant(id, ttl).await?),
        };
        let header = self.header(revision);
        Ok(Response::new(pb::LeaseGrantResponse { header, id, ttl, error: String::new() }))
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let id = request.into_inner().id;
        let revision = self.change_lease(Change::LeaseRevoke { id }).await?;
        Ok(Response::new(pb::LeaseRevokeResponse { header: self.header(revision) }))
    }

    type LeaseKeepAliveStream = Responses<pb::LeaseKeepAliveResponse>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        self.member.read(|machine| self.permit(&machine.auth, Auth::permit_user))?;
        let leader_lost = self.clone().leader_lost(requires_leader(request.metadata().as_ref()));
        let leader_lost: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(leader_lost);
        let stream =
            KeepAliveStream { service: self.clone(), requests: request.into_inner(), leader_lost };
        let responses = futures_util::stream::try_unfold(stream, KeepAliveStream::next);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let request = request.into_inner();
        self.read_barrier().await?;
        let snapshot = self.permitted_snapshot(|auth, caller, keys| {
            if request.keys {
                auth.permit_lease(caller, request.id, keys, Access::Read)
            } else {
                auth.permit_user(caller)
            }
        })?;
        if request.keys {
            self.permit_role(|rights, _| rights.lease(request.id, &snapshot, Access::Read))?;
        }
        let lease = snapshot.lease(request.id);
        let left = match lease {
            Some(_) => self.ask_leader(LeaseRequest::TimeToLive(request.id)).await?,
            None => None,
        };
        let mut response = pb::LeaseTimeToLiveResponse {
            header: self.header(snapshot.revision()),
            id: request.id,
            ttl: left.unwrap_or(GONE),
            ..pb::LeaseTimeToLiveResponse::default()
        };
        if let (Some(lease), Some(_)) = (lease, left) {
            response.granted_ttl = lease.ttl;
            if request.keys {
                response.keys = snapshot.lease_keys(request.id).map(<[u8]>::to_vec).collect();
            }
        }
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        _request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        self.read_barrier().await?;
        let snapshot = self.permitted_snapshot(|auth, caller, keys| {
            auth.permit_user(caller)?;
            keys.leases()
                .try_for_each(|lease| auth.permit_lease(caller, lease.id, keys, Access::Read))
        })?;
        self.permit_role(|rights, _| {
            snapshot.leases().try_for_each(|lease| rights.lease(lease.id, &snapshot, Access::Read))
        })?;
        let leases = snapshot.leases().map(|lease| pb::LeaseStatus { id: lease.id }).collect();
        let header = self.header(snapshot.revision());
        Ok(Response::new(pb::LeaseLeasesResponse { header, leases }))
    }
}

/// Stream with which a client renews its leases.
struct KeepAliveStream {
    service: Service,
    requests: Streaming<pb::LeaseKeepAliveRequest>,
    leader_lost: Pin<Box<dyn Future<Output = ()> + Send>>,
}

/// Next response of the stream, and the stream itself.
type NextKeepAlive = Result<Option<(pb::LeaseKeepAliveResponse, KeepAliveStream)>, Status>;

impl KeepAliveStream {
    fn next(mut self) -> Pin<Box<dyn Future<Output = NextKeepAlive> + Send>> {
        Box::pin(async move {
            let request = tokio::select! {
                biased;
                () = self.service.stop.cancelled() => return Err(errors::stopped()),
                () = &mut self.leader_lost => return Err(errors::no_leader()),
                request = self.requests.message() => request?,
            };
            let Some(request) = request else { return Ok(None) };
            let response = self.service.keep_alive(request.id).await?;
            Ok(Some((response, self)))
        })
    }
}

impl Service {
    /// Grants a lease with an unused id.
    async fn grant_new(&self, ttl: i64) -> Result<(i64, i64), Status> {
        loop {
            // Positive, because tools print ids in hexadecimal without a sign.
            let id = (self.random.next_u64() >> 1).cast_signed().max(1);
            if self.store_snapshot().lease(id).is_none() {
                return Ok((id, self.grant(id, ttl).await?));
            }
        }
    }

    async fn grant(&self, id: i64, ttl: i64) -> Result<i64, Status> {
        self.change_lease(Change::LeaseGrant { id, ttl }).await
    }

    async fn change_lease(&self, change: Change) -> Result<i64, Status> {
        match self.change(change).await? {
            ChangeResponse::Done { revision } => Ok(revision),
            ChangeResponse::Op(_) | ChangeResponse::Alarms(_) => Err(errors::unexpected_outcome()),
        }
    }

    /// Renews a lease, for a caller that may write its keys.
    pub(super) async fn keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Status> {
        self.permit_role(|rights, keys| rights.lease(id, keys, Access::Write))?;
        self.member.read(|machine| {
            let keys = machine.keys_v3.now();
            self.permit(&machine.auth, |auth, caller| {
                auth.permit_lease(caller, id, keys, Access::Write)
            })
        })?;
        let ttl = self.ask_leader(LeaseRequest::Renew(id)).await?.unwrap_or(0);
        Ok(pb::LeaseKeepAliveResponse { header: self.header_now(), id, ttl })
    }

    async fn ask_leader(&self, request: LeaseRequest) -> Result<Option<i64>, Status> {
        self.member.lease(request, self.deadline).await.map_err(|_| errors::timed_out())
    }
}

/// Returns the shortest lifetime of a lease in seconds: one and a half election timeouts, so that a
/// lease survives a change of the leader.
fn ttl_min(election: Duration) -> i64 {
    let millis = election.as_millis() * 3 / 2;
    i64::try_from(millis.div_ceil(1_000)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_outlives_an_election() {
        assert_eq!(ttl_min(Duration::from_secs(1)), 2);
        assert_eq!(ttl_min(Duration::from_millis(100)), 1);
        assert_eq!(ttl_min(Duration::from_secs(5)), 8);
    }
}
