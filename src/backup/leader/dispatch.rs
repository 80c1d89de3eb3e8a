//! Starts the job of a stack or the work that is due, shows its progress, and cleans up after it.

use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::error::{BackupError, Result, refused};
use crate::leader::schedule::Due;
use crate::leader::work::{RETRY_DELAY, Work};
use crate::leader::{back_up, ending, handover, leftovers, moving, removal, restore, upkeep};
use fleet_api::wire::backups::{Action, Cause, Job, JobPhase, Retry, Source};
use rpc::wire::trust::SECRETS;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

impl Work<'_> {
    pub(super) async fn run(&self, stop: &CancellationToken) {
        let work = async {
            if self.is_job {
                Box::pin(self.run_job()).await
            } else {
                Box::pin(self.run_due()).await
            }
        };
        let ended = stop.run_until_cancelled(work).await.unwrap_or(Err(BackupError::Cancelled));
        if let Err(error) = &ended {
            tracing::warn!(stack = self.stack, why = error.sentence(), "work has failed");
            self.result.lock().failure = error.sentence();
        }
        if self.is_job && matches!(ended, Err(BackupError::Cancelled)) {
            let last = self.progress.lock().0.clone();
            self.warn_all(format!("has a command cancelled at this step: {last}")).await;
        }

        // Units wait for this, so only the end of the term ends it.
        while let Err(error) = self.finish().await {
            tracing::warn!(stack = self.stack, why = error.sentence(), "cannot clean up");
            sleep(RETRY_DELAY).await;
        }
    }

    async fn run_due(&self) -> Result<()> {
        let mut state = self.state().await?;
        let (roll, now) = (self.leader.roll.lock().clone(), self.now());
        if state.catalog.data.is_empty() && state.catalog.points.is_empty() {
            state.catalog.is_found |= roll.unknown_stacks().any(|stack| stack == self.stack);
        }

        let due = state.due(self.stack, &self.machines.lock(), &roll, now);
        if state.gap(self.stack, &roll, now).is_none() {
            state.catalog.fills = Retry::default();
        }
        match due {
            Some(Due::Backup) => back_up::run(self, &mut state, Cause::Schedule).await,
            Some(Due::Fill(gap)) => upkeep::close(self, &mut state, &gap).await,
            Some(Due::Check) => upkeep::check(self, &mut state, upkeep::Extent::Daily).await,
            Some(Due::Record) => self.save(&mut state).await,
            None => Ok(()),
        }
    }

    async fn run_job(&self) -> Result<()> {
        let Job { action, phase, .. } = self
            .update(|job| {
                if job.phase == JobPhase::Waiting {
                    job.phase = JobPhase::Running;
                }
            })
            .await?;

        let work = async {
            match (phase, action.restore()) {
                (JobPhase::Waiting, _) => Box::pin(self.begin(&action)).await,
                (JobPhase::Committed(handover), Some(request)) => {
                    Box::pin(restore::resume(self, request, handover)).await
                }
                (JobPhase::Committed(handover), None) => {
                    Box::pin(moving::resume(self, handover)).await
                }
                (JobPhase::Running | JobPhase::Ended(_), _) => refused(
                    "the member that led it has gone; no live data is changed, so repeat the command",
                ),
            }
        };
        let ended = tokio::select! {
            biased;
            ended = work => ended,
            never = self.show_progress() => match never {},
        };

        let is_told =
            action.restore().is_some() || matches!(action, Action::Move { .. } | Action::End);
        let has_question = self.result.lock().question.is_some();
        if let Some(error) = ended.as_ref().err().filter(|_| is_told && !has_question) {
            self.warn_all(format!("has a failed {}: {}", action.noun(), error.sentence())).await;
        }
        ended
    }

    async fn begin(&self, action: &Action) -> Result<()> {
        let state = &mut self.state().await?;
        match action {
            Action::Backup(cause) => Box::pin(back_up::run(self, state, *cause)).await,
            Action::Find { until, is_foreign, only, of } => {
                let origin = restore::Origin::of(*is_foreign, of.as_deref());
                Box::pin(restore::find(self, state, (*until, only), origin)).await
            }
            Action::Restore(request) | Action::RestoreData(request) => {
                Box::pin(restore::run(self, state, request)).await
            }
            Action::Move { name, machine } => {
                Box::pin(moving::run(self, name, machine.as_deref())).await
            }
            Action::Check => Box::pin(upkeep::check(self, state, upkeep::Extent::All)).await,
            Action::Purge { place, is_forced } => {
                Box::pin(removal::purge(self, state, place.as_deref(), *is_forced)).await
            }
            Action::Vacate { machine } => Box::pin(removal::vacate(self, state, machine)).await,
            Action::Drop { name, machine } => {
                Box::pin(leftovers::drop_all(self, state, name, machine.as_deref())).await
            }
            Action::End => Box::pin(ending::run(self)).await,
            Action::Exported(copy) => {
                state.catalog.stranded.retain(|own| own != copy);
                self.save(state).await
            }
        }
    }

    async fn finish(&self) -> Result<()> {
        self.withdraw().await?;
        if !self.is_job {
            return Ok(());
        }
        handover::unlock(self.store, |id, _| id == self.id).await?;

        let result = self.result.lock().clone();
        match self.update(|job| job.phase = JobPhase::Ended(result.clone())).await {
            Ok(Job { action, .. })
                if action.restore().is_some_and(|it| it.is_foreign)
                    && result.question.is_none() =>
            {
                self.store.remove(&format!("{SECRETS}/{}", Source::secret_name(self.stack))).await
            }
            Ok(_) | Err(BackupError::Cancelled) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn show_progress(&self) -> ! {
        let mut shown = String::new();
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let text = match &*self.progress.lock() {
                (step, Some(percent)) => format!("{step}: {percent} %"),
                (step, None) => step.clone(),
            };
            if text != shown && self.update(|job| job.progress.clone_from(&text)).await.is_ok() {
                shown = text;
            }
        }
    }
}
