//! Proofs of identity: tokens for users who have shown their password.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::consensus::logins::Logins;
use crate::server::claims::V2Passwords;
use crate::server::passwords::Passwords;
use crate::server::v3::identity::Identity;
use crate::server::v3::jwt::JwtKeys;
use base::random::secret;
use store::auth::Caller;

/// Characters in a token: 160 random bits.
const TOKEN_CHARACTERS: usize = 32;

#[derive(Debug, Clone)]
pub enum TokenKind {
    /// Random characters that all members know.
    Simple,
    /// Signed statements, which any member with the key can check.
    Jwt(JwtKeys),
}

/// Settings for proofs of identity.
#[derive(Debug, Clone)]
pub struct Users {
    tokens: TokenKind,
    /// Time after its last use at which a simple token ends.
    ttl: Duration,
    /// Check of passwords.
    pub(super) passwords: Passwords,
    /// Check of the passwords that come with each request.
    pub(crate) v2_passwords: V2Passwords,
    /// `true` if only users may see the members, the status and the alarms.
    pub(crate) for_status: bool,
}

impl Default for Users {
    fn default() -> Self {
        Self::new(TokenKind::Simple, Duration::from_mins(5), Passwords::default())
    }
}

impl Users {
    /// Creates tokens of this kind. `ttl` is the life of simple ones.
    pub fn new(tokens: TokenKind, ttl: Duration, passwords: Passwords) -> Self {
        Self {
            tokens,
            ttl,
            v2_passwords: V2Passwords::new(passwords.clone()),
            passwords,
            for_status: false,
        }
    }

    /// Returns the identity that a token proves. `revision` is the current one of users and roles.
    pub(super) fn identify(&self, token: &str, revision: u64, logins: &Logins) -> Identity {
        match &self.tokens {
            TokenKind::Simple => match logins.user(token, self.ttl) {
                Some(user) => Identity::User { caller: Caller { user, revision }, renews: true },
                None => Identity::Invalid,
            },
            TokenKind::Jwt(keys) => match keys.verify(token) {
                Some(caller) => Identity::User { caller, renews: false },
                None => Identity::Invalid,
            },
        }
    }

    /// Creates a token. A simple one must be made known to all members, by its hash.
    pub(super) fn new_token(&self, caller: &Caller, index: u64) -> NewToken {
        match &self.tokens {
            TokenKind::Simple => {
                let letters = secret::<TOKEN_CHARACTERS>().map(|byte| {
                    // Five bits of each byte, so that every character is equally likely.
                    char::from(b"abcdefghijkmnopqrstuvwxyzABCDEFG"[usize::from(byte % 32)])
                });
                NewToken::Shared(format!("{}.{index}", String::from_iter(letters)))
            }
            TokenKind::Jwt(keys) => keys.sign(caller).map_or(NewToken::NoKey, NewToken::Signed),
        }
    }

    pub(super) fn forget_ended(&self, logins: &Logins) {
        logins.forget_ended(self.ttl);
    }
}

/// A new token.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NewToken {
    /// All members must know it.
    Shared(String),
    /// It proves itself.
    Signed(String),
    /// This member has only the key that checks tokens.
    NoKey,
}

/// Content of a signed token, with etcd's names.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Claims {
    pub(super) username: String,
    pub(super) revision: u64,
    pub(super) exp: u64,
}
