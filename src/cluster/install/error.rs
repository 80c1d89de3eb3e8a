//! Failures of an installation, each with the state in which it leaves the server.

use base::exit::Hint;

/// Reason why a server is not installed.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("{server}: {why}; nothing is changed")]
    Refused { server: String, why: String },
    #[error("{server}: {why}; its disks are as they were")]
    NoSwitch { server: String, why: String },
    #[error(
        "{server}: {why}; its disks are as they were, and the old system returns within ten minutes"
    )]
    NoProof { server: String, why: String },
    #[error(
        "{0}: the old system is back, since the new one has not started or has not reached the network; its disks are as they were"
    )]
    Returned(String),
    #[error("{server}: the installation has failed: {why}")]
    NotWritten { server: String, why: String },
    #[error("{server}: it has not booted from its disk: {why}")]
    NoBoot { server: String, why: String },
    #[error("{0}: it runs from its disk, but has not joined the cluster")]
    NotJoined(String),
}

impl Hint for InstallError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Refused { .. } => return None,
            Self::NoSwitch { .. } => {
                "repeat the command; if kexec fails, boot the provider's rescue system and give `corebox machine install --no-kexec`"
            }
            Self::Returned(_) => {
                "the provider's console shows the boot, and your key must be among those of the cluster's config; if the new system does not start, boot the provider's rescue system and give `corebox machine install --no-kexec`"
            }
            Self::NoProof { .. } => {
                "the provider's console shows the boot; your key must be among those of the cluster's config"
            }
            Self::NotWritten { .. } => {
                "do not reboot it: it still has ssh, and the same command tries again"
            }
            Self::NoBoot { .. } => {
                "look at the provider's console and its boot order, turn its rescue mode off, and repeat the command"
            }
            Self::NotJoined(_) => "log in as `core`: the login message names the reason",
        };
        Some(hint.to_owned())
    }
}
