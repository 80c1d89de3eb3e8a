//! Settings for users: the tokens that they get, and the cost of their passwords.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::daemon::config_error::{ConfigError, invalid};
use crate::daemon::flag::{Flag, used};
use crate::server::passwords::Passwords;
use crate::server::v3::{JwtError, JwtKeys, TokenKind, Users};
use base::clock::Clock;
use base::exit::Hint;
use base::go_duration;
use base::net::tls::read_key_file;

/// Life of a signed token if the settings name none.
const JWT_TTL: Duration = Duration::from_mins(5);
/// Costs that bcrypt has.
const COSTS: std::ops::RangeInclusive<u32> = 4..=31;

/// Flags for users.
pub const FLAGS: &[Flag] = &[
    used(
        "auth-token",
        "simple",
        "Auth token type: `simple`, or `jwt,sign-method=ES256,pub-key=FILE,priv-key=FILE,ttl=5m`",
    ),
    used("auth-token-ttl", "300", "Seconds after its last use at which a simple token ends"),
    used(
        "auth-for-status",
        "false",
        "Once there are users, show the members, the status and the alarms only to them",
    ),
    used("bcrypt-cost", "10", "Password hash cost: each step doubles its time"),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserSettings {
    jwt: Option<Jwt>,
    ttl: Duration,
    bcrypt_cost: u32,
}

/// Settings for signed tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Jwt {
    method: String,
    public: Option<PathBuf>,
    private: Option<PathBuf>,
    ttl: Duration,
}

/// Signed tokens cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// A key cannot be read.
    #[error(transparent)]
    Read(std::io::Error),
    /// A key or the method cannot be used.
    #[error("cannot sign tokens")]
    Jwt(#[from] JwtError),
}

impl Hint for TokenError {
    fn hint(&self) -> Option<String> {
        None
    }
}

impl Jwt {
    fn parse(value: &str) -> Result<Self, ConfigError> {
        let wrong = || invalid("auth-token", value, "`simple` or `jwt,sign-method=…,priv-key=…`");
        let mut parts = value.split(',').map(str::trim);
        if parts.next() != Some("jwt") {
            return Err(wrong());
        }
        let mut jwt = Self { method: String::new(), public: None, private: None, ttl: JWT_TTL };
        for part in parts {
            match part.split_once('=').ok_or_else(wrong)? {
                ("pub-key" | "priv-key" | "ttl", "") => {}
                ("sign-method", method) => method.clone_into(&mut jwt.method),
                ("pub-key", path) => jwt.public = Some(path.into()),
                ("priv-key", path) => jwt.private = Some(path.into()),
                ("ttl", ttl) => jwt.ttl = go_duration::parse(ttl).ok_or_else(wrong)?,
                _ => return Err(wrong()),
            }
        }
        if jwt.method.is_empty() { Err(wrong()) } else { Ok(jwt) }
    }

    fn keys(&self, clock: Arc<dyn Clock>) -> Result<JwtKeys, TokenError> {
        let read = |path: &Option<PathBuf>| {
            path.as_deref().map(read_key_file).transpose().map_err(TokenError::Read)
        };
        let (private, public) = (read(&self.private)?, read(&self.public)?);
        let keys =
            JwtKeys::new(&self.method, private.as_deref(), public.as_deref(), self.ttl, clock);
        Ok(keys?)
    }
}

impl UserSettings {
    /// Reads the settings. `value` returns the value of a flag, or its default.
    pub fn read(value: impl Fn(&'static str) -> String) -> Result<Self, ConfigError> {
        let tokens = value("auth-token");
        let jwt = if tokens == "simple" { None } else { Some(Jwt::parse(&tokens)?) };
        let ttl = value("auth-token-ttl");
        let seconds = ttl.parse::<u64>().ok().filter(|seconds| *seconds > 0);
        let seconds =
            seconds.ok_or_else(|| invalid("auth-token-ttl", &ttl, "a number of seconds"))?;
        let cost = value("bcrypt-cost");
        let bcrypt_cost = cost.parse().ok().filter(|cost| COSTS.contains(cost));
        let bcrypt_cost =
            bcrypt_cost.ok_or_else(|| invalid("bcrypt-cost", &cost, "a number from 4 to 31"))?;
        Ok(Self { jwt, ttl: Duration::from_secs(seconds), bcrypt_cost })
    }

    /// Returns the check of passwords.
    pub fn passwords(&self) -> Passwords {
        Passwords::new(self.bcrypt_cost)
    }

    /// Loads the keys for tokens.
    pub fn load(&self, passwords: Passwords, clock: Arc<dyn Clock>) -> Result<Users, TokenError> {
        let tokens = match &self.jwt {
            None => TokenKind::Simple,
            Some(jwt) => TokenKind::Jwt(jwt.keys(clock)?),
        };
        Ok(Users::new(tokens, self.ttl, passwords))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(flag: &str, value: &str) -> Result<UserSettings, ConfigError> {
        UserSettings::read(|name| {
            let default = FLAGS.iter().find(|known| known.name == name).unwrap().default;
            if name == flag { value.to_owned() } else { default.to_owned() }
        })
    }

    #[test]
    fn tokens_are_simple_or_signed() {
        assert_eq!(read("", "").unwrap().jwt, None);
        let jwt = read("auth-token", "jwt,pub-key=a,priv-key=b,sign-method=RS256,ttl=10m").unwrap();
        let jwt = jwt.jwt.unwrap();
        assert_eq!((jwt.method.as_str(), jwt.ttl), ("RS256", Duration::from_mins(10)));
        let alone = read("auth-token", "jwt,pub-key=,priv-key=b,sign-method=RS256").unwrap();
        assert_eq!(alone.jwt.unwrap().public, None);
        for (flag, value) in [
            ("auth-token", "jwt"),
            ("auth-token", "jwt,sign-method=RS256,key=a"),
            ("auth-token", "other"),
            ("auth-token-ttl", "0"),
            ("bcrypt-cost", "3"),
        ] {
            assert!(read(flag, value).is_err(), "{flag}={value}");
        }
    }
}
