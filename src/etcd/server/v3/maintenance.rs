//! The service `Maintenance`: status, alarms, hashes and snapshots of a member, and the transfer of
//! leadership.

use tonic::{Code, Request, Response, Status};

use crate::consensus::MoveError;
use crate::server::v3::{Responses, Service, alarm, errors};
use crate::server::version::{CLUSTER_VERSION, SERVER_VERSION};
use base::missing::Feature;
use base::tasks;
use rpc::wire::v3::etcdserverpb as pb;
use rpc::wire::v3::etcdserverpb::alarm_request::AlarmAction;
use rpc::wire::v3::etcdserverpb::maintenance_server::Maintenance;
use store::keys_v3::{self, Change, RaisedAlarm};
use store::mvcc::CanonicalChunks;

#[tonic::async_trait]
impl Maintenance for Service {
    async fn status(
        &self,
        _request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        self.permit_status().await?;
        let status = self.member.status();
        let snapshot = self.store_snapshot();
        let size = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        let no_leader = status.leader.is_none().then(|| "etcdserver: no leader".to_owned());
        let alarms = self.alarms().into_iter().map(alarm::error_text);
        let bytes = size(keys_v3::bytes(&snapshot));
        Ok(Response::new(pb::StatusResponse {
            header: self.header(snapshot.revision()),
            version: SERVER_VERSION.to_owned(),
            db_size: bytes,
            // The rest would be what a defragmentation gives back.
            db_size_in_use: bytes,
            db_size_quota: self.member.quota().quota_bytes.map_or(0, size),
            leader: status.leader.unwrap_or(0),
            raft_index: status.committed,
            raft_term: status.term,
            raft_applied_index: status.applied,
            // As etcd 3.6 reports it while its data are readable for 3.5.
            storage_version: CLUSTER_VERSION.to_owned(),
            downgrade_info: Some(pb::DowngradeInfo::default()),
            errors: no_leader.into_iter().chain(alarms).collect(),
            is_learner: !self.member.is_voter(),
        }))
    }

    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        self.permit_status().await?;
        let request = request.into_inner();
        let raised = alarm::parse(request.alarm)?
            .map(|alarm| RaisedAlarm { alarm, member: request.member_id });
        let action = AlarmAction::try_from(request.action);
        let action = action.map_err(|_| {
            errors::corebox_error(Code::InvalidArgument, "there is no such action on an alarm")
        })?;
        let found = match (action, raised) {
            (AlarmAction::Get, _) => {
                self.read_barrier().await?;
                let wanted = |raised: &RaisedAlarm| {
                    request.alarm == 0 || request.alarm == alarm::to_wire(raised.alarm)
                };
                self.alarms().into_iter().filter(wanted).collect()
            }
            (AlarmAction::Activate, Some(raised)) => {
                self.change_alarm(Change::RaiseAlarm(raised)).await?
            }
            (AlarmAction::Deactivate, Some(raised)) => {
                self.change_alarm(Change::ClearAlarm(raised)).await?
            }
            // As in etcd, an alarm without a type changes nothing.
            (AlarmAction::Activate | AlarmAction::Deactivate, None) => Vec::new(),
        };
        let alarms = found.into_iter().map(alarm::to_message).collect();
        Ok(Response::new(pb::AlarmResponse { header: self.header_now(), alarms }))
    }

    /// Does nothing: a compaction already frees memory, and checkpoints have no unused space.
    async fn defragment(
        &self,
        _request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        self.permit_root().await?;
        Ok(Response::new(pb::DefragmentResponse { header: self.header_now() }))
    }

    async fn hash(
        &self,
        _request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        self.permit_root().await?;
        let snapshot = self.store_snapshot();
        let header = self.header(snapshot.revision());
        let append = |hash, chunk: Vec<u8>| crc32c::crc32c_append(hash, &chunk);
        let hash = tasks::blocking(move || CanonicalChunks::new(snapshot).fold(0, append)).await;
        Ok(Response::new(pb::HashResponse { header, hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        self.permit_root().await?;
        let (snapshot, request) = (self.store_snapshot(), request.into_inner());
        let header = self.header(snapshot.revision());
        // Hashing reads all keys.
        let hashed = tasks::blocking(move || snapshot.hash_keys(request.revision)).await;
        let hashed = hashed.map_err(|error| errors::of_store(&error.into()))?;
        Ok(Response::new(pb::HashKvResponse {
            header,
            hash: hashed.hash,
            compact_revision: hashed.compact_revision,
            hash_revision: hashed.hash_revision,
        }))
    }

    type SnapshotStream = Responses<pb::SnapshotResponse>;

    async fn snapshot(
        &self,
        _request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        self.permit_root().await?;
        self.send_snapshot().await.map(Response::new)
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        self.permit_root().await?;
        let moved = self.member.move_leader(request.into_inner().target_id, self.deadline).await;
        moved.map_err(|error| match error {
            MoveError::NotLeader => errors::refused(Code::FailedPrecondition, "not leader"),
            MoveError::NoVoter => {
                errors::refused(Code::FailedPrecondition, "bad leader transferee")
            }
            MoveError::Silent { .. } | MoveError::OtherLeads { .. } => {
                errors::corebox_error(Code::FailedPrecondition, &error.to_string())
            }
            MoveError::TimedOut => errors::timed_out(),
            MoveError::Library { why } => Status::unknown(why),
        })?;
        Ok(Response::new(pb::MoveLeaderResponse { header: self.header_now() }))
    }

    async fn downgrade(
        &self,
        _request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        self.permit_root().await?;
        Err(errors::unsupported("Downgrade", Feature::EtcdctlCommands))
    }
}
