//! Persistent B+tree. A copy is one pointer, and changes of one copy do not affect another.
//!
//! ```text
//!              Branch  separators, children, totals of each child
//!             ╱      ╲
//!         Leaf        Leaf   entries in the order of their keys
//! ```
//! A write copies the nodes from the root to the leaf that another copy of the tree shares, and
//! changes the others in place. So a batch of writes copies each node once. The totals give the
//! number and size of the live entries before a key in the time of one look-up.
//!
//! Files: `node` splits and merges, `change` writes, `build` makes a tree of sorted entries.

mod build;
mod change;
mod node;

use std::iter::Sum;
use std::ops::{Add, Sub};
use std::sync::Arc;

use node::{Child, Node};

/// An entry of a tree.
pub(crate) trait Entry: Clone {
    /// Returns the key by which the entries are ordered.
    fn key(&self) -> &[u8];

    /// Returns `true` if the totals include the entry.
    fn is_live(&self) -> bool {
        true
    }

    /// Returns the size that the totals include, in bytes; 0 if nobody needs it.
    fn bytes(&self) -> usize {
        0
    }

    /// Returns what the entry adds to the totals.
    fn totals(&self) -> LiveTotals {
        if self.is_live() {
            LiveTotals { count: 1, bytes: self.bytes() }
        } else {
            LiveTotals::default()
        }
    }
}

/// Number and size of live entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LiveTotals {
    /// Number of entries.
    pub(crate) count: usize,
    /// Size of the entries, in bytes.
    pub(crate) bytes: usize,
}

impl Add for LiveTotals {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { count: self.count + other.count, bytes: self.bytes + other.bytes }
    }
}

impl Sub for LiveTotals {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { count: self.count - other.count, bytes: self.bytes - other.bytes }
    }
}

impl Sum for LiveTotals {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), Self::add)
    }
}

/// Entries in the order of their keys.
#[derive(Debug, Clone)]
pub(crate) struct Tree<E> {
    root: Arc<Node<E>>,
    live: LiveTotals,
}

impl<E> Default for Tree<E> {
    fn default() -> Self {
        Self { root: Arc::new(Node::Leaf(Vec::new())), live: LiveTotals::default() }
    }
}

impl<E: Entry> Tree<E> {
    /// Returns the totals of all live entries.
    pub(crate) fn live(&self) -> LiveTotals {
        self.live
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&E> {
        let mut node = &*self.root;
        loop {
            match node {
                Node::Branch(branch) => node = &branch.child_of(key).node,
                Node::Leaf(entries) => {
                    let at = entries.binary_search_by(|entry| entry.key().cmp(key)).ok()?;
                    return Some(&entries[at]);
                }
            }
        }
    }

    /// Returns the totals of the live entries before `key`.
    pub(crate) fn live_before(&self, key: &[u8]) -> LiveTotals {
        let mut node = &*self.root;
        let mut before = LiveTotals::default();
        loop {
            match node {
                Node::Branch(branch) => {
                    let at = branch.separators.child_of(key);
                    before = before
                        + branch.children[..at].iter().map(|child| child.live).sum::<LiveTotals>();
                    node = &branch.children[at].node;
                }
                Node::Leaf(entries) => {
                    let at = entries.partition_point(|entry| entry.key() < key);
                    return before + entries[..at].iter().map(Entry::totals).sum::<LiveTotals>();
                }
            }
        }
    }

    /// Iterates over the entries from the first whose key is not before `key`.
    pub(crate) fn iter_from(&self, key: &[u8]) -> Iter<'_, E> {
        let mut node = &*self.root;
        let mut path = Vec::new();
        loop {
            match node {
                Node::Branch(branch) => {
                    let at = branch.separators.child_of(key);
                    path.push(branch.children[at + 1..].iter());
                    node = &branch.children[at].node;
                }
                Node::Leaf(entries) => {
                    let at = entries.partition_point(|entry| entry.key() < key);
                    return Iter { path, leaf: entries[at..].iter() };
                }
            }
        }
    }

    /// Iterates over all entries.
    pub(crate) fn iter(&self) -> Iter<'_, E> {
        self.iter_from(b"")
    }
}

/// Iterator over entries.
#[derive(Debug)]
pub(crate) struct Iter<'a, E> {
    /// Remaining children of each branch above the leaf, the root first.
    path: Vec<std::slice::Iter<'a, Child<E>>>,
    leaf: std::slice::Iter<'a, E>,
}

impl<'a, E> Iterator for Iter<'a, E> {
    type Item = &'a E;

    fn next(&mut self) -> Option<&'a E> {
        loop {
            if let Some(entry) = self.leaf.next() {
                return Some(entry);
            }
            let Some(child) = self.path.last_mut()?.next() else {
                self.path.pop();
                continue;
            };
            match &*child.node {
                Node::Branch(branch) => self.path.push(branch.children.iter()),
                Node::Leaf(entries) => self.leaf = entries.iter(),
            }
        }
    }
}

#[cfg(test)]
mod tests;
