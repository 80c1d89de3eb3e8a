//! Shows the progress of a release, which the engine carries out.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::arguments::WaitLimit;
use crate::session::{CommandResult, Session};
use crate::stack::locks::goes_on;
use base::exit::Exit;
use fleet_api::wire::events::printable;
use fleet_api::wire::stack_api::Footing;
use fleet_api::wire::stack_record::{StackRecord, StackRelease, StackRollout, Stage};
use stacks::apply::apply;
use stacks::gather::Facts;
use stacks::members::SLACK;
use stacks::plan;

/// Interval between two looks at a stack's record. Most stages take a few rounds of the engine.
const INTERVAL: Duration = Duration::from_millis(25);

/// Release that a command watches.
#[derive(Debug, Clone, Copy)]
pub(super) struct Watched<'a> {
    pub(super) stack: &'a str,
    pub(super) number: u32,
    /// Longest time for one stage.
    pub(super) patience: Duration,
}

/// Returns `true` once the rollouts of the services have begun, on the way there or on the way back.
fn has_begun(rollout: &StackRollout) -> bool {
    !matches!(rollout.stage, Stage::Clearing | Stage::Starting)
}

impl Session {
    /// Shows a committed release to its end, and takes the steps after a success.
    pub(super) async fn watch(
        &mut self,
        facts: &Facts,
        record: &StackRecord,
        wait_limit: WaitLimit,
    ) -> CommandResult {
        let (stack, waits) = (&*facts.stack.name, wait_limit != WaitLimit::None);
        if let Some(next) = record.next() {
            let seconds = facts.state.members.iter().map(|member| member.service.patience).sum();
            let patience = Duration::from_secs(seconds) + SLACK;
            let watched = Watched { stack, number: next.number, patience };
            self.output.line(match next.returns_to {
                Some(earlier) => {
                    format!("Returning {stack} to release {earlier}, as release {}", next.number)
                }
                None => format!("Deploying release {} of {stack}", next.number),
            });

            if waits {
                let shown = self.show_release(facts, watched).await;
                shown.inspect_err(|_| facts.name_rescued_files(true, self))?;
            } else {
                // The next command of a script expects the new versions to be there.
                self.show_start(facts, watched).await?;
                self.output.line(goes_on(stack, next.number));
            }
        } else if let Some(number) = facts.returns_to {
            self.output.line(format_args!("{stack} already runs all of release {number}"));
        } else if waits {
            self.follow_services(facts, &StackRelease::default()).await?;
        }

        if waits {
            apply(&self.cluster(), &plan::follow_up(facts), self).await?;
        }
        self.sum_up(facts).await;
        Ok(())
    }

    async fn show_release(&mut self, facts: &Facts, watched: Watched<'_>) -> CommandResult {
        let release = self.show_start(facts, watched).await?;
        let followed = self.follow_services(facts, &release).await;
        let record = self.show_end(watched).await?;

        let Watched { stack, number, .. } = watched;
        if let Some(failed) = record.release(number).filter(|own| !own.failure.is_empty()) {
            return Err(self.show_failure(stack, &record, failed).await);
        }
        let [_, removed] = facts.state.removals(&facts.stack, facts.prunes);
        for unit in removed {
            self.output.line(format_args!("Destroyed {unit}"));
        }
        followed
    }

    /// Waits until the services have got their versions, and names those.
    async fn show_start(
        &mut self,
        facts: &Facts,
        watched: Watched<'_>,
    ) -> CommandResult<StackRelease> {
        let record = self.until(watched, |it| it.is_returning || has_begun(it)).await?;
        let release = record.release(watched.number).cloned().unwrap_or_default();

        let [removed, _] = facts.state.removals(&facts.stack, facts.prunes);
        for unit in removed.iter().filter(|_| !release.versions.is_empty()) {
            self.output.line(format_args!("Destroyed {unit}"));
        }
        for unit in facts.submitted().map(|service| service.unit.as_str()) {
            let Some(version) = release.versions.get(unit) else { continue };
            self.output.line(match release.returns_to {
                None => format!("Deploying version {version} of {unit}"),
                Some(_) => format!("Returning {unit} to version {version}"),
            });
        }
        Ok(release)
    }

    /// Shows each service until it is at rest, also after one has failed. A rollback answers only for those that it
    /// changes, or that are still returning from a release that was given up.
    async fn follow_services(&mut self, facts: &Facts, release: &StackRelease) -> CommandResult {
        let mut result = Ok(());
        for unit in facts.submitted().map(|service| service.unit.as_str()) {
            let version = release.versions.get(unit).copied();
            let mut changes = facts.history.record.changes.iter();
            let was_changed = changes.any(|change| change.unit == unit && change.old != change.new);
            if version.is_some() || was_changed || facts.returns_to.is_none() {
                result = result.and(self.follow_if_present(unit, version).await);
            }
        }
        result
    }

    /// The way back removes services.
    async fn follow_if_present(&mut self, unit: &str, version: Option<u32>) -> CommandResult {
        let Some(service) = self.told(self.cluster().service(unit).await)? else { return Ok(()) };
        self.follow_version(service, version).await
    }

    /// Waits for the end of a release, and shows its way back.
    pub(super) async fn show_end(&mut self, watched: Watched<'_>) -> CommandResult<StackRecord> {
        let record = self.until(watched, |it| it.is_returning && has_begun(it)).await?;
        for change in record.changes.iter().filter(|_| is_current(&record, watched)) {
            let service = self.told(self.cluster().service(&change.unit).await)?;
            let Some(next) = service.as_ref().and_then(|it| it.next.and(it.current())) else {
                continue;
            };
            if change.is_old(Some(next.hash)) {
                self.output
                    .line(format_args!("Returning {} to version {}", change.unit, next.number));
            }
            // The state of the whole stack is told at the end.
            self.follow_if_present(&change.unit, Some(next.number)).await.ok();
        }
        self.until(watched, |_| false).await
    }

    /// Returns the record once its rollout fulfils a rule, or has ended.
    async fn until(
        &mut self,
        watched: Watched<'_>,
        rule: impl Fn(&StackRollout) -> bool,
    ) -> CommandResult<StackRecord> {
        let Watched { stack, number, patience } = watched;
        let until = Instant::now() + patience;
        while Instant::now() < until {
            match self.client.stack(stack).await {
                Ok(Some(record))
                    if !is_current(&record, watched)
                        || record.rollout.as_ref().is_some_and(&rule) =>
                {
                    return Ok(record);
                }
                Ok(None) => return Err(self.refuse(format_args!("The stack {stack} is destroyed"))),
                // The work goes on while the daemon is away.
                Ok(Some(_)) | Err(_) => sleep(INTERVAL).await,
            }
        }
        Err(self.refuse(format_args!(
            "Release {number} of {stack} makes no progress\nhint: `corebox status` tells why; the cluster goes on when it can"
        )))
    }

    /// Returns the state in which its last release has left a stack, if that can be read.
    pub(super) async fn footing(&self, stack: &str) -> Option<Footing> {
        let all = self.client.stacks().await.ok()??;
        all.into_iter().find(|status| status.name == stack).map(|status| status.footing)
    }

    /// Says why a release has failed, and in which state that leaves the stack.
    async fn show_failure(
        &mut self,
        stack: &str,
        record: &StackRecord,
        StackRelease { number, failure, jobs_done, .. }: &StackRelease,
    ) -> Exit {
        self.output.complain(format_args!(
            "Release {number} of {stack} has failed: {}",
            printable(failure)
        ));
        for job in jobs_done {
            self.warn_of_job(job);
        }

        match (self.footing(stack).await, record.stable) {
            (Some(Footing::Old), Some(_)) => self.refuse(format_args!("{stack} runs as before")),
            (Some(Footing::Half(text)), Some(stable)) => self.refuse(format_args!(
                "{text}\nhint: deploy a fix, or return all of it by `corebox rollback {stack} {stable}`"
            )),
            (Some(Footing::Half(text)), None) => self.refuse(text),
            _ => Exit::Failure,
        }
    }
}

/// Returns `true` while a release is under way.
fn is_current(record: &StackRecord, watched: Watched<'_>) -> bool {
    record.next().is_some_and(|next| next.number == watched.number)
}
