//! Settings for TLS: of the ports for clients and for members, and of calls to other members.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use crate::daemon::config_error::{ConfigError, invalid};
use crate::daemon::flag::{Flag, parts, used};
use crate::trust::TrustFiles;
use base::clock::Timestamp;
use base::exit::Hint;
use base::net::Net;
use base::net::tls::{
    Authorities, ClientRules, ClientTls, ClientTlsOptions, Holder, KeyPair, Protocols, ServerTls,
    ServerTlsOptions, Subject, Validity, self_signed,
};
use base::url::Url;

/// Days of a year, in which etcd's flag counts the validity of certificates.
const YEAR_DAYS: u32 = 365;
/// Protocols that the port for clients offers by name.
pub const CLIENT_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];

/// Names of the flag that accepts a member from any address.
const ANY_ORIGIN: [&str; 2] =
    ["peer-skip-client-san-verification", "experimental-peer-skip-client-san-verification"];

/// Flags for TLS.
pub const FLAGS: &[Flag] = &[
    used("cert-file", "", "Certificate for clients, in PEM; read again when it changes"),
    used("key-file", "", "Private key of --cert-file"),
    used("trusted-ca-file", "", "Trusted CAs for client certificates; clients then need one"),
    used("ca-file", "", "An old way to say --trusted-ca-file"),
    used("client-cert-auth", "false", "Accept only clients with a certificate"),
    used("client-crl-file", "", "Revocation list (CRL) for client certificates"),
    used(
        "client-cert-allowed-hostname",
        "",
        "Hostnames of which a client's certificate must have one, separated by commas",
    ),
    used("auto-tls", "false", "Make a certificate for clients, which vouches for itself"),
    used("peer-cert-file", "", "Certificate of this member for the others, in PEM"),
    used("peer-key-file", "", "Private key of --peer-cert-file"),
    used("peer-client-cert-file", "", "Another certificate for calls to the other members"),
    used("peer-client-key-file", "", "Private key of --peer-client-cert-file"),
    used("peer-trusted-ca-file", "", "Trusted CAs for peer certificates"),
    used("peer-ca-file", "", "An old way to say --peer-trusted-ca-file"),
    used("peer-client-cert-auth", "false", "Accept only members with a certificate"),
    used("peer-crl-file", "", "Revocation list (CRL) for peer certificates"),
    used(
        "peer-cert-allowed-cn",
        "",
        "Common names of which a member's certificate must have one, separated by commas",
    ),
    used(
        "peer-cert-allowed-hostname",
        "",
        "Hostnames of which a member's certificate must have one, separated by commas",
    ),
    used(ANY_ORIGIN[0], "false", "Accept a member from an address that is not in its certificate"),
    used(ANY_ORIGIN[1], "false", "An old way to say --peer-skip-client-san-verification"),
    used(
        "peer-auto-tls",
        "false",
        "Make a certificate for the other members; it encrypts, but proves no identity",
    ),
    used("role-ca-file", "", "Trusted CAs for workers and people, whose roles limit them"),
    used("trust-file", "", "Keys for their certificates, for tokens and for secrets of units"),
    used(
        "secure-in-steps",
        "false",
        "Serve `http://` too, until all members of an open cluster have TLS",
    ),
    used("self-signed-cert-validity", "1", "Years for which such a certificate is valid"),
    used("cipher-suites", "", "TLS 1.2 cipher suites, by their Go names; all strong ones"),
    used("tls-min-version", "TLS1.2", "Oldest TLS version: `TLS1.2` or `TLS1.3`"),
    used("tls-max-version", "", "Newest TLS version"),
];

/// Certificate of a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Identity {
    /// From files.
    Files(KeyPair),
    /// Made at the first start, and when it has expired.
    SelfSigned,
}

/// TLS of one port.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PortSecurity {
    identity: Option<Identity>,
    clients: Option<ClientRules>,
}

/// TLS of all connections.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Security {
    pub clients: PortSecurity,
    /// Port for members.
    pub peers: PortSecurity,
    /// Files for workers and people.
    pub trust: Option<TrustFiles>,
    /// `true` if the cluster may still be on its way from `http://` to `https://`.
    pub secures_in_steps: bool,
    /// Certificate for calls to other members, if it is not that of the port.
    peer_client: Option<KeyPair>,
    /// CAs of the other members.
    peer_authorities: Option<PathBuf>,
    /// `true` if a member may connect from an address that is not in its certificate.
    allows_any_origin: bool,
    protocols: Protocols,
    self_signed_days: u32,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot set up TLS")]
pub struct SecurityError(#[from] io::Error);

impl Hint for SecurityError {
    fn hint(&self) -> Option<String> {
        Some("`corebox certs` makes certificates for a cluster".to_owned())
    }
}

/// Names of the flags of one port.
struct PortFlags {
    certificate: &'static str,
    key: &'static str,
    authorities: &'static str,
    old_authorities: &'static str,
    must: &'static str,
    revoked: &'static str,
    names: Option<&'static str>,
    hosts: &'static str,
    automatic: &'static str,
}

const CLIENTS: PortFlags = PortFlags {
    certificate: "cert-file",
    key: "key-file",
    authorities: "trusted-ca-file",
    old_authorities: "ca-file",
    must: "client-cert-auth",
    revoked: "client-crl-file",
    names: None,
    hosts: "client-cert-allowed-hostname",
    automatic: "auto-tls",
};

const PEERS: PortFlags = PortFlags {
    certificate: "peer-cert-file",
    key: "peer-key-file",
    authorities: "peer-trusted-ca-file",
    old_authorities: "peer-ca-file",
    must: "peer-client-cert-auth",
    revoked: "peer-crl-file",
    names: Some("peer-cert-allowed-cn"),
    hosts: "peer-cert-allowed-hostname",
    automatic: "peer-auto-tls",
};

/// Returns the path in a flag, if it has one.
fn path(value: &impl Fn(&'static str) -> String, flag: &'static str) -> Option<PathBuf> {
    Some(value(flag)).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Returns a certificate and its key, which are given together.
fn key_pair(
    value: &impl Fn(&'static str) -> String,
    certificate: &'static str,
    key: &'static str,
) -> Result<Option<KeyPair>, ConfigError> {
    match (path(value, certificate), path(value, key)) {
        (Some(certificate), Some(key)) => Ok(Some(KeyPair { certificate, key })),
        (None, None) => Ok(None),
        (Some(_), None) => Err(ConfigError::Incomplete { flag: certificate, missing: key }),
        (None, Some(_)) => Err(ConfigError::Incomplete { flag: key, missing: certificate }),
    }
}

impl PortSecurity {
    fn read(
        flags: &PortFlags,
        value: &impl Fn(&'static str) -> String,
    ) -> Result<Self, ConfigError> {
        let files = key_pair(value, flags.certificate, flags.key)?.map(Identity::Files);
        let automatic = (value(flags.automatic) == "true").then_some(Identity::SelfSigned);
        let authorities =
            path(value, flags.authorities).or_else(|| path(value, flags.old_authorities));
        let must = value(flags.must) == "true";
        let list = |flag| parts(&value(flag)).map(str::to_owned).collect::<Vec<_>>();
        let clients = match authorities {
            None if must => {
                let (flag, missing) = (flags.must, flags.authorities);
                return Err(ConfigError::Incomplete { flag, missing });
            }
            None => None,
            Some(authorities) => Some(ClientRules {
                authorities,
                revoked: path(value, flags.revoked),
                names: flags.names.map_or_default(list),
                hosts: list(flags.hosts),
                are_required: true,
            }),
        };
        let rules = [Some(flags.revoked), flags.names, Some(flags.hosts)];
        let unused = rules.into_iter().flatten().find(|flag| !value(flag).is_empty());
        if let (None, Some(flag)) = (&clients, unused) {
            return Err(ConfigError::Incomplete { flag, missing: flags.authorities });
        }
        Ok(Self { identity: files.or(automatic), clients })
    }

    /// Refuses an encrypted URL without a certificate.
    fn check(&self, flags: &PortFlags, urls: &[Url]) -> Result<(), ConfigError> {
        let encrypted = urls.iter().find(|url| url.origin.is_encrypted());
        match encrypted.filter(|_| self.identity.is_none()) {
            None => Ok(()),
            Some(url) => Err(ConfigError::NoCertificate {
                url: url.to_string(),
                certificate: flags.certificate,
                key: flags.key,
            }),
        }
    }
}

impl Security {
    /// Reads the settings. `value` returns the value of a flag, or its default.
    pub fn read(
        value: impl Fn(&'static str) -> String,
        listen_client: &[Url],
        listen_peer: &[Url],
    ) -> Result<Self, ConfigError> {
        let clients = PortSecurity::read(&CLIENTS, &value)?;
        let peers = PortSecurity::read(&PEERS, &value)?;
        clients.check(&CLIENTS, listen_client)?;
        peers.check(&PEERS, listen_peer)?;
        let (oldest, newest) = (value("tls-min-version"), value("tls-max-version"));
        let suites = value("cipher-suites");
        let protocols = Protocols::parse(&oldest, &newest, &parts(&suites).collect::<Vec<_>>());
        let years = value("self-signed-cert-validity");
        let wanted = "a number of years from 1 to 100";
        let valid = years.parse::<u32>().ok().filter(|years| (1..=100).contains(years));
        let years = valid.ok_or_else(|| invalid("self-signed-cert-validity", &years, wanted))?;
        let authorities = path(&value, PEERS.authorities);
        let needs = |flag, missing| Err(ConfigError::Incomplete { flag, missing });
        let secures_in_steps = value("secure-in-steps") == "true";
        let trust = match (path(&value, "trust-file"), path(&value, "role-ca-file")) {
            (Some(_), Some(_)) if clients.clients.is_none() => {
                return needs("trust-file", CLIENTS.authorities);
            }
            (Some(_), Some(_)) if clients.identity.is_none() => {
                return needs("trust-file", CLIENTS.certificate);
            }
            (Some(keys), Some(authorities)) => Some(TrustFiles { keys, authorities }),
            (Some(_), None) => return needs("trust-file", "role-ca-file"),
            (None, Some(_)) => return needs("role-ca-file", "trust-file"),
            (None, None) if secures_in_steps => return needs("secure-in-steps", "trust-file"),
            (None, None) => None,
        };
        Ok(Self {
            trust,
            secures_in_steps,
            clients,
            peers,
            peer_client: key_pair(&value, "peer-client-cert-file", "peer-client-key-file")?,
            peer_authorities: authorities.or_else(|| path(&value, PEERS.old_authorities)),
            allows_any_origin: ANY_ORIGIN.into_iter().any(|flag| value(flag) == "true"),
            protocols: protocols.map_err(ConfigError::Protocols)?,
            self_signed_days: years * YEAR_DAYS,
        })
    }

    /// Loads the files for the port of clients. `None` if it has no certificate.
    pub fn for_clients(&self, own: &SelfSigned) -> Result<Option<ServerTls>, SecurityError> {
        if !self.protocols.lacking().is_empty() {
            let suites = self.protocols.lacking().join(",");
            tracing::warn!(suites, "cipher suites that are not supported are left out");
        }
        self.port(&self.clients, CLIENT_PROTOCOLS, own)
    }

    /// Loads the files for the port of members. `net` resolves the names in their certificates.
    pub fn for_peers(
        &self,
        own: &SelfSigned,
        net: Arc<dyn Net>,
    ) -> Result<Option<ServerTls>, SecurityError> {
        let tls = self.port(&self.peers, &[], own)?;
        Ok(tls.map(|tls| if self.allows_any_origin { tls } else { tls.checking_origins(net) }))
    }

    fn port(
        &self,
        port: &PortSecurity,
        alpn: &'static [&'static [u8]],
        own: &SelfSigned,
    ) -> Result<Option<ServerTls>, SecurityError> {
        let identity = match &port.identity {
            None => {
                if port.clients.is_some() {
                    tracing::warn!("this port is not encrypted, so it asks for no certificates");
                }
                return Ok(None);
            }
            Some(Identity::Files(files)) => files.clone(),
            Some(Identity::SelfSigned) => own.make(self.self_signed_days)?,
        };
        let options = ServerTlsOptions {
            identity,
            clients: port.clients.clone(),
            protocols: self.protocols.clone(),
            alpn,
        };
        Ok(Some(ServerTls::new(options)?))
    }

    /// Returns the settings for calls to other members.
    pub fn to_peers(&self) -> Result<ClientTls, SecurityError> {
        let own = match &self.peers.identity {
            Some(Identity::Files(files)) => Some(files.clone()),
            Some(Identity::SelfSigned) | None => None,
        };
        let authorities = match (&self.peer_authorities, &self.peers.identity) {
            (Some(path), _) => Authorities::File(path.clone()),
            (None, Some(Identity::SelfSigned)) => Authorities::Anybody,
            (None, Some(Identity::Files(_)) | None) => Authorities::System,
        };
        let tls = ClientTls::new(ClientTlsOptions {
            authorities,
            identity: self.peer_client.clone().or(own),
            protocols: self.protocols.clone(),
        });
        if self.peer_authorities.is_some() {
            tls.check()?;
        }
        Ok(tls)
    }
}

/// Place and names of a certificate that vouches for itself.
#[derive(Debug, Clone)]
pub struct SelfSigned {
    /// Directory for its files.
    pub folder: PathBuf,
    /// URLs at which the port is reached.
    pub urls: Vec<Url>,
    /// Current time.
    pub now: Timestamp,
}

impl SelfSigned {
    /// Returns the certificate of an earlier start, or makes a new one with a new key if that has
    /// expired or soon will.
    fn make(&self, days: u32) -> io::Result<KeyPair> {
        let files =
            KeyPair { certificate: self.folder.join("cert.pem"), key: self.folder.join("key.pem") };
        if files.key.exists()
            && Holder::read(&files.certificate).is_ok_and(|holder| !holder.ends_soon(self.now))
        {
            return Ok(files);
        }
        let mut hosts: Vec<_> =
            self.urls.iter().map(|url| url.origin.server_name().to_owned()).collect();
        hosts.sort();
        hosts.dedup();
        let subject = Subject { name: "etcd".to_owned(), hosts };
        let issued = self_signed(&subject, Validity { from: self.now, days })?;
        issued.write(&files).map_err(io::Error::other)?;
        Ok(files)
    }
}
