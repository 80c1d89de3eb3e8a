//! Access to a port: for clients with a certificate or a bearer token.
//!
//! ```text
//!  PortSettings::open ─┬─▶ Incoming, encrypted if the port has a certificate
//!                      └─▶ Guard: asked about each request
//! ```
//! The permissions of a unix socket are those of its file, so the guard lets everybody pass there.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use http::{HeaderMap, Method, Request, StatusCode, header};

use crate::net::tls::{
    ClientList, ClientRules, KeyPair, Protocols, Right, ServerTls, ServerTlsOptions,
};
use crate::net::{Address, CertificateSlot, Incoming};

/// Settings of a port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortSettings {
    /// Certificate of the port.
    pub identity: Option<KeyPair>,
    /// Authorities of the clients' certificates.
    pub authorities: Option<PathBuf>,
    /// File with the list of clients.
    pub clients: Option<PathBuf>,
    /// `true` to serve everybody beyond this machine too.
    pub is_for_anybody: bool,
}

/// Decides who may use a port. Clones share the list of clients.
#[derive(Debug, Clone)]
pub enum Guard {
    /// Everybody.
    Open,
    /// Nobody: the port is reached from other machines, and the settings name no clients.
    Closed,
    /// Clients with a certificate or a token.
    Known {
        /// List of the clients; without one, all certificates have all rights.
        list: Option<Arc<ClientList>>,
    },
}

/// A request is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The client has no valid certificate or token.
    #[error("show a certificate or a token that this port knows")]
    Unknown,
    /// The client may only read.
    #[error("this client may only read")]
    ReadOnly,
    /// The port is closed.
    #[error("this port serves nobody before its settings name clients, or allow anybody")]
    Closed,
    /// The list of clients cannot be read.
    #[error("the list of clients cannot be read at the moment")]
    NoList,
}

impl Refusal {
    /// Returns the status of the response.
    pub fn status(self) -> StatusCode {
        match self {
            Self::Unknown => StatusCode::UNAUTHORIZED,
            Self::ReadOnly | Self::Closed => StatusCode::FORBIDDEN,
            Self::NoList => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

impl PortSettings {
    /// Prepares a port: returns its connections, and who may use it.
    pub fn open(&self, incoming: Box<dyn Incoming>) -> io::Result<(Box<dyn Incoming>, Guard)> {
        let Address::Tcp(address) = incoming.local() else { return Ok((incoming, Guard::Open)) };
        let list = self.clients.as_deref().map(ClientList::open).transpose()?.map(Arc::new);
        let guard = self.guard(address, list);
        let Some(identity) = self.identity.clone() else {
            if self.authorities.is_some() {
                let why = "a port that asks for certificates needs one itself";
                return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
            }
            if matches!(guard, Guard::Known { .. }) && !address.ip().is_loopback() {
                tracing::warn!(%address, "not encrypted: tokens can be read on the network");
            }
            return Ok((incoming, guard));
        };
        let tls = ServerTls::new(ServerTlsOptions {
            identity,
            clients: self.authorities.clone().map(ClientRules::if_shown),
            protocols: Protocols::default(),
            alpn: &[b"http/1.1"],
        })?;
        Ok((tls.listen(incoming), guard))
    }

    fn guard(&self, address: SocketAddr, list: Option<Arc<ClientList>>) -> Guard {
        if list.is_some() || self.authorities.is_some() {
            Guard::Known { list }
        } else if self.is_for_anybody || address.ip().is_loopback() {
            Guard::Open
        } else {
            Guard::Closed
        }
    }
}

impl Guard {
    /// Checks whether the client of a request has a right.
    pub fn check<B>(&self, request: &Request<B>, wanted: Right) -> Result<(), Refusal> {
        let list = match self {
            Self::Open => return Ok(()),
            Self::Closed => return Err(Refusal::Closed),
            Self::Known { list } => list,
        };
        let certificate = request.extensions().get::<CertificateSlot>();
        let name = certificate.and_then(|slot| slot.get()).map(|shown| shown.common_name.as_str());
        let right = match list {
            None => name.map(|_| Right::Write),
            Some(list) => {
                let clients = list.clients().map_err(|error| {
                    tracing::error!(%error, "nobody is served");
                    Refusal::NoList
                })?;
                let by_token = token(request.headers()).and_then(|token| clients.token(token));
                by_token.max(name.and_then(|name| clients.name(name)))
            }
        };
        match right {
            None => Err(Refusal::Unknown),
            Some(right) if right < wanted => Err(Refusal::ReadOnly),
            Some(_) => Ok(()),
        }
    }
}

/// Returns the right that a method needs.
pub fn right_for(method: &Method) -> Right {
    if method.is_safe() { Right::Read } else { Right::Write }
}

/// Returns the token of `Authorization: Bearer TOKEN` (RFC 6750).
fn token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::{MemoryNet, Net as _};

    const READER: &str = "reader-0123456789abcdef";
    const WRITER: &str = "writer-0123456789abcdef";

    async fn guard(address: [u8; 4], settings: &PortSettings) -> io::Result<Guard> {
        let address = Address::Tcp((address, 0).into());
        let incoming = MemoryNet::default().bind(&address).await.unwrap();
        settings.open(incoming).map(|(_, guard)| guard)
    }

    fn verdict(guard: &Guard, authorization: Option<&str>, wanted: Right) -> Result<(), Refusal> {
        let mut request = Request::new(());
        if let Some(value) = authorization {
            request.headers_mut().insert(header::AUTHORIZATION, value.parse().unwrap());
        }
        guard.check(&request, wanted)
    }

    #[tokio::test]
    async fn port_beyond_this_machine_is_closed_until_told_otherwise() {
        let silent = PortSettings::default();
        let local = guard([127, 0, 0, 1], &silent).await.unwrap();
        assert_eq!(verdict(&local, None, Right::Write), Ok(()));
        for address in [[0, 0, 0, 0], [10, 0, 0, 1]] {
            let closed = guard(address, &silent).await.unwrap();
            assert_eq!(verdict(&closed, None, Right::Read), Err(Refusal::Closed));
            let told = PortSettings { is_for_anybody: true, ..PortSettings::default() };
            let open = guard(address, &told).await.unwrap();
            assert_eq!(verdict(&open, None, Right::Write), Ok(()));
        }
    }

    #[tokio::test]
    async fn token_has_its_right() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("clients");
        std::fs::write(&path, format!("read token {READER}\nwrite token {WRITER}\n")).unwrap();
        let settings = PortSettings {
            clients: Some(path.clone()),
            is_for_anybody: true,
            ..PortSettings::default()
        };
        let guard = guard([127, 0, 0, 1], &settings).await.unwrap();
        let (read, write) = (Right::Read, Right::Write);
        for (shown, wanted, expected) in [
            (None, read, Err(Refusal::Unknown)),
            (Some("Bearer nobody"), read, Err(Refusal::Unknown)),
            (Some(&*format!("Basic {WRITER}")), read, Err(Refusal::Unknown)),
            (Some(&*format!("Bearer {READER}")), read, Ok(())),
            (Some(&*format!("Bearer {READER}")), write, Err(Refusal::ReadOnly)),
            (Some(&*format!("bearer {WRITER}")), write, Ok(())),
        ] {
            assert_eq!(verdict(&guard, shown, wanted), expected, "{shown:?} {wanted:?}");
        }
        std::fs::remove_file(&path).unwrap();
        let writer = format!("Bearer {WRITER}");
        assert_eq!(verdict(&guard, Some(&writer), read), Err(Refusal::NoList));
    }

    #[tokio::test]
    async fn authorities_without_a_certificate_are_refused() {
        let settings = PortSettings { authorities: Some("ca.pem".into()), ..Default::default() };
        let refused = guard([127, 0, 0, 1], &settings).await.unwrap_err();
        assert!(refused.to_string().contains("needs one itself"), "{refused}");
    }
}
