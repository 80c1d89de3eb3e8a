//! Hash tree of dm-verity: the hash of each block of `/usr`, verified up to the root hash.
//!
//! ```text
//! superblock │ top level: one block │ … │ leaves: one hash for each block of data
//! ```
//!
//! A block of hashes holds 128 of them, then nothing. All images have the same salt, so equal blocks
//! have equal hashes in every version. Therefore an update can put a new tree together from the top,
//! and fetch only the blocks of hashes that no known tree has.

use std::ops::Range;

use base::image::RootHash;
use base::image::verity::{self, BLOCK_BYTES, BadSuperblock, SUPERBLOCK_BYTES, Superblock};
use base::sha256::Sha256;

/// Size of a block of data, and of a block of hashes, in bytes.
pub const BLOCK: usize = BLOCK_BYTES as usize;

const HASH_BYTES: usize = 32;
const HASHES_PER_BLOCK: u64 = (BLOCK / HASH_BYTES) as u64;

/// Largest number of data blocks: 4 GiB, eight times the size of a slot.
const DATA_BLOCKS_MAX: u64 = (4 << 30) / BLOCK_BYTES as u64;

/// Salt of all images: any constant.
pub const SALT: &[u8; 32] = b"CoreBox's verity salt, always th";

/// Hash of a block.
pub type BlockHash = [u8; HASH_BYTES];

/// A complete hash tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashTree {
    salt: Vec<u8>,
    data_blocks: u64,
    /// Hash of the top block.
    root: BlockHash,
    /// Superblock and all levels.
    bytes: Vec<u8>,
    /// Position of each level in `bytes`, from the top. Data of one block has no level.
    levels: Vec<Range<usize>>,
}

/// Error for a tree that does not prove its data.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadTree {
    #[error("the hash tree cannot be used")]
    Superblock(#[from] BadSuperblock),
    /// The tree is for more data than a slot has.
    #[error("the hash tree is for {0} blocks, and the limit is {DATA_BLOCKS_MAX}")]
    TooLarge(u64),
    /// The tree ends before its last block.
    #[error("the hash tree has {bytes} bytes instead of {expected}")]
    Short {
        /// Size of the tree.
        bytes: usize,
        /// Size that its superblock asks for.
        expected: usize,
    },
    /// The tree is for more or less data than expected.
    #[error("the hash tree is for {found} blocks instead of {expected}")]
    OtherSize {
        /// Number of blocks in the superblock.
        found: u64,
        /// Expected number of blocks.
        expected: u64,
    },
    /// A block of hashes does not match the level above it.
    #[error("block {0} of the hash tree is corrupt")]
    Corrupt(usize),
}

impl HashTree {
    /// Verifies a tree from its leaves to the root hash. `bytes` may be longer than the tree.
    pub fn verify(bytes: &[u8], root: &RootHash) -> Result<Self, BadTree> {
        let mut tree = TreeAssembly::new(bytes, root.0)?;
        let expected = tree.tree.bytes.len();
        let short = BadTree::Short { bytes: bytes.len(), expected };
        let bytes = bytes.get(..expected).ok_or(short)?;
        while let Some(level) = tree.next_level() {
            for number in level {
                tree.put(number, &bytes[number * BLOCK..(number + 1) * BLOCK])?;
            }
        }
        Ok(tree.finish())
    }

    /// Reads a tree without verifying it. Its hashes are only hints.
    pub fn unverified(bytes: &[u8]) -> Result<Self, BadTree> {
        let mut tree = TreeAssembly::new(bytes, [0; HASH_BYTES])?.finish();
        let expected = tree.bytes.len();
        let short = BadTree::Short { bytes: bytes.len(), expected };
        tree.bytes.copy_from_slice(bytes.get(..expected).ok_or(short)?);
        if let Some(top) = tree.levels.first() {
            tree.root = block_hash(&tree.salt, &tree.bytes[top.clone()]);
        }
        Ok(tree)
    }

    /// Returns the number of data blocks.
    pub fn data_blocks(&self) -> u64 {
        self.data_blocks
    }

    /// Returns the superblock and all levels, as the partition of the tree has them.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn root(&self) -> RootHash {
        RootHash(self.root)
    }

    /// Returns `true` if `block` is the data block with this number.
    pub fn matches(&self, number: u64, block: &[u8]) -> bool {
        self.hash(number).is_some_and(|hash| block_hash(&self.salt, block) == *hash)
    }

    /// Returns the hash of a data block. `None` after the last one.
    pub fn hash(&self, number: u64) -> Option<&BlockHash> {
        let number = usize::try_from(number).ok().filter(|_| number < self.data_blocks)?;
        match self.levels.last() {
            Some(leaves) => hash_at(&self.bytes[leaves.clone()], number),
            None => Some(&self.root),
        }
    }

    /// Returns each block of hashes with its own hash.
    pub fn hash_blocks(&self) -> impl Iterator<Item = (&BlockHash, &[u8])> {
        let above = std::iter::once(&self.root[..]);
        let above = above.chain(self.levels.iter().map(|level| &self.bytes[level.clone()]));
        above.zip(&self.levels).flat_map(|(above, level)| {
            let blocks =
                self.bytes[level.clone()].as_chunks::<BLOCK>().0.iter().map(|block| &block[..]);
            above.as_chunks::<HASH_BYTES>().0.iter().zip(blocks)
        })
    }
}

/// Tree that is put together from the top. Each block is verified by the level above it.
#[derive(Debug)]
pub struct TreeAssembly {
    tree: HashTree,
    /// Number of levels that were requested.
    requested: usize,
}

impl TreeAssembly {
    /// Begins a tree with its superblock and its root hash.
    pub fn new(superblock: &[u8], root: BlockHash) -> Result<Self, BadTree> {
        let short = BadTree::Short { bytes: superblock.len(), expected: BLOCK };
        let head = superblock.first_chunk::<SUPERBLOCK_BYTES>().ok_or(short)?;
        let Superblock { data_blocks, salt } = verity::superblock(head)?;
        if data_blocks > DATA_BLOCKS_MAX {
            return Err(BadTree::TooLarge(data_blocks));
        }
        let levels = levels(data_blocks);
        let mut bytes = vec![0; levels.last().map_or(BLOCK, |last| last.end)];
        bytes[..SUPERBLOCK_BYTES].copy_from_slice(head);
        let tree = HashTree { salt, data_blocks, root, bytes, levels };
        Ok(Self { tree, requested: 0 })
    }

    /// Returns the number of data blocks.
    pub fn data_blocks(&self) -> u64 {
        self.tree.data_blocks
    }

    /// Returns the numbers of the next level's blocks. All blocks of the level before must be there.
    pub fn next_level(&mut self) -> Option<Range<usize>> {
        let level = self.tree.levels.get(self.requested)?;
        self.requested += 1;
        Some(level.start / BLOCK..level.end / BLOCK)
    }

    /// Returns the hash of a block in the requested levels.
    pub fn hash(&self, number: usize) -> &BlockHash {
        let tree = &self.tree;
        let inside = |level: &Range<usize>| level.contains(&(number * BLOCK));
        match tree.levels.iter().position(inside) {
            Some(at @ 1..) => {
                let above = &tree.bytes[tree.levels[at - 1].clone()];
                hash_at(above, number - tree.levels[at].start / BLOCK).unwrap_or(&tree.root)
            }
            Some(0) | None => &tree.root,
        }
    }

    /// Adds a block of the requested levels.
    pub fn put(&mut self, number: usize, block: &[u8]) -> Result<(), BadTree> {
        if block.len() != BLOCK || block_hash(&self.tree.salt, block) != *self.hash(number) {
            return Err(BadTree::Corrupt(number));
        }
        self.tree.bytes[number * BLOCK..(number + 1) * BLOCK].copy_from_slice(block);
        Ok(())
    }

    /// Returns the tree. All blocks of all levels must be there.
    pub fn finish(self) -> HashTree {
        self.tree
    }
}

/// Computes the tree of data whose blocks are added in order, as `veritysetup` does.
#[derive(Debug)]
pub struct TreeBuilder {
    salt: Vec<u8>,
    data_blocks: u64,
    leaves: Vec<u8>,
}

impl TreeBuilder {
    /// Begins a tree with this salt.
    pub fn new(salt: &[u8]) -> Self {
        Self { salt: salt.to_vec(), data_blocks: 0, leaves: Vec::new() }
    }

    /// Adds data. Zeros complete the last block.
    pub fn add(&mut self, data: &[u8]) {
        for block in data.chunks(BLOCK) {
            let mut hash = Sha256::default().with(&self.salt).with(block);
            hash.update(&[0; BLOCK][block.len()..]);
            self.leaves.extend_from_slice(&hash.finalize());
            self.data_blocks += 1;
        }
    }

    pub fn finish(self) -> HashTree {
        let levels = levels(self.data_blocks);
        let mut bytes = vec![0; levels.last().map_or(BLOCK, |last| last.end)];
        bytes[..SUPERBLOCK_BYTES].copy_from_slice(&superblock(self.data_blocks, &self.salt));
        let mut hashes = self.leaves;
        for level in levels.iter().rev() {
            bytes[level.start..level.start + hashes.len()].copy_from_slice(&hashes);
            let blocks = bytes[level.clone()].as_chunks::<BLOCK>().0.iter();
            hashes = blocks.flat_map(|block| block_hash(&self.salt, block)).collect();
        }
        let root = *hashes.first_chunk().unwrap_or(&[0; HASH_BYTES]);
        HashTree { salt: self.salt, data_blocks: self.data_blocks, root, bytes, levels }
    }
}

/// Writes a superblock without a UUID.
fn superblock(data_blocks: u64, salt: &[u8]) -> [u8; SUPERBLOCK_BYTES] {
    let mut head = [0; SUPERBLOCK_BYTES];
    let mut put = |at: usize, bytes: &[u8]| head[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, b"verity");
    put(8, &[1]);
    put(12, &[1]);
    put(32, b"sha256");
    put(64, &BLOCK_BYTES.to_le_bytes());
    put(68, &BLOCK_BYTES.to_le_bytes());
    put(72, &data_blocks.to_le_bytes());
    put(80, &[u8::try_from(salt.len()).unwrap_or(u8::MAX)]);
    put(88, salt);
    head
}

/// Returns the size of the tree with this superblock, in bytes.
pub fn size_of(superblock: &[u8]) -> Result<usize, BadTree> {
    Ok(TreeAssembly::new(superblock, [0; HASH_BYTES])?.tree.bytes.len())
}

/// Returns the position of each level after the superblock, from the top.
fn levels(data_blocks: u64) -> Vec<Range<usize>> {
    let mut sizes = Vec::new();
    let mut blocks = data_blocks;
    while blocks > 1 {
        blocks = blocks.div_ceil(HASHES_PER_BLOCK);
        sizes.push(usize::try_from(blocks).unwrap_or(usize::MAX));
    }
    let mut end = BLOCK;
    let place = |blocks: usize| {
        let start = end;
        end += blocks * BLOCK;
        start..end
    };
    sizes.into_iter().rev().map(place).collect()
}

fn hash_at(hashes: &[u8], number: usize) -> Option<&BlockHash> {
    hashes.as_chunks().0.get(number)
}

fn block_hash(salt: &[u8], block: &[u8]) -> BlockHash {
    Sha256::default().with(salt).with(block).finalize()
}

#[cfg(test)]
mod tests {
    use base::random::Random;

    use super::*;

    /// Returns blocks with different contents.
    fn data(blocks: usize) -> Vec<u8> {
        (0..blocks).flat_map(|number| [u8::try_from(number % 251).unwrap(); BLOCK]).collect()
    }

    fn tree(data: &[u8]) -> HashTree {
        let mut builder = TreeBuilder::new(b"salt");
        builder.add(data);
        builder.finish()
    }

    #[test]
    fn tree_proves_each_block() {
        for blocks in [1, 2, 128, 129] {
            let data = data(blocks);
            let built = tree(&data);
            let tree = HashTree::verify(built.bytes(), &built.root()).unwrap();
            assert_eq!(tree, built);
            assert_eq!(tree.data_blocks(), blocks as u64);
            for (number, block) in (0..).zip(data.chunks(BLOCK)) {
                assert!(tree.matches(number, block), "block {number} of {blocks}");
                assert!(!tree.matches(number + 1, block), "block {number} of {blocks}");
            }
        }
    }

    /// The root hash is that of `veritysetup format --salt=73616c74` for the same data.
    #[test]
    fn tree_is_that_of_veritysetup() {
        let root = "4800eae757c6f83f989aebc7613614272248cc40942156c3755cad67d3b26adb";
        assert_eq!(tree(&data(129)).root().to_string(), root);
    }

    #[test]
    fn hash_blocks_have_their_own_hashes() {
        let tree = tree(&data(300));
        let blocks: Vec<_> = tree.hash_blocks().collect();
        assert_eq!(blocks.len(), 4);
        for (hash, block) in blocks {
            assert_eq!(block_hash(b"salt", block), *hash);
        }
    }

    #[test]
    fn last_block_is_completed_with_zeros() {
        let whole = [vec![7; BLOCK + 5], vec![0; BLOCK - 5]].concat();
        assert_eq!(tree(&whole[..BLOCK + 5]), tree(&whole));
    }

    #[test]
    fn corrupt_short_or_foreign_tree_is_refused() {
        let good = tree(&data(129));
        let (bytes, root) = (good.bytes(), good.root());
        for (at, block) in [(BLOCK, 1), (2 * BLOCK + 5, 2), (3 * BLOCK, 3)] {
            let mut corrupt = bytes.to_vec();
            corrupt[at] ^= 1;
            assert_eq!(HashTree::verify(&corrupt, &root).unwrap_err(), BadTree::Corrupt(block));
        }
        let short = HashTree::verify(&bytes[..bytes.len() - 1], &root).unwrap_err();
        assert_eq!(short, BadTree::Short { bytes: 4 * BLOCK - 1, expected: 4 * BLOCK });
        let other = tree(&data(128)).root();
        assert_eq!(HashTree::verify(bytes, &other).unwrap_err(), BadTree::Corrupt(1));
        let mut huge = bytes.to_vec();
        huge[72..80].copy_from_slice(&u64::MAX.to_le_bytes());
        assert_eq!(HashTree::verify(&huge, &root).unwrap_err(), BadTree::TooLarge(u64::MAX));
    }

    /// The root hash does not cover the superblock. One with another UUID is accepted, and so is one with
    /// fewer levels.
    #[test]
    fn changed_tree_has_no_foreign_hashes() {
        let good = tree(&data(129));
        let random = Random::seeded(16);
        let below = |limit: usize| usize::try_from(random.below(limit as u64)).unwrap();
        let mut refused = 0;
        for number in 0..2000 {
            let mut bytes = good.bytes().to_vec();
            for _ in 0..=below(3) {
                let end = if random.one_in(2) { 100 } else { bytes.len() };
                bytes[below(end)] = below(256).to_le_bytes()[0];
            }
            if random.one_in(10) {
                bytes.truncate(below(bytes.len()));
            }
            if let Ok(read) = HashTree::verify(&bytes, &good.root()) {
                let blocks = good.hash_blocks().take(read.hash_blocks().count());
                assert!(read.hash_blocks().eq(blocks), "case {number}");
            } else {
                refused += 1;
            }
        }
        assert!((1000..2000).contains(&refused), "{refused}");
    }
}
