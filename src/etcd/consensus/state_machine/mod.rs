//! openraft's state machine: applies committed entries to the store and makes checkpoints.

mod checkpoints;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use serde::{Deserialize, Serialize};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;

use crate::consensus::clock::ClusterClock;
use crate::consensus::encoding;
use crate::consensus::lease_deadlines::LeaseDeadlines;
use crate::consensus::logins::Logins;
use crate::consensus::metrics::MemberMetrics;
use crate::consensus::state_machine::checkpoints::snapshot;
use crate::consensus::types::{Entry, LogId, Membership, Snapshot, SnapshotMeta, TypeConfig};
use crate::consensus::waiters_v2::WaitersV2;
use crate::limits::COMPACT_EVENTS_MAX;
use base::clock::Timestamp;
use base::disk::Disk;
use store::checkpoint::{self, Checkpoint, CheckpointError, CheckpointReceiver, StoredCheckpoint};
use store::machine::Machine;
use store::{Command, Outcome};

/// Number of applied commands after which openraft's other tasks get a turn, while a member catches up.
const COMMANDS_AT_ONCE: usize = 2_000;
/// Time for which a worker of the runtime waits for the lock of the state.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(5);

/// Position in the log and the membership there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// Last applied entry.
    #[serde(with = "encoding")]
    pub applied: Option<LogId>,
    /// Membership after that entry.
    #[serde(with = "encoding")]
    pub membership: Membership,
}

impl Position {
    /// Returns the index of the last applied entry; 0 if there is none.
    fn index(&self) -> u64 {
        self.applied.map_or(0, |id| id.index)
    }
}

/// Result of all applied entries.
#[derive(Debug, Default)]
pub struct AppliedState {
    /// Replicated state of the store.
    pub machine: Machine,
    /// Position in the log.
    pub position: Position,
}

/// Progress of the state machine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Progress {
    /// Index of the last applied entry.
    pub applied: u64,
    /// Index of the v2 keys.
    pub index_v2: u64,
    /// Revision of the v3 keys.
    pub revision: i64,
    /// Compacted revision of the v3 keys.
    pub compacted: i64,
    /// Last compacted revision whose memory is freed.
    pub swept: i64,
    /// Bytes of the v3 keys that count for the quota.
    pub bytes: u64,
    /// Index of the last entry that may have changed the users or roles of either API.
    pub users_changed: u64,
}

/// Work for background tasks.
///
/// It changes seldom, so its watchers do not wake up for each batch as those of [`Progress`] do.
/// Together with the removal of a separate write for the committed position, this lowered the
/// CPU time of a lone put from 301 to 242 µs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PendingWork {
    /// Time at which the next v2 key expires.
    pub expiry: Option<Timestamp>,
    /// `true` if a compaction has left memory to free.
    pub needs_sweep: bool,
    /// Bytes of the v3 keys, if they have reached the quota.
    pub over_quota_bytes: Option<u64>,
}

/// State machine of one member. Clones share it.
#[derive(Debug, Clone)]
pub struct StateMachine {
    state: Arc<RwLock<AppliedState>>,
    progress: Arc<watch::Sender<Progress>>,
    pending_work: Arc<watch::Sender<PendingWork>>,
    /// Quota of the v3 keys in bytes; `None` for no limit.
    quota_bytes: Option<u64>,
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    leases: Arc<LeaseDeadlines>,
    logins: Arc<Logins>,
    waiters_v2: WaitersV2,
    clock: Arc<ClusterClock>,
    metrics: Arc<MemberMetrics>,
    /// Newest checkpoint and its position in the log.
    newest: Arc<Mutex<Option<(Position, StoredCheckpoint)>>>,
    /// Received parts of a checkpoint from the leader.
    receiver: Arc<Mutex<CheckpointReceiver>>,
    /// Held while a checkpoint is written. A new and a received checkpoint would otherwise write
    /// the same temporary files and delete each other's parts.
    saving: Arc<tokio::sync::Mutex<()>>,
    /// `true` to run blocking work inline. Simulated time would stand still during work on another
    /// thread.
    inline: bool,
}

impl StateMachine {
    /// Loads the newest checkpoint in `folder`, or starts with an empty store.
    pub fn open(
        disk: Arc<dyn Disk>,
        folder: &Path,
        inline: bool,
        quota_bytes: Option<u64>,
        clock: Arc<ClusterClock>,
        metrics: Arc<MemberMetrics>,
    ) -> Result<Self, CheckpointError> {
        let (state, newest) = match checkpoint::open(&*disk, folder)? {
            Some((checkpoint, stored)) => {
                let state = state_of(checkpoint, folder)?;
                let newest = (state.position.clone(), stored);
                (state, Some(newest))
            }
            None => (AppliedState::default(), None),
        };
        let progress = Arc::new(watch::Sender::new(progress(&state)));
        let state_machine = Self {
            state: Arc::new(RwLock::new(state)),
            progress,
            pending_work: Arc::default(),
            quota_bytes,
            disk,
            folder: folder.to_owned(),
            leases: Arc::default(),
            logins: Arc::default(),
            waiters_v2: WaitersV2::default(),
            clock,
            metrics,
            newest: Arc::new(Mutex::new(newest)),
            receiver: Arc::default(),
            saving: Arc::default(),
            inline,
        };
        state_machine.clock.applied(state_machine.state().machine.time);
        let (known, expiry) = (*state_machine.progress.borrow(), state_machine.next_expiry());
        state_machine.publish(known, expiry);
        Ok(state_machine)
    }

    fn next_expiry(&self) -> Option<Timestamp> {
        self.state().machine.keys_v2.next_expiry()
    }

    /// Publishes the progress and the work for background tasks.
    fn publish(&self, progress: Progress, expiry: Option<Timestamp>) {
        self.progress.send_replace(progress);
        let pending_work = PendingWork {
            expiry,
            needs_sweep: progress.compacted != progress.swept,
            over_quota_bytes: self
                .quota_bytes
                .filter(|quota| progress.bytes >= *quota)
                .map(|_| progress.bytes),
        };
        self.pending_work
            .send_if_modified(|known| std::mem::replace(known, pending_work) != pending_work);
    }

    /// Locks the applied state for reading. The guard must not be held across an `.await`.
    pub fn state(&self) -> RwLockReadGuard<'_, AppliedState> {
        self.state.try_read_for(LOCK_WAIT_MAX).unwrap_or_else(|| off_worker(|| self.state.read()))
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, AppliedState> {
        self.state.try_write_for(LOCK_WAIT_MAX).unwrap_or_else(|| off_worker(|| self.state.write()))
    }

    /// Returns `true` if [`Self::state`] would have to wait.
    pub fn is_locked(&self) -> bool {
        self.state.is_locked_exclusive()
    }

    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    /// Returns a watch on the work for background tasks.
    pub fn pending_work(&self) -> watch::Receiver<PendingWork> {
        self.pending_work.subscribe()
    }

    pub fn clock(&self) -> Arc<ClusterClock> {
        self.clock.clone()
    }

    pub fn leases(&self) -> &LeaseDeadlines {
        &self.leases
    }

    /// Returns the users who are logged in.
    pub fn logins(&self) -> &Logins {
        &self.logins
    }

    /// Returns the clients that wait for a change of the v2 keys.
    pub fn waiters_v2(&self) -> &WaitersV2 {
        &self.waiters_v2
    }

    /// Applies an entry. If that or a reader takes long, another thread does it, since openraft's heartbeats are
    /// in the caller's task.
    async fn apply_without_stall(&self, entry: Entry) -> Vec<Outcome> {
        let may_be_long = matches!(&entry.payload, EntryPayload::Normal(batch)
            if batch.commands.iter().any(Command::may_be_long));
        if (self.inline || !may_be_long)
            && let Some(mut state) = self.state.try_write_for(LOCK_WAIT_MAX)
        {
            return self.apply_entry(&mut state, &entry);
        }
        let this = self.clone();
        base::tasks::blocking(move || this.apply_entry(&mut this.state.write(), &entry)).await
    }

    fn apply_entry(&self, state: &mut AppliedState, entry: &Entry) -> Vec<Outcome> {
        state.position.applied = Some(entry.log_id);
        let outcomes = match &entry.payload {
            EntryPayload::Blank => Vec::new(),
            EntryPayload::Normal(batch) => {
                let before = state.machine.keys_v2.index();
                let outcomes = state.machine.apply(batch);
                self.clock.applied(state.machine.time);
                let index_delta = state.machine.keys_v2.index() - before;
                self.metrics.keys_v2.applied(&batch.commands, &outcomes, index_delta);
                self.metrics.changes_v3.applied(&outcomes);
                self.leases.applied(batch, &outcomes);
                self.logins.applied(batch, &outcomes);
                outcomes
            }
            EntryPayload::Membership(members) => {
                state.position.membership = Membership::new(Some(entry.log_id), members.clone());
                Vec::new()
            }
        };
        let known = *self.progress.borrow();
        let mut progress = Progress { swept: known.swept, ..progress(state) };
        let of_users = |done: &Outcome| matches!(done, Outcome::Auth(_) | Outcome::AuthV2(_));
        if outcomes.iter().any(of_users) {
            self.waiters_v2.wake_all(known.index_v2);
        } else {
            progress.users_changed = known.users_changed;
            self.waiters_v2.applied(&state.machine.keys_v2, known.index_v2);
        }
        self.publish(progress, state.machine.keys_v2.next_expiry());
        outcomes
    }

    /// Frees some memory after a compaction. Returns `true` if there is more to free.
    pub fn compact_step(&self) -> bool {
        let mut state = self.state_mut();
        let keys = &mut state.machine.keys_v3;
        let more = keys.compact_step(COMPACT_EVENTS_MAX);
        let (swept, bytes) = (keys.now().compact_revision(), keys.bytes());
        let expiry = state.machine.keys_v2.next_expiry();
        // The lock is held until the progress is published, so that a later batch publishes later.
        if !more {
            let known = *self.progress.borrow();
            self.publish(Progress { swept, bytes, ..known }, expiry);
        }
        drop(state);
        more
    }
}

/// Returns the progress of a machine without memory to free, such as one that was just loaded.
fn progress(state: &AppliedState) -> Progress {
    let view = state.machine.keys_v3.now();
    Progress {
        applied: state.position.index(),
        index_v2: state.machine.keys_v2.index(),
        revision: view.revision(),
        compacted: view.compact_revision(),
        swept: view.compact_revision(),
        bytes: state.machine.keys_v3.bytes(),
        users_changed: state.position.index(),
    }
}

fn state_of(checkpoint: Checkpoint, folder: &Path) -> Result<AppliedState, CheckpointError> {
    let position = postcard::from_bytes(&checkpoint.position)
        .map_err(|_| CheckpointError::Corrupt { path: folder.to_owned() })?;
    Ok(AppliedState { machine: checkpoint.machine, position })
}

/// Waits while another thread takes over the tasks of this one. A single blocked worker can stop the timers and
/// sockets of the runtime, and with them the heartbeats.
fn off_worker<T>(wait: impl FnOnce() -> T) -> T {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(flavor, Ok(RuntimeFlavor::MultiThread)) {
        tokio::task::block_in_place(wait)
    } else {
        wait()
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = StoredCheckpoint;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let state = self.state();
        Ok((state.position.applied, state.position.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let mut applied = 0;
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcomes = self.apply_without_stall(entry).await;
            applied += outcomes.len();
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
            if applied >= COMMANDS_AT_ONCE {
                applied = 0;
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMeta,
        received: StoredCheckpoint,
    ) -> io::Result<()> {
        self.install(received).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let newest = self.newest().clone();
        Ok(newest.map(|(position, stored)| snapshot(position, stored)))
    }
}
