//! The v2 keys: a tree of values and directories with one index for all changes.
//!
//! The [`Keyspace`] has a node for each key and each directory except the root. Behaviour and
//! errors are those of etcd v2, as recorded in `testbed/golden`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::command::{Command, Compare, Delete, Expect, Put};
use crate::event::{Action, Code, Event, NodeView, Outcome, Refusal};
use crate::history::{EventHistory, WatchTarget};
use crate::keyspace::Keyspace;
use base::clock::Timestamp;

/// Index of an empty tree. etcd creates its own keys first, so a user's first change has index 4.
const FIRST_INDEX: u64 = 3;

/// Largest number of components in a path, which limits the nesting of a listing.
pub const DEPTH_MAX: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Node {
    /// `None` for a directory.
    value: Option<Arc<str>>,
    created: u64,
    modified: u64,
    expires: Option<Timestamp>,
}

/// The v2 keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeV2 {
    index: u64,
    records: Keyspace<Node>,
    /// Expiry times with their paths, the earliest first.
    expiries: BTreeSet<(Timestamp, String)>,
    history: EventHistory,
}

impl Default for TreeV2 {
    fn default() -> Self {
        Self {
            index: FIRST_INDEX,
            records: Keyspace::default(),
            expiries: BTreeSet::new(),
            history: EventHistory::default(),
        }
    }
}

/// Levels of a directory to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// Only its children.
    Children,
    /// Everything below it.
    All,
}

impl TreeV2 {
    /// Returns the index of the last change.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the time at which the next key expires.
    pub fn next_expiry(&self) -> Option<Timestamp> {
        self.expiries.first().map(|(at, _)| *at)
    }

    /// Reads a key or a directory at the time `now`.
    pub fn get(&self, path: &str, depth: Depth, now: Timestamp) -> Result<Event, Refusal> {
        let node = if path == "/" {
            NodeView { key: "/".into(), dir: true, ..NodeView::default() }
        } else {
            view(path, self.find(path)?, now)
        };
        let node = if node.dir { self.listing(node, depth, now) } else { node };
        Ok(Event { action: Action::Get, node, prev: None, refresh: false })
    }

    /// Returns the value of a key.
    pub fn value(&self, path: &str) -> Option<Arc<str>> {
        self.find(path).ok()?.value.clone()
    }

    /// Finds the first change since the index `since` that a watcher of `target` sees.
    pub fn first_change(
        &self,
        target: &WatchTarget,
        since: u64,
    ) -> Result<Option<Arc<Event>>, Refusal> {
        self.history.find(target, since, self.index)
    }

    /// Returns all changes after an index, or `None` if the history has forgotten some of them.
    pub fn changes_after(&self, index: u64) -> Option<impl Iterator<Item = &Arc<Event>>> {
        self.history.since(index + 1)
    }

    /// Raises the index to `floor` and forgets the history, so that a watcher from the past has to read the keys again.
    pub fn continue_from(&mut self, floor: u64) {
        self.index = self.index.max(floor);
        self.history = EventHistory::cleared(self.index);
    }

    /// Applies a command at the time `now`. Ignores commands for other data.
    pub fn apply(&mut self, command: &Command, now: Timestamp) -> Outcome {
        let event = match command {
            Command::Put(put) => self.put(put, now),
            Command::CreateInOrder { path, value, ttl, dir } => {
                let path = format!("{}/{:020}", path.trim_end_matches('/'), self.index + 1);
                let value = if *dir { None } else { Some(value.as_str().into()) };
                self.create(&path, value, expiry(*ttl, now), now)
            }
            Command::Delete(delete) => self.delete(delete, now),
            Command::Expire => {
                self.expire(now);
                return Outcome::Done;
            }
            Command::Publish { .. }
            | Command::V3(_)
            | Command::V3By(..)
            | Command::Auth(..)
            | Command::AuthV2(_) => {
                return Outcome::Done;
            }
        };
        match event {
            Ok(event) => Outcome::Event(self.push_event(event)),
            Err(refusal) => Outcome::Refused(refusal),
        }
    }

    fn push_event(&mut self, event: Event) -> Arc<Event> {
        let event = Arc::new(event);
        self.history.push(event.clone());
        event
    }

    fn put(&mut self, put: &Put, now: Timestamp) -> Result<Event, Refusal> {
        if put.path == "/" {
            return Err(self.refuse(Code::RootReadOnly, "/"));
        }
        let expires = expiry(put.ttl, now);
        match &put.expect {
            Expect::Absent => {
                let value = (!put.dir).then(|| put.value.as_str().into());
                self.create(&put.path, value, expires, now)
            }
            Expect::Present => self.update(put, expires, now),
            Expect::Equal(compare) => self.compare_and_swap(put, compare, expires, now),
            Expect::Anything => self.set(put, expires, now),
        }
    }

    fn set(
        &mut self,
        put: &Put,
        expires: Option<Timestamp>,
        now: Timestamp,
    ) -> Result<Event, Refusal> {
        let before = match self.find(&put.path) {
            Ok(record) => Some(record),
            Err(refusal) if put.refresh || refusal.code != Code::KeyNotFound => {
                return Err(refusal);
            }
            Err(_) => None,
        };
        if before.is_some_and(|record| record.value.is_none()) {
            return Err(self.refuse(Code::NotFile, &put.path));
        }
        let prev = before.map(|record| view(&put.path, record, now));
        let kept = before.filter(|_| put.refresh).and_then(|record| record.value.clone());
        let value = kept.or_else(|| (!put.dir).then(|| put.value.as_str().into()));
        let node = self.write_node(&put.path, value, expires, now)?;
        Ok(Event { action: Action::Set, node, prev, refresh: put.refresh })
    }

    fn create(
        &mut self,
        path: &str,
        value: Option<Arc<str>>,
        expires: Option<Timestamp>,
        now: Timestamp,
    ) -> Result<Event, Refusal> {
        match self.find(path) {
            Ok(_) => return Err(self.refuse(Code::NodeExist, path)),
            Err(refusal) if refusal.code != Code::KeyNotFound => return Err(refusal),
            Err(_) => {}
        }
        let node = self.write_node(path, value, expires, now)?;
        Ok(Event { action: Action::Create, node, prev: None, refresh: false })
    }

    fn update(
        &mut self,
        put: &Put,
        expires: Option<Timestamp>,
        now: Timestamp,
    ) -> Result<Event, Refusal> {
        let before = self.find(&put.path)?.clone();
        let prev = Some(view(&put.path, &before, now));
        let is_dir = before.value.is_none();
        if is_dir && !put.value.is_empty() {
            return Err(self.refuse(Code::NotFile, &put.path));
        }
        let value = match before.value {
            Some(old) if put.refresh => Some(old),
            Some(_) => Some(put.value.as_str().into()),
            None => None,
        };
        let index = self.next_index();
        // etcd returns the new index of a directory, but does not store it.
        let modified = if is_dir { before.modified } else { index };
        let record = Node { value, created: before.created, modified, expires };
        let node = NodeView { modified: index, ..view(&put.path, &record, now) };
        self.insert_node(&put.path, record);
        Ok(Event { action: Action::Update, node, prev, refresh: put.refresh })
    }

    fn compare_and_swap(
        &mut self,
        put: &Put,
        compare: &Compare,
        expires: Option<Timestamp>,
        now: Timestamp,
    ) -> Result<Event, Refusal> {
        let before = self.matching(&put.path, compare)?;
        let prev = Some(view(&put.path, &before, now));
        let value = if put.refresh { before.value } else { Some(put.value.as_str().into()) };
        let modified = self.next_index();
        let record = Node { value, created: before.created, modified, expires };
        let node = view(&put.path, &record, now);
        self.insert_node(&put.path, record);
        Ok(Event { action: Action::CompareAndSwap, node, prev, refresh: put.refresh })
    }

    fn delete(&mut self, delete: &Delete, now: Timestamp) -> Result<Event, Refusal> {
        let path = &delete.path;
        if path == "/" {
            // For a comparison, etcd refuses any directory before it checks for the root.
            return Err(if delete.compare.is_empty() {
                self.refuse(Code::RootReadOnly, "/")
            } else {
                self.refuse(Code::NotFile, "")
            });
        }
        let (action, before) = if delete.compare.is_empty() {
            (Action::Delete, self.find(path)?.clone())
        } else {
            (Action::CompareAndDelete, self.matching(path, &delete.compare)?)
        };
        let is_dir = before.value.is_none();
        if is_dir && !delete.dir && !delete.recursive {
            return Err(self.refuse(Code::NotFile, path));
        }
        if is_dir && !delete.recursive && self.records.below(path).next().is_some() {
            return Err(self.refuse(Code::DirNotEmpty, path));
        }
        let prev = view(path, &before, now);
        Ok(self.delete_node(action, path, &before, prev))
    }

    /// Deletes the keys that have expired by `now`, the earliest first, each in a change of its
    /// own.
    fn expire(&mut self, now: Timestamp) {
        while let Some((at, path)) = self.expiries.first().cloned().filter(|(at, _)| *at <= now) {
            self.expiries.remove(&(at, path.clone()));
            let Some(before) = self.records.get(&path).cloned() else { continue };
            let prev = view(&path, &before, now);
            let event = self.delete_node(Action::Expire, &path, &before, prev);
            self.push_event(event);
        }
    }

    /// Deletes a node with everything below it, and returns the event.
    fn delete_node(&mut self, action: Action, path: &str, before: &Node, prev: NodeView) -> Event {
        let modified = self.next_index();
        self.remove_node(path);
        for (below, record) in self.records.remove_below(path) {
            if let Some(at) = record.expires {
                self.expiries.remove(&(at, below.as_ref().to_owned()));
            }
        }
        let dir = before.value.is_none();
        let node = NodeView {
            key: path.to_owned(),
            dir,
            modified,
            created: before.created,
            ..NodeView::default()
        };
        Event { action, node, prev: Some(prev), refresh: false }
    }

    /// Writes a node, and creates missing directories above it.
    fn write_node(
        &mut self,
        path: &str,
        value: Option<Arc<str>>,
        expires: Option<Timestamp>,
        now: Timestamp,
    ) -> Result<NodeView, Refusal> {
        if path.matches('/').count() > DEPTH_MAX {
            let cause = format!("a key has at most {DEPTH_MAX} components");
            return Err(self.refuse(Code::InvalidField, &cause));
        }
        let index = self.next_index();
        for above in ancestors(path) {
            if self.records.get(above).is_none() {
                let dir = Node { value: None, created: index, modified: index, expires: None };
                self.records.insert(above, dir);
            }
        }
        let record = Node { value, created: index, modified: index, expires };
        let node = view(path, &record, now);
        self.insert_node(path, record);
        Ok(node)
    }

    fn insert_node(&mut self, path: &str, record: Node) {
        let expires = record.expires;
        let before = self.records.insert(path, record);
        if let Some(at) = before.and_then(|record| record.expires) {
            self.expiries.remove(&(at, path.to_owned()));
        }
        if let Some(at) = expires {
            self.expiries.insert((at, path.to_owned()));
        }
    }

    fn remove_node(&mut self, path: &str) {
        if let Some(at) = self.records.remove(path).and_then(|record| record.expires) {
            self.expiries.remove(&(at, path.to_owned()));
        }
    }

    /// Returns the node at a path. An error names the first component that is missing or not a
    /// directory.
    fn find(&self, path: &str) -> Result<&Node, Refusal> {
        for above in ancestors(path) {
            match self.records.get(above) {
                None => return Err(self.refuse(Code::KeyNotFound, above)),
                Some(record) if record.value.is_some() => {
                    return Err(self.refuse(Code::NotDir, above));
                }
                Some(_) => {}
            }
        }
        self.records.get(path).ok_or_else(|| self.refuse(Code::KeyNotFound, path))
    }

    /// Returns the key at a path if it matches `compare`.
    fn matching(&self, path: &str, compare: &Compare) -> Result<Node, Refusal> {
        let record = self.find(path)?;
        let Some(value) = &record.value else {
            return Err(self.refuse(Code::NotFile, path));
        };
        let mut differ = Vec::new();
        if !compare.value.is_empty() && *compare.value != **value {
            differ.push(format!("[{} != {value}]", compare.value));
        }
        if compare.index != 0 && compare.index != record.modified {
            differ.push(format!("[{} != {}]", compare.index, record.modified));
        }
        if differ.is_empty() {
            Ok(record.clone())
        } else {
            Err(self.refuse(Code::TestFailed, &differ.join(" ")))
        }
    }

    fn listing(&self, mut node: NodeView, depth: Depth, now: Timestamp) -> NodeView {
        let children = self.records.children(&node.key).filter(|(path, _)| !is_hidden(path));
        node.nodes = children
            .map(|(path, record)| {
                let child = view(path, record, now);
                match depth {
                    Depth::All if child.dir => self.listing(child, depth, now),
                    Depth::All | Depth::Children => child,
                }
            })
            .collect();
        node
    }

    fn next_index(&mut self) -> u64 {
        self.index += 1;
        self.index
    }

    fn refuse(&self, code: Code, cause: &str) -> Refusal {
        Refusal { code, cause: cause.to_owned(), index: self.index }
    }
}

/// Returns `true` if the last component begins with `_`.
fn is_hidden(path: &str) -> bool {
    path.rsplit('/').next().is_some_and(|name| name.starts_with('_'))
}

/// Returns the directories above a path, from the top, without the root.
fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    path.match_indices('/').skip(1).map(|(at, _)| &path[..at])
}

fn expiry(ttl: Option<u64>, now: Timestamp) -> Option<Timestamp> {
    ttl.map(|seconds| now.plus(Duration::from_secs(seconds)))
}

fn view(path: &str, record: &Node, now: Timestamp) -> NodeView {
    let left = record.expires.map_or(Duration::ZERO, |at| at.since(now));
    let seconds = left.as_secs() + u64::from(left.subsec_nanos() > 0);
    NodeView {
        key: path.to_owned(),
        value: record.value.clone(),
        dir: record.value.is_none(),
        expires: record.expires,
        ttl: i64::try_from(seconds).unwrap_or(i64::MAX),
        nodes: Vec::new(),
        modified: record.modified,
        created: record.created,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::go_path::clean;

    const NOW: Timestamp = Timestamp::from_secs(1_000);

    fn put(path: &str, value: &str) -> Put {
        Put {
            path: clean(path),
            value: value.into(),
            dir: false,
            ttl: None,
            expect: Expect::Anything,
            refresh: false,
        }
    }

    fn done(tree: &mut TreeV2, command: &Command) -> Arc<Event> {
        let Outcome::Event(event) = tree.apply(command, NOW) else { panic!("{command:?} failed") };
        event
    }

    fn refused(tree: &mut TreeV2, command: &Command) -> (Code, String) {
        let Outcome::Refused(refusal) = tree.apply(command, NOW) else {
            panic!("{command:?} was not refused")
        };
        (refusal.code, refusal.cause)
    }

    #[test]
    fn a_failed_write_leaves_no_trace() {
        let mut tree = TreeV2::default();
        done(&mut tree, &Command::Put(put("/f", "1")));
        let before = tree.clone();
        let cas = Put {
            expect: Expect::Equal(Compare { value: "2".into(), index: 9 }),
            ..put("/f", "3")
        };
        assert_eq!(
            refused(&mut tree, &Command::Put(cas)),
            (Code::TestFailed, "[2 != 1] [9 != 4]".to_owned()),
        );
        assert_eq!(
            refused(&mut tree, &Command::Put(put("/f/x", "1"))),
            (Code::NotDir, "/f".into())
        );
        let deep = "/x".repeat(DEPTH_MAX + 1);
        assert_eq!(refused(&mut tree, &Command::Put(put(&deep, "1"))).0, Code::InvalidField);
        assert_eq!(tree, before);
    }

    #[test]
    fn an_update_without_a_ttl_makes_a_key_permanent() {
        let mut tree = TreeV2::default();
        done(&mut tree, &Command::Put(Put { ttl: Some(5), ..put("/k", "1") }));
        assert_eq!(tree.next_expiry(), Some(Timestamp::from_secs(1_005)));
        done(&mut tree, &Command::Put(Put { expect: Expect::Present, ..put("/k", "2") }));
        assert_eq!(tree.next_expiry(), None);
    }

    #[test]
    fn refresh_keeps_the_value_and_notifies_no_watcher() {
        let mut tree = TreeV2::default();
        done(&mut tree, &Command::Put(put("/k", "1")));
        let refresh = Put { ttl: Some(9), refresh: true, expect: Expect::Present, ..put("/k", "") };
        let event = done(&mut tree, &Command::Put(refresh.clone()));
        assert_eq!(event.node.value.as_deref(), Some("1"));
        let target = WatchTarget { path: "/k".into(), recursive: false };
        assert_eq!(tree.first_change(&target, event.index()).unwrap(), None);
        let missing = Put { path: "/none".into(), ..refresh };
        assert_eq!(refused(&mut tree, &Command::Put(missing)).0, Code::KeyNotFound);
    }

    #[test]
    fn directory_expires_with_its_keys() {
        let mut tree = TreeV2::default();
        done(&mut tree, &Command::Put(Put { dir: true, ttl: Some(5), ..put("/d", "") }));
        done(&mut tree, &Command::Put(Put { ttl: Some(9), ..put("/d/k", "1") }));
        tree.apply(&Command::Expire, NOW.plus(Duration::from_secs(4)));
        assert!(tree.get("/d/k", Depth::Children, NOW).is_ok());
        tree.apply(&Command::Expire, NOW.plus(Duration::from_secs(20)));
        assert_eq!(tree.get("/d", Depth::Children, NOW).unwrap_err().code, Code::KeyNotFound);
        assert_eq!(tree.next_expiry(), None);
        let target = WatchTarget { path: "/d/k".into(), recursive: false };
        let event = tree.first_change(&target, 6).unwrap().unwrap();
        assert_eq!(
            (event.action, event.node.key.as_str(), event.node.dir),
            (Action::Expire, "/d", true)
        );
    }

    #[test]
    fn a_directory_takes_a_ttl_but_no_value() {
        let mut tree = TreeV2::default();
        done(&mut tree, &Command::Put(Put { dir: true, ..put("/d", "") }));
        let update = Put { expect: Expect::Present, ..put("/d", "x") };
        assert_eq!(refused(&mut tree, &Command::Put(update)).0, Code::NotFile);
        let update = Put { expect: Expect::Present, ttl: Some(3), ..put("/d", "") };
        let event = done(&mut tree, &Command::Put(update));
        assert_eq!((event.node.modified, event.node.created, event.node.ttl), (5, 4, 3));
        assert_eq!(tree.get("/d", Depth::Children, NOW).unwrap().node.modified, 4);
    }

    #[test]
    fn set_can_replace_a_file_by_a_directory() {
        let mut tree = TreeV2::default();
        done(&mut tree, &Command::Put(put("/f", "1")));
        let event = done(&mut tree, &Command::Put(Put { dir: true, ..put("/f", "") }));
        assert!(event.node.dir);
        assert_eq!(event.prev.as_ref().and_then(|prev| prev.value.as_deref()), Some("1"));
    }
}
