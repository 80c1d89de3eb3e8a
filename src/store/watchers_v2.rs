//! Finds the watchers of a change of the v2 keys, without a look at all others.

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::event::Event;
use crate::history::WatchTarget;

/// Watchers by their paths, each with a value of its owner.
#[derive(Debug)]
pub struct Watchers<T> {
    by_path: BTreeMap<String, BTreeMap<u64, (WatchTarget, T)>>,
    last_id: u64,
}

/// Place of one watcher among the [`Watchers`].
#[derive(Debug)]
pub struct WatcherKey {
    path: String,
    id: u64,
}

impl<T> Default for Watchers<T> {
    fn default() -> Self {
        Self { by_path: BTreeMap::new(), last_id: 0 }
    }
}

impl<T> Watchers<T> {
    /// Returns `true` if nobody watches.
    pub fn is_empty(&self) -> bool {
        self.by_path.is_empty()
    }

    pub fn add(&mut self, target: WatchTarget, value: T) -> WatcherKey {
        self.last_id += 1;
        let key = WatcherKey { path: target.path.clone(), id: self.last_id };
        self.by_path.entry(key.path.clone()).or_default().insert(key.id, (target, value));
        key
    }

    /// Removes a watcher, unless it is taken already.
    pub fn remove(&mut self, key: &WatcherKey) {
        self.at_path(&key.path, |watchers| drop(watchers.remove(&key.id)));
    }

    /// Removes the watchers that see a change, and returns their values.
    pub fn take_matching(&mut self, event: &Event) -> Vec<T> {
        let changed = event.node.key.as_str();
        let above = changed.match_indices('/').map(|(end, _)| &changed[..end.max(1)]);
        let below = if event.removes_directory() { self.paths_below(changed) } else { Vec::new() };
        let mut taken = Vec::new();
        for path in above.chain([changed]).chain(below.iter().map(String::as_str)) {
            self.at_path(path, |watchers| {
                let matching = watchers.extract_if(.., |_, (target, _)| target.matches(event));
                taken.extend(matching.map(|(_, (_, value))| value));
            });
        }
        taken
    }

    /// Removes all watchers, and returns their values.
    pub fn take_all(&mut self) -> Vec<T> {
        let all = std::mem::take(&mut self.by_path).into_values().flat_map(BTreeMap::into_values);
        all.map(|(_, value)| value).collect()
    }

    fn paths_below(&self, directory: &str) -> Vec<String> {
        let prefix = format!("{}/", directory.trim_end_matches('/'));
        let later = self.by_path.range::<str, _>((Bound::Included(&*prefix), Bound::Unbounded));
        later.map(|(path, _)| path).take_while(|path| path.starts_with(&prefix)).cloned().collect()
    }

    /// Changes the watchers of a path, and forgets the path with the last of them.
    fn at_path(&mut self, path: &str, change: impl FnOnce(&mut BTreeMap<u64, (WatchTarget, T)>)) {
        let Some(watchers) = self.by_path.get_mut(path) else { return };
        change(watchers);
        if watchers.is_empty() {
            self.by_path.remove(path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::{Action, NodeView};

    /// Paths that are prefixes of each other, are hidden, or sort between a directory and its keys.
    const PATHS: [&str; 9] = ["/", "/a", "/a-b", "/ab", "/a/b", "/a/b/c", "/a/_h", "/a/_h/c", "/b"];

    fn targets() -> impl Iterator<Item = WatchTarget> {
        let both = |path: &str| {
            [false, true].map(|recursive| WatchTarget { path: path.to_owned(), recursive })
        };
        PATHS.into_iter().flat_map(both)
    }

    #[test]
    fn change_takes_exactly_the_watchers_that_see_it() {
        let actions = [Action::Set, Action::Delete, Action::Expire, Action::CompareAndDelete];
        for (key, action) in PATHS.into_iter().flat_map(|key| actions.map(|action| (key, action))) {
            for (dir, refresh) in [(false, false), (true, false), (false, true)] {
                let node = NodeView { key: key.into(), dir, ..NodeView::default() };
                let event = Event { action, prev: Some(node.clone()), node, refresh };
                let mut watchers = Watchers::default();
                for target in targets() {
                    watchers.add(target.clone(), target);
                }
                let [taken, left] = [watchers.take_matching(&event), watchers.take_all()];
                assert!(taken.iter().all(|target| target.matches(&event)), "{event:?}: {taken:?}");
                assert!(!left.iter().any(|target| target.matches(&event)), "{event:?}: {left:?}");
                assert_eq!(taken.len() + left.len(), targets().count());
            }
        }
    }

    #[test]
    fn removed_watchers_leave_nothing() {
        let mut watchers = Watchers::default();
        let keys: Vec<_> = targets().map(|target| watchers.add(target, ())).collect();
        for key in &keys {
            assert!(!watchers.is_empty());
            watchers.remove(key);
        }
        assert!(watchers.is_empty());
    }
}
