//! The report of a machine's trust agent. A worker may write anything into its own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::wire::firewall::Opening;
use crate::wire::settings::Settings;
use crate::wire::trust::Rotation;

/// Most problems, failures and keys in a report. A worker's report has at most 16 KiB.
pub const PROBLEMS_MAX: usize = 10;
pub const KEYS_MAX: usize = 40;
/// Most failures of one kind that a balancer names.
pub const FAILURES_MAX: usize = 3;
/// Seconds after which a machine renews a report that has not changed.
pub const LOOK_SECONDS: u64 = 60;
/// Most changed packages in the report of a machine with the secret.
pub const CHANGES_MAX: usize = 100;
/// Longest sentence, in characters.
const TEXT_CHARS_MAX: usize = 300;

/// Report of a machine about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub hostname: String,
    pub addresses: BTreeSet<IpAddr>,
    /// `true` if the machine has `tls-secret`.
    pub has_secret: bool,
    /// Its step in a rotation.
    pub rotation: Option<Rotation>,
    /// Id of its member of the store; empty if it is none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub member: String,
    /// `None` in a report that 0.2.0 has stored.
    pub state: Option<MachineState>,
}

/// Settings, logins and problems of a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineState {
    /// Id of the boot in which the report was written.
    pub boot_id: String,
    /// [`Settings::digest`] and [`Settings::serial`] of the entries that have an effect on it.
    pub settings: String,
    pub serial: u64,
    /// Reasons why some of them have none.
    pub failures: Vec<String>,
    /// Type and Base64 of its ssh host key.
    pub host_key: String,
    pub admin_keys: Vec<AdminKey>,
    /// Number of further keys that the report has no room for.
    pub keys_left_out: usize,
    /// `true` if it makes backups, and keeps them in a directory.
    pub has_local_backups: bool,
    pub problems: Vec<OwnProblem>,
    /// Addresses at which visitors reach it, one of each family.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub public_addresses: Vec<IpAddr>,
    /// Ports that its firewall lets through; `None` if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub open_ports: Option<Vec<Opening>>,
    /// Ports on which its programs listen, beyond loopback and the system's own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub listening: Vec<Opening>,
    /// `None` if its update engine does not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub update: Option<UpdateState>,
    /// `None` from 0.3.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub look: Option<Look>,
    /// Values that its config gives the settings, as `corebox cluster set` takes them; `None` from 0.3.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configured: Option<BTreeMap<String, String>>,
}

/// Evidence behind the problems of a machine: without it, their absence says nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Look {
    /// Unix time at which the machine has looked at itself; 0 before the first time.
    pub time: u64,
    /// Promises of `corebox status` that apply to it, each with `false` if its daemon has not answered.
    pub checked: BTreeMap<String, bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handshakes: Option<Handshakes>,
}

/// Results of a balancer's TLS handshakes with itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Handshakes {
    /// Number of names with a stored certificate, and of those whose last handshake has worked.
    pub names: usize,
    pub served: usize,
    /// Number of further names whose first certificate is not issued.
    pub awaited: usize,
    /// Number of names that it still wants, and whose order has failed or whose certificate from ACME has expired.
    pub failed_orders: usize,
    /// Unix time of the oldest handshake.
    pub checked_at: u64,
    /// The first refused keys that concern TLS, and the first failed handshakes.
    pub failures: Vec<String>,
}

/// Facts that only the machine itself can see.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    pub problems: Vec<OwnProblem>,
    pub update: Option<UpdateState>,
    pub look: Look,
}

/// Version of a machine, and its way to the next one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateState {
    pub version: String,
    /// Last day on which Debian had no newer packages for it.
    pub packages_date: String,
    /// URL of its feed or update server, without secrets; empty for none.
    pub server: String,
    pub phase: UpdatePhase,
    /// Reason for its phase: the failure, or what the reboot waits for.
    pub reason: String,
    /// Version that it installs, or that its next boot starts.
    pub target: String,
    /// Number of the last start that it has followed.
    pub start: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offer: Option<UpdateOffer>,
}

/// Step of a machine's update.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpdatePhase {
    NoServer,
    Checking,
    UpToDate,
    Paused,
    Installing,
    AwaitsReboot,
    Failed,
    /// It has not asked since its boot.
    #[default]
    #[serde(other)]
    Unknown,
}

/// Version that a machine is offered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UpdateOffer {
    pub version: String,
    /// Version to which `changes` refer; empty if they are unknown. Only a feed has them, and no worker reports them.
    pub since: String,
    pub changes: Vec<PackageChange>,
    /// Number of further changes that the report has no room for.
    pub changes_left_out: usize,
}

/// Versions of a package before and after an update. One is empty if the package is added or removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackageChange {
    pub package: String,
    pub from: String,
    pub to: String,
}

/// Ssh key of a user who can become root.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AdminKey {
    /// `SHA256:` and Base64, as `ssh-keygen -l` prints it.
    pub fingerprint: String,
    pub comment: String,
    pub user: String,
    /// Name of its set of `update-ssh-keys`, or of its file.
    pub source: String,
}

/// Problem that only the machine itself can see.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnProblem {
    /// Promise of `corebox status`.
    pub area: String,
    pub text: String,
    /// Address of the other machine that it concerns; empty if there is none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer: String,
}

/// Reason why a machine does not have the cluster's settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Difference {
    #[error("has reported no settings; see whether its trust agent runs")]
    Unreported,
    #[error("has not taken the last change of the settings")]
    Behind,
    #[error("has settings that the store has lost; repeat the last changes")]
    Ahead,
    #[error("cannot apply a setting: {0}")]
    Failed(String),
}

impl Report {
    /// Compares the machine with the settings of its cluster.
    pub fn difference(&self, settings: &Settings) -> Option<Difference> {
        let wanted = settings.for_machine(self.has_secret);
        match &self.state {
            None => (!wanted.0.is_empty()).then_some(Difference::Unreported),
            Some(state) if state.settings == wanted.digest() => {
                state.failures.first().map(|why| Difference::Failed(sentence(why)))
            }
            Some(state) if state.serial > wanted.serial() => Some(Difference::Ahead),
            Some(_) => Some(Difference::Behind),
        }
    }
}

/// Returns the start of a reported text, without control characters.
pub fn sentence(text: &str) -> String {
    let letters = text.chars().take(TEXT_CHARS_MAX);
    letters.map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}
