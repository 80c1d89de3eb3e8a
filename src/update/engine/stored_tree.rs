//! Reads the hash tree in a partition, without the unused rest of the partition.

use std::io;

use crate::wire::hash_tree::{self, BLOCK};
use base::disk::DiskFile;

/// Returns the tree, or only the first block if it is not a superblock.
pub(super) fn read(partition: &dyn DiskFile) -> io::Result<Vec<u8>> {
    let mut head = vec![0; BLOCK];
    partition.read_at(0, &mut head)?;
    let Ok(bytes) = hash_tree::size_of(&head) else { return Ok(head) };
    let room_bytes = usize::try_from(partition.len()?).map_err(io::Error::other)?;
    let mut tree = vec![0; bytes.min(room_bytes)];
    partition.read_at(0, &mut tree)?;
    Ok(tree)
}
