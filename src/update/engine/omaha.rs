//! Conversation with an update server: checks, and events that tell it how an update goes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use tokio::time::sleep;
use tracing::debug;

use crate::engine::config::Config;
use crate::wire::omaha::MESSAGE_BYTES_MAX;
use crate::wire::omaha::error::BadMessage;
use crate::wire::omaha::offer::NoOffer;
use crate::wire::omaha::request::{App, Event, EventResult, EventType, InstallSource, Os, Request};
use crate::wire::omaha::response::Response;
use base::backoff::Backoff;
use base::http::web::{WebClient, WebError, WebRequest};

/// Name and version of this client.
const CLIENT: &str = concat!("update_engine-", env!("CARGO_PKG_VERSION"));

/// Timeout for a request, as in CoreOS.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Number of attempts for a request, and the pauses between them.
const TRIES_MAX: u32 = 3;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// Bit that `update_engine` sets in each error code if the server is not that of CoreOS.
const OTHER_SERVER: u32 = 1 << 28;

/// Error of an update check.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("the update server does not answer")]
    NoAnswer(#[from] WebError),
    #[error("the update server answered with status {0}")]
    Status(u16),
    #[error("cannot read the update server's response")]
    Message(#[from] BadMessage),
    /// The response has no usable update.
    #[error(transparent)]
    NoOffer(#[from] NoOffer),
}

impl CheckError {
    /// Returns the number that `update_engine` reports in the `errorcode` of an event.
    pub fn code(&self) -> u32 {
        match self {
            Self::NoAnswer(_) => 2,
            Self::Status(status) => 2000 + u32::from(*status),
            Self::Message(_) => 31,
            Self::NoOffer(_) => 34,
        }
    }
}

/// Machine, as an update server sees it.
#[derive(Debug, Clone, Default)]
pub struct Identity {
    pub machine_id: String,
    /// Random id of this boot.
    pub boot_id: String,
    /// First version on this disk.
    pub aleph_version: String,
}

/// Update server of a machine.
#[derive(Debug, Clone)]
pub struct UpdateServer {
    web: Arc<WebClient>,
    url: String,
    os: Os,
    app: App,
}

impl UpdateServer {
    /// Returns the configured server, if there is one. A feed is none, and hears nothing.
    pub fn of(config: &Config, identity: Identity, web: &Arc<WebClient>) -> Option<Self> {
        let url = config.server.clone().filter(|_| config.feed().is_none())?;
        let os = Os {
            version: "CoreBox".to_owned(),
            platform: "CoreBox".to_owned(),
            service_pack: format!("{}_{}", config.version, config.board.cpu()),
            arch: String::new(),
        };
        let app = App {
            id: config.app_id.clone(),
            version: config.version.clone(),
            track: config.group.clone(),
            boot_id: format!("{{{}}}", identity.boot_id),
            oem: config.oem.0.clone(),
            oem_version: config.oem.1.clone(),
            aleph_version: identity.aleph_version,
            machine_id: identity.machine_id,
            machine_alias: config.alias.clone(),
            board: config.board.coreos_name(),
            ..App::default()
        };
        Some(Self { web: web.clone(), url, os, app })
    }

    /// Asks for an update. `previous_version` is the version before the last update.
    pub async fn check(
        &self,
        source: InstallSource,
        previous_version: String,
        target_version: &str,
    ) -> Result<Response, CheckError> {
        let event = Event {
            previous_version: Some(previous_version),
            ..event(EventType::UpdateComplete, EventResult::SuccessReboot)
        };
        let app = App {
            ping: true,
            update_check: true,
            target_version: target_version.to_owned(),
            events: vec![event],
            ..self.app.clone()
        };
        self.send(source, app).await
    }

    /// Asks again while an installed update waits for its reboot, and tells the reason for the wait.
    pub async fn confirm(
        &self,
        waits_for: &str,
        target_version: String,
    ) -> Result<Response, CheckError> {
        let waits_for = waits_for.to_owned();
        let app =
            App { ping: true, update_check: true, target_version, waits_for, ..self.app.clone() };
        self.send(InstallSource::Scheduler, app).await
    }

    /// Tells the server that this machine is alive.
    pub async fn ping(&self) -> Result<(), CheckError> {
        let app = App { ping: true, ..self.app.clone() };
        self.send(InstallSource::Scheduler, app).await.map(drop)
    }

    /// Reports an event. Returns `false` if the server may accept it later.
    pub async fn report(&self, source: InstallSource, event: Event) -> bool {
        let app = App { events: vec![event], ..self.app.clone() };
        let Err(error) = self.send(source, app).await else { return true };
        debug!(%error, "the update server did not accept an event");
        matches!(error, CheckError::Status(400) | CheckError::Message(_))
    }

    async fn send(&self, install_source: InstallSource, app: App) -> Result<Response, CheckError> {
        let message = Request {
            client: CLIENT.to_owned(),
            install_source: Some(install_source),
            os: self.os.clone(),
            apps: vec![app],
        };
        let request = WebRequest {
            method: Method::POST,
            body: Some(("text/xml", Bytes::from(message.to_xml()))),
            ..WebRequest::get(&self.url)
        };
        let mut pauses = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        let mut tries = 1;
        loop {
            match self.web.fetch(&request, TIMEOUT, MESSAGE_BYTES_MAX).await {
                Ok(response) if response.status.is_success() => {
                    return Ok(Response::parse(&response.body)?);
                }
                Ok(response) => return Err(CheckError::Status(response.status.as_u16())),
                Err(WebError::NoAnswer { .. }) if tries < TRIES_MAX => {
                    tries += 1;
                    sleep(pauses.next_wait()).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Returns an event without details.
pub fn event(kind: EventType, result: EventResult) -> Event {
    Event { kind, result, previous_version: None, error_code: None, reason: None }
}

/// Returns the event for a failed update.
pub fn failure(code: u32, reason: String) -> Event {
    Event {
        error_code: Some((code | OTHER_SERVER).into()),
        reason: Some(reason),
        ..event(EventType::UpdateComplete, EventResult::Error)
    }
}
