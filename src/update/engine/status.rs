//! Status of the engine, with the names of `update_engine`.

use std::sync::Arc;

use rpc::wire::report::UpdateOffer;

/// Reason for no update that is not a failure: updates are not set up.
pub const NO_SERVER: &str = "no update server is configured";
/// Reason for no update that is not a failure: there is none.
pub const UP_TO_DATE: &str = "the server has no update";
/// Reason for no update that is not a failure: `corebox update pause`.
pub const PAUSED: &str = "the cluster's updates are paused";

/// Operation of the engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Operation {
    /// Nothing.
    #[default]
    Idle,
    /// It asks the update server.
    CheckingForUpdate,
    /// There is an update.
    UpdateAvailable,
    /// It downloads and writes the update.
    Downloading,
    /// It reads the written system.
    Verifying,
    /// It makes the new system bootable.
    Finalizing,
    /// The next boot starts the new system.
    UpdatedNeedReboot,
    /// It reports a failure to the update server.
    ReportingErrorEvent,
}

impl Operation {
    /// Returns the name on the bus.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Idle => "UPDATE_STATUS_IDLE",
            Self::CheckingForUpdate => "UPDATE_STATUS_CHECKING_FOR_UPDATE",
            Self::UpdateAvailable => "UPDATE_STATUS_UPDATE_AVAILABLE",
            Self::Downloading => "UPDATE_STATUS_DOWNLOADING",
            Self::Verifying => "UPDATE_STATUS_VERIFYING",
            Self::Finalizing => "UPDATE_STATUS_FINALIZING",
            Self::UpdatedNeedReboot => "UPDATE_STATUS_UPDATED_NEED_REBOOT",
            Self::ReportingErrorEvent => "UPDATE_STATUS_REPORTING_ERROR_EVENT",
        }
    }
}

/// Status of the engine.
#[derive(Debug, Clone, PartialEq)]
pub struct Status {
    /// Time of the last update check, in seconds since 1970. Zero if there was none.
    pub last_checked: i64,
    /// Written part of the update, from 0 to 1.
    pub progress: f64,
    pub operation: Operation,
    /// Version of the update, or `0.0.0`.
    pub version: String,
    /// Size of the update in bytes, or zero.
    pub size_bytes: i64,
    /// Reason for which the last attempt installed nothing. Empty during and after an update.
    pub failure: String,
    /// Version that the last answer has offered.
    pub offer: Option<Arc<UpdateOffer>>,
    /// Reason why the reboot for an installed update waits.
    pub waits_for: String,
    /// Number of the last start of the cluster that the engine has followed.
    pub start: u64,
}

impl Default for Status {
    fn default() -> Self {
        Self {
            last_checked: 0,
            progress: 0.0,
            operation: Operation::Idle,
            version: "0.0.0".to_owned(),
            size_bytes: 0,
            failure: String::new(),
            offer: None,
            waits_for: String::new(),
            start: 0,
        }
    }
}
