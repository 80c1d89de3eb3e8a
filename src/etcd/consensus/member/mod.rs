//! Member of a cluster: its requests and its status.
//!
//! `start` opens the storage and starts the tasks, `housekeeping` has the background tasks,
//! `publication` makes the member known to clients, `peers` answers the other members,
//! `hand_over` transfers the leadership, and `failover` notices a leader that has crashed.

mod failover;
mod hand_over;
mod housekeeping;
mod options;
mod peers;
mod publication;
mod start;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, RaftMetrics, ServerState};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::consensus::clock::ClusterClock;
use crate::consensus::healing::{Claim, Verdict};
use crate::consensus::identity::Peer;
use crate::consensus::leader_watch::LeaderWatch;
use crate::consensus::leases::{self, LeaseError};
use crate::consensus::log_store::LogStore;
use crate::consensus::logins::Logins;
use crate::consensus::member::publication::Publication;
use crate::consensus::membership::{self, ChangeError};
use crate::consensus::messages::{LeaseRequest, MemberChange};
use crate::consensus::metrics::MemberMetrics;
use crate::consensus::proposer::{ProposeError, Proposer};
use crate::consensus::quota::Quota;
use crate::consensus::reader::{ReadError, Reader};
use crate::consensus::recovery::Recovery;
use crate::consensus::state_machine::{Progress, StateMachine};
use crate::consensus::transport::{Rejection, Transport};
use crate::consensus::types::{Raft, Runtime, TypeConfig};
use crate::consensus::versions::{self, VersionError};
use crate::consensus::waiters_v2::WaitersV2;
use base::exit::Hint;
use base::tasks::{DrainTimeout, Tasks};
use store::checkpoint::CheckpointError;
use store::machine::{Machine, MemberAttributes};
use store::snapshot::{SnapshotMember, SnapshotSource};
use store::wal::WalError;
use store::{Command, Outcome};

pub use hand_over::MoveError;
pub use options::{Options, Seams};

/// Timeout for a forwarded proposal at the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of election timeouts without a message after which a leader, or a leader's quorum, counts
/// as lost.
const SILENT_ELECTIONS: u32 = 2;
/// Longest wait for a newer version of the cluster.
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);

/// Failed start of a member.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Log(#[from] WalError),
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// The cluster uses a version that this program does not support.
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error("cannot write the recovery marker")]
    Recovery { source: std::io::Error },
    #[error("openraft cannot start: {why}")]
    Library {
        /// Text of openraft's error.
        why: String,
    },
}

impl Hint for StartError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Log(error) => error.hint(),
            Self::Checkpoint(error) => error.hint(),
            Self::Version(error) => error.hint(),
            Self::Recovery { .. } | Self::Library { .. } => None,
        }
    }
}

/// Raft status of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Leader, as [`Member::leader`] returns it.
    pub leader: Option<u64>,
    /// `true` if this member is that leader.
    pub is_leader: bool,
    /// `true` if this member is a candidate.
    pub is_candidate: bool,
    pub term: u64,
    /// Index of the last entry that this member knows to be committed.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Error that has stopped this member, if any.
    pub failed: Option<String>,
}

/// Running member. Clones refer to the same member.
#[derive(Debug, Clone)]
pub struct Member {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    id: u64,
    raft: Raft,
    election: Duration,
    leader_watch: LeaderWatch,
    /// Last seen result of [`Member::leader`].
    leaders: watch::Sender<Option<u64>>,
    log: LogStore,
    state_machine: StateMachine,
    proposer: Proposer,
    reader: Reader,
    leases: Arc<leases::LeaseContext>,
    membership: Arc<membership::Context>,
    recovery: Arc<Recovery>,
    quota: Quota,
    publication: Publication,
    transport: Arc<Transport>,
    metrics: Arc<MemberMetrics>,
    /// Storage error that stopped this member but was not reported to openraft.
    failure: Mutex<Option<String>>,
    tasks: Mutex<Option<Tasks>>,
    /// The same tasks, for those that join openraft's one task. They must not wait for the lock of the
    /// applied state, which a long apply holds.
    beside_raft: Tasks,
}

/// Returns the text of a storage error without the prefix that openraft adds.
fn storage_error(error: &str) -> String {
    error.rsplit_once("io::error::Error: ").map_or(error, |(_, own)| own).to_owned()
}

impl Member {
    /// Returns the current term.
    pub fn term(&self) -> u64 {
        self.inner.leader_watch.term()
    }

    /// Returns a watch on the term, the leader and the members.
    pub fn leader_watch(&self) -> LeaderWatch {
        self.inner.leader_watch.clone()
    }

    pub fn id(&self) -> u64 {
        self.inner.id
    }

    /// Returns the id of the cluster.
    pub fn cluster(&self) -> u64 {
        self.inner.transport.cluster
    }

    /// Proposes commands and returns their outcomes; see [`Proposer::propose`].
    pub async fn propose(
        &self,
        commands: Vec<Command>,
        timeout: Duration,
    ) -> Result<Vec<Outcome>, ProposeError> {
        let _pending = self.inner.metrics.proposals_pending.enter();
        let proposed = self.inner.proposer.propose(commands, false, timeout).await;
        if proposed.is_err() {
            self.inner.metrics.proposals_failed.add(1);
        }
        Ok(proposed?.outcomes)
    }

    /// Returns once a local read is linearizable; see [`Reader::barrier`].
    pub async fn barrier(&self, timeout: Duration) -> Result<(), ReadError> {
        let confirmed = if self.inner.publication.is_pending() {
            Box::pin(self.barrier_once_published(timeout)).await
        } else {
            self.inner.reader.barrier(timeout).await
        };
        if confirmed.is_err() {
            self.inner.metrics.reads_failed.add(1);
        }
        confirmed
    }

    pub fn metrics(&self) -> &MemberMetrics {
        &self.inner.metrics
    }

    /// Sends a lease request to the leader and returns the seconds of the lease, or `None` if there
    /// is no such lease.
    pub async fn lease(
        &self,
        request: LeaseRequest,
        timeout: Duration,
    ) -> Result<Option<i64>, LeaseError> {
        let leases = self.inner.leases.clone();
        let answered = async move { leases.request(request, timeout).await };
        self.run_in_task("lease", Box::pin(answered)).await.unwrap_or(Err(LeaseError))
    }

    /// Returns the users who are logged in.
    pub fn logins(&self) -> &Logins {
        self.inner.state_machine.logins()
    }

    /// Returns the quota of the v3 keys.
    pub fn quota(&self) -> &Quota {
        &self.inner.quota
    }

    /// Transfers leadership to the member `to`, and waits until it leads.
    pub async fn move_leader(&self, to: u64, timeout: Duration) -> Result<(), MoveError> {
        let inner = self.inner.clone();
        let moved = async move { inner.move_leader(to, timeout).await };
        self.run_in_task("move leader", Box::pin(moved)).await.unwrap_or(Err(MoveError::TimedOut))
    }

    /// Changes the membership of the cluster, through the leader if another member leads. Returns
    /// the id of the changed member.
    pub async fn change_members(
        &self,
        change: MemberChange,
        timeout: Duration,
    ) -> Result<u64, ChangeError> {
        let membership = self.inner.membership.clone();
        let changed = async move { membership.change(change, timeout).await };
        let stopped = || ChangeError::Unknown { why: "this member stopped".to_owned() };
        self.run_in_task("change members", Box::pin(changed))
            .await
            .unwrap_or_else(|| Err(stopped()))
    }

    /// Decides the claim of a machine to be a member. Returns `None` unless this member leads a quorum.
    pub async fn heal(&self, claim: Claim, timeout: Duration) -> Option<Verdict> {
        let membership = self.inner.membership.clone();
        let healed = async move { tokio::time::timeout(timeout, membership.heal(&claim)).await };
        self.run_in_task("heal", Box::pin(healed)).await?.ok()?.ok()?
    }

    /// Names further members that the recovery asks for the leader. The log may be too old to have them.
    pub fn hear_of(&self, members: impl IntoIterator<Item = (u64, Peer)>) {
        self.inner.transport.peers().heard_of = members.into_iter().collect();
    }

    /// Returns the index of the last entry in the log or the checkpoint.
    pub fn last_index(&self) -> u64 {
        self.inner.log.last_index().unwrap_or(0).max(self.applied())
    }

    /// Returns the term of that entry.
    pub fn last_term(&self) -> u64 {
        self.inner.log.memory().last().map_or(0, |id| id.leader_id.term)
    }

    /// Returns the clock of the cluster, by which the v2 keys expire.
    pub fn clock(&self) -> Arc<ClusterClock> {
        self.inner.state_machine.clock()
    }

    /// Runs `work` in a task of this member, since openraft needs the task's seed. Returns `None`
    /// if the member stops first.
    async fn run_in_task<T: Send + 'static>(
        &self,
        name: &'static str,
        work: BoxFuture<'static, T>,
    ) -> Option<T> {
        let (answer, wait) = oneshot::channel();
        let tasks = self.inner.tasks.lock().clone()?;
        tasks.spawn(name, |stop| async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                // An error means that the caller has gone.
                done = work => drop(answer.send(done)),
            }
        });
        wait.await.ok()
    }

    /// Calls `look` with the applied state. Batches wait until it returns.
    pub fn read<T>(&self, look: impl FnOnce(&Machine) -> T) -> T {
        look(&self.inner.state_machine.state().machine)
    }

    /// Returns a watch on the progress of the state machine.
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.inner.state_machine.progress()
    }

    /// Returns the clients that wait for a change of the v2 keys.
    pub fn waiters_v2(&self) -> &WaitersV2 {
        self.inner.state_machine.waiters_v2()
    }

    /// Returns the members of the cluster in the applied state.
    pub fn members(&self) -> Vec<(u64, Peer)> {
        let state = self.inner.state_machine.state();
        state.position.membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect()
    }

    /// Returns the members in the applied state with their published names and client URLs.
    pub fn members_published(&self) -> Vec<(u64, Peer, MemberAttributes)> {
        let state = self.inner.state_machine.state();
        let published = |id| state.machine.published.get(id).cloned().unwrap_or_default();
        let nodes = state.position.membership.nodes();
        nodes.map(|(id, peer)| (*id, peer.clone(), published(id))).collect()
    }

    /// Copies the applied state for a snapshot. Writers wait only for the copy, which shares the keys.
    pub fn snapshot(&self) -> SnapshotSource {
        let state = self.inner.state_machine.state();
        let (machine, position) = (state.machine.clone(), state.position.clone());
        drop(state);
        let of_member = |(id, peer): (&u64, &Peer)| {
            let published = machine.published.get(id).cloned().unwrap_or_default();
            SnapshotMember {
                id: *id,
                peer_urls: peer.peer_urls.clone(),
                is_learner: peer.is_learner(),
                name: published.name,
                client_urls: published.client_urls,
            }
        };
        let members = position.membership.nodes().map(of_member).collect();
        let (applied, term) =
            position.applied.map_or((0, 0), |id| (id.index, id.committed_leader_id().term));
        SnapshotSource { machine, applied, term, members }
    }

    /// Returns the Raft status of this member.
    pub fn status(&self) -> Status {
        // First, because it may wait for a long apply, and openraft would wait for the borrowed metrics.
        let applied = self.applied();
        let metrics = self.inner.raft.metrics();
        let metrics = metrics.borrow_watched();
        let failed =
            || metrics.running_state.as_ref().err().map(|error| storage_error(&error.to_string()));
        let leader = self.connected_leader(&metrics);
        Status {
            leader,
            is_leader: leader == Some(self.inner.id),
            is_candidate: metrics.state == ServerState::Candidate,
            term: metrics.current_term,
            committed: metrics.local_committed.map_or(0, |id| id.index),
            applied,
            failed: self
                .inner
                .failure
                .lock()
                .clone()
                .or_else(|| self.inner.recovery.failed())
                .or_else(failed),
        }
    }

    /// Returns the index of the last applied entry.
    pub fn applied(&self) -> u64 {
        self.inner.state_machine.state().position.applied.map_or(0, |id| id.index)
    }

    /// Returns the leader if it is connected: a follower has accepted an append lately, or a leader has
    /// received acknowledgements from a quorum lately.
    pub fn leader(&self) -> Option<u64> {
        self.connected_leader(&self.inner.raft.metrics().borrow_watched())
    }

    /// Returns `true` if there is a [`Self::leader`].
    pub fn has_leader(&self) -> bool {
        self.leader().is_some()
    }

    /// Returns a watch on the [`Self::leader`], which may be half an election timeout late.
    pub fn leaders(&self) -> watch::Receiver<Option<u64>> {
        self.inner.leaders.subscribe()
    }

    /// For openraft, a member that is cut off remains a follower or the leader.
    fn connected_leader(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<u64> {
        let leader = metrics.current_leader?;
        let leads = leader == self.inner.id;
        let contact = if leads { metrics.last_quorum_acked } else { metrics.last_leader_contact };
        let is_alone = || leads && metrics.membership_config.voter_ids().eq([leader]);
        let lately = self.inner.election * SILENT_ELECTIONS;
        (contact.is_some_and(|at| at.elapsed() < lately) || is_alone()).then_some(leader)
    }

    /// Returns `true` if this member is a voter in the applied state.
    pub fn is_voter(&self) -> bool {
        let (state, id) = (self.inner.state_machine.state(), self.inner.id);
        state.position.membership.voter_ids().any(|voter| voter == id)
    }

    /// Returns the version of messages and log entries that the cluster uses.
    pub fn cluster_version(&self) -> u32 {
        self.read(versions::of_cluster)
    }

    /// Returns `true` if the cluster uses at least this version. Waits for it a short time: a new
    /// cluster begins with the oldest version, until the leader has heard from all members.
    pub async fn reaches_version(&self, version: u32) -> bool {
        let mut progress = self.progress();
        let rises = async {
            while self.cluster_version() < version {
                if progress.changed().await.is_err() {
                    return false;
                }
            }
            true
        };
        tokio::time::timeout(VERSION_TIMEOUT, rises).await.unwrap_or(false)
    }

    /// Returns `true` once recovery is done: this member has all entries that were committed when
    /// it started, as far as it could find out, and may vote.
    pub fn has_recovered(&self) -> bool {
        self.inner.recovery.is_done()
    }

    /// Returns the reason for which another member refused a connection, if one did.
    pub fn rejection(&self) -> Option<Rejection> {
        self.inner.transport.peers().rejection.clone()
    }

    /// Waits for a new [`Self::rejection`].
    pub async fn rejected(&self) {
        self.inner.transport.rejected.notified().await;
    }

    /// Returns openraft, the log and the state machine, for checks by tests.
    pub fn internals(&self) -> (&Raft, &LogStore, &StateMachine) {
        (&self.inner.raft, &self.inner.log, &self.inner.state_machine)
    }

    /// Transfers leadership if this member leads, finishes running requests, and stops.
    pub async fn stop(&self, grace: Duration) -> Result<(), DrainTimeout> {
        let Some(tasks) = self.inner.tasks.lock().clone() else { return Ok(()) };
        let inner = self.inner.clone();
        let hand_over = async move {
            // The next leader has to connect to this member, which needs the tasks.
            inner.hand_over().await;
            self.inner.tasks.lock().take();
            // An error has no effect on a member that stops anyway.
            drop(inner.raft.shutdown().await);
            // Neither has a failed sync.
            drop(inner.log.sync().await);
        };
        Box::pin(Runtime::scope(0, hand_over)).await;
        tasks.drain(grace).await
    }

    async fn shut_down(&self, why: String) {
        self.inner.failure.lock().get_or_insert(why);
        // The first error is recorded above; one of the shutdown adds nothing.
        drop(self.inner.raft.shutdown().await);
    }
}
