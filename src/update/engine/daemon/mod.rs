//! The update engine: checks, installs, and remembers what the next boot has to prove.
//!
//! One task does all of this, one update at a time. Others see its [`Status`].

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

pub use crate::engine::attempt::AttemptError;
use crate::engine::attempt::{self, Attempted};
use crate::engine::config::Config;
use crate::engine::devices::{self, NoSlots};
use crate::engine::omaha::{self, Identity, UpdateServer};
use crate::engine::preferences::{self, Preference, Preferences};
use crate::engine::schedule::{Checked, Schedule};
use crate::engine::slots::{SlotError, SlotStatus, Slots};
use crate::engine::status::{Operation, Status};
use crate::wire::omaha::request::InstallSource;
use crate::wire::payload::key::TrustedKeys;
use base::clock::Clock;
use base::disk::Disk;
use base::durable_file::{self, Attributes, WriteError};
use base::exit::chain;
use base::host::Host;
use base::http::web::WebClient;
use base::image::{BadRootHash, RootHash};
use base::random::Random;
use base::tasks::blocking;

/// Error code for a system that did not boot.
const ROLLBACK_DETECTED: u32 = 44;

/// Longest wait for a complete boot. A system on trial restarts the machine earlier.
const BOOT_DEADLINE: Duration = Duration::from_mins(15);
const BOOT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reason if the new system left none.
const NO_BOOT: &str = "the new system did not complete a boot";

/// Services that the engine uses.
#[derive(Debug, Clone)]
pub struct Seams {
    /// Disk of this machine.
    pub disk: Arc<dyn Disk>,
    /// This machine.
    pub host: Arc<dyn Host>,
    /// Client for update servers.
    pub web: Arc<WebClient>,
    /// Wall clock.
    pub clock: Arc<dyn Clock>,
    /// Random numbers.
    pub random: Arc<Random>,
}

/// Files of the engine.
#[derive(Debug, Clone)]
pub struct Paths {
    /// Folder of the preferences.
    pub preferences: PathBuf,
    /// File that exists from an update to the next boot.
    pub completed: PathBuf,
    /// File with the reason for which a system on trial restarted the machine.
    pub boot_failure: PathBuf,
    /// Folder with the system extensions.
    pub extensions: PathBuf,
}

impl Default for Paths {
    fn default() -> Self {
        Self {
            preferences: "/var/lib/update_engine/prefs".into(),
            completed: "/run/update_engine_autoupdate_completed".into(),
            boot_failure: "/var/lib/update_engine/boot-failure".into(),
            extensions: "/var/lib/extensions".into(),
        }
    }
}

/// Update that somebody asked for.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Order {
    /// Version, or `None` for the current version of the group.
    pub version: Option<String>,
    /// File with the payload, instead of a server.
    pub file: Option<PathBuf>,
    /// `true` if the machine stays on this version.
    pub pin: bool,
}

/// Request to the engine.
#[derive(Debug)]
enum Command {
    Update(Order),
    Reset(oneshot::Sender<Result<(), EngineError>>),
    RollBack(oneshot::Sender<Result<String, EngineError>>),
}

/// Error of a request to the engine.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// An update is in progress.
    #[error("an update is in progress")]
    Busy,
    /// The next boot starts a new system already.
    #[error("an update waits for the reboot")]
    NeedReboot,
    /// The engine stops.
    #[error("the update engine stops")]
    Stopped,
    /// The machine has no slots.
    #[error(transparent)]
    NoSlots(#[from] NoSlots),
    /// The kernel command line has no root hash.
    #[error("this machine does not run from a disk with two slots")]
    NoRootHash(#[from] BadRootHash),
    /// The kernel command line cannot be read.
    #[error("cannot read the kernel command line")]
    Cmdline(#[source] std::io::Error),
    /// The slots cannot be changed.
    #[error(transparent)]
    Slot(#[from] SlotError),
    /// The state cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Access to the engine. Clones reach the same engine.
#[derive(Debug, Clone)]
pub struct EngineHandle {
    commands: mpsc::Sender<Command>,
    status: watch::Sender<Status>,
    seams: Seams,
    preferences: Preferences,
}

/// The engine.
#[derive(Debug)]
pub struct Engine {
    seams: Seams,
    paths: Paths,
    preferences: Preferences,
    status: watch::Sender<Status>,
    commands: mpsc::Receiver<Command>,
    /// Version that fell back, and the reason, until the server knows.
    fallen: Option<(String, String)>,
}

/// Opens the slots of this machine. Blocks.
pub fn slots(seams: &Seams) -> Result<Slots, EngineError> {
    let cmdline = seams.host.kernel_command_line().map_err(EngineError::Cmdline)?;
    let root_hash = RootHash::from_cmdline(&cmdline)?;
    let devices = devices::find(&*seams.disk, &*seams.host)?;
    Ok(Slots::new(seams.disk.clone(), devices, root_hash))
}

impl EngineHandle {
    /// Returns the status and its changes.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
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

impl Engine {
    /// Creates an engine and the access to it.
    pub fn new(seams: Seams, paths: Paths) -> (Self, EngineHandle) {
        let preferences = Preferences::new(&paths.preferences);
        let status = watch::Sender::new(Status::default());
        let (commands, received) = mpsc::channel(1);
        let handle = EngineHandle {
            commands,
            status: status.clone(),
            seams: seams.clone(),
            preferences: preferences.clone(),
        };
        let engine = Self { seams, paths, preferences, status, commands: received, fallen: None };
        (engine, handle)
    }

    /// Runs the engine until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = self.wait_for_boot() => {}
        }
        // A system on trial must not call itself complete.
        if let Err(error) = self.judge_boot() {
            error!("{}", chain(&error));
        }
        let mut schedule = Schedule::new();
        // A server that waits for the result of an update hears from the machine at once.
        let news = self.fallen.is_some()
            || self.preferences.get(Preference::PreviousVersion).is_some_and(|old| !old.is_empty());
        let mut next = Instant::now();
        if !news {
            next += Schedule::first(&self.seams.random);
        }
        loop {
            let order = tokio::select! {
                biased;
                () = stop.cancelled() => return,
                command = self.commands.recv() => match command {
                    Some(Command::Update(order)) => Some(order),
                    Some(Command::Reset(reply)) => {
                        reply.send(self.reset().await).ok();
                        continue;
                    }
                    Some(Command::RollBack(reply)) => {
                        reply.send(self.roll_back().await).ok();
                        continue;
                    }
                    None => return,
                },
                () = sleep_until(next) => None,
            };
            let checked = self.update(order, &stop).await;
            next = Instant::now() + schedule.next(checked, &self.seams.random);
        }
    }

    /// Installs the payload in a file, on a machine that runs no engine. Returns its version.
    pub async fn install_file(
        self,
        file: PathBuf,
        keys: Option<TrustedKeys>,
        stop: &CancellationToken,
    ) -> Result<String, AttemptError> {
        let config = Config::read(&*self.seams.host);
        let attempt = attempt::Attempt {
            seams: &self.seams,
            config: &config,
            server: None,
            preferences: &self.preferences,
            status: &self.status,
            extensions: &self.paths.extensions,
            source: InstallSource::OnDemand,
            order: Order { file: Some(file), ..Order::default() },
            keys,
        };
        let version = attempt.run(stop).await?.version.unwrap_or_default();
        self.expect(&version, &config.version)?;
        Ok(version)
    }

    /// Waits until the running system is accepted. Before that, the other slot must not change.
    async fn wait_for_boot(&self) {
        let until = Instant::now() + BOOT_DEADLINE;
        while Instant::now() < until {
            let seams = self.seams.clone();
            let is_accepted = move || {
                let slots = slots(&seams)?.status()?;
                let running = slots.into_iter().find(|slot| slot.running);
                let kernel = running.and_then(|slot| slot.kernel);
                Ok::<_, EngineError>(kernel.is_some_and(|kernel| kernel.tries.is_none()))
            };
            match blocking(is_accepted).await {
                Ok(true) | Err(EngineError::NoSlots(_) | EngineError::NoRootHash(_)) => return,
                // The kernel images can be read after the boot.
                Ok(false) | Err(_) => sleep(BOOT_POLL_INTERVAL).await,
            }
        }
        warn!("the boot is not complete yet");
    }

    /// Finds out if the last update has proved itself.
    fn judge_boot(&mut self) -> Result<(), EngineError> {
        let running = Config::read(&*self.seams.host).version;
        if self.preferences.get(Preference::AlephVersion).is_none() {
            self.preferences.set(Preference::AlephVersion, &running)?;
        }
        let Some(expected) = self.preferences.get(Preference::ExpectedVersion) else {
            return Ok(());
        };
        if self.paths.completed.exists() {
            self.status.send_modify(|status| {
                status.operation = Operation::UpdatedNeedReboot;
                status.version = expected;
            });
            return Ok(());
        }
        if expected == running {
            info!(version = running, "the update is complete");
            self.preferences.remove(Preference::ExpectedVersion)?;
        } else {
            let reason = std::fs::read_to_string(&self.paths.boot_failure);
            let reason = reason.map_or(NO_BOOT.to_owned(), |text| text.trim().to_owned());
            error!(version = expected, running, reason, "the machine fell back to its old system");
            self.preferences.set(Preference::RejectedVersion, &expected)?;
            self.preferences.set(Preference::Fallback, format_args!("{expected}: {reason}"))?;
            self.fallen = Some((expected, reason));
        }
        Ok(())
    }

    /// Checks for an update and installs it. Without an order it is a scheduled check.
    async fn update(&mut self, order: Option<Order>, stop: &CancellationToken) -> Checked {
        let config = Config::read(&*self.seams.host);
        let server = UpdateServer::of(&config, self.identity(), &self.seams.web);
        let source =
            if order.is_some() { InstallSource::OnDemand } else { InstallSource::Scheduler };
        if let Some(((version, reason), server)) = self.fallen.clone().zip(server.as_ref()) {
            let reason = format!("{version}: {reason}");
            server.report(source, omaha::failure(ROLLBACK_DETECTED, reason)).await;
            self.fallen = None;
            self.forget(Preference::ExpectedVersion);
            preferences::remove(&self.paths.boot_failure).ok();
        }
        let answered = Checked::Answered { interval_seconds: 0 };
        if self.status.borrow().operation == Operation::UpdatedNeedReboot {
            if let (None, Some(server)) = (&order, &server) {
                server.ping().await.ok();
            }
            return answered;
        }
        let attempt = attempt::Attempt {
            seams: &self.seams,
            config: &config,
            server: server.as_ref(),
            preferences: &self.preferences,
            status: &self.status,
            extensions: &self.paths.extensions,
            source,
            order: order.unwrap_or_default(),
            keys: None,
        };
        let result = tokio::select! {
            biased;
            () = stop.cancelled() => return answered,
            result = attempt.run(stop) => result,
        };
        match result {
            Ok(Attempted { interval_seconds, version: None }) => {
                self.idle("the server has no update".to_owned());
                Checked::Answered { interval_seconds }
            }
            Ok(Attempted { interval_seconds, version: Some(version) }) => {
                match self.expect(&version, &config.version) {
                    Ok(()) => info!(version, "the next boot starts the new system"),
                    Err(error) => error!("{}", chain(&error)),
                }
                Checked::Answered { interval_seconds }
            }
            Err(error) => {
                self.report_failure(&error, server.as_ref(), source).await;
                self.idle(chain(&error));
                if error.is_overload() { Checked::Overloaded } else { answered }
            }
        }
    }

    async fn report_failure(
        &self,
        error: &AttemptError,
        server: Option<&UpdateServer>,
        source: InstallSource,
    ) {
        warn!(code = error.code(), "no update: {}", chain(error));
        let Some(server) = server.filter(|_| error.is_reported()) else { return };
        self.status.send_modify(|status| status.operation = Operation::ReportingErrorEvent);
        server.report(source, omaha::failure(error.code(), chain(error))).await;
    }

    /// Remembers the version that the next boot has to start.
    fn expect(&self, version: &str, running: &str) -> Result<(), WriteError> {
        self.preferences.set(Preference::PreviousVersion, running)?;
        self.preferences.set(Preference::ExpectedVersion, version)?;
        self.preferences.remove(Preference::Fallback)?;
        durable_file::replace(&self.paths.completed, b"", Attributes::default())?;
        self.status.send_modify(|status| {
            status.operation = Operation::UpdatedNeedReboot;
            status.progress = 0.0;
            version.clone_into(&mut status.version);
        });
        Ok(())
    }

    async fn reset(&self) -> Result<(), EngineError> {
        if self.status.borrow().operation == Operation::UpdatedNeedReboot {
            let seams = self.seams.clone();
            blocking(move || slots(&seams)?.clear().map(drop).map_err(EngineError::from)).await?;
            self.preferences.remove(Preference::ExpectedVersion)?;
            let path = self.paths.completed.clone();
            preferences::remove(&path).map_err(|source| WriteError { path, source })?;
        }
        self.idle(String::new());
        Ok(())
    }

    async fn roll_back(&self) -> Result<String, EngineError> {
        let seams = self.seams.clone();
        let name = blocking(move || Ok::<_, EngineError>(slots(&seams)?.roll_back()?)).await?;
        let running = Config::read(&*self.seams.host).version;
        // Otherwise the next check would install it again.
        self.preferences.set(Preference::RejectedVersion, &running)?;
        self.expect(&name.version, &running)?;
        info!(version = name.version, "the next boot starts the other system");
        Ok(name.version)
    }

    fn idle(&self, failure: String) {
        self.status.send_modify(|status| {
            *status = Status { last_checked: status.last_checked, failure, ..Status::default() };
        });
    }

    fn forget(&self, name: Preference) {
        if let Err(error) = self.preferences.remove(name) {
            warn!("{}", chain(&error));
        }
    }

    fn identity(&self) -> Identity {
        Identity {
            machine_id: self.seams.host.machine_id().unwrap_or_default(),
            boot_id: self.seams.host.boot_id(),
            aleph_version: self.preferences.get(Preference::AlephVersion).unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests;
