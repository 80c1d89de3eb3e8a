//! Key that signs updates. Its public half is part of the image.

use std::path::{Path, PathBuf};

use base::durable_file::{self, WriteError};
use base::random::secret;
use update::wire::payload::key::{BadKey, SigningKey, TrustedKeys};

use crate::files::{self, FileError};

/// Error for a key file.
#[derive(Debug, thiserror::Error)]
pub enum UpdateKeyError {
    #[error(transparent)]
    Read(#[from] FileError),
    /// The file cannot be written.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// Every machine would get a private key.
    #[error("`{}` has a private key; `omahad key` prints the public one", .0.display())]
    Private(PathBuf),
    /// The file has another key.
    #[error(transparent)]
    Bad(#[from] BadKey),
}

/// Returns the keys that an image trusts, in PEM: the public key in `path` or the public half of a private one, and
/// the public keys in `further`. Creates a private key if `path` is missing.
pub fn public(path: &Path, further: &[PathBuf]) -> Result<String, UpdateKeyError> {
    durable_file::create_key_file(path, 0o600, || SigningKey::new_pem(&secret()))?;
    let (mut all, own) = match SigningKey::from_pem(&files::read(path)?) {
        Err(BadKey::Missing(_)) => (String::new(), Some(path)),
        private => (private?.public_pem(), None),
    };

    for path in own.into_iter().chain(further.iter().map(PathBuf::as_path)) {
        let pem = String::from_utf8_lossy_owned(files::read(path)?);
        if pem.contains("PRIVATE KEY") {
            return Err(UpdateKeyError::Private(path.to_owned()));
        }
        TrustedKeys::from_pem(pem.as_bytes())?;
        all.extend([pem.trim(), "\n"]);
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn key_is_created_once() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a/key.pem");
        let public_key = public(&path, &[]).unwrap();
        assert_eq!(public(&path, &[]).unwrap(), public_key);
        let next = folder.path().join("next.pub");
        files::write(&next, &public_key).unwrap();
        assert_eq!(public(&next, &[]).unwrap(), public_key);
        assert_eq!(public(&path, &[next]).unwrap(), public_key.repeat(2));
        assert_matches!(
            public(&path, std::slice::from_ref(&path)),
            Err(UpdateKeyError::Private(_))
        );
        files::write(&path, "no key").unwrap();
        assert_matches!(public(&path, &[]), Err(UpdateKeyError::Bad(_)));
    }
}
