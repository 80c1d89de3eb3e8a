//! Checks responses and watch events against the guarantees of the API, and reports the first
//! violation. Pure.
//!
//! A watch has a position, which its events and bookmarks advance. The watch must have received
//! every earlier event that is known from another watch or from an acknowledged write. A read waits
//! until some watch has reached its revision, and is then compared with the history.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::trace::history::{Event, History, Value, Version, first_between};
use crate::trace::violation::Violation;

/// Index of a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ResourceId(pub usize);

/// Index of a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchId(usize);

/// Acknowledged write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcknowledgedWrite {
    /// Key that was written.
    pub key: String,
    /// Expected mod revision; 0 if the key did not exist.
    pub base: i64,
    /// New value and lease; `None` for a deletion.
    pub value: Option<(Value, i64)>,
}

impl fmt::Display for AcknowledgedWrite {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, base, value } = self;
        write!(out, "`{key}` on {base} with {value:?}")
    }
}

/// Response to a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadResponse {
    /// Revision that was known before the read began.
    pub floor: i64,
    pub revision: i64,
    /// Content of the response.
    pub found: ReadContent,
}

/// Content of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadContent {
    /// One key; `None` if it does not exist.
    Key(String, Option<Version>),
    /// All keys of a resource.
    All(Vec<(String, Version)>),
    /// Number of keys of a resource.
    Count(i64),
}

#[derive(Debug)]
struct Resource {
    prefix: String,
    history: History,
    written: BTreeMap<i64, AcknowledgedWrite>,
    /// Reads that wait until a watch has reached their revision.
    reads: BTreeMap<i64, Vec<ReadContent>>,
}

#[derive(Debug)]
struct Watch {
    name: String,
    resource: ResourceId,
    last: i64,
    bookmark: i64,
    state: BTreeMap<String, Version>,
}

impl Watch {
    fn position(&self) -> i64 {
        self.last.max(self.bookmark)
    }
}

/// History of a trace, with its open checks.
#[derive(Debug, Default)]
pub struct Checker {
    resources: Vec<Resource>,
    watches: Vec<Watch>,
    /// Highest known revision.
    newest: i64,
    /// Versions after which a compactor won the round.
    won: BTreeSet<i64>,
}

impl Checker {
    /// Adds a resource, which has all keys with this prefix, and its first listing.
    pub fn resource(&mut self, prefix: &str, found: Vec<(String, Version)>) -> ResourceId {
        let (written, reads) = (BTreeMap::new(), BTreeMap::new());
        let history = History::from(found);
        self.resources.push(Resource { prefix: prefix.to_owned(), history, written, reads });
        ResourceId(self.resources.len() - 1)
    }

    /// Adds a watch that must receive all events after `revision`.
    ///
    /// # Panics
    ///
    /// If the resource is not from this checker.
    pub fn watch(&mut self, by: &str, resource: ResourceId, revision: i64) -> WatchId {
        let of = &self.resources[resource.0];
        let name = format!("{by}'s watch of {}", of.prefix);
        let known = of.history.all(revision);
        let state = known.map(|(key, version)| (key.to_owned(), version.clone())).collect();
        let (last, bookmark) = (revision, revision);
        self.watches.push(Watch { name, resource, last, bookmark, state });
        WatchId(self.watches.len() - 1)
    }

    /// Returns the position of a watch, after which it resumes.
    #[must_use]
    pub fn position(&self, watch: WatchId) -> i64 {
        self.watches[watch.0].position()
    }

    /// Returns the name of a watch.
    #[must_use]
    pub fn name(&self, watch: WatchId) -> &str {
        &self.watches[watch.0].name
    }

    /// Returns the prefix that a watch covers.
    #[must_use]
    pub fn watched(&self, watch: WatchId) -> &str {
        self.prefix(self.watches[watch.0].resource)
    }

    /// Returns the prefix of a resource.
    #[must_use]
    pub fn prefix(&self, resource: ResourceId) -> &str {
        &self.resources[resource.0].prefix
    }

    /// Returns the highest known revision. A linearizable read that begins now must have reached
    /// it.
    #[must_use]
    pub fn newest(&self) -> i64 {
        self.newest
    }

    /// Returns `true` if all watches have reached a revision.
    #[must_use]
    pub fn all_reached(&self, revision: i64) -> bool {
        self.watches.iter().all(|watch| watch.position() >= revision)
    }

    /// Checks events that a watch received.
    pub fn events(&mut self, watch: WatchId, events: Vec<Event>) -> Result<(), Violation> {
        for event in events {
            self.newest = self.newest.max(event.revision);
            self.event(watch, event)?;
        }
        self.compare_reads(self.watches[watch.0].resource)
    }

    fn event(&mut self, id: WatchId, event: Event) -> Result<(), Violation> {
        let watch = &self.watches[id.0];
        let resource = &self.resources[watch.resource.0];
        check_order(watch, resource, &event)?;
        check_previous(watch, &event)?;
        if let Some(other) = resource.history.event(event.revision) {
            if *other != event {
                let (watch, other) = (watch.name.clone(), Box::new(other.clone()));
                return Err(Violation::Differs { watch, event: Box::new(event), other });
            }
        } else {
            self.check_not_passed(watch.resource, event.revision)?;
        }
        if let Some(written) = resource.written.get(&event.revision) {
            matches_write(written, &event)?;
        }
        let of = watch.resource;
        let watch = &mut self.watches[id.0];
        watch.last = event.revision;
        match &event.now {
            Some(version) => watch.state.insert(event.key.clone(), version.clone()),
            None => watch.state.remove(&event.key),
        };
        self.resources[of.0].history.add(event);
        Ok(())
    }

    /// Checks a bookmark that a watch received.
    pub fn bookmark(&mut self, id: WatchId, revision: i64) -> Result<(), Violation> {
        let watch = &self.watches[id.0];
        let resource = &self.resources[watch.resource.0];
        let after = watch.position();
        if revision < after {
            let watch = watch.name.clone();
            return Err(Violation::BookmarkBack { watch, bookmark: revision, after });
        }
        if let Some(missing) = resource.missing(after, revision + 1) {
            let watch = watch.name.clone();
            return Err(Violation::BookmarkAhead { watch, bookmark: revision, revision: missing });
        }
        let of = watch.resource;
        self.watches[id.0].bookmark = revision;
        self.newest = self.newest.max(revision);
        self.compare_reads(of)
    }

    /// Checks an acknowledged write.
    pub fn wrote(
        &mut self,
        id: ResourceId,
        revision: i64,
        written: AcknowledgedWrite,
    ) -> Result<(), Violation> {
        self.newest = self.newest.max(revision);
        let resource = &self.resources[id.0];
        if let Some(other) = resource.written.get(&revision) {
            let (written, other) = (written.to_string(), other.to_string());
            return Err(Violation::SameRevision { revision, written, other });
        }
        match resource.history.event(revision) {
            Some(event) => matches_write(&written, event)?,
            None => self.check_not_passed(id, revision)?,
        }
        self.resources[id.0].written.insert(revision, written);
        Ok(())
    }

    /// Checks a read, or keeps it until a watch has reached its revision.
    pub fn read(&mut self, id: ResourceId, read: ReadResponse) -> Result<(), Violation> {
        let ReadResponse { floor, revision, found } = read;
        let resource = &mut self.resources[id.0];
        if revision < floor {
            let what = resource.describe(&found);
            return Err(Violation::Stale { what, revision, floor });
        }
        self.newest = self.newest.max(revision);
        resource.reads.entry(revision).or_default().push(found);
        self.compare_reads(id)
    }

    /// Checks a change that failed because the key's mod revision was not `base`, with the read in
    /// its response.
    pub fn conflict(
        &mut self,
        id: ResourceId,
        base: i64,
        read: ReadResponse,
    ) -> Result<(), Violation> {
        if let ReadContent::Key(key, version) = &read.found
            && version.as_ref().map_or(0, |version| version.modified) == base
        {
            let (key, revision) = (key.clone(), read.revision);
            return Err(Violation::NoConflict { key, base, revision });
        }
        self.read(id, read)
    }

    /// Records that a compactor won the round after a version.
    pub fn compactor_won(&mut self, version: i64) -> Result<(), Violation> {
        let is_first = self.won.insert(version);
        is_first.ok_or(Violation::TwoCompactors { version })
    }

    /// Checks the end of a trace: all watches have reached `revision`, and no read is open.
    pub fn finish(&self, revision: i64) -> Result<(), Violation> {
        if let Some(watch) = self.watches.iter().find(|watch| watch.position() < revision) {
            let (watch, reached) = (watch.name.clone(), watch.position());
            return Err(Violation::Behind { watch, reached, revision });
        }
        for resource in &self.resources {
            let open = resource.reads.iter().next();
            let open = open.and_then(|(revision, found)| Some((*revision, found.first()?)));
            if let Some((revision, found)) = open {
                return Err(Violation::Unchecked { what: resource.describe(found), revision });
            }
        }
        Ok(())
    }

    /// Checks that no watch has passed the revision of a new event.
    fn check_not_passed(&self, of: ResourceId, revision: i64) -> Result<(), Violation> {
        let further = |watch: &&Watch| watch.resource == of && watch.position() >= revision;
        match self.watches.iter().find(further) {
            None => Ok(()),
            Some(watch) => Err(missed(watch, revision)),
        }
    }

    /// Compares reads with the history, up to the position of the furthest watch.
    fn compare_reads(&mut self, of: ResourceId) -> Result<(), Violation> {
        let watches = self.watches.iter().filter(|watch| watch.resource == of);
        let known = watches.map(Watch::position).max().unwrap_or(0);
        let resource = &mut self.resources[of.0];
        while let Some(entry) = resource.reads.first_entry() {
            let revision = *entry.key();
            if revision > known {
                break;
            }
            for found in entry.remove() {
                resource.compare(revision, &found)?;
            }
        }
        Ok(())
    }
}

impl Resource {
    /// Returns the first known change between `after` and `before`, without both.
    fn missing(&self, after: i64, before: i64) -> Option<i64> {
        let received = self.history.between(after, before);
        let written = first_between(&self.written, after, before);
        received.into_iter().chain(written).min()
    }

    fn describe(&self, found: &ReadContent) -> String {
        match found {
            ReadContent::Key(key, _) => format!("`{key}`"),
            ReadContent::All(_) => format!("all of {}", self.prefix),
            ReadContent::Count(_) => format!("the number of {}", self.prefix),
        }
    }

    fn compare(&self, revision: i64, found: &ReadContent) -> Result<(), Violation> {
        let history = &self.history;
        let difference = match found {
            ReadContent::Key(key, found) => {
                let expected = history.at(key, revision);
                (found.as_ref() != expected)
                    .then(|| (format!("{found:?}"), format!("{expected:?}")))
            }
            ReadContent::Count(found) => {
                let expected = i64::try_from(history.all(revision).count()).unwrap_or(i64::MAX);
                (*found != expected).then(|| (found.to_string(), expected.to_string()))
            }
            ReadContent::All(found) => difference(history, revision, found),
        };
        match difference {
            None => Ok(()),
            Some((found_text, expected)) => {
                let what = self.describe(found);
                Err(Violation::WrongRead { what, revision, found: found_text, expected })
            }
        }
    }
}

/// Returns the first key in which a listing differs from the history, with both versions.
fn difference(
    history: &History,
    revision: i64,
    found: &[(String, Version)],
) -> Option<(String, String)> {
    let found: BTreeMap<&str, &Version> =
        found.iter().map(|(key, version)| (key.as_str(), version)).collect();
    let expected: BTreeMap<&str, &Version> = history.all(revision).collect();
    let differs = |key: &&&str| found.get(**key) != expected.get(**key);
    let key = found.keys().chain(expected.keys()).filter(differs).min()?;
    let describe = |all: &BTreeMap<&str, &Version>| format!("`{key}` as {:?}", all.get(key));
    Some((describe(&found), describe(&expected)))
}

/// Returns the violation of a watch that has passed a missed event.
fn missed(watch: &Watch, revision: i64) -> Violation {
    let name = watch.name.clone();
    if revision <= watch.bookmark && watch.last < revision {
        Violation::BookmarkAhead { watch: name, bookmark: watch.bookmark, revision }
    } else {
        Violation::Lost { watch: name, revision, then: watch.position() }
    }
}

/// Checks that an event is the next one of a watch.
fn check_order(watch: &Watch, resource: &Resource, event: &Event) -> Result<(), Violation> {
    let (name, revision) = (watch.name.clone(), event.revision);
    if !event.key.starts_with(&resource.prefix) {
        return Err(Violation::UnwatchedKey { watch: name, key: event.key.clone() });
    }
    let position = watch.position();
    if revision <= position {
        return Err(if resource.history.event(revision).is_some() {
            Violation::Duplicate { watch: name, revision }
        } else if revision <= watch.bookmark {
            Violation::BookmarkAhead { watch: name, bookmark: watch.bookmark, revision }
        } else {
            Violation::OutOfOrder { watch: name, revision, after: watch.last }
        });
    }
    match resource.missing(position, revision) {
        None => Ok(()),
        Some(missing) => Err(Violation::Lost { watch: name, revision: missing, then: revision }),
    }
}

/// Checks that an event follows from the previous version of its key.
fn check_previous(watch: &Watch, event: &Event) -> Result<(), Violation> {
    let (name, boxed) = (watch.name.clone(), Box::new(event.clone()));
    let Event { key, revision, now, before } = event;
    let was = watch.state.get(key);
    if was != before.as_ref() {
        let was = Box::new(was.cloned());
        return Err(Violation::WrongPrevious { watch: name, event: boxed, was });
    }
    let follows = match (before, now) {
        (None, None) => false,
        (Some(_), None) => true,
        (None, Some(now)) => (now.created, now.modified, now.version) == (*revision, *revision, 1),
        (Some(before), Some(now)) => {
            let expected = (before.created, *revision, before.version + 1);
            (now.created, now.modified, now.version) == expected
        }
    };
    follows.ok_or(Violation::WrongVersion { watch: name, event: boxed })
}

/// Compares an event with the acknowledged write at its revision.
fn matches_write(written: &AcknowledgedWrite, event: &Event) -> Result<(), Violation> {
    let value = event.now.as_ref().map(|version| (version.value, version.lease));
    let base = event.before.as_ref().map_or(0, |version| version.modified);
    let same = written.key == event.key && written.base == base && written.value == value;
    same.ok_or_else(|| Violation::DiffersFromWrite {
        revision: event.revision,
        written: written.to_string(),
        event: Box::new(event.clone()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const PODS: &str = "/pods/";
    const ONE: WatchId = WatchId(0);
    const TWO: WatchId = WatchId(1);
    const ALL: ResourceId = ResourceId(0);

    /// Returns a checker with two watches of an empty resource, at revision 1.
    fn checker() -> Checker {
        let mut checker = Checker::default();
        let pods = checker.resource(PODS, Vec::new());
        assert_eq!([checker.watch("one", pods, 1), checker.watch("two", pods, 1)], [ONE, TWO]);
        checker
    }

    fn version(created: i64, modified: i64, version: i64) -> Version {
        Version { created, modified, version, lease: 0, value: Value::of(b"v") }
    }

    fn event(key: &str, revision: i64, now: Option<Version>, before: Option<Version>) -> Event {
        Event { key: format!("{PODS}{key}"), revision, now, before }
    }

    fn created(key: &str, revision: i64) -> Event {
        event(key, revision, Some(version(revision, revision, 1)), None)
    }

    fn deleted(key: &str, revision: i64, before: Version) -> Event {
        event(key, revision, None, Some(before))
    }

    fn written(key: &str, base: i64) -> AcknowledgedWrite {
        AcknowledgedWrite { key: format!("{PODS}{key}"), base, value: Some((Value::of(b"v"), 0)) }
    }

    fn read(revision: i64, found: ReadContent) -> ReadResponse {
        ReadResponse { floor: 0, revision, found }
    }

    #[track_caller]
    fn assert_violation(done: Result<(), Violation>, expected: &str) {
        let violation = done.expect_err("no violation was found").to_string();
        assert!(violation.starts_with(expected), "{violation}");
    }

    #[test]
    fn correct_history_has_no_violation() {
        let mut checker = checker();
        checker.wrote(ALL, 3, written("a", 0)).unwrap();
        checker.events(ONE, vec![created("a", 3), created("b", 5)]).unwrap();
        checker.wrote(ALL, 5, written("b", 0)).unwrap();
        let all =
            vec![(format!("{PODS}a"), version(3, 3, 1)), (format!("{PODS}b"), version(5, 5, 1))];
        checker.read(ALL, read(5, ReadContent::All(all))).unwrap();
        checker.read(ALL, read(4, ReadContent::Count(1))).unwrap();
        let again = event("a", 7, Some(version(3, 7, 2)), Some(version(3, 3, 1)));
        checker.events(TWO, vec![created("a", 3), created("b", 5), again.clone()]).unwrap();
        checker.bookmark(TWO, 7).unwrap();
        checker.events(ONE, vec![again]).unwrap();
        let gone = deleted("a", 8, version(3, 7, 2));
        for watch in [ONE, TWO] {
            checker.events(watch, vec![gone.clone()]).unwrap();
            checker.bookmark(watch, 9).unwrap();
        }
        checker.read(ALL, read(9, ReadContent::Key(format!("{PODS}a"), None))).unwrap();
        assert!(checker.all_reached(9));
        checker.finish(9).unwrap();
    }

    #[test]
    fn event_of_another_watch_is_missed() {
        let mut checker = checker();
        checker.events(ONE, vec![created("a", 3), created("b", 4)]).unwrap();
        let result = checker.events(TWO, vec![created("b", 4)]);
        assert_violation(result, "two's watch of /pods/ did not receive revision 3 before 4");
    }

    #[test]
    fn event_before_a_position_is_missed() {
        let mut checker = checker();
        checker.events(ONE, vec![created("b", 4)]).unwrap();
        let result = checker.events(TWO, vec![created("a", 3)]);
        assert_violation(result, "one's watch of /pods/ did not receive revision 3 before 4");
    }

    #[test]
    fn acknowledged_write_without_event_is_missed() {
        let mut first = checker();
        first.wrote(ALL, 3, written("a", 0)).unwrap();
        assert_violation(
            first.events(ONE, vec![created("b", 4)]),
            "one's watch of /pods/ did not receive rev",
        );
        let mut then = checker();
        then.events(ONE, vec![created("b", 4)]).unwrap();
        assert_violation(
            then.wrote(ALL, 3, written("a", 0)),
            "one's watch of /pods/ did not receive rev",
        );
    }

    #[test]
    fn duplicate_event_is_a_violation() {
        let mut checker = checker();
        checker.events(ONE, vec![created("a", 3)]).unwrap();
        let again = event("a", 3, Some(version(3, 3, 1)), Some(version(3, 3, 1)));
        assert_violation(
            checker.events(ONE, vec![again]),
            "one's watch of /pods/ received revision 3 twice",
        );
    }

    #[test]
    fn unordered_events_are_a_violation() {
        let result = checker().events(ONE, vec![created("b", 4), created("a", 3)]);
        assert_violation(result, "one's watch of /pods/ received revision 3 after 4");
    }

    #[test]
    fn bookmark_ahead_of_an_event_is_a_violation() {
        let expected = "one's watch of /pods/ received a bookmark at 5 before revision 3";
        let mut by_itself = checker();
        by_itself.bookmark(ONE, 5).unwrap();
        assert_violation(by_itself.events(ONE, vec![created("a", 3)]), expected);
        let mut by_another = checker();
        by_another.bookmark(ONE, 5).unwrap();
        assert_violation(by_another.events(TWO, vec![created("a", 3)]), expected);
        let mut known = checker();
        known.events(TWO, vec![created("a", 3)]).unwrap();
        assert_violation(known.bookmark(ONE, 5), expected);
        let mut by_a_write = checker();
        by_a_write.bookmark(ONE, 5).unwrap();
        assert_violation(by_a_write.wrote(ALL, 3, written("a", 0)), expected);
        let mut by_a_write_before = checker();
        by_a_write_before.wrote(ALL, 3, written("a", 0)).unwrap();
        assert_violation(by_a_write_before.bookmark(ONE, 5), expected);
    }

    #[test]
    fn decreasing_bookmark_is_a_violation() {
        let mut checker = checker();
        checker.events(ONE, vec![created("a", 3)]).unwrap();
        assert_violation(
            checker.bookmark(ONE, 2),
            "one's watch of /pods/ received a bookmark at 2 after revision 3",
        );
    }

    #[test]
    fn wrong_previous_version_is_a_violation() {
        let mut wrong = checker();
        wrong.events(ONE, vec![created("a", 3)]).unwrap();
        let other = Version { value: Value::of(b"other"), ..version(3, 3, 1) };
        let result = wrong.events(ONE, vec![event("a", 4, Some(version(3, 4, 2)), Some(other))]);
        assert_violation(result, "one's watch of /pods/: the previous version in Event");
        let mut absent = checker();
        absent.events(ONE, vec![created("a", 3)]).unwrap();
        let result = absent.events(ONE, vec![event("a", 4, Some(version(3, 4, 2)), None)]);
        assert_violation(result, "one's watch of /pods/: the previous version in Event");
    }

    #[test]
    fn wrong_revisions_are_a_violation() {
        let before = || Some(version(3, 3, 1));
        for now in [version(3, 4, 3), version(4, 4, 2), version(3, 5, 2)] {
            let mut checker = checker();
            checker.events(ONE, vec![created("a", 3)]).unwrap();
            let result = checker.events(ONE, vec![event("a", 4, Some(now), before())]);
            assert_violation(result, "one's watch of /pods/: wrong revisions or version in Event");
        }
        let nothing = checker().events(ONE, vec![event("a", 4, None, None)]);
        assert_violation(nothing, "one's watch of /pods/: wrong revisions or version in Event");
    }

    #[test]
    fn different_events_at_a_revision_are_a_violation() {
        let mut checker = checker();
        checker.events(ONE, vec![created("a", 3)]).unwrap();
        assert_violation(
            checker.events(TWO, vec![created("b", 3)]),
            "two's watch of /pods/ received Event",
        );
    }

    #[test]
    fn event_must_match_its_write() {
        let lease = AcknowledgedWrite { value: Some((Value::of(b"v"), 7)), ..written("a", 0) };
        let value = AcknowledgedWrite { value: Some((Value::of(b"w"), 0)), ..written("a", 0) };
        let deletion = AcknowledgedWrite { value: None, ..written("a", 0) };
        for wrong in [written("b", 0), written("a", 2), lease, value, deletion] {
            let mut before = checker();
            before.wrote(ALL, 3, wrong.clone()).unwrap();
            assert_violation(
                before.events(ONE, vec![created("a", 3)]),
                "revision 3 was acknowledged for",
            );
            let mut after = checker();
            after.events(ONE, vec![created("a", 3)]).unwrap();
            assert_violation(after.wrote(ALL, 3, wrong), "revision 3 was acknowledged for");
        }
    }

    #[test]
    fn two_writes_at_a_revision_are_a_violation() {
        let mut checker = checker();
        checker.wrote(ALL, 3, written("a", 0)).unwrap();
        assert_violation(
            checker.wrote(ALL, 3, written("b", 0)),
            "revision 3 was acknowledged for `/pods/b`",
        );
    }

    #[test]
    fn event_outside_the_range_is_a_violation() {
        let other = Event { key: "/nodes/a".to_owned(), ..created("a", 3) };
        assert_violation(
            checker().events(ONE, vec![other]),
            "one's watch of /pods/ received `/nodes/a`",
        );
    }

    #[test]
    fn stale_read_is_a_violation() {
        let mut checker = checker();
        checker.wrote(ALL, 7, written("a", 0)).unwrap();
        let stale =
            ReadResponse { floor: checker.newest(), revision: 6, found: ReadContent::Count(0) };
        assert_violation(
            checker.read(ALL, stale),
            "a read of the number of /pods/ has revision 6, but 7",
        );
    }

    #[test]
    fn read_must_match_the_watches() {
        let key = |version| ReadContent::Key(format!("{PODS}a"), version);
        let all = |keys: &[(&str, i64)]| {
            let one = |(key, at): &(&str, i64)| (format!("{PODS}{key}"), version(*at, *at, 1));
            ReadContent::All(keys.iter().map(one).collect())
        };
        let wrong = [
            key(None),
            key(Some(version(3, 3, 2))),
            ReadContent::Count(1),
            ReadContent::Count(3),
            all(&[("a", 3)]),
            all(&[("a", 3), ("b", 5)]),
            all(&[("a", 3), ("b", 4), ("c", 4)]),
        ];
        for found in wrong {
            let events = || vec![created("a", 3), created("b", 4)];
            let mut before = checker();
            before.read(ALL, read(4, found.clone())).unwrap();
            assert_violation(before.events(ONE, events()), "a read of ");
            let mut after = checker();
            after.events(ONE, events()).unwrap();
            assert_violation(after.read(ALL, read(4, found)), "a read of ");
        }
        let mut right = checker();
        right.read(ALL, read(4, all(&[("a", 3), ("b", 4)]))).unwrap();
        right.events(ONE, vec![created("a", 3), created("b", 4)]).unwrap();
    }

    #[test]
    fn conflict_needs_another_revision() {
        let a = |version| read(4, ReadContent::Key(format!("{PODS}a"), version));
        let refused = checker().conflict(ALL, 3, a(Some(version(3, 3, 1))));
        assert_violation(
            refused,
            "a change of `/pods/a` at 3 failed at revision 4, where it has that revision",
        );
        assert_violation(checker().conflict(ALL, 0, a(None)), "a change of `/pods/a` at 0 failed");
        checker().conflict(ALL, 2, a(Some(version(3, 3, 1)))).unwrap();
    }

    #[test]
    fn compaction_round_has_one_winner() {
        let mut checker = checker();
        checker.compactor_won(1).unwrap();
        checker.compactor_won(2).unwrap();
        assert_violation(checker.compactor_won(1), "two compactors won the round after version 1");
    }

    #[test]
    fn open_checks_fail_at_the_end() {
        let mut behind = checker();
        behind.bookmark(ONE, 9).unwrap();
        assert_violation(
            behind.finish(9),
            "two's watch of /pods/ reached revision 1, but the store is at 9",
        );
        let mut unchecked = checker();
        unchecked.read(ALL, read(12, ReadContent::Count(0))).unwrap();
        for watch in [ONE, TWO] {
            unchecked.bookmark(watch, 9).unwrap();
        }
        assert_violation(
            unchecked.finish(9),
            "no watch reached revision 12, at which the number of /pods/",
        );
    }

    #[test]
    fn watch_starts_from_the_listing() {
        let mut checker = Checker::default();
        let there = vec![(format!("{PODS}a"), version(3, 3, 1))];
        let pods = checker.resource(PODS, there);
        let watch = checker.watch("late", pods, 5);
        let next = event("a", 6, Some(version(3, 6, 2)), Some(version(3, 3, 1)));
        checker.events(watch, vec![next]).unwrap();
        assert_eq!(checker.position(watch), 6);
        assert_violation(
            checker.events(watch, vec![created("b", 4)]),
            "late's watch of /pods/ received a bookmark at 5",
        );
    }
}
