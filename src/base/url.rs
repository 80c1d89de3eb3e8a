//! Where a service listens, as people write it: `http://host:port/path`, `unix:///path`, and
//! `https` and `unixs` for encrypted connections.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use crate::exit::Hint;

/// What a connection is made to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// A host and a TCP port.
    Tcp {
        /// A name or an address, an IPv6 address without its brackets.
        host: String,
        port: u16,
        /// `true` for `https`.
        tls: bool,
    },
    /// A unix socket.
    Unix {
        path: PathBuf,
        /// `true` for `unixs`.
        tls: bool,
    },
}

impl Origin {
    /// Returns the plain origin of a host and a port.
    pub fn tcp(host: impl Into<String>, port: u16) -> Self {
        Self::Tcp { host: host.into(), port, tls: false }
    }

    /// Returns the plain origin of a unix socket.
    pub fn unix(path: impl Into<PathBuf>) -> Self {
        Self::Unix { path: path.into(), tls: false }
    }

    /// Returns `true` if connections are encrypted.
    pub const fn is_encrypted(&self) -> bool {
        match self {
            Self::Tcp { tls, .. } | Self::Unix { tls, .. } => *tls,
        }
    }

    /// Returns `true` if it is on this machine by its name alone.
    pub fn is_loopback(&self) -> bool {
        let Self::Tcp { host, .. } = self else { return true };
        host == "localhost" || host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
    }

    /// Returns the same address without TLS.
    #[must_use]
    pub fn without_tls(&self) -> Self {
        match self {
            Self::Tcp { host, port, .. } => Self::tcp(host, *port),
            Self::Unix { path, .. } => Self::unix(path),
        }
    }

    /// Returns the same address with TLS.
    #[must_use]
    pub fn with_tls(self) -> Self {
        match self {
            Self::Tcp { host, port, .. } => Self::Tcp { host, port, tls: true },
            Self::Unix { path, .. } => Self::Unix { path, tls: true },
        }
    }

    /// Returns the scheme of HTTP: `http` or `https`.
    pub const fn http_scheme(&self) -> &'static str {
        if self.is_encrypted() { "https" } else { "http" }
    }

    /// Returns the name that a server must prove with its certificate.
    pub fn server_name(&self) -> &str {
        match self {
            Self::Tcp { host, .. } => host,
            Self::Unix { path, .. } => path.to_str().and_then(socket_host).unwrap_or("localhost"),
        }
    }

    /// Returns what the `Host` header says.
    pub fn host_header(&self) -> String {
        match self {
            Self::Tcp { host, port, tls } if *port == default_port(*tls) => bracketed(host),
            Self::Tcp { host, port, .. } => format!("{}:{port}", bracketed(host)),
            Self::Unix { .. } => "localhost".to_owned(),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { .. } => write!(f, "{}://{}", self.http_scheme(), self.host_header()),
            Self::Unix { path, tls: false } => write!(f, "unix://{}", path.display()),
            Self::Unix { path, tls: true } => write!(f, "unixs://{}", path.display()),
        }
    }
}

/// Returns the port of a URL that has none.
const fn default_port(tls: bool) -> u16 {
    if tls { 443 } else { 80 }
}

/// Returns the host of a socket that is named `host:port`. Such a socket is in the working directory,
/// as with etcd.
fn socket_host(path: &str) -> Option<&str> {
    let (host, port) = path.rsplit_once(':')?;
    let is_port = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
    (is_port && !host.is_empty() && !host.contains('/')).then_some(host)
}

/// Returns a host as it stands before a port.
pub(crate) fn bracketed(host: &str) -> String {
    if host.contains(':') { format!("[{host}]") } else { host.to_owned() }
}

/// An origin, and what to ask it for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    /// What to connect to.
    pub origin: Origin,
    /// The path and the query, `/` first. A unix socket's URL has no room for one: `/`.
    pub target: String,
}

impl Url {
    /// Returns the target of `path` below this URL's own path.
    pub fn below(&self, path: &str) -> String {
        let base = self.target.split('?').next().unwrap_or_default();
        format!("{}{path}", base.trim_end_matches('/'))
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = if self.target == "/" { "" } else { &self.target };
        write!(f, "{}{target}", self.origin)
    }
}

/// The text is not a URL that we can use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{url}` is not a URL such as `http://127.0.0.1:2379` or `unix:///run/a.sock`")]
pub struct UrlError {
    pub url: String,
}

impl Hint for UrlError {
    fn hint(&self) -> Option<String> {
        None
    }
}

impl FromStr for Url {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let malformed = || UrlError { url: text.to_owned() };
        for (scheme, tls) in [("unix://", false), ("unixs://", true)] {
            if let Some(path) = text.strip_prefix(scheme) {
                if !path.starts_with('/') && socket_host(path).is_none() {
                    return Err(malformed());
                }
                let origin = Origin::Unix { path: path.into(), tls };
                return Ok(Self { origin, target: "/".to_owned() });
            }
        }
        let uri: http::Uri = text.parse().map_err(|_| malformed())?;
        let authority = uri.authority().ok_or_else(malformed)?;
        let tls = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            Some(_) | None => return Err(malformed()),
        };
        if authority.as_str().contains('@') {
            return Err(malformed());
        }
        let port = match authority.port() {
            Some(port) => port.as_str().parse().map_err(|_| malformed())?,
            // The library takes what is not a number for no port.
            None if authority.as_str() != authority.host() => return Err(malformed()),
            None => default_port(tls),
        };
        let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_owned();
        if host.is_empty() {
            return Err(malformed());
        }
        let target = uri.path_and_query().map_or("/", |target| target.as_str()).to_owned();
        Ok(Self { origin: Origin::Tcp { host, port, tls }, target })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str, shown: &str) {
        let parsed =
            text.parse::<Url>().map_or_else(|error| error.to_string(), |url| url.to_string());
        assert_eq!(parsed, shown);
    }

    #[test]
    fn a_url_is_shown_as_it_was_written() {
        check("http://127.0.0.1:2379", "http://127.0.0.1:2379");
        check("http://core-1/", "http://core-1");
        check("http://core-1:80/x?y=z", "http://core-1/x?y=z");
        check("http://[fe80::1]:4001/", "http://[fe80::1]:4001");
        check("unix:///run/fleet.sock", "unix:///run/fleet.sock");
        check("https://core-1:443/", "https://core-1");
        check("https://core-1:80", "https://core-1:80");
        check("unixs:///run/a", "unixs:///run/a");
        check("unix://localhost:2380", "unix://localhost:2380");
    }

    #[test]
    fn what_cannot_be_used_is_refused_with_what_to_write() {
        for text in [
            "127.0.0.1:2379",
            "core-1",
            "unix://run",
            "http://",
            "http://me:pw@host",
            "http://a:b",
            "http://a:",
            "",
        ] {
            let refused = text.parse::<Url>().unwrap_err();
            assert_eq!(refused, UrlError { url: text.to_owned() }, "{text}");
        }
    }

    #[test]
    fn a_path_goes_below_the_urls_own() {
        let url: Url = "http://gateway/etcd/?x=y".parse().unwrap();
        assert_eq!(url.below("/v2/keys"), "/etcd/v2/keys");
    }
}
