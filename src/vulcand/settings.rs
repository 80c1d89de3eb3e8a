//! Settings of the daemon.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use tokio_rustls::rustls::sign::CertifiedKey;

use crate::wire::Issuer;
use crate::wire::seal::SealKey;

/// Settings of the daemon. The keys of the store have the others.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    /// Directory of the keys in the store, with a `/` at its beginning and none at its end.
    pub(crate) prefix: String,
    /// Address of the listener that needs no key.
    pub(crate) listen: Option<String>,
    /// Certificate of that listener, and of clients for which no host has one.
    pub(crate) certificate: Option<Arc<CertifiedKey>>,
    /// Address of the ports 80 and 443 that ACME opens, or empty for all. `None` inside a client.
    pub(crate) interface: Option<String>,
    /// Proxies in front of each listener that names none.
    pub(crate) trusted_proxies: Vec<IpNet>,
    /// `true` if the listeners that need no key take the PROXY protocol.
    pub(crate) has_proxy_protocol: bool,
    /// Issuer to write to the store, if that has none.
    pub(crate) issuer: Option<Issuer>,
    pub(crate) api: String,
    pub(crate) seal_key: Option<SealKey>,
    /// Timeout for a client to send the head of a request, or the next piece of its body.
    pub(crate) client_read: Duration,
    /// Timeout for a client to take the next piece of a response.
    pub(crate) client_write: Duration,
    pub(crate) head_bytes_max: usize,
    /// Default timeout for a connection to a server.
    pub(crate) dial: Duration,
    /// Default timeout for a server to send the next piece of a response.
    pub(crate) server_read: Duration,
    /// `true` if all frontends trust the forwarded headers of their clients.
    pub(crate) trusts_forwarded: bool,
    pub(crate) connections_max: usize,
    /// File with the last configuration.
    pub(crate) saved: Option<PathBuf>,
    /// Path that exists during a stop which no restart follows.
    pub(crate) stop_mark: Option<PathBuf>,
    /// File of the access log; `-` is standard output.
    pub(crate) access_log: Option<PathBuf>,
    pub(crate) kept_log: Option<KeptLog>,
    /// Log level at the start.
    pub(crate) severity: &'static str,
}

/// Access log that `corebox logs --access` reads.
#[derive(Debug, Clone)]
pub(crate) struct KeptLog {
    pub(crate) spool: PathBuf,
    /// File with the seconds for which it keeps a line. It may be missing.
    pub(crate) setting: PathBuf,
}

/// Returns the name of a log level, as the API writes it.
pub(crate) fn severity(text: &str) -> Result<&'static str, &'static str> {
    match text.to_ascii_uppercase().as_str() {
        "DEBUG" => Ok("DEBUG"),
        "INFO" => Ok("INFO"),
        "WARN" | "WARNING" => Ok("WARN"),
        "ERROR" | "FATAL" | "PANIC" => Ok("ERROR"),
        _ => Err("a severity is `DEBUG`, `INFO`, `WARN` or `ERROR`"),
    }
}
