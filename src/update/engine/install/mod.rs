//! Writes the system of a payload into the other slot.
//!
//! ```text
//!  payload ─▶ manifest ─▶ hash tree: its blocks come from known trees, or from the payload
//!                            └─▶ each block of the image:
//!                                there already ─▶ in the running system ─▶ in a patch ─▶ in a chunk
//! ```
//! An interrupted installation leaves no record: the next one finds the blocks that are there.
//!
//! **Not here:** the final verification, which reads the whole slot again ([`EmptySlot::verify`]).

mod crau;
mod error;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod image;
#[cfg(any(test, fuzzing))]
pub(super) mod tests;
mod tree;

pub use error::InstallError;

use crate::engine::slots::{EmptySlot, RunningSystem};
use crate::engine::source::Source;
use crate::wire::omaha::offer::Offer;
use crate::wire::payload::key::TrustedKeys;
use crate::wire::payload::manifest::{HEAD_BYTES, Head};
use crate::wire::payload::{BadPayload, Manifest};
use base::board::Board;
use base::image::RootHash;
use error::disk_error;
use image::{ImageInstall, Stored};

/// Bytes of a payload that are read first. They contain the manifest, unless it is unusually long.
const FIRST_BYTES: u64 = 8 << 10;

/// Names of the images in messages.
const USR: &str = "/usr";
const KERNEL: &str = "kernel image";

/// System that was written, but not verified yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// Version in the payload. A CoreOS payload has none.
    pub version: Option<String>,
    /// Root hash of `/usr`.
    pub root_hash: RootHash,
    /// SHA-256 of the kernel image.
    pub kernel_sha256: [u8; 32],
}

/// Verifies the signature and the board of a payload, and writes nothing. Returns its manifest. A CoreOS payload has none, and
/// is read to its end.
pub fn verify(
    source: &mut dyn Source,
    keys: &TrustedKeys,
    offer: Option<&Offer>,
    own: Board,
) -> Result<Option<Manifest>, InstallError> {
    let manifest = manifest(source, keys, offer)?;
    let found = match &manifest {
        Some(manifest) => manifest.board,
        None => crau::verify(source, keys, offer)?,
    };
    if found == own { Ok(manifest) } else { Err(BadPayload::Board { found, own }.into()) }
}

/// Writes a payload into a slot. `offer` is the announcement of the update server, if there is one.
/// `progress` receives the written part, from 0 to 1.
pub fn install(
    source: &mut dyn Source,
    keys: &TrustedKeys,
    offer: Option<&Offer>,
    running: &RunningSystem,
    slot: &EmptySlot,
    progress: &mut dyn FnMut(f64),
) -> Result<Written, InstallError> {
    let Some(manifest) = manifest(source, keys, offer)? else {
        return crau::install(source, keys, offer, slot, progress);
    };
    let all_bytes = manifest.usr.bytes + manifest.kernel.bytes;
    let mut written_bytes = 0;
    #[expect(clippy::cast_precision_loss, reason = "a share needs no precision")]
    let mut report = |bytes: u64| {
        written_bytes += bytes;
        progress(written_bytes as f64 / all_bytes as f64);
    };
    let old = Stored::in_partitions(&*running.usr, &*running.verity);
    let root_hash = old.as_ref().map(|old| old.tree.root());
    let patch = manifest.patches.iter().find(|patch| Some(patch.from) == root_hash);

    let (target, verity) = (slot.usr()?, slot.verity()?);
    let usr = ImageInstall {
        name: USR,
        image: &manifest.usr,
        data_at: manifest.data_at,
        old,
        previous: Stored::in_partitions(&*target, &*verity).map(|stored| stored.tree),
        patch: patch.map(|patch| (&patch.usr[..], patch.at)),
        target: &*target,
    };
    usr.check_room(target.len().map_err(disk_error("read", USR))?)?;
    let tree = usr.fetch_tree(source)?;
    // The tree comes first, so that the next installation knows the blocks that this one wrote.
    verity.write_at(0, tree.bytes()).map_err(disk_error("write", "hash tree"))?;
    usr.write(&tree, source, &mut report)?;

    let target = slot.kernel()?;
    let kernel = ImageInstall {
        name: KERNEL,
        image: &manifest.kernel,
        data_at: manifest.data_at,
        old: Stored::in_file(&*running.kernel),
        previous: Stored::in_file(&*target).map(|stored| stored.tree),
        patch: patch.map(|patch| (&patch.kernel[..], patch.kernel_at())),
        target: &*target,
    };
    let tree = kernel.fetch_tree(source)?;
    target.set_len(manifest.kernel.bytes).map_err(disk_error("write", KERNEL))?;
    kernel.write(&tree, source, &mut report)?;
    Ok(Written {
        version: Some(manifest.version),
        root_hash: manifest.usr.root_hash,
        kernel_sha256: manifest.kernel_sha256,
    })
}

/// Reads and verifies the manifest. Returns `None` for a CoreOS payload.
fn manifest(
    source: &mut dyn Source,
    keys: &TrustedKeys,
    offer: Option<&Offer>,
) -> Result<Option<Manifest>, InstallError> {
    let first_bytes = source.size_bytes()?.min(FIRST_BYTES);
    let mut first = source.read(0, usize::try_from(first_bytes).unwrap_or(usize::MAX))?;
    if first.starts_with(crau::MAGIC) {
        return Ok(None);
    }
    let head = Head::parse(first.first_chunk::<HEAD_BYTES>().ok_or(BadPayload::Magic)?)?;
    let end = HEAD_BYTES + head.manifest_bytes;
    if end > first.len() {
        let rest = source.read(first.len() as u64, end - first.len())?;
        first.extend(rest);
    }
    let manifest = head.manifest(&first[HEAD_BYTES..end], keys)?;
    if let Some(offer) = offer.filter(|offer| !offer.version.is_empty())
        && offer.version != manifest.version
    {
        let (found, announced) = (manifest.version, offer.version.clone());
        return Err(InstallError::Version { found, announced });
    }
    Ok(Some(manifest))
}
