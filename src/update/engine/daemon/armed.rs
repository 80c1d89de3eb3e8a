//! The time from an installation to its reboot. The machine keeps asking, since the server may take the version back.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tracing::{info, warn};

use super::{Engine, EngineError, slots};
use crate::engine::config::{Config, trusted_keys};
use crate::engine::extensions::Extensions;
use crate::engine::feed::{FeedClient, FeedError};
use crate::engine::omaha::UpdateServer;
use crate::engine::preferences::{self, Preference};
use crate::engine::status::{NO_SERVER, Operation, PAUSED};
use crate::wire::kernel_name::KernelName;
use crate::wire::omaha::offer::NoOffer;
use base::durable_file::{self, Attributes, WriteError};
use base::exit::chain;
use base::http::web::WebClient;
use base::tasks::blocking;
use rpc::wire::report::UpdateOffer;

/// Timeout for the server. Clients of the bus wait for 25 s.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(20);

/// Reason for the wait, if nobody has told another one.
const REBOOT: &str = "it has to reboot";

/// Version that is offered now, or the reason why that is unknown.
type Answer = Result<Option<UpdateOffer>, String>;

/// Cause of a system that the next boot tries. It is the text of the file `completed`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Cause {
    /// The server has offered it.
    Offer,
    /// A person has named its version or its file.
    Person,
    /// A person has asked for a rollback. The kernel image had this name before.
    Rollback(KernelName),
}

impl Cause {
    const PERSON: &str = "person";

    fn text(&self) -> String {
        match self {
            Self::Offer => String::new(),
            Self::Person => Self::PERSON.to_owned(),
            Self::Rollback(name) => name.to_string(),
        }
    }

    fn parse(text: &str) -> Self {
        let other = if text == Self::PERSON { Self::Person } else { Self::Offer };
        KernelName::parse(text).map_or(other, Self::Rollback)
    }
}

impl Engine {
    /// Returns the cause of the system that the next boot tries, if there is one.
    pub(super) fn armed(&self) -> Option<Cause> {
        std::fs::read_to_string(&self.paths.completed).ok().map(|text| Cause::parse(&text))
    }

    /// Remembers the version that the next boot has to start.
    pub(super) fn expect(
        &self,
        version: &str,
        running: &str,
        cause: &Cause,
    ) -> Result<(), WriteError> {
        self.preferences.set(Preference::PreviousVersion, running)?;
        self.preferences.set(Preference::ExpectedVersion, version)?;
        self.preferences.remove(Preference::Fallback)?;
        durable_file::replace(
            &self.paths.completed,
            cause.text().as_bytes(),
            Attributes::default(),
        )?;
        self.status.send_modify(|status| {
            status.operation = Operation::UpdatedNeedReboot;
            status.progress = 0.0;
            status.waits_for.clear();
            version.clone_into(&mut status.version);
        });
        Ok(())
    }

    /// Cancels an installed update that the server does not offer any more. Without an answer it stays.
    pub(super) async fn confirm(&self) -> Result<(), EngineError> {
        let Some(cause) = self.armed() else { return Ok(()) };
        let config = Config::read(&*self.seams.host);
        let (web, server) = self.server(&config)?;
        if cause != Cause::Offer {
            if let Some(server) = server {
                timeout(CONFIRM_TIMEOUT, server.ping()).await.ok();
            }
            return Ok(());
        }
        let version = self.status.borrow().version.clone();
        let answer = match (&server, config.feed()) {
            (None, None) => return self.cancel(&version, NO_SERVER).await,
            _ if config.orders.is_paused => return self.cancel(&version, PAUSED).await,
            (Some(server), _) => timeout(CONFIRM_TIMEOUT, self.ask_server(server, &config)).await,
            (None, Some(url)) => timeout(CONFIRM_TIMEOUT, self.ask_feed(&web, url, &config)).await,
        };
        match answer.unwrap_or_else(|late| Err(late.to_string())) {
            Ok(Some(offer)) if offer.version == version || offer.version.is_empty() => {
                self.status.send_modify(|status| status.offer = Some(Arc::new(offer)));
                Ok(())
            }
            Ok(_) => {
                self.cancel(&version, &format!("the server does not offer {version} any more"))
                    .await
            }
            Err(why) => {
                warn!(version, why, "the server does not confirm the installed update; it stays");
                Ok(())
            }
        }
    }

    async fn cancel(&self, version: &str, why: &str) -> Result<(), EngineError> {
        info!(version, why, "the installed update is cancelled");
        self.reset(why.to_owned()).await
    }

    async fn ask_server(&self, server: &UpdateServer, config: &Config) -> Answer {
        let waits_for = self.status.borrow().waits_for.clone();
        let waits_for = if waits_for.is_empty() { REBOOT } else { &waits_for };
        let pinned = self.preferences.get(Preference::PinnedVersion).unwrap_or_default();

        let response = server.confirm(waits_for, pinned).await.map_err(|why| chain(&why))?;
        match response.offer(&config.app_id) {
            Ok(offer) => Ok(Some(UpdateOffer { version: offer.version, ..UpdateOffer::default() })),
            Err(NoOffer::UpToDate) => Ok(None),
            Err(why) => Err(chain(&why)),
        }
    }

    async fn ask_feed(&self, web: &WebClient, url: &str, config: &Config) -> Answer {
        let keys = &trusted_keys(&*self.seams.host).map_err(|why| chain(&why))?;
        let client = FeedClient { web, url, keys, now: self.seams.clock.now() };
        let pinned = self.preferences.get(Preference::PinnedVersion);

        match client.offer(config, &self.preferences, pinned.as_deref()).await {
            Ok(offer) => Ok(offer.map(|(_, shown)| shown)),
            Err(FeedError::NoVersion(_)) => Ok(None),
            Err(why) => Err(chain(&why)),
        }
    }

    /// Lets the next boot start the running system again. `why` is for the status.
    pub(super) async fn reset(&self, why: String) -> Result<(), EngineError> {
        if let Some(cause) = self.armed() {
            let seams = self.seams.clone();
            let slots = blocking(move || slots(&seams)).await?;
            if let Cause::Rollback(name) = cause {
                blocking(move || slots.rename_other(&name)).await?;
                self.preferences.remove(Preference::RejectedVersion)?;
            } else {
                blocking(move || slots.clear()).await?;
                let running = &Config::read(&*self.seams.host).version;
                Extensions { folder: &self.paths.extensions, running }
                    .remove(&self.status.borrow().version);
            }
            self.preferences.remove(Preference::ExpectedVersion)?;
            self.preferences.set(Preference::PreviousVersion, "")?;
            let path = self.paths.completed.clone();
            preferences::remove(&path).map_err(|source| WriteError { path, source })?;
        }
        self.idle(why);
        Ok(())
    }

    /// Lets the next boot start the system of the other slot. Returns its version.
    pub(super) async fn roll_back(&self) -> Result<String, EngineError> {
        match self.armed() {
            Some(Cause::Rollback(name)) => return Ok(name.version),
            Some(Cause::Offer | Cause::Person) => return Err(EngineError::NeedReboot),
            None => {}
        }
        let seams = self.seams.clone();
        let rename = move || {
            let slots = slots(&seams)?;
            Ok::<_, EngineError>((slots.other()?, slots.roll_back()?.version))
        };
        let (before, version) = blocking(rename).await?;
        let running = Config::read(&*self.seams.host).version;
        // Otherwise the next check would install it again.
        self.preferences.set(Preference::RejectedVersion, &running)?;
        self.expect(&version, &running, &before.map_or(Cause::Person, Cause::Rollback))?;
        info!(version, "the next boot starts the other system");
        Ok(version)
    }
}
