//! Proposes commands: collects waiting commands into batches and sends them to the leader.
//!
//! A command is written at most once. If it was certainly not written, because there was no leader,
//! it is proposed again until its deadline. If it may have been written, the caller receives
//! [`ProposeError::Unknown`].

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use openraft::errors::{ClientWriteError, RaftError};
use prost::Message as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::consensus::identity::Peer;
use crate::consensus::leader_calls::{LeaderCallError, LeaderCalls};
use crate::consensus::leader_watch::LeaderWatch;
use crate::consensus::messages::{Applied, Reply, Request};
use crate::consensus::state_machine::Progress;
use crate::consensus::types::Raft;
use crate::limits::{BATCH_BYTES_MAX, PROPOSALS_MAX};
use base::clock::Clock;
use base::tasks::Tasks;
use store::keys_v3::Change;
use store::{Batch, Command};

/// Maximum number of batches in progress, so that a write does not wait for the end of another.
const BATCHES_MAX: usize = 4;
/// Number of small proposals in a batch from which on a leader is busy, and sends one batch at a time.
///
/// A batch costs as much CPU time as five puts, and those that arrive during a sync wait for the next one in
/// any case. With 64 clients, a batch then has about 30 puts instead of 9.
const BUSY_PROPOSALS: usize = 8;
/// Number of times that a busy leader lets other tasks run before it closes a batch.
const ARRIVAL_ROUNDS_MAX: usize = 8;
/// Length of a timer that runs while there are writes. tokio wakes a thread for each new timer that is the next
/// one to fire, and without this one that would be the deadline of each batch.
const NEAR_TIMER: Duration = Duration::from_secs(1);
/// Time after which the leader is looked up again, unless a change of it is reported earlier.
const LEADER_RETRY: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// There was no leader before the deadline. Nothing was written.
    #[error("no leader was found in time; nothing was written")]
    NoLeader,
    /// This member does not lead, and the commands were already forwarded once. Nothing was
    /// written.
    #[error("this member does not lead")]
    NotLeader,
    /// The commands may or may not have been written.
    #[error("the cluster did not answer in time: {why}")]
    Unknown { why: String },
    /// The queue is full. Nothing was written.
    #[error("too many requests are waiting")]
    Overloaded,
    /// The member is stopping. Nothing was written.
    #[error("this member is stopping")]
    Stopping,
}

type ProposalResponder = oneshot::Sender<Result<Applied, ProposeError>>;

struct Proposal {
    /// Empty while a log entry has the commands.
    commands: Vec<Command>,
    /// Number of commands.
    count: usize,
    /// `true` if another member forwarded the commands. They are not forwarded again.
    forwarded: bool,
    deadline: Instant,
    responder: ProposalResponder,
}

/// Queue of proposals. Clones share it.
#[derive(Debug, Clone)]
pub struct Proposer {
    queue: mpsc::Sender<Proposal>,
}

/// Services that the proposer uses.
#[derive(Debug)]
pub struct ProposerContext {
    pub raft: Raft,
    /// Connections to the leader.
    pub leader_calls: Arc<LeaderCalls>,
    /// Clock for the time of a batch.
    pub clock: Arc<dyn Clock>,
    /// Progress of the state machine.
    pub progress: watch::Receiver<Progress>,
    /// Leader and term.
    pub leader_watch: LeaderWatch,
}

impl Proposer {
    /// Starts the task that collects and sends batches.
    pub fn start(context: ProposerContext, tasks: &Tasks) -> Self {
        let (queue, proposals) = mpsc::channel(PROPOSALS_MAX);
        let batcher = Batcher { context, proposals };
        tasks.spawn("proposer", |stop| batcher.run(stop));
        Self { queue }
    }

    /// Applies commands atomically and in order, and returns their outcomes.
    ///
    /// Returns after this member has applied them too, so its next read includes them. Errors other
    /// than [`ProposeError::Unknown`] mean that nothing was written. If the future is dropped, the
    /// commands may still be applied.
    pub async fn propose(
        &self,
        commands: Vec<Command>,
        forwarded: bool,
        timeout: Duration,
    ) -> Result<Applied, ProposeError> {
        let (responder, response) = oneshot::channel();
        let deadline = Instant::now() + timeout;
        let count = commands.len();
        let proposal = Proposal { commands, count, forwarded, deadline, responder };
        self.queue.try_send(proposal).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ProposeError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => ProposeError::Stopping,
        })?;
        let gone = |_| ProposeError::Unknown { why: "this member stopped".to_owned() };
        response.await.map_err(gone)?
    }
}

/// Number of batches in progress that began in the newest term. Those of an earlier term do not count: they may
/// wait for seconds for a leader that hangs.
struct InProgress {
    term: u64,
    batches: usize,
}

impl InProgress {
    fn see_term(&mut self, term: u64) {
        if term > self.term {
            *self = Self { term, batches: 0 };
        }
    }

    /// Counts a batch. Returns the term for [`Self::end`].
    const fn begin(&mut self) -> u64 {
        self.batches += 1;
        self.term
    }

    fn end(&mut self, begun_in: u64) {
        self.batches -= usize::from(begun_in == self.term);
    }
}

struct Batcher {
    context: ProposerContext,
    proposals: mpsc::Receiver<Proposal>,
}

impl Batcher {
    /// Sends batches until `stop`, and then finishes those in progress.
    async fn run(self, stop: CancellationToken) {
        let Self { context, mut proposals } = self;
        let (mut sending, mut stopped) = (FuturesUnordered::new(), pin!(stop.cancelled()));
        let mut near_timer = pin!(tokio::time::sleep(Duration::ZERO));
        let mut is_busy = false;
        let mut leader_watch = context.leader_watch.clone();
        let mut in_progress = InProgress { term: leader_watch.term(), batches: 0 };
        loop {
            let has_room = in_progress.batches < if is_busy { 1 } else { BATCHES_MAX };
            let first = tokio::select! {
                biased;
                Some(begun_in) = sending.next() => {
                    in_progress.end(begun_in);
                    continue;
                }
                () = &mut stopped => break,
                first = proposals.recv(), if has_room => first,
                true = leader_watch.changed(), if !has_room => {
                    in_progress.see_term(leader_watch.term());
                    continue;
                }
            };
            let Some(first) = first else { break };
            if is_busy {
                wait_for_arrivals(&proposals).await;
            }
            let now = Instant::now();
            if near_timer.deadline() <= now {
                near_timer.as_mut().reset(now + NEAR_TIMER);
            }
            let (batch, bytes) = collect_batch(first, &mut proposals);
            is_busy = batch.len() >= BUSY_PROPOSALS
                && bytes < BATCH_BYTES_MAX
                && context.leader_watch.leading_term().is_some();
            let term = in_progress.begin();
            sending.push(context.send(batch).map(move |()| term));
        }
        drop(proposals);
        sending.count().await;
    }
}

/// Lets the connections read the requests that have arrived already, as long as that brings more proposals.
async fn wait_for_arrivals(proposals: &mpsc::Receiver<Proposal>) {
    for _ in 0..ARRIVAL_ROUNDS_MAX {
        let before = proposals.len();
        tokio::task::yield_now().await;
        if proposals.len() == before {
            return;
        }
    }
}

/// Collects waiting proposals up to the size of a batch, including forwarded ones. Returns them with their
/// bytes.
fn collect_batch(
    first: Proposal,
    proposals: &mut mpsc::Receiver<Proposal>,
) -> (Vec<Proposal>, usize) {
    let mut bytes = approximate_bytes(&first);
    let mut batch = Vec::with_capacity(1 + proposals.len());
    batch.push(first);
    while bytes < BATCH_BYTES_MAX
        && let Ok(next) = proposals.try_recv()
    {
        bytes += approximate_bytes(&next);
        batch.push(next);
    }
    (batch, bytes)
}

/// Returns the approximate size of a proposal in the log, in bytes.
fn approximate_bytes(proposal: &Proposal) -> usize {
    let one = |command: &Command| match command {
        Command::Put(put) => put.path.len() + put.value.len() + 32,
        Command::CreateInOrder { path, value, .. } => path.len() + value.len() + 32,
        Command::Delete(delete) => delete.path.len() + delete.compare.value.len() + 32,
        Command::V3(Change::Op(op)) | Command::V3By(_, Change::Op(op)) => op.encoded_len() + 32,
        Command::Expire
        | Command::Publish { .. }
        | Command::V3(_)
        | Command::V3By(..)
        | Command::Auth(..)
        | Command::AuthV2(_) => 64,
    };
    proposal.commands.iter().map(one).sum()
}

impl ProposerContext {
    /// Writes a batch if this member leads, or else forwards it to the leader. Retries until the
    /// deadlines.
    async fn send(&self, mut batch: Vec<Proposal>) {
        let mut leader_watch = None;
        loop {
            let now = Instant::now();
            for late in batch.extract_if(.., |proposal| proposal.deadline <= now) {
                respond(late, Err(ProposeError::NoLeader));
            }
            let Some(deadline) = batch.iter().map(|proposal| proposal.deadline).max() else {
                return;
            };
            let leader = match self.write(&mut batch, deadline).await {
                WriteResult::Done => return,
                WriteResult::NotLeader(leader) => leader,
            };
            for forwarded in batch.extract_if(.., |proposal| proposal.forwarded) {
                respond(forwarded, Err(ProposeError::NotLeader));
            }
            if let Some(leader) = leader
                && self.forward(leader, &mut batch, deadline).await
            {
                return;
            }
            // A new leader ends the wait early.
            let leader_watch = leader_watch.get_or_insert_with(|| self.leader_watch.clone());
            leader_watch.changed_within(LEADER_RETRY).await;
        }
    }

    /// Writes the batch if this member leads.
    async fn write(&self, batch: &mut Vec<Proposal>, deadline: Instant) -> WriteResult {
        let mut commands = Vec::with_capacity(batch.len());
        for proposal in &mut *batch {
            commands.append(&mut proposal.commands);
        }
        let commands: Arc<[Command]> = commands.into();
        let entry = Batch { time: self.clock.now(), commands: commands.clone() };
        match tokio::time::timeout_at(deadline, self.raft.client_write(entry)).await {
            Ok(Ok(written)) => {
                let applied = Applied { index: written.log_id.index, outcomes: written.data };
                complete(std::mem::take(batch), applied);
            }
            // `error.forward_to_leader()` also returns a leader for an entry that was discarded
            // here. The next leader may still commit that entry, so it must not be proposed again.
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to)))) => {
                restore_commands(batch, &commands);
                return WriteResult::NotLeader(to.leader_id.zip(to.leader_node));
            }
            Ok(Err(error)) => fail(std::mem::take(batch), &error.to_string()),
            Err(_) => fail(std::mem::take(batch), "request timed out"),
        }
        WriteResult::Done
    }

    /// Forwards the batch to the leader. Returns `false` if it was certainly not written.
    async fn forward(
        &self,
        leader: (u64, Peer),
        batch: &mut Vec<Proposal>,
        deadline: Instant,
    ) -> bool {
        let commands: Vec<_> =
            batch.iter().flat_map(|proposal| proposal.commands.clone()).collect();
        if commands.is_empty() {
            return true;
        }
        let left = deadline.saturating_duration_since(Instant::now());
        match self.leader_calls.call(leader, &Request::Propose(commands), left).await {
            Ok(Reply::Proposed(applied)) => {
                let mut progress = self.progress.clone();
                let here = progress.wait_for(|progress| progress.applied >= applied.index);
                match tokio::time::timeout_at(deadline, here).await {
                    Ok(Ok(_)) => complete(std::mem::take(batch), applied),
                    Ok(Err(_)) => fail(std::mem::take(batch), "this member stopped"),
                    Err(_) => fail(std::mem::take(batch), "this member is behind the others"),
                }
            }
            Ok(Reply::NotLeader) | Err(LeaderCallError::NotSent) => return false,
            Ok(other) => fail(std::mem::take(batch), &format!("unexpected reply {other:?}")),
            Err(error) => fail(std::mem::take(batch), &error.to_string()),
        }
        true
    }
}

/// Result of an attempt to write a batch on this member.
enum WriteResult {
    /// All callers have their results.
    Done,
    /// Nothing was written. Has the leader, if it is known.
    NotLeader(Option<(u64, Peer)>),
}

/// Returns the commands of an unwritten entry to their proposals.
fn restore_commands(batch: &mut [Proposal], commands: &[Command]) {
    let mut all = commands.iter().cloned();
    for proposal in batch {
        proposal.commands = all.by_ref().take(proposal.count).collect();
    }
}

fn complete(batch: Vec<Proposal>, applied: Applied) {
    let mut all = applied.outcomes.into_iter();
    for proposal in batch {
        let outcomes = all.by_ref().take(proposal.count).collect();
        respond(proposal, Ok(Applied { index: applied.index, outcomes }));
    }
}

fn fail(batch: Vec<Proposal>, why: &str) {
    for proposal in batch {
        respond(proposal, Err(ProposeError::Unknown { why: why.to_owned() }));
    }
}

fn respond(proposal: Proposal, result: Result<Applied, ProposeError>) {
    // An error means that the caller has gone.
    drop(proposal.responder.send(result));
}
