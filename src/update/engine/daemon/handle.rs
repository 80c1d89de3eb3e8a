//! Access to the engine from other tasks.

use std::sync::Arc;

use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::{Command, EngineError, Order, Seams, slots};
use crate::engine::config::Config;
use crate::engine::preferences::{Preference, Preferences};
use crate::engine::slots::SlotStatus;
use crate::engine::status::{Operation, Status};
use base::clock::Timestamp;
use base::tasks::blocking;

/// Access to the engine. Clones reach the same engine.
#[derive(Debug, Clone)]
pub struct EngineHandle {
    pub(super) commands: mpsc::Sender<Command>,
    pub(super) reloaded: Arc<Notify>,
    pub(super) status: watch::Sender<Status>,
    pub(super) seams: Seams,
    pub(super) preferences: Preferences,
}

impl EngineHandle {
    /// Returns the status and its changes.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// Returns the machine's settings, with the last day on which its packages were current, and its time.
    pub fn config_and_time(&self) -> (Config, Timestamp) {
        let mut config = Config::read(&*self.seams.host);
        let of_feed = self.preferences.get_for(Preference::PackagesDate, &config.version);
        config.packages_date = config.packages_date.max(of_feed.unwrap_or_default());
        (config, self.seams.clock.now())
    }

    /// Lets the engine follow changed settings, as soon as it has ended its present work.
    pub fn reload(&self) {
        self.reloaded.notify_one();
    }

    /// Starts an update, and does not wait for it. The status changes before this returns.
    pub fn update(&self, order: Order) -> Result<(), EngineError> {
        let begins = self.status.send_if_modified(|status| {
            let is_idle = status.operation == Operation::Idle;
            if is_idle {
                status.operation = Operation::CheckingForUpdate;
                status.failure.clear();
            }
            is_idle
        });
        if !begins {
            let needs_reboot = self.status.borrow().operation == Operation::UpdatedNeedReboot;
            return Err(if needs_reboot { EngineError::NeedReboot } else { EngineError::Busy });
        }
        let sent = self.commands.try_send(Command::Update(order));
        sent.map_err(|_| {
            self.status.send_modify(|status| status.operation = Operation::Idle);
            EngineError::Busy
        })
    }

    /// Asks the server if an installed update is still offered, and cancels it if not. `waits_for` is the reason
    /// why its reboot waits. The server is not asked twice for the same one, unless it is empty.
    pub async fn confirm(&self, waits_for: String) -> Result<(), EngineError> {
        if self.status.borrow().operation != Operation::UpdatedNeedReboot {
            return Ok(());
        }
        self.ask(|reply| Command::Confirm(waits_for, reply)).await?
    }

    /// Cancels an update that the next boot would start.
    pub async fn reset(&self) -> Result<(), EngineError> {
        self.ask(Command::Reset).await?
    }

    /// Lets the next boot start the system of the other slot. Returns its version.
    pub async fn roll_back(&self) -> Result<String, EngineError> {
        self.ask(Command::RollBack).await?
    }

    /// Lets the machine follow its group again.
    pub async fn unpin(&self) -> Result<(), EngineError> {
        let preferences = self.preferences.clone();
        Ok(blocking(move || preferences.remove(Preference::PinnedVersion)).await?)
    }

    /// Returns the last version that did not boot, with the reason.
    pub async fn fallback(&self) -> Option<String> {
        let preferences = self.preferences.clone();
        blocking(move || preferences.get(Preference::Fallback)).await
    }

    /// Returns the status of both slots, and the pinned version.
    pub async fn slots(&self) -> Result<([SlotStatus; 2], Option<String>), EngineError> {
        let (seams, preferences) = (self.seams.clone(), self.preferences.clone());
        let read =
            move || Ok((slots(&seams)?.status()?, preferences.get(Preference::PinnedVersion)));
        blocking(read).await
    }

    async fn ask<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> Command,
    ) -> Result<T, EngineError> {
        let operation = self.status.borrow().operation;
        if !matches!(operation, Operation::Idle | Operation::UpdatedNeedReboot) {
            return Err(EngineError::Busy);
        }
        let (reply, answer) = oneshot::channel();
        self.commands.try_send(command(reply)).map_err(|_| EngineError::Busy)?;
        answer.await.map_err(|_| EngineError::Stopped)
    }
}
