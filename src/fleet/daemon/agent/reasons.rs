//! Says why a unit of this machine does not run, so that nobody has to log in for it.

use std::collections::BTreeMap;

use crate::daemon::agent::unit_jobs::UnitError;
use base::systemd::{Failure, Systemd, SystemdError, UnitName, UnitState};

/// Longest published reason, in bytes. It has a path of the user's choice.
const REASON_BYTES_MAX: usize = 512;

/// Cuts a reason to the length that is published, and makes it one line.
pub fn shortened(mut reason: String) -> String {
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    reason.replace(char::is_control, " ")
}

/// Returns the reason of a start that leaves no failure in the unit itself.
pub fn of_start(error: &UnitError) -> Option<String> {
    if let UnitError::Secret(error) = error {
        return Some(base::exit::chain(error));
    }
    let UnitError::Systemd { source, .. } = error else { return None };
    match source {
        SystemdError::Job { result, .. } if result == "dependency" => {
            Some("a unit that it requires has failed".to_owned())
        }
        SystemdError::Job { result, .. } if result == "assert" => {
            Some("one of its Assert options is not met".to_owned())
        }
        SystemdError::Job { .. } | SystemdError::Unreachable { .. } => None,
        SystemdError::Refused { message, .. } => Some(message.clone()),
        SystemdError::BadName { .. }
        | SystemdError::NotFound { .. }
        | SystemdError::Masked { .. } => Some(source.to_string()),
    }
}

/// Last failures of the units that are down.
#[derive(Debug, Default)]
pub struct Reasons(BTreeMap<String, Failure>);

impl Reasons {
    /// Returns why a unit does not run, or an empty text. `start_error` is from [`of_start`].
    pub async fn find(
        &mut self,
        systemd: &dyn Systemd,
        unit: &UnitName,
        state: &UnitState,
        start_error: Option<&String>,
    ) -> String {
        let reason = if state.active == "failed" || state.sub == "auto-restart" {
            self.failure(systemd, unit).await.unwrap_or_default()
        } else {
            self.forget(unit.as_str());
            start_error.filter(|_| state.active == "inactive").cloned().unwrap_or_default()
        };
        shortened(reason)
    }

    /// Forgets the failure of a unit.
    pub fn forget(&mut self, unit: &str) {
        self.0.remove(unit);
    }

    async fn failure(&mut self, systemd: &dyn Systemd, unit: &UnitName) -> Option<String> {
        // The state is published even if systemd does not tell the reason.
        let mut failure = systemd.failure(unit).await.ok()??;
        if let Some(known) =
            self.0.remove(unit.as_str()).filter(|known| known.result == failure.result)
        {
            failure.command = failure.command.or(known.command);
        }
        Some(self.0.entry(unit.to_string()).or_insert(failure).to_string())
    }
}
