//! Keeps the lock of a transfer or a stack while its command works, and ends that work at a signal.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, timeout};

use crate::session::{CommandResult, Session};
use base::exit::Exit;
use fleet_api::client::{FleetClient, FleetError};
use fleet_api::wire::lock::{self, Lock, TTL};
use fleet_api::wire::service_api::{Service, ServiceChange};
use fleet_api::wire::stack::STACK_KEY;
use stacks::error::StackError;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(TTL.as_secs() / 6);
/// Timeout for freeing a lock, which expires anyway.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait behind other commands. A job may take an hour.
const QUEUE_TIMEOUT: Duration = Duration::from_hours(2);
const QUEUE_INTERVAL: Duration = Duration::from_millis(500);
/// Exit code after a signal, as a shell gives it for SIGINT.
pub(crate) const INTERRUPTED: Exit = Exit::Code(130);

/// Conduct of a command that finds another one at work on its stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Queue {
    Refuse,
    Wait,
}

/// Lock of this command.
#[derive(Debug)]
pub(crate) struct HeldLock {
    client: FleetClient,
    key: String,
    pub(crate) lock: Lock,
}

/// Reason why work under a lock has ended early.
#[derive(Debug)]
pub(crate) enum Interruption {
    Signal,
    /// The lock has expired, and another command has it.
    Lost(FleetError),
}

impl HeldLock {
    /// Does some work, and renews the lock meanwhile.
    pub(crate) async fn during<T>(&self, work: impl Future<Output = T>) -> Result<T, Interruption> {
        tokio::select! {
            biased;
            () = interrupted() => Err(Interruption::Signal),
            error = self.renew() => Err(Interruption::Lost(error)),
            done = work => Ok(done),
        }
    }

    /// Returns only if another command has the lock.
    async fn renew(&self) -> FleetError {
        loop {
            sleep(RENEWAL_INTERVAL).await;
            if let Err(error @ FleetError::Refused { code: 409, .. }) =
                self.client.lock(&self.key, &self.lock).await
            {
                return error;
            }
        }
    }

    pub(crate) async fn release(self) {
        timeout(RELEASE_TIMEOUT, self.client.unlock(&self.key, &self.lock)).await.ok();
    }
}

/// Waits for Ctrl-C or SIGTERM.
pub(crate) async fn interrupted() {
    // A handler stays for the life of its process, so nothing could end a hung test.
    if cfg!(test) {
        return std::future::pending().await;
    }

    let signals = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
    let (Ok(mut interrupt), Ok(mut terminate)) = signals else {
        return std::future::pending().await;
    };
    tokio::select! {
        biased;
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
}

/// Returns the sentence for a release that nobody watches.
pub(super) fn goes_on(stack: &str, number: u32) -> String {
    format!(
        "The cluster goes on with release {number}; `corebox history {stack}` shows its result, and `corebox rollback {stack}` cancels it"
    )
}

/// Returns `true` for a rollback during a deploy, whose command has the lock. A restore replaces no version: it destroys
/// its services first.
fn cancels_deploy(services: &[Service], change: ServiceChange) -> bool {
    change == ServiceChange::Rollback(None)
        && services.iter().any(|service| service.stable.is_some() && service.next.is_some())
}

impl Session {
    /// Takes a lock. `failure` begins the message if another command has it.
    pub(crate) async fn take_lock(
        &mut self,
        key: String,
        failure: &str,
    ) -> CommandResult<HeldLock> {
        let lock = self.client.new_lock();
        match self.client.lock(&key, &lock).await {
            Ok(()) => Ok(HeldLock { client: self.client.clone(), key, lock }),
            Err(FleetError::Refused { code: 404, .. }) => {
                Err(self.failed(failure, &StackError::Unsupported("knows no locks")))
            }
            Err(FleetError::Refused { code: 409, message }) => Err(self.refuse(format_args!(
                "{failure}: {message}\nhint: if that command has died, its lock ends within {} s{}",
                TTL.as_secs(),
                if lock::data_of(&key).is_none() {
                    "; `corebox deploy --wait` waits for it"
                } else {
                    ""
                },
            ))),
            Err(error) => Err(self.failed(failure, &error)),
        }
    }

    /// Does the work of a release under the lock of its stack; `failure` begins the message if it cannot have that. At a
    /// signal, it says what the cluster goes on with.
    pub(super) async fn releasing(
        &mut self,
        stack: &str,
        (queue, failure): (Queue, &str),
        work: impl AsyncFnOnce(&mut Self) -> CommandResult,
    ) -> CommandResult {
        self.client.become_patient();
        let held = match queue {
            Queue::Refuse => self.take_lock(lock::of_stack(stack), failure).await?,
            Queue::Wait => self.queue_for(stack, failure).await?,
        };

        let done = held.during(work(self)).await;
        let is_interrupted = done.is_err();
        let result = self.unless_interrupted(done);
        if is_interrupted
            && let Ok(Ok(Some(record))) = timeout(RELEASE_TIMEOUT, self.client.stack(stack)).await
            && let Some(next) = record.next()
        {
            self.output.complain(goes_on(stack, next.number));
        }

        if result.is_err()
            && let Ok(removed) = held.during(self.cluster().remove_preflights(stack)).await
        {
            self.told(removed).ok();
        }
        held.release().await;
        result
    }

    /// Takes the lock of a stack once no other command has it, and no release is under way.
    async fn queue_for(&mut self, stack: &str, failure: &str) -> CommandResult<HeldLock> {
        let (key, lock) = (lock::of_stack(stack), self.client.new_lock());
        let (until, mut told) = (Instant::now() + QUEUE_TIMEOUT, String::new());
        loop {
            // The lock comes first, so that no release begins after the look at the record.
            let record = async {
                self.client.lock(&key, &lock).await?;
                self.client.stack(stack).await
            };
            let obstacle = match record.await.map(|record| record?.next().map(|next| next.number)) {
                Ok(None) => return Ok(HeldLock { client: self.client.clone(), key, lock }),
                Ok(Some(number)) => {
                    self.client.unlock(&key, &lock).await.ok();
                    format!("release {number} is being deployed")
                }
                Err(FleetError::Refused { code: 409, message }) => message,
                Err(error) => return Err(self.failed(failure, &error)),
            };

            if Instant::now() >= until {
                return Err(self.refuse(format_args!("{failure}: after two hours, {obstacle}")));
            }
            if obstacle != told {
                self.output.line(format_args!("Waiting, since {obstacle}"));
                told = obstacle;
            }
            sleep(QUEUE_INTERVAL).await;
        }
    }

    /// Does the work of a change under the lock of the services' stack, so that it meets no deploy and no restore.
    pub(crate) async fn changing(
        &mut self,
        services: &[Service],
        change: ServiceChange,
        work: impl AsyncFnOnce(&mut Self) -> CommandResult,
    ) -> CommandResult {
        let stack = match services.first() {
            Some(first) if !cancels_deploy(services, change) => self
                .stored_file(&first.name)
                .await?
                .values("Unit", STACK_KEY)
                .next()
                .map(str::to_owned),
            Some(_) | None => None,
        };
        let Some(stack) = stack else { return work(self).await };

        let held =
            self.take_lock(lock::of_stack(&stack), &format!("Error changing {stack}")).await?;
        let done = held.during(work(self)).await;
        held.release().await;
        self.unless_interrupted(done)
    }

    /// Returns the result of [`HeldLock::during`], and says why the work has ended early.
    pub(crate) fn unless_interrupted(
        &mut self,
        done: Result<CommandResult, Interruption>,
    ) -> CommandResult {
        match done {
            Ok(result) => result,
            Err(Interruption::Lost(error)) => Err(self.failed("The lock has expired", &error)),
            Err(Interruption::Signal) => {
                self.output.complain("Interrupted");
                Err(INTERRUPTED)
            }
        }
    }
}
