//! The backups of one stack, as its places have last listed them, and the problems that follow. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Keep;

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// Seconds for which a new stack has no backup yet, and by which a short period may be missed.
const GRACE: u64 = 30 * MINUTE;

/// Value of `catalogs/STACK`. It only mirrors the places, and is rebuilt from them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Catalog {
    /// Seconds between two backups; 0 without a schedule, and for a destroyed stack.
    pub every: u64,
    /// Unix time at which that was set.
    pub since: u64,
    /// Rules by which backups stay. Those that the stack's settings have lost hold until a Unix time.
    pub keep: Vec<Keep>,
    pub former_keep_ends: Option<u64>,
    /// Names of the data that the stack has.
    pub data: BTreeSet<String>,
    /// Backups, the oldest first.
    pub points: Vec<Point>,
    /// Places by their ids.
    pub places: BTreeMap<String, Place>,
    /// Reasons why some data is in no backup, by its name.
    pub skipped: BTreeMap<String, String>,
    /// Reason why the last backup has failed; empty if it has not.
    pub failure: String,
    /// Mistake in the stack's settings; empty if they have none.
    pub mistake: String,
    /// Reason why a restore or a move that has stopped the stack cannot go on; empty if there is none.
    pub obstacle: String,
    /// `true` if its only place has the data itself, although the cluster has other machines.
    pub is_only_at_home: bool,
    /// Unix times of the last attempts to make a backup, to fill the places, and to check them.
    pub tried_at: u64,
    pub filled_at: u64,
    pub checked_at: u64,
}

/// One backup: the stack's data at one point in time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Point {
    pub id: String,
    /// Unix time.
    pub time: u64,
    pub cause: Cause,
    /// Sizes in bytes, by the names of the data.
    pub sizes: BTreeMap<String, u64>,
    /// Data that is saved as a part of that.
    pub nested: BTreeSet<String>,
    /// Data that it lacks, since that could not be read.
    pub missing: BTreeSet<String>,
    /// Longest time for which a machine's containers were frozen.
    pub pause_ms: u64,
    /// Ids of the places that have it.
    pub places: BTreeSet<String>,
}

/// Reason for a backup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cause {
    #[default]
    Schedule,
    Deploy,
    #[serde(other)]
    Command,
}

/// Member or bucket with backups of the stack.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Place {
    /// Name for people.
    pub label: String,
    /// Unix time since which new backups go there; `None` for a place that is being given up.
    pub used_since: Option<u64>,
    /// Unix time since which it does not answer.
    pub away_since: Option<u64>,
    /// Reason why the last work on it has failed; empty if it has not.
    pub failure: String,
    /// Finding of its last check; empty if that has passed.
    pub damage: String,
    /// Reason why that has had no result; empty if it has.
    pub obstacle: String,
    /// Number of the checks that it has passed. Each reads another part.
    pub checks: u64,
}

impl Point {
    pub fn is_whole(&self) -> bool {
        self.missing.is_empty()
    }

    pub fn has(&self, name: &str) -> bool {
        self.sizes.contains_key(name) || self.nested.contains(name)
    }

    pub fn bytes(&self) -> u64 {
        self.sizes.values().fold(0, |sum, bytes| sum.saturating_add(*bytes))
    }
}

impl Catalog {
    /// Takes the rules of the stack's settings at a Unix time. A deploy of an older file must not cost last year's backups,
    /// so the former rules hold for a week too.
    pub fn keep_by(&mut self, rules: &[Keep], now: u64) {
        let is_covered =
            |old: &Keep| rules.iter().any(|it| it.period == old.period && it.count >= old.count);
        self.keep.retain(|old| !is_covered(old));
        if self.keep.is_empty() || now >= *self.former_keep_ends.get_or_insert(now + 7 * DAY) {
            (self.keep, self.former_keep_ends) = (Vec::new(), None);
        }
        self.keep.extend(rules);
    }

    /// Returns the newest backup with all data.
    pub fn newest(&self) -> Option<&Point> {
        self.points.iter().rfind(|point| point.is_whole())
    }

    /// Returns `true` if the stack has data that belongs into a backup.
    pub fn has_data(&self) -> bool {
        self.data.iter().any(|name| !self.skipped.contains_key(name))
    }

    /// Returns the newest backup that has some data.
    pub fn newest_of(&self, name: &str) -> Option<&Point> {
        self.points.iter().rfind(|point| point.has(name))
    }

    /// Returns the names of some places for people.
    pub fn labels<'a, I: IntoIterator<Item = &'a String>>(&self, ids: I) -> String {
        let label = |id| self.places.get(id).map_or(id, |place| &place.label).clone();
        let mut labels: Vec<_> = ids.into_iter().map(label).collect();
        labels.sort();
        labels.join(", ")
    }

    /// Returns sentences about what is wrong at a Unix time.
    pub fn problems(&self, stack: &str, now: u64) -> Vec<String> {
        let mut all = Vec::new();
        for Place { label, damage, .. } in self.places.values().filter(|it| !it.damage.is_empty()) {
            all.push(format!(
                "the backups of {stack} on {label} fail their check: {damage}; \
                 `corebox data purge {stack} --place {label}` replaces them"
            ));
        }
        for Place { label, obstacle, .. } in
            self.places.values().filter(|it| !it.obstacle.is_empty())
        {
            all.push(format!(
                "the backups of {stack} on {label} are not checked: {obstacle}; `corebox data check {stack}` tries again"
            ));
        }
        if !self.mistake.is_empty() {
            all.push(format!("the backups of {stack} ignore a setting: {}", self.mistake));
        }
        if !self.obstacle.is_empty() {
            all.push(format!("{stack} waits for its data: {}", self.obstacle));
        }
        if self.every == 0 || !self.has_data() {
            return all;
        }

        let is_late = |point: Option<&Point>, since: u64| {
            let last = point.map_or(0, |point| point.time).max(since);
            now.saturating_sub(last) > self.every.saturating_mul(2).max(GRACE)
        };
        let cause = |why: &str| if why.is_empty() { String::new() } else { format!(": {why}") };
        let has_never_worked = self.newest().is_none() && !self.failure.is_empty();
        if has_never_worked || is_late(self.newest(), self.since) {
            let last = self.newest().map(|point| format!(" since {}", age(point.time, now)));
            all.push(format!(
                "{stack} has no backup{}{}",
                last.unwrap_or_default(),
                cause(&self.failure)
            ));
            return all;
        }

        for (id, Place { label, used_since, failure, .. }) in &self.places {
            let own = self.points.iter().rfind(|it| it.is_whole() && it.places.contains(id));
            if used_since.is_some_and(|since| is_late(own, since.max(self.since))) {
                all.push(format!("{label} lacks the last backups of {stack}{}", cause(failure)));
            }
        }
        if self.is_only_at_home && self.newest().is_some() {
            all.push(format!(
                "the backups of {stack} are only on the machine of its data; add a member or a bucket"
            ));
        }
        all
    }
}

/// Returns the time since a Unix time, such as `3 hours ago`.
pub fn age(time: u64, now: u64) -> String {
    let seconds = now.saturating_sub(time);
    let units = [(DAY, "days"), (HOUR, "hours"), (MINUTE, "minutes")];
    match units.into_iter().find(|(unit, _)| seconds >= 2 * unit) {
        Some((unit, name)) => format!("{} {name} ago", seconds / unit),
        None => format!("{} seconds ago", seconds.max(2)),
    }
}

/// Returns a size such as `1.5 GiB`.
pub fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(bits, _)| bytes >> bits > 0) {
        Some((bits, name)) => {
            let tenths = (u128::from(bytes) * 10) >> bits;
            format!("{}.{} {name}", tenths / 10, tenths % 10)
        }
        None => format!("{bytes} B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn daily(points: &[(u64, &[&str])]) -> Catalog {
        let point = |(day, places): &(u64, &[&str])| Point {
            time: day * DAY,
            places: places.iter().map(|&id| id.to_owned()).collect(),
            ..Point::default()
        };
        let place = |id: &str| {
            (id.to_owned(), Place { label: id.to_owned(), used_since: Some(0), ..Place::default() })
        };
        Catalog {
            every: DAY,
            data: ["db".to_owned()].into(),
            points: points.iter().map(point).collect(),
            places: ["a", "b"].map(place).into(),
            ..Catalog::default()
        }
    }

    #[test]
    fn place_or_stack_without_a_backup_for_two_periods_is_a_problem() {
        let mut catalog = daily(&[(1, &["a", "b"]), (3, &["a"])]);
        catalog.places.get_mut("b").unwrap().failure = "it is full".into();

        assert_eq!(catalog.problems("shop", 3 * DAY), [""; 0]);
        assert_eq!(
            catalog.problems("shop", 4 * DAY),
            ["b lacks the last backups of shop: it is full"]
        );
        assert_eq!(catalog.problems("shop", 6 * DAY), ["shop has no backup since 3 days ago"]);

        catalog.every = 0;
        assert_eq!(catalog.problems("shop", 6 * DAY), [""; 0]);
    }

    #[test]
    fn partial_backups_and_a_failed_first_one_hide_no_problem() {
        let mut catalog = daily(&[(1, &["a", "b"]), (4, &["a", "b"])]);
        catalog.points[1].missing.insert("db".into());
        assert_eq!(catalog.problems("shop", 4 * DAY).len(), 1);

        let first = Catalog { failure: "no room".into(), ..daily(&[]) };
        assert_eq!(first.problems("shop", HOUR), ["shop has no backup: no room"]);
    }

    #[test]
    fn directory_that_came_into_saved_data_later_has_no_backup() {
        let mut catalog = daily(&[(1, &["a"])]);
        catalog.points[0].sizes.insert("/srv".into(), 1);
        catalog.points[0].nested.insert("/srv/old".into());

        let found = ["/srv", "/srv/old", "/srv/new"].map(|name| catalog.newest_of(name).is_some());
        assert_eq!(found, [true, true, false]);
    }

    #[test]
    fn sizes_have_one_decimal() {
        assert_eq!([1_023, 1_536, u64::MAX].map(size), ["1023 B", "1.5 KiB", "16777215.9 TiB"]);
    }

    #[test]
    fn shorter_retention_takes_effect_after_a_week() {
        let [long, short] = [52, 4].map(|count| Keep { count, period: 7 * DAY });
        let mut catalog = Catalog::default();
        let mut rules = |rule, day| {
            catalog.keep_by(&[rule], day * DAY);
            catalog.keep.clone()
        };

        assert_eq!([rules(short, 0), rules(long, 1)], [[short], [long]]);
        assert_eq!([rules(short, 2), rules(short, 8)], [[long, short]; 2]);
        assert_eq!(rules(short, 9), [short]);
    }
}
