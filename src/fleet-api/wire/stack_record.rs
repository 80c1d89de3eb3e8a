//! Record of a stack in the registry: its numbered releases, and the one that the engine is rolling out. Pure.
//!
//! ```text
//!  stacks/<name>                      StackRecord
//!  _stacks/<name>/contents/<hash>     Contents of a release
//!  _stacks/<name>/texts/<hash>        text of a unit
//! ```
//! Texts and contents are written first, and never change. One write of the record commits a release.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::wire::image::Pin;
use crate::wire::service_record::digits;
use crate::wire::unit_file::UnitHash;

/// Releases that a stack remembers.
const RELEASES_MAX: usize = 10;

/// Value of `stacks/<name>`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StackRecord {
    /// Last releases, the oldest first.
    pub releases: Vec<StackRelease>,
    /// Last release that has succeeded.
    pub stable: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rollout: Option<StackRollout>,
    /// Services that the last release concerns, unless it has succeeded.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<UnitChange>,
    /// An earlier release that has left the stack half deployed, with its changes, until one succeeds that has all of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsettled: Option<(u32, Vec<UnitChange>)>,
    /// Data that other stacks may write to as well.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub shared: BTreeSet<String>,
}

/// One state of a whole stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StackRelease {
    /// Number, from 1.
    pub number: u32,
    /// Unix time of its commit.
    pub time: u64,
    /// Author; empty if the release was found running.
    pub by: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// Key of its [`Contents`].
    pub contents: String,
    /// Release that it repeats, if it is a rollback.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub returns_to: Option<u32>,
    /// Why it was given up; empty if it was not.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub failure: String,
    /// Versions that it has begun, by service.
    pub versions: BTreeMap<String, u32>,
    /// Jobs that had done their work when it failed.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub jobs_done: BTreeSet<String>,
    /// Digests of its images, of those that the members keep.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub built: BTreeSet<String>,
}

/// Source of a release's files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Origin {
    /// Git remote and the directory in it, or else the directory of the author's computer.
    pub place: String,
    /// Git commit; empty outside of a repository.
    pub commit: String,
}

/// All that a release consists of.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Contents {
    /// Each after those that it needs.
    pub services: Vec<ReleasedService>,
    /// The same as [`StackRecord::shared`].
    pub shared: BTreeSet<String>,
}

/// Service in a release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReleasedService {
    /// Name of its template or global unit.
    pub unit: String,
    #[serde(with = "digits")]
    pub hash: UnitHash,
    /// Image as its unit names it.
    #[serde(default)]
    pub tag: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Pin>,
    /// Names of its secrets. Those of the stack have a version in their names.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub secrets: BTreeSet<String>,
    /// Names of the variables that have given it a value.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub variables: BTreeSet<String>,
    /// `true` if its container is known to have no privileges, so that the role `deploy` may return to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_confined: bool,
}

/// Release that is under way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StackRollout {
    pub stage: Stage,
    pub steps: Steps,
    /// `true` if the release has failed, and the steps lead back.
    pub is_returning: bool,
    /// `true` if a command has cancelled it.
    pub is_cancelled: bool,
    /// Services as they were at the commit, each after those that it needs.
    pub previous: Vec<Target>,
    /// Those of them that were stopped. The way back stops them again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stopped: Vec<String>,
}

/// Work of a rollout, in its order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Steps {
    /// Services that cannot run beside the new ones.
    pub removed_first: Vec<String>,
    /// Each after those that it needs.
    pub deployed: Vec<Target>,
    /// Services that go once all new ones are healthy. Until then they keep their names and routes.
    pub removed_last: Vec<String>,
}

/// Version to which a rollout brings a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Target {
    pub unit: String,
    #[serde(with = "digits")]
    pub hash: UnitHash,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<Pin>,
    /// Number of instances in place of that in its file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instances: Option<u32>,
}

/// Part of a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// [`Steps::removed_first`] are removed.
    Clearing,
    /// The rollouts of the services are begun.
    Starting,
    /// They run.
    Proving,
    /// The release has failed, and they are cancelled. The way back follows.
    Cancelling,
    /// [`Steps::removed_last`] are removed.
    Pruning,
}

/// A service before and after a release. `None` stands for no service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UnitChange {
    pub unit: String,
    #[serde(default, with = "digits::optional")]
    pub old: Option<UnitHash>,
    #[serde(default, with = "digits::optional")]
    pub new: Option<UnitHash>,
    /// The old file with mounts of the files that the release rescues. It takes the old one's place.
    #[serde(default, with = "digits::optional", skip_serializing_if = "Option::is_none")]
    pub fallback: Option<UnitHash>,
}

impl UnitChange {
    pub fn is_old(&self, hash: Option<UnitHash>) -> bool {
        hash == self.old || (hash.is_some() && hash == self.fallback)
    }

    /// Returns `true` for a version that another command must have deployed.
    pub fn is_foreign(&self, hash: Option<UnitHash>) -> bool {
        hash.is_some() && hash != self.new && !self.is_old(hash)
    }
}

impl StackRecord {
    pub fn release(&self, number: u32) -> Option<&StackRelease> {
        self.releases.iter().find(|release| release.number == number)
    }

    pub fn stable(&self) -> Option<&StackRelease> {
        self.release(self.stable?)
    }

    /// Returns the release that is under way.
    pub fn next(&self) -> Option<&StackRelease> {
        self.rollout.as_ref().and(self.releases.last())
    }

    /// Returns some words about one of its releases. `runs` are those for the stable one.
    pub fn state_of(&self, release: &StackRelease, runs: &str) -> String {
        let is_under_way = self.next().is_some_and(|next| next.number == release.number);
        match (&*release.failure, is_under_way) {
            ("", true) => "is being deployed".to_owned(),
            ("", false) if self.stable == Some(release.number) => runs.to_owned(),
            ("", false) => "was replaced".to_owned(),
            (failure, true) => format!("is being undone: {failure}"),
            (failure, false) => format!("has failed: {failure}"),
        }
    }

    /// Adds a release, and returns its number.
    pub fn add(&mut self, release: StackRelease) -> u32 {
        let number = self.releases.last().map_or(1, |last| last.number + 1);
        self.releases.push(StackRelease { number, ..release });
        if self.releases.len() > RELEASES_MAX {
            self.releases.remove(usize::from(Some(self.releases[0].number) == self.stable));
        }
        number
    }

    /// Gives up the release that is under way. Returns `false` if there is none, or if all its services are healthy.
    pub fn give_up(&mut self, why: &str) -> bool {
        let (Some(rollout), Some(release)) = (&mut self.rollout, self.releases.last_mut()) else {
            return false;
        };
        if !release.failure.is_empty() {
            return true;
        }
        if rollout.stage == Stage::Pruning {
            return false;
        }

        why.clone_into(&mut release.failure);
        rollout.stage = Stage::Cancelling;
        true
    }

    /// Ends the rollout. Its release becomes the stable one, unless it has failed.
    pub fn finish(&mut self) {
        self.rollout = None;
        if let Some(last) = self.releases.last().filter(|last| last.failure.is_empty()) {
            self.stable = Some(last.number);

            let changes = std::mem::take(&mut self.changes);
            let is_covered = |earlier: &UnitChange| {
                earlier.old.is_none() || changes.iter().any(|it| it.unit == earlier.unit)
            };
            self.unsettled.take_if(|(_, all)| all.iter().all(is_covered));
        }
    }

    /// Returns the place from which the stack was last deployed.
    pub fn place(&self) -> Option<&str> {
        self.releases.iter().rev().find_map(|release| Some(&*release.origin.as_ref()?.place))
    }
}

impl Contents {
    pub fn service(&self, unit: &str) -> Option<&ReleasedService> {
        self.services.iter().find(|service| service.unit == unit)
    }

    /// Returns the key below which it is stored.
    pub fn key(&self) -> String {
        UnitHash::of(&serde_json::json!(self).to_string()).to_string()
    }

    /// Returns `true` if both have the same versions of the same services.
    pub fn has_units_of(&self, other: &Self) -> bool {
        let units = |contents: &'_ Self| -> BTreeMap<_, _> {
            contents.services.iter().map(|it| (it.unit.clone(), it.hash)).collect()
        };
        units(self) == units(other)
    }
}
