//! Writes to the tree. Each write descends recursively and updates the totals on its way up.

use std::sync::Arc;

use super::node::{Branch, Child, InsertPosition, LEAF_CAPACITY, Node, Separators, Split};
use super::{Entry, LiveTotals, Tree};

/// Effect of a write on a node.
struct Written<E> {
    change: TotalsChange,
    split: Option<Split<E>>,
}

/// Totals of an entry before and after a write.
#[derive(Debug, Clone, Copy)]
struct TotalsChange {
    before: LiveTotals,
    now: LiveTotals,
}

impl TotalsChange {
    fn add_to(self, live: &mut LiveTotals) {
        *live = *live + self.now - self.before;
    }
}

impl<E: Entry> Tree<E> {
    /// Inserts an entry and returns the one with the same key that it replaces.
    pub(crate) fn insert(&mut self, entry: E) -> Option<E> {
        let (same, mut replaced) = (entry.clone(), None);
        self.write(same.key(), |found| {
            let Some(found) = found else { return Some(entry) };
            replaced = Some(std::mem::replace(found, entry));
            None
        });
        replaced
    }

    /// Calls `write` with the entry of a key, whose key must stay. Without such an entry, `write` may return
    /// one to insert.
    pub(crate) fn write(&mut self, key: &[u8], write: impl FnOnce(Option<&mut E>) -> Option<E>) {
        let done = write_in(&mut self.root, key, write);
        done.change.add_to(&mut self.live);
        if let Some(split) = done.split {
            let live = self.live - split.right.live;
            let mut separators = Separators::default();
            separators.insert(0, &split.separator);
            let left = Child { node: Arc::clone(&self.root), live };
            let branch = Branch { separators, children: vec![left, split.right] };
            self.root = Arc::new(Node::Branch(Box::new(branch)));
        }
    }

    /// Changes the entry with a key and returns the result of `change`. The key itself must stay.
    pub(crate) fn update<R>(&mut self, key: &[u8], change: impl FnOnce(&mut E) -> R) -> Option<R> {
        let mut result = None;
        self.write(key, |found| {
            result = found.map(change);
            None
        });
        result
    }

    /// Changes neighbouring entries, among them the one with a key if it exists, and returns the
    /// result of `change`. Keys and totals must stay.
    pub(crate) fn change_leaf<R>(&mut self, key: &[u8], change: impl FnOnce(&mut [E]) -> R) -> R {
        let mut node = &mut self.root;
        loop {
            match Arc::make_mut(node) {
                Node::Branch(branch) => {
                    let at = branch.separators.child_of(key);
                    node = &mut branch.children[at].node;
                }
                Node::Leaf(entries) => return change(entries),
            }
        }
    }

    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<E> {
        self.get(key)?;
        let removed = remove_in(&mut self.root, key)?;
        self.live = self.live - removed.totals();
        if let Node::Branch(branch) = &*self.root
            && let [only] = branch.children.as_slice()
        {
            self.root = Arc::clone(&only.node);
        }
        Some(removed)
    }
}

fn write_in<E: Entry>(
    node: &mut Arc<Node<E>>,
    key: &[u8],
    write: impl FnOnce(Option<&mut E>) -> Option<E>,
) -> Written<E> {
    let node = Arc::make_mut(node);
    let (change, at) = match node {
        Node::Leaf(entries) => match entries.binary_search_by(|found| found.key().cmp(key)) {
            Ok(at) => {
                let before = entries[at].totals();
                write(Some(&mut entries[at]));
                (TotalsChange { before, now: entries[at].totals() }, at)
            }
            Err(at) => {
                let mut now = LiveTotals::default();
                if let Some(entry) = write(None) {
                    now = entry.totals();
                    entries.reserve_exact(LEAF_CAPACITY.saturating_sub(entries.len()));
                    entries.insert(at, entry);
                }
                (TotalsChange { before: LiveTotals::default(), now }, at)
            }
        },
        Node::Branch(branch) => {
            let at = branch.separators.child_of(key);
            let child = &mut branch.children[at];
            let done = write_in(&mut child.node, key, write);
            done.change.add_to(&mut child.live);
            let last_changed = at + usize::from(done.split.is_some());
            branch.insert_split(at, done.split);
            (done.change, last_changed)
        }
    };
    let position = if at + 1 == node.len() { InsertPosition::End } else { InsertPosition::Within };
    Written { change, split: node.split_if_long(position) }
}

fn remove_in<E: Entry>(node: &mut Arc<Node<E>>, key: &[u8]) -> Option<E> {
    match Arc::make_mut(node) {
        Node::Leaf(entries) => {
            let at = entries.binary_search_by(|entry| entry.key().cmp(key)).ok()?;
            Some(entries.remove(at))
        }
        Node::Branch(branch) => {
            let at = branch.separators.child_of(key);
            let child = &mut branch.children[at];
            let removed = remove_in(&mut child.node, key)?;
            child.live = child.live - removed.totals();
            if child.node.len() < child.node.min() {
                branch.rebalance(at);
            }
            Some(removed)
        }
    }
}

impl<E: Entry> Branch<E> {
    /// Adds the right part of the child at `at`, if it was split.
    fn insert_split(&mut self, at: usize, split: Option<Split<E>>) {
        if let Some(split) = split {
            self.children[at].live = self.children[at].live - split.right.live;
            self.separators.insert(at, &split.separator);
            self.children.insert(at + 1, split.right);
        }
    }

    /// Merges a child that is too short with a neighbour, and splits the result evenly if it is too
    /// long.
    fn rebalance(&mut self, at: usize) {
        if self.children.len() < 2 {
            return;
        }
        let left = at.saturating_sub(1);
        let right = self.children.remove(left + 1);
        let separator = self.separators.remove(left);
        let child = &mut self.children[left];
        let node = Arc::make_mut(&mut child.node);
        node.absorb(&separator, Arc::unwrap_or_clone(right.node));
        child.live = child.live + right.live;
        let split = node.split_if_long(InsertPosition::Within);
        self.insert_split(left, split);
    }
}
