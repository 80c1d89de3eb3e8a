//! Versions of the keys of one resource, as watches received them.

use std::collections::BTreeMap;
use std::ops::Bound;

/// Length and checksum of a value, which are enough to compare it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Value {
    bytes: usize,
    crc: u32,
}

impl Value {
    /// Returns the length and checksum of these bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self { bytes: bytes.len(), crc: crc32c::crc32c(bytes) }
    }
}

/// Version of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// Create revision.
    pub created: i64,
    /// Mod revision.
    pub modified: i64,
    /// Number of changes since the creation.
    pub version: i64,
    /// Lease of the key, or 0.
    pub lease: i64,
    pub value: Value,
}

/// Change of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Key that changed.
    pub key: String,
    /// Revision of the change.
    pub revision: i64,
    /// New version; `None` after a deletion.
    pub now: Option<Version>,
    /// Previous version.
    pub before: Option<Version>,
}

/// Known history of the keys of one resource.
#[derive(Debug, Default)]
pub struct History {
    events: BTreeMap<i64, Event>,
    keys: BTreeMap<String, BTreeMap<i64, Option<Version>>>,
}

impl History {
    /// Starts a history from a listing.
    #[must_use]
    pub fn from(found: Vec<(String, Version)>) -> Self {
        let mut history = Self::default();
        for (key, version) in found {
            history.keys.entry(key).or_default().insert(version.modified, Some(version));
        }
        history
    }

    pub fn add(&mut self, event: Event) {
        let versions = self.keys.entry(event.key.clone()).or_default();
        versions.insert(event.revision, event.now.clone());
        self.events.insert(event.revision, event);
    }

    /// Returns the event at a revision.
    #[must_use]
    pub fn event(&self, revision: i64) -> Option<&Event> {
        self.events.get(&revision)
    }

    /// Returns the first event revision between `after` and `before`, without both.
    #[must_use]
    pub fn between(&self, after: i64, before: i64) -> Option<i64> {
        first_between(&self.events, after, before)
    }

    /// Returns the version of a key at a revision.
    #[must_use]
    pub fn at(&self, key: &str, revision: i64) -> Option<&Version> {
        self.keys.get(key)?.range(..=revision).next_back()?.1.as_ref()
    }

    /// Returns all keys at a revision, in their order.
    pub fn all(&self, revision: i64) -> impl Iterator<Item = (&str, &Version)> {
        let at = move |key: &str| self.at(key, revision);
        self.keys.keys().filter_map(move |key| Some((key.as_str(), at(key)?)))
    }
}

/// Returns the first revision between `after` and `before`, without both.
pub(super) fn first_between<T>(map: &BTreeMap<i64, T>, after: i64, before: i64) -> Option<i64> {
    if before <= after + 1 {
        return None;
    }
    let range = (Bound::Excluded(after), Bound::Excluded(before));
    map.range(range).next().map(|(revision, _)| *revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_has_the_keys_of_every_revision() {
        let version = |created, modified, version| {
            let (lease, value) = (0, Value::of(b"x"));
            Version { created, modified, version, lease, value }
        };
        let mut history = History::from(vec![("a".to_owned(), version(3, 3, 1))]);
        let event = |key: &str, revision, now| {
            let key = key.to_owned();
            Event { key, revision, now, before: None }
        };
        history.add(event("b", 7, Some(version(7, 7, 1))));
        history.add(event("a", 8, None));
        history.add(event("a", 10, Some(version(10, 10, 1))));
        let keys = |revision| history.all(revision).map(|(key, _)| key).collect::<Vec<_>>();
        assert_eq!(keys(2), [""; 0]);
        assert_eq!(keys(6), ["a"]);
        assert_eq!(keys(7), ["a", "b"]);
        assert_eq!(keys(9), ["b"]);
        assert_eq!(history.at("a", 99).map(|version| version.modified), Some(10));
        assert_eq!((history.between(7, 10), history.between(8, 10)), (Some(8), None));
        assert_eq!((history.between(8, 8), history.between(8, 9)), (None, None));
    }
}
