//! Parser for the configuration file (`--config-file`): YAML with the names of the flags. Pure.
//!
//! As in etcd, the file replaces all flags and environment variables. An unknown name is refused:
//! with a misspelt security setting, the server would be open.

use std::collections::BTreeMap;

use serde_yaml::Value;

/// Sections with TLS settings, each with the prefix of the flag names.
const SECTIONS: [(&str, &str); 2] =
    [("client-transport-security", ""), ("peer-transport-security", "peer-")];

/// Invalid configuration file.
#[derive(Debug, thiserror::Error)]
pub enum ConfigFileError {
    /// The file is not YAML.
    #[error("the file is not YAML")]
    Yaml(#[source] serde_yaml::Error),
    /// The file is YAML, but not a mapping with names as keys.
    #[error("the file is not a list of settings such as `name: node1`")]
    Form,
    /// A name is unknown.
    #[error("`{name}` is not a setting of etcd")]
    Unknown {
        /// Name of the setting.
        name: String,
    },
    /// A value is neither a scalar nor a list of scalars.
    #[error("`{name}` is neither a word nor a number nor a list of them")]
    Value {
        /// Name of the setting.
        name: String,
    },
}

/// Parses the settings. `known` returns `true` if a flag has this name.
pub fn read(
    text: &str,
    known: impl Fn(&str) -> bool,
) -> Result<BTreeMap<String, String>, ConfigFileError> {
    let parsed: Value = serde_yaml::from_str(text).map_err(ConfigFileError::Yaml)?;
    let mut settings = BTreeMap::new();
    for (name, value) in fields(&parsed)? {
        match SECTIONS.iter().find(|(section, _)| *section == name) {
            Some((_, prefix)) => {
                for (inner, value) in fields(value)? {
                    insert(&mut settings, format!("{prefix}{inner}"), value, &known)?;
                }
            }
            None => insert(&mut settings, name.to_owned(), value, &known)?,
        }
    }
    Ok(settings)
}

fn fields(value: &Value) -> Result<Vec<(&str, &Value)>, ConfigFileError> {
    match value {
        Value::Null => Ok(Vec::new()),
        Value::Mapping(fields) => fields
            .iter()
            .map(|(name, value)| Ok((name.as_str().ok_or(ConfigFileError::Form)?, value)))
            .collect(),
        Value::Bool(_)
        | Value::Number(_)
        | Value::String(_)
        | Value::Sequence(_)
        | Value::Tagged(_) => Err(ConfigFileError::Form),
    }
}

fn insert(
    settings: &mut BTreeMap<String, String>,
    name: String,
    value: &Value,
    known: impl Fn(&str) -> bool,
) -> Result<(), ConfigFileError> {
    if !known(&name) {
        return Err(ConfigFileError::Unknown { name });
    }
    match flag_value(value) {
        None => Err(ConfigFileError::Value { name }),
        // An empty value means that the setting is not given, as with flags.
        Some(value) if value.is_empty() => Ok(()),
        Some(value) => {
            settings.insert(name, value);
            Ok(())
        }
    }
}

fn flag_value(value: &Value) -> Option<String> {
    Some(match value {
        Value::Null => String::new(),
        Value::Bool(flag) => flag.to_string(),
        Value::Number(number) => number.to_string(),
        Value::String(text) => text.clone(),
        Value::Sequence(list) => list.iter().map(flag_value).collect::<Option<Vec<_>>>()?.join(","),
        Value::Mapping(_) | Value::Tagged(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const KNOWN: [&str; 5] = ["name", "snapshot-count", "cors", "cert-file", "peer-cert-file"];

    fn parse(text: &str) -> Result<BTreeMap<String, String>, ConfigFileError> {
        read(text, |name| KNOWN.contains(&name))
    }

    #[test]
    fn settings_have_the_names_of_flags() {
        let settings = parse(
            "name: 'n1'\nsnapshot-count: 5000\ncors: [a, b]\n\
             client-transport-security:\n  cert-file: c\n  \n\
             peer-transport-security:\n  cert-file: p\n",
        );
        let expected = [
            ("name", "n1"),
            ("snapshot-count", "5000"),
            ("cors", "a,b"),
            ("cert-file", "c"),
            ("peer-cert-file", "p"),
        ];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(settings.unwrap(), BTreeMap::from(expected));
        assert_eq!(parse("# nothing\n").unwrap(), BTreeMap::new());
        assert_eq!(parse("name:\n").unwrap(), BTreeMap::new());
    }

    #[test]
    fn invalid_settings_are_named_in_the_error() {
        let refused = parse("client-transport-security:\n  cert-fil: c\n").unwrap_err();
        assert!(refused.to_string().contains("`cert-fil` is not a setting"), "{refused}");
        let refused = parse("name: {a: b}\n").unwrap_err();
        assert!(refused.to_string().contains("`name` is neither"), "{refused}");
        assert!(matches!(parse("- name\n"), Err(ConfigFileError::Form)));
        assert!(matches!(parse("name: [\n"), Err(ConfigFileError::Yaml(_))));
    }
}
