//! Violations of the API's guarantees, each with the observed values.

use crate::trace::history::{Event, Version};

/// Violation of a guarantee.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("{watch} did not receive revision {revision} before {then}: an event is lost")]
    Lost {
        watch: String,
        revision: i64,
        /// Later revision that the watch has reached.
        then: i64,
    },
    #[error("{watch} received revision {revision} twice")]
    Duplicate { watch: String, revision: i64 },
    /// A watch received an event after a later one.
    #[error("{watch} received revision {revision} after {after}")]
    OutOfOrder {
        watch: String,
        revision: i64,
        /// Revision of the previous event.
        after: i64,
    },
    /// A bookmark arrived before an event that it covers.
    #[error("{watch} received a bookmark at {bookmark} before revision {revision}")]
    BookmarkAhead { watch: String, bookmark: i64, revision: i64 },
    #[error("{watch} received a bookmark at {bookmark} after revision {after}")]
    BookmarkBack {
        watch: String,
        bookmark: i64,
        /// Position of the watch.
        after: i64,
    },
    /// An event has a key outside the watched range.
    #[error("{watch} received `{key}`, which it does not watch")]
    UnwatchedKey { watch: String, key: String },
    /// The previous version in an event is not the last one that the watch received.
    #[error("{watch}: the previous version in {event:?} is not {was:?}")]
    WrongPrevious {
        watch: String,
        event: Box<Event>,
        /// Last version that the watch received.
        was: Box<Option<Version>>,
    },
    /// The revisions or the version in an event do not follow from the previous ones.
    #[error("{watch}: wrong revisions or version in {event:?}")]
    WrongVersion { watch: String, event: Box<Event> },
    /// Two watches received different events at one revision.
    #[error("{watch} received {event:?}, but another watch {other:?}")]
    Differs { watch: String, event: Box<Event>, other: Box<Event> },
    /// An event differs from the acknowledged write at its revision.
    #[error("revision {revision} was acknowledged for {written}, but its event is {event:?}")]
    DiffersFromWrite { revision: i64, written: String, event: Box<Event> },
    /// Two acknowledged writes have the same revision.
    #[error("revision {revision} was acknowledged for {written} and for {other}")]
    SameRevision { revision: i64, written: String, other: String },
    /// A linearizable read is older than a revision that was known before it began.
    #[error("a read of {what} has revision {revision}, but {floor} was known before it began")]
    Stale { what: String, revision: i64, floor: i64 },
    /// A read differs from the events that watches received.
    #[error(
        "a read of {what} at revision {revision} returned {found}, but watches received {expected}"
    )]
    WrongRead {
        what: String,
        revision: i64,
        /// Content of the response.
        found: String,
        /// Content by the events.
        expected: String,
    },
    /// A change failed although the key had the expected revision.
    #[error(
        "a change of `{key}` at {base} failed at revision {revision}, where it has that revision"
    )]
    NoConflict {
        key: String,
        /// Expected revision.
        base: i64,
        revision: i64,
    },
    /// A page of a listing is inconsistent with itself or the previous one.
    #[error("a page of {prefix}: {why}")]
    WrongPage { prefix: String, why: String },
    #[error("two compactors won the round after version {version}")]
    TwoCompactors {
        /// Version that both compared with.
        version: i64,
    },
    /// A watch did not reach the current revision of the store.
    #[error("{watch} reached revision {reached}, but the store is at {revision}")]
    Behind {
        watch: String,
        /// Position of the watch.
        reached: i64,
        /// Current revision.
        revision: i64,
    },
    /// A read could not be checked, because no watch reached its revision.
    #[error("no watch reached revision {revision}, at which {what} was read")]
    Unchecked { what: String, revision: i64 },
    /// A watch was closed without a request of the client.
    #[error("{watch} ended: {why}")]
    Ended { watch: String, why: String },
    #[error("{what} failed: {why}")]
    Refused {
        what: String,
        /// Error of the response.
        why: String,
    },
}
