//! The service `Cluster`: lists and changes the members.

use tonic::{Code, Request, Response, Status};

use crate::consensus::membership::ChangeError;
use crate::consensus::{ChangeRefusal, MemberChange, Peer};
use crate::server::v3::{Service, errors};
use rpc::wire::peer_urls;
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::cluster_server::Cluster;
use store::machine::MemberAttributes;

impl Service {
    fn member_list_now(&self) -> Vec<pb::Member> {
        let member = |(id, peer, published): (u64, Peer, MemberAttributes)| pb::Member {
            id,
            name: published.name,
            is_learner: peer.is_learner(),
            peer_ur_ls: peer.peer_urls,
            client_ur_ls: published.client_urls,
        };
        self.member.members_published().into_iter().map(member).collect()
    }

    /// Changes the members. Returns the id of the changed member.
    async fn change_members(&self, change: MemberChange) -> Result<u64, Status> {
        self.permit_root().await?;
        if let MemberChange::Add { peer_urls, .. } | MemberChange::Update { peer_urls, .. } =
            &change
            && peer_urls::check_change(peer_urls).is_err()
        {
            return Err(errors::refused(Code::InvalidArgument, "given member URLs are invalid"));
        }
        let changed = self.member.change_members(change, self.deadline).await;
        changed.map_err(|error| change_error(&error))
    }
}

/// Converts a failed change of the members to etcd's status.
fn change_error(error: &ChangeError) -> Status {
    let failed = |text| errors::refused(Code::FailedPrecondition, text);
    match error {
        ChangeError::Refused(refusal) => match refusal {
            ChangeRefusal::UrlExists => failed("Peer URLs already exists"),
            ChangeRefusal::NotFound | ChangeRefusal::Removed => {
                errors::refused(Code::NotFound, "member not found")
            }
            ChangeRefusal::FewStarted => {
                failed("re-configuration failed due to not enough started members")
            }
            ChangeRefusal::Unhealthy => errors::refused(Code::Unavailable, "unhealthy cluster"),
            ChangeRefusal::ManyLearners => failed("too many learner members in cluster"),
            ChangeRefusal::NotLearner => failed("can only promote a learner member"),
            ChangeRefusal::NotInSync => {
                failed("can only promote a learner member which is in sync with leader")
            }
            ChangeRefusal::Full => {
                errors::corebox_error(Code::FailedPrecondition, &refusal.to_string())
            }
        },
        ChangeError::NoLeader | ChangeError::Unknown { .. } => errors::timed_out(),
    }
}

#[tonic::async_trait]
impl Cluster for Service {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        self.permit_status().await?;
        if request.into_inner().linearizable {
            self.read_barrier().await?;
        }
        let members = self.member_list_now();
        // As in etcd, the header has no revision of the keys.
        Ok(Response::new(pb::MemberListResponse { header: self.header(0), members }))
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let request = request.into_inner();
        let change =
            MemberChange::Add { peer_urls: request.peer_ur_ls, learner: request.is_learner };
        let id = self.change_members(change).await?;
        let members = self.member_list_now();
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(Response::new(pb::MemberAddResponse { header: self.header(0), member, members }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        self.change_members(MemberChange::Remove(request.into_inner().id)).await?;
        let members = self.member_list_now();
        Ok(Response::new(pb::MemberRemoveResponse { header: self.header(0), members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let request = request.into_inner();
        self.change_members(MemberChange::Update { id: request.id, peer_urls: request.peer_ur_ls })
            .await?;
        let members = self.member_list_now();
        Ok(Response::new(pb::MemberUpdateResponse { header: self.header(0), members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        self.change_members(MemberChange::Promote(request.into_inner().id)).await?;
        let members = self.member_list_now();
        Ok(Response::new(pb::MemberPromoteResponse { header: self.header(0), members }))
    }
}
