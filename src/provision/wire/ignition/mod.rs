//! Ignition configs, in all versions of the specification.
//!
//! ```text
//!  JSON ─▶ json ─┐        schema            legacy: 1 and 2.x to 3
//!                ├─▶ tree ─▶ fit ─▶ Value ─▶─┴─▶ validate ─▶ config
//!  YAML (butane) ┘                    └ merge
//! ```
//! Each step adds its findings to a [`Report`], which knows the line and column of each value.
//!
//! **Not here:** Butane (`wire::butane`), and changes to a machine (`ignition`).

pub(crate) mod config;
pub(crate) mod data_url;
pub(crate) mod fit;
mod json;
pub(crate) mod legacy;
pub(crate) mod merge;
pub(crate) mod report;
pub(crate) mod schema;
pub(crate) mod unit_file;
pub(crate) mod validate;
mod validate_storage;

use serde_json::Value;

use crate::wire::cloud_config::content::gunzip;
use base::yaml::{self, Node};
use fit::Dialect;
pub use report::Report;

/// Longest config in bytes, after gzip is unpacked. It is held in memory.
pub const CONFIG_BYTES_MAX: usize = 16 << 20;

/// Version of the specification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    pub(crate) major: u8,
    pub(crate) minor: u8,
}

impl Version {
    /// The experimental version. It has the keys of the last stable one.
    pub(crate) const NEWEST: Self = Self::three(7);

    pub(crate) const fn three(minor: u8) -> Self {
        Self { major: 3, minor }
    }

    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let known = (0..=3).map(|minor| Self { major: 2, minor });
        let mut known = known.chain((0..=Self::NEWEST.minor).map(Self::three));
        known.find(|version| version.to_string() == text).ok_or(if is_semantic(text) {
            "unsupported config version"
        } else {
            "invalid config version (couldn't parse)"
        })
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let suffix = if *self == Self::NEWEST { "-experimental" } else { "" };
        write!(f, "{}.{}.0{suffix}", self.major, self.minor)
    }
}

/// Returns `true` for three numbers with dots, and a suffix or none.
pub(crate) fn is_semantic(version: &str) -> bool {
    let numbers: Vec<_> = version.split(['-', '+']).next().unwrap_or_default().split('.').collect();
    numbers.len() == 3 && numbers.iter().all(|number| number.parse::<u32>().is_ok())
}

/// Config with its findings.
#[derive(Debug, Default)]
pub struct Reading {
    /// The keys of specification 3, as far as they could be read. It is valid only if the report has no error.
    pub config: Value,
    pub report: Report,
}

impl Reading {
    pub(crate) fn failed(why: impl Into<String>) -> Self {
        let mut reading = Self::default();
        reading.report.failure = Some(why.into());
        reading
    }
}

/// Reason why the bytes of a config are not usable as text.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("the config is longer than {} MiB; give large files by URL", CONFIG_BYTES_MAX >> 20)]
    TooLong,
    #[error("the config is damaged gzip, or unpacks to more than {} MiB", CONFIG_BYTES_MAX >> 20)]
    Gzip,
    #[error(transparent)]
    Encoding(#[from] base::text::BadEncoding),
}

/// Decodes the file of a config, which may be packed by gzip or saved by Windows.
pub fn text(bytes: &[u8]) -> Result<String, DecodeError> {
    if bytes.len() > CONFIG_BYTES_MAX {
        return Err(DecodeError::TooLong);
    }
    let unpack = || gunzip(bytes, CONFIG_BYTES_MAX as u64).ok_or(DecodeError::Gzip);
    let unpacked = bytes.starts_with(&[0x1f, 0x8b]).then(unpack).transpose()?;
    Ok(base::text::decode(unpacked.as_deref().unwrap_or(bytes))?)
}

/// Reads and validates a config in JSON.
pub fn read(text: &str) -> Reading {
    if text.trim().is_empty() {
        return Reading::failed("not a config (empty)");
    }
    let mut report = Report::default();
    let Some(tree) = json::parse(text, &mut report) else {
        return Reading { config: Value::Null, report };
    };
    let version = match version_of(&tree) {
        Ok(version) => version,
        Err(why) => return Reading::failed(why),
    };
    let fields = if version.major == 3 { schema::CONFIG } else { legacy::CONFIG };
    let mut config = fit::fit(&tree, fields, Dialect::Json, version, &mut report);
    if version.major < 3 {
        config = legacy::translate(config, &mut report);
    }
    if report.is_valid() {
        validate::validate(&config, version, &mut report);
    }
    drop_special_modes(&mut config, version);
    Reading { config, report }
}

fn version_of(tree: &Node) -> Result<Version, &'static str> {
    fn member<'a>(node: &'a Node, name: &str) -> Option<&'a Node> {
        node.entries()
            .iter()
            .rfind(|entry| entry.key.eq_ignore_ascii_case(name))
            .map(|entry| &entry.node)
    }
    if member(tree, "ignitionVersion")
        .is_some_and(|node| node.value == yaml::Value::Plain("1".into()))
    {
        return Ok(Version { major: 1, minor: 0 });
    }
    let version = member(tree, "ignition").and_then(|section| member(section, "version")?.text());
    Version::parse(&version.unwrap_or_default())
}

/// Removes the bits of modes that a version does not have.
pub(crate) fn drop_special_modes(config: &mut Value, version: Version) {
    for list in ["/storage/files", "/storage/directories"] {
        for node in fit::elements_mut(config, list) {
            if let Some(mode) = node["mode"].as_u64().filter(|_| version < Version::three(6)) {
                node["mode"] = (mode & 0o777).into();
            }
        }
    }
}
