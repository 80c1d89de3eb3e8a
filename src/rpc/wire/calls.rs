//! Calls, by which a person reaches a daemon of a machine through a member. `docs/formats/calls.md` describes them.
//!
//! ```text
//!   person ─ GET calls/MACHINE/TOPIC ─▶ member ─ key ─▶ machine
//!                                         ◀── GET answers/ID ──┘       then the member joins both connections
//! ```

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::wire::scope::Scope;
use crate::wire::trust::{API, is_machine_id};

/// Directory with the last [`Ring`] of each machine and topic.
pub const CALLS: &str = "/_corebox/calls";
/// Name in the header `Upgrade`.
pub const PROTOCOL: &str = "corebox-call/1";
/// Stands for the machine of the member that gets the request.
pub const ITSELF: &str = "self";
/// Time for a machine to answer.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Subject of a call. Each has its daemon, its protocol and its rights.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topic {
    Logs,
    /// Use of a machine and its services over time.
    History,
    /// The stream by which a member keeps the last logs and the history of another machine.
    Copy,
    /// Uploads of built images.
    Images,
    /// Commands that a member runs for the role `deploy`.
    Stacks,
    /// fleet's API, for a registry that is too large for each client to read.
    Fleet,
}

/// Value of a key in [`CALLS`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Ring {
    pub id: String,
    /// Client URLs of the member at which the caller waits.
    pub urls: Vec<String>,
    pub rank: Rank,
    /// The caller, if it has the role `deploy`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deployer: Option<Deployer>,
}

/// Caller with the role `deploy`, as the member knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployer {
    /// Name in its certificate.
    pub name: String,
    pub scope: Scope,
}

/// Kind of a caller. Each has its own limits, so that readers cannot crowd admins out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Rank {
    Admin,
    #[serde(other)]
    Reader,
}

/// Request of one end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallRoute<'a> {
    Call { machine: &'a str, topic: Topic },
    Answer { id: &'a str },
}

impl Topic {
    const fn word(self) -> &'static str {
        match self {
            Self::Logs => "logs",
            Self::History => "history",
            Self::Copy => "copy",
            Self::Images => "images",
            Self::Stacks => "stacks",
            Self::Fleet => "fleet",
        }
    }

    /// Returns the key that a machine watches.
    pub fn key(self, machine: &str) -> String {
        format!("{CALLS}/{machine}-{}", self.word())
    }
}

impl<'a> CallRoute<'a> {
    pub fn parse(path: &'a str) -> Option<Self> {
        match path.strip_prefix(API)?.split('/').collect::<Vec<_>>()[..] {
            ["calls", machine, word] if machine == ITSELF || is_machine_id(machine) => {
                let all = [
                    Topic::Logs,
                    Topic::History,
                    Topic::Copy,
                    Topic::Images,
                    Topic::Stacks,
                    Topic::Fleet,
                ];
                let topic = all.into_iter().find(|it| it.word() == word)?;
                Some(Self::Call { machine, topic })
            }
            ["answers", id] => Some(Self::Answer { id }),
            _ => None,
        }
    }

    pub fn path(self) -> String {
        match self {
            Self::Call { machine, topic } => format!("{API}calls/{machine}/{}", topic.word()),
            Self::Answer { id } => format!("{API}answers/{id}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_names_only_a_machine_and_a_known_topic() {
        let machine = "a".repeat(32);
        let call = CallRoute::Call { machine: &machine, topic: Topic::Logs };
        assert_eq!(CallRoute::parse(&call.path()), Some(call));

        for path in ["calls/../logs", "calls/self/shell", "calls/self/logs/x", "calls//logs"] {
            assert_eq!(CallRoute::parse(&format!("{API}{path}")), None, "{path}");
        }
    }
}
