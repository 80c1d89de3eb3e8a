//! The service `Lock`: locks that clients take with a single call.
//!
//! A lock protects the keys of the store, and nothing outside it: a client that pauses for longer
//! than its lease does not notice that another one has the lock.

use tonic::{Request, Response, Status};

use crate::server::v3::Service;
use crate::server::v3::caller::Caller;
use crate::server::v3::queue::wait_for_turn;
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::v3lockpb::lock_server::Lock;
use rpc::wire::v3::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

#[tonic::async_trait]
impl Lock for Service {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let (caller, request) = Caller::of(self, request);
        let won = wait_for_turn(caller, &request.name, request.lease, Vec::new()).await?;
        let won = won.ok_or_else(|| Status::unknown("mutex: session is expired"))?;
        Ok(Response::new(LockResponse { header: won.header, key: won.place.key }))
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let (caller, UnlockRequest { key }) = Caller::of(self, request);
        let deleted = caller.delete(pb::DeleteRangeRequest { key, ..Default::default() }).await?;
        Ok(Response::new(UnlockResponse { header: deleted.header }))
    }
}
