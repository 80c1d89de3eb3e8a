//! Versions and cipher suites of TLS, by the names that etcd's flags use.

use std::io;
use std::sync::Arc;

use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::{CipherSuite, SupportedProtocolVersion, version};

use crate::net::tls::{invalid, provider};

/// Cipher suites of TLS 1.2, by the names of Go. The last two have two names.
const SUITES: [(&str, CipherSuite); 8] = [
    (
        "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    ),
    ("TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256),
    ("TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", CipherSuite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        CipherSuite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
];

static BOTH: &[&SupportedProtocolVersion] = &[&version::TLS13, &version::TLS12];
static TLS12: &[&SupportedProtocolVersion] = &[&version::TLS12];
static TLS13: &[&SupportedProtocolVersion] = &[&version::TLS13];

/// Suites of TLS 1.3, which are always on.
const TLS13_SUITES: [&str; 3] =
    ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Names that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// An unknown version.
    #[error("`{name}` is no version of TLS that is supported: `TLS1.2` or `TLS1.3`")]
    Version {
        /// Its name.
        name: String,
    },
    /// The oldest version is newer than the newest one.
    #[error("the oldest version of TLS is newer than the newest one")]
    Order,
    /// An unknown or weak cipher suite.
    #[error("`{name}` is no cipher suite that is supported; these are: {}", suite_names())]
    Suite {
        /// Its name.
        name: String,
    },
}

fn suite_names() -> String {
    SUITES.map(|(name, _)| name).join(", ")
}

/// Allowed versions and cipher suites.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Protocols {
    only: Option<Version>,
    /// Cipher suites of TLS 1.2; all if it is empty.
    suites: Vec<CipherSuite>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Version {
    Tls12,
    Tls13,
}

impl Protocols {
    /// Reads the names of the oldest and the newest version, and of cipher suites. An empty name
    /// sets nothing.
    pub fn parse(oldest: &str, newest: &str, suites: &[&str]) -> Result<Self, ProtocolError> {
        let version = |name: &str, otherwise| match name {
            "" => Ok(otherwise),
            "TLS1.2" => Ok(Version::Tls12),
            "TLS1.3" => Ok(Version::Tls13),
            _ => Err(ProtocolError::Version { name: name.to_owned() }),
        };
        let (oldest, newest) = (version(oldest, Version::Tls12)?, version(newest, Version::Tls13)?);
        let only = match oldest.cmp(&newest) {
            std::cmp::Ordering::Less => None,
            std::cmp::Ordering::Equal => Some(oldest),
            std::cmp::Ordering::Greater => return Err(ProtocolError::Order),
        };
        let mut allowed = Vec::new();
        for name in suites.iter().copied() {
            if TLS13_SUITES.contains(&name) {
                continue;
            }
            let known = SUITES.iter().find(|(known, _)| *known == name);
            let (_, suite) = known.ok_or_else(|| ProtocolError::Suite { name: name.to_owned() })?;
            allowed.push(*suite);
        }
        Ok(Self { only, suites: allowed })
    }

    pub(super) fn versions(&self) -> &'static [&'static SupportedProtocolVersion] {
        match self.only {
            None => BOTH,
            Some(Version::Tls12) => TLS12,
            Some(Version::Tls13) => TLS13,
        }
    }

    /// Returns the cryptography with the allowed suites.
    pub(super) fn provider(&self) -> io::Result<Arc<CryptoProvider>> {
        if self.suites.is_empty() {
            return Ok(provider());
        }
        let mut provider = Arc::unwrap_or_clone(provider());
        provider.cipher_suites.retain(|suite| {
            suite.version().version == version::TLS13.version
                || self.suites.contains(&suite.suite())
        });
        if self.only == Some(Version::Tls12) && provider.cipher_suites.is_empty() {
            return Err(invalid("no cipher suite is left"));
        }
        Ok(Arc::new(provider))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_versions_and_suites_are_checked() {
        let parse = |oldest, newest, suites: &[&str]| Protocols::parse(oldest, newest, suites);
        assert_eq!(parse("", "", &[]), Ok(Protocols::default()));
        assert_eq!(parse("TLS1.3", "", &[]).unwrap().versions().len(), 1);
        assert_eq!(parse("TLS1.3", "TLS1.2", &[]), Err(ProtocolError::Order));
        assert!(matches!(parse("TLS1.0", "", &[]), Err(ProtocolError::Version { .. })));
        assert!(matches!(
            parse("", "", &["TLS_RSA_WITH_AES_128_CBC_SHA"]),
            Err(ProtocolError::Suite { .. })
        ));
        let chosen = parse("", "", &["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]).unwrap();
        let suites = chosen.provider().unwrap().cipher_suites.len();
        assert_eq!(suites, 1 + TLS13_SUITES.len());
    }
}
