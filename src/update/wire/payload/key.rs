//! Keys for updates: Ed25519 for our payloads, RSA for those of CoreOS.
//!
//! A machine trusts each public key in one PEM file, so a new key can be introduced before the old one
//! is retired.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{PrivatePkcs8KeyDer, SubjectPublicKeyInfoDer};

use crate::wire::crau;

/// Size of an Ed25519 key, public or private, in bytes.
pub const KEY_BYTES: usize = 32;

/// Size of a signature in bytes.
pub const SIGNATURE_BYTES: usize = 64;

/// DER before the 32 bytes of a public Ed25519 key (RFC 8410).
const PUBLIC_PREFIX: [u8; 12] = [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 3, 0x21, 0];

/// DER before the 32 bytes of a private Ed25519 key (RFC 8410, without the public key).
const PRIVATE_PREFIX: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// Error for a key file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadKey {
    /// The file has no key in PEM.
    #[error("it has no `{0}`")]
    Missing(&'static str),
    #[error("key {0} is neither Ed25519 nor RSA")]
    Unsupported(usize),
    #[error("its private key is not an Ed25519 key")]
    Private,
}

/// Public keys that a machine trusts for updates.
#[derive(Debug, Clone, Default)]
pub struct TrustedKeys {
    ed25519: Vec<[u8; KEY_BYTES]>,
    rsa: crau::PublicKeys,
}

impl TrustedKeys {
    /// Parses all public keys of a PEM file.
    pub fn from_pem(pem: &[u8]) -> Result<Self, BadKey> {
        let mut keys = Self::default();
        for (number, key) in (1..).zip(SubjectPublicKeyInfoDer::pem_slice_iter(pem)) {
            let key = key.map_err(|_| BadKey::Unsupported(number))?;
            if let Some(key) = key.strip_prefix(&PUBLIC_PREFIX[..]) {
                let key = key.try_into().map_err(|_| BadKey::Unsupported(number))?;
                keys.ed25519.push(key);
            } else if !keys.rsa.add(&key) {
                return Err(BadKey::Unsupported(number));
            }
        }
        if keys.ed25519.is_empty() && keys.rsa.is_empty() {
            return Err(BadKey::Missing("PUBLIC KEY"));
        }
        Ok(keys)
    }

    /// Returns `true` if one of the keys has signed `message`.
    pub fn verify(&self, message: &[u8], signature: &[u8; SIGNATURE_BYTES]) -> bool {
        self.ed25519
            .iter()
            .any(|key| UnparsedPublicKey::new(&ED25519, key).verify(message, signature).is_ok())
    }

    /// Returns the keys for the CoreOS payloads.
    pub fn rsa(&self) -> &crau::PublicKeys {
        &self.rsa
    }
}

/// Private key that signs updates.
#[derive(Debug)]
pub struct SigningKey(Ed25519KeyPair);

impl SigningKey {
    /// Parses a private key in PEM, as `openssl genpkey -algorithm ed25519` writes it.
    pub fn from_pem(pem: &[u8]) -> Result<Self, BadKey> {
        let key = PrivatePkcs8KeyDer::from_pem_slice(pem);
        let key = key.map_err(|_| BadKey::Missing("PRIVATE KEY"))?;
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(key.secret_pkcs8_der());
        pair.map(Self).map_err(|_| BadKey::Private)
    }

    /// Returns the PEM of a new private key. `secret` must be random.
    pub fn new_pem(secret: &[u8; KEY_BYTES]) -> String {
        pem("PRIVATE KEY", &[&PRIVATE_PREFIX[..], secret].concat())
    }

    /// Returns the PEM of the public key.
    pub fn public_pem(&self) -> String {
        pem("PUBLIC KEY", &[&PUBLIC_PREFIX[..], self.0.public_key().as_ref()].concat())
    }

    /// Signs a message.
    pub fn sign(&self, message: &[u8]) -> [u8; SIGNATURE_BYTES] {
        let signature = self.0.sign(message);
        std::array::from_fn(|at| signature.as_ref()[at])
    }

    /// Returns the text of `FILE.sig` for a file with this SHA-256.
    pub fn signature_file(&self, sha256: &[u8; 32]) -> String {
        format!("{}\n", STANDARD.encode(self.sign(sha256)))
    }
}

/// Formats DER of less than 48 bytes, which fits on one line.
fn pem(label: &str, der: &[u8]) -> String {
    let text = STANDARD.encode(der);
    format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n")
}

#[cfg(any(test, fuzzing))]
pub(crate) mod tests {
    #![expect(clippy::unwrap_used, reason = "a test may panic")]

    use super::*;

    /// Returns a key for tests, and a machine's trust in it.
    pub(crate) fn pair(secret: u8) -> (SigningKey, TrustedKeys) {
        let key = SigningKey::from_pem(SigningKey::new_pem(&[secret; 32]).as_bytes()).unwrap();
        let trusted = TrustedKeys::from_pem(key.public_pem().as_bytes()).unwrap();
        (key, trusted)
    }

    /// Keys written by `openssl genpkey -algorithm ed25519` and `openssl pkey -pubout`.
    const PRIVATE: &str = include_str!("key/private.pem");
    const PUBLIC: &str = include_str!("key/public.pem");

    #[test]
    fn keys_of_openssl_are_read_and_written() {
        let key = SigningKey::from_pem(PRIVATE.as_bytes()).unwrap();
        assert_eq!(key.public_pem(), PUBLIC);
        let trusted = TrustedKeys::from_pem(PUBLIC.as_bytes()).unwrap();
        assert!(trusted.verify(b"message", &key.sign(b"message")));
        assert!(!trusted.verify(b"massage", &key.sign(b"message")));
    }

    #[test]
    fn one_of_several_keys_is_enough() {
        let (old, new) = (pair(1).0, pair(2).0);
        let file = format!("# old\n{}\n# new\n{}", old.public_pem(), new.public_pem());
        for file in [file.clone(), file.replace('\n', "\r\n")] {
            let trusted = TrustedKeys::from_pem(file.as_bytes()).unwrap();
            for (key, is_trusted) in [(old.sign(b"a"), true), (pair(3).0.sign(b"a"), false)] {
                assert_eq!(trusted.verify(b"a", &key), is_trusted);
            }
            assert!(trusted.verify(b"a", &new.sign(b"a")));
        }
    }

    #[test]
    fn other_files_are_no_keys() {
        let refused = |pem: &str| TrustedKeys::from_pem(pem.as_bytes()).unwrap_err();
        assert_eq!(refused(""), BadKey::Missing("PUBLIC KEY"));
        assert_eq!(refused(PRIVATE), BadKey::Missing("PUBLIC KEY"));
        let other = pem("PUBLIC KEY", b"other");
        assert_eq!(refused(&format!("{PUBLIC}{other}")), BadKey::Unsupported(2));
        let refused = |pem: &str| SigningKey::from_pem(pem.as_bytes()).unwrap_err();
        assert_eq!(refused(PUBLIC), BadKey::Missing("PRIVATE KEY"));
        assert_eq!(refused(&pem("PRIVATE KEY", b"other")), BadKey::Private);
    }
}
