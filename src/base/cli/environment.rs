//! Environment variables. No other file reads them.

use std::collections::BTreeMap;
use std::ffi::OsString;

/// Returns a variable that is set, is not empty and is UTF-8.
#[expect(clippy::disallowed_methods, reason = "the only place that reads the environment")]
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns all variables whose names begin with `prefix`, if they are UTF-8.
pub fn with_prefix(prefix: &str) -> BTreeMap<String, String> {
    let text = |(name, value): (OsString, OsString)| {
        Some((name.into_string().ok()?, value.into_string().ok()?))
    };
    std::env::vars_os().filter_map(text).filter(|(name, _)| name.starts_with(prefix)).collect()
}
