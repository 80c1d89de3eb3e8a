//! Environment variables. No other file reads them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::OnceLock;

/// File with variables that the clients of the store have on this machine if nobody sets them. A
/// cloud-config with `tls-secret` makes it. So they are the same in a shell, in a service and with `sudo`.
const CLIENTS: &str = "/run/corebox/client.env";
/// Beginnings of the variables in that file.
const CLIENT_PREFIXES: [&str; 2] = ["ETCDCTL_", "LOCKSMITHCTL_"];

/// Returns a variable that is set, is not empty and is UTF-8.
#[expect(clippy::disallowed_methods, reason = "the only place that reads the environment")]
pub fn variable(name: &str) -> Option<String> {
    let value = std::env::var(name).ok().or_else(|| client_default(name));
    value.filter(|value| !value.is_empty())
}

fn client_default(name: &str) -> Option<String> {
    static DEFAULTS: OnceLock<BTreeMap<String, String>> = OnceLock::new();
    if !CLIENT_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return None;
    }
    let defaults = DEFAULTS.get_or_init(|| {
        let text = std::fs::read_to_string(CLIENTS).unwrap_or_default();
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    });
    defaults.get(name).cloned()
}

/// Returns all variables whose names begin with `prefix`, if they are UTF-8.
pub fn with_prefix(prefix: &str) -> BTreeMap<String, String> {
    let text = |(name, value): (OsString, OsString)| {
        Some((name.into_string().ok()?, value.into_string().ok()?))
    };
    std::env::vars_os().filter_map(text).filter(|(name, _)| name.starts_with(prefix)).collect()
}
