//! Signatures that ring lacks: keys on P-521, and ECDSA with SHA-512.

use std::sync::{Arc, LazyLock};

use p521::ecdsa::signature::Signer as _;
use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::digest;
use tokio_rustls::rustls::crypto::ring::sign::any_supported_type;
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{
    AlgorithmIdentifier, InvalidSignature, PrivateKeyDer, SignatureVerificationAlgorithm,
    SubjectPublicKeyInfoDer, alg_id,
};
use tokio_rustls::rustls::sign::{Signer, SigningKey, public_key_to_spki};
use tokio_rustls::rustls::{Error, SignatureAlgorithm, SignatureScheme};

/// Check of one kind of signature.
pub(super) type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// All kinds of signatures that are accepted: those of ring, then the slower ones of this file.
pub(super) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    #[expect(deprecated, reason = "see `provider`")]
    let of_ring = crypto::ring::default_provider().signature_verification_algorithms;
    let mut all = of_ring.all.to_vec();
    let mut schemes: Vec<_> = of_ring.mapping.iter().map(|(id, of)| (*id, of.to_vec())).collect();
    for added in &ADDED {
        all.push(added);
        match schemes.iter_mut().find(|(id, _)| *id == added.hash.scheme) {
            Some((_, algorithms)) => algorithms.push(added),
            None => schemes.push((added.hash.scheme, vec![added as Algorithm])),
        }
    }
    let mapping: Vec<_> = schemes.into_iter().map(|(id, of)| (id, &*of.leak())).collect();
    WebPkiSupportedAlgorithms { all: all.leak(), mapping: mapping.leak() }
});

/// TLS 1.3 uses only the first algorithm of a scheme, so P-521 is the first one with SHA-512.
static ADDED: [Ecdsa; 5] = [
    Ecdsa { curve: Curve::P521, hash: &SHA512 },
    Ecdsa { curve: Curve::P521, hash: &SHA384 },
    Ecdsa { curve: Curve::P521, hash: &SHA256 },
    Ecdsa { curve: Curve::P384, hash: &SHA512 },
    Ecdsa { curve: Curve::P256, hash: &SHA512 },
];

static SHA256: Hash = Hash {
    function: &digest::SHA256,
    id: alg_id::ECDSA_SHA256,
    scheme: SignatureScheme::ECDSA_NISTP256_SHA256,
};
static SHA384: Hash = Hash {
    function: &digest::SHA384,
    id: alg_id::ECDSA_SHA384,
    scheme: SignatureScheme::ECDSA_NISTP384_SHA384,
};
static SHA512: Hash = Hash {
    function: &digest::SHA512,
    id: alg_id::ECDSA_SHA512,
    scheme: SignatureScheme::ECDSA_NISTP521_SHA512,
};

/// A hash function, with the names of ECDSA with it in certificates and in handshakes.
#[derive(Debug)]
struct Hash {
    function: &'static digest::Algorithm,
    id: AlgorithmIdentifier,
    scheme: SignatureScheme,
}

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
struct Ecdsa {
    curve: Curve,
    hash: &'static Hash,
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let hash = digest::digest(self.hash.function, message);
        macro_rules! verify_on {
            ($curve:ident) => {
                $curve::ecdsa::VerifyingKey::from_sec1_bytes(public_key).and_then(|key| {
                    let signature = $curve::ecdsa::Signature::from_der(signature)?;
                    key.verify_prehash(hash.as_ref(), &signature)
                })
            };
        }
        let verified = match self.curve {
            Curve::P256 => verify_on!(p256),
            Curve::P384 => verify_on!(p384),
            Curve::P521 => verify_on!(p521),
        };
        verified.map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.curve {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.hash.id
    }
}

/// Loads a private key. `None` if it is damaged, or of a kind that is not accepted.
pub(super) fn signing_key(key: &PrivateKeyDer<'_>) -> Option<Arc<dyn SigningKey>> {
    any_supported_type(key).ok().or_else(|| {
        let key = p521::SecretKey::from_der(key.secret_der()).ok()?;
        Some(Arc::new(P521Key(key.into())))
    })
}

#[derive(Debug, Clone)]
struct P521Key(p521::ecdsa::SigningKey);

impl SigningKey for P521Key {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme()).then(|| Box::new(self.clone()) as _)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        let point = self.0.verifying_key().to_sec1_point(false);
        Some(public_key_to_spki(&alg_id::ECDSA_P521, point.as_bytes()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for P521Key {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        let signature: Result<p521::ecdsa::Signature, _> = self.0.try_sign(message);
        let signature = signature.map_err(|error| Error::General(error.to_string()))?;
        Ok(signature.to_der().as_bytes().to_vec())
    }

    fn scheme(&self) -> SignatureScheme {
        SHA512.scheme
    }
}
