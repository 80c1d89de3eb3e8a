//! Comparison of two images by the hashes of their blocks.

use crate::wire::hash_tree::{BlockHash, HashTree};

/// Finds the blocks of an image by their hashes.
#[derive(Debug)]
pub struct BlockIndex<'a> {
    tree: &'a HashTree,
    /// Numbers of the blocks, in the order of their hashes.
    by_hash: Vec<u32>,
}

impl<'a> BlockIndex<'a> {
    /// Creates the index of an image.
    pub fn new(tree: &'a HashTree) -> Self {
        let blocks = u32::try_from(tree.data_blocks()).unwrap_or(u32::MAX);
        let mut by_hash: Vec<u32> = (0..blocks).collect();
        by_hash.sort_unstable_by_key(|number| tree.hash((*number).into()));
        Self { tree, by_hash }
    }

    /// Returns the number of a block with this hash.
    pub fn find(&self, hash: &BlockHash) -> Option<u32> {
        let hash_of = |number: &u32| self.tree.hash((*number).into());
        let at = self.by_hash.binary_search_by_key(&Some(hash), hash_of).ok()?;
        Some(self.by_hash[at])
    }
}

/// Returns the numbers of the blocks of `tree` that no block of `other` equals.
pub fn missing(tree: &HashTree, other: &HashTree) -> Vec<u32> {
    let other = BlockIndex::new(other);
    let blocks = u32::try_from(tree.data_blocks()).unwrap_or(u32::MAX);
    let is_missing =
        |number: &u32| tree.hash((*number).into()).is_some_and(|hash| other.find(hash).is_none());
    (0..blocks).filter(is_missing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::hash_tree::{BLOCK, TreeBuilder};

    fn tree(blocks: &[u8]) -> HashTree {
        let mut builder = TreeBuilder::new(b"salt");
        for block in blocks {
            builder.add(&[*block; BLOCK]);
        }
        builder.finish()
    }

    #[test]
    fn moved_and_repeated_blocks_are_not_missing() {
        let (old, new) = (tree(&[1, 2, 3, 4, 5]), tree(&[9, 2, 1, 1, 8, 5, 9]));
        assert_eq!(missing(&new, &old), [0, 4, 6]);
        assert_eq!(missing(&old, &new), [2, 3]);
        let index = BlockIndex::new(&old);
        assert_eq!(index.find(new.hash(1).unwrap()), Some(1));
        assert_eq!(index.find(new.hash(0).unwrap()), None);
    }
}
