//! The update engine: checks, installs, and remembers what the next boot has to prove.
//!
//! One task does all of this, one update at a time. Others see its [`Status`].

mod armed;
mod handle;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use self::armed::Cause;
pub use self::handle::EngineHandle;
pub use crate::engine::attempt::AttemptError;
use crate::engine::attempt::{self, Attempted};
use crate::engine::config::{Config, warn_of_bad_line};
use crate::engine::devices::{self, NoSlots};
use crate::engine::omaha::{self, Identity, UpdateServer};
use crate::engine::preferences::{self, Preference, Preferences};
use crate::engine::schedule::{Checked, Schedule};
use crate::engine::slots::{SlotError, Slots};
use crate::engine::status::{Operation, Status, UP_TO_DATE};
use crate::machine_tls;
use crate::wire::omaha::request::InstallSource;
use crate::wire::payload::key::TrustedKeys;
use base::clock::Clock;
use base::disk::Disk;
use base::durable_file::WriteError;
use base::exit::chain;
use base::host::Host;
use base::http::web::WebClient;
use base::image::{BadRootHash, RootHash};
use base::random::Random;
use base::tasks::blocking;

/// Error code for a system that did not boot.
const ROLLBACK_DETECTED: u32 = 44;

/// Longest wait for a complete boot. A system on trial reboots the machine earlier.
const BOOT_TIMEOUT: Duration = Duration::from_mins(15);
const BOOT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Time until the next attempt to report a failed version. Other machines may be about to install it.
const REPORT_INTERVAL: Duration = Duration::from_mins(2);

/// Time until a feed is fetched again that could not be used, in seconds. Its upload may have been under way.
const FEED_RETRY_SECONDS: u32 = 300;

/// Number of requests that may wait for the engine.
const COMMANDS_MAX: usize = 4;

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
    pub random: Arc<Random>,
}

/// Files of the engine.
#[derive(Debug, Clone)]
pub struct Paths {
    /// Directory of the preferences.
    pub preferences: PathBuf,
    /// File that exists from an update to the next boot.
    pub completed: PathBuf,
    /// File with the reason for which a system on trial rebooted the machine.
    pub boot_failure: PathBuf,
    /// Directory with the system extensions.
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
    Confirm(String, oneshot::Sender<Result<(), EngineError>>),
    Reset(oneshot::Sender<Result<(), EngineError>>),
    RollBack(oneshot::Sender<Result<String, EngineError>>),
}

/// Error of a request to the engine.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("an update is in progress")]
    Busy,
    /// The next boot starts a new system already.
    #[error("an update waits for the reboot")]
    NeedReboot,
    #[error("the update engine stops")]
    Stopped,
    /// The machine has no slots.
    #[error(transparent)]
    NoSlots(#[from] NoSlots),
    /// The kernel command line has no root hash.
    #[error("this machine does not run from a disk with two slots")]
    NoRootHash(#[from] BadRootHash),
    #[error("cannot read the kernel command line")]
    Cmdline(#[source] std::io::Error),
    #[error("cannot use `CERT_FILE` and `KEY_FILE` of update.conf")]
    Tls(#[source] std::io::Error),
    #[error(transparent)]
    Slot(#[from] SlotError),
    /// The state cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// The engine.
#[derive(Debug)]
pub struct Engine {
    seams: Seams,
    paths: Paths,
    preferences: Preferences,
    status: watch::Sender<Status>,
    commands: mpsc::Receiver<Command>,
    /// Tells that the settings have changed.
    reloaded: Arc<Notify>,
    /// Time between two checks that the server has asked for, in seconds. Zero for none.
    interval_seconds: u32,
}

/// Opens the slots of this machine. Blocks.
pub fn slots(seams: &Seams) -> Result<Slots, EngineError> {
    let cmdline = seams.host.kernel_command_line().map_err(EngineError::Cmdline)?;
    let root_hash = RootHash::from_cmdline(&cmdline)?;
    let devices = devices::find(&*seams.disk, &*seams.host)?;
    Ok(Slots::new(seams.disk.clone(), devices, root_hash))
}

impl Engine {
    /// Creates an engine and the access to it.
    pub fn new(seams: Seams, paths: Paths) -> (Self, EngineHandle) {
        let preferences = Preferences::new(&paths.preferences);
        let status = watch::Sender::new(Status::default());
        let (commands, received) = mpsc::channel(COMMANDS_MAX);
        let reloaded = Arc::new(Notify::new());
        let handle = EngineHandle {
            commands,
            reloaded: reloaded.clone(),
            status: status.clone(),
            seams: seams.clone(),
            preferences: preferences.clone(),
        };
        let engine = Self {
            seams,
            paths,
            preferences,
            status,
            commands: received,
            reloaded,
            interval_seconds: 0,
        };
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
        let news = self.preferences.get(Preference::Unreported).is_some()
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
                    Some(Command::Confirm(why, reply)) => {
                        let is_new = why.is_empty() || why != self.status.borrow().waits_for;
                        self.status.send_modify(|status| status.waits_for = why);
                        reply.send(if is_new { self.confirm().await } else { Ok(()) }).ok();
                        if self.armed().is_none() {
                            // The server may offer another version.
                            next = Instant::now();
                        }
                        continue;
                    }
                    Some(Command::Reset(reply)) => {
                        reply.send(self.reset(String::new()).await).ok();
                        next = next.max(Instant::now() + Schedule::first(&self.seams.random));
                        continue;
                    }
                    Some(Command::RollBack(reply)) => {
                        reply.send(self.roll_back().await).ok();
                        continue;
                    }
                    None => return,
                },
                () = self.reloaded.notified() => {
                    // Whoever starts an update may have mended its payload.
                    self.preferences.remove(Preference::BackoffExpiry).ok();
                    None
                }
                () = sleep_until(next) => None,
            };
            let checked = self.update(order, &stop).await;
            let has_news = self.preferences.get(Preference::Unreported).is_some();
            next = Instant::now()
                + if has_news {
                    REPORT_INTERVAL
                } else {
                    schedule.next(checked, &self.seams.random)
                };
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
            web: &self.seams.web,
            server: None,
            preferences: &self.preferences,
            status: &self.status,
            extensions: &self.paths.extensions,
            source: InstallSource::OnDemand,
            order: Order { file: Some(file), ..Order::default() },
            keys,
        };
        let version = attempt.run(stop).await?.version.unwrap_or_default();
        self.expect(&version, &config.version, &Cause::Person)?;
        Ok(version)
    }

    /// Waits until the running system is accepted. Before that, the other slot must not change.
    async fn wait_for_boot(&self) {
        let until = Instant::now() + BOOT_TIMEOUT;
        while Instant::now() < until {
            let seams = self.seams.clone();
            let is_accepted = move || {
                let slots = slots(&seams)?;
                let running = slots.status()?.into_iter().find(|slot| slot.running);
                let kernel = running.and_then(|slot| slot.kernel);
                if kernel.is_none_or(|kernel| kernel.tries.is_some()) {
                    return Ok(false);
                }
                slots.count_tries()?;
                Ok::<_, EngineError>(true)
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
    fn judge_boot(&self) -> Result<(), EngineError> {
        let running = Config::read(&*self.seams.host).version;
        if self.preferences.get(Preference::AlephVersion).is_none() {
            self.preferences.set(Preference::AlephVersion, &running)?;
        }
        let Some(expected) = self.preferences.get(Preference::ExpectedVersion) else {
            return Ok(());
        };
        if self.armed().is_some() {
            self.status.send_modify(|status| {
                status.operation = Operation::UpdatedNeedReboot;
                status.version = expected;
            });
            return Ok(());
        }
        if expected == running {
            info!(version = running, "the update is complete");
            let former = self.preferences.get(Preference::PreviousVersion).unwrap_or_default();
            self.preferences.set(Preference::FormerVersion, former)?;
        } else {
            let reason = std::fs::read_to_string(&self.paths.boot_failure);
            let reason = reason.map_or(NO_BOOT.to_owned(), |text| text.trim().to_owned());
            error!(version = expected, running, reason, "the machine fell back to its old system");
            self.preferences.set(Preference::RejectedVersion, &expected)?;
            self.preferences.set(Preference::Fallback, format_args!("{expected}: {reason}"))?;
            self.preferences.set(
                Preference::Unreported,
                format_args!("{ROLLBACK_DETECTED} {expected}: {reason}"),
            )?;
        }
        self.preferences.remove(Preference::ExpectedVersion)?;
        preferences::remove(&self.paths.boot_failure).ok();
        Ok(())
    }

    /// Checks for an update and installs it. Without an order it is a scheduled check.
    async fn update(&mut self, order: Option<Order>, stop: &CancellationToken) -> Checked {
        warn_of_bad_line(&*self.seams.host);
        let config = Config::read(&*self.seams.host);
        let answered = Checked::Answered { interval_seconds: self.interval_seconds };
        if let Err(error) = self.confirm().await {
            error!("{}", chain(&error));
        }
        let is_armed = self.status.borrow().operation == Operation::UpdatedNeedReboot;
        self.status.send_modify(|status| {
            status.start = config.orders.start;
            status.offer.take_if(|_| !is_armed);
            if !is_armed && config.server.is_some() {
                status.operation = Operation::CheckingForUpdate;
            }
        });
        if is_armed {
            return answered;
        }
        let (web, server) = match self.server(&config) {
            Ok(found) => found,
            Err(error) => {
                error!("{}", chain(&error));
                self.idle(chain(&error));
                return answered;
            }
        };
        let source =
            if order.is_some() { InstallSource::OnDemand } else { InstallSource::Scheduler };
        self.report_unreported(server.as_ref(), source).await;
        let order = order.unwrap_or_default();
        let cause = if order.version.is_some() || order.file.is_some() {
            Cause::Person
        } else {
            Cause::Offer
        };
        let attempt = attempt::Attempt {
            seams: &self.seams,
            config: &config,
            web: &web,
            server: server.as_ref(),
            preferences: &self.preferences,
            status: &self.status,
            extensions: &self.paths.extensions,
            source,
            order,
            keys: None,
        };
        let result = tokio::select! {
            biased;
            () = stop.cancelled() => return answered,
            result = attempt.run(stop) => result,
        };
        match result {
            Ok(Attempted { interval_seconds, version }) => {
                self.interval_seconds = interval_seconds;
                match version
                    .map(|version| (self.expect(&version, &config.version, &cause), version))
                {
                    None => self.idle(UP_TO_DATE.to_owned()),
                    Some((Ok(()), version)) => {
                        info!(version, "the next boot starts the new system");
                    }
                    Some((Err(error), _)) => {
                        error!("{}", chain(&error));
                        self.idle(chain(&error));
                    }
                }
                Checked::Answered { interval_seconds }
            }
            Err(error) => {
                self.report_failure(&error, server.as_ref(), source).await;
                self.idle(chain(&error));
                if matches!(error, AttemptError::Feed(_)) {
                    return Checked::Answered { interval_seconds: FEED_RETRY_SECONDS };
                }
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
        let (code, reason) = (error.code(), chain(error));
        if !server.report(source, omaha::failure(code, reason.clone())).await && error.is_lasting()
        {
            self.preferences.set(Preference::Unreported, format_args!("{code} {reason}")).ok();
        }
    }

    /// Reports a failed version that the server has not heard of yet.
    async fn report_unreported(&self, server: Option<&UpdateServer>, source: InstallSource) {
        let Some(text) = self.preferences.get(Preference::Unreported) else { return };
        let (code, reason) = text.split_once(' ').unwrap_or_default();
        let event = omaha::failure(code.parse().unwrap_or(ROLLBACK_DETECTED), reason.to_owned());
        if let Some(server) = server
            && !server.report(source, event).await
        {
            return;
        }
        if let Err(error) = self.preferences.remove(Preference::Unreported) {
            warn!("{}", chain(&error));
        }
    }

    fn idle(&self, failure: String) {
        self.status.send_modify(|status| {
            let Status { last_checked, offer, start, .. } = std::mem::take(status);
            *status = Status { last_checked, failure, offer, start, ..Status::default() };
        });
    }

    /// Returns the client with the certificates of this machine, and the server if there is one.
    fn server(
        &self,
        config: &Config,
    ) -> Result<(Arc<WebClient>, Option<UpdateServer>), EngineError> {
        let Seams { host, web, .. } = &self.seams;
        let web =
            machine_tls::client(web, &**host, config.tls.clone()).map_err(EngineError::Tls)?;
        let identity = Identity {
            machine_id: host.machine_id().unwrap_or_default(),
            boot_id: host.boot_id(),
            aleph_version: self.preferences.get(Preference::AlephVersion).unwrap_or_default(),
        };
        let server = UpdateServer::of(config, identity, &web);
        Ok((web, server))
    }
}

#[cfg(test)]
mod feed_tests;
#[cfg(test)]
mod fifty;
#[cfg(test)]
mod tests;
