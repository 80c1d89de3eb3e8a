//! Mirror of a directory in the store: sends its keys, then every change in order and without gaps.
//!
//! ```text
//!   list ─▶ Listed ─▶ watch ─▶ Changed … ─┬─ first error: watch again from the same index
//!     ▲                                   └─ second error: Lost, then list until this succeeds
//!     └── history compacted (401), or the store is back ◀──┘
//! ```
//! If the mirror falls behind the history of the store, loses its connection, or reaches another cluster, the reader
//! gets a new list of the keys instead of the missed changes.
//!
//! A member without a quorum keeps a watch open and silent. So the mirror checks the store while no event
//! comes, which makes the client turn to another member. A slow check counts as a loss too: the client may
//! try one member after the other for the whole of an outage, in which keys expire.
//!
//! **Not here:** the meaning of changes, events of directories, hidden keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use crate::keys::{Keys, KeysFailure, KeysResponse, Read};
use crate::wire::keys_v2::{Action, Code, Event, KeysError, Node};
use base::backoff::Backoff;
use base::tasks::Tasks;

/// Number of buffered changes. If the buffer is full, the mirror waits for the reader, and may
/// fall behind the history of the store.
const CHANGES_MAX: usize = 16_384;
/// First delay between two attempts while the store is unavailable.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// Longest delay between two attempts.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Time without events after which the store is checked.
const SILENCE: Duration = Duration::from_secs(10);

/// Value of a key, and the index of its last change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub value: String,
    /// Index of the last change.
    pub modified_index: u64,
}

/// All keys of the directory at one index, by their paths.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// Index of the store.
    pub index: u64,
    /// Keys.
    pub entries: BTreeMap<String, Entry>,
}

/// Message to the reader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// All keys. They replace everything that was sent before.
    Listed(Snapshot),
    /// One key has changed.
    Changed {
        /// Index of the change. All keys of a removed directory have the same one.
        index: u64,
        /// Path of the key.
        path: String,
        /// New value; `None` if the key was removed.
        value: Option<String>,
        /// Kind of the change.
        action: Action,
    },
    /// The store is unavailable, so the keys may be outdated. `Listed` follows when it is back.
    Lost { why: String },
}

/// Copy of the mirrored keys, for a reader that needs only their values.
#[derive(Debug, Default)]
pub struct Values {
    pub by_path: BTreeMap<String, String>,
    /// `true` once the keys have arrived.
    pub is_listed: bool,
    /// `true` while the store is unavailable.
    pub is_lost: bool,
}

impl Values {
    /// Applies a change. The keys stay while the store is unavailable.
    pub fn apply(&mut self, change: Change) {
        self.is_lost = matches!(change, Change::Lost { .. });
        match change {
            Change::Listed(all) => {
                let entries = all.entries.into_iter();
                self.by_path = entries.map(|(path, entry)| (path, entry.value)).collect();
                self.is_listed = true;
            }
            Change::Changed { path, value: Some(value), .. } => {
                self.by_path.insert(path, value);
            }
            Change::Changed { path, value: None, .. } => drop(self.by_path.remove(&path)),
            Change::Lost { .. } => {}
        }
    }

    /// Returns the values, in the order of their paths.
    pub fn all(&self) -> impl Iterator<Item = &str> {
        self.by_path.values().map(String::as_str)
    }
}

/// Mirrors all keys at and below `path` until the tasks stop or the receiver is dropped.
pub fn follow(keys: Arc<dyn Keys>, path: &str, tasks: &Tasks) -> mpsc::Receiver<Change> {
    follow_closely(keys, path, SILENCE, tasks)
}

/// Like [`follow`], with another time without events after which the store is checked.
pub fn follow_closely(
    keys: Arc<dyn Keys>,
    path: &str,
    silence: Duration,
    tasks: &Tasks,
) -> mpsc::Receiver<Change> {
    let (changes, reader) = mpsc::channel(CHANGES_MAX);
    let mirror = Mirror {
        keys,
        path: path.to_owned(),
        changes: changes.clone(),
        backoff: Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX),
        silence,
        is_lost: false,
        cluster_changes: 0,
    };
    tasks.spawn("mirror", |stop| async move {
        tokio::select! {
            biased;
            () = stop.cancelled() => {}
            () = changes.closed() => {}
            Closed = mirror.run() => {}
        }
    });
    reader
}

/// Reads all keys at and below `path` from a member that may have no quorum. They may be old.
pub async fn last_known(keys: &dyn Keys, path: &str) -> Result<Snapshot, KeysFailure> {
    listed(keys.get(path, Read { quorum: false, ..Read::ALL }).await)
}

fn listed(answer: Result<KeysResponse, KeysFailure>) -> Result<Snapshot, KeysFailure> {
    match answer {
        Ok(answer) => Ok(snapshot(answer.index, answer.event.node.as_ref())),
        Err(KeysFailure::Refused(error)) if error.is(Code::KeyNotFound) => {
            Ok(snapshot(error.index, None))
        }
        Err(failure) => Err(failure),
    }
}

/// The receiver was dropped.
struct Closed;

struct Mirror {
    keys: Arc<dyn Keys>,
    path: String,
    changes: mpsc::Sender<Change>,
    backoff: Backoff,
    /// Time without events after which the quorum is checked.
    silence: Duration,
    /// `true` if [`Change::Lost`] was sent and the store is still unavailable.
    is_lost: bool,
    /// [`Keys::cluster_changes`] before the last list.
    cluster_changes: u64,
}

impl Mirror {
    async fn run(mut self) -> Closed {
        loop {
            let Err(Closed) = self.round().await else { continue };
            return Closed;
        }
    }

    async fn round(&mut self) -> Result<(), Closed> {
        let seen = self.list().await?;
        self.send(Change::Listed(seen.clone())).await?;
        self.watch(seen).await
    }

    /// Reads all keys. Retries until the store is available.
    async fn list(&mut self) -> Result<Snapshot, Closed> {
        loop {
            self.cluster_changes = self.keys.cluster_changes();
            let listed = match listed(self.keys.list(&self.path).await) {
                Ok(listed) => listed,
                Err(failure) => {
                    self.lost(failure.to_string()).await?;
                    continue;
                }
            };
            self.backoff.reset();
            self.is_lost = false;
            return Ok(listed);
        }
    }

    /// Sends each change until a new list is needed.
    async fn watch(&mut self, mut seen: Snapshot) -> Result<(), Closed> {
        let mut has_failed = false;
        loop {
            match self.events(seen.index, has_failed).await {
                _ if self.is_lost || self.has_other_cluster() => return Ok(()),
                Ok(events) => {
                    has_failed = false;
                    for change in events.iter().flat_map(|event| seen.apply(event)) {
                        self.send(change).await?;
                    }
                }
                Err(KeysFailure::Refused(error)) if error.is(Code::EventIndexCleared) => {
                    return Ok(());
                }
                Err(failure) if has_failed => return self.lost(failure.to_string()).await,
                Err(failure) => {
                    tracing::debug!(path = %self.path, why = %failure, "watch failed; retrying");
                    has_failed = true;
                    tokio::time::sleep(RETRY_DELAY_MIN).await;
                }
            }
        }
    }

    /// Waits for the events after an index. The watch stays open during the checks: a new one would have
    /// to search the history, which other keys may have used up.
    async fn events(&mut self, after: u64, has_failed: bool) -> Result<Vec<Event>, KeysFailure> {
        if has_failed {
            self.check(after).await?;
        }
        let (keys, path) = (self.keys.clone(), self.path.clone());
        let checks = async {
            while !self.is_lost {
                tokio::time::sleep(self.silence).await;
                self.check(after).await?;
            }
            Ok(Vec::new())
        };
        tokio::select! {
            biased;
            events = keys.watch_batch(&path, after) => events,
            failed = checks => failed,
        }
    }

    /// Checks the quorum. A store that is behind `seen` was restored or set up anew, and needs a new list.
    async fn check(&mut self, seen: u64) -> Result<(), KeysFailure> {
        let mut call = self.keys.confirm(&self.path);
        let index = if let Ok(index) = tokio::time::timeout(self.silence, &mut call).await {
            index
        } else {
            let why = format!("no answer for {} s", (self.silence * 2).as_secs());
            self.is_lost = self.changes.send(Change::Lost { why }).await.is_ok();
            call.await
        };
        match index? {
            Some(index) if index < seen || self.has_other_cluster() => {
                Err(KeysError::new(Code::EventIndexCleared, &self.path, index).into())
            }
            Some(_) | None => Ok(()),
        }
    }

    fn has_other_cluster(&self) -> bool {
        self.keys.cluster_changes() != self.cluster_changes
    }

    /// Sends [`Change::Lost`] once, and waits before the next attempt.
    async fn lost(&mut self, why: String) -> Result<(), Closed> {
        if !std::mem::replace(&mut self.is_lost, true) {
            self.send(Change::Lost { why }).await?;
        }
        tokio::time::sleep(self.backoff.next_wait()).await;
        Ok(())
    }

    async fn send(&self, change: Change) -> Result<(), Closed> {
        self.changes.send(change).await.map_err(|_| Closed)
    }
}

fn snapshot(index: u64, root: Option<&Node>) -> Snapshot {
    let mut entries = BTreeMap::new();
    let mut todo: Vec<&Node> = root.into_iter().collect();
    while let Some(node) = todo.pop() {
        if let Some(value) = &node.value {
            let entry = Entry { value: value.clone(), modified_index: node.modified_index };
            entries.insert(node.key.clone(), entry);
        }
        todo.extend(&node.nodes);
    }
    Snapshot { index, entries }
}

impl Snapshot {
    /// Applies an event, and returns the changed keys.
    ///
    /// The removal of a directory removes all keys below it.
    pub fn apply(&mut self, event: &Event) -> Vec<Change> {
        let Some(node) = &event.node else { return Vec::new() };
        let index = node.modified_index;
        self.index = self.index.max(index);
        let action = event.action;
        let removed = match action {
            Action::Get => return Vec::new(),
            Action::Delete | Action::CompareAndDelete | Action::Expire => {
                self.at_or_below(&node.key)
            }
            // A directory may have replaced a key.
            _ if node.dir => {
                let known = self.entries.contains_key(&node.key);
                known.then(|| node.key.clone()).into_iter().collect()
            }
            Action::Set | Action::Create | Action::Update | Action::CompareAndSwap => {
                let value = node.value.clone().unwrap_or_default();
                let entry = Entry { value: value.clone(), modified_index: index };
                self.entries.insert(node.key.clone(), entry);
                let (path, value) = (node.key.clone(), Some(value));
                return vec![Change::Changed { index, path, value, action }];
            }
        };
        removed
            .into_iter()
            .map(|path| {
                self.entries.remove(&path);
                Change::Changed { index, path, value: None, action }
            })
            .collect()
    }

    fn at_or_below(&self, key: &str) -> Vec<String> {
        let folder = format!("{}/", key.trim_end_matches('/'));
        let below = self.entries.range(folder.clone()..);
        let below = below.take_while(|(path, _)| path.starts_with(&folder));
        self.entries
            .get_key_value(key)
            .into_iter()
            .chain(below)
            .map(|(path, _)| path.clone())
            .collect()
    }
}
