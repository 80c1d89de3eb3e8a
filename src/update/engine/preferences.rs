//! State that survives a restart: one small file for each value, with the names of `update_engine`.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use base::durable_file::{self, Attributes, WriteError};

/// Longest value in bytes.
const VALUE_BYTES_MAX: u64 = 4096;

/// Value that survives a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preference {
    /// First version on this disk.
    AlephVersion,
    /// Version before the last update, until a server has received it. Then it is empty.
    PreviousVersion,
    /// Version that ran before the present one. Only our engine has it.
    FormerVersion,
    /// Version that the next boot tries. Only our engine has it.
    ExpectedVersion,
    /// Version that did not boot, or that somebody left by a rollback. Only our engine has it.
    RejectedVersion,
    /// Last version that did not boot, and the reason. Only our engine has it.
    Fallback,
    /// Error code and reason of a failed version, until a server has received them. Only our engine has it.
    Unreported,
    /// Version that this machine stays on. Only our engine has it.
    PinnedVersion,
    /// SHA-256 of the last payload that was offered.
    ResponseHash,
    /// Number of failed installations of this payload.
    PayloadAttempts,
    /// Time before which this payload is not installed again, in seconds since 1970.
    BackoffExpiry,
    /// Highest serial of a feed, for the digest of its URL. Only our engine has it.
    FeedSerial,
    /// Day on which a feed has last found the packages of a version current, for that version. Only our engine has it.
    PackagesDate,
}

impl Preference {
    fn file(self) -> &'static str {
        match self {
            Self::AlephVersion => "aleph-version",
            Self::PreviousVersion => "previous-version",
            Self::FormerVersion => "former-version",
            Self::ExpectedVersion => "expected-version",
            Self::RejectedVersion => "rejected-version",
            Self::Fallback => "fallback",
            Self::Unreported => "unreported-failure",
            Self::PinnedVersion => "pinned-version",
            Self::ResponseHash => "update-check-response-hash",
            Self::PayloadAttempts => "payload-attempt-number",
            Self::BackoffExpiry => "backoff-expiry-time",
            Self::FeedSerial => "feed-serial",
            Self::PackagesDate => "packages-date",
        }
    }
}

/// Directory with the values.
#[derive(Debug, Clone)]
pub struct Preferences(PathBuf);

impl Preferences {
    /// Uses a directory, which may be missing.
    pub fn new(folder: impl Into<PathBuf>) -> Self {
        Self(folder.into())
    }

    /// Returns a value. A missing or unreadable one is `None`.
    pub fn get(&self, name: Preference) -> Option<String> {
        let path = self.0.join(name.file());
        let fits = std::fs::metadata(&path).is_ok_and(|about| about.len() <= VALUE_BYTES_MAX);
        let text = fits.then(|| std::fs::read_to_string(&path).ok()).flatten()?;
        Some(text.trim().to_owned())
    }

    /// Returns a number. A missing or malformed one is zero.
    pub fn number(&self, name: Preference) -> u64 {
        self.get(name).and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Sets a value durably.
    pub fn set(&self, name: Preference, value: impl Display) -> Result<(), WriteError> {
        let path = self.0.join(name.file());
        let text = format!("{value}\n");
        durable_file::replace(&path, text.as_bytes(), Attributes::default())
    }

    /// Returns a value that was set for this subject.
    pub fn get_for(&self, name: Preference, subject: &str) -> Option<String> {
        Some(self.get(name)?.strip_prefix(subject)?.strip_prefix(':')?.trim_start().to_owned())
    }

    /// Sets a value for a subject of one word, unless it has that value.
    pub fn set_for(&self, name: Preference, subject: &str, value: &str) -> Result<(), WriteError> {
        if self.get_for(name, subject).as_deref() == Some(value) {
            return Ok(());
        }
        self.set(name, format_args!("{subject}: {value}"))
    }

    /// Removes a value.
    pub fn remove(&self, name: Preference) -> Result<(), WriteError> {
        let path = self.0.join(name.file());
        remove(&path).map_err(|source| WriteError { path, source })
    }
}

/// Removes a file. A missing one is fine.
pub(super) fn remove(path: &Path) -> std::io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        Err(_) | Ok(()) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_kept_and_removed() {
        let folder = tempfile::tempdir().unwrap();
        let values = Preferences::new(folder.path().join("prefs"));
        assert_eq!(values.get(Preference::PinnedVersion), None);
        values.set(Preference::PinnedVersion, "1.0.0").unwrap();
        values.set(Preference::PayloadAttempts, 3).unwrap();
        assert_eq!(values.get(Preference::PinnedVersion).as_deref(), Some("1.0.0"));
        assert_eq!(values.number(Preference::PayloadAttempts), 3);
        for _ in 0..2 {
            values.remove(Preference::PinnedVersion).unwrap();
        }
        assert_eq!(values.get(Preference::PinnedVersion), None);
        assert_eq!(values.number(Preference::PinnedVersion), 0);
    }
}
