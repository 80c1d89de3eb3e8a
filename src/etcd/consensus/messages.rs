//! Messages between members. `frames` sends them on a connection.
//!
//! While a member works on a request, it sends `Working` at intervals. So a checkpoint may take any
//! time, and a caller does not wait for a lost answer.
//!
//! New variants go to the end, since the encoding identifies variants by their numbers. `encoding`
//! has the bytes of openraft's types.

use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use crate::consensus::encoding;
use crate::consensus::identity::MEMBERS_MAX;
use crate::consensus::types::{LogId, SnapshotMeta, TypeConfig, Vote};
use crate::consensus::versions::Versions;
use store::checkpoint::PartEntry;
use store::{Command, Outcome};

/// First frame of a connection, sent by the caller.
#[derive(Debug, Serialize, Deserialize)]
pub struct Hello {
    /// Cluster of the caller.
    pub cluster: u64,
    /// Member id of the caller.
    pub from: u64,
}

/// Answer to a [`Hello`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Welcome {
    /// The connection is accepted.
    Ok,
    /// The called member belongs to another cluster, which has this id.
    OtherCluster(u64),
    /// The caller was removed from this cluster.
    Removed,
}

/// Member id and versions, sent after [`Welcome`] in the same frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberVersions {
    /// Id of the member, which may differ from the one that the caller expects.
    pub member: u64,
    pub versions: Versions,
    /// Version that the cluster uses.
    pub cluster_version: u32,
}

/// Request for a lease, answered by the leader with the seconds of the lease, or with `None` if
/// there is no such lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseRequest {
    /// Renews the lease for its full time to live.
    Renew(i64),
    /// Returns the remaining time to live.
    TimeToLive(i64),
}

/// Change of the membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    Add {
        peer_urls: Vec<String>,
        /// `true` if the member does not vote until it is promoted.
        learner: bool,
    },
    /// Removes a member. It cannot be added again with the same id.
    Remove(u64),
    /// Replaces the peer URLs of a member.
    Update { id: u64, peer_urls: Vec<String> },
    /// Makes a learner a voter.
    Promote(u64),
}

impl MemberChange {
    /// Returns the id of the changed member; `None` for a new one.
    pub(super) fn member(&self) -> Option<u64> {
        match self {
            Self::Add { .. } => None,
            Self::Remove(id) | Self::Update { id, .. } | Self::Promote(id) => Some(*id),
        }
    }
}

/// Reason for which the leader refused a membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeRefusal {
    #[error("a member has one of these peer URLs")]
    UrlExists,
    #[error("no member has this ID")]
    NotFound,
    #[error("the member was removed before")]
    Removed,
    /// Fewer members have started than the changed cluster needs for a quorum.
    #[error("too few members have started")]
    FewStarted,
    /// A member that the quorum needs does not answer.
    #[error("a member does not answer")]
    Unhealthy,
    #[error("there are as many learners as `--max-learners` allows; promote or remove one first")]
    ManyLearners,
    #[error("a cluster has at most {MEMBERS_MAX} members")]
    Full,
    #[error("the member is not a learner")]
    NotLearner,
    /// The log of the learner is too short.
    #[error("the learner has not caught up with the leader")]
    NotInSync,
}

impl ChangeRefusal {
    /// Returns `true` if the cause is the health of members, and not the list of members.
    pub(super) fn is_temporary(self) -> bool {
        matches!(self, Self::FewStarted | Self::Unhealthy | Self::NotInSync)
    }
}

/// Outcomes of applied commands.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// Index of their log entry.
    pub index: u64,
    /// One outcome for each command, in order.
    pub outcomes: Vec<Outcome>,
}

/// Request for a vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidacy {
    #[serde(with = "encoding")]
    pub vote: Vote,
    /// Last entry of the candidate.
    #[serde(with = "encoding")]
    pub last: Option<LogId>,
    /// `true` if the leader of the previous term has asked for this election.
    pub is_transfer: bool,
}

impl Candidacy {
    pub(super) fn of(request: &VoteRequest<TypeConfig>) -> Self {
        let is_transfer = request.leadership_transfer_from.is_some();
        Self { vote: request.vote, last: request.last_log_id, is_transfer }
    }

    /// Returns the request for a voter whose current vote is `own`.
    ///
    /// openraft wants the vote of the leader that has asked for the election. A term has only one leader,
    /// so that is `own` if it is of the previous term. The leader of any other term keeps its lease.
    pub(super) fn for_voter(self, own: Vote) -> VoteRequest<TypeConfig> {
        let is_previous = own.leader_id.term.checked_add(1) == Some(self.vote.leader_id.term);
        let from = Vote { committed: true, ..own };
        let leadership_transfer_from = (self.is_transfer && is_previous).then_some(from);
        VoteRequest { vote: self.vote, last_log_id: self.last, leadership_transfer_from }
    }
}

/// Answer to an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Appended {
    /// All entries are synced.
    All,
    /// The entries up to this one are synced. No member sends it.
    UpTo(#[serde(with = "encoding")] Option<LogId>),
    /// The member lacks the entry before the first one.
    Conflict,
    /// The member has a later vote than the sender.
    HigherVote(#[serde(with = "encoding")] Vote),
}

impl Appended {
    pub(super) fn of(result: &AppendResult<TypeConfig>) -> Self {
        match *result {
            Ok(_) => Self::All,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

/// Request to another member.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    Append(#[serde(with = "encoding")] AppendEntriesRequest<TypeConfig>),
    Vote(Candidacy),
    PreVote(Candidacy),
    /// Manifest of a checkpoint, sent after all parts.
    Snapshot {
        #[serde(with = "encoding")]
        vote: Vote,
        #[serde(with = "encoding")]
        meta: SnapshotMeta,
        manifest: Vec<u8>,
    },
    TransferLeader(#[serde(with = "encoding")] TransferLeaderRequest<TypeConfig>),
    /// Commands for the leader. A member that does not lead does not forward them.
    Propose(Vec<Command>),
    /// Asks for the index that a member must have applied before a linearizable read.
    ReadIndex,
    /// Request for a lease, for the leader.
    Lease(LeaseRequest),
    /// Parts of a checkpoint that the leader will send. Asks for the bytes of each that the member
    /// already has.
    Offer(Vec<PartEntry>),
    /// Chunk of an offered part.
    Chunk {
        part: PartEntry,
        offset: u64,
        data: Vec<u8>,
    },
    /// Membership change, for the leader.
    Change(MemberChange),
}

impl Request {
    /// Returns `true` for an append with entries, `false` for a heartbeat or any other request.
    pub fn carries_entries(&self) -> bool {
        matches!(self, Self::Append(append) if !append.entries.is_empty())
    }
}

/// Answer to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    Append(Appended),
    Vote(#[serde(with = "encoding")] VoteResponse<TypeConfig>),
    Snapshot(#[serde(with = "encoding")] SnapshotResponse<TypeConfig>),
    TransferLeader(#[serde(with = "encoding")] TransferLeaderResponse<TypeConfig>),
    Proposed(Applied),
    ReadIndex(u64),
    /// This member does not lead. Nothing was done.
    NotLeader,
    /// The request failed. It may or may not have been carried out.
    Failed(String),
    /// The member still works on the request.
    Working,
    /// Seconds of a lease; `None` if there is no such lease.
    Lease(Option<i64>),
    /// Bytes of each part that the member has.
    Held(Vec<u64>),
    /// Id of the changed member and index of the log entry, or the reason for a refusal.
    Changed(Result<(u64, u64), ChangeRefusal>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_previous_leader_allows_an_early_election() {
        let asked = Candidacy { vote: Vote::new(8, 2), last: None, is_transfer: true };
        let from = |asked: Candidacy, term| {
            asked.for_voter(Vote::new_committed(term, 1)).leadership_transfer_from
        };
        assert_eq!(from(asked, 7), Some(Vote::new_committed(7, 1)));
        assert_eq!([from(asked, 6), from(asked, 8)], [None, None]);
        assert_eq!(from(Candidacy { is_transfer: false, ..asked }, 7), None);
    }
}
