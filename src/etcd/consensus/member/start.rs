//! Starts a member: opens its storage, then starts openraft and the other tasks.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use openraft::entry::RaftEntry as _;
use parking_lot::Mutex;

use crate::consensus::clock::ClusterClock;
use crate::consensus::connection::Timeouts;
use crate::consensus::leader_calls::LeaderCalls;
use crate::consensus::leader_watch::LeaderWatch;
use crate::consensus::log_record::LogRecord;
use crate::consensus::log_store::{LogOptions, LogStore};
use crate::consensus::log_writer::WriterKind;
use crate::consensus::member::publication::Publication;
use crate::consensus::member::{Inner, Member, Options, SILENT_ELECTIONS, Seams, StartError};
use crate::consensus::metrics::MemberMetrics;
use crate::consensus::mistakes::Mistake;
use crate::consensus::network::NetworkFactory;
use crate::consensus::proposer::{self, Proposer};
use crate::consensus::quota::Quota;
use crate::consensus::reader::{self, Reader};
use crate::consensus::recovery::{self, Recovery};
use crate::consensus::state_machine::StateMachine;
use crate::consensus::transport::Transport;
use crate::consensus::types::{Entry, LogId, Membership, Raft, Runtime, Vote};
use crate::consensus::{auto_compaction, leases, membership, versions};
use base::clock::Clock;
use base::random::Random;
use base::tasks::{OneTask, Spawner, TaskFuture, Tasks};

/// Timeout for a single voter to apply its log.
const REPLAY_TIMEOUT: Duration = Duration::from_mins(10);

/// Returns a spawner that gives each task its own seed for openraft's random numbers.
fn seeded(random: Arc<Random>, spawn: impl Fn(TaskFuture) + Send + Sync + 'static) -> Spawner {
    Arc::new(move |work| spawn(Box::pin(Runtime::scope(random.next_u64(), work))))
}

impl Member {
    /// Opens the storage and starts all tasks. The other members need not be reachable.
    pub async fn start(options: Options, seams: Seams) -> Result<Self, StartError> {
        let (seed, task) = (seams.random.next_u64(), OneTask::start());
        let started = Runtime::scope(seed, Self::start_seeded(options, seams, task.clone()));
        task.scope(Box::pin(started)).await
    }

    async fn start_seeded(
        options: Options,
        seams: Seams,
        task: OneTask,
    ) -> Result<Self, StartError> {
        let tasks = Tasks::default()
            .spawned_by(seeded(seams.random.clone(), |work| drop(OneTask::apart(work))));
        let beside_raft =
            tasks.spawned_by(seeded(seams.random.clone(), move |work| task.spawn(work)));
        let metrics = Arc::new(MemberMetrics::new(seams.clock.now()));
        let (state_machine, log) = open(&options, &seams, &metrics, &tasks)?;
        options.versions.check(versions::of_cluster(&state_machine.state().machine))?;
        let transport = transport(&options, &seams, &metrics);
        let raft = start_raft(&options, transport.clone(), &log, &state_machine).await?;
        let summary = read_summary(&options, &raft, &transport).await?;
        let context = recovery::Context {
            cluster: options.cluster.clone(),
            raft: raft.clone(),
            transport: transport.clone(),
            progress: state_machine.progress(),
        };
        let recovery = summary.start_recovery(&options, &seams, context, &tasks)?;
        if summary.alone {
            lead_alone(&raft, log.last_index().filter(|_| summary.voters_committed)).await?;
        }
        let leader_watch = LeaderWatch::start(options.id, &raft, &beside_raft);
        let leader_calls = Arc::new(LeaderCalls::new(transport.clone()));
        let context = proposer::ProposerContext {
            raft: raft.clone(),
            leader_calls: leader_calls.clone(),
            clock: state_machine.clock(),
            progress: state_machine.progress(),
            leader_watch: leader_watch.clone(),
        };
        let proposer = Proposer::start(context, &beside_raft);
        let context = reader::ReaderContext {
            raft: raft.clone(),
            leader_calls: leader_calls.clone(),
            progress: state_machine.progress(),
            leader_watch: leader_watch.clone(),
            confirmed_term: AtomicU64::new(0),
            mistakes: options.mistakes,
        };
        let reader = Reader::start(context, &beside_raft);
        let election = Duration::from_millis(options.election_ms);
        let leases = Arc::new(leases::LeaseContext {
            leader_watch: leader_watch.clone(),
            state_machine: state_machine.clone(),
            proposer: proposer.clone(),
            reader: reader.clone(),
            leader_calls,
            grace: election,
            makes_checkpoints: options.lease_checkpoints,
            checkpointing: tokio::sync::RwLock::default(),
        });
        tasks.spawn("leases", |stop| leases.clone().run(stop));
        let membership = Arc::new(membership::Context {
            raft: raft.clone(),
            leader_watch: leader_watch.clone(),
            state_machine: state_machine.clone(),
            proposer: proposer.clone(),
            transport: transport.clone(),
            clock: seams.clock.clone(),
            rules: options.change_rules,
            wanted_version: options.wanted_version(),
            silence: election * SILENT_ELECTIONS,
            replace_after: options.replace_after,
            heard: Mutex::default(),
            changing: tokio::sync::Mutex::default(),
        });
        tasks.spawn("membership", |stop| membership.clone().run(stop));
        let quota = Quota {
            member: options.id,
            quota_bytes: options.quota_bytes,
            state_machine: state_machine.clone(),
            proposer: proposer.clone(),
        };
        keep_space(&options, &raft, &quota, &tasks);
        let inner = Inner {
            id: options.id,
            raft,
            election,
            leader_watch,
            leaders: tokio::sync::watch::Sender::default(),
            log,
            state_machine,
            proposer,
            reader,
            leases,
            membership,
            recovery,
            quota,
            publication: Publication::default(),
            transport,
            metrics,
            failure: Mutex::default(),
            tasks: Mutex::default(),
            beside_raft,
        };
        let member = Self { inner: Arc::new(inner) };
        member.start_housekeeping(&options, seams.clock, &tasks);
        *member.inner.tasks.lock() = Some(tasks);
        Ok(member)
    }

    /// Starts the background tasks.
    fn start_housekeeping(&self, options: &Options, clock: Arc<dyn Clock>, tasks: &Tasks) {
        let log_failure = self.clone();
        tasks.spawn(
            "log-failure",
            |stop| async move { log_failure.stop_after_log_failure(stop).await },
        );
        let leadership = self.clone();
        tasks
            .spawn("leadership", |stop| async move { leadership.follow_leader(clock, stop).await });
        tasks.spawn_until_stopped("step-aside", self.clone().step_aside());
        tasks.spawn_until_stopped("step-down", self.inner.clone().step_down());
        let heartbeat = Duration::from_millis(options.heartbeat_ms);
        tasks.spawn_until_stopped("failover", self.inner.clone().fail_over(heartbeat));
        let expiry = self.clone();
        tasks.spawn("expiry", |stop| async move { expiry.expire(stop).await });
        let sweeping = self.clone();
        tasks.spawn("compaction", |stop| async move { sweeping.sweep(stop).await });
        let checkpoints = self.clone();
        tasks.spawn("checkpoints", |stop| async move { checkpoints.checkpoint(stop).await });
    }
}

/// Starts the tasks that watch the quota and compact the history.
fn keep_space(options: &Options, raft: &Raft, quota: &Quota, tasks: &Tasks) {
    tasks.spawn("quota", |stop| quota.clone().run(stop));
    if let Some(keep) = options.auto_compaction {
        let context = auto_compaction::CompactionContext {
            raft: raft.clone(),
            state_machine: quota.state_machine.clone(),
            proposer: quota.proposer.clone(),
        };
        tasks.spawn("auto-compaction", |stop| context.run(keep, stop));
    }
}

fn transport(options: &Options, seams: &Seams, metrics: &Arc<MemberMetrics>) -> Arc<Transport> {
    let (net, metrics) = (seams.net.clone(), metrics.clone());
    let transport = Transport::new(options.id, options.cluster.id, options.versions, net, metrics);
    Arc::new(Transport { trial_mark: options.trial_mark.clone(), ..transport })
}

/// Opens the newest checkpoint and the log.
fn open(
    options: &Options,
    seams: &Seams,
    metrics: &Arc<MemberMetrics>,
    tasks: &Tasks,
) -> Result<(StateMachine, LogStore), StartError> {
    let inline = options.writer == WriterKind::Task;
    let checkpoints = options.folder.join("checkpoint");
    let (disk, quota_bytes) = (seams.disk.clone(), options.quota_bytes);
    let clock = Arc::new(ClusterClock::new(seams.clock.clone()));
    let state_machine =
        StateMachine::open(disk, &checkpoints, inline, quota_bytes, clock, metrics.clone())?;
    let log_options = LogOptions {
        writer: options.writer,
        sizes: options.sizes,
        mistakes: options.mistakes,
        checkpoint_bytes: options.checkpoint_log_bytes,
        checkpoint_index: state_machine.state().position.applied.map_or(0, |id| id.index),
    };
    let folder = options.folder.join("wal");
    let log = LogStore::open(seams.disk.clone(), &folder, log_options, metrics.clone(), tasks)?;
    Ok((state_machine, log))
}

async fn start_raft(
    options: &Options,
    transport: Arc<Transport>,
    log: &LogStore,
    state_machine: &StateMachine,
) -> Result<Raft, StartError> {
    let is_empty = log.last_index().is_none() && state_machine.state().position.applied.is_none();
    if is_empty && !options.joins && options.cluster.members.len() == 1 {
        begin_alone(options, log).await?;
    }
    let config = options.raft_config().validate().map_err(openraft_error)?;
    let limits = Timeouts {
        lease: Duration::from_millis(config.election_timeout_max),
        election: Duration::from_millis(options.election_ms),
    };
    let started = Raft::new(
        options.id,
        Arc::new(config),
        NetworkFactory::new(transport, limits),
        log.clone(),
        state_machine.clone(),
    )
    .await;
    started.map_err(openraft_error)
}

fn openraft_error(error: impl std::fmt::Display) -> StartError {
    StartError::Library { why: error.to_string() }
}

/// Membership state of the log at the start.
struct LogSummary {
    /// `true` if the log and the checkpoint are empty.
    empty: bool,
    /// `true` if this member is the only voter.
    alone: bool,
    /// `true` if the committed membership has the same voters as the newest one.
    voters_committed: bool,
}

impl LogSummary {
    fn start_recovery(
        &self,
        options: &Options,
        seams: &Seams,
        context: recovery::Context,
        tasks: &Tasks,
    ) -> Result<Arc<Recovery>, StartError> {
        let state = recovery::RecoveryOptions {
            empty: self.empty,
            joins: options.joins,
            has_new_id: options.has_new_id,
            alone: self.alone || options.mistakes.makes(Mistake::SkipRecovery),
            election: Duration::from_millis(options.election_ms),
        };
        let recovery = Recovery::new(seams.disk.clone(), &options.folder, state);
        let recovery = Arc::new(recovery.map_err(|source| StartError::Recovery { source })?);
        tasks.spawn("recovery", |stop| recovery.clone().run(context, stop));
        Ok(recovery)
    }
}

/// Begins the log of a new cluster that has only this member. After a vote in term 1 it starts in term 2, like
/// etcd's.
async fn begin_alone(options: &Options, log: &LogStore) -> Result<(), StartError> {
    let voters = vec![[options.id].into()];
    let members = openraft::Membership::new(voters, options.cluster.members.clone());
    let first =
        Entry::new_membership(LogId::new_term_index(0, 0), members.map_err(openraft_error)?);
    let records = vec![LogRecord::Entry(first), LogRecord::Vote(Vote::new(1, options.id))];
    log.write(records).await.map_err(openraft_error)
}

/// Reads the membership from the log.
async fn read_summary(
    options: &Options,
    raft: &Raft,
    transport: &Transport,
) -> Result<LogSummary, StartError> {
    let mut empty = !raft.is_initialized().await.map_err(openraft_error)?;
    if empty && options.mistakes.makes(Mistake::SkipRecovery) {
        raft.initialize(options.cluster.members.clone()).await.map_err(openraft_error)?;
        empty = false;
    }
    let members = raft.with_raft_state(|state| {
        let members = &state.membership_state;
        let peers = members.effective().nodes().map(|(id, peer)| (*id, peer.clone())).collect();
        let voters = |of: &Membership| of.voter_ids().collect::<Vec<_>>();
        (peers, voters(members.effective()), voters(members.committed()))
    });
    let (peers, voters, before) = members.await.map_err(openraft_error)?;
    transport.peers().members = peers;
    let voters_committed = before.is_empty() || before == voters;
    Ok(LogSummary { empty, alone: voters == [options.id], voters_committed })
}

/// Elects this member without a timeout, since it is the only voter.
///
/// Returns when all entries up to `last` are applied. They are committed, even if the log has no
/// record of that.
async fn lead_alone(raft: &Raft, last: Option<u64>) -> Result<(), StartError> {
    raft.trigger().elect(false).await.map_err(openraft_error)?;
    if last.is_some() {
        let applied =
            raft.wait(Some(REPLAY_TIMEOUT)).applied_index_at_least(last, "its own log").await;
        applied.map_err(openraft_error)?;
    }
    Ok(())
}
