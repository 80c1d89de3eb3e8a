//! Verification of a payload's signature: RSA with PKCS#1 v1.5 over SHA-256.

use prost::Message as _;
use rsa::pkcs8::DecodePublicKey as _;
use rsa::sha2::Sha256;

use crate::wire::crau::error::PayloadError;
use crate::wire::crau::messages::Signatures;

/// Keys that may sign updates.
#[derive(Debug, Clone, Default)]
pub struct PublicKeys(Vec<rsa::PublicKey>);

impl PublicKeys {
    /// Adds a key in DER (`SubjectPublicKeyInfo`). Returns `false` if it is not an RSA key.
    #[must_use]
    pub fn add(&mut self, der: &[u8]) -> bool {
        let key = rsa::PublicKey::from_public_key_der(der);
        self.0.extend(key.as_ref().ok().cloned());
        key.is_ok()
    }

    /// Returns `true` if there is no key.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks that one of the encoded [`Signatures`] is for `sha256` and from one of these keys.
    pub(super) fn verify(&self, sha256: &[u8], signatures: &[u8]) -> Result<(), PayloadError> {
        let list = Signatures::decode(signatures).map_err(|_| PayloadError::Signature)?;
        let is_from = |key: &rsa::PublicKey| {
            let signatures = &mut list.signatures.iter();
            signatures.any(|one| key.pkcs1v15_verify_prehash::<Sha256>(sha256, &one.data).is_ok())
        };
        if self.0.iter().any(is_from) { Ok(()) } else { Err(PayloadError::Signature) }
    }
}
