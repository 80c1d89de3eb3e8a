//! Certificates that follow from a secret, so that machines make the same CA, each by itself.
//!
//! Nothing has to be stored or copied. The certificates are valid for ever, because who has the secret could
//! make new ones anyway.

use std::io;

use p256::ecdsa::signature::Signer as _;
use p256::ecdsa::{DerSignature, SigningKey as EcdsaKey};
use p256::pkcs8::{EncodePrivateKey as _, LineEnding};
use rcgen::{PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, SigningKey};
use ring::hkdf;

use crate::clock::Timestamp;
use crate::net::tls::issue::Key;
use crate::net::tls::{Authority, Issued, Role, Subject, Validity, invalid};

/// Days until 2098.
pub(super) const FOR_EVER: Validity =
    Validity { from: Timestamp::from_secs(24 * 60 * 60), days: 47_000 };
/// Name of the CA.
const AUTHORITY: &str = "cluster";

/// Secret of a cluster.
pub struct Secret(hkdf::Prk);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

impl Secret {
    /// Takes a text as the secret.
    pub fn new(text: &str) -> Self {
        Self(hkdf::Salt::new(hkdf::HKDF_SHA256, b"corebox tls 1").extract(text.as_bytes()))
    }

    /// Makes the CA. Returns its own certificate too.
    pub fn authority(&self) -> io::Result<(Authority, Issued)> {
        Authority::with_key(self.key("authority", &[])?, AUTHORITY, FOR_EVER)
    }

    /// Makes a further CA. It has a key of its own, so it vouches for nothing of the others.
    pub fn named_authority(&self, name: &str) -> io::Result<(Authority, Issued)> {
        Authority::with_key(self.key("authority", &[name.to_owned()])?, name, FOR_EVER)
    }

    /// Makes the CA of the certificates with a role.
    pub fn role_authority(&self) -> io::Result<(Authority, Issued)> {
        self.named_authority("clients")
    }

    /// Issues a certificate with a role.
    pub fn issue_role(&self, name: &str, role: Role) -> io::Result<Issued> {
        let subject = Subject { name: name.to_owned(), hosts: Vec::new() };
        self.issue_in(Some(&role.organization()), &self.role_authority()?.0, &subject)
    }

    /// Issues a certificate of the CA.
    pub fn issue(&self, authority: &Authority, subject: &Subject) -> io::Result<Issued> {
        self.issue_in(None, authority, subject)
    }

    /// Issues a certificate whose holder may belong to an organization. Kubernetes takes that for a group.
    pub fn issue_in(
        &self,
        organization: Option<&str>,
        authority: &Authority,
        subject: &Subject,
    ) -> io::Result<Issued> {
        let key = self.key(&subject.name, &subject.hosts)?;
        authority.issue_for(&key, subject, organization, FOR_EVER)
    }

    /// Returns bytes for a purpose. They tell nothing about the secret or its keys.
    pub fn bytes(&self, purpose: &str) -> [u8; 32] {
        // The purpose of a key is never empty.
        self.expand(&[b"\0", purpose.as_bytes()])
    }

    fn expand(&self, parts: &[&[u8]]) -> [u8; 32] {
        let mut bytes = [0; 32];
        let filled = self.0.expand(parts, hkdf::HKDF_SHA256).and_then(|all| all.fill(&mut bytes));
        filled.expect("SHA-256 has 32 bytes");
        bytes
    }

    fn key(&self, purpose: &str, hosts: &[String]) -> io::Result<Key> {
        let hosts = hosts.join(" ");
        // One of 2^32 numbers is not a key on the curve; the next attempt then is.
        let key = (0..=u8::MAX).find_map(|attempt| {
            let parts = [purpose.as_bytes(), b"\0", hosts.as_bytes(), &[0, attempt]];
            EcdsaKey::from_slice(&self.expand(&parts)).ok()
        });
        let key = key.ok_or_else(|| invalid("no key follows from the secret"))?;
        let public = key.verifying_key().to_sec1_point(false).as_bytes().to_vec();
        Ok(Key::Derived(DerivedKey { key, public }))
    }
}

/// Key that signs the same text always in the same way (RFC 6979), so that a second boot changes no file.
pub(super) struct DerivedKey {
    key: EcdsaKey,
    public: Vec<u8>,
}

impl DerivedKey {
    pub(super) fn pem(&self) -> io::Result<String> {
        let pem = self.key.to_pkcs8_pem(LineEnding::LF);
        pem.map(|pem| pem.to_string()).map_err(|error| invalid(error.to_string()))
    }
}

impl PublicKeyData for DerivedKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl SigningKey for DerivedKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature: DerSignature = self.key.sign(message);
        Ok(signature.as_bytes().to_vec())
    }
}
