//! One attempt to update: check, download, verify, arm. The update server hears of each step.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::engine::config::{Config, NoKeys, trusted_keys};
use crate::engine::daemon::{EngineError, Order, Seams, slots};
use crate::engine::download::{Download, WebSource};
use crate::engine::extensions::{ExtensionError, Extensions, Origin};
use crate::engine::feed::{FeedClient, FeedError};
use crate::engine::install::{InstallError, install, verify};
use crate::engine::omaha::{CheckError, UpdateServer, event};
use crate::engine::policy::{self, Facts, Ignored};
use crate::engine::preferences::{Preference, Preferences};
use crate::engine::slots::SlotError;
use crate::engine::source::{FileSource, Source, TransferError};
use crate::engine::status::{NO_SERVER, Operation, PAUSED, Status};
use crate::wire::omaha::offer::{NoOffer, Offer};
use crate::wire::omaha::request::{EventResult, EventType, InstallSource};
use crate::wire::payload::key::TrustedKeys;
use base::clock::Timestamp;
use base::durable_file::WriteError;
use base::http::web::WebClient;
use base::tasks::blocking;
use rpc::wire::report::{UpdateOffer, sentence};

/// Version before the first update.
const NO_VERSION: &str = "0.0.0.0";

/// Attempt to update this machine.
#[derive(Debug)]
pub(super) struct Attempt<'a> {
    pub(super) seams: &'a Seams,
    pub(super) config: &'a Config,
    /// Client with the certificates of this machine.
    pub(super) web: &'a Arc<WebClient>,
    pub(super) server: Option<&'a UpdateServer>,
    pub(super) preferences: &'a Preferences,
    pub(super) status: &'a watch::Sender<Status>,
    pub(super) source: InstallSource,
    pub(super) order: Order,
    /// Directory with the system extensions.
    pub(super) extensions: &'a Path,
    /// Keys to trust instead of those of this machine.
    pub(super) keys: Option<TrustedKeys>,
}

/// Result of an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Attempted {
    /// Time until the next check, in seconds, if the server asks for one.
    pub(super) interval_seconds: u32,
    /// Version that was installed. `None` if there is no update.
    pub(super) version: Option<String>,
}

/// Answer of a server or a feed.
#[derive(Debug, Default)]
struct Answer {
    offer: Option<(Offer, UpdateOffer)>,
    interval_seconds: u32,
    /// `true` if a person at the server has ordered the version.
    is_ordered: bool,
}

/// Reason for which there is no update.
#[derive(Debug, thiserror::Error)]
pub enum AttemptError {
    /// There is nobody to ask.
    #[error("{NO_SERVER}")]
    NoServer,
    #[error("{PAUSED}")]
    Paused,
    /// The feed is refused, or has no version for this machine.
    #[error(transparent)]
    Feed(#[from] FeedError),
    /// The update check failed.
    #[error(transparent)]
    Check(#[from] CheckError),
    /// The offered update is not for this machine.
    #[error(transparent)]
    Ignored(#[from] Ignored),
    /// The machine trusts nobody.
    #[error(transparent)]
    NoKeys(#[from] NoKeys),
    #[error("cannot read `{}`", path.display())]
    File { path: PathBuf, source: std::io::Error },
    /// The engine cannot work on this machine.
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Install(#[from] InstallError),
    /// A system extension of this machine has no new version.
    #[error(transparent)]
    Extension(#[from] ExtensionError),
    /// The state cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
}

impl AttemptError {
    /// Returns the number that `update_engine` reports in the `errorcode` of an event.
    pub(super) fn code(&self) -> u32 {
        match self {
            Self::NoServer | Self::Feed(_) => 2,
            Self::Paused => 35,
            Self::Check(error) => error.code(),
            Self::Ignored(error) => error.code(),
            Self::NoKeys(_) => 18,
            Self::File { .. } | Self::Extension(_) => 9,
            Self::Engine(_) | Self::Write(_) => 20,
            Self::Install(error) => error.code(),
        }
    }

    /// Returns `true` if the update server has to know.
    pub(super) const fn is_reported(&self) -> bool {
        !matches!(
            self,
            Self::NoServer
                | Self::Paused
                | Self::Install(InstallError::Transfer(TransferError::Stopped))
        )
    }

    /// Returns `true` if the server asks for fewer requests.
    pub(super) const fn is_overload(&self) -> bool {
        matches!(self, Self::Check(CheckError::Status(500 | 503)))
    }

    /// Returns `true` if the next attempt would probably fail, too.
    pub(super) const fn is_lasting(&self) -> bool {
        matches!(self, Self::Install(error) if !matches!(error, InstallError::Transfer(_)))
    }
}

impl From<SlotError> for AttemptError {
    fn from(error: SlotError) -> Self {
        Self::Install(error.into())
    }
}

impl Attempt<'_> {
    /// Updates the machine, or finds out that there is no update.
    pub(super) async fn run(&self, stop: &CancellationToken) -> Result<Attempted, AttemptError> {
        if let Some(path) = &self.order.file {
            let file = self.seams.disk.view(path);
            let file = file.map_err(|source| AttemptError::File { path: path.clone(), source })?;
            let version = self
                .install(
                    Box::new(FileSource::new(file)),
                    Origin::File(&*self.seams.disk, path),
                    None,
                    stop,
                )
                .await?;
            return Ok(Attempted { interval_seconds: 0, version: Some(version) });
        }

        let Answer { offer, interval_seconds, is_ordered } = self.ask().await?;
        let (offer, shown) = offer.unzip();
        let now = self.seams.clock.now();
        self.status.send_modify(|status| {
            status.last_checked = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
            status.offer = shown.map(Arc::new);
        });
        let Some(offer) = offer else { return Ok(Attempted { interval_seconds, version: None }) };
        if self.is_paused() {
            return Err(AttemptError::Paused);
        }

        let is_credible = is_ordered && self.believes(&offer.version).await?;
        policy::judge(
            &offer.version,
            &Facts { is_ordered, is_credible, ..self.facts(&offer)? },
            now,
        )?;
        let download = Download {
            urls: offer.urls().collect(),
            size_bytes: offer.size_bytes.get(),
            failures_per_url_max: offer.failures_per_url_max,
            login: self.config.login.clone(),
        };
        let source = Box::new(WebSource::new(self.web.clone(), download.clone(), stop.clone()));
        let installed =
            self.install(source, Origin::Web(self.web, &download), Some(offer.clone()), stop).await;
        match &installed {
            Ok(_) => self.preferences.set(Preference::PayloadAttempts, 0)?,
            Err(error) if error.is_lasting() && !offer.disable_payload_backoff => {
                let failures = self.preferences.number(Preference::PayloadAttempts) + 1;
                let until = now.plus(policy::backoff(failures, &self.seams.random));
                self.preferences.set(Preference::PayloadAttempts, failures)?;
                let until = until.as_nanos() / 1_000_000_000;
                self.preferences.set(Preference::BackoffExpiry, until)?;
            }
            Err(_) => {}
        }
        Ok(Attempted { interval_seconds, version: Some(installed?) })
    }

    /// Returns `true` if the cluster's pause holds for this attempt.
    fn is_paused(&self) -> bool {
        self.config.orders.is_paused && self.order.version.is_none()
    }

    /// Asks the feed or the server for an update.
    async fn ask(&self) -> Result<Answer, AttemptError> {
        let wanted = self.order.version.clone().or_else(|| self.pinned());
        if let Some(url) = self.config.feed() {
            let (keys, now) = (&self.trusted_keys()?, self.seams.clock.now());
            let client = FeedClient { web: self.web, url, keys, now };
            let offer = client.offer(self.config, self.preferences, wanted.as_deref()).await?;
            // No server waits for the result of the last update.
            self.forget_previous_version()?;
            return Ok(Answer { offer, ..Answer::default() });
        }

        let server = self.server.ok_or(AttemptError::NoServer)?;
        if self.is_paused() {
            // After a check, the server would count on this machine for its rollout.
            server.ping().await?;
            return Err(AttemptError::Paused);
        }
        let previous = self.preferences.get(Preference::PreviousVersion);
        let previous = previous.unwrap_or_else(|| NO_VERSION.to_owned());
        let answer = server.check(self.source, previous, &wanted.unwrap_or_default()).await?;
        self.forget_previous_version()?;

        let app = answer.apps.iter().find(|app| app.id.eq_ignore_ascii_case(&self.config.app_id));
        let check = app.and_then(|app| app.update_check.as_ref());
        let offer = match answer.offer(&self.config.app_id) {
            Ok(offer) => Some(offer),
            Err(NoOffer::UpToDate) => None,
            Err(error) => return Err(CheckError::from(error).into()),
        };
        let shown = offer.as_ref().map(|it| sentence(&it.version));
        Ok(Answer {
            offer: offer
                .zip(shown.map(|version| UpdateOffer { version, ..UpdateOffer::default() })),
            interval_seconds: check.map_or(0, |check| check.poll_interval_seconds),
            is_ordered: check.is_some_and(|check| check.is_ordered),
        })
    }

    fn forget_previous_version(&self) -> Result<(), WriteError> {
        if self.preferences.get(Preference::PreviousVersion).is_some_and(|old| old.is_empty()) {
            return Ok(());
        }
        self.preferences.set(Preference::PreviousVersion, "")
    }

    /// Returns `true` if the server may order this older version. Without TLS anybody on the way could, so then it
    /// must be the one that this machine ran before.
    async fn believes(&self, version: &str) -> Result<bool, AttemptError> {
        let seams = self.seams.clone();
        let other = blocking(move || Ok::<_, EngineError>(slots(&seams)?.other()?)).await?;
        let is_encrypted =
            self.config.server.as_ref().is_some_and(|url| url.starts_with("https://"));
        let before =
            self.preferences.get(Preference::FormerVersion).or(other.map(|kernel| kernel.version));
        Ok(is_encrypted || before.is_some_and(|before| before == version))
    }

    /// Installs a payload, and lets the next boot try it. Returns its version. The other slot keeps its system
    /// until the signature is verified and the extensions are there.
    async fn install(
        &self,
        mut payload: Box<dyn Source>,
        origin: Origin<'_>,
        offer: Option<Offer>,
        stop: &CancellationToken,
    ) -> Result<String, AttemptError> {
        let keys = self.trusted_keys()?;
        self.status.send_modify(|status| {
            status.operation = Operation::UpdateAvailable;
            status.failure.clear();
            if let Some(offer) = &offer {
                status.version.clone_from(&offer.version);
                status.size_bytes = i64::try_from(offer.size_bytes.get()).unwrap_or(i64::MAX);
            }
        });
        self.report(EventType::DownloadStarted).await;
        self.set(Operation::Downloading);
        let (seams, trusted, announced) = (self.seams.clone(), keys.clone(), offer.clone());
        let board = self.config.board;
        let check = move || {
            let slots = slots(&seams)?;
            let manifest = verify(&mut *payload, &trusted, announced.as_ref(), board)?;
            manifest.iter().try_for_each(|manifest| slots.check_new(&manifest.usr.root_hash))?;
            let version =
                manifest.map(|manifest| manifest.version).or(announced.map(|offer| offer.version));
            Ok::<_, AttemptError>((version, slots.other()?, slots, payload))
        };
        let (version, dropped, slots, mut payload) = blocking(check).await?;
        let version =
            version.filter(|version| !version.is_empty()).unwrap_or_else(|| "unknown".to_owned());
        let extensions = Extensions { folder: self.extensions, running: &self.config.version };
        extensions.bring(&version, origin, &keys, stop).await?;
        let (running, slot) =
            blocking(move || Ok::<_, SlotError>((slots.running()?, slots.clear()?))).await?;
        if let Some(dropped) = dropped.filter(|dropped| dropped.version != version) {
            extensions.remove(&dropped.version);
        }
        let status = self.status.clone();
        let write = move || {
            let mut progress =
                |part| status.send_modify(|status: &mut Status| status.progress = part);
            let offer = offer.as_ref();
            let written = install(&mut *payload, &keys, offer, &running, &slot, &mut progress)?;
            info!(read_bytes = payload.read_bytes(), "the new system is written");
            Ok::<_, AttemptError>((slot, written))
        };
        let (slot, written) = blocking(write).await?;
        self.report(EventType::DownloadFinished).await;
        self.set(Operation::Verifying);
        let (root_hash, kernel_sha256) = (written.root_hash, written.kernel_sha256);
        let slot = blocking(move || slot.verify(&root_hash, &kernel_sha256)).await?;
        self.set(Operation::Finalizing);
        let named = version.clone();
        blocking(move || slot.arm(&named)).await?;
        if self.order.pin {
            self.preferences.set(Preference::PinnedVersion, &version)?;
        }
        self.report(EventType::UpdateComplete).await;
        Ok(version)
    }

    fn trusted_keys(&self) -> Result<TrustedKeys, NoKeys> {
        self.keys.clone().map_or_else(|| trusted_keys(&*self.seams.host), Ok)
    }

    fn facts(&self, offer: &Offer) -> Result<Facts, WriteError> {
        // Another payload has not failed yet.
        let payload = offer.sha256.to_string();
        if self.preferences.get(Preference::ResponseHash).as_ref() != Some(&payload) {
            self.preferences.set(Preference::ResponseHash, payload)?;
            self.preferences.set(Preference::PayloadAttempts, 0)?;
            self.preferences.set(Preference::BackoffExpiry, 0)?;
        }
        Ok(Facts {
            running: self.config.version.clone(),
            pinned: self.pinned(),
            rejected: self.preferences.get(Preference::RejectedVersion),
            backoff_until: Timestamp::from_secs(self.preferences.number(Preference::BackoffExpiry)),
            requested: self.order.version.clone(),
            is_ordered: false,
            is_credible: false,
            on_demand: self.source == InstallSource::OnDemand,
        })
    }

    fn pinned(&self) -> Option<String> {
        self.preferences.get(Preference::PinnedVersion)
    }

    fn set(&self, operation: Operation) {
        self.status.send_modify(|status| {
            status.operation = operation;
            status.progress = 0.0;
        });
    }

    async fn report(&self, kind: EventType) {
        if let Some(server) = self.server {
            server.report(self.source, event(kind, EventResult::Success)).await;
        }
    }
}
