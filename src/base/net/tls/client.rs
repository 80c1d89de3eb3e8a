//! The client's side: whom it trusts, and how it proves who it is.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::rustls::{CertificateError, ClientConfig, Error as TlsError, RootCertStore};

use crate::net::tls::files::{self, KeyPair, Stamp};
use crate::net::tls::invalid;
use crate::net::tls::protocol::Protocols;
use crate::net::tls::verify::KnownServers;
use crate::net::{Address, Alpn, Call, Incoming, Io, Net};

/// Authorities that a client trusts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Authorities {
    /// Those of this machine.
    #[default]
    System,
    /// Those of a file. A server may also use one of these certificates itself.
    File(PathBuf),
    /// These certificates.
    Known(Vec<CertificateDer<'static>>),
    /// Every server is trusted: the connection is encrypted, but may be to somebody else.
    Anybody,
}

/// Settings of a client.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClientTlsOptions {
    /// Trusted authorities.
    pub authorities: Authorities,
    /// Certificate of the client, for servers that ask for one.
    pub identity: Option<KeyPair>,
    /// Versions and cipher suites.
    pub protocols: Protocols,
}

/// Encrypts the connections of a client. Clones share the loaded files.
#[derive(Clone)]
pub struct ClientTls {
    options: ClientTlsOptions,
    loaded: Arc<Mutex<Option<Loaded>>>,
}

struct Loaded {
    stamps: Vec<Stamp>,
    config: Arc<ClientConfig>,
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientTls").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Default for ClientTls {
    fn default() -> Self {
        Self::new(ClientTlsOptions::default())
    }
}

impl ClientTls {
    /// Uses these settings. Files are read with the first connection.
    pub fn new(options: ClientTlsOptions) -> Self {
        Self { options, loaded: Arc::default() }
    }

    /// Reads the files, so that a wrong one is an error at the start and not at a connection.
    pub fn check(&self) -> io::Result<()> {
        self.config().map(drop)
    }

    /// Returns the configuration, made again if a file has changed.
    fn config(&self) -> io::Result<Arc<ClientConfig>> {
        let stamps = files::stamps(&self.paths().collect::<Vec<_>>());
        let mut loaded = self.loaded.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(same) = loaded.as_ref().filter(|loaded| loaded.stamps == stamps) {
            return Ok(same.config.clone());
        }
        let config = Arc::new(self.load()?);
        *loaded = Some(Loaded { stamps, config: config.clone() });
        Ok(config)
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        let authorities = match &self.options.authorities {
            Authorities::File(path) => Some(path.as_path()),
            Authorities::System | Authorities::Known(_) | Authorities::Anybody => None,
        };
        let identity = self.options.identity.iter();
        let identity = identity.flat_map(|pair| [pair.certificate.as_path(), pair.key.as_path()]);
        authorities.into_iter().chain(identity)
    }

    fn load(&self) -> io::Result<ClientConfig> {
        let provider = self.options.protocols.provider()?;
        let (roots, known) = match &self.options.authorities {
            Authorities::System => (Arc::new(of_system()?), Vec::new()),
            Authorities::File(path) => files::authorities(path)?,
            Authorities::Known(known) => {
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(known.iter().cloned());
                (Arc::new(roots), known.clone())
            }
            Authorities::Anybody => (Arc::new(RootCertStore::empty()), Vec::new()),
        };
        let trusted = if self.options.authorities == Authorities::Anybody || roots.is_empty() {
            None
        } else {
            let inner = WebPkiServerVerifier::builder_with_provider(roots, provider.clone());
            Some((inner.build().map_err(invalid)? as _, known))
        };
        if trusted.is_none() && self.options.authorities != Authorities::Anybody {
            return Err(invalid("no authority is trusted"));
        }
        let verifier = KnownServers { trusted, provider: provider.clone() };
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(self.options.protocols.versions())
            .map_err(invalid)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.options.identity {
            None => builder.with_no_client_auth(),
            Some(pair) => {
                let identity = Arc::unwrap_or_clone(pair.load(&provider)?);
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
        };
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    /// Encrypts a connection to `host`, which must prove its name.
    pub async fn secure(&self, io: Box<dyn Io>, host: &str, alpn: Alpn) -> io::Result<Box<dyn Io>> {
        let server = ServerName::try_from(host.to_owned());
        let server = server.map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let mut config = self.config()?;
        if alpn == Alpn::Http2 {
            let mut with_protocol = ClientConfig::clone(&config);
            with_protocol.alpn_protocols = vec![b"h2".to_vec()];
            config = Arc::new(with_protocol);
        }
        let connected = TlsConnector::from(config).connect(server, io).await;
        Ok(Box::new(connected.map_err(explained)?))
    }
}

/// Adds the likely cause to the errors of a handshake that wrong settings bring about.
fn explained(error: io::Error) -> io::Error {
    let cause = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(TlsError::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => "perhaps the file with the server's authority is not named, or is another one",
        Some(TlsError::InvalidMessage(_)) => "perhaps it serves only `http://`",
        None if error.kind() == io::ErrorKind::UnexpectedEof => "perhaps it serves only `http://`",
        _ => return error,
    };
    io::Error::new(error.kind(), format!("{error}; {cause}"))
}

/// Returns the authorities of this machine.
fn of_system() -> io::Result<RootCertStore> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        let why = "no certificates of authorities; install `ca-certificates`";
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    }
    Ok(roots)
}

/// A network whose clients use these settings for TLS.
#[derive(Debug, Clone)]
pub struct SecureNet {
    net: Arc<dyn Net>,
    tls: ClientTls,
}

impl SecureNet {
    /// Decorates `net`.
    pub fn new(net: Arc<dyn Net>, tls: ClientTls) -> Self {
        Self { net, tls }
    }
}

impl Net for SecureNet {
    fn bind<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn Incoming>> {
        self.net.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a Address) -> Call<'a, Box<dyn Io>> {
        self.net.connect(address)
    }

    fn secure<'a>(&'a self, io: Box<dyn Io>, host: &'a str, alpn: Alpn) -> Call<'a, Box<dyn Io>> {
        Box::pin(self.tls.secure(io, host, alpn))
    }

    fn resolve<'a>(&'a self, host: &'a str) -> Call<'a, Vec<IpAddr>> {
        self.net.resolve(host)
    }

    fn services<'a>(&'a self, name: &'a str) -> Call<'a, Vec<(String, u16)>> {
        self.net.services(name)
    }

    fn inherited(&self) -> io::Result<Vec<Box<dyn Incoming>>> {
        self.net.inherited()
    }
}
