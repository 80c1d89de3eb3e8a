//! Tokens that are signed statements (RFC 7519), with etcd's claims.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation, decode, encode};

use crate::server::v3::users::Claims;
use base::clock::Clock;
use store::auth::Caller;

/// Settings for signed tokens that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    /// The method is unknown.
    #[error("`{method}` is no method for signatures; RS256, PS256, ES256, EdDSA and HS256 are")]
    Method {
        /// The method.
        method: String,
    },
    /// A key cannot be used with the method.
    #[error("the {which} key cannot be used with `{method}`")]
    Key {
        /// `public` or `private`.
        which: &'static str,
        /// The method.
        method: String,
    },
    /// There is no key.
    #[error("`{method}` needs a {which} key")]
    Missing {
        /// `public` or `private`.
        which: &'static str,
        /// The method.
        method: String,
    },
}

/// Keys that sign tokens and check them. Clones share them.
#[derive(Clone)]
pub struct JwtKeys(Arc<Keys>);

struct Keys {
    algorithm: Algorithm,
    /// `None` on a member that only checks tokens.
    private: Option<EncodingKey>,
    public: DecodingKey,
    ttl: Duration,
    clock: Arc<dyn Clock>,
}

impl fmt::Debug for JwtKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JwtKeys").field("algorithm", &self.0.algorithm).finish_non_exhaustive()
    }
}

impl JwtKeys {
    /// Reads the keys, in PEM. For the methods `HS…` the private key is a secret, which checks too.
    pub fn new(
        method: &str,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
        ttl: Duration,
        clock: Arc<dyn Clock>,
    ) -> Result<Self, JwtError> {
        let named = || method.to_owned();
        let algorithm: Algorithm =
            method.parse().map_err(|_| JwtError::Method { method: named() })?;
        let wrong = |which| move |_| JwtError::Key { which, method: method.to_owned() };
        let missing = |which| JwtError::Missing { which, method: named() };
        let (private, public) = if method.starts_with("HS") {
            let secret = private.ok_or_else(|| missing("private"))?;
            let checks = DecodingKey::from_secret(secret).map_err(wrong("private"))?;
            (Some(EncodingKey::from_secret(secret).map_err(wrong("private"))?), checks)
        } else {
            let public = public.ok_or_else(|| missing("public"))?;
            let encoding = match &method[..2] {
                "ES" => EncodingKey::from_ec_pem,
                "Ed" => EncodingKey::from_ed_pem,
                _ => EncodingKey::from_rsa_pem,
            };
            let decoding = match &method[..2] {
                "ES" => DecodingKey::from_ec_pem,
                "Ed" => DecodingKey::from_ed_pem,
                _ => DecodingKey::from_rsa_pem,
            };
            let private = private.map(encoding).transpose().map_err(wrong("private"))?;
            (private, decoding(public).map_err(wrong("public"))?)
        };
        Ok(Self(Arc::new(Keys { algorithm, private, public, ttl, clock })))
    }

    /// Signs a token; `None` without a private key.
    pub(super) fn sign(&self, caller: &Caller) -> Option<String> {
        let keys = &self.0;
        let exp = keys.clock.now().plus(keys.ttl).as_secs();
        let claims = Claims { username: caller.user.clone(), revision: caller.revision, exp };
        encode(&Header::new(keys.algorithm), &claims, keys.private.as_ref()?).ok()
    }

    /// Returns the user of a valid token.
    pub(super) fn verify(&self, token: &str) -> Option<Caller> {
        let keys = &self.0;
        let mut validation = Validation::new(keys.algorithm);
        // The clock of the member counts, which a test can set.
        validation.validate_exp = false;
        let claims = decode::<Claims>(token, &keys.public, &validation).ok()?.claims;
        let is_valid = claims.exp > keys.clock.now().as_secs() && !claims.username.is_empty();
        is_valid.then_some(Caller { user: claims.username, revision: claims.revision })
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
        assert_eq!(keys(b"secret").verify(&token), None);
    }

    #[test]
    fn keys_that_do_not_fit_are_refused() {
        let keys = |method, public| {
            let clock = Arc::new(ManualClock::default());
            JwtKeys::new(method, None, public, TTL, clock).map(drop).unwrap_err()
        };
        assert!(matches!(keys("none", None), JwtError::Method { .. }));
        assert!(matches!(keys("HS256", None), JwtError::Missing { which: "private", .. }));
        assert!(matches!(keys("RS256", None), JwtError::Missing { which: "public", .. }));
        assert!(matches!(keys("ES256", Some(b"x")), JwtError::Key { which: "public", .. }));
    }
}
