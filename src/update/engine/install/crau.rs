//! Payloads of CoreOS's format: all data in order, and the signature at the end.
//!
//! Such a payload has no hash tree, so this module computes it from the written `/usr`. The kernel image
//! names the root hash, which the final verification compares.

use crate::engine::install::error::disk_error;
use crate::engine::install::{InstallError, KERNEL, USR, Written};
use crate::engine::slots::EmptySlot;
use crate::engine::source::Source;
use crate::wire::crau::{Content, PayloadError, Reader, Target};
use crate::wire::hash_tree::{SALT, TreeBuilder};
use crate::wire::omaha::offer::Offer;
use crate::wire::payload::key::TrustedKeys;
use base::board::Board;
use base::sha256::Sha256;

/// Beginning of such a payload.
pub(super) const MAGIC: &[u8] = b"CrAU";

/// Size of one read, in bytes.
const READ_BYTES: u64 = 1 << 20;

/// Reads a payload up to its signature, and verifies that. Returns the board of its kernel image.
pub(super) fn verify(
    source: &mut dyn Source,
    keys: &TrustedKeys,
    offer: Option<&Offer>,
) -> Result<Board, InstallError> {
    let (mut reader, size_bytes) = open(source, keys, offer)?;
    let mut board = None;
    read_all(source, size_bytes, |_, mut data| {
        while let Some(write) = reader.feed(&mut data)? {
            if write.target == Target::Kernel && write.offset_bytes == 0 {
                board = Board::of_program(&write.data);
            }
        }
        Ok(())
    })?;
    reader.finish()?.kernel.and(board).ok_or(InstallError::NoKernel)
}

/// Writes a payload into a slot.
pub(super) fn install(
    source: &mut dyn Source,
    keys: &TrustedKeys,
    offer: Option<&Offer>,
    slot: &EmptySlot,
    progress: &mut dyn FnMut(f64),
) -> Result<Written, InstallError> {
    let (mut reader, size_bytes) = open(source, keys, offer)?;
    let (usr, kernel) = (slot.usr()?, slot.kernel()?);
    read_all(source, size_bytes, |at, mut data| {
        while let Some(write) = reader.feed(&mut data)? {
            let (file, name) = match write.target {
                Target::Usr => (&usr, USR),
                Target::Kernel => (&kernel, KERNEL),
            };
            file.write_at(write.offset_bytes, &write.data).map_err(disk_error("write", name))?;
        }
        #[expect(clippy::cast_precision_loss, reason = "a share needs no precision")]
        progress(at as f64 / size_bytes as f64);
        Ok(())
    })?;
    let new = reader.finish()?;
    let new_kernel = new.kernel.ok_or(InstallError::NoKernel)?;
    kernel.set_len(new_kernel.size_bytes).map_err(disk_error("write", KERNEL))?;

    let (mut tree, mut sum) = (TreeBuilder::new(SALT), Sha256::default());
    let mut at = 0;
    while at < new.usr.size_bytes {
        let bytes = READ_BYTES.min(new.usr.size_bytes - at);
        let mut data = vec![0; usize::try_from(bytes).unwrap_or(usize::MAX)];
        usr.read_at(at, &mut data).map_err(disk_error("read", USR))?;
        sum.update(&data);
        tree.add(&data);
        at += bytes;
    }
    if sum.finalize()[..] != new.usr.sha256 {
        return Err(InstallError::Content(USR));
    }
    let tree = tree.finish();
    let verity = slot.verity()?;
    verity.write_at(0, tree.bytes()).map_err(disk_error("write", "hash tree"))?;
    Ok(Written { version: None, root_hash: tree.root(), kernel_sha256: new_kernel.sha256 })
}

/// Returns a reader for a payload, and its size in bytes.
fn open(
    source: &mut dyn Source,
    keys: &TrustedKeys,
    offer: Option<&Offer>,
) -> Result<(Reader, u64), InstallError> {
    if keys.rsa().is_empty() {
        return Err(PayloadError::Signature.into());
    }
    let size_bytes = source.size_bytes()?;
    source.read_in_order();
    let announced = match offer {
        Some(offer) => Content { size_bytes: offer.size_bytes.get(), sha256: offer.sha256.0 },
        // Without a server, only the signature counts.
        None => Content { size_bytes, sha256: hash(source, size_bytes)? },
    };
    Ok((Reader::new(keys.rsa().clone(), announced), size_bytes))
}

/// Reads a payload in order. `take` receives the data with the offset of their end.
fn read_all(
    source: &mut dyn Source,
    size_bytes: u64,
    mut take: impl FnMut(u64, &[u8]) -> Result<(), InstallError>,
) -> Result<(), InstallError> {
    let mut at = 0;
    while at < size_bytes {
        let bytes = READ_BYTES.min(size_bytes - at);
        let data = source.read(at, usize::try_from(bytes).unwrap_or(usize::MAX))?;
        at += bytes;
        take(at, &data)?;
    }
    Ok(())
}

fn hash(source: &mut dyn Source, size_bytes: u64) -> Result<[u8; 32], InstallError> {
    let mut sum = Sha256::default();
    read_all(source, size_bytes, |_, data| {
        sum.update(data);
        Ok(())
    })?;
    Ok(sum.finalize())
}
