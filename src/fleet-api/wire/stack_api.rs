//! CoreBox's routes for stacks, below `/fleet/v1/stacks`.
//!
//! | route | body | effect |
//! |---|---|---|
//! | `GET /stacks` | | a list of [`StackStatus`] |
//! | `GET /stacks/{name}` | | its [`StackRecord`] |
//! | `GET /stacks/{name}/history` | | its [`History`] |
//! | `GET /stacks/{name}/texts?unit=&hash=` | | the lines of a unit in it |
//! | `POST /stacks/{name}/texts` | [`Text`] | checks and stores a unit for the next commit |
//! | `PUT /stacks/{name}` | [`Commit`] | begins a release, and returns the record |
//! | `POST /stacks/{name}` | | cancels the release that is under way, and returns the record |
//! | `DELETE /stacks/{name}` | | removes the record and the history; the services stay |

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::wire::service_record::digits;
use crate::wire::stack_record::{Contents, Origin, StackRecord, StackRelease};
use crate::wire::unit_file::{UnitHash, UnitOption};

/// Query parameters with the name and the hash of a unit.
pub const UNIT: &str = "unit";
pub const HASH: &str = "hash";

/// Stack as `status` sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StackStatus {
    pub name: String,
    pub footing: Footing,
    pub problems: Vec<StackProblem>,
    /// Digests of the images that the members keep for its releases.
    pub built: BTreeSet<String>,
}

/// State in which its last release has left a stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Footing {
    /// The release has succeeded, is under way, or another command has followed it.
    #[default]
    Current,
    /// It has failed, and all services are as they were.
    Old,
    /// It has failed, and has changed some of them. This is a sentence about those.
    Half(String),
}

/// Broken promise of a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackProblem {
    pub text: String,
    /// Command that tells more.
    pub command: String,
}

/// Releases of a stack with their contents. It includes those that other commands have left without a record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct History {
    pub record: StackRecord,
    /// By their keys.
    pub contents: BTreeMap<String, Contents>,
}

/// Unit of a coming release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Text {
    pub unit: String,
    pub options: Vec<UnitOption>,
}

/// Request to begin a release. Services that it does not name stay as they are, and are a part of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Commit {
    /// Number of the last release in the [`History`] that the client has seen, or 0.
    pub after: u32,
    pub origin: Option<Origin>,
    /// Release that it repeats. Jobs then do not run, and stopped services stay so.
    pub returns_to: Option<u32>,
    pub removed_first: Vec<String>,
    /// Each after those that it needs.
    pub services: Vec<CommittedService>,
    pub removed_last: Vec<String>,
    /// Data of these services that other stacks may write to as well.
    pub shared: BTreeSet<String>,
}

/// Service in a [`Commit`]. Its text and its image are stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct CommittedService {
    pub unit: String,
    #[serde(with = "digits")]
    pub hash: UnitHash,
    /// See [`UnitChange::fallback`](crate::wire::stack_record::UnitChange::fallback).
    #[serde(default, with = "digits::optional")]
    pub fallback: Option<UnitHash>,
    /// See [`Target::instances`](crate::wire::stack_record::Target::instances).
    #[serde(default)]
    pub instances: Option<u32>,
    /// Names of the variables that have given it a value.
    #[serde(default)]
    pub variables: BTreeSet<String>,
    /// `true` if its container has no privileges.
    #[serde(default)]
    pub is_confined: bool,
}

impl History {
    pub fn contents_of(&self, release: &StackRelease) -> Option<&Contents> {
        self.contents.get(&release.contents)
    }

    /// Returns the contents of the stable release.
    pub fn stable(&self) -> Option<&Contents> {
        self.contents_of(self.record.stable()?)
    }

    /// Returns `true` if a release names a secret.
    pub fn has_secret(&self, name: &str) -> bool {
        let all = self.record.releases.iter().filter_map(|release| self.contents_of(release));
        all.flat_map(|contents| &contents.services).any(|service| service.secrets.contains(name))
    }

    /// Returns the number of the last release, or 0.
    pub fn last_number(&self) -> u32 {
        self.record.releases.last().map_or(0, |last| last.number)
    }

    /// Returns the release to which a rollback without a number leads. After a failure that is the stable one, and each
    /// further rollback goes further back.
    pub fn previous(&self) -> Option<&StackRelease> {
        let (record, stable) = (&self.record, self.record.stable()?);
        if self.last_number() != stable.number {
            return Some(stable);
        }

        let repeated = |number: &u32| record.release(*number)?.returns_to;
        let first = std::iter::successors(Some(stable.number), repeated).last()?;
        let present = self.contents_of(stable)?;
        record.releases.iter().rev().find(|release| {
            let differs = self.contents_of(release).is_some_and(|own| !own.has_units_of(present));
            release.number < first && release.failure.is_empty() && differs
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::stack_record::ReleasedService;

    /// Adds a release of one unit, whose hash is made of this byte.
    fn release(history: &mut History, file: u8, returns_to: Option<u32>, failure: &str) {
        let service = ReleasedService {
            is_confined: false,
            unit: "web.shop@.service".to_owned(),
            hash: UnitHash([file; 20]),
            tag: String::new(),
            image: None,
            secrets: BTreeSet::new(),
            variables: BTreeSet::new(),
        };
        let contents = Contents { services: vec![service], ..Contents::default() };
        let (key, failure) = (contents.key(), failure.to_owned());

        history.contents.insert(key.clone(), contents);
        history.record.add(StackRelease {
            contents: key,
            returns_to,
            failure,
            ..Default::default()
        });
        history.record.finish();
    }

    #[test]
    fn each_rollback_goes_further_back_but_the_one_after_a_failure() {
        let mut history = History::default();
        let mut previous_after = |file, returns_to, failure| {
            release(&mut history, file, returns_to, failure);
            history.previous().map(|release| release.number)
        };

        assert_eq!(previous_after(1, None, ""), None);
        assert_eq!(previous_after(2, None, ""), Some(1));
        assert_eq!(previous_after(2, None, ""), Some(1), "2 has the same units");
        assert_eq!(previous_after(4, None, ""), Some(3));
        assert_eq!(previous_after(5, None, "it dies"), Some(4));
        assert_eq!(previous_after(4, Some(4), ""), Some(3));
        assert_eq!(previous_after(2, Some(3), ""), Some(1));
        assert_eq!(previous_after(1, Some(1), ""), None);
    }

    #[test]
    fn stable_release_outlives_ten_failures() {
        let mut history = History::default();
        release(&mut history, 0, None, "");
        (1..=12).for_each(|file| release(&mut history, file, None, "it dies"));

        let numbers: Vec<_> = history.record.releases.iter().map(|it| it.number).collect();
        assert_eq!(numbers, [1, 5, 6, 7, 8, 9, 10, 11, 12, 13]);
    }
}
