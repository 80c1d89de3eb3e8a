//! Chooses among the versions of a feed, and compares them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Entry, Feed};
use crate::wire::rollout::is_older;
use base::sha256::Sha256;
use rpc::wire::report::PackageChange;

/// Number of offered versions with files for installations. One that is under way keeps its files.
const INSTALLABLE: usize = 2;

/// A feed has no version for a machine that needs one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoVersion {
    #[error("the feed does not offer version {0}")]
    Unknown(String),
    #[error("version {version} needs {floor} first")]
    Floor { version: String, floor: String },
    #[error("the running version {0} is withdrawn, and the feed has no later one yet")]
    Withdrawn(String),
    #[error("the feed ends at {0}, before the running version, so it brings no updates")]
    Behind(String),
}

impl Feed {
    /// Returns the versions that are not withdrawn, the latest first.
    pub fn offered(&self) -> impl Iterator<Item = &Entry> {
        self.versions.iter().filter(|entry| !entry.withdrawn)
    }

    /// Returns the version that follows `running`, or the `wanted` one. `None` if the machine has it.
    pub fn next(&self, running: &str, wanted: Option<&str>) -> Result<Option<&Entry>, NoVersion> {
        if wanted == Some(running) {
            return Ok(None);
        }
        let is_candidate = |entry: &&Entry| {
            wanted.map_or_else(|| is_older(running, &entry.version), |it| it == entry.version)
        };
        let candidates: Vec<_> = self.offered().filter(is_candidate).collect();

        let reached = candidates.iter().find(|entry| !is_older(running, &entry.floor));
        match (reached, candidates.last(), wanted) {
            (Some(entry), ..) => Ok(Some(entry)),
            (None, Some(Entry { version, floor, .. }), _) => {
                Err(NoVersion::Floor { version: version.clone(), floor: floor.clone() })
            }
            (None, None, Some(wanted)) => Err(NoVersion::Unknown(wanted.to_owned())),
            (None, None, None) => self.check_latest(running).map(|()| None),
        }
    }

    /// Refuses to call a version up to date only because no later one is offered.
    fn check_latest(&self, running: &str) -> Result<(), NoVersion> {
        if self.versions.iter().any(|entry| entry.version == running && entry.withdrawn) {
            return Err(NoVersion::Withdrawn(running.to_owned()));
        }
        let behind = self.versions.first().filter(|latest| is_older(&latest.version, running));
        behind.map_or(Ok(()), |latest| Err(NoVersion::Behind(latest.version.clone())))
    }

    /// Returns the oldest version on the way from `running` to `entry` that it knows, and the changes since that.
    pub fn changes(&self, running: &str, entry: &Entry) -> (String, Vec<PackageChange>) {
        let (mut since, mut all) = (entry.version.clone(), BTreeMap::new());
        for step in &self.versions {
            if step.version != since || step.previous.is_empty() || !is_older(running, &since) {
                continue;
            }
            since.clone_from(&step.previous);
            for change in &step.changes {
                let merged = all.entry(&change.package).or_insert_with(|| change.clone());
                merged.from.clone_from(&change.from);
            }
        }
        (since, all.into_values().filter(|change| change.from != change.to).collect())
    }

    /// Drops the versions before the latest `keep` that are offered, except floors.
    pub fn prune(&mut self, keep: usize) {
        let (mut offered, mut floors) = (0, BTreeSet::new());
        self.versions.retain_mut(|entry| {
            let stays = offered < keep || floors.contains(&entry.version);
            floors.extend(stays.then(|| entry.floor.clone()));
            if offered >= INSTALLABLE {
                entry.files.clear();
            }
            offered += usize::from(!entry.withdrawn);
            stays
        });
    }
}

/// Returns the differences between two lists of packages with their versions.
pub fn changes_between(
    old: &BTreeMap<String, String>,
    new: &BTreeMap<String, String>,
) -> Vec<PackageChange> {
    let names: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    let change = |package: &String| {
        let [from, to] = [old, new].map(|all| all.get(package).cloned().unwrap_or_default());
        (from != to).then(|| PackageChange { package: package.clone(), from, to })
    };
    names.into_iter().filter_map(change).collect()
}

/// Returns a digest of all that a build depends on: its commit, its packages, and the keys that it trusts.
pub fn inputs(commit: &str, packages: &BTreeMap<String, String>, keys: &str) -> String {
    hex::encode(Sha256::digest(serde_json::json!([commit, packages, keys]).to_string()))
}
