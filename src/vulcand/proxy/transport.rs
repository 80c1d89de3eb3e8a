//! Settings of a backend and of its servers.

use std::str::FromStr;
use std::time::Duration;

use crate::error::ObjectError;
use crate::proxy::port::protocols;
use crate::settings::Settings;
use crate::wire::BackendSettings;
use base::go_duration;
use base::net::tls::{Authorities, ClientTls, ClientTlsOptions};
use base::url::{Origin, Url};

/// Default of `MaxIdleConnsPerHost`.
const IDLE_MAX: usize = 256;
/// Default of `TLSHandshake`.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest timeout.
const TIME_MAX: Duration = Duration::from_hours(24 * 7);

/// Address and protocol of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) origin: Origin,
    pub(super) is_http2: bool,
}

impl FromStr for Endpoint {
    type Err = ObjectError;

    fn from_str(text: &str) -> Result<Self, ObjectError> {
        let as_http = match text.split_once("://") {
            Some(("h2c", rest)) => Some(format!("http://{rest}")),
            Some(("h2", rest)) => Some(format!("https://{rest}")),
            Some(_) | None => None,
        };
        match as_http.as_deref().unwrap_or(text).parse::<Url>() {
            Ok(Url { origin: origin @ Origin::Tcp { .. }, target }) if target == "/" => {
                Ok(Self { origin, is_http2: as_http.is_some() })
            }
            _ => {
                Err(ObjectError::Invalid("URL", "is not `http://HOST:PORT` or `https://HOST:PORT`"))
            }
        }
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.origin.fmt(f)
    }
}

/// Settings of the connections of a backend.
#[derive(Debug)]
pub(crate) struct Transport {
    pub(super) dial: Duration,
    pub(super) handshake: Duration,
    /// Timeout for the head of a response, and for each piece of its body.
    pub(super) read: Duration,
    pub(super) idle_max: usize,
    /// `None` for the defaults of the network.
    pub(super) tls: Option<ClientTls>,
}

impl Transport {
    pub(crate) fn new(backend: &BackendSettings, daemon: &Settings) -> Result<Self, ObjectError> {
        let time = |name, text: &str, default| match go_duration::parse(text) {
            Some(time) if !time.is_zero() => Ok(time.min(TIME_MAX)),
            None if !text.is_empty() => {
                Err(ObjectError::Invalid(name, "is not a time such as `5s`"))
            }
            Some(_) | None => Ok(default),
        };
        let BackendSettings { timeouts, keep_alive, tls } = backend;
        let tls = tls.as_ref().map(|tls| {
            let authorities =
                if tls.insecure_skip_verify { Authorities::Anybody } else { Authorities::System };
            let options = |protocols| ClientTlsOptions { authorities, identity: None, protocols };
            protocols(tls).map(options).map(ClientTls::new)
        });
        Ok(Self {
            dial: time("Dial", &timeouts.dial, daemon.dial)?,
            handshake: time("TLSHandshake", &timeouts.tls_handshake, HANDSHAKE_TIMEOUT)?,
            read: time("Read", &timeouts.read, daemon.server_read)?,
            idle_max: Some(keep_alive.max_idle_conns_per_host)
                .filter(|count| *count > 0)
                .unwrap_or(IDLE_MAX),
            tls: tls.transpose()?,
        })
    }
}
