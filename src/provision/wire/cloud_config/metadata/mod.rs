//! Metadata formats of the clouds, one per file.
//!
//! A value of an unexpected type is ignored, so that the machine still gets its ssh keys.

use std::collections::BTreeMap;

use serde_json::Value;

use super::content::ContentError;
use super::substitute::Addresses;
use base::yaml::YamlError;

pub mod azure;
pub mod cloudsigma;
pub mod config_drive;
pub mod digitalocean;
pub mod ec2;
pub mod google;
pub mod hetzner;
pub mod no_cloud;
pub mod packet;
pub mod vmware;
mod xml;

/// Metadata of this machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Metadata {
    /// Hostname. Empty if the source has none.
    pub hostname: String,
    /// ssh keys for `core`, sorted by name.
    pub ssh_keys: Vec<String>,
    /// Keys that the cloud has withdrawn by OS Login. A machine keeps those that it has, and gets no others.
    pub withdrawn_keys: Vec<String>,
    pub addresses: Addresses,
    /// Further values for `coreos-metadata`, by the ends of their variables' names.
    pub facts: BTreeMap<&'static str, String>,
    /// `true` if a part could not be read, so keys may be missing.
    pub is_partial: bool,
}

/// Error for unreadable metadata.
#[derive(Debug, thiserror::Error)]
pub enum BadMetadata {
    #[error("the metadata is not the JSON that {cloud} writes")]
    Json { cloud: &'static str, source: serde_json::Error },
    #[error(transparent)]
    Yaml(#[from] YamlError),
    #[error("the metadata is not the XML that {cloud} writes")]
    Xml { cloud: &'static str, source: quick_xml::Error },
    #[error("the XML of {cloud} is cut off")]
    CutOff { cloud: &'static str },
    #[error("cannot read `{key}`")]
    Content {
        /// Name of the value.
        key: &'static str,
        source: ContentError,
    },
    #[error("`{key}` is `{value}`; {expected}")]
    Value {
        /// Name of the value.
        key: String,
        value: String,
        expected: &'static str,
    },
}

/// Parses a JSON object.
pub fn object(json: &[u8], cloud: &'static str) -> Result<Value, BadMetadata> {
    let object: serde_json::Map<String, Value> =
        serde_json::from_slice(json).map_err(|source| BadMetadata::Json { cloud, source })?;
    Ok(Value::Object(object))
}

/// Returns the text at a JSON pointer, or an empty text.
fn text(value: &Value, pointer: &str) -> String {
    value.pointer(pointer).and_then(Value::as_str).unwrap_or_default().trim().to_owned()
}

/// Returns the texts at JSON pointers, by their names.
fn facts(value: &Value, pointers: &[(&'static str, &str)]) -> BTreeMap<&'static str, String> {
    let all = pointers.iter().map(|(name, pointer)| (*name, text(value, pointer)));
    all.filter(|(_, text)| !text.is_empty()).collect()
}

/// Returns the elements of the array at a JSON pointer.
fn list<'a>(value: &'a Value, pointer: &str) -> &'a [Value] {
    value.pointer(pointer).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

/// Collects ssh keys from texts of one or more lines.
pub fn keys<'a, I: IntoIterator<Item = &'a str>>(texts: I) -> Vec<String> {
    let lines = texts.into_iter().flat_map(str::lines).map(str::trim);
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_owned).collect()
}
