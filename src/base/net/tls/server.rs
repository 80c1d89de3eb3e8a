//! The server's side: its certificate, and the clients that it accepts.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{NamedGroup, ServerConfig};
use tokio_rustls::{Accept, TlsAcceptor, server::TlsStream};

use crate::net::tls::files::{self, KeyPair, Stamp};
use crate::net::tls::invalid;
use crate::net::tls::protocol::Protocols;
use crate::net::tls::verify::{NamedClients, common_name};
use crate::net::{Accepted, Address, Call, Caller, Incoming, Io, with_prefix};

/// First byte of a client that speaks TLS: the type of a handshake record (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

/// Clients that a server accepts, by their certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientRules {
    /// File with the authorities of clients.
    pub authorities: PathBuf,
    /// File with revoked certificates.
    pub revoked: Option<PathBuf>,
    /// Allowed common names; all if it is empty.
    pub names: Vec<String>,
    /// Allowed host names; all if it is empty.
    pub hosts: Vec<String>,
    /// `false` to serve clients without a certificate too.
    pub are_required: bool,
}

/// Settings of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerTlsOptions {
    /// Certificate of the server.
    pub identity: KeyPair,
    /// Rules for certificates of clients; `None` if clients need none.
    pub clients: Option<ClientRules>,
    /// Versions and cipher suites.
    pub protocols: Protocols,
    /// Protocols on top of TLS that the server offers by name, most wanted first.
    pub alpn: &'static [&'static [u8]],
}

/// Identity of a client, from its verified certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientCertificate {
    /// Common name.
    pub common_name: String,
}

/// The certificate of a client, which is there after the first bytes of the connection.
#[derive(Debug, Clone, Default)]
pub struct CertificateSlot(Arc<OnceLock<ClientCertificate>>);

impl CertificateSlot {
    /// Returns the certificate of a client that a network without TLS knows by other means.
    pub fn of(certificate: ClientCertificate) -> Self {
        Self(Arc::new(OnceLock::from(certificate)))
    }

    /// Returns the certificate. `None` before the handshake, and for a client without one.
    pub fn get(&self) -> Option<&ClientCertificate> {
        self.0.get()
    }
}

/// Encrypts the connections of a server. Clones share the loaded files.
#[derive(Clone)]
pub struct ServerTls {
    options: Arc<ServerTlsOptions>,
    loaded: Arc<Mutex<Loaded>>,
}

#[derive(Default)]
struct Loaded {
    stamps: Vec<Stamp>,
    config: Option<Arc<ServerConfig>>,
    identity: Option<Arc<CertifiedKey>>,
}

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerTls").field("options", &self.options).finish_non_exhaustive()
    }
}

impl ServerTls {
    /// Reads the files and uses these settings.
    pub fn new(options: ServerTlsOptions) -> io::Result<Self> {
        let tls = Self { options: Arc::new(options), loaded: Arc::default() };
        tls.config()?;
        Ok(tls)
    }

    /// Encrypts the connections that come in.
    pub fn listen(&self, incoming: Box<dyn Incoming>) -> Box<dyn Incoming> {
        Box::new(SecureIncoming { incoming, tls: self.clone(), serves_plain: false })
    }

    /// Encrypts the connections of clients that begin with TLS, and serves the others as they are.
    pub fn listen_to_both(&self, incoming: Box<dyn Incoming>) -> Box<dyn Incoming> {
        Box::new(SecureIncoming { incoming, tls: self.clone(), serves_plain: true })
    }

    /// Returns the configuration, made again if a file has changed.
    fn config(&self) -> io::Result<Arc<ServerConfig>> {
        let stamps = files::stamps(&self.paths().collect::<Vec<_>>());
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(config) = loaded.config.as_ref().filter(|_| loaded.stamps == stamps) {
            return Ok(config.clone());
        }
        let provider = self.options.protocols.provider()?;
        let identity = match (self.options.identity.load(&provider), &loaded.identity) {
            (Ok(identity), _) => identity,
            // Its two files are replaced one after the other.
            (Err(error), Some(last)) => {
                tracing::warn!(%error, "the last certificate stays in use");
                last.clone()
            }
            (Err(error), None) => return Err(error),
        };
        let config = Arc::new(self.load(provider, &identity)?);
        *loaded = Loaded { stamps, config: Some(config.clone()), identity: Some(identity) };
        Ok(config)
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        let ServerTlsOptions { identity, clients, .. } = &*self.options;
        let clients = clients.iter();
        let clients =
            clients.flat_map(|rules| [Some(&rules.authorities), rules.revoked.as_ref()]).flatten();
        [&identity.certificate, &identity.key].into_iter().chain(clients).map(PathBuf::as_path)
    }

    fn load(
        &self,
        provider: Arc<CryptoProvider>,
        identity: &Arc<CertifiedKey>,
    ) -> io::Result<ServerConfig> {
        let verifier = match &self.options.clients {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(rules) => rules.load(provider.clone())?,
        };
        let identity = SingleCertAndKey::from(CertifiedKey::clone(identity));
        // rustls chooses P-384 whenever a client lists it, as nearly all do. That costs a round trip and
        // most of the processor time. Every client has P-256 (RFC 8446, section 9.1).
        let mut provider = Arc::unwrap_or_clone(provider);
        provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(self.options.protocols.versions())
            .map_err(invalid)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(identity));
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = self.options.alpn.iter().map(|name| name.to_vec()).collect();
        Ok(config)
    }
}

impl ClientRules {
    /// Accepts every client with a certificate of these authorities.
    pub fn of(authorities: impl Into<PathBuf>) -> Self {
        Self {
            authorities: authorities.into(),
            revoked: None,
            names: Vec::new(),
            hosts: Vec::new(),
            are_required: true,
        }
    }

    /// Accepts clients without a certificate too, and checks those that show one.
    pub fn if_shown(authorities: impl Into<PathBuf>) -> Self {
        Self { are_required: false, ..Self::of(authorities) }
    }

    fn load(&self, provider: Arc<CryptoProvider>) -> io::Result<Arc<dyn ClientCertVerifier>> {
        let (roots, _) = files::authorities(&self.authorities)?;
        let mut builder = WebPkiClientVerifier::builder_with_provider(roots, provider);
        if let Some(path) = &self.revoked {
            // A list covers the certificates of its own authority.
            builder =
                builder.with_crls(files::revocation_lists(path)?).allow_unknown_revocation_status();
        }
        if !self.are_required {
            builder = builder.allow_unauthenticated();
        }
        let inner = builder.build().map_err(|error| match &self.revoked {
            Some(path) => invalid(format!("cannot use `{}`: {error}", path.display())),
            None => invalid(error),
        })?;
        if self.names.is_empty() && self.hosts.is_empty() {
            return Ok(inner);
        }
        let (names, hosts) = (self.names.clone(), self.hosts.clone());
        Ok(Arc::new(NamedClients { inner, names, hosts }))
    }
}

struct SecureIncoming {
    incoming: Box<dyn Incoming>,
    tls: ServerTls,
    /// `true` to serve clients without TLS too.
    serves_plain: bool,
}

impl Incoming for SecureIncoming {
    fn accept(&mut self) -> Call<'_, Accepted> {
        Box::pin(async move {
            let (io, caller) = self.incoming.accept().await?;
            let certificate = CertificateSlot::default();
            let state = match self.tls.config() {
                Ok(config) if self.serves_plain => Handshake::Detecting(Some((io, config))),
                Ok(config) => Handshake::Running(Box::new(TlsAcceptor::from(config).accept(io))),
                Err(error) => {
                    tracing::error!(%error, "TLS connection refused");
                    Handshake::Failed
                }
            };
            let from = caller.address;
            let secure = SecureIo { state, certificate: certificate.clone(), from };
            Ok((Box::new(secure) as Box<dyn Io>, Caller { certificate, ..caller }))
        })
    }

    fn local(&self) -> Address {
        self.incoming.local()
    }
}

/// A connection whose handshake is part of its first read or write, so that a slow client delays
/// no other and the deadline of the reader holds for the handshake too.
struct SecureIo {
    state: Handshake,
    certificate: CertificateSlot,
    from: Option<SocketAddr>,
}

/// Connection after the handshake.
type SecureStream = TlsStream<Box<dyn Io>>;

enum Handshake {
    /// The first byte will show whether the client speaks TLS.
    Detecting(Option<(Box<dyn Io>, Arc<ServerConfig>)>),
    /// The client does not speak TLS, and need not.
    Plain(Box<dyn Io>),
    Running(Box<Accept<Box<dyn Io>>>),
    Done(Box<SecureStream>),
    Failed,
}

impl SecureIo {
    /// Waits for the first byte, if it decides about TLS.
    fn poll_detected(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Handshake::Detecting(waiting) = &mut self.state else { return Poll::Ready(Ok(())) };
        let Some((io, _)) = waiting.as_mut() else {
            return Poll::Ready(Err(io::ErrorKind::NotConnected.into()));
        };
        let mut first = [0];
        let mut buf = ReadBuf::new(&mut first);
        ready!(Pin::new(io).poll_read(context, &mut buf))?;
        if buf.filled().is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        if let Some((io, config)) = waiting.take() {
            let io = with_prefix(first, io);
            self.state = if first == [TLS_HANDSHAKE] {
                Handshake::Running(Box::new(TlsAcceptor::from(config).accept(io)))
            } else {
                Handshake::Plain(io)
            };
        }
        Poll::Ready(Ok(()))
    }

    /// Waits for the end of the handshake.
    fn poll_done(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<Pin<&mut (dyn Io + 'static)>>> {
        ready!(self.poll_detected(context))?;
        if let Handshake::Running(handshake) = &mut self.state {
            match ready!(Pin::new(&mut **handshake).poll(context)) {
                Ok(stream) => {
                    self.remember_client(&stream);
                    self.state = Handshake::Done(Box::new(stream));
                }
                Err(error) => {
                    self.state = Handshake::Failed;
                    self.report(&error);
                    return Poll::Ready(Err(error));
                }
            }
        }
        Poll::Ready(match &mut self.state {
            Handshake::Done(stream) => Ok(Pin::new(&mut **stream as &mut dyn Io)),
            Handshake::Plain(io) => Ok(Pin::new(&mut **io)),
            Handshake::Detecting(_) | Handshake::Running(_) | Handshake::Failed => {
                Err(io::ErrorKind::NotConnected.into())
            }
        })
    }

    fn remember_client(&self, stream: &SecureStream) {
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        if let Some(common_name) = certificate.and_then(common_name) {
            // It is set once, because there is one handshake.
            self.certificate.0.set(ClientCertificate { common_name }).ok();
        }
    }

    fn report(&self, error: &io::Error) {
        let from = self.from.map(|address| address.to_string()).unwrap_or_default();
        // A check that only connects ends so.
        if error.kind() == io::ErrorKind::UnexpectedEof {
            tracing::debug!(from, %error, "TLS connection ended during the handshake");
        } else {
            tracing::warn!(from, %error, "TLS connection refused");
        }
    }
}

impl AsyncRead for SecureIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_done(context))?.poll_read(context, buf)
    }
}

impl AsyncWrite for SecureIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_done(context))?.poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_done(context))?.poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            Handshake::Done(stream) => Pin::new(&mut **stream).poll_flush(context),
            Handshake::Plain(io) => Pin::new(&mut **io).poll_flush(context),
            // Nothing was written.
            Handshake::Detecting(_) | Handshake::Running(_) | Handshake::Failed => {
                Poll::Ready(Ok(()))
            }
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.state {
            Handshake::Done(stream) => Pin::new(&mut **stream).poll_shutdown(context),
            Handshake::Plain(io) => Pin::new(&mut **io).poll_shutdown(context),
            Handshake::Detecting(_) | Handshake::Running(_) | Handshake::Failed => {
                Poll::Ready(Ok(()))
            }
        }
    }
}
