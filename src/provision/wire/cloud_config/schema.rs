//! Schema of cloud-config: one table for decoding, validation and generated files.

use super::patterns::{self, Accepts};
use base::yaml::scalar;

/// Type of a field.
#[derive(Debug, Clone, Copy)]
pub enum Type {
    /// Text. Any scalar is accepted.
    Text,
    Flag,
    Integer,
    Float,
    /// Map with these keys.
    Struct(&'static [Field]),
    /// List of texts.
    Texts,
    /// List of ssh keys. A single key is accepted too.
    Keys,
    /// List of maps with these keys.
    Structs(&'static [Field]),
}

impl Type {
    /// Returns the name of the type in findings.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Text => "string",
            Self::Flag => "bool",
            Self::Integer => "int",
            Self::Float => "float64",
            Self::Struct(_) => "struct",
            Self::Texts | Self::Keys => "[]string",
            Self::Structs(_) => "[]struct",
        }
    }
}

/// Field of the schema.
#[derive(Debug, Clone, Copy)]
pub struct Field {
    /// Name with underscores.
    pub name: &'static str,
    pub kind: Type,
    /// Reason for the deprecation, if the field is deprecated.
    pub deprecated: Option<&'static str>,
    /// Pattern of valid texts. `None` accepts all.
    pub accepts: Option<Accepts>,
    /// Replaces an invalid text by a valid one. Without this function, an invalid text is dropped.
    pub repair: Option<fn(&str) -> String>,
    /// Environment variable, if it is not the prefix and the field's name.
    pub variable: Option<&'static str>,
}

impl Field {
    const fn new(name: &'static str, kind: Type) -> Self {
        Self { name, kind, deprecated: None, accepts: None, repair: None, variable: None }
    }

    const fn deprecated(mut self, reason: &'static str) -> Self {
        self.deprecated = Some(reason);
        self
    }

    const fn accepts(mut self, accepts: Accepts) -> Self {
        self.accepts = Some(accepts);
        self
    }

    const fn repair(mut self, repair: fn(&str) -> String) -> Self {
        self.repair = Some(repair);
        self
    }

    const fn variable(mut self, variable: &'static str) -> Self {
        self.variable = Some(variable);
        self
    }

    /// Returns the environment variable for the field.
    pub fn environment(&self, prefix: &str) -> String {
        self.variable
            .map_or_else(|| format!("{prefix}{}", self.name.to_ascii_uppercase()), str::to_owned)
    }
}

const NO_ETCD: &str = "etcd 0.4 is no longer shipped; use etcd2";
const NOT_ETCD: &str = "etcd2 options do nothing for etcd 0.4; write them under etcd2";
const CA_FILE: &str = "use trusted_ca_file and client_cert_auth";
const PEER_CA_FILE: &str = "use peer_trusted_ca_file and peer_client_cert_auth";
const IMPORT: &str = "keys fetched over the network may be missing when a machine boots; write them in \
     ssh_authorized_keys";

/// Fields of a cloud-config.
pub const CLOUD_CONFIG: &[Field] = &[
    Field::new("ssh_authorized_keys", Type::Keys),
    Field::new("coreos", Type::Struct(COREOS)),
    Field::new("write_files", Type::Structs(WRITE_FILES)),
    Field::new("hostname", Type::Text),
    Field::new("users", Type::Structs(USERS)),
    Field::new("manage_etc_hosts", Type::Text).accepts(patterns::etc_hosts),
];

/// `coreos`.
pub const COREOS: &[Field] = &[
    Field::new("address", Type::Text).accepts(patterns::own_address),
    Field::new("cluster", Type::Struct(CLUSTER)),
    Field::new("docker", Type::Flag),
    Field::new("etcd", Type::Struct(ETCD)).deprecated(NO_ETCD),
    Field::new("etcd2", Type::Struct(ETCD2)),
    Field::new("extensions", Type::Structs(EXTENSIONS)),
    Field::new("firewall", Type::Struct(FIREWALL)),
    Field::new("flannel", Type::Struct(FLANNEL)),
    Field::new("fleet", Type::Struct(FLEET)),
    Field::new("former_tls_secret", Type::Text),
    Field::new("join", Type::Struct(JOIN)),
    Field::new("kubernetes", Type::Struct(KUBERNETES)),
    Field::new("locksmith", Type::Struct(LOCKSMITH)),
    Field::new("oem", Type::Struct(OEM)),
    Field::new("tls_secret", Type::Text),
    Field::new("update", Type::Struct(UPDATE)),
    Field::new("units", Type::Structs(UNITS)),
];

/// `coreos.cluster`. [`crate::wire::trust`] checks the values.
pub const CLUSTER: &[Field] = &[
    Field::new("members", Type::Texts),
    Field::new("discovery", Type::Text),
    Field::new("data_backups", Type::Flag),
    Field::new("isolate_stacks", Type::Flag),
];

/// `coreos.firewall`. [`crate::wire::trust`] checks the values.
pub const FIREWALL: &[Field] = &[Field::new("open", Type::Texts)];

/// `coreos.join`.
pub const JOIN: &[Field] = &[
    Field::new("token", Type::Text),
    Field::new("members", Type::Texts),
    Field::new("discovery", Type::Text),
];

/// `coreos.etcd`, in the order of the generated drop-in.
pub const ETCD: &[Field] = &[
    Field::new("addr", Type::Text),
    Field::new("advertise_client_urls", Type::Text).deprecated(NOT_ETCD),
    Field::new("bind_addr", Type::Text),
    Field::new("ca_file", Type::Text),
    Field::new("cert_file", Type::Text),
    Field::new("cluster_active_size", Type::Integer),
    Field::new("cluster_remove_delay", Type::Float),
    Field::new("cluster_sync_interval", Type::Float),
    Field::new("cors", Type::Text),
    Field::new("data_dir", Type::Text),
    Field::new("discovery", Type::Text),
    Field::new("discovery_fallback", Type::Text).deprecated(NOT_ETCD),
    Field::new("discovery_srv", Type::Text).deprecated(NOT_ETCD),
    Field::new("discovery_proxy", Type::Text).deprecated(NOT_ETCD),
    Field::new("election_timeout", Type::Integer).deprecated(NOT_ETCD),
    Field::new("force_new_cluster", Type::Flag).deprecated(NOT_ETCD),
    Field::new("graphite_host", Type::Text),
    Field::new("heartbeat_interval", Type::Integer).deprecated(NOT_ETCD),
    Field::new("http_read_timeout", Type::Float),
    Field::new("http_write_timeout", Type::Float),
    Field::new("initial_advertise_peer_urls", Type::Text).deprecated(NOT_ETCD),
    Field::new("initial_cluster", Type::Text).deprecated(NOT_ETCD),
    Field::new("initial_cluster_state", Type::Text).deprecated(NOT_ETCD),
    Field::new("initial_cluster_token", Type::Text).deprecated(NOT_ETCD),
    Field::new("key_file", Type::Text),
    Field::new("listen_client_urls", Type::Text).deprecated(NOT_ETCD),
    Field::new("listen_peer_urls", Type::Text).deprecated(NOT_ETCD),
    Field::new("max_result_buffer", Type::Integer),
    Field::new("max_retry_attempts", Type::Integer),
    Field::new("max_snapshots", Type::Integer).deprecated(NOT_ETCD),
    Field::new("max_wals", Type::Integer).deprecated(NOT_ETCD),
    Field::new("name", Type::Text),
    Field::new("peer_addr", Type::Text),
    Field::new("peer_bind_addr", Type::Text),
    Field::new("peer_ca_file", Type::Text),
    Field::new("peer_cert_file", Type::Text),
    Field::new("peer_election_timeout", Type::Integer),
    Field::new("peer_heartbeat_interval", Type::Integer),
    Field::new("peer_key_file", Type::Text),
    Field::new("peers", Type::Text),
    Field::new("peers_file", Type::Text),
    Field::new("proxy", Type::Text).deprecated(NOT_ETCD),
    Field::new("retry_interval", Type::Float),
    Field::new("snapshot", Type::Flag),
    Field::new("snapshot_count", Type::Integer).variable("ETCD_SNAPSHOTCOUNT"),
    Field::new("trace", Type::Text),
    Field::new("verbose", Type::Flag),
    Field::new("very_verbose", Type::Flag),
    Field::new("very_very_verbose", Type::Flag),
];

/// `coreos.etcd2`, in the order of the generated drop-in.
pub const ETCD2: &[Field] = &[
    Field::new("advertise_client_urls", Type::Text),
    Field::new("ca_file", Type::Text).deprecated(CA_FILE),
    Field::new("cert_file", Type::Text),
    Field::new("client_cert_auth", Type::Flag),
    Field::new("cors", Type::Text),
    Field::new("data_dir", Type::Text),
    Field::new("debug", Type::Flag),
    Field::new("discovery", Type::Text),
    Field::new("discovery_fallback", Type::Text),
    Field::new("discovery_srv", Type::Text),
    Field::new("discovery_proxy", Type::Text),
    Field::new("election_timeout", Type::Integer),
    Field::new("enable_pprof", Type::Flag),
    Field::new("force_new_cluster", Type::Flag),
    Field::new("heartbeat_interval", Type::Integer),
    Field::new("initial_advertise_peer_urls", Type::Text),
    Field::new("initial_cluster", Type::Text),
    Field::new("initial_cluster_state", Type::Text),
    Field::new("initial_cluster_token", Type::Text),
    Field::new("key_file", Type::Text),
    Field::new("listen_client_urls", Type::Text),
    Field::new("listen_peer_urls", Type::Text),
    Field::new("log_package_levels", Type::Text),
    Field::new("max_snapshots", Type::Integer),
    Field::new("max_wals", Type::Integer),
    Field::new("name", Type::Text),
    Field::new("peer_ca_file", Type::Text).deprecated(PEER_CA_FILE),
    Field::new("peer_cert_file", Type::Text),
    Field::new("peer_key_file", Type::Text),
    Field::new("peer_client_cert_auth", Type::Flag),
    Field::new("peer_trusted_ca_file", Type::Text),
    Field::new("proxy", Type::Text).accepts(patterns::proxy),
    Field::new("proxy_dial_timeout", Type::Integer),
    Field::new("proxy_failure_wait", Type::Integer),
    Field::new("proxy_read_timeout", Type::Integer),
    Field::new("proxy_refresh_interval", Type::Integer),
    Field::new("proxy_write_timeout", Type::Integer),
    Field::new("replace_member_after", Type::Text),
    // A flag is left out if it is false, and the section `cluster` would then turn it on.
    Field::new("self_healing", Type::Text),
    Field::new("snapshot_count", Type::Integer),
    Field::new("strict_reconfig_check", Type::Flag),
    Field::new("trusted_ca_file", Type::Text),
    Field::new("wal_dir", Type::Text),
];

/// `coreos.fleet`, in the order of the generated drop-in.
pub const FLEET: &[Field] = &[
    Field::new("agent_ttl", Type::Text),
    Field::new("authorized_keys_file", Type::Text),
    Field::new("disable_engine", Type::Flag),
    Field::new("engine_reconcile_interval", Type::Float),
    Field::new("etcd_cafile", Type::Text),
    Field::new("etcd_certfile", Type::Text),
    Field::new("etcd_keyfile", Type::Text),
    Field::new("etcd_key_prefix", Type::Text),
    Field::new("etcd_request_timeout", Type::Float),
    Field::new("etcd_servers", Type::Text),
    Field::new("etcd_username", Type::Text),
    Field::new("etcd_password", Type::Text),
    Field::new("listen_cafile", Type::Text),
    Field::new("listen_certfile", Type::Text),
    Field::new("listen_clients", Type::Text),
    Field::new("listen_keyfile", Type::Text),
    // A flag is left out if it is false or invalid, which would open the port.
    Field::new("listen_to_anybody", Type::Text)
        .accepts(|text| scalar::as_bool(text).is_some())
        .repair(|_| "false".to_owned()),
    Field::new("dns_address", Type::Text),
    Field::new("feeds_above", Type::Integer),
    Field::new("metadata", Type::Text),
    Field::new("public_ip", Type::Text),
    Field::new("token_limit", Type::Integer),
    Field::new("verbosity", Type::Integer),
    Field::new("verify_units", Type::Flag),
];

/// `coreos.flannel`, in the order of the generated file.
pub const FLANNEL: &[Field] = &[
    Field::new("etcd_endpoints", Type::Text),
    Field::new("etcd_cafile", Type::Text),
    Field::new("etcd_certfile", Type::Text),
    Field::new("etcd_keyfile", Type::Text),
    Field::new("etcd_prefix", Type::Text),
    Field::new("etcd_username", Type::Text),
    Field::new("etcd_password", Type::Text),
    Field::new("ip_masq", Type::Text),
    Field::new("subnet_file", Type::Text),
    Field::new("interface", Type::Text).variable("FLANNELD_IFACE"),
    Field::new("public_ip", Type::Text),
    Field::new("network", Type::Text).accepts(patterns::network),
];

/// `coreos.kubernetes`. [`crate::wire::kubernetes`] checks the values.
pub const KUBERNETES: &[Field] = &[
    Field::new("extension", Type::Text),
    Field::new("sha256", Type::Text),
    Field::new("address", Type::Text),
    Field::new("service_network", Type::Text),
    Field::new("pod_network", Type::Text),
    Field::new("cni", Type::Text),
    Field::new("domain", Type::Text),
    Field::new("former_tls_secret", Type::Text),
    Field::new("names", Type::Texts),
    Field::new("labels", Type::Texts),
    Field::new("taints", Type::Texts),
    Field::new("apiserver_flags", Type::Texts),
    Field::new("controller_manager_flags", Type::Texts),
    Field::new("scheduler_flags", Type::Texts),
    Field::new("kubelet_flags", Type::Texts),
    Field::new("proxy_flags", Type::Texts),
];

/// `coreos.locksmith`, in the order of the generated drop-in.
pub const LOCKSMITH: &[Field] = &[
    Field::new("endpoint", Type::Text),
    Field::new("etcd_cafile", Type::Text),
    Field::new("etcd_certfile", Type::Text),
    Field::new("etcd_keyfile", Type::Text),
    Field::new("etcd_username", Type::Text),
    Field::new("etcd_password", Type::Text),
    Field::new("group", Type::Text),
    Field::new("window_start", Type::Text)
        .accepts(patterns::window_starts)
        .variable("REBOOT_WINDOW_START"),
    Field::new("window_length", Type::Text)
        .accepts(patterns::window_lengths)
        .variable("REBOOT_WINDOW_LENGTH"),
    Field::new("window_time_zone", Type::Text).variable("REBOOT_WINDOW_TIME_ZONE"),
];

/// `coreos.update`.
pub const UPDATE: &[Field] = &[
    Field::new("reboot_strategy", Type::Text).accepts(patterns::reboot_strategy),
    Field::new("group", Type::Text),
    Field::new("server", Type::Text),
];

/// `coreos.oem`.
pub const OEM: &[Field] = &[
    Field::new("id", Type::Text),
    Field::new("name", Type::Text),
    Field::new("version_id", Type::Text),
    Field::new("home_url", Type::Text),
    Field::new("bug_report_url", Type::Text),
];

/// Element of `coreos.units`.
pub const UNITS: &[Field] = &[
    Field::new("name", Type::Text),
    Field::new("mask", Type::Flag),
    Field::new("enable", Type::Flag),
    Field::new("runtime", Type::Flag),
    Field::new("content", Type::Text),
    Field::new("command", Type::Text).accepts(patterns::command),
    Field::new("drop_ins", Type::Structs(DROP_INS)),
];

/// Element of `coreos.extensions`.
pub const EXTENSIONS: &[Field] = &[
    Field::new("name", Type::Text),
    Field::new("url", Type::Text),
    Field::new("sha256", Type::Text),
];

/// Element of a unit's `drop_ins`.
pub const DROP_INS: &[Field] = &[Field::new("name", Type::Text), Field::new("content", Type::Text)];

/// Element of `users`.
pub const USERS: &[Field] = &[
    Field::new("name", Type::Text),
    Field::new("passwd", Type::Text),
    Field::new("ssh_authorized_keys", Type::Keys),
    Field::new("coreos_ssh_import_github", Type::Text).deprecated(IMPORT),
    Field::new("coreos_ssh_import_github_users", Type::Texts).deprecated(IMPORT),
    Field::new("coreos_ssh_import_url", Type::Text).deprecated(IMPORT),
    Field::new("gecos", Type::Text),
    Field::new("homedir", Type::Text),
    Field::new("no_create_home", Type::Flag),
    Field::new("primary_group", Type::Text),
    Field::new("groups", Type::Texts),
    Field::new("no_user_group", Type::Flag),
    Field::new("system", Type::Flag),
    Field::new("no_log_init", Type::Flag),
    Field::new("shell", Type::Text),
];

/// Element of `write_files`. Its `encoding` is checked together with its `content`.
pub const WRITE_FILES: &[Field] = &[
    Field::new("path", Type::Text).accepts(patterns::path),
    Field::new("content", Type::Text),
    Field::new("owner", Type::Text),
    Field::new("permissions", Type::Text)
        .accepts(patterns::permissions)
        .repair(patterns::repaired_permissions),
    Field::new("encoding", Type::Text),
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Returns `PATH: TYPE` for each of `fields` and for the fields below them.
    fn schema_keys(prefix: &str, fields: &[Field]) -> BTreeSet<String> {
        let mut keys = BTreeSet::new();
        for field in fields {
            let (kind, children): (&str, &[Field]) = match field.kind {
                Type::Text => ("string", &[]),
                Type::Flag => ("boolean", &[]),
                Type::Integer => ("integer", &[]),
                Type::Float => ("number", &[]),
                Type::Texts | Type::Keys => ("list", &[]),
                Type::Struct(children) => ("map", children),
                Type::Structs(children) => ("list of maps", children),
            };
            keys.insert(format!("{prefix}{}: {kind}", field.name));
            keys.extend(schema_keys(&format!("{prefix}{}.", field.name), children));
        }
        keys
    }

    /// Returns `PATH: TYPE` for each cloud-config key in the tables of the reference page.
    fn documented_keys() -> BTreeSet<String> {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operate/reference.md");
        let page = std::fs::read_to_string(path).unwrap();
        let section = page.split("\n## ").find(|text| text.starts_with("cloud-config\n")).unwrap();
        let mut prefix = String::new();
        let mut keys = BTreeSet::new();
        for line in section.lines() {
            if let Some(heading) = line.strip_prefix("### ") {
                prefix = format!("{}.", heading.trim_matches('`'));
            } else if line.starts_with("| `") {
                let cells: Vec<&str> = line.split('|').map(str::trim).collect();
                let names = cells[1].split('`').skip(1).step_by(2);
                keys.extend(names.map(|name| format!("{prefix}{name}: {}", cells[2])));
            }
        }
        keys
    }

    #[test]
    fn reference_page_lists_exactly_these_keys_and_types() {
        let known = schema_keys("", CLOUD_CONFIG);
        let documented = documented_keys();
        let differing: Vec<_> = known.symmetric_difference(&documented).collect();
        assert!(differing.is_empty(), "docs/operate/reference.md differs in {differing:?}");
    }

    #[test]
    fn every_section_has_all_its_keys() {
        let counts = [ETCD, ETCD2, FLEET, FLANNEL, LOCKSMITH].map(<[Field]>::len);
        assert_eq!(counts, [49, 43, 24, 12, 10]);
    }

    #[test]
    fn variable_is_the_prefix_and_the_name_or_its_own() {
        let names = |fields: &[Field], prefix: &str| -> Vec<String> {
            fields.iter().map(|field| field.environment(prefix)).collect()
        };
        assert!(names(ETCD, "ETCD_").contains(&"ETCD_SNAPSHOTCOUNT".to_owned()));
        assert!(names(ETCD2, "ETCD_").contains(&"ETCD_SNAPSHOT_COUNT".to_owned()));
        assert!(names(FLANNEL, "FLANNELD_").contains(&"FLANNELD_IFACE".to_owned()));
        assert!(names(LOCKSMITH, "LOCKSMITHD_").contains(&"REBOOT_WINDOW_START".to_owned()));
    }
}
