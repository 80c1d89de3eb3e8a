//! The snapshots in a place, and the clusters that they belong to. Pure.
//!
//! A snapshot of a secured cluster has a label: the file `SNAPSHOT.cluster-ID-FOUNDED`. So a listing tells the owner.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base::clock::Timestamp;
use rpc::wire::trust::ClusterIdentity;

const LABEL: &str = ".cluster-";
/// Age up to which a cluster may only be the empty members that wait for a restore.
const YOUTH: Duration = Duration::from_hours(7 * 24);

/// Returns the name of a snapshot of this time.
pub(super) fn name_at(time: Timestamp) -> String {
    let time = Timestamp::from_secs(time.as_secs()).rfc3339().replace(':', "-");
    format!("snapshot-{time}.db")
}

/// Returns `true` for a name that [`name_at`] makes. No other file is touched, but for the labels.
pub(super) fn is_snapshot(name: &str) -> bool {
    let pattern = "snapshot-0000-00-00T00-00-00Z.db";
    let alike = |(c, p): (char, char)| if p == '0' { c.is_ascii_digit() } else { c == p };
    name.len() == pattern.len() && name.chars().zip(pattern.chars()).all(alike)
}

/// Returns the name of a snapshot's label. Any admin can write the id, so only its digits count.
pub(super) fn label(snapshot: &str, ClusterIdentity { id, founded }: &ClusterIdentity) -> String {
    let id: String = id.chars().filter(char::is_ascii_hexdigit).take(64).collect();
    format!("{snapshot}{LABEL}{id}-{founded}")
}

/// Files of a place.
#[derive(Debug)]
pub(super) struct Shelf {
    snapshots: BTreeSet<String>,
    /// Owners by the names of their snapshots, which may be gone or on their way.
    labels: BTreeMap<String, ClusterIdentity>,
}

/// Snapshots from which a cluster may be restored.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Choice {
    /// The oldest comes first.
    pub(super) names: Vec<String>,
    /// A newer one that may be the cluster's too, with the reason against it.
    pub(super) passed_over: Option<(String, &'static str)>,
}

impl Shelf {
    pub(super) fn of(files: &[String]) -> Self {
        let label = |file: &String| {
            let (name, owner) = file.split_once(LABEL).filter(|(name, _)| is_snapshot(name))?;
            let (id, founded) = owner.split_once('-')?;
            let owner = ClusterIdentity { id: id.to_owned(), founded: founded.parse().ok()? };
            Some((name.to_owned(), owner))
        };
        Self {
            snapshots: files.iter().filter(|file| is_snapshot(file)).cloned().collect(),
            labels: files.iter().filter_map(label).collect(),
        }
    }

    /// Returns all snapshots, the oldest first.
    pub(super) fn names(&self) -> Vec<String> {
        self.with(|_| true)
    }

    fn with(&self, has: impl Fn(Option<&ClusterIdentity>) -> bool) -> Vec<String> {
        self.snapshots.iter().filter(|name| has(self.labels.get(*name))).cloned().collect()
    }

    /// Returns the snapshots that a cluster may remove. One that is older than its identity has made some without a label.
    pub(super) fn made_by(&self, owner: Option<&ClusterIdentity>) -> Vec<String> {
        let has_unlabelled = owner.is_none_or(|owner| owner.founded == 0);
        self.with(|label| label == owner || (label.is_none() && has_unlabelled))
    }

    /// Returns the labels of a cluster that are older than a snapshot.
    pub(super) fn labels_before(&self, snapshot: &str, owner: &ClusterIdentity) -> Vec<String> {
        let own = self.labels.iter().filter(|(name, it)| *it == owner && name.as_str() < snapshot);
        own.map(|(name, _)| label(name, owner)).collect()
    }

    /// Chooses the snapshots of a cluster that has had these ids. Without any id, all will do.
    pub(super) fn choose(&self, ids: &[String]) -> Choice {
        let is_own = |label: &ClusterIdentity| ids.contains(&label.id);
        let possible = self.with(|label| ids.is_empty() || label.is_none_or(is_own));
        let mut names = self.with(|label| label.is_some_and(is_own));
        let mut why = "it does not name its cluster";

        // New members make backups of their empty store, also several times in a row.
        while let Some((newest, owner)) = names.last().map(|name| (name, &self.labels[name])) {
            let founded = Timestamp::from_secs(owner.founded);
            let has_forerunner = possible.iter().any(|name| match self.labels.get(name) {
                Some(other) => other.founded < owner.founded,
                None => *name <= name_at(founded),
            });
            if !has_forerunner || *newest >= name_at(founded.plus(YOUTH)) {
                break;
            }
            why = "its cluster had just been founded again, and may be empty";
            names.retain(|name| self.labels[name] != *owner);
        }

        if names.is_empty() {
            names = self.with(|label| ids.is_empty() || label.is_none());
        }
        let newer = possible.last().filter(|newest| Some(*newest) != names.last());
        Choice { passed_over: newer.map(|name| (name.clone(), why)), names }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: u64 = 24 * 3_600;

    fn on(day: u64) -> String {
        name_at(Timestamp::from_secs(day * DAY))
    }

    fn owner(id: &str, founded: u64) -> ClusterIdentity {
        ClusterIdentity { id: id.to_owned(), founded: founded * DAY }
    }

    /// Takes the day of each snapshot, the id of its cluster or none, and the day on which that was founded.
    fn shelf(snapshots: &[(u64, &str, u64)]) -> Shelf {
        let labelled = snapshots.iter().filter(|(_, id, _)| !id.is_empty());
        let labels = labelled.map(|(day, id, founded)| label(&on(*day), &owner(id, *founded)));
        Shelf::of(&snapshots.iter().map(|(day, ..)| on(*day)).chain(labels).collect::<Vec<_>>())
    }

    #[test]
    fn names_sort_by_time_and_no_other_file_is_one() {
        let name = name_at(Timestamp::from_nanos(1_795_406_684_100_000_000));
        assert_eq!(name, "snapshot-2026-11-23T04-04-44Z.db");
        assert!(is_snapshot(&name));
        for other in [
            "snapshot.db",
            "snapshot-2026-11-23T04-04-44Z.db.part",
            "x",
            "snapshot-2026-11-23T04-04-4éZ.db",
        ] {
            assert!(!is_snapshot(other), "{other}");
        }
    }

    #[test]
    fn restore_takes_its_own_cluster_and_no_empty_successor() {
        for (snapshots, day, is_told) in [
            (&[(5, "a", 1), (6, "b", 1)][..], Some(5), false),
            (&[(6, "b", 1)], None, false),
            (&[(5, "", 0), (6, "b", 1)], Some(5), false),
            (&[(5, "a", 0), (6, "", 0)], Some(5), true),
            // Members that were founded again: once, twice, after a rotation, and after 0.2.0.
            (&[(5, "a", 1), (7, "a", 6)], Some(5), true),
            (&[(5, "a", 1), (7, "a", 6), (9, "a", 8)], Some(5), true),
            (&[(5, "a", 1), (7, "c", 6)], Some(5), true),
            (&[(5, "", 0), (7, "a", 6)], Some(5), true),
            // The first cluster has gone on beside them.
            (&[(7, "a", 1), (8, "a", 6)], Some(7), true),
            // They have become the cluster, or were restored.
            (&[(5, "a", 1), (13, "a", 6)], Some(13), false),
            (&[(2, "a", 1), (4, "a", 3), (5, "a", 1)], Some(5), false),
        ] {
            let Choice { names, passed_over } = shelf(snapshots).choose(&["a".into(), "c".into()]);
            let expected = (day.map(on), is_told);
            assert_eq!((names.last().cloned(), passed_over.is_some()), expected, "{snapshots:?}");
        }
    }

    #[test]
    fn cluster_removes_only_its_own_snapshots() {
        let shelf = shelf(&[(1, "", 0), (2, "a", 0), (3, "b", 0), (4, "a", 3), (5, "a", 3)]);
        assert_eq!(shelf.made_by(None), [on(1)]);
        assert_eq!(shelf.made_by(Some(&owner("a", 0))), [on(1), on(2)]);
        assert_eq!(shelf.made_by(Some(&owner("a", 3))), [on(4), on(5)]);
        assert_eq!(shelf.labels_before(&on(5), &owner("a", 3)), [label(&on(4), &owner("a", 3))]);
    }
}
