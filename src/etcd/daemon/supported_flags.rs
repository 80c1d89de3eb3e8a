//! Supported etcd flags, with the defaults of etcd 3.5 (`etcd.io/docs/v3.5/op-guide/configuration`).
//!
//! **Not here:** the flags for TLS ([`super::security`]) and for users ([`super::users`]).

use crate::daemon::flag::{Flag, used};

/// Flags and their old names. Those of addresses are in [`super::old_addresses`].
pub(super) const OLD_NAMES: [(&str, &str); 6] = [
    ("max-learners", "experimental-max-learners"),
    ("log-outputs", "log-output"),
    ("watch-progress-notify-interval", "experimental-watch-progress-notify-interval"),
    ("compact-hash-check-enabled", "experimental-compact-hash-check-enabled"),
    ("compact-hash-check-time", "experimental-compact-hash-check-time"),
    ("corrupt-check-time", "experimental-corrupt-check-time"),
];

pub(super) const FLAGS: &[Flag] = &[
    used("name", "default", "This member's name"),
    used("data-dir", "", "Where the data is kept (default `NAME.etcd`)"),
    used("wal-dir", "", "Where the log is kept, if it has a disk of its own"),
    used("listen-peer-urls", "http://localhost:2380", "Where to listen for other members"),
    used("listen-client-urls", "http://localhost:2379", "Where to listen for clients"),
    used(
        "listen-client-http-urls",
        "",
        "Where to serve HTTP; --listen-client-urls then serve only gRPC",
    ),
    used(
        "initial-advertise-peer-urls",
        "http://localhost:2380",
        "Where other members reach this one",
    ),
    used("advertise-client-urls", "http://localhost:2379", "Where clients reach this member"),
    used("initial-cluster", "", "The members to begin with: `a=http://10.0.0.1:2380,b=…`"),
    used(
        "own-hosts",
        "",
        "Names and addresses of this machine: it takes its name and URLs from its entry in --initial-cluster",
    ),
    used(
        "self-healing",
        "false",
        "Rejoin after a loss of data or a new address, and stand in for lost members",
    ),
    used(
        "replace-member-after",
        "10m",
        "Silence after which a spare machine replaces a member; the leader's value counts",
    ),
    used("initial-cluster-state", "new", "`new`: begin a cluster; `existing`: join one that runs"),
    used(
        "force-new-cluster",
        "false",
        "Start a cluster of one from this member's data, after the majority is lost for good",
    ),
    used("initial-cluster-token", "etcd-cluster", "Tells clusters with the same addresses apart"),
    used("discovery", "", "The discovery URL at which the members find each other"),
    used("discovery-srv", "", "The domain whose SRV records list the members"),
    used(
        "discovery-srv-name",
        "",
        "The name of the cluster in these records, if the domain has several",
    ),
    used(
        "discovery-fallback",
        "proxy",
        "What to do when the discovered cluster is full: `proxy`, be a proxy of it, or `exit`",
    ),
    used(
        "proxy",
        "off",
        "`on`: be no member, and pass requests on to members; `readonly`: only those that read",
    ),
    used(
        "proxy-failure-wait",
        "5000",
        "Milliseconds for which a proxy does not ask a member that failed",
    ),
    used(
        "proxy-refresh-interval",
        "30000",
        "Milliseconds between refreshes of a proxy's member list",
    ),
    used(
        "proxy-dial-timeout",
        "1000",
        "Milliseconds that a proxy's connect to a member may take; 0 for no limit",
    ),
    used(
        "proxy-write-timeout",
        "5000",
        "Milliseconds that a proxy's write to a member may wait; 0 for no limit",
    ),
    used(
        "proxy-read-timeout",
        "0",
        "Milliseconds that a proxy's read from a member may wait; 0 for no limit, which watches need",
    ),
    used("heartbeat-interval", "100", "Heartbeat interval in milliseconds"),
    used("election-timeout", "1000", "Milliseconds of silence after which another may lead"),
    used("strict-reconfig-check", "true", "Refuse membership changes that could cost the quorum"),
    used("max-learners", "1", "How many learners the cluster may have; the leader's value counts"),
    used("experimental-max-learners", "1", "Name of --max-learners before etcd 3.6"),
    used(
        "max-concurrent-streams",
        "16384",
        "How many requests a gRPC connection, or the JSON API, may have at a time; 16384 at most",
    ),
    used("enable-v2", "true", "Serve the v2 API, which fleet, flannel and locksmith use"),
    used("v2-deprecation", "not-yet", "Any later stage than `not-yet` turns the v2 API off"),
    used("enable-grpc-gateway", "true", "Serve the v3 API as JSON too"),
    used("max-request-bytes", "1572864", "The longest write of the v3 API; 33554432 at most"),
    used("max-txn-ops", "128", "How many operations each list of a transaction may have"),
    used(
        "watch-progress-notify-interval",
        "10m",
        "Time between two progress notifications to an idle watch that asks for them",
    ),
    used(
        "experimental-watch-progress-notify-interval",
        "10m",
        "Name of --watch-progress-notify-interval before etcd 3.6",
    ),
    used(
        "log-outputs",
        "default",
        "Where to log: `stderr`, `stdout` or files, separated by commas",
    ),
    used("log-output", "default", "An old way to say --log-outputs"),
    used("log-format", "", "`json` for an object on each line, or `console` for text"),
    used("logger", "", "`zap` makes `json` the default of --log-format"),
    used("debug", "false", "Log more"),
    used("log-level", "info", "How much to log: debug, info, warn, error"),
    used(
        "quota-backend-bytes",
        "0",
        "How many bytes the v3 keys may take: 0 for 2 GiB, less for any number",
    ),
    used(
        "auto-compaction-mode",
        "periodic",
        "What the retention is: `periodic`, a time, or `revision`, a number of revisions",
    ),
    used(
        "auto-compaction-retention",
        "0",
        "How much of the v3 keys' history is kept: hours, a time such as `30m`, or revisions; 0 for all",
    ),
    used("cors", "*", "Origins of web pages that may use the API, or `*`"),
    used("host-whitelist", "*", "Names under which HTTP clients may call this member, or `*`"),
    used(
        "experimental-initial-corrupt-check",
        "false",
        "Compare this member's v3 keys with the others' before it serves clients",
    ),
    used(
        "corrupt-check-time",
        "0s",
        "Time between two comparisons of all members' v3 keys; 0 for none",
    ),
    used("experimental-corrupt-check-time", "0s", "Name of --corrupt-check-time before etcd 3.6"),
    used(
        "compact-hash-check-enabled",
        "false",
        "Compare all members' v3 keys after each compaction",
    ),
    used(
        "experimental-compact-hash-check-enabled",
        "false",
        "Name of --compact-hash-check-enabled before etcd 3.6",
    ),
    used("compact-hash-check-time", "1m", "Time between two looks for a new compaction"),
    used(
        "experimental-compact-hash-check-time",
        "1m",
        "Name of --compact-hash-check-time before etcd 3.6",
    ),
    used(
        "experimental-enable-lease-checkpoint",
        "false",
        "Record the remaining time of long leases every five minutes, so that a new leader does not renew them",
    ),
    used(
        "experimental-enable-lease-checkpoint-persist",
        "false",
        "The same: these records always outlast a restart",
    ),
    used(
        "feature-gates",
        "",
        "`InitialCorruptCheck=true`, `CompactHashCheck=true` and `LeaseCheckpoint=true` do what their flags do",
    ),
    used(
        "listen-metrics-urls",
        "",
        "Where else to serve `/metrics`, `/health`, `/livez` and `/readyz`",
    ),
    used(
        "config-file",
        "",
        "A file in YAML with these settings; then all others are not looked at",
    ),
    used("addr", "", "An old way to say --advertise-client-urls: `host:port`"),
    used("bind-addr", "", "An old way to say --listen-client-urls: `host:port`"),
    used("peer-addr", "", "An old way to say --initial-advertise-peer-urls: `host:port`"),
    used("peer-bind-addr", "", "An old way to say --listen-peer-urls: `host:port`"),
];
