//! Hosts, listeners, backends, servers, frontends, and the objects of ACME.

use std::ops::Not;

use serde::Serialize;
use serde_json::Value;

use crate::wire::Kind;
use crate::wire::json::{self, Blob, objects};
use rpc::balancers::Https;

objects! {
    /// Name with a certificate.
    struct Host {
        name: String,
        settings: HostSettings,
    }

    struct HostSettings {
        /// `true` if clients get its certificate when no other fits.
        default: bool,
        /// A [`KeyPair`]. The store has it sealed.
        key_pair: Value,
        #[serde(rename = "OCSP", skip_serializing)]
        ocsp: Value,
        #[serde(skip_serializing_if = "Option::is_none")]
        auto_cert: Option<AutoCert>,
    }

    /// Wish for a certificate by ACME, for one host.
    struct AutoCert {
        email: String,
        /// Time before the expiry, in nanoseconds.
        renew_before: u64,
        #[serde(rename = "DirectoryURL")]
        directory_url: String,
        /// Key of the account.
        #[serde(skip_serializing)]
        key: String,
    }

    /// Account with a CA, at which the hosts of all routes get their certificates.
    struct Issuer {
        id: String,
        email: String,
        /// Empty for Let's Encrypt.
        #[serde(rename = "DirectoryURL")]
        directory_url: String,
    }

    /// Certificate from a CA, and the attempts to get the next one. Its times are Unix times.
    struct CertificateRecord {
        name: String,
        /// A sealed [`KeyPair`], once there is one.
        key_pair: Value,
        /// Directory of the CA that has issued it.
        #[serde(rename = "DirectoryURL")]
        directory_url: String,
        not_before: u64,
        not_after: u64,
        /// Cause of the last failure.
        failure: String,
        /// Directory of the CA that the counts and the delay are about.
        #[serde(rename = "AskedURL")]
        asked_url: String,
        /// Number of orders since the last success that it has refused, or that have no result yet.
        attempts: u32,
        /// Number of those that have met an outage.
        outages: u32,
        /// Time before which no order begins.
        retry_at: u64,
    }

    /// Answer to an HTTP-01 challenge. It begins with the token and a dot.
    struct Challenge {
        id: String,
        key_authorization: String,
    }

    /// Private key and certificates in PEM.
    struct KeyPair {
        key: Blob,
        cert: Blob,
    }

    /// Port for clients.
    struct Listener {
        id: String,
        protocol: String,
        address: ListenerAddress,
        /// Route that all its requests must match.
        scope: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        settings: Option<ListenerSettings>,
        #[serde(skip_serializing_if = "String::is_empty")]
        proxy_protocol: String,
        /// Addresses and networks of the proxies in front of it.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        trusted_proxies: Vec<String>,
    }

    struct ListenerAddress {
        network: String,
        address: String,
    }

    struct ListenerSettings {
        #[serde(rename = "TLS")]
        tls: Tls,
    }

    struct Tls {
        prefer_server_cipher_suites: bool,
        insecure_skip_verify: bool,
        min_version: String,
        max_version: String,
        session_tickets_disabled: bool,
        /// Tuning without an effect.
        #[serde(skip_serializing)]
        session_cache: Value,
        cipher_suites: Vec<String>,
    }

    /// Group of servers.
    struct Backend {
        id: String,
        r#type: String,
        settings: BackendSettings,
    }

    struct BackendSettings {
        timeouts: Timeouts,
        keep_alive: KeepAlive,
        #[serde(rename = "TLS", skip_serializing_if = "Option::is_none")]
        tls: Option<Tls>,
    }

    struct Timeouts {
        read: String,
        dial: String,
        #[serde(rename = "TLSHandshake")]
        tls_handshake: String,
    }

    struct KeepAlive {
        /// Tuning without an effect.
        period: String,
        max_idle_conns_per_host: usize,
    }

    struct Server {
        id: String,
        #[serde(rename = "URL")]
        url: String,
    }

    /// Route to a backend.
    struct Frontend {
        id: String,
        route: String,
        r#type: String,
        backend_id: String,
        /// Of the frontends that match a request, one with the highest gets it.
        #[serde(skip_serializing_if = "Option::is_none")]
        priority: Option<i64>,
        settings: FrontendSettings,
    }

    struct FrontendSettings {
        limits: Limits,
        failover_predicate: String,
        /// Value of `X-Forwarded-Server`.
        hostname: String,
        trust_forward_header: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        pass_host_header: Option<bool>,
        /// `true` to keep no body of a request for a second attempt.
        #[serde(skip_serializing_if = "Not::not")]
        stream: bool,
        /// Name of the cookie that keeps a client with one server.
        #[serde(skip_serializing_if = "String::is_empty")]
        sticky_cookie: String,
        #[serde(rename = "HTTPS", skip_serializing_if = "Option::is_none")]
        https: Option<Https>,
        /// `true` if texts are sent with gzip.
        #[serde(skip_serializing_if = "Not::not")]
        compress: bool,
        /// HTML for browsers while no server answers.
        #[serde(skip_serializing_if = "String::is_empty")]
        down_page: String,
        /// Tuning without an effect: every piece is sent at once.
        #[serde(skip_serializing)]
        stream_flush_interval_nano_secs: i64,
    }

    struct Limits {
        max_mem_body_bytes: u64,
        max_body_bytes: u64,
    }

    /// Step before the requests of a frontend are forwarded.
    struct Middleware {
        id: String,
        priority: i64,
        r#type: String,
        /// Settings: see [`crate::wire::middlewares`].
        middleware: Value,
    }
}

/// Value of a key.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
pub(crate) enum Object {
    Host(Host),
    Listener(Listener),
    Backend(Backend),
    Server(Server),
    Frontend(Frontend),
    Middleware(Middleware),
    Issuer(Issuer),
    Certificate(CertificateRecord),
    Challenge(Challenge),
}

impl Object {
    pub(crate) fn decode(kind: Kind, value: Value) -> Result<Self, json::JsonError> {
        match kind {
            Kind::Host => json::decode(value).map(Self::Host),
            Kind::Listener => json::decode(value).map(Self::Listener),
            Kind::Backend => json::decode(value).map(Self::Backend),
            Kind::Server => json::decode(value).map(Self::Server),
            Kind::Frontend => json::decode(value).map(Self::Frontend),
            Kind::Middleware => json::decode(value).map(Self::Middleware),
            Kind::Issuer => json::decode(value).map(Self::Issuer),
            Kind::Certificate => json::decode(value).map(Self::Certificate),
            Kind::Challenge => json::decode(value).map(Self::Challenge),
        }
    }

    pub(crate) const fn id_mut(&mut self) -> &mut String {
        match self {
            Self::Host(Host { name: id, .. })
            | Self::Listener(Listener { id, .. })
            | Self::Backend(Backend { id, .. })
            | Self::Server(Server { id, .. })
            | Self::Frontend(Frontend { id, .. })
            | Self::Middleware(Middleware { id, .. })
            | Self::Issuer(Issuer { id, .. })
            | Self::Certificate(CertificateRecord { name: id, .. })
            | Self::Challenge(Challenge { id, .. }) => id,
        }
    }

    /// Returns a copy without private keys and passwords.
    pub(crate) fn public(&self) -> Self {
        let mut copy = self.clone();
        match &mut copy {
            Self::Host(host) => host.settings.key_pair = Value::Null,
            Self::Certificate(record) => record.key_pair = Value::Null,
            Self::Middleware(Middleware { middleware: Value::Object(fields), .. }) => {
                fields.retain(|name, _| !matches!(name.as_str(), "Password" | "Pass"));
                let users = fields.get_mut("Users").and_then(Value::as_array_mut);
                for line in users.into_iter().flatten() {
                    *line = line.as_str().and_then(|line| line.split(':').next()).into();
                }
            }
            Self::Listener(_)
            | Self::Backend(_)
            | Self::Server(_)
            | Self::Frontend(_)
            | Self::Middleware(_)
            | Self::Issuer(_)
            | Self::Challenge(_) => {}
        }
        copy
    }
}

impl Host {
    /// Returns the name that its certificate must have. That of the default host may be any.
    pub(crate) fn own_name(&self) -> Option<&str> {
        (!self.settings.default).then_some(&self.name)
    }
}
