//! The engine on the system bus: the interface of CoreOS, and one for the slots.

#![expect(clippy::disallowed_types, reason = "the code of the macro `interface` is not ours")]

use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use zbus::Connection;
use zbus::connection::Builder;
use zbus::object_server::SignalEmitter;

use crate::engine::daemon::{EngineError, EngineHandle, Order};
use crate::engine::slots::{SlotName, SlotStatus};
use crate::engine::status::Status;
use crate::wire::update_bus::{PATH, SERVICE, SlotRow, SlotState, StatusRow};
use base::exit::chain;

/// Progress after which a signal is sent.
const PROGRESS_STEP: f64 = 0.01;

/// Longest time between two signals during a download.
const SIGNAL_INTERVAL: Duration = Duration::from_secs(10);

struct Manager(EngineHandle);

struct Slots(EngineHandle);

fn failed(error: &EngineError) -> zbus::fdo::Error {
    zbus::fdo::Error::Failed(chain(error))
}

fn row(status: &Status) -> StatusRow {
    let Status { last_checked, progress, operation, version, size_bytes, .. } = status;
    (*last_checked, *progress, operation.name().to_owned(), version.clone(), *size_bytes)
}

#[zbus::interface(name = "com.coreos.update1.Manager")]
impl Manager {
    /// Starts an update check, unless an update is in progress, or waits for the reboot and is still offered.
    async fn attempt_update(&self) {
        self.0.confirm(String::new()).await.ok();
        self.0.update(Order::default()).ok();
    }

    async fn reset_status(&self) -> zbus::fdo::Result<()> {
        self.0.reset().await.map_err(|error| failed(&error))
    }

    fn get_status(&self) -> StatusRow {
        row(&self.0.status().borrow())
    }

    #[zbus(signal)]
    async fn status_update(
        emitter: &SignalEmitter<'_>,
        last_checked: i64,
        progress: f64,
        operation: &str,
        version: &str,
        size_bytes: i64,
    ) -> zbus::Result<()>;
}

#[zbus::interface(name = "com.coreos.update1.Slots")]
impl Slots {
    /// Starts an update to a version, or from a file. Empty texts stand for the default.
    fn update(&self, version: String, file: String, pin: bool) -> zbus::fdo::Result<()> {
        let order = Order {
            version: Some(version).filter(|version| !version.is_empty()),
            file: Some(file).filter(|file| !file.is_empty()).map(PathBuf::from),
            pin,
        };
        self.0.update(order).map_err(|error| failed(&error))
    }

    /// Asks the server if the installed update is still offered, and cancels it if not.
    async fn confirm(&self, waits_for: String) -> zbus::fdo::Result<()> {
        self.0.confirm(waits_for).await.map_err(|error| failed(&error))
    }

    async fn roll_back(&self) -> zbus::fdo::Result<String> {
        self.0.roll_back().await.map_err(|error| failed(&error))
    }

    /// Follows changed settings at once, with a check like a scheduled one.
    fn reload(&self) {
        self.0.reload();
    }

    async fn unpin(&self) -> zbus::fdo::Result<()> {
        self.0.unpin().await.map_err(|error| failed(&error))
    }

    /// Returns the reason for which the last attempt installed nothing.
    fn get_failure(&self) -> String {
        self.0.status().borrow().failure.clone()
    }

    /// Returns the last version that did not boot, with the reason.
    async fn get_fallback(&self) -> String {
        self.0.fallback().await.unwrap_or_default()
    }

    /// Returns both slots, and the version that this machine stays on.
    async fn get_slots(&self) -> zbus::fdo::Result<(Vec<SlotRow>, String)> {
        let (slots, pinned) = self.0.slots().await.map_err(|error| failed(&error))?;
        Ok((slots.iter().map(slot_row).collect(), pinned.unwrap_or_default()))
    }
}

fn slot_row(slot: &SlotStatus) -> SlotRow {
    let name = match slot.name {
        SlotName::A => "A",
        SlotName::B => "B",
    };
    let (version, tries) = match &slot.kernel {
        Some(kernel) => (kernel.version.clone(), kernel.tries.map(|tries| tries.left)),
        None => (String::new(), None),
    };
    let state = match (slot.running, &slot.kernel, tries) {
        (true, _, None) => SlotState::Running,
        (true, _, Some(_)) => SlotState::OnTrial,
        (false, None, _) => SlotState::Empty,
        (false, Some(_), None) => SlotState::Ready,
        (false, Some(_), Some(0)) => SlotState::Failed,
        (false, Some(_), Some(_)) => SlotState::Next,
    };
    (name.to_owned(), version, state.name().to_owned(), tries.unwrap_or(0))
}

/// Serves the engine on a bus, and sends its status until `stop`.
pub async fn serve(
    builder: Builder<'_>,
    engine: EngineHandle,
    stop: CancellationToken,
) -> zbus::Result<()> {
    let builder = builder.serve_at(PATH, Manager(engine.clone()));
    let connection = builder.serve_at(PATH, Slots(engine.clone())).build().await?;
    let mut status = engine.status();
    let mut sent = (Status::default(), Instant::now());
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            changed = status.changed() => if changed.is_err() { return Ok(()) },
        }
        let now = status.borrow_and_update().clone();
        let is_new = now.operation != sent.0.operation
            || now.progress - sent.0.progress >= PROGRESS_STEP
            || (now != sent.0 && sent.1.elapsed() >= SIGNAL_INTERVAL);
        if is_new {
            emit(&connection, &now).await?;
            sent = (now, Instant::now());
        }
    }
}

/// Returns the system bus, with the name of the engine.
pub fn system_bus() -> Builder<'static> {
    Builder::system().name(SERVICE)
}

async fn emit(connection: &Connection, status: &Status) -> zbus::Result<()> {
    let emitter = SignalEmitter::new(connection, PATH)?;
    let (last_checked, progress, operation, version, size_bytes) = row(status);
    Manager::status_update(&emitter, last_checked, progress, &operation, &version, size_bytes).await
}
