//! Manifest of an image, for tools that boot it or update to it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use base::board::Board;
use serde::Serialize;

use crate::files::{self, FileError};
use base::sha256::Sha256;

/// Content of `manifest.json`.
#[derive(Debug, Serialize)]
pub struct Manifest {
    /// Version of the system.
    pub version: String,
    pub board: Board,
    /// `lab` or `production`.
    pub flavour: String,
    /// Root hash of `/usr`.
    pub root_hash: String,
    /// Kernel command line in the kernel image.
    pub cmdline: String,
    /// Files beside the manifest.
    pub files: BTreeMap<String, Product>,
    /// Debian packages in the image, with their versions.
    pub packages: BTreeMap<String, String>,
    /// Day of Debian's index from which they are.
    pub packages_date: String,
    /// Commit of the sources.
    pub commit: String,
    /// Public keys whose updates the image accepts, in PEM.
    pub keys: String,
}

/// Result file of the build.
#[derive(Debug, Serialize)]
pub struct Product {
    /// Length in bytes.
    pub bytes: u64,
    /// Allocated size on disk in bytes, without holes.
    pub stored_bytes: u64,
    /// SHA-256. Missing for the disk image, which consists mostly of holes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
}

/// Selects whether [`describe`] computes a hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hashed {
    /// Compute it.
    Yes,
    /// Omit it.
    No,
}

/// Returns the sizes and, on request, the hash of a file.
pub fn describe(path: &Path, hashed: Hashed) -> Result<Product, FileError> {
    let mut file = File::open(path).map_err(files::failed("read", path))?;
    let about = file.metadata().map_err(files::failed("read", path))?;
    let sha256 = match hashed {
        Hashed::No => None,
        Hashed::Yes => {
            let mut sum = Sha256::default();
            io::copy(&mut file, &mut sum).map_err(files::failed("read", path))?;
            Some(hex::encode(sum.finalize()))
        }
    };
    Ok(Product { bytes: about.len(), stored_bytes: about.blocks() * 512, sha256 })
}
