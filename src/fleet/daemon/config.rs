//! Settings of fleetd from `fleet.conf` and `FLEET_*` environment variables.
//!
//! The environment wins over the file. Each setting is validated here, once. As in CoreOS's fleet, most
//! mistakes do not stop the daemon: it warns, and uses the default. The exceptions are settings whose
//! default could do harm: `agent_ttl`, `failover_after`, `etcd_servers`, `systemd_user` and `listen_…`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use base::exit::Hint;
use base::go_duration;
use base::http::client::Login;
use base::http::guard::PortSettings;
use base::net::tls::{KeyPair, TlsFiles};
use base::url::Url;
use fleet_api::wire::api;
use rpc::wire::prefixes::FLEET;

/// Default configuration file, which may be missing.
pub const FILE: &str = "/etc/fleet/fleet.conf";
/// Prefix of the environment variables.
pub const ENVIRONMENT: &str = "FLEET_";
/// Default directory for unit files.
pub const UNITS_DIRECTORY: &str = "/run/fleet/units/";
/// Default URLs of the store: a local member or proxy, at the new and the old port.
const SERVERS: [&str; 2] = ["http://127.0.0.1:2379", "http://127.0.0.1:4001"];
/// Default address of the name server. The image's resolver asks there.
const DNS_ADDRESS: &str = "127.0.0.1:4053";

/// Default number of machines above which each agent follows only its own units.
const FEEDS_ABOVE: usize = 32;

/// Shortest TTL of a machine. The store counts whole seconds and expires keys twice a second.
const TTL_MIN: Duration = Duration::from_secs(1);

/// Names of all settings.
pub const KEYS: [&str; 30] = [
    "verbosity",
    "etcd_servers",
    "etcd_username",
    "etcd_password",
    "etcd_keyfile",
    "etcd_certfile",
    "etcd_cafile",
    "etcd_key_prefix",
    "etcd_request_timeout",
    "engine_reconcile_interval",
    "public_ip",
    "metadata",
    "agent_ttl",
    "units_directory",
    "systemd_user",
    "token_limit",
    "enable_grpc",
    "disable_engine",
    "disable_watches",
    "verify_units",
    "authorized_keys_file",
    "listen_certfile",
    "listen_keyfile",
    "listen_cafile",
    "listen_clients",
    "listen_to_anybody",
    "dns_address",
    "feeds_above",
    "isolate_stacks",
    "failover_after",
];

/// Default of `failover_after`. A machine may pause for 5 s, as in a live migration.
const FAILOVER_AFTER: Duration = Duration::from_secs(6);

/// Returns the names of the environment variables.
pub fn variables() -> impl Iterator<Item = String> {
    KEYS.into_iter().map(variable)
}

fn variable(key: &str) -> String {
    format!("{ENVIRONMENT}{}", key.to_ascii_uppercase())
}

/// Valid configuration.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// Log level: 0, 1 or 2.
    pub verbosity: u8,
    /// URLs of the store.
    pub etcd_servers: Vec<String>,
    /// Files for TLS with the store.
    pub etcd_tls: TlsFiles,
    /// Name and password of a user of the store.
    pub etcd_user: Option<Login>,
    /// Path of fleet's keys in the store.
    pub key_prefix: String,
    /// Timeout for a request to the store.
    pub request_timeout: Duration,
    pub engine_reconcile_interval: Duration,
    /// Address of this machine to publish.
    pub public_ip: Option<String>,
    /// Metadata of this machine.
    pub metadata: BTreeMap<String, String>,
    /// Time until an unreachable machine counts as dead.
    pub agent_ttl: Duration,
    /// Silence of another machine after which this one testifies against it; `None` if it does not probe.
    pub failover_after: Option<Duration>,
    /// Directory for unit files.
    pub units_directory: PathBuf,
    /// `true` for the service manager of the user.
    pub systemd_user: bool,
    /// Items on a page of the API.
    pub token_limit: u16,
    /// `true` if this machine never becomes the leader.
    pub disable_engine: bool,
    /// Address of the name server; `None` if it is off.
    pub dns_address: Option<SocketAddr>,
    /// Number of machines above which this engine writes feeds.
    pub feeds_above: usize,
    /// `true` if new stacks are isolated, unless the cluster has that setting.
    pub isolates_stacks: bool,
    /// Access to the API over TCP.
    pub port: PortSettings,
}

/// Configuration is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("{file} line {line}: `{text}` is not a setting such as `key=value`")]
    Syntax {
        file: String,
        /// Line number, from 1.
        line: usize,
        text: String,
    },
    #[error("{place}: fleetd has no setting `{key}`")]
    UnknownKey {
        /// File and line, or the environment variable.
        place: String,
        key: String,
    },
    #[error("{place}: `{key}={value}` is not {wanted}")]
    BadValue {
        /// File and line, or the environment variable.
        place: String,
        key: String,
        value: String,
        wanted: &'static str,
    },
}

impl Hint for ConfigError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::UnknownKey { key, .. } => {
                similar_key(key).map(|known| format!("did you mean `{known}`?"))
            }
            Self::Syntax { .. } | Self::BadValue { .. } => None,
        }
    }
}

fn similar_key(key: &str) -> Option<&'static str> {
    let alike =
        |known: &&&str| known.contains(key) || key.contains(**known) || known[1..] == key[1..];
    if key.len() < 2 || !key.is_ascii() {
        return None;
    }
    KEYS.iter().find(alike).copied()
}

/// Value and its location.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Setting {
    place: String,
    key: &'static str,
    value: String,
}

/// Configuration and warnings for the operator.
pub type Read = (Config, Vec<String>);

/// Parses the file, given by name and content, and the environment.
pub fn read(
    file: Option<(&str, &str)>,
    environment: &BTreeMap<String, String>,
) -> Result<Read, ConfigError> {
    let mut settings = BTreeMap::new();
    let mut warnings = Warnings::default();
    if let Some((name, text)) = file {
        for (at, line) in text.lines().enumerate() {
            match setting_of_line(name, at + 1, line) {
                Ok(setting) => settings.extend(setting.map(|setting| (setting.key, setting))),
                Err(error) if is_harmless_line(&error) => warnings.ignore(&error),
                Err(error) => return Err(error),
            }
        }
    }
    for key in KEYS {
        let name = variable(key);
        if let Some(value) = environment.get(&name) {
            let place = format!("environment variable {name}");
            settings.insert(key, Setting { place, key, value: unquoted(value).to_owned() });
        }
    }
    build(&settings, warnings)
}

/// Returns `true` for a section or an unknown key. A misspelled `listen_…` could open the API.
fn is_harmless_line(error: &ConfigError) -> bool {
    match error {
        ConfigError::Syntax { text, .. } => text.starts_with('[') && text.ends_with(']'),
        ConfigError::UnknownKey { key, .. } => !key.to_ascii_lowercase().starts_with("listen"),
        ConfigError::BadValue { .. } => false,
    }
}

/// Warnings for the operator.
#[derive(Debug, Default)]
struct Warnings(Vec<String>);

impl Warnings {
    fn ignore(&mut self, error: &ConfigError) {
        let hint = error.hint().map_or_default(|hint| format!(" ({hint})"));
        self.0.push(format!("{error}; ignored{hint}"));
    }

    /// Returns the value of a setting; `None` if it is missing or invalid.
    fn value<T>(&mut self, parsed: Option<Result<T, ConfigError>>) -> Option<T> {
        parsed?.inspect_err(|error| self.ignore(error)).ok()
    }
}

fn setting_of_line(file: &str, line: usize, text: &str) -> Result<Option<Setting>, ConfigError> {
    let trimmed = text.trim_start_matches('\u{feff}').trim();
    if trimmed.is_empty() || trimmed.starts_with(['#', ';']) {
        return Ok(None);
    }
    let (key, value) = trimmed.split_once('=').ok_or_else(|| ConfigError::Syntax {
        file: file.to_owned(),
        line,
        text: trimmed.to_owned(),
    })?;
    let key = key.trim();
    let place = format!("{file} line {line}");
    match KEYS.iter().find(|known| **known == key) {
        Some(key) => {
            Ok(Some(Setting { place, key, value: base::env_file::value(value).to_owned() }))
        }
        None => Err(ConfigError::UnknownKey { place, key: key.to_owned() }),
    }
}

/// Removes surrounding blanks and quotes.
fn unquoted(value: &str) -> &str {
    let value = value.trim();
    ['"', '\''].into_iter().find_map(|quote| value.strip_circumfix(quote, quote)).unwrap_or(value)
}

impl Setting {
    fn bad(&self, wanted: &'static str) -> ConfigError {
        let place = self.place.clone();
        let key = self.key.to_owned();
        let value = self.value.clone();
        ConfigError::BadValue { place, key, value, wanted }
    }

    fn flag(&self) -> Result<bool, ConfigError> {
        match self.value.to_ascii_lowercase().as_str() {
            "true" | "1" | "t" | "y" | "yes" | "on" => Ok(true),
            "false" | "0" | "f" | "n" | "no" | "off" | "" => Ok(false),
            _ => Err(self.bad("`true` or `false`")),
        }
    }

    fn number<T: std::str::FromStr>(&self, wanted: &'static str) -> Result<T, ConfigError> {
        self.value.trim().parse().map_err(|_| self.bad(wanted))
    }

    fn seconds(&self) -> Result<Duration, ConfigError> {
        let wanted = "a number of seconds such as `2.0`";
        let seconds = self.number(wanted)?;
        let time = Duration::try_from_secs_f64(seconds).map_err(|_| self.bad(wanted))?;
        if time.is_zero() { Err(self.bad("more than 0 seconds")) } else { Ok(time) }
    }

    fn time(&self) -> Result<Duration, ConfigError> {
        let time = go_duration::parse(self.value.trim())
            .ok_or_else(|| self.bad("a duration such as `30s`"))?;
        if time < TTL_MIN { Err(self.bad("at least `1s`")) } else { Ok(time) }
    }

    /// Parses `["a","b"]` or `a,b`.
    fn list(&self) -> Vec<String> {
        let inner = self.value.trim().trim_start_matches('[').trim_end_matches(']');
        let items = inner.split(',').map(|item| unquoted(item).to_owned());
        items.filter(|item| !item.is_empty()).collect()
    }

    fn servers(&self) -> Result<Vec<String>, ConfigError> {
        let servers = self.list();
        let good = |server: &String| server.parse::<Url>().is_ok();
        if servers.is_empty() || !servers.iter().all(good) {
            return Err(
                self.bad("a list of URLs such as `http://127.0.0.1:2379,http://10.0.0.2:2379`")
            );
        }
        Ok(servers)
    }

    /// Parses `a=1,b=2`, and skips other items.
    fn pairs(&self, warnings: &mut Warnings) -> BTreeMap<String, String> {
        let pair = |item: String| match item.split_once('=') {
            Some((key, value)) if !key.trim().is_empty() => {
                Ok((key.trim().to_owned(), value.trim().to_owned()))
            }
            _ => Err(Self { value: item, ..self.clone() }.bad("a pair such as `region=eu`")),
        };
        self.list().into_iter().filter_map(|item| warnings.value(Some(pair(item)))).collect()
    }
}

fn build(
    settings: &BTreeMap<&'static str, Setting>,
    mut warnings: Warnings,
) -> Result<Read, ConfigError> {
    let get = |key: &str| settings.get(key).filter(|setting| !setting.value.trim().is_empty());
    let [request_timeout, interval] = ["etcd_request_timeout", "engine_reconcile_interval"]
        .map(|key| warnings.value(get(key).map(Setting::seconds)));
    let [disable_engine, grpc, no_watches, verifies, isolates_stacks] =
        ["disable_engine", "enable_grpc", "disable_watches", "verify_units", "isolate_stacks"]
            .map(|key| warnings.value(get(key).map(Setting::flag)).unwrap_or(false));
    let text = |key: &str| get(key).map(|setting| setting.value.clone());
    let limit = "a number of items from 1 to 65535";
    let config = Config {
        verbosity: warnings
            .value(get("verbosity").map(|setting| setting.number("0, 1 or 2")))
            .unwrap_or(0),
        etcd_servers: get("etcd_servers")
            .map_or_else(|| Ok(SERVERS.map(str::to_owned).into()), Setting::servers)?,
        etcd_tls: TlsFiles {
            authorities: text("etcd_cafile"),
            certificate: text("etcd_certfile"),
            key: text("etcd_keyfile"),
        },
        etcd_user: text("etcd_username").map(|user| Login::Password {
            user,
            password: text("etcd_password").unwrap_or_default(),
        }),
        key_prefix: text("etcd_key_prefix").unwrap_or_else(|| format!("{FLEET}/")),
        request_timeout: request_timeout.unwrap_or(Duration::from_secs(1)),
        engine_reconcile_interval: interval.unwrap_or(Duration::from_secs(2)),
        public_ip: text("public_ip"),
        metadata: get("metadata").map_or_default(|setting| setting.pairs(&mut warnings)),
        agent_ttl: get("agent_ttl").map_or(Ok(Duration::from_secs(30)), Setting::time)?,
        failover_after: failover_after(&get)?,
        units_directory: text("units_directory")
            .map_or_else(|| PathBuf::from(UNITS_DIRECTORY), PathBuf::from),
        systemd_user: get("systemd_user").map_or(Ok(false), Setting::flag)?,
        token_limit: warnings
            .value(get("token_limit").map(|setting| setting.number(limit)))
            .map_or(api::PAGE_ITEMS, NonZeroU16::get),
        disable_engine,
        isolates_stacks,
        dns_address: match get("dns_address") {
            Some(setting) if setting.flag() == Ok(false) => None,
            setting => {
                let given = setting
                    .map(|setting| setting.number("an address such as `127.0.0.1:4053`, or `off`"));
                warnings.value(given).or_else(|| DNS_ADDRESS.parse().ok())
            }
        },
        feeds_above: warnings
            .value(get("feeds_above").map(|setting| setting.number("a number of machines")))
            .unwrap_or(FEEDS_ABOVE),
        port: port(&get)?,
    };
    let has_keys = get("authorized_keys_file").is_some();
    for (is_set, warning) in [
        (
            grpc,
            "`enable_grpc=true` has no effect: units are kept in the store, which is as fast here",
        ),
        (no_watches, "`disable_watches=true` has no effect: one watch feeds the whole daemon"),
        (verifies, "`verify_units` is deprecated and has no effect"),
        (has_keys, "`authorized_keys_file` is deprecated and has no effect"),
    ] {
        warnings.0.extend(is_set.then(|| warning.to_owned()));
    }
    Ok((config, warnings.0))
}

/// Reads that setting. An owner who has chosen `agent_ttl` has said how long a machine may be silent.
fn failover_after<'a>(
    get: &impl Fn(&str) -> Option<&'a Setting>,
) -> Result<Option<Duration>, ConfigError> {
    match get("failover_after") {
        Some(setting) if setting.flag() == Ok(false) => Ok(None),
        Some(setting) => setting.time().map(Some),
        None => Ok((get("etcd_certfile").is_some() && get("agent_ttl").is_none())
            .then_some(FAILOVER_AFTER)),
    }
}

/// Reads the settings of the API over TCP. `get` returns a setting that is not empty.
fn port<'a>(get: &impl Fn(&str) -> Option<&'a Setting>) -> Result<PortSettings, ConfigError> {
    let path = |key: &str| get(key).map(|setting| PathBuf::from(&setting.value));
    let identity = match (get("listen_certfile"), get("listen_keyfile")) {
        (None, None) => None,
        (Some(certificate), Some(key)) => {
            Some(KeyPair { certificate: (&certificate.value).into(), key: (&key.value).into() })
        }
        (Some(alone), None) => return Err(alone.bad("complete without `listen_keyfile`")),
        (None, Some(alone)) => return Err(alone.bad("complete without `listen_certfile`")),
    };
    if let (Some(alone), None) = (get("listen_cafile"), &identity) {
        return Err(alone.bad("of use without `listen_certfile`"));
    }
    Ok(PortSettings {
        role_authorities: None,
        revoked: None,
        identity,
        authorities: path("listen_cafile"),
        clients: path("listen_clients"),
        is_for_anybody: get("listen_to_anybody").map(Setting::flag).transpose()?,
        root: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_file(text: &str) -> Result<Read, String> {
        read(Some(("fleet.conf", text)), &BTreeMap::new()).map_err(|error| error.to_string())
    }

    #[test]
    fn empty_configuration_has_defaults() {
        let (config, warnings) = read(None, &BTreeMap::new()).unwrap();
        assert_eq!(config.etcd_servers, SERVERS);
        assert_eq!(config.key_prefix, "/_coreos.com/fleet/");
        assert_eq!(config.agent_ttl, Duration::from_secs(30));
        assert_eq!(config.engine_reconcile_interval, Duration::from_secs(2));
        assert_eq!((config.token_limit, warnings.len()), (100, 0));
    }

    #[test]
    fn file_of_the_original_is_read() {
        let (config, warnings) = from_file(
            "\u{feff}# comment\nverbosity=2 # more\netcd_servers=[\"http://a:4001\", \"http://b:4001\"]\n\
             metadata=\"region=us-west,az=1\"\npublic_ip=\"\"\nagent_ttl=\"1m30s\"\n\
             engine_reconcile_interval=2.5\nverify_units=true\nenable_grpc=true\n",
        )
        .unwrap();
        assert_eq!(config.etcd_servers, ["http://a:4001", "http://b:4001"]);
        assert_eq!(config.metadata["region"], "us-west");
        assert_eq!(config.public_ip, None);
        assert_eq!(config.agent_ttl, Duration::from_secs(90));
        assert_eq!(config.engine_reconcile_interval, Duration::from_millis(2500));
        assert_eq!(warnings.len(), 2);
    }

    #[test]
    fn environment_wins() {
        let environment =
            [("FLEET_PUBLIC_IP", "10.0.0.1"), ("FLEET_METADATA", "a=b"), ("HOME", "/")];
        let environment = environment.map(|(k, v)| (k.to_owned(), v.to_owned())).into();
        let (config, _) = read(Some(("f", "public_ip=1.1.1.1\n")), &environment).unwrap();
        assert_eq!(config.public_ip.as_deref(), Some("10.0.0.1"));
        assert_eq!(config.metadata["a"], "b");
    }

    #[test]
    fn mistakes_are_reported_with_their_place() {
        for (text, message) in [
            ("\nnonsense\n", "fleet.conf line 2: `nonsense` is not a setting such as `key=value`"),
            ("listen_client=/a\n", "fleet.conf line 1: fleetd has no setting `listen_client`"),
            ("agent_ttl=30\n", "fleet.conf line 1: `agent_ttl=30` is not a duration such as `30s`"),
            ("agent_ttl=10ms\n", "fleet.conf line 1: `agent_ttl=10ms` is not at least `1s`"),
            (
                "listen_certfile=a.pem\n",
                "fleet.conf line 1: `listen_certfile=a.pem` is not complete without `listen_keyfile`",
            ),
            (
                "listen_cafile=ca.pem\n",
                "fleet.conf line 1: `listen_cafile=ca.pem` is not of use without `listen_certfile`",
            ),
            (
                "systemd_user=maybe\n",
                "fleet.conf line 1: `systemd_user=maybe` is not `true` or `false`",
            ),
        ] {
            assert_eq!(from_file(text).unwrap_err(), message);
        }
    }

    #[test]
    fn harmless_mistakes_are_named_and_ignored() {
        let (config, warnings) = from_file(
            "[fleet]\netcd_server=http://a\nengine_reconcile_interval=fast\nmetadata=region,a=b\ntoken_limit=0\n",
        )
        .unwrap();
        assert_eq!(config, from_file("metadata=a=b").unwrap().0);
        let expected = [
            "1: `[fleet]` is not a setting such as `key=value`; ignored",
            "2: fleetd has no setting `etcd_server`; ignored (did you mean `etcd_servers`?)",
            "3: `engine_reconcile_interval=fast` is not a number of seconds such as `2.0`; ignored",
            "4: `metadata=region` is not a pair such as `region=eu`; ignored",
            "5: `token_limit=0` is not a number of items from 1 to 65535; ignored",
        ];
        assert_eq!(warnings, expected.map(|rest| format!("fleet.conf line {rest}")));
    }

    #[test]
    fn only_a_secured_machine_without_its_own_ttl_probes_by_default() {
        let seconds = |text: &str| {
            let (config, _) = read(Some(("fleet.conf", text)), &BTreeMap::new()).unwrap();
            config.failover_after.map(|time| time.as_secs())
        };
        let secured = |more| seconds(&format!("etcd_certfile=/a\n{more}"));

        assert_eq!((seconds(""), seconds("failover_after=9s")), (None, Some(9)));
        assert_eq!(["", "agent_ttl=5m", "failover_after=off"].map(secured), [Some(6), None, None]);
    }
}
