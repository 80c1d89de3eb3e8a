//! Settings of the etcd daemon, parsed from its flags.
//!
//! A flag of a missing feature is refused by name. Otherwise a server that should be protected
//! would be open.

use std::path::PathBuf;
use std::time::Duration;

use crate::consensus::{AutoCompaction, ChangeRules};
use crate::daemon::config_error::{ConfigError, invalid};
use crate::daemon::discovery::Discovery;
use crate::daemon::discovery_v3::{self, V3Discovery};
use crate::daemon::flag::{Flag, FlagSupport, parts};
use crate::daemon::security::{self, Security};
use crate::daemon::supported_flags::{FLAGS, OLD_NAMES};
use crate::daemon::unsupported_flags::UNSUPPORTED;
use crate::daemon::users::{self, UserSettings};
use crate::limits::{QUOTA_BYTES, REQUEST_BYTES_SET_MAX};
use crate::proxy::config::ProxyConfig;
use crate::server::access::Access;
use crate::server::v3::Limits;
use base::go::boolean;
use base::go_duration;
use base::journal::Encoding;
use base::limits::HTTP2_STREAMS_MAX;
use base::missing::{Feature, Unsupported};
use base::net::srv::SrvDomain;
use base::url::Url;

pub fn supported() -> impl Iterator<Item = &'static Flag> {
    FLAGS.iter().chain(security::FLAGS).chain(users::FLAGS).chain(discovery_v3::FLAGS)
}

/// Returns all flags, including the unsupported ones.
pub fn all() -> impl Iterator<Item = &'static Flag> {
    supported().chain(UNSUPPORTED)
}

/// Source of the initial members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InitialMembers {
    /// List of members that is given to each of them.
    Static {
        /// Members, as `name=url` pairs separated by commas.
        cluster: String,
        /// Token that distinguishes the cluster from others with the same URLs.
        token: String,
    },
    /// Members that register with a discovery service.
    Discovery(Discovery),
    /// Members that the SRV records of a domain list.
    Srv {
        domain: SrvDomain,
        /// Token that distinguishes the cluster from others with the same URLs.
        token: String,
    },
}

impl InitialMembers {
    /// Returns the token that distinguishes the cluster from others.
    pub fn token(&self) -> &str {
        match self {
            Self::Static { token, .. } | Self::Srv { token, .. } => token,
            Self::Discovery(discovery) => discovery.token(),
        }
    }
}

/// Action if the discovered cluster is already full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiscoveryFallback {
    /// Run as a proxy.
    Proxy,
    /// Exit with an error.
    Exit,
}

/// Use of the other members in the data of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OtherMembers {
    /// The member continues with them.
    Keep,
    /// The member continues alone.
    Remove,
}

/// Times at which the members compare their data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Checks {
    /// `true` if the member compares its data with the others before it serves clients.
    pub at_start: bool,
    /// Interval of comparisons between all members; `None` if they are off.
    pub interval: Option<Duration>,
    /// Interval of looks for a compaction, which is followed by a comparison; `None` if they are off.
    pub compaction_interval: Option<Duration>,
}

/// Parsed and validated settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// Name of the member.
    pub name: String,
    pub data_dir: PathBuf,
    /// Directory for the log, if it is outside of the data directory.
    pub wal_dir: Option<PathBuf>,
    /// URLs to listen on for other members.
    pub listen_peer: Vec<Url>,
    pub listen_client: Vec<Url>,
    /// URLs that serve clients without gRPC. If there are any, the others serve only gRPC.
    pub listen_http: Vec<Url>,
    /// URLs that are published to other members.
    pub advertise_peer: Vec<String>,
    /// URLs that are published to clients.
    pub advertise_client: Vec<String>,
    /// Source of the initial members, for a data directory without a cluster.
    pub initial_members: InitialMembers,
    /// Names and addresses by which this member finds itself among those; empty if it is told its name.
    pub own_hosts: Vec<String>,
    /// Action if the discovered cluster is already full.
    pub discovery_fallback: DiscoveryFallback,
    /// Settings of a proxy, including the choice to run as one.
    pub proxy: ProxyConfig,
    /// `true` if the member joins a running cluster.
    pub joins: bool,
    /// Use of the other members in the data of this one.
    pub other_members: OtherMembers,
    /// `true` if the machine finds its place among the members by itself.
    pub heals: bool,
    /// Time without an answer after which a spare takes the place of a voter.
    pub replace_after: Duration,
    /// Settings for membership changes.
    pub change_rules: ChangeRules,
    /// Heartbeat interval in milliseconds.
    pub heartbeat_ms: u64,
    /// Election timeout in milliseconds.
    pub election_ms: u64,
    /// Limits of v3 requests.
    pub limits: Limits,
    /// Limit for the size of the v3 keys in bytes; `None` for no limit.
    pub quota_bytes: Option<u64>,
    /// Automatic compaction of the v3 keys; `None` if it is off.
    pub auto_compaction: Option<AutoCompaction>,
    /// `true` if the leader records the remaining time of long leases.
    pub lease_checkpoints: bool,
    /// Comparisons of the members' data.
    pub checks: Checks,
    /// TLS of all ports, and for calls to other members.
    pub security: Security,
    /// Passwords and tokens of users.
    pub users: UserSettings,
    /// Additional URLs that serve metrics and health only.
    pub listen_metrics: Vec<Url>,
    /// Allowed APIs, origins and hostnames of HTTP clients.
    pub access: Access,
    pub log_level: String,
    pub log_encoding: Encoding,
    /// Places of the log, as `--log-outputs` names them.
    pub log_outputs: Vec<String>,
    /// Given flags that have no effect, each with the reason.
    pub ignored: Ignored,
}

/// Flags without effect, each with the reason. That includes invalid values which earlier releases accepted.
pub type Ignored = Vec<(&'static str, &'static str)>;

impl Config {
    /// Returns the timeout for a client request: 5 s and two election timeouts, as in etcd.
    pub fn request_deadline(&self) -> Duration {
        Duration::from_secs(5) + Duration::from_millis(2 * self.election_ms)
    }
}

impl Config {
    /// Parses the settings. `given` returns the value of a flag or of its environment variable.
    pub fn read(given: impl Fn(&str) -> Option<String>) -> Result<Self, ConfigError> {
        let mut ignored = check_support(&given)?;
        let given = |name: &str| given(name).or_else(|| old_value(&given, name));
        let value = |name: &'static str| {
            let flag = supported().find(|flag| flag.name == name);
            let default = || flag.map_or("", |flag| flag.default).to_owned();
            match given(name) {
                Some(text) if flag.is_some_and(Flag::is_switch) => {
                    boolean(&text).map_or_else(default, |is_on| is_on.to_string())
                }
                given => given.unwrap_or_else(default),
            }
        };
        let proxy = ProxyConfig::read(value)?;
        let advertises = given("advertise-client-urls").is_some() || proxy.mode.is_some();
        if given("listen-client-urls").is_some() && !advertises {
            return Err(ConfigError::AdvertiseMissing);
        }
        if !value("own-hosts").is_empty() && value("initial-cluster").is_empty() {
            return Err(ConfigError::Incomplete { flag: "own-hosts", missing: "initial-cluster" });
        }
        let name = value("name");
        let data_dir = given("data-dir").unwrap_or_else(|| format!("{name}.etcd")).into();
        let advertise_peer =
            urls("initial-advertise-peer-urls", &value("initial-advertise-peer-urls"))?;
        let token = value("initial-cluster-token");
        let initial_members =
            initial_members(given, V3Discovery::read(value)?, &name, &advertise_peer, token)?;
        let joins = match value("initial-cluster-state").as_str() {
            "new" => false,
            "existing" => true,
            other => return Err(invalid("initial-cluster-state", other, "`new` or `existing`")),
        };
        let discovery_fallback = match value("discovery-fallback").as_str() {
            "proxy" => DiscoveryFallback::Proxy,
            "exit" => DiscoveryFallback::Exit,
            other => return Err(invalid("discovery-fallback", other, "`proxy` or `exit`")),
        };
        let heartbeat_ms = number("heartbeat-interval", &value("heartbeat-interval"))?;
        let election_ms = number("election-timeout", &value("election-timeout"))?;
        if election_ms < 5 * heartbeat_ms || election_ms > 50_000 {
            let wanted = "at least five heartbeat intervals and at most 50000";
            return Err(invalid("election-timeout", &election_ms.to_string(), wanted));
        }
        let names = |name| parts(&value(name)).map(str::to_owned).collect();
        let access = Access {
            origins: names("cors"),
            hosts: names("host-whitelist"),
            is_v2_off: is_deprecated(&value("v2-deprecation"))? || value("enable-v2") == "false",
            is_gateway_off: value("enable-grpc-gateway") == "false",
            status_needs_user: value("auth-for-status") == "true",
        };
        let gates = Gates::read(value)?;
        let listen_http = parsed("listen-client-http-urls", &value("listen-client-http-urls"))?;
        let listen_peer = listeners("listen-peer-urls", &value("listen-peer-urls"))?;
        let listen_client = listeners("listen-client-urls", &value("listen-client-urls"))?;
        Ok(Self {
            heals: heals(value, &proxy)?,
            data_dir,
            wal_dir: given("wal-dir").filter(|path| !path.is_empty()).map(PathBuf::from),
            security: Security::read(
                value,
                &[&listen_client[..], &listen_http].concat(),
                &listen_peer,
            )?,
            users: UserSettings::read(value)?,
            listen_peer,
            listen_client,
            listen_http,
            advertise_peer,
            advertise_client: urls("advertise-client-urls", &value("advertise-client-urls"))?,
            initial_members,
            own_hosts: names("own-hosts"),
            discovery_fallback,
            proxy,
            joins,
            other_members: match value("force-new-cluster").as_str() {
                "true" => OtherMembers::Remove,
                _ => OtherMembers::Keep,
            },
            replace_after: replace_after(value)?,
            change_rules: change_rules(value, &mut ignored),
            lease_checkpoints: gates.lease_checkpoints,
            checks: checks(value, gates)?,
            limits: limits(value)?,
            listen_metrics: parsed("listen-metrics-urls", &value("listen-metrics-urls"))?,
            access,
            heartbeat_ms,
            election_ms,
            quota_bytes: quota("quota-backend-bytes", &value("quota-backend-bytes"))?,
            auto_compaction: auto_compaction(
                &value("auto-compaction-mode"),
                &value("auto-compaction-retention"),
            )?,
            log_level: log_level(value),
            log_encoding: log_encoding(value, &mut ignored),
            log_outputs: names("log-outputs"),
            ignored,
            name,
        })
    }
}

/// Refuses flags of missing features and switches that are neither on nor off. Returns the given flags
/// that have no effect.
fn check_support(given: impl Fn(&str) -> Option<String>) -> Result<Ignored, ConfigError> {
    let mut ignored = Vec::new();
    for flag in all() {
        let Some(value) = given(flag.name) else { continue };
        match flag.support {
            FlagSupport::Used
                if flag.is_switch() && !value.is_empty() && boolean(&value).is_none() =>
            {
                return Err(invalid(flag.name, &value, "`true` or `false`"));
            }
            FlagSupport::Used => {}
            FlagSupport::NoEffect(why) => ignored.push((flag.name, why)),
            FlagSupport::Unsupported(_) if needs_no_feature(&value) => {}
            FlagSupport::Unsupported(feature) => {
                return Err(Unsupported::new(format!("--{}", flag.name), feature).into());
            }
        }
    }
    Ok(ignored)
}

fn needs_no_feature(value: &str) -> bool {
    boolean(value) == Some(false) || ["", "off"].contains(&value)
}

/// Returns the value that is given under the old name of a flag.
fn old_value(given: impl Fn(&str) -> Option<String>, name: &str) -> Option<String> {
    let (_, old) = OLD_NAMES.iter().find(|(new, _)| *new == name)?;
    given(old)
}

fn initial_members(
    given: impl Fn(&str) -> Option<String>,
    store: Option<V3Discovery>,
    name: &str,
    advertise_peer: &[String],
    token: String,
) -> Result<InitialMembers, ConfigError> {
    let set = |name| given(name).filter(|value| !value.is_empty());
    let sources = ["initial-cluster", "discovery", "discovery-srv", "discovery-token"];
    if sources.into_iter().filter_map(set).count() > 1 {
        return Err(ConfigError::MembersAndDiscovery);
    }
    if let Some(store) = store {
        return Ok(InitialMembers::Discovery(Discovery::V3(Box::new(store))));
    }
    if let Some(domain) = set("discovery-srv") {
        let cluster = set("discovery-srv-name").unwrap_or_default();
        return Ok(InitialMembers::Srv { domain: SrvDomain { domain, cluster }, token });
    }
    if set("discovery-srv-name").is_some() {
        return Err(ConfigError::Incomplete {
            flag: "discovery-srv-name",
            missing: "discovery-srv",
        });
    }
    match (set("initial-cluster"), set("discovery")) {
        (_, Some(token)) => {
            let url = token.parse().map_err(|_| invalid("discovery", &token, WANTED_URL))?;
            Ok(InitialMembers::Discovery(Discovery::Url { url, token }))
        }
        (Some(cluster), None) => Ok(InitialMembers::Static { cluster, token }),
        (None, None) => {
            let own: Vec<_> = advertise_peer.iter().map(|url| format!("{name}={url}")).collect();
            Ok(InitialMembers::Static { cluster: own.join(","), token })
        }
    }
}

fn heals(value: impl Fn(&'static str) -> String, proxy: &ProxyConfig) -> Result<bool, ConfigError> {
    // A log on another disk could not be moved aside together with its data.
    let other = ["wal-dir", "discovery-srv"].into_iter().find(|flag| !value(flag).is_empty());
    match (value("self-healing") == "true", other.or(proxy.mode.map(|_| "proxy"))) {
        (true, Some(other)) => Err(ConfigError::NoHealing(other)),
        (heals, _) => Ok(heals),
    }
}

fn replace_after(value: impl Fn(&'static str) -> String) -> Result<Duration, ConfigError> {
    let flag = "replace-member-after";
    interval(flag, &value(flag))?.ok_or_else(|| invalid(flag, &value(flag), "a time such as `10m`"))
}

fn change_rules(value: impl Fn(&'static str) -> String, ignored: &mut Ignored) -> ChangeRules {
    let learners_max = value("max-learners").parse().unwrap_or_else(|_| {
        ignored.push(("max-learners", "the value is not a number"));
        ChangeRules::default().learners_max
    });
    ChangeRules { strict: value("strict-reconfig-check") != "false", learners_max }
}

const WANTED_URL: &str = "an address such as `http://10.0.0.1:2380`";

/// Parses the limit of streams. 0 stands for no limit, and a larger number than ours is not a mistake: the
/// etcd default is four billion.
fn streams_max(value: &str) -> Result<u32, ConfigError> {
    let count: u64 =
        value.parse().map_err(|_| invalid("max-concurrent-streams", value, "a number"))?;
    let count = u32::try_from(count).unwrap_or(u32::MAX).min(HTTP2_STREAMS_MAX);
    Ok(if count == 0 { HTTP2_STREAMS_MAX } else { count })
}

fn number(flag: &'static str, value: &str) -> Result<u64, ConfigError> {
    let parsed = value.parse().ok().filter(|number| *number > 0);
    parsed.ok_or_else(|| invalid(flag, value, "a number of milliseconds"))
}

/// Parses an interval; 0 means never.
fn interval(flag: &'static str, value: &str) -> Result<Option<Duration>, ConfigError> {
    let interval = go_duration::parse(if value.is_empty() { "0" } else { value });
    let interval = interval.ok_or_else(|| invalid(flag, value, "a time such as `1h`"))?;
    Ok((!interval.is_zero()).then_some(interval))
}

/// Features that have a flag of their own, and a feature gate in etcd 3.6.
#[derive(Clone, Copy)]
struct Gates {
    check_at_start: bool,
    check_at_compactions: bool,
    lease_checkpoints: bool,
}

impl Gates {
    /// Other feature gates are not supported and can only be off.
    fn read(value: impl Fn(&'static str) -> String) -> Result<Self, ConfigError> {
        let is_on = |flag| value(flag) == "true";
        let mut gates = Self {
            check_at_start: is_on("experimental-initial-corrupt-check"),
            check_at_compactions: is_on("compact-hash-check-enabled"),
            lease_checkpoints: is_on("experimental-enable-lease-checkpoint"),
        };
        let mut persist = is_on("experimental-enable-lease-checkpoint-persist");
        for gate in parts(&value("feature-gates")) {
            match gate.split_once('=').and_then(|(name, is_on)| Some((name, boolean(is_on)?))) {
                Some(("InitialCorruptCheck", is_on)) => gates.check_at_start = is_on,
                Some(("CompactHashCheck", is_on)) => gates.check_at_compactions = is_on,
                Some(("LeaseCheckpoint", is_on)) => gates.lease_checkpoints = is_on,
                Some(("LeaseCheckpointPersist", is_on)) => persist = is_on,
                // These two are about bbolt, and change nothing here.
                Some(
                    (_, false) | ("TxnModeWriteWithSharedBuffer" | "StopGRPCServiceOnDefrag", _),
                ) => {}
                Some((_, true)) => {
                    let gate = format!("--feature-gates={gate}");
                    return Err(Unsupported::new(gate, Feature::EtcdSettings).into());
                }
                None => return Err(invalid("feature-gates", gate, "`NAME=true` or `NAME=false`")),
            }
        }
        // Checkpoints of leases always persist.
        gates.lease_checkpoints |= persist;
        Ok(gates)
    }
}

/// Reads the comparisons of the data.
fn checks(value: impl Fn(&'static str) -> String, gates: Gates) -> Result<Checks, ConfigError> {
    let time = |flag| interval(flag, &value(flag));
    let looks = time("compact-hash-check-time")?.unwrap_or(Duration::from_mins(1));
    let compaction_interval = gates.check_at_compactions.then_some(looks);
    Ok(Checks {
        at_start: gates.check_at_start,
        interval: time("corrupt-check-time")?,
        compaction_interval,
    })
}

/// Shortest interval of progress notifications, as in etcd.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

fn limits(value: impl Fn(&'static str) -> String) -> Result<Limits, ConfigError> {
    let count = |flag, default, max, wanted| match value(flag).parse() {
        Ok(count) if (1..=max).contains(&count) => Ok(count),
        _ if value(flag).is_empty() => Ok(default),
        _ => Err(invalid(flag, &value(flag), wanted)),
    };
    let (default, bytes) = (Limits::default(), "a number of bytes from 1 to 33554432");
    let flag = "watch-progress-notify-interval";
    let progress = interval(flag, &value(flag))?.unwrap_or(default.progress_interval);
    Ok(Limits {
        request_bytes_max: count(
            "max-request-bytes",
            default.request_bytes_max,
            REQUEST_BYTES_SET_MAX,
            bytes,
        )?,
        txn_ops_max: count("max-txn-ops", default.txn_ops_max, usize::MAX, "a number above 0")?,
        streams_max: streams_max(&value("max-concurrent-streams"))?,
        progress_interval: progress.max(PROGRESS_INTERVAL_MIN),
    })
}

/// Returns `true` if etcd serves no v2 API at this stage of its deprecation.
fn is_deprecated(stage: &str) -> Result<bool, ConfigError> {
    match stage {
        "" | "not-yet" => Ok(false),
        "write-only" | "write-only-drop-data" | "write-only-skip-check" | "gone" => Ok(true),
        _ => Err(invalid("v2-deprecation", stage, "`not-yet`, `write-only` or `gone`")),
    }
}

/// Returns the log level, with the names that only etcd has translated.
fn log_level(value: impl Fn(&'static str) -> String) -> String {
    let level = value("log-level");
    match level.to_ascii_lowercase().as_str() {
        _ if value("debug") == "true" => "debug".to_owned(),
        "" => "info".to_owned(),
        "warning" => "warn".to_owned(),
        "dpanic" | "panic" | "fatal" => "error".to_owned(),
        _ => level,
    }
}

/// Returns the encoding of the log. As in etcd, the logger `zap` writes JSON by default.
fn log_encoding(value: impl Fn(&'static str) -> String, ignored: &mut Ignored) -> Encoding {
    match value("log-format").as_str() {
        "json" => Encoding::Json,
        "" if value("logger") == "zap" => Encoding::Json,
        "" | "console" => Encoding::Text,
        _ => {
            ignored.push(("log-format", "the value is not `json` or `console`"));
            Encoding::Text
        }
    }
}

/// Parses a quota: 0 means the default, and a negative number means no limit.
fn quota(flag: &'static str, value: &str) -> Result<Option<u64>, ConfigError> {
    let bytes: i64 = value.parse().map_err(|_| invalid(flag, value, "a number of bytes"))?;
    Ok(match bytes {
        0 => Some(QUOTA_BYTES),
        bytes => u64::try_from(bytes).ok(),
    })
}

/// Parses the automatic compaction. A plain number means hours or revisions, by the mode.
fn auto_compaction(mode: &str, retention: &str) -> Result<Option<AutoCompaction>, ConfigError> {
    let invalid = |wanted| invalid("auto-compaction-retention", retention, wanted);
    let plain = retention.parse::<u32>().ok();
    match mode {
        "periodic" => {
            let hours = plain.map(|hours| Duration::from_hours(hours.into()));
            let period = hours.or_else(|| go_duration::parse(retention));
            let period =
                period.ok_or_else(|| invalid("a number of hours or a time such as `30m`"))?;
            Ok((!period.is_zero()).then_some(AutoCompaction::Periodic(period)))
        }
        "revision" => {
            let count = plain.ok_or_else(|| invalid("a number of revisions"))?;
            Ok((count > 0).then_some(AutoCompaction::Revisions(count.into())))
        }
        other => Err(ConfigError::Value {
            flag: "auto-compaction-mode",
            value: other.to_owned(),
            wanted: "`periodic` or `revision`",
        }),
    }
}

fn parsed(flag: &'static str, value: &str) -> Result<Vec<Url>, ConfigError> {
    let mut urls = Vec::new();
    for part in parts(value) {
        let url = part.parse::<Url>().map_err(|_| invalid(flag, part, WANTED_URL))?;
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    Ok(urls)
}

fn listeners(flag: &'static str, value: &str) -> Result<Vec<Url>, ConfigError> {
    let urls = parsed(flag, value)?;
    if urls.is_empty() { Err(invalid(flag, value, WANTED_URL)) } else { Ok(urls) }
}

/// Validates URLs that are published to others, and returns them as they were written.
fn urls(flag: &'static str, value: &str) -> Result<Vec<String>, ConfigError> {
    listeners(flag, value)?;
    Ok(parts(value).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn read(given: &[(&str, &str)]) -> Result<Config, ConfigError> {
        Config::read(|name| {
            given.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn default_is_a_single_member_on_localhost() {
        let config = read(&[]).unwrap();
        assert_eq!(config.data_dir, PathBuf::from("default.etcd"));
        let InitialMembers::Static { cluster, token } = config.initial_members else {
            panic!("not static")
        };
        assert_eq!(cluster, "default=http://localhost:2380");
        assert_eq!(token, "etcd-cluster");
    }

    #[test]
    fn incomplete_protection_is_refused() {
        let refused = |flags: &[(&str, &str)]| read(flags).unwrap_err().to_string();
        assert_eq!(
            refused(&[("client-cert-auth", "true")]),
            "`--client-cert-auth` needs `--trusted-ca-file`"
        );
        assert_eq!(
            refused(&[("peer-cert-file", "a")]),
            "`--peer-cert-file` needs `--peer-key-file`"
        );
        assert_eq!(
            refused(&[("peer-cert-allowed-cn", "a")]),
            "`--peer-cert-allowed-cn` needs `--peer-trusted-ca-file`"
        );
        assert_eq!(
            refused(&[("listen-peer-urls", "https://10.0.0.1:2380")]),
            "TLS key/cert (--peer-cert-file/--peer-key-file) must be provided for https://10.0.0.1:2380"
        );
        assert!(read(&[("client-cert-auth", "false"), ("proxy", "off")]).is_ok());
        let refused = read(&[("discovery-proxy", "http://a")]);
        assert_matches!(refused, Err(ConfigError::Unsupported(_)));
    }

    #[test]
    fn values_that_need_no_feature_are_accepted() {
        for flag in [("memory-mlock", "False"), ("socket-reuse-port", "0")] {
            assert!(read(&[flag]).is_ok(), "{flag:?}");
        }
        for flag in [("memory-mlock", "T"), ("socket-reuse-port", "x")] {
            assert_matches!(read(&[flag]), Err(ConfigError::Unsupported(_)), "{flag:?}");
        }
    }

    #[test]
    fn every_switch_has_the_spellings_of_go_and_no_others() {
        let switches: Vec<_> = supported().filter(|flag| flag.is_switch()).collect();
        assert!(switches.len() > 10);
        for Flag { name, .. } in switches {
            let with = |value| {
                read(&[("trusted-ca-file", "a"), ("peer-trusted-ca-file", "a"), (name, value)])
            };
            for (plain, others) in [("true", ["True", "1", "T"]), ("false", ["FALSE", "0", "f"])] {
                assert!(others.iter().all(|other| with(other) == with(plain)), "{name}={plain}");
            }
            let refused = with("yes").unwrap_err().to_string();
            assert_eq!(refused, format!("`--{name}=yes` is not `true` or `false`"));
        }
        let forced = read(&[("force-new-cluster", "True")]).unwrap();
        assert_eq!(forced.other_members, OtherMembers::Remove);
    }

    #[test]
    fn limits_of_requests_can_be_set_within_bounds() {
        let limits = |flags: &[(&str, &str)]| read(flags).map(|config| config.limits);
        assert_eq!(limits(&[]), Ok(Limits::default()));
        let set = limits(&[
            ("max-request-bytes", "33554432"),
            ("max-txn-ops", "10000"),
            ("experimental-watch-progress-notify-interval", "5s"),
        ]);
        let progress_interval = Duration::from_secs(5);
        let expected = Limits {
            request_bytes_max: 32 << 20,
            txn_ops_max: 10_000,
            progress_interval,
            ..Limits::default()
        };
        assert_eq!(set, Ok(expected));
        for flag in [("max-request-bytes", "33554433"), ("max-txn-ops", "0")] {
            assert!(limits(&[flag]).is_err(), "{flag:?}");
        }
    }

    #[test]
    fn flags_without_effect_are_accepted_and_reported() {
        let config = read(&[("snapshot-count", "5"), ("vv", "true")]).unwrap();
        let names: Vec<_> = config.ignored.iter().map(|(name, _)| *name).collect();
        assert_eq!(names, ["snapshot-count", "vv"]);
    }

    #[test]
    fn host_names_and_origins_are_lists() {
        let config = read(&[("host-whitelist", "a, b")]).unwrap();
        assert_eq!(config.access.hosts, ["a", "b"]);
        assert_eq!(config.access.origins, ["*"]);
    }

    #[test]
    fn streams_have_a_limit_of_their_own() {
        for (value, expected) in [("7", 7), ("0", 16_384), ("4294967295", 16_384)] {
            assert_eq!(
                read(&[("max-concurrent-streams", value)]).unwrap().limits.streams_max,
                expected
            );
        }
        read(&[("max-concurrent-streams", "many")]).unwrap_err();
    }

    #[test]
    fn errors_describe_valid_values() {
        for (flags, text) in [
            (&[("election-timeout", "100")][..], "five heartbeat intervals"),
            (&[("listen-peer-urls", "ftp://x")], "an address such as"),
            (&[("discovery", "http://d/x"), ("initial-cluster", "a=b")], "exclude each other"),
            (&[("listen-client-urls", "http://0.0.0.0:1")], "--advertise-client-urls is required"),
            (&[("initial-cluster-state", "old")], "`new` or `existing`"),
        ] {
            let refused = read(flags).unwrap_err().to_string();
            assert!(refused.contains(text), "{refused}");
        }
    }

    #[test]
    fn corruption_checks_accept_flags_of_both_versions() {
        let checks = |flags: &[(&str, &str)]| {
            read(flags).map(|config| (config.checks.at_start, config.checks.interval))
        };
        let hour = Some(Duration::from_hours(1));
        assert_eq!(checks(&[]), Ok((false, None)));
        for flags in [
            [
                ("experimental-initial-corrupt-check", "true"),
                ("experimental-corrupt-check-time", "1h"),
            ],
            [("feature-gates", "InitialCorruptCheck=true"), ("corrupt-check-time", "60m")],
            [
                ("feature-gates", "X=false, InitialCorruptCheck=true"),
                ("corrupt-check-time", "1h0m"),
            ],
        ] {
            assert_eq!(checks(&flags), Ok((true, hour)), "{flags:?}");
        }
        for flag in [
            ("feature-gates", "CompactHashCheck=true"),
            ("experimental-compact-hash-check-enabled", "true"),
        ] {
            let looks = read(&[flag]).unwrap().checks.compaction_interval;
            assert_eq!(looks, Some(Duration::from_mins(1)), "{flag:?}");
        }
        for flag in [("corrupt-check-time", "0s"), ("corrupt-check-time", "0")] {
            assert_eq!(checks(&[flag]), Ok((false, None)), "{flag:?}");
        }
        for flag in [
            ("feature-gates", "SetMemberLocalAddr=true"),
            ("feature-gates", "InitialCorruptCheck"),
            ("corrupt-check-time", "soon"),
        ] {
            assert!(checks(&[flag]).is_err(), "{flag:?}");
        }
    }

    #[test]
    fn repeated_url_has_one_listener() {
        let twice = "http://10.0.0.1:2380,http://10.0.0.1:2381,http://10.0.0.1:2380";
        let config = read(&[("listen-peer-urls", twice)]).unwrap();
        let urls: Vec<_> = config.listen_peer.iter().map(ToString::to_string).collect();
        assert_eq!(urls, ["http://10.0.0.1:2380", "http://10.0.0.1:2381"]);
    }

    #[test]
    fn zero_quota_is_the_default_and_a_negative_one_is_none() {
        let quota =
            |value| read(&[("quota-backend-bytes", value)]).map(|config| config.quota_bytes);
        assert_eq!(read(&[]).unwrap().quota_bytes, Some(2 << 30));
        assert_eq!(quota("0"), Ok(Some(2 << 30)));
        assert_eq!(quota("-1"), Ok(None));
        assert_eq!(quota("65536"), Ok(Some(65_536)));
        assert!(quota("2G").is_err());
    }

    #[test]
    fn compaction_retention_is_a_time_or_a_number_of_revisions() {
        let compaction = |mode, retention| {
            let flags = [("auto-compaction-mode", mode), ("auto-compaction-retention", retention)];
            read(&flags).map(|config| config.auto_compaction)
        };
        let periodic = |secs| Some(AutoCompaction::Periodic(Duration::from_secs(secs)));
        assert_eq!(read(&[]).unwrap().auto_compaction, None);
        assert_eq!(compaction("periodic", "0"), Ok(None));
        assert_eq!(compaction("periodic", "2"), Ok(periodic(7_200)));
        assert_eq!(compaction("periodic", "1h30m"), Ok(periodic(5_400)));
        assert_eq!(compaction("revision", "1000"), Ok(Some(AutoCompaction::Revisions(1_000))));
        assert_eq!(compaction("revision", "0"), Ok(None));
        for (mode, retention) in
            [("periodic", "-1"), ("periodic", "long"), ("revision", "1h"), ("always", "1")]
        {
            assert!(compaction(mode, retention).is_err(), "{mode} {retention}");
        }
    }

    #[test]
    fn flag_names_are_unique() {
        let names: std::collections::BTreeSet<_> = all().map(|flag| flag.name).collect();
        assert_eq!(names.len(), all().count());
    }

    #[test]
    fn number_of_learners_has_both_names() {
        for flag in ["max-learners", "experimental-max-learners"] {
            assert_eq!(read(&[(flag, "3")]).unwrap().change_rules.learners_max, 3);
        }
        let invalid = read(&[("max-learners", "many")]).unwrap();
        assert_eq!((invalid.change_rules, invalid.ignored.len()), (ChangeRules::default(), 1));
    }

    #[test]
    fn log_is_json_by_its_format_or_its_logger() {
        let encoding = |flags: &[(&str, &str)]| read(flags).unwrap().log_encoding;
        assert_eq!(encoding(&[]), Encoding::Text);
        assert_eq!(encoding(&[("log-format", "json")]), Encoding::Json);
        assert_eq!(encoding(&[("logger", "zap")]), Encoding::Json);
        assert_eq!(encoding(&[("logger", "zap"), ("log-format", "console")]), Encoding::Text);
    }

    #[test]
    fn lease_checkpoints_have_a_flag_and_a_gate() {
        assert!(!read(&[]).unwrap().lease_checkpoints);
        for flag in [
            ("experimental-enable-lease-checkpoint", "1"),
            ("feature-gates", "LeaseCheckpoint=true"),
        ] {
            assert!(read(&[flag]).unwrap().lease_checkpoints, "{flag:?}");
        }
    }
}
