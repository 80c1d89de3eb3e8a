//! `restart`: stops and starts units and the instances of services, and runs jobs again.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::arguments::WaitLimit;
use crate::columns::is_global;
use crate::session::{CommandResult, Session};
use crate::targets::units_of;
use crate::units::lifecycle::{UnitError, names};
use crate::units::waiting::Goal;
use fleet_api::wire::JobState;
use fleet_api::wire::service_api::{Service, ServiceChange};
use fleet_api::wire::service_record::Runs;

/// Time for the engine to remove the instance of a job that has just ended.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Subject of one restart.
enum Step {
    Unit(String),
    Job(Box<Service>),
}

impl Session {
    /// Restarts one after the other, and no further after a failure.
    pub(crate) async fn restart(
        &mut self,
        units: &[String],
        wait_limit: WaitLimit,
    ) -> CommandResult {
        self.refuse_stacks("restart", units).await?;

        let (mut all, mut jobs) = (Vec::new(), Vec::new());
        for typed in units {
            match self.client.service(typed).await.ok().flatten() {
                Some(job) if job.is_job && self.means(typed, &job).await? => {
                    all.push(job.name.clone());
                    jobs.push(job);
                }
                Some(service) if !service.is_job && !service.instances.is_empty() => {
                    all.extend(units_of(&service));
                }
                Some(_) | None => all.push(typed.clone()),
            }
        }

        let mut steps = Vec::new();
        for name in names(&all) {
            match jobs.iter().position(|job| job.name == name) {
                Some(at) => steps.push(Step::Job(Box::new(jobs.swap_remove(at)))),
                None => steps.extend(self.step_for_unit(name).await?),
            }
        }

        for step in steps {
            match step {
                Step::Unit(name) => self.stop_and_start(&name, wait_limit).await?,
                Step::Job(job) => self.run_again(*job, wait_limit).await?,
            }
        }
        Ok(())
    }

    /// Returns `false` if an argument is the name of another unit than that of a job.
    async fn means(&mut self, typed: &str, job: &Service) -> CommandResult<bool> {
        Ok(self.unit(typed).await?.is_none_or(|unit| unit.name == job.name))
    }

    /// Restarts a global unit at once, and skips an inactive one.
    async fn step_for_unit(&mut self, name: String) -> CommandResult<Option<Step>> {
        let unit = match self.client.unit(&name).await {
            Ok(Some(unit)) => unit,
            Ok(None) => {
                return Err(self.failed("Error restarting units", &UnitError::Unknown(name)));
            }
            Err(error) => return Err(self.failed("Error restarting units", &error)),
        };

        if is_global(&unit) {
            self.restart_global(&unit).await?;
        } else if unit.current_state.unwrap_or_default() == JobState::Inactive {
            self.output.complain(format_args!("Unable to restart unit {name} in state inactive"));
        } else {
            return Ok(Some(Step::Unit(name)));
        }
        Ok(None)
    }

    async fn stop_and_start(&mut self, name: &str, wait_limit: WaitLimit) -> CommandResult {
        for (to, verb) in [(JobState::Loaded, "stop"), (JobState::Launched, "start")] {
            if let Err(error) = self.client.set_desired(name, to).await {
                return Err(self.failed("Error restarting units", &error));
            }
            self.wait_for(vec![name.to_owned()], Goal::State(to), verb, wait_limit).await?;
        }
        Ok(())
    }

    /// Waits for the end of the run that a scheduled job is asked for. Another one may come first.
    async fn follow_run(&mut self, name: &str, before: &Runs) -> CommandResult {
        let count = before.count + u64::from(before.is_running) + u64::from(before.is_asked);
        let why = loop {
            sleep(POLL_INTERVAL).await;
            let job = self.service(name).await?;
            match job.runs.filter(|_| !job.is_stopped && !job.schedule.is_empty()) {
                None => break "it is stopped, or has no schedule any more".to_owned(),
                Some(runs) if runs.count < count => {}
                Some(runs) if runs.has_failed => break runs.failure,
                Some(_) => {
                    self.output.line(format_args!("{name} has done its work"));
                    return Ok(());
                }
            }
        };
        Err(self.refuse(format_args!("{name}: {why}")))
    }

    /// Runs a job once more, and waits for its result.
    async fn run_again(&mut self, mut job: Service, wait_limit: WaitLimit) -> CommandResult {
        let (name, until) = (job.name.clone(), Instant::now() + REMOVAL_TIMEOUT);
        while job.next.is_none()
            && job.schedule.is_empty()
            && !job.instances.is_empty()
            && Instant::now() < until
        {
            sleep(POLL_INTERVAL).await;
            job = self.service(&name).await?;
        }

        let answer = self.client.change_service(&name, ServiceChange::Scale(1)).await;
        let job = self.found(&name, answer)?;
        self.output.line(format_args!("Running {name} again"));

        let follow = async {
            match job.runs.clone().filter(|_| !job.schedule.is_empty()) {
                Some(runs) => self.follow_run(&name, &runs).await,
                None => self.follow_rollout(job, wait_limit).await,
            }
        };
        let WaitLimit::AtMost(limit) = wait_limit else { return follow.await };
        let followed = timeout(limit, follow).await;
        followed.map_err(|_| {
            self.refuse(format_args!("Error waiting for units: timed out waiting for job {name}"))
        })?
    }
}
