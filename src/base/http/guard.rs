//! Access to a port: for clients with a certificate or a bearer token.
//!
//! ```text
//!  PortSettings::open ─┬─▶ Incoming, encrypted if the port has a certificate
//!                      └─▶ Guard: asked about each request
//! ```
//! The permissions of a unix socket are those of its file, so the guard lets everybody pass there.
//! A TCP port without named clients serves everybody, as in CoreOS, unless its settings or the
//! machine's `tls-secret` close it.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::{HeaderMap, Method, Request, StatusCode, header};

use crate::exit::chain;
use crate::motd::LoginMessage;
use crate::net::tls::{
    ClientList, ClientRules, KeyPair, Protocols, Right, Role, RoleRules, ServerTls,
    ServerTlsOptions,
};
use crate::net::{Address, CertificateSlot, Incoming};

/// File that exists while a cloud-config of this machine has `tls-secret`. It outlasts a boot, since
/// a daemon may start before the config is applied.
pub const TLS_SECRET_MARK: &str = "/etc/corebox/has-tls-secret";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortSettings {
    /// Certificate of the port.
    pub identity: Option<KeyPair>,
    /// CAs of the clients' certificates.
    pub authorities: Option<PathBuf>,
    /// CAs of clients with a role. Only the store knows which of them are revoked.
    pub role_authorities: Option<PathBuf>,
    /// File with revoked certificates of clients.
    pub revoked: Option<PathBuf>,
    /// File with the list of clients.
    pub clients: Option<PathBuf>,
    /// `false` to serve other machines only if clients are named. By default it is `false` only on a
    /// machine with `tls-secret`.
    pub is_for_anybody: Option<bool>,
    /// Root directory of the machine; `None` for a daemon without one, as in a simulation.
    pub root: Option<PathBuf>,
}

/// Login message about a port that serves everybody. It is removed when this value is dropped.
#[derive(Debug)]
pub struct LoginWarning(LoginMessage);

impl Drop for LoginWarning {
    fn drop(&mut self) {
        // It is gone after the next boot in any case.
        self.0.set(&[]).ok();
    }
}

/// Decides who may use a port. Clones share the list of clients.
#[derive(Debug, Clone)]
pub enum Guard {
    /// Everybody.
    Open,
    /// Everybody, but only to read.
    Reading,
    /// Nobody: other machines reach the port, it is not for anybody, and no clients are named.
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
    #[error("this client may only read")]
    ReadOnly,
    #[error("this port serves nobody before its settings name clients, or allow anybody")]
    Closed,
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
            clients: self.authorities.clone().map(|file| ClientRules {
                revoked: self.revoked.clone(),
                ..ClientRules::if_shown(file)
            }),
            protocols: Protocols::default(),
            alpn: &[b"http/1.1"],
        })?;
        if let Some(authorities) = self.role_authorities.clone() {
            tls.admit_roles(RoleRules { authorities, ended: Arc::new(|_| None) });
        }
        Ok((tls.listen(incoming), guard))
    }

    /// Warns in the log and at login if `guard` lets other machines do what `danger` says.
    #[must_use]
    pub fn warn_if_open(
        &self,
        guard: &Guard,
        address: &Address,
        program: &str,
        danger: &str,
    ) -> Option<LoginWarning> {
        let Address::Tcp(address) = address else { return None };
        let name = format!("60-{program}-{address}");
        let warning = self.root.as_deref().map(|root| LoginWarning(LoginMessage::new(root, &name)));
        if !matches!(guard, Guard::Open) || address.ip().is_loopback() {
            // Dropping it removes the message of a daemon that was killed.
            return None;
        }
        tracing::warn!(%address, "serving anybody: who reaches this port can {danger}");
        let warning = warning?;
        let lines = [
            format!("Warning: {program} serves anybody at {address}."),
            format!("  Who reaches it can {danger}."),
        ];
        if let Err(error) = warning.0.set(&lines) {
            tracing::info!(why = chain(&error), "no warning at login");
        }
        Some(warning)
    }

    fn on_machine(&self, path: &str) -> Option<PathBuf> {
        Some(self.root.as_deref()?.join(path.trim_start_matches('/')))
    }

    /// Returns `true` also if the mark cannot be looked for.
    fn has_tls_secret(&self) -> bool {
        let mark = self.on_machine(TLS_SECRET_MARK);
        mark.as_deref().map(Path::try_exists).is_some_and(|found| found.unwrap_or(true))
    }

    fn guard(&self, address: SocketAddr, list: Option<Arc<ClientList>>) -> Guard {
        if list.is_some() || self.authorities.is_some() {
            Guard::Known { list }
        } else if address.ip().is_loopback()
            || self.is_for_anybody.unwrap_or_else(|| !self.has_tls_secret())
        {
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
            Self::Reading if wanted > Right::Read => return Err(Refusal::ReadOnly),
            Self::Open | Self::Reading => return Ok(()),
            Self::Closed => return Err(Refusal::Closed),
            Self::Known { list } => list,
        };
        let certificate = request.extensions().get::<CertificateSlot>();
        let certificate = certificate.and_then(|slot| slot.get());
        let name = certificate.map(|shown| shown.common_name.as_str());
        let right = match list {
            None => certificate.and_then(|shown| {
                match shown.holder.as_ref().map(|holder| holder.role) {
                    None | Some(Role::Admin | Role::Worker) => Some(Right::Write),
                    Some(Role::ReadOnly | Role::Balancer | Role::Joining) => Some(Right::Read),
                    Some(Role::Deploy) => None,
                }
            }),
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
    async fn port_is_open_unless_a_setting_or_a_secret_closes_it() {
        let (plain, secret) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let mark = secret.path().join(&TLS_SECRET_MARK[1..]);
        crate::durable_file::replace(&mark, b"", crate::durable_file::Attributes::default())
            .unwrap();
        for (root, is_for_anybody, expected) in [
            (&plain, None, Ok(())),
            (&plain, Some(false), Err(Refusal::Closed)),
            (&secret, None, Err(Refusal::Closed)),
            (&secret, Some(true), Ok(())),
        ] {
            let root = Some(root.path().to_owned());
            let settings = PortSettings { is_for_anybody, root, ..PortSettings::default() };
            let local = guard([127, 0, 0, 1], &settings).await.unwrap();
            assert_eq!(verdict(&local, None, Right::Write), Ok(()));
            for address in [[0, 0, 0, 0], [10, 0, 0, 1]] {
                let guard = guard(address, &settings).await.unwrap();
                assert_eq!(verdict(&guard, None, Right::Write), expected, "{settings:?}");
            }
        }
    }

    #[test]
    fn login_warns_while_other_machines_are_served() {
        let root = tempfile::tempdir().unwrap();
        let settings = PortSettings { root: Some(root.path().into()), ..PortSettings::default() };
        let warn = |guard, ip: [u8; 4]| {
            settings.warn_if_open(&guard, &Address::Tcp((ip, 80).into()), "a", "do harm")
        };
        let message = root.path().join("run/motd.d/60-a-0.0.0.0:80");
        assert!(warn(Guard::Open, [127, 0, 0, 1]).is_none());
        let warning = warn(Guard::Open, [0; 4]);
        let text = std::fs::read_to_string(&message).unwrap();
        assert!(text.contains("a serves anybody at 0.0.0.0:80") && text.contains("do harm"));
        drop(warning);
        assert!(!message.exists());
        std::fs::write(&message, "of a killed daemon").unwrap();
        assert!(warn(Guard::Known { list: None }, [0; 4]).is_none() && !message.exists());
    }

    #[tokio::test]
    async fn token_has_its_right() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("clients");
        std::fs::write(&path, format!("read token {READER}\nwrite token {WRITER}\n")).unwrap();
        let settings = PortSettings {
            clients: Some(path.clone()),
            is_for_anybody: Some(true),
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
