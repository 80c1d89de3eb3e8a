//! The global flags of `fleetctl`: the way to fleet and to the machines.

use std::io;
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Arg;

use crate::arguments::{ArgumentError, Arguments, switch, value};
use crate::shell::ssh::{self, Server, SshSettings};
use base::cli::go_flags;
use base::cli::local_store::LocalStore;
use base::go;
use base::net::tls::{Role, TlsFiles};
use base::url::{Origin, Url};
use fleet_api::wire::RegistryPaths;

/// Default endpoint.
const ENDPOINT: &str = "unix:///var/run/fleet.sock";
/// Default endpoints of `--driver=etcd`.
const STORE_ENDPOINTS: &str = "http://127.0.0.1:2379,http://127.0.0.1:4001";
/// Default timeout of a request. `fleetd` repeats a write for 10 s while the store elects a leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Default timeout of a login.
const SSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Default file with the keys of machines.
const KNOWN_HOSTS: &str = "~/.fleetctl/known_hosts";
/// Client ports of etcd, which fleet does not use.
const ETCD_PORTS: [u16; 2] = [2379, 4001];
/// Valid values of a timeout.
const SECONDS: &str = "a number of seconds such as `3.0`";

/// Kind of server at the endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Driver {
    /// `fleetd`.
    Api,
    /// The store, with this registry.
    Etcd(RegistryPaths),
}

/// Settings for every command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) driver: Driver,
    /// One endpoint; for the store also more.
    pub(crate) endpoints: Vec<Url>,
    pub(crate) deadline: Duration,
    pub(crate) tls: TlsFiles,
    /// File with a token.
    pub(crate) token: Option<PathBuf>,
    /// Server through which all connections go.
    pub(crate) tunnel: Option<Server>,
    pub(crate) ssh: SshSettings,
    /// Port of SSH on the machines.
    pub(crate) ssh_port: u16,
    /// Hints and warnings to print before the first request.
    pub(crate) notices: Vec<String>,
    /// Name of the context that has given the endpoints.
    pub(crate) context: Option<String>,
    /// `true` if the user has named no way to the cluster.
    is_default: bool,
}

impl Settings {
    /// Turns to the store of a context, unless the user has named a way. `needs_store` also takes the store of
    /// this machine. Call it outside of a runtime.
    pub(crate) fn complete(&mut self, needs_store: bool) -> io::Result<()> {
        let mut local = LocalStore::of_etcdctl();
        if self.is_default
            && (needs_store || local.is_context())
            && let Some((endpoints, tls)) = local.default_store()?
        {
            self.endpoints = endpoints;
            self.context = local.context().map(|context| context.name.clone());
            if !self.tls.are_given() {
                self.tls = tls;
            }
            if self.driver == Driver::Api {
                self.driver = Driver::Etcd(RegistryPaths::default());
            }
        }
        Ok(())
    }

    /// Returns `true` if the endpoints are those of a store with TLS.
    pub(crate) fn is_secured(&self) -> bool {
        self.driver != Driver::Api && self.endpoints[0].origin.is_encrypted()
    }

    /// Returns `true` if a member has to run the commands, since the client has the role `deploy`.
    pub(crate) fn delegates(&self) -> bool {
        self.tls.holder().is_some_and(|holder| holder.role == Some(Role::Deploy))
    }

    /// Returns `true` if nothing names a cluster, and this computer is no machine of one.
    pub(crate) fn is_adrift(&self) -> bool {
        let is_missing =
            |url: &Url| matches!(&url.origin, Origin::Unix { path, .. } if !path.exists());
        self.is_default && self.endpoints.iter().all(is_missing)
    }
}

pub(crate) fn global_flags() -> Vec<Arg> {
    let visible = [
        ("endpoint", "URL", &*format!("Where fleet is [default: {ENDPOINT}]")),
        ("request-timeout", "SECONDS", "How long one request may take [default: 15]"),
        ("driver", "NAME", "`API` asks fleet; `etcd` asks the store at the endpoint"),
        ("etcd-key-prefix", "PATH", "Place of fleet's keys, for the driver `etcd`"),
        ("ca-file", "FILE", "Authorities that fleet's certificate comes from"),
        ("cert-file", "FILE", "Certificate to show to fleet"),
        ("key-file", "FILE", "Private key of the certificate"),
        ("token-file", "FILE", "File with the token to show to fleet"),
        ("tunnel", "HOST[:PORT]", "Make all connections through SSH to this host"),
        ("ssh-username", "USER", "User for SSH [default: core]"),
        ("ssh-timeout", "SECONDS", "How long a login may take [default: 10]"),
        ("known-hosts-file", "FILE", &format!("Keys of hosts [default: {KNOWN_HOSTS}]")),
        ("strict-host-key-checking", "BOOL", "`false` accepts any key of a host"),
    ]
    .map(|(name, kind, help)| value(name).value_name(kind).help(help.to_owned()));
    visible
        .into_iter()
        .chain(["etcd-cafile", "etcd-certfile", "etcd-keyfile"].map(|name| value(name).hide(true)))
        .chain([switch("debug").help("Show where it asks"), switch("experimental-api").hide(true)])
        .map(|flag| flag.global(true).help_heading("Connection"))
        .chain([switch("version").short('v').help("Show the version")])
        .collect()
}

impl Arguments<'_> {
    pub(crate) fn settings(&self) -> Result<Settings, ArgumentError> {
        let driver = self.driver()?;
        let default = if driver == Driver::Api { ENDPOINT } else { STORE_ENDPOINTS };
        let list = self.text("endpoint").unwrap_or_else(|| default.to_owned());
        let count = if driver == Driver::Api { 1 } else { usize::MAX };
        let endpoints = list
            .split(',')
            .take(count)
            .map(|url| endpoint(url.trim()))
            .collect::<Result<Vec<_>, _>>()?;
        let deadline = self.parsed("request-timeout", SECONDS, seconds)?.unwrap_or(REQUEST_TIMEOUT);
        let first = &endpoints[0];
        let mut notices = Vec::new();
        if driver == Driver::Api {
            notices.extend(etcd_port_hint(first));
            if list.contains(',') {
                notices.push(format!(
                    "WARNING: multiple endpoints provided but only the first ({first}) is used"
                ));
            }
        }
        if self.is_set("debug") {
            notices.push(format!("DEBUG: fleet at {first}, {deadline:?} for each request"));
        }
        if self.is_set("sign") {
            notices.push("WARNING: fleet no longer signs units: `--sign` has no effect".to_owned());
        }
        let file = |name, old_name| self.text(name).or_else(|| self.text(old_name));
        let tls = TlsFiles {
            authorities: file("ca-file", "etcd-cafile"),
            certificate: file("cert-file", "etcd-certfile"),
            key: file("key-file", "etcd-keyfile"),
        };
        let tunnel = self.parsed("tunnel", "a host such as `node1` or `node1:22`", server)?;
        let ssh_port = self.parsed("ssh-port", "a port", |text| text.parse().ok())?;
        let is_default = self.text("endpoint").is_none()
            && tunnel.as_ref().is_none_or(|server| server.host.is_empty())
            && (driver != Driver::Api || self.text("driver").is_none());
        Ok(Settings {
            context: None,
            is_default,
            driver,
            endpoints,
            deadline,
            tls,
            token: self.text("token-file").map(PathBuf::from),
            tunnel: tunnel.filter(|server| !server.host.is_empty()),
            ssh: self.ssh_settings()?,
            ssh_port: ssh_port.unwrap_or(ssh::PORT),
            notices,
        })
    }

    fn driver(&self) -> Result<Driver, ArgumentError> {
        let paths = || self.text("etcd-key-prefix").as_deref().map_or_default(RegistryPaths::below);
        let driver = self.parsed("driver", "`API` or `etcd`", |name| match &*name.to_lowercase() {
            "api" => Some(Driver::Api),
            "etcd" => Some(Driver::Etcd(paths())),
            _ => None,
        });
        Ok(driver?.unwrap_or(Driver::Api))
    }

    fn ssh_settings(&self) -> Result<SshSettings, ArgumentError> {
        let is_strict =
            self.parsed("strict-host-key-checking", "`true` or `false`", go::boolean)?;
        let file = self.text("known-hosts-file").unwrap_or_else(|| KNOWN_HOSTS.to_owned());
        // Services have no `HOME`.
        let home = (self.environment)("HOME").unwrap_or_else(|| "/root".to_owned());
        let file =
            file.strip_prefix("~/").map_or_else(|| file.clone(), |rest| format!("{home}/{rest}"));
        Ok(SshSettings {
            user: self.text("ssh-username").unwrap_or_else(|| "core".to_owned()),
            agent: (self.environment)("SSH_AUTH_SOCK")
                .filter(|value| !value.is_empty())
                .map(PathBuf::from),
            forwards_agent: false,
            known_hosts: is_strict.unwrap_or(true).then(|| file.into()),
            deadline: self.parsed("ssh-timeout", SECONDS, seconds)?.unwrap_or(SSH_TIMEOUT),
        })
    }
}

/// Parses a host with an optional port.
fn server(text: &str) -> Option<Server> {
    let bare = |host: &str| host.trim_matches(['[', ']']).to_owned();
    match text.rsplit_once(':').filter(|_| bare(text).parse::<Ipv6Addr>().is_err()) {
        Some((host, port)) => Some(Server { host: bare(host), port: port.parse().ok()? }),
        None => Some(Server { host: bare(text), port: ssh::PORT }),
    }
}

fn endpoint(text: &str) -> Result<Url, ArgumentError> {
    let spelled = match text.strip_prefix("file://") {
        Some(path) => format!("unix://{path}"),
        None if text.contains("://") => text.to_owned(),
        None => format!("http://{text}"),
    };
    spelled.parse().map_err(ArgumentError::Endpoint)
}

/// Returns a hint if the port of the endpoint belongs to etcd.
fn etcd_port_hint(endpoint: &Url) -> Option<String> {
    match endpoint.origin {
        Origin::Tcp { port, .. } if ETCD_PORTS.contains(&port) => Some(format!(
            "hint: {endpoint} looks like etcd; fleetctl connects to fleet, by default at {ENDPOINT}"
        )),
        Origin::Tcp { .. } | Origin::Unix { .. } => None,
    }
}

/// Parses a number of seconds, or a duration in Go's format.
fn seconds(text: &str) -> Option<Duration> {
    let plain = text.parse::<f64>().ok().and_then(|secs| Duration::try_from_secs_f64(secs).ok());
    plain.or_else(|| go_flags::duration(text).ok()).filter(|time| !time.is_zero())
}
