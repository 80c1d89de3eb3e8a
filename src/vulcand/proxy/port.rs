//! Settings of a listener.

use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::crypto::ring::Ticketer;
use tokio_rustls::rustls::server::ResolvesServerCert;
use tokio_rustls::rustls::{self, ServerConfig};

use crate::error::ObjectError;
use crate::settings::Settings;
use crate::wire::{Listener, ListenerAddress, Tls};
use base::net::tls::{ProtocolError, Protocols};
use base::route::{Route, options};

#[derive(Debug)]
pub(crate) struct Port {
    /// `HOST:PORT`, where the host may be empty, or the path of a unix socket.
    pub(crate) address: String,
    /// Its TCP port.
    pub(super) number: Option<u16>,
    pub(super) scope: Option<Route>,
    /// Proxies whose word about their clients counts.
    pub(super) proxies: Vec<IpNet>,
    /// `true` if those begin with the PROXY protocol. If there are none, all clients must.
    pub(super) has_proxy_protocol: bool,
    tls: Option<(Protocols, Tls)>,
}

impl Port {
    /// Returns a listener that needs no key.
    pub(crate) fn implied(
        protocol: &str,
        address: String,
        daemon: &Settings,
    ) -> Result<Self, ObjectError> {
        let address = ListenerAddress { address, network: String::new() };
        let port = Self::new(
            &Listener { protocol: protocol.to_owned(), address, ..Listener::default() },
            daemon,
        )?;
        Ok(Self { has_proxy_protocol: daemon.has_proxy_protocol, ..port })
    }

    pub(crate) fn new(listener: &Listener, daemon: &Settings) -> Result<Self, ObjectError> {
        let has_proxy_protocol = match listener.proxy_protocol.to_ascii_uppercase().as_str() {
            "" | "NONE" => false,
            "PROXY_V1" | "PROXY_V2" => true,
            other => {
                return Err(ObjectError::unexpected(
                    "`ProxyProtocol`",
                    other,
                    "`NONE`, `PROXY_V1` or `PROXY_V2`",
                ));
            }
        };
        let proxies: Result<Vec<_>, _> =
            listener.trusted_proxies.iter().map(|text| options::network(text)).collect();
        let proxies = proxies.map_err(ObjectError::inside("TrustedProxies"))?;
        let proxies = if proxies.is_empty() { daemon.trusted_proxies.clone() } else { proxies };
        let address = listener.address.address.clone();
        let number = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let bad_address = |wanted| ObjectError::unexpected("address", &address, wanted);
        match listener.address.network.to_ascii_lowercase().as_str() {
            "tcp" | "" if number.is_some() && !address.starts_with('/') => {}
            "unix" if address.starts_with('/') => {}
            "tcp" | "" => return Err(bad_address("`HOST:PORT`")),
            "unix" => return Err(bad_address("an absolute path")),
            other => return Err(ObjectError::unexpected("network", other, "`tcp` or `unix`")),
        }
        let settings = listener.settings.clone().unwrap_or_default().tls;
        let tls = match listener.protocol.to_ascii_lowercase().as_str() {
            "http" if settings == Tls::default() => None,
            "http" => return Err(ObjectError::TlsWithoutHttps),
            "https" => Some((protocols(&settings)?, settings)),
            other => return Err(ObjectError::unexpected("protocol", other, "`http` or `https`")),
        };
        let scope = (!listener.scope.is_empty()).then(|| Route::parse(&listener.scope));
        let scope = scope.transpose().map_err(ObjectError::inside("Scope"))?;
        Ok(Self { address, number, scope, proxies, has_proxy_protocol, tls })
    }

    pub(super) fn trusts(&self, ip: Option<IpAddr>) -> bool {
        ip.is_some_and(|ip| self.proxies.iter().any(|network| network.contains(&ip.to_canonical())))
    }

    /// Returns `true` if a client at this address has to begin with the PROXY protocol.
    pub(crate) fn expects_preface(&self, ip: Option<IpAddr>) -> bool {
        self.has_proxy_protocol && (self.proxies.is_empty() || ip.is_none() || self.trusts(ip))
    }

    /// Returns the server's side of TLS.
    pub(super) fn acceptor(
        &self,
        certificates: Arc<dyn ResolvesServerCert>,
    ) -> Result<Option<TlsAcceptor>, rustls::Error> {
        let Some((protocols, settings)) = &self.tls else { return Ok(None) };
        let mut config = ServerConfig::builder_with_provider(protocols.provider())
            .with_protocol_versions(protocols.versions())?
            .with_no_client_auth()
            .with_cert_resolver(certificates);
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        config.ignore_client_order = settings.prefer_server_cipher_suites;
        if settings.session_tickets_disabled {
            config.send_tls13_tickets = 0;
        } else {
            config.ticketer = Ticketer::new()?;
        }
        Ok(Some(Arc::new(config).into()))
    }
}

/// Returns the allowed versions and suites. Versions before 1.2 are never allowed.
pub(super) fn protocols(tls: &Tls) -> Result<Protocols, ProtocolError> {
    let version = |name: &str| name.replace("VersionTLS1", "TLS1.");
    let oldest = version(&tls.min_version);
    let oldest = if matches!(oldest.as_str(), "TLS1.0" | "TLS1.1") { "" } else { &oldest };
    let suites: Vec<&str> = tls.cipher_suites.iter().map(String::as_str).collect();
    Protocols::parse(oldest, &version(&tls.max_version), &suites)
}
