//! Writes a payload from the images of a system, with patches from older ones.

use std::io::{self, Write};
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use crate::wire::hash_tree::{BLOCK, HashTree};
use crate::wire::payload::blocks::missing;
use crate::wire::payload::codec::compress;
use crate::wire::payload::key::SigningKey;
use crate::wire::payload::{
    CHUNK_BLOCKS, Image, Manifest, Patch, REFERENCE_BLOCKS_MAX, SEGMENT_BLOCKS_MAX, Segment,
};
use base::board::Board;
use base::sha256::Sha256;

/// Images of a system.
#[derive(Debug)]
pub struct System<'a> {
    /// File system of `/usr`.
    pub usr: Content<'a>,
    pub kernel: Content<'a>,
}

/// An image and its hash tree.
#[derive(Debug)]
pub struct Content<'a> {
    /// The image. The last block may be incomplete.
    pub data: &'a [u8],
    pub tree: HashTree,
}

/// Writes a payload. Its parts stay in memory until the end, because the manifest comes first.
#[derive(Debug)]
pub struct Packer<'a> {
    new: &'a System<'a>,
    level: i32,
    manifest: Manifest,
    parts: Vec<Vec<u8>>,
    bytes: u64,
}

impl<'a> Packer<'a> {
    /// Begins a payload. A higher `level` of zstd takes longer and makes it smaller.
    pub fn new(
        (version, board): (&str, Board),
        new: &'a System<'a>,
        level: i32,
    ) -> io::Result<Self> {
        let image = |content: &Content<'_>| Image {
            bytes: content.data.len() as u64,
            root_hash: content.tree.root(),
            tree_at: 0,
            chunks_at: 0,
            chunks: Vec::new(),
        };
        let manifest = Manifest {
            version: version.to_owned(),
            board,
            usr: image(&new.usr),
            kernel: image(&new.kernel),
            kernel_sha256: Sha256::digest(new.kernel.data),
            patches: Vec::new(),
            data_at: 0,
        };
        let mut packer = Self { new, level, manifest, parts: Vec::new(), bytes: 0 };
        packer.manifest.usr.tree_at = packer.add(vec![new.usr.tree.bytes().to_vec()]);
        packer.manifest.kernel.tree_at = packer.add(vec![new.kernel.tree.bytes().to_vec()]);
        (packer.manifest.usr.chunks_at, packer.manifest.usr.chunks) = packer.chunks(&new.usr)?;
        (packer.manifest.kernel.chunks_at, packer.manifest.kernel.chunks) =
            packer.chunks(&new.kernel)?;
        Ok(packer)
    }

    /// Adds the differences from an older system.
    pub fn add_patch(&mut self, old: &System<'_>) -> io::Result<()> {
        let (usr, mut data) = segments(&self.new.usr, &old.usr, self.level)?;
        let (kernel, more) = segments(&self.new.kernel, &old.kernel, self.level)?;
        data.extend(more);
        let (from, at) = (old.usr.tree.root(), self.add(data));
        self.manifest.patches.push(Patch { from, at, usr, kernel });
        Ok(())
    }

    /// Signs the payload and writes it.
    pub fn finish(self, key: &SigningKey, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.manifest.sign(key)?)?;
        self.parts.iter().try_for_each(|part| out.write_all(part))
    }

    /// Adds the compressed chunks of an image. Returns the offset of the first one, and their sizes.
    fn chunks(&mut self, image: &Content<'_>) -> io::Result<(u64, Vec<u32>)> {
        let chunks = image.data.chunks(CHUNK_BLOCKS * BLOCK);
        let chunks: Vec<_> = chunks.map(|chunk| (chunk, &[][..])).collect();
        let chunks = compress_all(&chunks, self.level)?;
        let sizes = sizes(&chunks);
        Ok((self.add(chunks), sizes))
    }

    /// Adds parts. Returns the offset of the first one.
    fn add(&mut self, parts: Vec<Vec<u8>>) -> u64 {
        let at = self.bytes;
        self.bytes += parts.iter().map(|part| part.len() as u64).sum::<u64>();
        self.parts.extend(parts);
        at
    }
}

fn segments(
    new: &Content<'_>,
    old: &Content<'_>,
    level: i32,
) -> io::Result<(Vec<Segment>, Vec<Vec<u8>>)> {
    let added = gather(new.data, &missing(&new.tree, &old.tree));
    let removed = gather(old.data, &missing(&old.tree, &new.tree));
    let blocks = added.len() / BLOCK;
    let mut segments = Vec::new();
    let mut pieces = Vec::new();
    for from in (0..blocks).step_by(SEGMENT_BLOCKS_MAX) {
        let to = blocks.min(from + SEGMENT_BLOCKS_MAX);
        let reference = reference(from..to, blocks, removed.len() / BLOCK);
        pieces.push((
            &added[from * BLOCK..to * BLOCK],
            &removed[reference.start * BLOCK..reference.end * BLOCK],
        ));
        segments.push(Segment {
            bytes: 0,
            blocks: number(to - from),
            reference_at: number(reference.start),
            reference_blocks: number(reference.len()),
        });
    }
    let data = compress_all(&pieces, level)?;
    for (segment, bytes) in segments.iter_mut().zip(sizes(&data)) {
        segment.bytes = bytes;
    }
    Ok((segments, data))
}

/// Selects the old blocks for a segment of new ones: those at the same relative place, because a new
/// version has the same files in the same order.
fn reference(
    segment: std::ops::Range<usize>,
    new_blocks: usize,
    old_blocks: usize,
) -> std::ops::Range<usize> {
    let center = usize::midpoint(segment.start, segment.end) * old_blocks / new_blocks.max(1);
    let latest = old_blocks.saturating_sub(REFERENCE_BLOCKS_MAX);
    let from = center.saturating_sub(REFERENCE_BLOCKS_MAX / 2).min(latest);
    from..old_blocks.min(from + REFERENCE_BLOCKS_MAX)
}

/// Returns these blocks of an image, one after the other.
fn gather(data: &[u8], blocks: &[u32]) -> Vec<u8> {
    let mut gathered = Vec::with_capacity(blocks.len() * BLOCK);
    for block in blocks {
        let from = *block as usize * BLOCK;
        gathered.extend_from_slice(&data[from..data.len().min(from + BLOCK)]);
        gathered.resize(gathered.len().next_multiple_of(BLOCK), 0);
    }
    gathered
}

/// Compresses pieces with their references, on all CPUs.
fn compress_all(pieces: &[(&[u8], &[u8])], level: i32) -> io::Result<Vec<Vec<u8>>> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut done = Vec::new();
        loop {
            let number = next.fetch_add(1, Ordering::Relaxed);
            let Some((data, reference)) = pieces.get(number) else { return Ok(done) };
            done.push((number, compress(data, reference, level)?));
        }
    };
    let threads = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let mut done = thread::scope(|scope| {
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        let results = threads.into_iter().map(|thread| match thread.join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        });
        results.collect::<io::Result<Vec<_>>>()
    })?
    .concat();
    done.sort_unstable_by_key(|(number, _)| *number);
    Ok(done.into_iter().map(|(_, data)| data).collect())
}

fn sizes(parts: &[Vec<u8>]) -> Vec<u32> {
    parts.iter().map(|part| number(part.len())).collect()
}

fn number(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_follows_the_segment() {
        assert_eq!(reference(0..1024, 10_000, 10_000), 0..2048);
        assert_eq!(reference(4096..5120, 10_000, 10_000), 3584..5632);
        assert_eq!(reference(9216..10_000, 10_000, 10_000), 7952..10_000);
        assert_eq!(reference(0..3, 3, 5), 0..5);
        assert_eq!(reference(0..3, 3, 0), 0..0);
    }
}
