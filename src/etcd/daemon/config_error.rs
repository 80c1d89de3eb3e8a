//! Refusals of the etcd settings.

use base::exit::Hint;
use base::missing::Unsupported;
use base::net::tls::ProtocolError;

/// Invalid settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("`--{flag}={value}` is not {wanted}")]
    Value {
        flag: &'static str,
        value: String,
        /// Description of valid values.
        wanted: &'static str,
    },
    /// A flag needs a missing feature.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    /// The initial members are given in several ways.
    #[error(
        "`--initial-cluster`, `--discovery`, `--discovery-srv` and `--discovery-token` exclude each other"
    )]
    MembersAndDiscovery,
    #[error("`--{flag}` needs `--{missing}`")]
    Incomplete {
        flag: &'static str,
        /// Name of the other one.
        missing: &'static str,
    },
    #[error("`--self-healing` cannot be used with `--{0}`")]
    NoHealing(&'static str),
    #[error("TLS key/cert (--{certificate}/--{key}) must be provided for {url}")]
    NoCertificate {
        /// URL of the port.
        url: String,
        /// Flag for the certificate.
        certificate: &'static str,
        /// Flag for its key.
        key: &'static str,
    },
    /// The TLS versions or cipher suites are invalid.
    #[error(transparent)]
    Protocols(ProtocolError),
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    AdvertiseMissing,
}

impl Hint for ConfigError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Unsupported(error) => return error.hint(),
            Self::Value { .. } | Self::Protocols(_) => return None,
            Self::Incomplete { .. } => "give both, or neither",
            Self::NoCertificate { .. } => {
                "`corebox certs` makes certificates for a cluster; `etcd --auto-tls` and `etcd \
                 --peer-auto-tls` encrypt without proving who is who"
            }
            Self::MembersAndDiscovery | Self::NoHealing(_) => "give only one of them",
            Self::AdvertiseMissing => {
                "name the address at which clients reach this member: `etcd --advertise-client-urls`"
            }
        };
        Some(hint.to_owned())
    }
}

pub(super) fn invalid(flag: &'static str, value: &str, wanted: &'static str) -> ConfigError {
    ConfigError::Value { flag, value: value.to_owned(), wanted }
}
