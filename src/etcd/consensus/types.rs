//! Types that configure openraft for this store.

use openraft::type_config::alias;
use openraft_rt::deterministic_rng::DeterministicRng;

use crate::consensus::identity::Peer;
use crate::consensus::runtime::InOneTask;
use store::checkpoint::StoredCheckpoint;
use store::{Batch, Outcome};

openraft::declare_raft_types!(
    /// Configuration of openraft.
    ///
    /// A term has at most one leader, as in the Raft paper; openraft's default leader id allows
    /// several. The runtime draws random numbers from a task-local seed, also in production.
    pub TypeConfig:
        D = Batch,
        R = Vec<Outcome>,
        NodeId = u64,
        Node = Peer,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = Runtime,
);

/// Tokio runtime whose random numbers come from a seed.
pub type Runtime = DeterministicRng<InOneTask>;
pub type Entry = alias::EntryOf<TypeConfig>;
/// Term and index of a log entry.
pub type LogId = alias::LogIdOf<TypeConfig>;
/// Raft vote of a member.
pub type Vote = alias::VoteOf<TypeConfig>;
/// Last log id and membership of a snapshot.
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// Snapshot for openraft. Its data is a checkpoint.
pub type Snapshot = alias::SnapshotOf<TypeConfig, StoredCheckpoint>;
/// Membership and the log entry that set it.
pub type Membership = alias::StoredMembershipOf<TypeConfig>;
/// openraft with this store as its state machine.
pub type Raft = openraft::Raft<TypeConfig, crate::consensus::state_machine::StateMachine>;
