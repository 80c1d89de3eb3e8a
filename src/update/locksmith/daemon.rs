//! Steps of the daemon: gives back the lock of the last reboot, then waits for an update and reboots.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use crate::locksmith::config::{Config, Strategy};
use crate::locksmith::coordinator::{Coordinator, State};
use crate::locksmith::machine::{Identity, Machine, MachineError, Update};
use crate::locksmith::turn::{Turn, TurnError};
use crate::wire::locksmith::Holder;
use base::backoff::Backoff;
use base::clock::Clock;
use base::exit::{Hint, chain};

/// Pauses between two attempts to get the lock.
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_PAUSE: Duration = Duration::from_mins(5);
/// Time for people on the machine to save their work.
const NOTICE: Duration = Duration::from_mins(5);
const NOTICE_TEXT: &str = "System reboot in 5 minutes!";
/// Longest sleep before a window, because the clock may change meanwhile.
const WINDOW_SLEEP_MAX: Duration = Duration::from_mins(10);
/// Interval at which a machine that waits for its window looks for an order not to.
const URGENCY_INTERVAL: Duration = Duration::from_secs(5);
/// Time for a boot with its health checks. A system on trial reboots the machine earlier.
const BOOT_TIMEOUT: Duration = Duration::from_mins(15);
/// Time within which a reboot ends this process.
const REBOOT_TIMEOUT: Duration = Duration::from_mins(10);

/// The daemon.
#[derive(Debug)]
pub struct Daemon {
    pub config: Config,
    pub machine: Arc<dyn Machine>,
    /// Facts about it.
    pub identity: Identity,
    /// Lock of its group.
    pub turn: Turn,
    pub clock: Arc<dyn Clock>,
}

/// Failure that ends the daemon.
#[derive(Debug, thiserror::Error)]
pub enum DaemonError {
    #[error(transparent)]
    Machine(#[from] MachineError),
    /// logind has accepted the reboot, and nothing happens.
    #[error("the machine did not reboot within {REBOOT_TIMEOUT:?}")]
    StillRunning,
}

impl Hint for DaemonError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Machine(MachineError::Update(_)) => {
                Some("`systemctl status update-engine` tells why it does not run".to_owned())
            }
            Self::Machine(_) | Self::StillRunning => None,
        }
    }
}

/// Reason for another attempt later.
#[derive(Debug, thiserror::Error)]
enum NotNow {
    /// No slot is free. `moment` is that of the attempt, for [`Turn::changed`].
    #[error("{why}")]
    NoSlot { moment: u64, why: String },
    #[error(transparent)]
    Turn(#[from] TurnError),
    #[error(transparent)]
    Machine(#[from] MachineError),
}

/// Use of the lock that a machine holds after a boot.
#[derive(Debug, Clone, PartialEq, Eq)]
enum AfterBoot {
    /// The reboot went well, or nobody knows its purpose.
    GiveBack,
    /// The reboot has not happened yet, or it is that of a clone.
    Keep,
    /// The machine has left its new version again.
    Report,
}

/// Decides about the lock that the machine holds.
fn after_boot(holder: Option<&Holder>, identity: &Identity) -> AfterBoot {
    match holder {
        Some(holder) if holder.is_clone_of(&identity.hardware) => AfterBoot::Keep,
        Some(holder) if !holder.boot_id.is_empty() && holder.boot_id == identity.boot_id => {
            AfterBoot::Keep
        }
        Some(holder)
            if !holder.version_after.is_empty()
                && holder.version_after != identity.version
                && holder.version_before == identity.version =>
        {
            AfterBoot::Report
        }
        Some(_) | None => AfterBoot::GiveBack,
    }
}

/// Decides about the lock that the machine holds for a reboot that does not happen.
fn after_cancel(holder: Option<&Holder>, identity: &Identity) -> AfterBoot {
    let is_foreign = holder.is_some_and(|holder| holder.is_clone_of(&identity.hardware));
    if is_foreign { AfterBoot::Keep } else { AfterBoot::GiveBack }
}

impl Daemon {
    /// Runs until the machine has rebooted.
    pub async fn run(&self, coordinator: &mut Coordinator) -> Result<(), DaemonError> {
        self.log_windows();
        let operation = self.machine.operation().await?;
        let strategy = self.config.strategy.name();
        info!("locksmithd starting currentOperation={operation:?} strategy={strategy:?}");
        coordinator.set(State::Running);
        let mut last_restart = pin!(self.end_restart());
        let mut has_ended = tokio::select! {
            biased;
            ended = &mut last_restart => ended.map(|()| true)?,
            () = sleep(BOOT_TIMEOUT) => {
                warn!("the boot is not complete; this machine keeps its lock, if it has one");
                false
            }
        };
        loop {
            // An update may repair a machine whose boot is never complete.
            let update = tokio::select! {
                biased;
                ended = &mut last_restart, if !has_ended => {
                    ended?;
                    has_ended = true;
                    continue;
                }
                update = self.machine.update() => update?,
            };
            coordinator.set(State::RebootPlanned);
            if self.restart(&update, coordinator).await? {
                info!("Reboot sent. Going to sleep.");
                sleep(REBOOT_TIMEOUT).await;
                return Err(DaemonError::StillRunning);
            }
            info!("the update was cancelled");
            coordinator.set(State::Running);
        }
    }

    fn log_windows(&self) {
        let Some((start, length)) = &self.config.window else {
            info!("No configured reboot window");
            return;
        };
        info!("Reboot window start is {start:?} and length is {length:?}");
        if let Some(next) = self.config.windows.next(self.clock.now()) {
            let [start, end] = [next.start, next.end].map(|time| self.config.windows.local(time));
            info!("Next window begins at {start} and ends at {end}");
        }
    }

    /// Returns `true` if the strategy needs the lock at present.
    async fn needs_lock(&self) -> Result<bool, MachineError> {
        match self.config.strategy {
            Strategy::EtcdLock => Ok(true),
            Strategy::Reboot | Strategy::Off => Ok(false),
            Strategy::BestEffort => self.machine.has_store().await,
        }
    }

    /// Gives back the lock from before the boot, once that is complete and the machine takes pods.
    pub async fn end_restart(&self) -> Result<(), MachineError> {
        self.machine.booted().await?;
        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        while let Err(why) = self.machine.resume().await {
            error!("{why}; this machine keeps its lock, if it has one");
            if let Ok(Some(holder)) = self.turn.holder().await
                && after_boot(Some(&holder), &self.identity) != AfterBoot::Keep
            {
                let holder = Holder { problem: format!("is back, but {why}"), ..holder };
                // The lock stays with this machine, also without its reason.
                self.turn.describe(&holder).await.ok();
            }
            sleep(backoff.next_wait()).await;
        }
        self.release(after_boot).await;
        Ok(())
    }

    /// Does with this machine's lock what `decide` says, however long the store is away.
    async fn release(&self, decide: fn(Option<&Holder>, &Identity) -> AfterBoot) {
        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        loop {
            let ended = async {
                if !self.needs_lock().await? {
                    return Ok(());
                }
                let holder = self.turn.holder().await?;
                match decide(holder.as_ref(), &self.identity) {
                    AfterBoot::Keep => {}
                    AfterBoot::GiveBack => {
                        if self.turn.give_back().await? {
                            info!("Unlocked existing lock for this machine");
                        }
                    }
                    AfterBoot::Report => self.report(holder.unwrap_or_default()).await?,
                }
                Ok::<_, NotNow>(())
            };
            let Err(why) = ended.await else { return };
            let pause = backoff.next_wait();
            warn!("Failed to unlock existing lock: {}. Retrying in {pause:?}.", chain(&why));
            sleep(pause).await;
        }
    }

    /// Keeps the lock, so that no other machine gets the version that has failed here.
    async fn report(&self, holder: Holder) -> Result<(), NotNow> {
        let (running, wanted) = (&self.identity.version, &holder.version_after);
        let failure = self.machine.failure().await.unwrap_or_default();
        let reason = failure.strip_prefix(&format!("{wanted}: ")).unwrap_or_default();
        let colon = if reason.is_empty() { "" } else { ": " };
        let problem = format!("is back with {running} instead of {wanted}{colon}{reason}");
        error!("this machine {problem}; it keeps the lock, and no other one reboots");
        Ok(self.turn.describe(&Holder { problem, ..holder }).await?)
    }

    /// Reboots as soon as everybody agrees. Returns `false` if the update was cancelled.
    async fn restart(
        &self,
        update: &Update,
        coordinator: &mut Coordinator,
    ) -> Result<bool, DaemonError> {
        // A free lock starts the waits for the machine anew.
        let [mut for_lock, mut for_machine] =
            [(); 2].map(|()| Backoff::new(FIRST_PAUSE, LONGEST_PAUSE));
        let (mut waits_for, mut may_hold) = (String::new(), false);
        loop {
            if !self.wait_for_window(update).await?
                || !self.machine.needs_restart(update, &waits_for).await?
            {
                if may_hold {
                    self.release(after_cancel).await;
                }
                return Ok(false);
            }
            let Err(why) = self.prepare(update, &mut may_hold).await else { break };
            let is_lock = matches!(why, NotNow::NoSlot { .. });
            let pause = if is_lock { &mut for_lock } else { &mut for_machine }.next_wait();
            warn!("Failed to acquire lock: {}. Retrying in {pause:?}.", chain(&why));
            waits_for = format!("{}{}", if is_lock { "lock: " } else { "" }, chain(&why));
            if !self.machine.needs_restart(update, &waits_for).await? {
                continue;
            }
            match why {
                NotNow::NoSlot { moment, .. } => tokio::select! {
                    biased;
                    () = self.turn.changed(moment) => {}
                    () = sleep(pause) => {}
                },
                // Our own attempt may have changed the lock.
                NotNow::Turn(_) | NotNow::Machine(_) => sleep(pause).await,
            }
        }
        let restarted = async {
            if !self.machine.needs_restart(update, "").await? {
                return Ok(false);
            }
            coordinator.set(State::Rebooting);
            self.machine.restart().await.map(|()| true)
        };
        let restarted = restarted.await;
        if !matches!(restarted, Ok(true)) {
            let (stayed, ()) =
                tokio::join!(biased; self.machine.stay(), self.release(after_cancel));
            stayed?;
        }
        Ok(restarted?)
    }

    /// Waits until the machine may reboot. Returns `false` if the update was cancelled.
    async fn wait_for_window(&self, update: &Update) -> Result<bool, MachineError> {
        let is_urgent =
            || self.machine.urgency().version_at(self.clock.now()) == Some(&*update.version);
        loop {
            let now = self.clock.now();
            let next = self.config.windows.next(now).filter(|next| !next.contains(now));
            let Some(next) = next.filter(|_| !is_urgent()) else {
                return Ok(true);
            };
            let waits_for =
                format!("window: it reboots at {}", self.config.windows.local(next.start));
            if !self.machine.needs_restart(update, &waits_for).await? {
                return Ok(false);
            }
            let wait = next.start.since(now);
            info!("Waiting for {wait:?} to reboot.");
            let ordered = async {
                while !is_urgent() {
                    sleep(URGENCY_INTERVAL).await;
                }
            };
            timeout(wait.min(WINDOW_SLEEP_MAX), ordered).await.ok();
        }
    }

    /// Gets the lock and prepares the machine. Sets `may_hold` before it asks for the lock, since the answer may be
    /// lost. After an error of the machine the lock is free again.
    async fn prepare(&self, update: &Update, may_hold: &mut bool) -> Result<(), NotNow> {
        self.machine.check_inhibitors().await?;
        let needs_lock = self.needs_lock().await?;
        if needs_lock {
            if !self.config.windows.is_always() && !self.machine.has_network_time() {
                self.turn.check_clock(self.clock.now()).await?;
            }
            let reason = match update.version.as_str() {
                "" => "reboot".to_owned(),
                version => format!("update to {version}"),
            };
            let holder = self.identity.holder(self.clock.now(), &reason, &update.version);
            let moment = self.turn.moment().await;
            *may_hold = true;
            let taken = self.turn.take(&holder).await;
            taken.map_err(|error| NotNow::NoSlot { moment, why: chain(&error) })?;
        }
        let check_members =
            async || if needs_lock { self.machine.check_members().await } else { Ok(()) };
        let prepared = async {
            check_members().await?;
            if self.machine.tell_people(NOTICE_TEXT).await? > 0 {
                sleep(NOTICE).await;
            }
            self.machine.prepare().await?;
            // Minutes may have passed.
            let checked = check_members().await;
            if checked.is_err() {
                self.machine.stay().await?;
            }
            checked
        };
        if let Err(error) = prepared.await {
            if needs_lock {
                self.turn.give_back().await?;
            }
            return Err(error.into());
        }
        Ok(())
    }
}

/// Takes charge of reboots on this machine.
pub fn claim(config: &Config) -> Result<Coordinator, super::coordinator::NotInCharge> {
    Coordinator::claim(Path::new(super::coordinator::PATH), config.strategy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_kept_until_the_new_version_runs() {
        let identity = Identity {
            boot_id: "now".to_owned(),
            version: "1.0.0".to_owned(),
            ..Identity::default()
        };
        let holder = |boot_id: &str, before: &str, after: &str| Holder {
            boot_id: boot_id.to_owned(),
            version_before: before.to_owned(),
            version_after: after.to_owned(),
            ..Holder::default()
        };
        let decide =
            |boot_id, before, after| after_boot(Some(&holder(boot_id, before, after)), &identity);
        assert_eq!(decide("now", "1.0.0", "2.0.0"), AfterBoot::Keep);
        assert_eq!(decide("before", "1.0.0", "2.0.0"), AfterBoot::Report);
        assert_eq!(decide("before", "0.9.0", "1.0.0"), AfterBoot::GiveBack);
        assert_eq!(decide("before", "1.0.0", ""), AfterBoot::GiveBack);
        assert_eq!(decide("", "", ""), AfterBoot::GiveBack);
        let other = Holder { hardware: vec!["1".to_owned()], ..Holder::default() };
        let clone = Identity { hardware: vec!["2".to_owned()], ..Identity::default() };
        assert_eq!(after_boot(Some(&other), &clone), AfterBoot::Keep);
        assert_eq!(after_boot(None, &identity), AfterBoot::GiveBack);
    }
}
