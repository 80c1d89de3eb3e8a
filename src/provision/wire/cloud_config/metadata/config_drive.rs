//! `openstack/latest/meta_data.json` of a config drive.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{BadMetadata, Metadata, keys, object, text};

/// Parses the metadata. An empty file has none.
pub fn metadata(json: &[u8]) -> Result<Metadata, BadMetadata> {
    let drive = read(json)?;
    let named = drive["public_keys"].as_object().into_iter().flatten();
    let by_name: BTreeMap<_, _> =
        named.filter_map(|(name, key)| Some((name, key.as_str()?))).collect();
    Ok(Metadata {
        hostname: text(&drive, "/hostname"),
        ssh_keys: keys(by_name.into_values()),
        ..Metadata::default()
    })
}

/// Returns the path of the network description, relative to `openstack/`.
pub fn network_path(json: &[u8]) -> Option<String> {
    let path = text(&read(json).ok()?, "/network_config/content_path");
    (!path.is_empty()).then_some(path)
}

fn read(json: &[u8]) -> Result<Value, BadMetadata> {
    if json.trim_ascii().is_empty() { Ok(Value::Null) } else { object(json, "OpenStack") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_has_a_name_and_keys() {
        let json = br#"{"uuid": "x", "hostname": "host", "network_config":
            {"content_path": "/content/0000"}, "public_keys": {"2": "key2\n", "1": "key1"}}"#;
        let read = metadata(json).unwrap();
        assert_eq!(read.hostname, "host");
        assert_eq!(read.ssh_keys, ["key1", "key2"]);
        assert_eq!(network_path(json).as_deref(), Some("/content/0000"));
    }

    #[test]
    fn empty_metadata_is_accepted() {
        for json in ["", "{}", r#"{"ignore": "me", "hostname": null, "public_keys": null}"#] {
            assert_eq!(metadata(json.as_bytes()).unwrap(), Metadata::default());
            assert_eq!(network_path(json.as_bytes()), None);
        }
    }

    #[test]
    fn value_of_a_wrong_type_is_ignored() {
        let json = br#"{"hostname": 7, "public_keys": {"a": ["x"], "b": "key"}}"#;
        let expected = Metadata { ssh_keys: vec!["key".to_owned()], ..Metadata::default() };
        assert_eq!(metadata(json).unwrap(), expected);
    }

    #[test]
    fn other_json_is_refused() {
        for json in ["{", "[1]", "key"] {
            let error = metadata(json.as_bytes()).unwrap_err().to_string();
            assert_eq!(error, "the metadata is not the JSON that OpenStack writes", "{json}");
        }
    }
}
