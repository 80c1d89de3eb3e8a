//! The client's side: whom it trusts, and how it proves who it is.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::client::Resumption;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::sign::SingleCertAndKey;

use crate::net::tls::chain::Trusted;
use crate::net::tls::files::{self, KeyPair, Stamp};
use crate::net::tls::invalid;
use crate::net::tls::protocol::Protocols;
use crate::net::tls::refusal::{Explaining, Remote, explained};
use crate::net::tls::role::JOIN_PROTOCOL;
use crate::net::tls::verify::KnownServers;
use crate::net::{Address, Alpn, Call, Incoming, Io, Layered, Net};

/// CAs that a client trusts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Authorities {
    /// Those of this machine.
    #[default]
    System,
    /// Those of a file. A server may also use one of these certificates itself.
    File(PathBuf),
    /// Those of this machine and of some files.
    SystemAnd(Vec<PathBuf>),
    /// These certificates.
    Known(Vec<CertificateDer<'static>>),
    /// The one with this [fingerprint](super::Holder::fingerprint), which the server sends. The client asks to
    /// join, and the server lets it do nothing else.
    Joining(String),
    /// Every server is trusted: the connection is encrypted, but may be to somebody else.
    Anybody,
}

/// Settings of a client.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClientTlsOptions {
    /// Trusted CAs.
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
        let mut loaded = self.loaded.lock();
        if let Some(same) = loaded.as_ref().filter(|loaded| loaded.stamps == stamps) {
            return Ok(same.config.clone());
        }
        let config = Arc::new(self.load()?);
        *loaded = Some(Loaded { stamps, config: config.clone() });
        Ok(config)
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        let authorities = match &self.options.authorities {
            Authorities::File(path) => std::slice::from_ref(path),
            Authorities::SystemAnd(paths) => paths,
            Authorities::System
            | Authorities::Known(_)
            | Authorities::Joining(_)
            | Authorities::Anybody => &[],
        };
        let identity = self.options.identity.iter();
        let identity = identity.flat_map(|pair| [pair.certificate.as_path(), pair.key.as_path()]);
        authorities.iter().map(PathBuf::as_path).chain(identity)
    }

    fn load(&self) -> io::Result<ClientConfig> {
        let verifier = match &self.options.authorities {
            Authorities::System => KnownServers::Of(Trusted::of_system()?),
            Authorities::File(path) => KnownServers::Of(Trusted::read(path)?),
            Authorities::SystemAnd(paths) => {
                KnownServers::Of(Trusted::read_all(paths)?.with_system())
            }
            Authorities::Known(known) => KnownServers::Of(Trusted::of(known.clone())?),
            Authorities::Joining(fingerprint) => KnownServers::Pinned(fingerprint.clone()),
            Authorities::Anybody => KnownServers::All,
        };
        let builder = ClientConfig::builder_with_provider(self.options.protocols.provider())
            .with_protocol_versions(self.options.protocols.versions())
            .map_err(invalid)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match &self.options.identity {
            None => builder.with_no_client_auth(),
            Some(pair) => {
                let identity = Arc::unwrap_or_clone(pair.load()?);
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
        };
        config.resumption = Resumption::disabled();
        if matches!(self.options.authorities, Authorities::Joining(_)) {
            config.alpn_protocols = vec![JOIN_PROTOCOL.to_vec()];
        }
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
        let stream = connected.map_err(|error| {
            if error.kind() == io::ErrorKind::UnexpectedEof {
                return io::Error::new(
                    error.kind(),
                    format!("{error}; perhaps it serves only `http://`"),
                );
            }
            explained(error, Remote::Server)
        })?;
        Ok(Box::new(Layered { io: stream, layer: Explaining }))
    }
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

    fn names_of(&self, address: IpAddr) -> Call<'_, Vec<String>> {
        self.net.names_of(address)
    }

    fn inherited(&self) -> io::Result<Vec<Box<dyn Incoming>>> {
        self.net.inherited()
    }
}
