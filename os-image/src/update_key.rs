//! Key that signs updates. Its public half is part of the image.

use std::path::Path;

use base::durable_file::{self, Attributes, WriteError};
use base::random::secret;
use update::wire::payload::key::{BadKey, SigningKey};

use crate::files::{self, FileError};

/// Error for a key file.
#[derive(Debug, thiserror::Error)]
pub enum UpdateKeyError {
    /// The file cannot be read.
    #[error(transparent)]
    Read(#[from] FileError),
    /// The file cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The file has another key.
    #[error(transparent)]
    Bad(#[from] BadKey),
}

/// Returns the public key in PEM. Creates the private key if it is missing.
pub fn public(path: &Path) -> Result<String, UpdateKeyError> {
    if !path.exists() {
        let pem = SigningKey::new_pem(&secret());
        durable_file::replace(path, pem.as_bytes(), Attributes::mode(0o600))?;
    }
    Ok(SigningKey::from_pem(&files::read(path)?)?.public_pem())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_created_once() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a/key.pem");
        let public_key = public(&path).unwrap();
        assert_eq!(public(&path).unwrap(), public_key);
        files::write(&path, "no key").unwrap();
        assert!(matches!(public(&path), Err(UpdateKeyError::Bad(_))));
    }
}
