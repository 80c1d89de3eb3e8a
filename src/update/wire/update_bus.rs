//! Names of the update engine on the system bus.

/// Name of the engine.
pub const SERVICE: &str = "com.coreos.update1";
/// Path of its only object.
pub const PATH: &str = "/com/coreos/update1";
/// Interface of CoreOS.
pub const MANAGER: &str = "com.coreos.update1.Manager";
/// Interface for both slots, which only our engine has.
pub const SLOTS: &str = "com.coreos.update1.Slots";

/// Operation without an update in progress.
pub const IDLE: &str = "UPDATE_STATUS_IDLE";
/// Operation after an update, until the reboot.
pub const NEED_REBOOT: &str = "UPDATE_STATUS_UPDATED_NEED_REBOOT";

/// Status: time of the last check in seconds since 1970, progress from 0 to 1, operation, version and
/// size in bytes.
pub type StatusRow = (i64, f64, String, String, i64);

/// Slot: its name, the version, its [`SlotState`], and the number of boots that are left on trial.
pub type SlotRow = (String, String, String, u32);

/// State of a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotState {
    Running,
    /// It runs, and has not passed its health check yet.
    OnTrial,
    Empty,
    /// It has a system that has worked.
    Ready,
    Failed,
    /// The next boot tries it.
    Next,
}

impl SlotState {
    /// Returns its name on the bus.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::OnTrial => "running on trial",
            Self::Empty => "empty",
            Self::Ready => "ready",
            Self::Failed => "failed",
            Self::Next => "next",
        }
    }

    pub fn parse(name: &str) -> Option<Self> {
        let all =
            [Self::Running, Self::OnTrial, Self::Empty, Self::Ready, Self::Failed, Self::Next];
        all.into_iter().find(|state| state.name() == name)
    }

    pub const fn is_running(self) -> bool {
        matches!(self, Self::Running | Self::OnTrial)
    }
}
