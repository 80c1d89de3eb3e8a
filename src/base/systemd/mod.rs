//! Control of systemd's units.
//!
//! A call that starts a job returns after the job has *finished*, not after it was queued. A result
//! other than `done` or `skipped` is an error. No call has a timeout of its own; callers set their
//! own deadline.
//!
//! ```text
//!   agents ──▶ Systemd ──┬─▶ DbusSystemd: systemd of this machine, over the system bus
//!                        └─▶ MemorySystemd: a graph of units whose jobs take tokio's time
//! ```
//!
//! **Not here:** the meaning of unit files (the products), and automatic reloads. The
//! caller must call `daemon_reload` after `link`, `enable`, `mask` and similar calls. Only a unit
//! that is not in memory is loaded by its next job, with its drop-ins.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;

use futures_util::Stream;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;

pub mod dbus;
mod failure;
#[cfg(test)]
mod fake;
pub mod memory;

pub use dbus::DbusSystemd;
pub use failure::{Ending, FailedCommand, Failure};
pub use memory::MemorySystemd;

/// Future returned by the trait. It is boxed, so that the trait is object-safe.
pub type Call<'a, T> = Pin<Box<dyn Future<Output = Result<T, SystemdError>> + Send + 'a>>;

/// Stream of changes, in order. It ends when the bus connection closes.
pub type Changes = Pin<Box<dyn Stream<Item = Change> + Send>>;

/// Valid name of a unit, such as `sshd.service`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnitName(String);

/// systemd unit types.
const SUFFIXES: [&str; 11] = [
    "service",
    "socket",
    "target",
    "timer",
    "path",
    "mount",
    "automount",
    "swap",
    "slice",
    "scope",
    "device",
];

/// Limit of systemd for unit names, in bytes (`UNIT_NAME_MAX`). Valid names are shorter.
pub const UNIT_NAME_BYTES_MAX: usize = 256;

impl UnitName {
    /// Parses a unit name: `[A-Za-z0-9:_.\@-]+` with a known suffix.
    pub fn parse(name: &str) -> Result<Self, SystemdError> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || ":-_.\\@".contains(c);
        let known = name.rsplit_once('.').is_some_and(|(prefix, suffix)| {
            !prefix.is_empty() && SUFFIXES.contains(&suffix) && name.chars().all(allowed)
        });
        if known && name.len() < UNIT_NAME_BYTES_MAX {
            Ok(Self(name.to_owned()))
        } else {
            Err(SystemdError::BadName { name: name.to_owned() })
        }
    }

    /// Returns the name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns `true` for a template, such as `web@.service`. Templates have no state.
    pub fn is_template(&self) -> bool {
        self.0.contains("@.")
    }
}

impl fmt::Display for UnitName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Maximum number of changes that wait for a subscriber. A slower one gets [`Change::Overrun`].
const CHANGES_MAX: usize = 4_096;

/// Operation of a job. The job mode is always `replace`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// Starts the unit. Succeeds if it runs already.
    Start,
    /// Stops the unit. Succeeds if it is stopped already.
    Stop,
    /// Stops and starts the unit, or only starts it.
    Restart,
    /// Reloads the configuration of the unit. Fails if the unit does not support it.
    Reload,
    /// Restarts a running unit.
    TryRestart,
    /// Reloads the unit if it supports it, or else restarts it. Starts a stopped unit.
    ReloadOrRestart,
    /// Reloads or restarts a running unit.
    ReloadOrTryRestart,
}

impl fmt::Display for Verb {
    /// Formats the verb as `systemctl` spells it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Start => "start",
            Self::Stop => "stop",
            Self::Restart => "restart",
            Self::Reload => "reload",
            Self::TryRestart => "try-restart",
            Self::ReloadOrRestart => "reload-or-restart",
            Self::ReloadOrTryRestart => "reload-or-try-restart",
        })
    }
}

/// Lifetime of the links that `enable` and `mask` create.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Lasting {
    /// Until the next boot: links below `/run`.
    Runtime,
    /// Permanently: links below `/etc`.
    Persistent,
}

/// State of a unit, with systemd's names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UnitState {
    /// `loaded`, `not-found`, `masked`, `error`, …
    pub load: String,
    /// `active`, `inactive`, `failed`, `activating`, …
    pub active: String,
    /// `running`, `dead`, `exited`, …
    pub sub: String,
}

impl UnitState {
    /// Returns the state of a missing unit.
    pub fn not_found() -> Self {
        let [load, active, sub] = ["not-found", "inactive", "dead"].map(str::to_owned);
        Self { load, active, sub }
    }
}

/// Notice that a unit may have changed. The subscriber must read its state again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// This unit may have changed.
    Unit(String),
    /// Notices were lost, so any unit may have changed.
    Overrun,
}

/// Command that runs once as a transient unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transient {
    pub unit: UnitName,
    /// Description for `systemctl status`.
    pub description: String,
    /// Path of the program and its arguments.
    pub command: Vec<String>,
}

/// Error of a call to systemd.
#[derive(Debug, thiserror::Error)]
pub enum SystemdError {
    #[error("`{name}` is not a unit name such as `web.service`")]
    BadName {
        /// The given name.
        name: String,
    },
    #[error("unit `{unit}` does not exist")]
    NotFound {
        /// The requested unit.
        unit: UnitName,
    },
    #[error("unit `{unit}` is masked")]
    Masked {
        /// The requested unit.
        unit: UnitName,
    },
    #[error("the job for unit `{unit}` ended as `{result}`; `systemctl status {unit}` says why")]
    Job {
        unit: UnitName,
        /// Result of the job: `failed`, `timeout`, `canceled`, `dependency`, …
        result: String,
    },
    #[error("systemd refused {what}: {message}")]
    Refused {
        /// The requested operation.
        what: String,
        message: String,
    },
    /// The bus is unreachable or the connection broke.
    #[error("cannot reach systemd over D-Bus for {what}")]
    Unreachable {
        /// The requested operation.
        what: String,
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

/// Control of units.
pub trait Systemd: fmt::Debug + Send + Sync {
    /// Runs a job and waits for its end. Dropping the future does not cancel the job. An opposite
    /// job replaces it and ends it as `canceled`.
    fn run<'a>(&'a self, verb: Verb, unit: &'a UnitName) -> Call<'a, ()>;

    /// Runs a command as a transient service and waits until it has started.
    fn run_transient<'a>(&'a self, transient: &'a Transient) -> Call<'a, ()>;

    /// Links the unit file at `path` into the runtime directory under its base name.
    fn link<'a>(&'a self, path: &'a Path) -> Call<'a, ()>;

    /// Enables units by their `[Install]` sections. Conflicting links are replaced.
    fn enable<'a>(&'a self, units: &'a [UnitName], lasting: Lasting) -> Call<'a, ()>;

    /// Removes the links of `enable` and `link`.
    fn disable<'a>(&'a self, units: &'a [UnitName], lasting: Lasting) -> Call<'a, ()>;

    /// Links units to `/dev/null`, so that they cannot start. The mask replaces a link of `link`,
    /// so after a runtime mask and `unmask` such a unit is gone.
    fn mask<'a>(&'a self, units: &'a [UnitName], lasting: Lasting) -> Call<'a, ()>;

    /// Removes the links of `mask`.
    fn unmask<'a>(&'a self, units: &'a [UnitName], lasting: Lasting) -> Call<'a, ()>;

    /// Resets the failed state of a unit. Succeeds if the unit is missing or has not failed.
    fn reset_failed<'a>(&'a self, unit: &'a UnitName) -> Call<'a, ()>;

    /// Reloads all unit files.
    fn daemon_reload(&self) -> Call<'_, ()>;

    /// Returns the states of units by name. Missing units and templates are `not-found`.
    fn states<'a>(&'a self, units: &'a [UnitName]) -> Call<'a, BTreeMap<UnitName, UnitState>>;

    /// Returns why a unit in memory has failed, or `None` if its last run has not.
    fn failure<'a>(&'a self, unit: &'a UnitName) -> Call<'a, Option<Failure>>;

    /// Returns the state of a unit file: `enabled`, `enabled-runtime`, `disabled`, `static`, …, or
    /// `not-found`.
    fn file_state<'a>(&'a self, unit: &'a UnitName) -> Call<'a, String>;

    /// Returns the states of all loaded units, by name.
    fn list(&self) -> Call<'_, BTreeMap<String, UnitState>>;

    /// Subscribes to changes. Changes after the return of the call are reported.
    fn changes(&self) -> Call<'_, Changes>;

    /// Returns the directory for generated unit files.
    fn unit_folder(&self, lasting: Lasting) -> PathBuf {
        PathBuf::from(match lasting {
            Lasting::Runtime => "/run/systemd/system",
            Lasting::Persistent => "/etc/systemd/system",
        })
    }
}

/// Converts a channel to a stream. Lost messages become an overrun.
fn stream_of(changes: broadcast::Receiver<Change>) -> Changes {
    Box::pin(futures_util::stream::unfold(changes, |mut changes| async move {
        let change = match changes.recv().await {
            Ok(change) => change,
            Err(broadcast::error::RecvError::Lagged(_)) => Change::Overrun,
            Err(broadcast::error::RecvError::Closed) => return None,
        };
        Some((change, changes))
    }))
}

/// Unit of the contract whose start succeeds.
pub const GOOD: &str = "corebox-contract-good.service";

/// Unit of the contract whose start fails. A test must configure this in [`MemorySystemd`].
pub const BAD: &str = "corebox-contract-bad.service";

/// Contract of all implementations. systemd must be able to read files in `folder`.
///
/// # Panics
///
/// If the implementation breaks the contract.
pub async fn contract(systemd: &dyn Systemd, folder: &Path) {
    let [good, bad, missing] = [GOOD, BAD, "corebox-contract-missing.service"]
        .map(|name| UnitName::parse(name).expect("these are names"));
    for (unit, run) in [(&good, "/bin/sleep 600"), (&bad, "/bin/false")] {
        let path = folder.join(unit.as_str());
        let text = format!("[Service]\nType=exec\nExecStart={run}\n");
        let text = if unit == &bad { text.replace("exec", "oneshot") } else { text };
        std::fs::write(&path, text).expect("the directory is writable");
        systemd.link(&path).await.expect("a unit file can be linked");
    }
    systemd.daemon_reload().await.expect("unit files can be read again");
    contract_of_jobs(systemd, &good, &bad, &missing).await;
    contract_of_changes(systemd, &good).await;
    contract_of_links(systemd, &good, &bad).await;
}

async fn active(systemd: &dyn Systemd, unit: &UnitName) -> String {
    let states = systemd.states(std::slice::from_ref(unit)).await.expect("states can be read");
    states[unit].active.clone()
}

async fn contract_of_jobs(
    systemd: &dyn Systemd,
    good: &UnitName,
    bad: &UnitName,
    missing: &UnitName,
) {
    assert_eq!(active(systemd, good).await, "inactive");
    systemd.run(Verb::Start, good).await.expect("a good unit starts");
    assert_eq!(active(systemd, good).await, "active", "a call returns when the job is done");
    systemd.run(Verb::Start, good).await.expect("starting twice is fine");
    systemd.run(Verb::Restart, good).await.expect("a good unit restarts");
    assert!(systemd.list().await.expect("units can be listed").contains_key(GOOD));
    systemd.run(Verb::Stop, good).await.expect("a good unit stops");
    assert_eq!(active(systemd, good).await, "inactive");
    systemd.run(Verb::TryRestart, good).await.expect("nothing to restart is fine");
    assert_eq!(active(systemd, good).await, "inactive");

    let failed = systemd.run(Verb::Start, bad).await.expect_err("a bad unit does not start");
    assert_matches!(&failed, SystemdError::Job { result, .. } if result == "failed", "{failed}");
    assert_eq!(active(systemd, bad).await, "failed");
    let failure = systemd.failure(bad).await.expect("systemd knows why").expect("it has failed");
    assert_eq!(failure.to_string(), "`ExecStart=/bin/false` ended with status 1");
    systemd.reset_failed(bad).await.expect("a failure can be forgotten");
    assert_eq!(systemd.failure(bad).await.expect("systemd answers"), None);
    assert_eq!(active(systemd, bad).await, "inactive");
    systemd.reset_failed(missing).await.expect("nothing to forget is fine");

    let none = systemd.run(Verb::Start, missing).await.expect_err("it does not exist");
    assert_matches!(none, SystemdError::NotFound { .. }, "{none}");
    let template = UnitName::parse("corebox-contract@.service").expect("this is a name");
    let asked = [missing.clone(), template.clone()];
    let states = systemd.states(&asked).await.expect("they are not found");
    assert_eq!(states[missing], UnitState::not_found());
    assert_eq!(states[&template], UnitState::not_found());
    let file = systemd.file_state(good).await.expect("systemd knows its files");
    assert!(!file.starts_with("enabled") && file != "not-found", "{file}");
    assert_eq!(systemd.file_state(missing).await.expect("it is not found"), "not-found");
}

async fn contract_of_changes(systemd: &dyn Systemd, good: &UnitName) {
    use futures_util::StreamExt as _;
    let mut changes = systemd.changes().await.expect("changes can be watched");
    let started = systemd.run(Verb::Start, good);
    started.await.expect("a good unit starts");
    let seen = async {
        while let Some(change) = changes.next().await {
            let about = matches!(&change, Change::Unit(unit) if unit == GOOD);
            if about && active(systemd, good).await == "active" {
                return;
            }
        }
        panic!("the changes ended before the start was reported");
    };
    let deadline = std::time::Duration::from_secs(10);
    tokio::time::timeout(deadline, seen).await.expect("a start is a change");
    systemd.run(Verb::Stop, good).await.expect("a good unit stops");
}

async fn contract_of_links(systemd: &dyn Systemd, good: &UnitName, bad: &UnitName) {
    let units = std::slice::from_ref(good);
    systemd.mask(units, Lasting::Runtime).await.expect("a unit can be masked");
    systemd.daemon_reload().await.expect("unit files can be read again");
    let masked = systemd.run(Verb::Start, good).await.expect_err("it is masked");
    assert_matches!(masked, SystemdError::Masked { .. }, "{masked}");
    systemd.unmask(units, Lasting::Runtime).await.expect("a unit can be unmasked");
    systemd.unmask(units, Lasting::Runtime).await.expect("unmasking twice is fine");
    systemd
        .disable(std::slice::from_ref(bad), Lasting::Runtime)
        .await
        .expect("links can be removed");
    systemd.daemon_reload().await.expect("unit files can be read again");
    let gone = systemd.run(Verb::Start, bad).await.expect_err("its link is gone");
    assert_matches!(gone, SystemdError::NotFound { .. }, "{gone}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_name_has_a_known_suffix() {
        let instance = UnitName::parse("a@1.service").unwrap();
        assert_eq!((instance.as_str(), instance.is_template()), ("a@1.service", false));
        assert!(UnitName::parse("a@.service").unwrap().is_template());
        for bad in ["", "a", ".service", "a.conf", "a b.service", "a/b.service"] {
            assert!(UnitName::parse(bad).is_err(), "{bad}");
        }
    }
}
