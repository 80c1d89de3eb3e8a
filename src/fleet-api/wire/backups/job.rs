//! A person's request about the data of one stack, and how far it has come.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Cause, Point, Stranded};

/// Value of `jobs/STACK`. Its removal cancels it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Job {
    /// Random hexadecimal digits.
    pub id: String,
    /// Author, for messages.
    pub by: String,
    pub action: Action,
    pub phase: JobPhase,
    /// Present step, as a sentence.
    #[serde(default)]
    pub progress: String,
}

/// Request of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Action {
    Backup(Cause),
    /// Find the newest backup up to a Unix time, in this cluster's places or in the [`Source`](super::Source).
    Find {
        until: Option<u64>,
        is_foreign: bool,
        /// Names of the data that is wanted; empty for the whole stack.
        #[serde(default)]
        only: BTreeSet<String>,
        /// See [`Restore::of`]. `only` has the names in that stack.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        of: Option<String>,
    },
    Restore(Restore),
    /// A restore that a leader of 0.3.0 must not take, since it would ignore `only` and `in_place`.
    RestoreData(Restore),
    /// Move data, with all that has to be on its machine.
    Move {
        name: String,
        machine: Option<String>,
    },
    /// Fill the places, remove old backups, and read all others.
    Check,
    /// Delete the backups in one place, or in all.
    Purge {
        place: Option<String>,
        /// `true` if all backups may go although the stack runs.
        #[serde(default)]
        is_forced: bool,
    },
    /// Copy the backups of a member to others, and prefer those from then on.
    Vacate {
        machine: String,
    },
    /// Remove what restores have left of some data, on one machine or on all.
    Drop {
        name: String,
        machine: Option<String>,
    },
    /// Record that the owner has exported a [`Stranded`] copy.
    Exported(Stranded),
    /// Remove a stack whose [`Expiry`] has come.
    End,
}

/// Request of a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Restore {
    /// Id of the backup.
    pub point: String,
    pub machine: Option<String>,
    pub is_foreign: bool,
    /// Names of the data that goes back, while the services stay as they are; empty for the whole stack.
    pub only: BTreeSet<String>,
    /// `true` if files without room for a second copy may be replaced in place.
    pub in_place: bool,
    /// `true` if the present data is not backed up first.
    pub skips_backup: bool,
    /// Another stack of this cluster that has the backup. Its files go into the data of `only`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub of: Option<String>,
}

/// Value of `expiries/STACK`: the end of a stack that is only a preview.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expiry {
    /// Unix time.
    pub at: u64,
    /// Names of the data that the stack has created, and that ends with it.
    pub data: BTreeSet<String>,
}

impl From<Restore> for Action {
    fn from(request: Restore) -> Self {
        if request.only.is_empty() && !request.in_place {
            Self::Restore(request)
        } else {
            Self::RestoreData(request)
        }
    }
}

impl Action {
    /// Returns its name in a sentence.
    pub const fn noun(&self) -> &'static str {
        match self {
            Self::Backup(_) => "backup",
            Self::Find { .. } | Self::Restore(_) | Self::RestoreData(_) => "restore",
            Self::Move { .. } => "move",
            Self::Check => "check",
            Self::Purge { .. } => "purge",
            Self::Vacate { .. } => "evacuation",
            Self::Drop { .. } | Self::Exported(_) => "cleanup",
            Self::End => "removal",
        }
    }

    /// Returns `true` if a leader of 0.3.0 does not take it.
    pub const fn is_new(&self) -> bool {
        matches!(
            self,
            Self::RestoreData(_)
                | Self::Vacate { .. }
                | Self::Drop { .. }
                | Self::Exported(_)
                | Self::End
        )
    }

    /// Returns its request if it is a restore.
    pub const fn restore(&self) -> Option<&Restore> {
        if let Self::Restore(request) | Self::RestoreData(request) = self {
            Some(request)
        } else {
            None
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum JobPhase {
    /// No member has taken it. The key has a short TTL, so that a restored store starts nothing.
    Waiting,
    /// It has changed no live data. It fails if its member goes away.
    Running,
    /// The new copies are complete and synced. Any member finishes it.
    Committed(Handover),
    Ended(JobResult),
}

/// New copies that take the place of the live data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Handover {
    /// New machines by the names of the data, also of directories inside others.
    pub homes: BTreeMap<String, String>,
    /// Those of the names that have a new copy of their own.
    pub copied: BTreeSet<String>,
    /// Those of them that are written over the live files instead, after the commit.
    pub overwritten: BTreeSet<String>,
    /// Id of a backup with the very files that are replaced.
    pub saved_in: Option<String>,
    pub stranded: Vec<Stranded>,
    /// `true` once the units may start on the new copies.
    pub is_complete: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct JobResult {
    /// Sentences about what was done.
    pub lines: Vec<String>,
    pub warnings: Vec<String>,
    /// Reason why the request is not fulfilled; empty if it is.
    pub failure: String,
    /// Backup that was found.
    pub point: Option<Point>,
    /// Sentences about what a restore of it would lose.
    pub losses: Vec<String>,
    /// Consent for whose lack the job has failed. It has changed no live data.
    pub question: Option<Question>,
}

/// Consent that a restore can need.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Question {
    /// See [`Restore::in_place`].
    InPlace,
    /// See [`Restore::skips_backup`].
    SkipBackup,
}

impl Job {
    /// Returns `true` if another job may take its key.
    pub const fn has_ended(&self) -> bool {
        matches!(self.phase, JobPhase::Ended(_))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_of_a_released_client_are_read() {
        let read = |text| serde_json::from_str::<Action>(text).unwrap();
        let restore = Restore { point: "1".into(), is_foreign: true, ..Restore::default() };

        let text = r#"{"restore": {"point": "1", "machine": null, "isForeign": true}}"#;
        assert_eq!(read(text), restore.into());
        assert_eq!(read(r#"{"purge": {}}"#), Action::Purge { place: None, is_forced: false });
        assert_eq!(read(r#"{"find": {"until": 1, "isForeign": false}}"#).noun(), "restore");
    }
}
