//! Gives a job to the member that leads the backups, and follows it. The job goes on without this client.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::session::{CommandResult, Session};
use fleet_api::wire::backups::{Action, JOBS, Job, JobPhase, JobResult, LEADER, WAITING_TTL};
use fleet_api::wire::events::printable;
use rpc::document;
use rpc::keys::{Expect, Keys, KeysFailure, Write};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time without the store or a leader after which the command gives up.
const OUTAGE_TIMEOUT: Duration = Duration::from_mins(2);
/// Interval between two lines of progress, where there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Debug, thiserror::Error)]
pub(crate) enum JobError {
    #[error("this needs a cluster of `corebox cluster new`; use a context, or run it on a member")]
    NoStore,
    #[error(transparent)]
    Store(#[from] KeysFailure),
    #[error("a {noun} of {stack} runs, by {by}; `corebox data cancel {stack}` ends it")]
    Busy { noun: &'static str, stack: String, by: String },
    #[error(
        "cannot read the job that {stack} has; `corebox data cancel {stack} --force` removes it"
    )]
    Unreadable { stack: String, source: serde_json::Error },
    #[error("no member has taken it; `systemctl status corebox-backup` on a member tells why")]
    NotTaken,
    #[error("the member that leads the backups runs 0.3.0; update the members first")]
    OldLeader,
    #[error("it was cancelled")]
    Cancelled,
    #[error("no member leads the backups; see `corebox status` before you try again")]
    NoLeader,
}

impl base::exit::Hint for JobError {
    fn hint(&self) -> Option<String> {
        None
    }
}

impl Session {
    /// Runs a job, and prints its result.
    pub(crate) async fn job(&mut self, stack: &str, action: Action) -> CommandResult<JobResult> {
        let noun = action.noun();
        let result = self.try_job(stack, action).await?;
        self.conclude_job(stack, noun, result)
    }

    /// Runs a job. Its result may be a failure.
    pub(crate) async fn try_job(
        &mut self,
        stack: &str,
        action: Action,
    ) -> CommandResult<JobResult> {
        let failed = format!("Error in the {} of {stack}", action.noun());
        if action.is_new() {
            self.refuse_old_leader().await?;
        }

        let result = self.run_job(stack, action).await;
        result.map_err(|error| self.failed(&failed, &error))
    }

    pub(crate) async fn refuse_old_leader(&mut self) -> CommandResult {
        let is_old = self.has_old_leader().await?;
        if is_old { Err(self.failed("Error", &JobError::OldLeader)) } else { Ok(()) }
    }

    /// Returns `true` if a member of 0.3.0 leads the backups.
    pub(crate) async fn has_old_leader(&mut self) -> CommandResult<bool> {
        let Some(keys) = self.vault.as_ref().map(|vault| vault.keys.clone()) else {
            return Ok(false);
        };
        let leader = document::read(&*keys, LEADER).await;
        let leader = leader.map_err(|failure| self.failed("Error", &JobError::Store(failure)))?;
        let Some((id, _)) = leader else { return Ok(false) };

        // `HTTPS=` is the one mark that all later machines have.
        Ok(self.machines().await?.iter().any(|machine| machine.id == id && !machine.knows_sites))
    }

    pub(crate) fn conclude_job(
        &mut self,
        stack: &str,
        noun: &str,
        result: JobResult,
    ) -> CommandResult<JobResult> {
        for line in &result.lines {
            self.output.line(printable(line));
        }
        for warning in &result.warnings {
            self.output.complain(format_args!("WARNING: {}", printable(warning)));
        }
        if result.failure.is_empty() {
            return Ok(result);
        }
        Err(self
            .refuse(format_args!("Error in the {noun} of {stack}: {}", printable(&result.failure))))
    }

    async fn run_job(&mut self, stack: &str, action: Action) -> Result<JobResult, JobError> {
        let keys = self.vault.as_ref().ok_or(JobError::NoStore)?.keys.clone();
        let path = format!("{JOBS}/{stack}");

        let before = document::read(&*keys, &path).await?;
        let other = before.as_ref().map(|(text, _)| serde_json::from_str::<Job>(text)).transpose();
        let other =
            other.map_err(|source| JobError::Unreadable { stack: stack.to_owned(), source })?;
        if let Some(other) = other.filter(|other| !other.has_ended()) {
            let (noun, by) = (other.action.noun(), printable(&other.by));
            return Err(JobError::Busy { noun, stack: stack.to_owned(), by });
        }

        let lock = self.client.new_lock();
        let phase = JobPhase::Waiting;
        let job = Job { id: lock.holder, by: lock.by, action, phase, progress: String::new() };
        let expect = before.map_or(Expect::Absent, |(_, index)| Expect::Index(index));
        let write = Write::json(&job);
        keys.put(&path, write.with_ttl(WAITING_TTL).expecting(expect)).await?;

        let result = self.follow_job(&*keys, &path, &job.id).await;
        self.output.progress("");
        result
    }

    async fn follow_job(
        &mut self,
        keys: &dyn Keys,
        path: &str,
        id: &str,
    ) -> Result<JobResult, JobError> {
        let (mut is_taken, mut led_at, mut told_at) = (false, Instant::now(), Instant::now());
        loop {
            sleep(POLL_INTERVAL).await;
            let job = match document::parsed::<Job>(keys, path).await {
                Err(failure) if led_at.elapsed() > OUTAGE_TIMEOUT => return Err(failure.into()),
                Err(_) => continue,
                Ok(job) => job.filter(|job| job.id == id),
            };

            let job = job.ok_or(if is_taken { JobError::Cancelled } else { JobError::NotTaken })?;
            is_taken = job.phase != JobPhase::Waiting;
            if let JobPhase::Ended(result) = job.phase {
                return Ok(result);
            }

            let note = if job.progress.is_empty() { "" } else { " (goes on after Ctrl-C)" };
            self.output.progress(format_args!("{}{note}", printable(&job.progress)));
            if told_at.elapsed() > LINE_INTERVAL {
                told_at = Instant::now();
                if !io::stderr().is_terminal() && !job.progress.is_empty() {
                    self.output.complain(printable(&job.progress));
                }
                if matches!(document::read(keys, LEADER).await, Ok(Some(_))) {
                    led_at = Instant::now();
                } else if led_at.elapsed() > OUTAGE_TIMEOUT {
                    return Err(JobError::NoLeader);
                }
            }
        }
    }
}
