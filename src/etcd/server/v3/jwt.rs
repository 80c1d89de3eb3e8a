//! Tokens that are signed statements (RFC 7519), with etcd's claims.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, EncodingKey, Header, Validation, crypto, decode,
    encode,
};
use p521::ecdsa::signature::{Signer as _, Verifier as _};
use p521::ecdsa::{Signature, SigningKey, VerifyingKey};
use p521::pkcs8::EncodePrivateKey as _;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use crate::server::v3::users::Claims;
use base::clock::Clock;
use store::auth::Caller;

/// Name of ECDSA on P-521 with SHA-512.
const ES512: &str = "ES512";

/// Settings for signed tokens that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    #[error(
        "`{method}` is not a method for signatures; EdDSA is one, and RS, PS, ES or HS with 256, 384 or 512"
    )]
    Method { method: String },
    #[error("the {which} key cannot be used with `{method}`")]
    Key {
        /// `public` or `private`.
        which: &'static str,
        method: String,
    },
    #[error("`{method}` needs a private key")]
    Missing { method: String },
    #[error("the public key does not belong to the private key")]
    Mismatch,
}

/// Keys that sign tokens and check them. Clones share them.
#[derive(Clone)]
pub struct JwtKeys {
    keys: Arc<Keys>,
    ttl: Duration,
    clock: Arc<dyn Clock>,
}

/// Keys of one method. A member without the private one only checks tokens.
enum Keys {
    Library {
        algorithm: Algorithm,
        private: Option<EncodingKey>,
        public: DecodingKey,
    },
    /// The one method of etcd that the library lacks.
    Es512 {
        private: Option<Box<SigningKey>>,
        public: Box<VerifyingKey>,
    },
}

/// Key that cannot be used.
enum Unusable {
    Private,
    Public,
    Missing,
}

impl fmt::Debug for JwtKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JwtKeys").field("ttl", &self.ttl).finish_non_exhaustive()
    }
}

impl JwtKeys {
    /// Reads the keys, in PEM. The public key follows from the private one. For the methods `HS…`
    /// the private key is a secret, which checks too.
    pub fn new(
        method: &str,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
        ttl: Duration,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, JwtError> {
        let method = method.to_owned();
        let keys = match method.parse() {
            Ok(algorithm) => Keys::of_library(algorithm, private, public),
            Err(_) if method == ES512 => Keys::of_es512(private, public),
            Err(_) => return Err(JwtError::Method { method }),
        };
        let keys = keys.map_err(|unusable| match unusable {
            Unusable::Private => JwtError::Key { which: "private", method: method.clone() },
            Unusable::Public => JwtError::Key { which: "public", method: method.clone() },
            Unusable::Missing => JwtError::Missing { method: method.clone() },
        })?;
        if private.is_some() {
            let trial = keys.sign(&Claims { username: String::new(), revision: 0, exp: 0 });
            let trial = trial.ok_or(JwtError::Key { which: "private", method })?;
            keys.verify(&trial).ok_or(JwtError::Mismatch)?;
        }
        Ok(Self { keys: Arc::new(keys), ttl, clock })
    }

    /// Signs a token; `None` without a private key.
    pub(super) fn sign(&self, caller: &Caller) -> Option<String> {
        let exp = self.clock.now().plus(self.ttl).as_secs();
        self.keys.sign(&Claims { username: caller.user.clone(), revision: caller.revision, exp })
    }

    /// Returns the user of a valid token.
    pub(super) fn verify(&self, token: &str) -> Option<Caller> {
        let claims = self.keys.verify(token)?;
        // `exp` is rounded down, so the token lasts to the end of that second.
        let is_valid = claims.exp >= self.clock.now().as_secs() && !claims.username.is_empty();
        is_valid.then_some(Caller { user: claims.username, revision: claims.revision })
    }
}

impl Keys {
    fn of_library(
        algorithm: Algorithm,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
    ) -> Result<Self, Unusable> {
        let private = private.map(|pem| private_key(algorithm, pem).ok_or(Unusable::Private));
        let private = private.transpose()?;
        let given = public.and_then(|pem| match algorithm.family() {
            AlgorithmFamily::Hmac => None,
            AlgorithmFamily::Rsa => Some(DecodingKey::from_rsa_pem(pem)),
            AlgorithmFamily::Ec => Some(DecodingKey::from_ec_pem(pem)),
            AlgorithmFamily::Ed => Some(DecodingKey::from_ed_pem(pem)),
        });
        let public = if let Some(given) = given {
            // The library looks at the curve only when it checks a signature.
            let fits = |key: &DecodingKey| crypto::verify("", &[], key, algorithm).is_ok();
            given.ok().filter(fits).ok_or(Unusable::Public)?
        } else {
            Jwk::from_encoding_key(private.as_ref().ok_or(Unusable::Missing)?, algorithm)
                .and_then(|public| DecodingKey::from_jwk(&public))
                .map_err(|_| Unusable::Private)?
        };
        Ok(Self::Library { algorithm, private, public })
    }

    fn of_es512(private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Self, Unusable> {
        let read_private = |pem| {
            let der = PrivateKeyDer::from_pem_slice(pem).ok()?;
            Some(Box::new(SigningKey::from(p521::SecretKey::from_der(der.secret_der()).ok()?)))
        };
        let read_public = |pem| {
            let point = DecodingKey::from_ec_pem(pem).ok()?;
            VerifyingKey::from_sec1_bytes(point.try_get_as_bytes().ok()?).ok()
        };
        let private = private.map(|pem| read_private(pem).ok_or(Unusable::Private)).transpose()?;
        let public = match public {
            Some(pem) => read_public(pem).ok_or(Unusable::Public)?,
            None => *private.as_ref().ok_or(Unusable::Missing)?.verifying_key(),
        };
        Ok(Self::Es512 { private, public: Box::new(public) })
    }

    fn sign(&self, claims: &Claims) -> Option<String> {
        match self {
            Self::Library { algorithm, private, .. } => {
                encode(&Header::new(*algorithm), claims, private.as_ref()?).ok()
            }
            Self::Es512 { private, .. } => {
                let header = URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"{ES512}","typ":"JWT"}}"#));
                let claims = URL_SAFE_NO_PAD.encode(serde_json::to_vec(claims).ok()?);
                let signed = format!("{header}.{claims}");
                let signature: Signature = private.as_ref()?.try_sign(signed.as_bytes()).ok()?;
                Some(format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature.to_bytes())))
            }
        }
    }

    /// Returns the claims of a token with a valid signature, also after their end.
    fn verify(&self, token: &str) -> Option<Claims> {
        match self {
            Self::Library { algorithm, public, .. } => {
                let mut validation = Validation::new(*algorithm);
                // The clock of the member counts, which a test can set.
                validation.validate_exp = false;
                Some(decode(token, public, &validation).ok()?.claims)
            }
            Self::Es512 { public, .. } => {
                let bytes = |part| URL_SAFE_NO_PAD.decode(part).ok();
                let (signed, signature) = token.rsplit_once('.')?;
                let signature = Signature::from_slice(&bytes(signature)?).ok()?;
                public.verify(signed.as_bytes(), &signature).ok()?;
                let (header, claims) = signed.split_once('.')?;
                let header: serde_json::Value = serde_json::from_slice(&bytes(header)?).ok()?;
                serde_json::from_slice(&bytes(claims)?).ok().filter(|_| header["alg"] == ES512)
            }
        }
    }
}

/// Reads a private key for the library.
fn private_key(algorithm: Algorithm, pem: &[u8]) -> Option<EncodingKey> {
    match algorithm.family() {
        AlgorithmFamily::Hmac => EncodingKey::from_secret(pem).ok(),
        AlgorithmFamily::Rsa => EncodingKey::from_rsa_pem(pem).ok(),
        AlgorithmFamily::Ed => EncodingKey::from_ed_pem(pem).ok(),
        // The library reads only PKCS #8. `openssl ecparam -genkey` writes parameters, then SEC 1.
        AlgorithmFamily::Ec => {
            let der = PrivateKeyDer::from_pem_slice(pem).ok()?;
            let pkcs8 = if algorithm == Algorithm::ES256 {
                p256::SecretKey::from_der(der.secret_der()).ok()?.to_pkcs8_der()
            } else {
                p384::SecretKey::from_der(der.secret_der()).ok()?.to_pkcs8_der()
            };
            Some(EncodingKey::from_ec_der(pkcs8.ok()?.as_bytes()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::clock::{ManualClock, Timestamp};

    const TTL: Duration = Duration::from_mins(5);

    #[test]
    fn token_proves_its_user_until_it_expires() {
        let clock = Arc::new(ManualClock::at(Timestamp::from_secs(1_000)));
        let keys =
            |secret: &[u8]| JwtKeys::new("HS256", Some(secret), None, TTL, clock.clone()).unwrap();
        let caller = Caller { user: "ann".to_owned(), revision: 7 };
        let token = keys(b"secret").sign(&caller).unwrap();
        assert_eq!(keys(b"secret").verify(&token), Some(caller));
        assert_eq!(keys(b"other").verify(&token), None);
        clock.advance(TTL);
        assert!(keys(b"secret").verify(&token).is_some());
        clock.advance(Duration::from_secs(1));
        assert_eq!(keys(b"secret").verify(&token), None);
    }

    /// Reads keys that OpenSSL has made. An empty name stands for none.
    fn keys(method: &str, private: &str, public: &str) -> Result<JwtKeys, JwtError> {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testbed/golden/openssl");
        let read = |name: &str| {
            (!name.is_empty()).then(|| std::fs::read(format!("{folder}/{name}")).unwrap())
        };
        let clock = Arc::new(ManualClock::default());
        JwtKeys::new(method, read(private).as_deref(), read(public).as_deref(), TTL, clock)
    }

    #[test]
    fn private_key_alone_signs_and_public_key_alone_checks() {
        let caller = |user: &str| Caller { user: user.to_owned(), revision: 7 };
        for (method, private, public) in [
            ("RS256", "rsa.key", "rsa.pub"),
            ("PS512", "rsa.key", "ca.pem"),
            ("RS384", "rsa1024.key", "short.pem"),
            ("ES256", "p256.key", "p256.pub"),
            ("ES384", "p384.key", "p384.pub"),
            ("ES512", "p521.key", "p521.pub"),
            ("ES512", "p521.key", "strong.pem"),
            ("EdDSA", "ed25519.key", "ed25519.pub"),
        ] {
            let (signs, checks) =
                (keys(method, private, "").unwrap(), keys(method, "", public).unwrap());
            let token = signs.sign(&caller("ann")).unwrap();
            assert_eq!(signs.verify(&token), Some(caller("ann")), "{method}");
            assert_eq!(checks.verify(&token), Some(caller("ann")), "{method}");
            assert_eq!(checks.sign(&caller("ann")), None);
            let other = signs.sign(&caller("root")).unwrap();
            let forged = [other.rsplit_once('.').unwrap().0, token.rsplit_once('.').unwrap().1];
            assert_eq!(checks.verify(&forged.join(".")), None, "{method}");
        }
    }

    #[test]
    fn keys_that_do_not_fit_are_refused() {
        for (method, private, public, why) in [
            ("none", "", "", "`none` is not a method"),
            ("HS256", "", "rsa.pub", "`HS256` needs a private key"),
            ("ES512", "", "", "`ES512` needs a private key"),
            ("ES256", "p384.key", "", "the private key cannot be used"),
            ("ES512", "p256.key", "", "the private key cannot be used"),
            ("RS256", "rsa.pub", "rsa.pub", "the private key cannot be used"),
            ("ES256", "", "p521.pub", "the public key cannot be used"),
            ("ES512", "", "rsa.pub", "the public key cannot be used"),
            ("RS256", "rsa.key", "short.pem", "the public key does not belong"),
        ] {
            let said = keys(method, private, public).unwrap_err().to_string();
            assert!(said.starts_with(why), "{method} {private} {public}: {said}");
        }
    }
}
