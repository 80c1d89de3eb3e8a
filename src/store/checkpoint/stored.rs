//! A checkpoint on disk: its manifest and its parts, both mapped.

use std::path::Path;
use std::sync::Arc;

use crate::checkpoint::manifest::Manifest;
use crate::checkpoint::{Checkpoint, CheckpointError, part_path};
use crate::mvcc::SavedParts;
use base::disk::{Disk, Map};

/// A checkpoint that is on disk, or whose parts were received.
#[derive(Debug, Clone)]
pub struct StoredCheckpoint {
    /// Mapped once it is on disk. It has all v2 keys, and the kernel can reclaim its memory.
    pub(super) manifest: Arc<Map>,
    pub(super) saved: SavedParts,
    /// Decoded state of a received checkpoint until it is installed.
    pub(super) state: Option<Arc<Checkpoint>>,
}

impl StoredCheckpoint {
    /// Maps and reads the manifest at a path, and its parts.
    pub(super) fn open(
        disk: &dyn Disk,
        folder: &Path,
        path: &Path,
    ) -> Result<(Checkpoint, Self), CheckpointError> {
        let failed = |source| CheckpointError::Disk { what: "read", path: path.to_owned(), source };
        let bytes = disk.map(path).map_err(failed)?;
        let manifest = Manifest::decode(&bytes, path)?;
        let entries = manifest.parts.iter();
        let parts = entries.map(|entry| entry.open(disk, &part_path(folder, entry.number), path));
        let saved = SavedParts {
            parts: parts.collect::<Result<_, _>>()?,
            revision: manifest.keys.revision,
        };
        let checkpoint = manifest.into_checkpoint(&saved, path)?;
        Ok((checkpoint, Self { manifest: Arc::new(bytes), saved, state: None }))
    }

    /// Returns the bytes of the manifest.
    pub fn manifest(&self) -> &[u8] {
        &self.manifest
    }

    pub fn saved_parts(&self) -> &SavedParts {
        &self.saved
    }

    /// Returns the state of a received checkpoint. `path` is for error messages.
    pub fn load(&self, path: &Path) -> Result<Checkpoint, CheckpointError> {
        match &self.state {
            Some(state) => Ok(Checkpoint::clone(state)),
            None => Manifest::decode(&self.manifest, path)?.into_checkpoint(&self.saved, path),
        }
    }
}
