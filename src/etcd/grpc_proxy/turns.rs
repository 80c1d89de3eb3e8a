//! The services `Lock` and `Election`. The members hold the queues; only the names change here.
//!
//! The cache keeps its responses: locks are read with linearizable reads.

use futures_util::StreamExt as _;
use tonic::{Request, Response, Status};

use crate::grpc_proxy::identity::Identity;
use crate::grpc_proxy::service::Proxy;
use crate::server::v3::Responses;
use rpc::wire::v3::v3electionpb as election;
use rpc::wire::v3::v3electionpb::election_server::Election;
use rpc::wire::v3::v3lockpb as lock;
use rpc::wire::v3::v3lockpb::lock_server::Lock;

#[tonic::async_trait]
impl Lock for Proxy {
    async fn lock(
        &self,
        request: Request<lock::LockRequest>,
    ) -> Result<Response<lock::LockResponse>, Status> {
        let (identity, mut lock) = Identity::split(request);
        self.namespace.add_to_name(&mut lock.name);
        let request = identity.request(lock);
        let locked =
            self.client.call_once(|services| async move { services.lock().lock(request).await });
        let mut response = locked.await.map_err(|error| self.failed(error))?;
        self.namespace.remove(&mut response.key);
        Ok(Response::new(response))
    }

    async fn unlock(
        &self,
        request: Request<lock::UnlockRequest>,
    ) -> Result<Response<lock::UnlockResponse>, Status> {
        let (identity, mut unlock) = Identity::split(request);
        self.namespace.add(&mut unlock.key)?;
        let request = identity.request(unlock);
        let unlocked =
            self.client.call_once(|services| async move { services.lock().unlock(request).await });
        unlocked.await.map(Response::new).map_err(|error| self.failed(error))
    }
}

#[tonic::async_trait]
impl Election for Proxy {
    async fn campaign(
        &self,
        request: Request<election::CampaignRequest>,
    ) -> Result<Response<election::CampaignResponse>, Status> {
        let (identity, mut campaign) = Identity::split(request);
        self.namespace.add_to_name(&mut campaign.name);
        let request = identity.request(campaign);
        let won = self
            .client
            .call_once(|services| async move { services.election().campaign(request).await });
        let mut response = won.await.map_err(|error| self.failed(error))?;
        if let Some(leader) = &mut response.leader {
            self.namespace.remove(&mut leader.name);
            self.namespace.remove(&mut leader.key);
        }
        Ok(Response::new(response))
    }

    async fn proclaim(
        &self,
        request: Request<election::ProclaimRequest>,
    ) -> Result<Response<election::ProclaimResponse>, Status> {
        let (identity, mut proclaim) = Identity::split(request);
        self.add_to_leader(&mut proclaim.leader)?;
        let request = identity.request(proclaim);
        let done = self
            .client
            .call_once(|services| async move { services.election().proclaim(request).await });
        done.await.map(Response::new).map_err(|error| self.failed(error))
    }

    async fn leader(
        &self,
        request: Request<election::LeaderRequest>,
    ) -> Result<Response<election::LeaderResponse>, Status> {
        let (identity, mut question) = Identity::split(request);
        self.namespace.add_to_name(&mut question.name);
        let read = self.client.read(|services| {
            let request = identity.request(question.clone());
            async move { services.election().leader(request).await }
        });
        let mut response = read.await.map_err(|error| self.failed(error))?;
        self.namespace.remove_from(response.kv.as_mut_slice());
        Ok(Response::new(response))
    }

    type ObserveStream = Responses<election::LeaderResponse>;

    async fn observe(
        &self,
        request: Request<election::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let (identity, mut question) = Identity::split(request);
        self.namespace.add_to_name(&mut question.name);
        let request = identity.request(question);
        let observed = self
            .client
            .call_once(|services| async move { services.election().observe(request).await });
        let leaders = observed.await.map_err(|error| self.failed(error))?;
        let namespace = self.namespace.clone();
        let leaders = leaders.map(move |leader| {
            leader.map(|mut leader| {
                namespace.remove_from(leader.kv.as_mut_slice());
                leader
            })
        });
        Ok(Response::new(Box::pin(leaders.take_until(self.stop.clone().cancelled_owned()))))
    }

    async fn resign(
        &self,
        request: Request<election::ResignRequest>,
    ) -> Result<Response<election::ResignResponse>, Status> {
        let (identity, mut resign) = Identity::split(request);
        self.add_to_leader(&mut resign.leader)?;
        let request = identity.request(resign);
        let done = self
            .client
            .call_once(|services| async move { services.election().resign(request).await });
        done.await.map(Response::new).map_err(|error| self.failed(error))
    }
}

impl Proxy {
    /// Adds the prefix of the namespace to the keys of a leader. The member refuses a missing one.
    fn add_to_leader(&self, leader: &mut Option<election::LeaderKey>) -> Result<(), Status> {
        if let Some(leader) = leader {
            self.namespace.add_to_name(&mut leader.name);
            self.namespace.add(&mut leader.key)?;
        }
        Ok(())
    }
}
