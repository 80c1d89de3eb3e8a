//! Encoding of Raft's types in messages, log records and checkpoints.
//!
//! Each type of openraft has a struct here that fixes its bytes, so an update of openraft changes no
//! format. A field of such a type has `#[serde(with = "encoding")]`. The order of fields and variants
//! is part of the format: see `docs/formats/peer.md`.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteResponse,
};
use openraft::type_config::alias::CommittedLeaderIdOf;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::consensus::identity::Peer;
use crate::consensus::types::{Entry, LogId, Membership, SnapshotMeta, TypeConfig, Vote};
use store::Batch;

/// Type that is encoded as a struct of this module.
pub(super) trait Encoded: Sized + 'static {
    /// Struct with the encoding. It borrows large data.
    type Wire<'a>: Serialize + DeserializeOwned;

    fn to_wire(&self) -> Self::Wire<'_>;

    /// Returns `None` for a value that no member sends, such as a voter without an address.
    fn from_wire(wire: Self::Wire<'_>) -> Option<Self>;
}

pub(super) fn serialize<T: Encoded, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
    value.to_wire().serialize(to)
}

pub(super) fn deserialize<'de, T: Encoded, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    let wire = <T::Wire<'static> as Deserialize>::deserialize(from)?;
    T::from_wire(wire).ok_or_else(|| D::Error::custom("invalid vote or membership"))
}

impl<T: Encoded> Encoded for Option<T> {
    type Wire<'a> = Option<T::Wire<'a>>;

    fn to_wire(&self) -> Self::Wire<'_> {
        self.as_ref().map(T::to_wire)
    }

    fn from_wire(wire: Self::Wire<'_>) -> Option<Self> {
        wire.map_or(Some(None), |wire| T::from_wire(wire).map(Some))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WireLogId {
    term: u64,
    index: u64,
}

impl Encoded for LogId {
    type Wire<'a> = WireLogId;

    fn to_wire(&self) -> WireLogId {
        WireLogId { term: self.leader_id.term, index: self.index }
    }

    fn from_wire(wire: WireLogId) -> Option<Self> {
        Some(Self::new(CommittedLeaderIdOf::<TypeConfig>::new(wire.term), wire.index))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WireVote {
    term: u64,
    /// Never `None`.
    voted_for: Option<u64>,
    /// `true` if a quorum has granted the vote.
    committed: bool,
}

impl Encoded for Vote {
    type Wire<'a> = WireVote;

    fn to_wire(&self) -> WireVote {
        let leader = self.leader_id;
        WireVote { term: leader.term, voted_for: Some(leader.voted_for), committed: self.committed }
    }

    fn from_wire(wire: WireVote) -> Option<Self> {
        Some(Self { committed: wire.committed, ..Self::new(wire.term, wire.voted_for?) })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WireMembers {
    /// One set of voters, or two during a change.
    voters: Vec<BTreeSet<u64>>,
    /// Voters and learners.
    peers: BTreeMap<u64, Peer>,
}

impl Encoded for openraft::Membership<u64, Peer> {
    type Wire<'a> = WireMembers;

    fn to_wire(&self) -> WireMembers {
        let peers = self.nodes().map(|(id, peer)| (*id, peer.clone())).collect();
        WireMembers { voters: self.get_joint_config().clone(), peers }
    }

    fn from_wire(wire: WireMembers) -> Option<Self> {
        Self::new(wire.voters, wire.peers).ok()
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WireMembership {
    /// Entry that has set the members.
    set_by: Option<WireLogId>,
    members: WireMembers,
}

impl Encoded for Membership {
    type Wire<'a> = WireMembership;

    fn to_wire(&self) -> WireMembership {
        WireMembership { set_by: self.log_id().to_wire(), members: self.membership().to_wire() }
    }

    fn from_wire(wire: WireMembership) -> Option<Self> {
        Some(Self::new(Encoded::from_wire(wire.set_by)?, Encoded::from_wire(wire.members)?))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WireEntry<'a> {
    id: WireLogId,
    payload: WirePayload<'a>,
}

#[derive(Serialize, Deserialize)]
enum WirePayload<'a> {
    Blank,
    Batch(Cow<'a, Batch>),
    Members(WireMembers),
}

impl Encoded for Entry {
    type Wire<'a> = WireEntry<'a>;

    fn to_wire(&self) -> WireEntry<'_> {
        let payload = match &self.payload {
            EntryPayload::Blank => WirePayload::Blank,
            EntryPayload::Normal(batch) => WirePayload::Batch(Cow::Borrowed(batch)),
            EntryPayload::Membership(members) => WirePayload::Members(members.to_wire()),
        };
        WireEntry { id: self.log_id.to_wire(), payload }
    }

    fn from_wire(wire: WireEntry<'_>) -> Option<Self> {
        let payload = match wire.payload {
            WirePayload::Blank => EntryPayload::Blank,
            WirePayload::Batch(batch) => EntryPayload::Normal(batch.into_owned()),
            WirePayload::Members(members) => EntryPayload::Membership(Encoded::from_wire(members)?),
        };
        Some(Self { log_id: Encoded::from_wire(wire.id)?, payload })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WireAppend<'a> {
    vote: WireVote,
    previous: Option<WireLogId>,
    entries: Vec<WireEntry<'a>>,
    committed: Option<WireLogId>,
}

impl Encoded for AppendEntriesRequest<TypeConfig> {
    type Wire<'a> = WireAppend<'a>;

    fn to_wire(&self) -> WireAppend<'_> {
        WireAppend {
            vote: self.vote.to_wire(),
            previous: self.prev_log_id.to_wire(),
            entries: self.entries.iter().map(Encoded::to_wire).collect(),
            committed: self.leader_commit.to_wire(),
        }
    }

    fn from_wire(wire: WireAppend<'_>) -> Option<Self> {
        Some(Self {
            vote: Encoded::from_wire(wire.vote)?,
            prev_log_id: Encoded::from_wire(wire.previous)?,
            entries: wire.entries.into_iter().map(Entry::from_wire).collect::<Option<_>>()?,
            leader_commit: Encoded::from_wire(wire.committed)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WireVoteReply {
    vote: WireVote,
    granted: bool,
    last: Option<WireLogId>,
}

impl Encoded for VoteResponse<TypeConfig> {
    type Wire<'a> = WireVoteReply;

    fn to_wire(&self) -> WireVoteReply {
        WireVoteReply {
            vote: self.vote.to_wire(),
            granted: self.vote_granted,
            last: self.last_log_id.to_wire(),
        }
    }

    fn from_wire(wire: WireVoteReply) -> Option<Self> {
        Some(Self {
            vote: Encoded::from_wire(wire.vote)?,
            vote_granted: wire.granted,
            last_log_id: Encoded::from_wire(wire.last)?,
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WireSnapshotMeta {
    last: Option<WireLogId>,
    membership: WireMembership,
    /// Always empty.
    name: String,
}

impl Encoded for SnapshotMeta {
    type Wire<'a> = WireSnapshotMeta;

    fn to_wire(&self) -> WireSnapshotMeta {
        WireSnapshotMeta {
            last: self.last_log_id.to_wire(),
            membership: self.last_membership.to_wire(),
            name: String::new(),
        }
    }

    fn from_wire(wire: WireSnapshotMeta) -> Option<Self> {
        Some(Self {
            last_log_id: Encoded::from_wire(wire.last)?,
            last_membership: Encoded::from_wire(wire.membership)?,
        })
    }
}

impl Encoded for SnapshotResponse<TypeConfig> {
    type Wire<'a> = WireVote;

    fn to_wire(&self) -> WireVote {
        self.vote.to_wire()
    }

    fn from_wire(wire: WireVote) -> Option<Self> {
        Vote::from_wire(wire).map(Self::new)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WireTransfer {
    from: WireVote,
    to: u64,
    last: Option<WireLogId>,
}

impl Encoded for TransferLeaderRequest<TypeConfig> {
    type Wire<'a> = WireTransfer;

    fn to_wire(&self) -> WireTransfer {
        WireTransfer {
            from: self.from_leader().to_wire(),
            to: *self.to_node_id(),
            last: self.last_log_id().map(Encoded::to_wire),
        }
    }

    fn from_wire(wire: WireTransfer) -> Option<Self> {
        Some(Self::new(Encoded::from_wire(wire.from)?, wire.to, Encoded::from_wire(wire.last)?))
    }
}

#[derive(Serialize, Deserialize)]
pub(super) enum WireTransferRefusal {
    VoteChanged { expected: WireVote, actual: WireVote },
    LogNotSynced { expected: Option<WireLogId>, actual: Option<WireLogId> },
}

impl Encoded for TransferLeaderResponse<TypeConfig> {
    type Wire<'a> = Result<(), WireTransferRefusal>;

    fn to_wire(&self) -> Self::Wire<'_> {
        self.as_ref().copied().map_err(|refusal| match refusal {
            TransferLeaderError::VoteChanged { expected, actual } => {
                let (expected, actual) = (expected.to_wire(), actual.to_wire());
                WireTransferRefusal::VoteChanged { expected, actual }
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                let (expected, actual) = (expected.to_wire(), actual.to_wire());
                WireTransferRefusal::LogNotSynced { expected, actual }
            }
        })
    }

    fn from_wire(wire: Self::Wire<'_>) -> Option<Self> {
        Some(match wire {
            Ok(()) => Ok(()),
            Err(WireTransferRefusal::VoteChanged { expected, actual }) => {
                let (expected, actual) = (Vote::from_wire(expected)?, Vote::from_wire(actual)?);
                Err(TransferLeaderError::VoteChanged { expected, actual })
            }
            Err(WireTransferRefusal::LogNotSynced { expected, actual }) => {
                let (expected, actual) =
                    (Encoded::from_wire(expected)?, Encoded::from_wire(actual)?);
                Err(TransferLeaderError::LogNotFlushed { expected, actual })
            }
        })
    }
}
