//! Unsupported flags of etcd 2 to 3.5: each is refused, or has no effect.
//!
//! A flag that needs a missing feature is refused. Otherwise a server that should be protected
//! would be open.
//!
//! **Not here:** supported flags (`supported_flags`).

use crate::daemon::flag::{Flag, FlagSupport};
use base::missing::Feature;

/// Missing feature, and the part of it that a flag needs.
type MissingPart = (Feature, &'static str);

const TRACING: MissingPart = setting("distributed tracing");
const MLOCK: MissingPart = setting("memory that is never swapped out");
const PEERS: MissingPart = setting("members by an old flag (now `--initial-cluster` names them)");

const SIZED: &str = "checkpoints are made by the size of the log";
const NO_BBOLT: &str = "there is no bbolt here";
const NO_OWN_CALLS: &str = "a member does not call its own port for clients";
const SILENT: &str = "a silent connection gets a ping after 5 minutes";
const ALWAYS: &str = "it is always on";
const WARNINGS: &str = "the metrics have the durations";
const STEPS: &str = "a compaction always frees memory in small steps";
const IGNORED: &str = "etcd has ignored it since version 2";
const GO: &str = "there is no Go runtime to profile";

pub const UNSUPPORTED: &[Flag] = &[
    // Refused.
    unsupported("discovery-proxy", (Feature::Discovery, "discovery through a proxy")),
    unsupported("memory-mlock", MLOCK),
    unsupported("experimental-memory-mlock", MLOCK),
    unsupported("socket-reuse-port", setting("a shared port")),
    unsupported("enable-log-rotation", setting("log rotation")),
    unsupported("experimental-enable-v2v3", setting("the v2 API on the v3 keys")),
    unsupported("enable-distributed-tracing", TRACING),
    unsupported("experimental-enable-distributed-tracing", TRACING),
    unsupported(
        "experimental-set-member-localaddr",
        setting("a source address for calls to members"),
    ),
    unsupported("peers", PEERS),
    unsupported("peers-file", PEERS),
    // Accepted without effect.
    no_effect("snapshot-count", SIZED),
    no_effect("max-snapshots", SIZED),
    no_effect("max-wals", SIZED),
    no_effect("snapshot-catchup-entries", SIZED),
    no_effect("experimental-snapshot-catchup-entries", SIZED),
    no_effect("experimental-snapshot-catch-up-entries", SIZED),
    no_effect("experimental-stop-grpc-service-on-defrag", NO_BBOLT),
    no_effect("socket-reuse-address", ALWAYS),
    no_effect("log-package-levels", "use --log-level"),
    no_effect("log-rotation-config-json", "log rotation is not supported yet"),
    no_effect("experimental-v3demo", "the v3 API is always on"),
    no_effect("experimental-gRPC-addr", "the v3 API is on the clients' port"),
    no_effect("enable-pprof", GO),
    no_effect("metrics", "there is one set of metrics"),
    no_effect("pre-vote", ALWAYS),
    no_effect(
        "initial-election-tick-advance",
        "a member that starts waits for no more than one election",
    ),
    no_effect("unsafe-no-fsync", "what is acknowledged is always synced"),
    no_effect("raft-read-timeout", SILENT),
    no_effect("raft-write-timeout", SILENT),
    no_effect("grpc-keepalive-min-time", SILENT),
    no_effect("grpc-keepalive-interval", SILENT),
    no_effect("grpc-keepalive-timeout", SILENT),
    no_effect("client-cert-file", NO_OWN_CALLS),
    no_effect("client-key-file", NO_OWN_CALLS),
    no_effect("backend-bbolt-freelist-type", NO_BBOLT),
    no_effect("backend-batch-interval", NO_BBOLT),
    no_effect("backend-batch-limit", NO_BBOLT),
    no_effect("experimental-backend-bbolt-freelist-type", NO_BBOLT),
    no_effect("bootstrap-defrag-threshold-megabytes", NO_BBOLT),
    no_effect("experimental-bootstrap-defrag-threshold-megabytes", NO_BBOLT),
    no_effect("experimental-txn-mode-write-with-shared-buffer", NO_BBOLT),
    no_effect("warning-apply-duration", WARNINGS),
    no_effect("warning-unary-request-duration", WARNINGS),
    no_effect("experimental-warning-apply-duration", WARNINGS),
    no_effect("experimental-warning-unary-request-duration", WARNINGS),
    no_effect("compaction-batch-limit", STEPS),
    no_effect("compaction-sleep-interval", STEPS),
    no_effect("experimental-compaction-batch-limit", STEPS),
    no_effect("experimental-compaction-sleep-interval", STEPS),
    no_effect("downgrade-check-time", "a running cluster has one version"),
    no_effect("experimental-downgrade-check-time", "a running cluster has one version"),
    no_effect("wait-cluster-ready-timeout", "the service counts as up after 30 seconds"),
    no_effect(
        "experimental-wait-cluster-ready-timeout",
        "the service counts as up after 30 seconds",
    ),
    no_effect("distributed-tracing-address", TRACING_OFF),
    no_effect("distributed-tracing-service-name", TRACING_OFF),
    no_effect("distributed-tracing-instance-id", TRACING_OFF),
    no_effect("distributed-tracing-sampling-rate", TRACING_OFF),
    no_effect("experimental-distributed-tracing-address", TRACING_OFF),
    no_effect("experimental-distributed-tracing-service-name", TRACING_OFF),
    no_effect("experimental-distributed-tracing-instance-id", TRACING_OFF),
    no_effect("experimental-distributed-tracing-sampling-rate", TRACING_OFF),
    no_effect("cluster-active-size", IGNORED),
    no_effect("cluster-remove-delay", IGNORED),
    no_effect("cluster-sync-interval", IGNORED),
    no_effect("config", IGNORED),
    no_effect("force", IGNORED),
    no_effect("max-result-buffer", IGNORED),
    no_effect("max-retry-attempts", IGNORED),
    no_effect("peer-heartbeat-interval", IGNORED),
    no_effect("peer-election-timeout", IGNORED),
    no_effect("retry-interval", IGNORED),
    no_effect("snapshot", IGNORED),
    no_effect("v", IGNORED),
    no_effect("vv", IGNORED),
];

const TRACING_OFF: &str = "distributed tracing is not supported yet";

const fn setting(what: &'static str) -> MissingPart {
    (Feature::EtcdSettings, what)
}

const fn unsupported(name: &'static str, (feature, what): MissingPart) -> Flag {
    Flag { name, default: "", about: what, support: FlagSupport::Unsupported(feature) }
}

const fn no_effect(name: &'static str, why: &'static str) -> Flag {
    Flag { name, default: "", about: why, support: FlagSupport::NoEffect(why) }
}

/// Describes the unsupported flags for the help: a paragraph for refused flags, and one for flags
/// without effect, both grouped by the reason.
pub fn described() -> String {
    format!(
        "Flags of etcd that are not supported yet, by what they ask for:\n{}\n\
         Flags of etcd that have no effect, by the reason:\n{}",
        grouped(|flag| matches!(flag.support, FlagSupport::Unsupported(_))),
        grouped(|flag| matches!(flag.support, FlagSupport::NoEffect(_))),
    )
}

/// Lists the selected flags, grouped by their description, in the order of the table.
fn grouped(is_selected: impl Fn(&Flag) -> bool) -> String {
    let mut groups: Vec<(&str, Vec<String>)> = Vec::new();
    for flag in UNSUPPORTED.iter().filter(|flag| is_selected(flag)) {
        let name = format!("--{}", flag.name);
        match groups.iter_mut().find(|(known, _)| *known == flag.about) {
            Some((_, names)) => names.push(name),
            None => groups.push((flag.about, vec![name])),
        }
    }
    let line = |(reason, names): (&str, Vec<String>)| format!("  {reason}: {}\n", names.join(" "));
    groups.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_flag_is_described_once() {
        let text = described();
        for flag in UNSUPPORTED {
            let name = format!("--{}", flag.name);
            let words = text.split_whitespace().filter(|word| **word == name).count();
            assert_eq!(words, 1, "{name}");
        }
    }
}
