//! Client of the update engine, over the system bus.

use std::time::Duration;

use futures_util::StreamExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::sleep;
use zbus::fdo::DBusProxy;
use zbus::{Connection, DynamicType, MatchRule, MessageStream, Type, message};

use crate::wire::update_bus::{MANAGER, NEED_REBOOT, PATH, SERVICE, SLOTS, SlotRow, StatusRow};

/// Time for which an announcement can be checked.
const ANNOUNCEMENT: Duration = Duration::from_secs(5);

/// Failed call.
#[derive(Debug, thiserror::Error)]
pub enum UpdateClientError {
    #[error("cannot reach the update engine")]
    Unreachable(#[source] zbus::Error),
    /// The engine refuses.
    #[error("{0}")]
    Refused(String),
}

impl From<zbus::Error> for UpdateClientError {
    fn from(error: zbus::Error) -> Self {
        if let zbus::Error::MethodError(_, Some(message), _) = &error {
            return Self::Refused(message.clone());
        }
        if let zbus::Error::FDO(refusal) = &error
            && let zbus::fdo::Error::Failed(message) = &**refusal
        {
            return Self::Refused(message.clone());
        }
        Self::Unreachable(error)
    }
}

/// Client of the engine.
#[derive(Debug)]
pub struct UpdateClient(Connection);

impl UpdateClient {
    /// Connects to the system bus.
    pub async fn connect() -> Result<Self, UpdateClientError> {
        Connection::system().await.map(Self).map_err(UpdateClientError::Unreachable)
    }

    /// Starts an update check.
    pub async fn attempt_update(&self) -> Result<(), UpdateClientError> {
        self.call(MANAGER, "AttemptUpdate", &()).await
    }

    /// Cancels an update that waits for the reboot.
    pub async fn reset_status(&self) -> Result<(), UpdateClientError> {
        self.call(MANAGER, "ResetStatus", &()).await
    }

    pub async fn status(&self) -> Result<StatusRow, UpdateClientError> {
        self.call(MANAGER, "GetStatus", &()).await
    }

    /// Starts an update to a version, or from a file. Empty texts stand for the default.
    pub async fn update(
        &self,
        version: &str,
        file: &str,
        pin: bool,
    ) -> Result<(), UpdateClientError> {
        self.call(SLOTS, "Update", &(version, file, pin)).await
    }

    /// Lets the engine ask if its installed update is still offered. The server hears why the reboot waits.
    pub async fn confirm(&self, waits_for: &str) -> Result<(), UpdateClientError> {
        self.call(SLOTS, "Confirm", &(waits_for,)).await
    }

    /// Lets the next boot start the other slot. Returns its version.
    pub async fn roll_back(&self) -> Result<String, UpdateClientError> {
        self.call(SLOTS, "RollBack", &()).await
    }

    /// Lets the machine follow its group again.
    pub async fn unpin(&self) -> Result<(), UpdateClientError> {
        self.call(SLOTS, "Unpin", &()).await
    }

    /// Returns the reason for which the last attempt installed nothing.
    pub async fn failure(&self) -> Result<String, UpdateClientError> {
        self.call(SLOTS, "GetFailure", &()).await
    }

    /// Returns both slots, and the version that the machine stays on.
    pub async fn slots(&self) -> Result<(Vec<SlotRow>, String), UpdateClientError> {
        self.call(SLOTS, "GetSlots", &()).await
    }

    /// Tells everybody on the bus that an update waits for the reboot, although there may be none.
    pub async fn announce_reboot(&self) -> Result<(), UpdateClientError> {
        let status: StatusRow = (0, 0.0, NEED_REBOOT.to_owned(), String::new(), 0);
        self.0.emit_signal(None::<&str>, PATH, MANAGER, "StatusUpdate", &status).await?;
        // Receivers ask the bus for the user of this connection, which must still be open then.
        sleep(ANNOUNCEMENT).await;
        Ok(())
    }

    /// Returns the reason for which this machine left its last new system again. Empty without one.
    pub async fn fallback(&self) -> Result<String, UpdateClientError> {
        self.call(SLOTS, "GetFallback", &()).await
    }

    /// Waits until an update needs a reboot. Returns its version, and `true` if not the engine but an
    /// administrator has announced it.
    pub async fn wait_for_update(&self) -> Result<(String, bool), UpdateClientError> {
        let rule = MatchRule::builder()
            .msg_type(message::Type::Signal)
            .interface(MANAGER)
            .member("StatusUpdate")
            .build()?;
        let mut signals = MessageStream::for_match_rule(rule, &self.0, None).await?;
        let bus = DBusProxy::new(&self.0).await?;
        loop {
            let (_, _, operation, version, _) = self.status().await?;
            if operation == NEED_REBOOT {
                return Ok((version, false));
            }
            let ended =
                || UpdateClientError::Unreachable(zbus::Error::Failure("closed".to_owned()));
            let signal = signals.next().await.ok_or_else(ended)??;
            let (_, _, operation, version, _): StatusRow = signal.body().deserialize()?;
            let Some(sender) = signal.header().sender().cloned() else { continue };
            // Everybody may send signals. A sender that is gone cannot be checked.
            let user = bus.get_connection_unix_user(sender.into()).await;
            if operation == NEED_REBOOT && user.is_ok_and(|user| user == 0) {
                let (_, _, operation, _, _) = self.status().await?;
                return Ok((version, operation != NEED_REBOOT));
            }
        }
    }

    /// Calls `each` with every change of the status, until the connection ends.
    pub async fn watch(&self, mut each: impl FnMut(StatusRow)) -> Result<(), UpdateClientError> {
        let rule = MatchRule::builder()
            .msg_type(message::Type::Signal)
            .sender(SERVICE)
            .interface(MANAGER)
            .member("StatusUpdate")
            .build()?;
        let mut signals = MessageStream::for_match_rule(rule, &self.0, None).await?;
        while let Some(signal) = signals.next().await {
            each(signal?.body().deserialize()?);
        }
        Ok(())
    }

    async fn call<B, A>(
        &self,
        interface: &str,
        method: &str,
        body: &B,
    ) -> Result<A, UpdateClientError>
    where
        B: Serialize + DynamicType + Sync,
        A: DeserializeOwned + Type,
    {
        let answer = self.0.call_method(Some(SERVICE), PATH, Some(interface), method, body).await?;
        Ok(answer.body().deserialize()?)
    }
}
