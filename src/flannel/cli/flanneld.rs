//! `flanneld`: the command line and the environment of the network daemon.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use regex::Regex;
use tokio_util::sync::CancellationToken;

use crate::daemon::firewall::FirewallSettings;
use crate::daemon::registry::LEASE_TTL;
use crate::daemon::remote::RemoteKeys;
use crate::daemon::server::{self, Server};
use crate::daemon::underlay::Choice;
use crate::daemon::{Config, Context, JoinedNetworks, Networks, serve, serve_networks};
use crate::echo::Icmp;
use crate::netlink::{Ports, Rtnetlink};
use crate::udp::TunUdpTunnels;
use crate::wire::{Dialect, NetworkConfig};
use base::cli::applet::Applet;
use base::cli::output::Output;
use base::cli::{daemon, endpoints, environment};
use base::clock::SystemClock;
use base::exit::Exit;
use base::go;
use base::host::{Host as _, Linux, process};
use base::http::client::{HttpClient, Login};
use base::http::listen;
use base::limits::STOP_GRACE;
use base::net::tls::{
    ClientRules, KeyPair, Protocols, ServerTls, ServerTlsOptions, TlsFiles, Trust,
};
use base::net::{Address, Incoming, Net, TokioNet};
use base::random::Random;
use base::tasks::Tasks;
use rpc::keys::Keys;
use rpc::keys_http::KeysClient;
use rpc::keys_v3::KeysV3;
use rpc::v3;
use rpc::wire::prefixes::NETWORK;

/// The entry in the table of applets.
pub const APPLET: Applet =
    Applet { name: NAME, about: ABOUT, command, run: |matches| Ok(run(matches)), ..Applet::PLAIN };

const NAME: &str = "flanneld";
const ABOUT: &str = "Connect the containers of all nodes in one network";

/// flannel version with the same keys and files.
const FLANNEL_VERSION: &str = "v0.7.1";

/// Longest margin of a renewal in minutes: a lease has a day.
const RENEW_MARGIN_MAX: u64 = 1439;

/// Flags that take a value, with their defaults and help texts. `*` marks one that may be repeated.
const VALUES: &[(&str, &str, &str, &str)] = &[
    (
        "etcd-endpoints",
        "URLS",
        "",
        "Store endpoints, separated by commas [default: http://127.0.0.1:2379,http://127.0.0.1:4001]",
    ),
    ("etcd-prefix", "KEY", NETWORK, "Directory of the network in the store"),
    ("etcd-cafile", "FILE", "", "Trusted CAs for the store's certificates"),
    ("etcd-certfile", "FILE", "", "Certificate to show to the store"),
    ("etcd-keyfile", "FILE", "", "Private key of the certificate"),
    ("etcd-username", "NAME", "", "User of the store"),
    ("etcd-password", "PASSWORD", "", "Password of the user"),
    ("remote-cafile", "FILE", "", "CAs for --remote, and for clients of --listen"),
    ("remote-certfile", "FILE", "", "Certificate for --remote and --listen"),
    ("remote-keyfile", "FILE", "", "Private key of the certificate"),
    (
        "etcd-api",
        "VERSION",
        "v2",
        "Keys that hold the network: `v2` as flannel 0.7, or `v3` as its successors",
    ),
    (
        "network",
        "NETWORK",
        "",
        "Configuration for a store that has none: its JSON, or only a network such as 10.42.0.0/16",
    ),
    (
        "iptables-forward-rules",
        "BOOL",
        "true",
        "Let the network's packets pass a firewall that drops forwarded ones",
    ),
    ("iptables-resync", "SECONDS", "5", "Time after which removed firewall rules are back"),
    ("listen", "ADDRESS", "", "Only serve the network to nodes that cannot reach the store"),
    ("remote", "ADDRESS", "", "Use the `flanneld --listen` at this address instead of the store"),
    ("networks", "NAMES", "", "Join several networks below --etcd-prefix, separated by commas"),
    ("subnet-dir", "DIR", "/run/flannel/networks", "Directory with a subnet file for each of them"),
    ("healthz-ip", "IP", "0.0.0.0", "Address for /healthz, /readyz and /metrics"),
    ("healthz-port", "PORT", "0", "Port for them; 0 for none"),
    (
        "iface",
        "*INTERFACE",
        "",
        "Name or address of the interface between the nodes [default: that of the default route]",
    ),
    ("iface-regex", "*PATTERN", "", "Pattern for its address or name; used if no --iface exists"),
    ("iface-can-reach", "IP", "", "Use the interface that reaches this address"),
    (
        "public-ip",
        "IP",
        "",
        "Address at which other nodes reach this one [default: that of the interface]",
    ),
    ("public-ipv6", "IP", "", "The same for IPv6"),
    (
        "subnet-file",
        "FILE",
        "/run/flannel/subnet.env",
        "File with the network of this node, for container engines",
    ),
    (
        "subnet-lease-renew-margin",
        "MINUTES",
        "60",
        "Time before its expiry at which the lease is renewed",
    ),
];

/// flannel flags without an effect here. Logs go to standard error.
const IGNORED: &[&str] = &["alsologtostderr", "logtostderr", "set-node-network-unavailable"];
const IGNORED_VALUES: &[&str] = &["log_backtrace_at", "log_dir", "stderrthreshold", "vmodule"];

/// flannel flags that are refused, by the reason.
const REFUSED: &[(&str, &[&str])] = &[(
    "Kubernetes is not supported",
    &["kube-annotation-prefix", "kube-api-url", "kubeconfig-file", "net-config-path"],
)];

fn command() -> Command {
    let value = |(name, placeholder, default, help): &(
        &'static str,
        &'static str,
        &'static str,
        &'static str,
    )| {
        let arg = Arg::new(*name).long(*name).help(*help);
        let arg = match placeholder.strip_prefix('*') {
            Some(placeholder) => arg.value_name(placeholder).action(ArgAction::Append),
            None => arg.value_name(*placeholder),
        };
        if default.is_empty() { arg } else { arg.default_value(*default) }
    };
    let switch = |name: &'static str, help: &'static str| {
        Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
    };
    let hidden = |name: &'static str| Arg::new(name).long(name).hide(true);
    Command::new(NAME)
        .about(ABOUT)
        .long_about(
            "Connect the containers of all nodes in one network.\n\n\
             The network is described in the store:\n\
             `etcdctl set /coreos.com/network/config '{\"Network\":\"10.42.0.0/16\"}'`. Each flag \
             can be given as an environment variable too: --ip-masq is FLANNELD_IP_MASQ=true.",
        )
        .disable_version_flag(true)
        .args(VALUES.iter().map(value))
        .arg(switch("ip-masq", "Masquerade packets that leave the network"))
        .arg(switch(
            "ip-masq-fully-random-disable",
            "Keep the source ports of masqueraded connections if possible",
        ))
        .arg(switch(
            "apply-changes",
            "Apply a changed configuration at once, without `flannel apply`",
        ))
        .arg(switch("watch-networks", "Join all networks below --etcd-prefix, also new ones"))
        .arg(switch("kube-subnet-mgr", "Not supported").hide(true))
        .args(IGNORED.iter().map(|name| switch(name, "Has no effect").hide(true)))
        .args(IGNORED_VALUES.iter().map(|name| hidden(name)))
        .args(REFUSED.iter().flat_map(|(_, names)| *names).map(|name| hidden(name)))
        .arg(switch("version", "Print the version and exit"))
        .arg(
            Arg::new("v")
                .long("v")
                .short('v')
                .value_name("LEVEL")
                .default_value("0")
                .value_parser(clap::value_parser!(u8))
                .help("More messages from level 1 on"),
        )
}

/// Values from the command line, else from the environment.
struct Settings<'a>(&'a ArgMatches);

/// Returns the environment variable of a flag.
fn variable_of(flag: &str) -> String {
    format!("FLANNELD_{}", flag.to_ascii_uppercase().replace('-', "_"))
}

impl Settings<'_> {
    fn all(&self, name: &str) -> Vec<String> {
        let given = self.0.value_source(name) == Some(clap::parser::ValueSource::CommandLine);
        let variable = variable_of(name);
        if !given && let Some(value) = environment::variable(&variable) {
            return vec![value];
        }
        self.0.get_many::<String>(name).into_iter().flatten().cloned().collect()
    }

    fn one(&self, name: &str) -> String {
        self.all(name).pop().unwrap_or_default()
    }

    /// Returns a parsed value; `None` if there is none.
    fn parsed<T: std::str::FromStr>(&self, name: &str, needed: &str) -> Result<Option<T>, String> {
        let text = self.one(name);
        if text.is_empty() {
            return Ok(None);
        }
        text.parse().map(Some).map_err(|_| format!("`--{name}={text}` is not {needed}"))
    }

    fn switch(&self, name: &str) -> Result<bool, String> {
        if self.0.get_flag(name) {
            return Ok(true);
        }
        let variable = variable_of(name);
        let Some(text) = environment::variable(&variable) else { return Ok(false) };
        go::boolean(&text).ok_or_else(|| format!("`{variable}={text}` is not `true` or `false`"))
    }

    fn firewall(&self) -> Result<FirewallSettings, String> {
        let (text, default) = (self.one("iptables-forward-rules"), FirewallSettings::default());
        let forwards = if text.is_empty() { Some(true) } else { go::boolean(&text) };
        let forwards = forwards
            .ok_or_else(|| format!("`--iptables-forward-rules={text}` is not `true` or `false`"))?;
        let seconds = self.parsed::<u32>("iptables-resync", "a number of seconds")?;
        let keeps_ports = self.switch("ip-masq-fully-random-disable")?;
        Ok(FirewallSettings {
            isolated: None,
            masquerade: self.switch("ip-masq")?,
            ports: if keeps_ports { Ports::Kept } else { Ports::Random },
            forwards,
            period: seconds
                .map_or(default.period, |seconds| Duration::from_secs(seconds.max(1).into())),
        })
    }

    /// Returns the JSON of `--network`.
    fn initial_network(&self) -> Result<Option<String>, String> {
        let text = match self.one("network").trim() {
            "" => return Ok(None),
            json if json.starts_with('{') => json.to_owned(),
            network => serde_json::json!({ "Network": network }).to_string(),
        };
        if let Some(other) = ["remote", "listen"].iter().find(|other| !self.one(other).is_empty()) {
            return Err(format!("`--network` cannot be used with `--{other}`"));
        }
        if self.networks()?.is_some() {
            return Err("`--network` describes one network only".to_owned());
        }
        NetworkConfig::parse(&text).map_err(|error| format!("`--network` is invalid: {error}"))?;
        Ok(Some(text))
    }

    /// Returns an error for a flag that would change the result, but cannot be used here.
    fn check(&self) -> Result<(), String> {
        for (why, names) in REFUSED {
            if let Some(name) = names.iter().find(|name| !self.one(name).is_empty()) {
                return Err(format!("`--{name}`: {why}"));
            }
        }
        if self.switch("kube-subnet-mgr")? {
            return Err("`--kube-subnet-mgr`: Kubernetes is not supported".to_owned());
        }
        Ok(())
    }

    /// Returns the address for health checks.
    fn health(&self) -> Result<Option<SocketAddr>, String> {
        let ip = self.parsed::<IpAddr>("healthz-ip", "an address")?;
        let port = self.parsed::<u16>("healthz-port", "a port")?.unwrap_or_default();
        let ip = ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
        Ok((port != 0).then(|| SocketAddr::new(ip, port)))
    }

    /// Returns the networks, if there are several.
    fn networks(&self) -> Result<Option<Networks>, String> {
        let names = self.one("networks");
        let names = names.split(',').map(str::trim).filter(|name| !name.is_empty());
        let names: BTreeSet<_> = names.map(str::to_owned).collect();
        let follow = self.switch("watch-networks")?;
        let folder = self.one("subnet-dir").into();
        Ok((follow || !names.is_empty()).then_some(Networks { names, follow, folder }))
    }

    /// Returns the files for TLS with the store, or with the server of `--remote`.
    fn tls(&self, server: &str) -> TlsFiles {
        let file =
            |name| Some(self.one(&format!("{server}-{name}"))).filter(|path| !path.is_empty());
        TlsFiles {
            authorities: file("cafile"),
            certificate: file("certfile"),
            key: file("keyfile"),
        }
    }

    /// Returns TLS for the clients of `--listen`, if it has a certificate.
    fn served_tls(&self) -> Result<Option<ServerTls>, String> {
        let files = self.tls("remote");
        let (Some(certificate), Some(key)) = (files.certificate, files.key) else {
            return Ok(None);
        };
        let options = ServerTlsOptions {
            identity: KeyPair { certificate: certificate.into(), key: key.into() },
            clients: files.authorities.map(ClientRules::of),
            protocols: Protocols::default(),
            alpn: &[],
        };
        ServerTls::new(options).map(Some).map_err(|error| format!("cannot serve TLS: {error}"))
    }

    /// Returns the settings for TLS and for a user. `remote` is true for a client of `--remote`.
    fn security(&self, remote: bool) -> Result<Security, String> {
        let tls = self.tls(if remote { "remote" } else { "etcd" });
        let secured = tls.secure(Arc::new(TokioNet::default()), Trust::Known);
        Ok(Security {
            secured: secured.map_err(|error| format!("cannot use the certificates: {error}"))?,
            served_tls: self.served_tls()?,
            user: self.user(),
        })
    }

    /// Returns the name and the password of a user of the store.
    fn user(&self) -> Option<(String, String)> {
        let name = self.one("etcd-username");
        (!name.is_empty()).then(|| (name, self.one("etcd-password")))
    }

    fn config(&self) -> Result<Config, String> {
        let patterns = self.all("iface-regex").into_iter();
        let patterns = patterns.map(|text| {
            Regex::new(&text).map_err(|_| format!("`--iface-regex={text}` is not a pattern"))
        });
        let margin = self.parsed::<u64>("subnet-lease-renew-margin", "a number of minutes")?;
        let margin = margin.unwrap_or_default();
        if !(1..=RENEW_MARGIN_MAX).contains(&margin) {
            return Err(format!(
                "`--subnet-lease-renew-margin={margin}` is not between 1 and {RENEW_MARGIN_MAX}"
            ));
        }
        let public_ip: Option<Ipv4Addr> = self.parsed("public-ip", "an IPv4 address")?;
        let public_ipv6 = self.parsed("public-ipv6", "an IPv6 address")?;
        let published = public_ip.map(IpAddr::V4).into_iter().chain(public_ipv6.map(IpAddr::V6));
        Ok(Config {
            prefix: self.one("etcd-prefix"),
            dialect: match &*self.one("etcd-api") {
                "v2" => Dialect::V2,
                "v3" => Dialect::V3,
                other => return Err(format!("`--etcd-api={other}` is not `v2` or `v3`")),
            },
            udp_device: "flannel0".to_owned(),
            wireguard_key: environment::variable("WIREGUARD_KEY_FILE")
                .unwrap_or_else(|| "/run/flannel/wgkey".to_owned())
                .into(),
            choice: Choice {
                interfaces: self.all("iface"),
                patterns: patterns.collect::<Result<_, _>>()?,
                reaches: self.parsed::<IpAddr>("iface-can-reach", "an address")?,
                published: published.collect(),
            },
            public_ip,
            public_ipv6,
            subnet_file: self.one("subnet-file").into(),
            firewall: self.firewall()?,
            initial_network: self.initial_network()?,
            applies_changes: self.switch("apply-changes")?,
            is_remote: !self.one("remote").is_empty(),
            lease_ttl: LEASE_TTL,
            renew_margin: Duration::from_mins(margin),
        })
    }
}

/// Protection of the connections.
struct Security {
    /// Network for calls to the store, or to the server of `--remote`.
    secured: Arc<dyn Net>,
    /// TLS for the clients of `--listen`.
    served_tls: Option<ServerTls>,
    /// Name and password of a user of the store.
    user: Option<(String, String)>,
}

fn run(matches: &ArgMatches) -> Exit {
    if matches.get_flag("version") {
        Output::of_process().line(FLANNEL_VERSION);
        return Exit::Ok;
    }
    let settings = Settings(matches);
    let refused = |why: String| {
        Output::of_process().complain(format_args!("{NAME}: {why}"));
        Exit::Usage
    };
    let parsed = settings
        .check()
        .and_then(|()| Ok((settings.config()?, settings.health()?, settings.networks()?)));
    let (config, health, networks) = match parsed {
        Ok(parsed) => parsed,
        Err(why) => return refused(why),
    };
    let urls = settings.one("etcd-endpoints");
    let urls = if urls.is_empty() { endpoints::DEFAULT } else { &urls };
    let Ok(endpoints) = endpoints::parse(urls) else {
        return refused(format!("`--etcd-endpoints={urls}` is not a list of URLs"));
    };
    let remote = settings.one("remote");
    let remote = match endpoints::parse(&remote) {
        Ok(servers) => servers.into_iter().next(),
        Err(_) => return refused(format!("`--remote={remote}` is not an address")),
    };
    if remote.is_some() && networks.is_some() {
        return refused("`--remote` serves one network only".to_owned());
    }
    let listen = match listen_address(&settings.one("listen")) {
        Ok(listen) => listen,
        Err(why) => return refused(why),
    };
    let Security { secured, served_tls, user } = match settings.security(remote.is_some()) {
        Ok(security) => security,
        Err(why) => return refused(why),
    };
    daemon::start_logging(if matches.get_one::<u8>("v") == Some(&0) {
        "info"
    } else {
        "info,flannel=debug,base=debug,rpc=debug"
    });
    if let Err(why) = process::use_small_pages() {
        tracing::debug!(%why, "this process may get more memory than it needs");
    }
    daemon::run(|stop| async move {
        let net: Arc<dyn Net> = Arc::new(TokioNet::default());
        let tasks = Tasks::default();
        let mut http = HttpClient::new(secured.clone());
        if let Some((name, password)) = user.as_ref().filter(|_| remote.is_none()) {
            http = http.with_user(name, password);
        }
        let keys: Arc<dyn Keys> = match (remote, config.dialect) {
            (Some(server), _) => Arc::new(RemoteKeys::new(http, server, "_")),
            (None, Dialect::V2) => Arc::new(KeysClient::new(http, endpoints)),
            (None, Dialect::V3) => {
                let names = endpoints.iter().map(ToString::to_string).collect::<Vec<_>>();
                let login = user.map(|(user, password)| Login::Password { user, password });
                let settings = v3::Settings { login, ..v3::Settings::of(endpoints) };
                let client = v3::Client::new(secured, tasks, settings);
                Arc::new(KeysV3::new(client, names.join(", ")))
            }
        };
        if let Some(address) = listen {
            let incoming = match net.bind(&address).await {
                Ok(incoming) => incoming,
                Err(why) => {
                    tracing::error!(%address, %why, "cannot serve the network");
                    return Exit::Failure;
                }
            };
            let incoming = match &served_tls {
                Some(tls) => tls.listen(incoming),
                None => incoming,
            };
            return serve_others(keys, &config, incoming, stop).await;
        }
        let machine_id = Linux::default().machine_id();
        let machine_id = machine_id.inspect_err(|why| {
            tracing::warn!(%why, "this machine has no id; another one with its address is not recognized");
        });
        let context = Context {
            keys,
            netlink: Arc::new(Rtnetlink),
            host: Arc::new(Linux::default()),
            udp: Arc::new(TunUdpTunnels),
            echo: Arc::new(Icmp),
            networks: JoinedNetworks::default(),
            machine_id: machine_id.ok(),
            random: Arc::new(Random::from_system()),
        };
        if let Some(networks) = networks {
            daemon::notify_ready();
            serve_networks(&config, &context, net, networks, stop).await;
        } else {
            let ready = |_: &_| daemon::notify_ready();
            serve(&config, &context, &*net, health, ready, stop).await;
        }
        Exit::Ok
    })
}

/// Parses the address of `--listen`, such as `:8080`.
fn listen_address(text: &str) -> Result<Option<Address>, String> {
    let text = text.trim_start_matches("http://");
    if text.is_empty() {
        return Ok(None);
    }
    let full = if text.starts_with(':') { format!("0.0.0.0{text}") } else { text.to_owned() };
    let address = full.parse().map(Address::Tcp);
    address.map(Some).map_err(|_| format!("`--listen={text}` is not an address such as `:8080`"))
}

/// Serves the network to nodes that cannot reach the store.
async fn serve_others(
    keys: Arc<dyn Keys>,
    config: &Config,
    incoming: Box<dyn Incoming>,
    stop: CancellationToken,
) -> Exit {
    let address = incoming.local();
    let server = Server {
        keys,
        prefix: format!("/{}", config.prefix.trim_matches('/')),
        clock: Arc::new(SystemClock),
        random: Random::from_system(),
    };
    let tasks = Tasks::default();
    listen::serve(incoming, server::router(server), &tasks);
    tracing::info!(%address, "serving the network to other nodes");
    daemon::notify_ready();
    stop.cancelled().await;
    if let Err(late) = tasks.drain(STOP_GRACE).await {
        tracing::warn!("{late}");
    }
    Exit::Ok
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(arguments: &[&str]) -> Result<Config, String> {
        let matches = command().try_get_matches_from([&[NAME], arguments].concat()).unwrap();
        Settings(&matches).config()
    }

    #[test]
    fn defaults_are_those_of_flannel() {
        let config = config(&[]).unwrap();
        assert_eq!(config.prefix, "/coreos.com/network");
        assert_eq!(config.subnet_file.to_str(), Some("/run/flannel/subnet.env"));
        assert_eq!(config.renew_margin, Duration::from_hours(1));
        assert_eq!(config.firewall, FirewallSettings::default());
        assert!(!config.applies_changes && config.choice.interfaces.is_empty());
    }

    #[test]
    fn flags_of_the_firewall_have_their_effect() {
        let flags = [
            "--iptables-forward-rules=False",
            "--iptables-resync=9",
            "--ip-masq",
            "--ip-masq-fully-random-disable",
        ];
        let period = Duration::from_secs(9);
        let expected = FirewallSettings {
            isolated: None,
            masquerade: true,
            ports: Ports::Kept,
            forwards: false,
            period,
        };
        assert_eq!(config(&flags).unwrap().firewall, expected);
    }

    #[test]
    fn network_is_json_or_an_address() {
        let json = r#"{"Network":"10.42.0.0/16"}"#;
        for given in [json, "10.42.0.0/16"] {
            assert_eq!(config(&["--network", given]).unwrap().initial_network.unwrap(), json);
        }
        assert!(config(&["--network=10.42"]).unwrap_err().starts_with("`--network` is invalid"));
        config(&["--network", json, "--watch-networks"]).unwrap_err();
    }

    #[test]
    fn flag_that_cannot_be_used_is_refused() {
        let check = |flag: &str| {
            let matches = command().try_get_matches_from([NAME, flag]).unwrap();
            Settings(&matches).check()
        };
        check("--logtostderr").unwrap();
        let refused = check("--kubeconfig-file=a").unwrap_err();
        assert_eq!(refused, "`--kubeconfig-file`: Kubernetes is not supported");
        check("--kube-subnet-mgr").unwrap_err();
    }

    #[test]
    fn address_may_have_no_host() {
        let all = "0.0.0.0:8080".parse().unwrap();
        assert_eq!(listen_address(":8080"), Ok(Some(Address::Tcp(all))));
        assert_eq!(listen_address(""), Ok(None));
        listen_address("8080").unwrap_err();
    }

    #[test]
    fn invalid_value_is_named() {
        for (flag, expected) in [
            ("--public-ip=x", "`--public-ip=x` is not an IPv4 address"),
            ("--iface-regex=(", "`--iface-regex=(` is not a pattern"),
            (
                "--subnet-lease-renew-margin=0",
                "`--subnet-lease-renew-margin=0` is not between 1 and 1439",
            ),
        ] {
            assert_eq!(config(&[flag]).unwrap_err(), expected);
        }
    }
}
