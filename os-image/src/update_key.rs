//! Key that signs updates. Its public half is part of the image.

use std::path::Path;

use base::durable_file::{self, WriteError};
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
    durable_file::create_key_file(path, 0o600, || SigningKey::new_pem(&secret()))?;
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
