//! Value of `/services/NAME/INSTANCE`. fleet writes it, the store checks it for workers, and vulcand routes by it.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::balancers::Frontend;

/// Healthy instance of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Address of the machine.
    pub host: String,
    /// Port of the instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Requests that load balancers send to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// The same with settings, in place of `route`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frontend: Option<Box<Frontend>>,
    #[serde(default, deserialize_with = "text_or_empty")]
    pub unit: String,
    /// Id of its machine.
    #[serde(default, deserialize_with = "text_or_empty")]
    pub machine: String,
    /// Registry that has the unit, since several may share a store. Empty for a key of another writer.
    #[serde(default, deserialize_with = "text_or_empty")]
    pub registry: String,
}

impl Entry {
    /// Returns the text of the value.
    pub fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }
}

/// Reads a field whose name another writer may use for something else.
fn text_or_empty<'de, D: Deserializer<'de>>(field: D) -> Result<String, D::Error> {
    Ok(if let Value::String(text) = Value::deserialize(field)? { text } else { String::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_has_only_the_fields_that_released_members_accept() {
        assert_eq!(
            Entry::default().to_json(),
            r#"{"host":"","machine":"","registry":"","unit":""}"#
        );
    }

    #[test]
    fn entry_of_another_writer_is_read() {
        let text = r#"{"host":"a","port":80,"unit":7,"machine":null,"version":"1"}"#;
        let expected = Entry { host: "a".to_owned(), port: Some(80), ..Entry::default() };
        assert_eq!(serde_json::from_str::<Entry>(text).unwrap(), expected);
    }
}
