//! Linearizable reads by `ReadIndex` (Ongaro 2014, 6.4).
//!
//! A read waits until this member has applied all entries that any member acknowledged before the
//! read began. Waiting reads share one round to the leader; a round serves the reads that arrived
//! before it.
//!
//! If a cluster has one member, that member needs one round in each term. After it, the member has
//! applied all that it acknowledges, and no other member acknowledges anything.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::ReadPolicy;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::consensus::identity::Peer;
use crate::consensus::leader_calls::LeaderCalls;
use crate::consensus::leader_watch::LeaderWatch;
use crate::consensus::messages::{Reply, Request};
use crate::consensus::mistakes::{Mistake, Mistakes};
use crate::consensus::state_machine::Progress;
use crate::consensus::types::Raft;
use crate::limits::PROPOSALS_MAX;
use base::tasks::Tasks;

/// Timeout for one round. After it, a new round begins.
const ROUND_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which the leader is looked up again, unless a change of it is reported earlier.
const LEADER_RETRY: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no leader confirmed the read in time")]
pub struct ReadError;

/// Queue of reads. Clones share it.
#[derive(Debug, Clone)]
pub struct Reader {
    queue: mpsc::Sender<oneshot::Sender<()>>,
    context: Arc<ReaderContext>,
}

/// Services that the reader uses.
#[derive(Debug)]
pub struct ReaderContext {
    pub raft: Raft,
    /// Connections to the leader.
    pub leader_calls: Arc<LeaderCalls>,
    /// Progress of the state machine.
    pub progress: watch::Receiver<Progress>,
    /// Leader and term.
    pub leader_watch: LeaderWatch,
    /// Term in which this member is the only one, leads and has completed a round; 0 if there is
    /// none.
    pub confirmed_term: AtomicU64,
    /// Planted mistake, if any.
    pub mistakes: Mistakes,
}

impl Reader {
    /// Starts the task that runs the rounds.
    pub fn start(context: ReaderContext, tasks: &Tasks) -> Self {
        let (queue, waiting) = mpsc::channel(PROPOSALS_MAX);
        let context = Arc::new(context);
        let rounds = context.clone();
        tasks.spawn("reader", |stop| rounds.run(waiting, stop));
        Self { queue, context }
    }

    /// Returns once a local read includes all writes that were acknowledged before the call. Cancel
    /// safe.
    pub async fn barrier(&self, timeout: Duration) -> Result<(), ReadError> {
        if self.context.needs_no_round() {
            return Ok(());
        }
        let (answer, wait) = oneshot::channel();
        let work = async {
            self.queue.send(answer).await.map_err(|_| ReadError)?;
            wait.await.map_err(|_| ReadError)
        };
        tokio::time::timeout(timeout, work).await.map_err(|_| ReadError)?
    }

    /// Returns the index that a member must have applied before a read that begins now; `None` if
    /// this member does not lead.
    ///
    /// Must be called within a task of the member, which has the seed for openraft.
    pub async fn read_index(&self) -> Option<u64> {
        self.context.own_index().await.ok()
    }
}

impl ReaderContext {
    async fn run(
        self: Arc<Self>,
        mut waiting: mpsc::Receiver<oneshot::Sender<()>>,
        stop: CancellationToken,
    ) {
        loop {
            let first = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                first = waiting.recv() => first,
            };
            let Some(first) = first else { return };
            let mut served = vec![first];
            while let Ok(next) = waiting.try_recv() {
                served.push(next);
            }
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = self.round() => {}
            }
            for answer in served {
                // An error means that the caller has gone.
                answer.send(()).ok();
            }
        }
    }

    /// Requests a read index and waits until this member has applied it.
    async fn round(&self) {
        if self.mistakes.makes(Mistake::ReadAnywhere) {
            return;
        }
        let single_member_term = self.leader_watch.single_member_term();
        let mut leader_watch = None;
        let index = loop {
            let round = tokio::time::timeout(ROUND_TIMEOUT, self.index()).await;
            if let Ok(Some(index)) = round {
                break index;
            }
            let leader_watch = leader_watch.get_or_insert_with(|| self.leader_watch.clone());
            leader_watch.changed_within(LEADER_RETRY).await;
        };
        let mut progress = self.progress.clone();
        // An error means that the member is stopping and the callers have gone.
        if progress.wait_for(|progress| progress.applied >= index).await.is_ok() {
            self.confirmed_term.store(single_member_term.unwrap_or(0), Ordering::Release);
        }
    }

    /// Returns `true` if this member is the only one, leads, and has completed a round in this
    /// term.
    fn needs_no_round(&self) -> bool {
        self.leader_watch
            .single_member_term()
            .is_some_and(|term| term == self.confirmed_term.load(Ordering::Acquire))
    }

    /// Returns the read index from this member, or else from the leader.
    async fn index(&self) -> Option<u64> {
        let leader = match self.own_index().await {
            Ok(index) => return Some(index),
            Err(leader) => leader?,
        };
        match self.leader_calls.call(leader, &Request::ReadIndex, ROUND_TIMEOUT).await {
            Ok(Reply::ReadIndex(index)) => Some(index),
            _ => None,
        }
    }

    /// Confirms leadership with a quorum and returns the read index. If another member leads, the
    /// error has that leader.
    async fn own_index(&self) -> Result<u64, Option<(u64, Peer)>> {
        if self.mistakes.makes(Mistake::ReadLocal) && self.raft.is_leader() {
            return Ok(0);
        }
        match self.raft.get_read_log_id(ReadPolicy::ReadIndex).await {
            Ok((read, _applied)) => Ok(read.index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                Err(to.leader_id.zip(to.leader_node))
            }
            Err(_) => Err(None),
        }
    }
}
