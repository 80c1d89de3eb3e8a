//! The server's side: its certificate, and the clients that it accepts.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::server::danger::ClientCertVerifier;
use tokio_rustls::rustls::server::{NoClientAuth, NoServerSessionStorage};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{NamedGroup, ServerConfig};

use crate::net::tls::chain::Trusted;
use crate::net::tls::connections::{Connections, Proof};
use crate::net::tls::files::{self, KeyPair, Stamp};
use crate::net::tls::incoming::SecureIncoming;
use crate::net::tls::protocol::Protocols;
use crate::net::tls::refusal::NO_NAMES;
use crate::net::tls::verify::KnownClients;
use crate::net::tls::{Holder, RoleHolder, RoleRules, invalid};
use crate::net::{Incoming, Net};

/// Clients that a server accepts, by their certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientRules {
    /// File with the CAs of clients.
    pub authorities: PathBuf,
    /// File with revoked certificates.
    pub revoked: Option<PathBuf>,
    /// Allowed common names; all if it is empty.
    pub names: Vec<String>,
    /// Allowed hostnames; all if it is empty.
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
    pub common_name: String,
    /// Its role, on a port that checks roles. Without one it has all rights.
    pub holder: Option<Arc<RoleHolder>>,
}

impl ClientCertificate {
    /// Returns a certificate without a role.
    pub fn named(common_name: impl Into<String>) -> Self {
        Self { common_name: common_name.into(), holder: None }
    }
}

/// The certificate of a client, which is there after the first bytes of the connection.
#[derive(Debug, Clone, Default)]
pub struct CertificateSlot(pub(super) Arc<OnceLock<ClientCertificate>>);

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
    pub(super) shared: Arc<Shared>,
    /// Resolves names, if a client must come from a host in its certificate.
    pub(super) origins: Option<Arc<dyn Net>>,
    /// `true` if machines without a certificate may ask to join, once roles are admitted.
    pub(super) is_joinable: bool,
}

/// State of all listeners of a server.
#[derive(Default)]
pub(super) struct Shared {
    loaded: Mutex<Option<Arc<Loaded>>>,
    pub(super) roles: OnceLock<RoleRules>,
    pub(super) connections: Connections,
    /// `true` while all listeners also serve clients without TLS.
    pub(super) serves_plain: AtomicBool,
    pub(super) refusals: AtomicU64,
}

/// Configuration from the files.
pub(super) struct Loaded {
    /// Number, which grows with each change of the files.
    pub(super) number: u64,
    stamps: Vec<Stamp>,
    identity: Arc<CertifiedKey>,
    verifier: Arc<dyn ClientCertVerifier>,
    pub(super) config: Arc<ServerConfig>,
    /// Configuration for machines that ask to join.
    pub(super) joining: Option<Arc<ServerConfig>>,
}

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ServerTls").field("options", &self.options).finish_non_exhaustive()
    }
}

impl ServerTls {
    /// Reads the files and uses these settings.
    pub fn new(options: ServerTlsOptions) -> io::Result<Self> {
        let tls = Self {
            options: Arc::new(options),
            shared: Arc::default(),
            origins: None,
            is_joinable: false,
        };
        tls.config()?;
        Ok(tls)
    }

    /// Refuses a member that does not connect from a host in its certificate. `net` resolves names.
    #[must_use]
    pub fn checking_origins(self, net: Arc<dyn Net>) -> Self {
        Self { origins: Some(net), ..self }
    }

    /// Lets machines without a certificate connect, in the role [`Joining`](super::Role::Joining).
    #[must_use]
    pub fn joinable(self) -> Self {
        Self { is_joinable: true, ..self }
    }

    /// Accepts clients with a role from now on. Each handler behind the port must check it.
    pub fn admit_roles(&self, rules: RoleRules) {
        self.shared.roles.set(rules).ok();
    }

    /// Closes the connections of the clients with a role that `is_refused` selects.
    pub fn close_roles(&self, mut is_refused: impl FnMut(&RoleHolder) -> bool) {
        for connection in self.shared.connections.all() {
            if let Proof::Certificate { holder: Some(holder), .. } = &connection.proof
                && is_refused(holder)
            {
                connection.close();
            }
        }
    }

    /// Closes the connections whose certificates a change of the files has made invalid.
    pub fn close_untrusted(&self) {
        let Ok(loaded) = self.config() else { return };
        let connections = self.shared.connections.all();
        let mut known = BTreeMap::new();
        for connection in &connections {
            if let Proof::Certificate { chain, checked_by, .. } = &connection.proof
                && checked_by.swap(loaded.number, Ordering::Relaxed) != loaded.number
                && let [own, others @ ..] = &chain[..]
            {
                let verify =
                    || loaded.verifier.verify_client_cert(own, others, UnixTime::now()).is_ok();
                if !*known.entry(&own[..]).or_insert_with(verify) {
                    connection.close();
                }
            }
        }
    }

    /// Returns the number of handshakes that one of the sides has refused.
    pub fn refusals(&self) -> u64 {
        self.shared.refusals.load(Ordering::Relaxed)
    }

    /// Also serves clients without TLS, until [`Self::close_plain`].
    pub fn serve_plain(&self) {
        self.shared.serves_plain.store(true, Ordering::SeqCst);
    }

    /// Ends [`Self::serve_plain`], and closes the connections that it has let in.
    pub fn close_plain(&self) {
        self.shared.serves_plain.store(false, Ordering::SeqCst);
        for connection in self.shared.connections.all() {
            if matches!(connection.proof, Proof::Plain(_)) {
                connection.close();
            }
        }
    }

    /// Returns `true` between [`Self::serve_plain`] and [`Self::close_plain`].
    pub fn serves_plain(&self) -> bool {
        self.shared.serves_plain.load(Ordering::SeqCst)
    }

    /// Returns the addresses that have used [`Self::serve_plain`] within this time. Call it regularly.
    pub fn plain_clients(&self, within: Duration) -> Vec<IpAddr> {
        self.shared.connections.plain_clients(within)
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
    pub(super) fn config(&self) -> io::Result<Arc<Loaded>> {
        let stamps = files::stamps(&self.paths().collect::<Vec<_>>());
        let mut loaded = self.shared.loaded.lock();
        if let Some(same) = loaded.as_ref().filter(|loaded| loaded.stamps == stamps) {
            return Ok(same.clone());
        }
        let identity = match (self.options.identity.load(), &*loaded) {
            (Ok(identity), _) => identity,
            // Its two files are replaced one after the other.
            (Err(error), Some(last)) => {
                tracing::warn!(%error, "the last certificate stays in use");
                last.identity.clone()
            }
            (Err(error), None) => return Err(error),
        };
        let own = identity.cert.first().and_then(|own| Holder::of(own));
        if own.is_some_and(|own| own.subject.hosts.is_empty()) {
            let file = self.options.identity.certificate.display();
            tracing::warn!(%file, why = NO_NAMES, "clients will refuse the certificate");
        }
        let clients =
            self.options.clients.as_ref().map(|rules| rules.load(self.shared.roles.get()));
        let clients = clients.transpose()?;
        // The machine knows only the fingerprint of the CA, so the chain has the CAs too.
        let joining = clients.as_ref().filter(|clients| clients.roles.is_some()).map(|clients| {
            let mut with_authorities = CertifiedKey::clone(&identity);
            with_authorities.cert.extend(clients.trusted.named.iter().cloned());
            // It agrees on no protocol, so that no code can take one for the proof of a role.
            self.load(&with_authorities, Arc::new(NoClientAuth), &[])
        });
        let verifier: Arc<dyn ClientCertVerifier> = match clients {
            None => Arc::new(NoClientAuth),
            Some(clients) => Arc::new(clients),
        };
        let next = Loaded {
            number: loaded.as_ref().map_or(0, |last| last.number + 1),
            config: self.load(&identity, verifier.clone(), self.options.alpn)?,
            joining: joining.transpose()?,
            stamps,
            identity,
            verifier,
        };
        Ok(loaded.insert(Arc::new(next)).clone())
    }

    fn paths(&self) -> impl Iterator<Item = &Path> {
        let ServerTlsOptions { identity, clients, .. } = &*self.options;
        let clients = clients.iter();
        let clients =
            clients.flat_map(|rules| [Some(&rules.authorities), rules.revoked.as_ref()]).flatten();
        let roles = self.shared.roles.get().map(|rules| &rules.authorities);
        [&identity.certificate, &identity.key]
            .into_iter()
            .chain(clients)
            .chain(roles)
            .map(PathBuf::as_path)
    }

    fn load(
        &self,
        identity: &CertifiedKey,
        verifier: Arc<dyn ClientCertVerifier>,
        alpn: &[&[u8]],
    ) -> io::Result<Arc<ServerConfig>> {
        let identity = SingleCertAndKey::from(identity.clone());
        // rustls chooses P-384 whenever a client lists it, as nearly all do. That costs a round trip and
        // most of the CPU time. Every client has P-256 (RFC 8446, section 9.1).
        let mut provider = Arc::unwrap_or_clone(self.options.protocols.provider());
        provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(self.options.protocols.versions())
            .map_err(invalid)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(identity));
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config))
    }
}

impl ClientRules {
    /// Accepts every client with a certificate from these CAs.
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

    fn load(&self, roles: Option<&RoleRules>) -> io::Result<KnownClients> {
        let mut trusted = Trusted::read(&self.authorities)?;
        if let Some(path) = &self.revoked {
            trusted.revoke(path)?;
        }
        let roles = roles.and_then(|rules| match Trusted::read(&rules.authorities) {
            Ok(of_roles) => {
                trusted.subjects.extend(of_roles.subjects.iter().cloned());
                Some((of_roles, rules.clone()))
            }
            Err(error) => {
                tracing::error!(%error, "workers and contexts are refused");
                None
            }
        });
        Ok(KnownClients { trusted, rules: self.clone(), roles })
    }
}
