//! Writer of the log: takes all waiting jobs, writes them, syncs once, and then reports their
//! completion.
//!
//! In the product, the writer is a thread. A sync in the calling task would save a lone put an eighth of its
//! time, and 64 clients nothing. But no socket is read during such a sync, so a stalled disk would stop
//! heartbeats, reads and health checks too.
//!
//! Simulation uses a task, so that a sync takes simulated time.
//!
//! A failed write or sync stops the member. It is never retried, since the kernel may have dropped
//! the data.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::Duration;

use openraft::storage::IOFlushed;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::consensus::log_record::{HardState, LogRecord, encode};
use crate::consensus::metrics::MemberMetrics;
use crate::consensus::mistakes::{Mistake, Mistakes};
use crate::consensus::types::TypeConfig;
use base::disk::Disk;
use base::exit::chain;
use base::tasks::{self, Tasks};
use store::wal::{self, Wal, WalError};

/// Maximum number of jobs in the queue. When it is full, openraft waits.
pub(super) const JOBS_MAX: usize = 4096;
/// Duration from which a sync is logged, as in etcd. Requests that time out would otherwise leave no trace.
const SLOW_SYNC: Duration = Duration::from_secs(1);

/// Execution of the writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriterKind {
    /// Thread of its own, as in the product.
    Thread,
    /// Task, as in simulation.
    Task,
}

/// Receiver of a job's result, after the sync.
pub(super) enum Completion {
    None,
    Caller(oneshot::Sender<io::Result<()>>),
    Raft(IOFlushed<TypeConfig>),
}

/// Records that are written together.
pub(super) struct WriteJob {
    pub(super) records: Vec<wal::WalRecord>,
    /// State for the first record of a segment that begins after this job.
    pub(super) state: HardState,
    /// Segments without entries above this index are deleted.
    pub(super) purge: Option<u64>,
    pub(super) completion: Completion,
}

pub(super) struct LogWriter {
    pub(super) wal: Wal,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) state: HardState,
    pub(super) mistakes: Mistakes,
    pub(super) metrics: Arc<MemberMetrics>,
    pub(super) jobs: mpsc::Receiver<WriteJob>,
    /// Error after which nothing more is written.
    pub(super) failure: Arc<OnceLock<String>>,
}

impl LogWriter {
    /// Starts the thread or task. It ends when all senders of jobs are dropped.
    pub(super) fn start(self, kind: WriterKind, tasks: &Tasks) -> io::Result<()> {
        match kind {
            WriterKind::Thread => tasks::thread("log-writer", move || self.thread()).map(drop),
            WriterKind::Task => {
                tasks.spawn_until_stopped("log-writer", self.task());
                Ok(())
            }
        }
    }

    fn thread(mut self) {
        let mut spare = SpareSegment::default();
        while let Some(first) = self.jobs.blocking_recv() {
            spare.update(&mut self.wal);
            let batch = self.batch(first);
            let result = self.write(&batch).and_then(|()| self.sync(Instant::now()));
            if !self.finish(batch, result) {
                return;
            }
        }
    }

    async fn task(mut self) {
        while let Some(first) = self.jobs.recv().await {
            let mut batch = self.batch(first);
            let mut result = self.write(&batch);
            if self.mistakes.makes(Mistake::AckBeforeSync) && result.is_ok() {
                let completions = batch
                    .iter_mut()
                    .map(|job| std::mem::replace(&mut job.completion, Completion::None));
                completions.for_each(|completion| complete(completion, Ok(())));
            }
            let started = Instant::now();
            tokio::time::sleep(self.disk.sync_time()).await;
            result = result.and_then(|()| self.sync(started));
            if !self.finish(batch, result) {
                return;
            }
        }
    }

    /// Syncs the written records and observes the time since `started`.
    fn sync(&mut self, started: Instant) -> Result<(), WalError> {
        self.wal.sync()?;

        let took = started.elapsed();
        self.metrics.wal_sync.observe(took);
        if took >= SLOW_SYNC {
            tracing::warn!(?took, "slow fdatasync");
        }
        Ok(())
    }

    fn batch(&mut self, first: WriteJob) -> Vec<WriteJob> {
        let mut batch = vec![first];
        while batch.len() < JOBS_MAX
            && let Ok(job) = self.jobs.try_recv()
        {
            batch.push(job);
        }
        batch
    }

    fn write(&mut self, batch: &[WriteJob]) -> Result<(), WalError> {
        for job in batch {
            // The state before this job: a new segment must not refer to records that are not
            // written yet.
            let state = encode(&LogRecord::State(self.state.clone()));
            self.wal.write(&job.records, &state)?;
            let bytes: usize = job.records.iter().map(|record| record.body.len()).sum();
            self.metrics.wal_bytes.add(bytes as u64);
            self.state = job.state.clone();
        }
        Ok(())
    }

    /// Deletes purged segments and completes the jobs. Returns `false` after an error: nothing more
    /// may be written.
    fn finish(&mut self, batch: Vec<WriteJob>, mut result: Result<(), WalError>) -> bool {
        if result.is_ok()
            && let Some(upto) = batch.iter().filter_map(|job| job.purge).max()
        {
            result = self.wal.purge(upto);
        }
        let ignored = self.mistakes.makes(Mistake::IgnoreDiskErrors);
        let outcome = result.map_err(|error| chain(&error)).or_else(|why| ignored.ok_or(why));
        if let Err(why) = &outcome {
            tracing::error!("{why}; this member stops");
            self.failure.get_or_init(|| why.clone());
        }
        for job in batch {
            complete(job.completion, outcome.clone().map_err(io::Error::other));
        }
        outcome.is_ok()
    }
}

/// Spare segment. A separate thread creates it, so that the writer does not wait for it.
#[derive(Debug, Default)]
struct SpareSegment {
    thread: Option<JoinHandle<Result<PathBuf, WalError>>>,
    /// `true` after a failure. The next attempt comes after the log has created a segment itself.
    failed: bool,
}

impl SpareSegment {
    /// Adds a finished spare segment to the log, and starts the next one if the log needs it.
    fn update(&mut self, wal: &mut Wal) {
        if self.thread.as_ref().is_some_and(JoinHandle::is_finished)
            && let Some(made) = self.thread.take()
        {
            match made.join() {
                Ok(Ok(spare)) => wal.add_spare(spare),
                Ok(Err(error)) => self.fail(&chain(&error)),
                Err(_) => self.fail("its thread ended early"),
            }
        }
        let maker = wal.needs_spare();
        self.failed &= maker.is_some();
        if self.thread.is_some() || self.failed {
            return;
        }
        let Some(maker) = maker else { return };
        match tasks::thread("log-spare", move || maker.make()) {
            Ok(thread) => self.thread = Some(thread),
            Err(error) => self.fail(&chain(&error)),
        }
    }

    fn fail(&mut self, why: &str) {
        self.failed = true;
        tracing::warn!(
            "{why}; the log continues in its current segment until that is full: free disk space"
        );
    }
}

impl Drop for SpareSegment {
    fn drop(&mut self) {
        // An error means that the thread has panicked, which is logged already.
        drop(self.thread.take().map(JoinHandle::join));
    }
}

fn complete(completion: Completion, result: io::Result<()>) {
    match completion {
        Completion::None => {}
        // An error means that the caller has gone.
        Completion::Caller(caller) => drop(caller.send(result)),
        Completion::Raft(flushed) => flushed.io_completed(result),
    }
}
