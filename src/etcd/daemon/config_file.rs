//! Parser for the configuration file (`--config-file`): YAML with the names of the flags. Pure.
//!
//! As in etcd, the file replaces all flags and environment variables. An unknown name is refused:
//! with a misspelt security setting, the server would be open.

use std::collections::{BTreeMap, BTreeSet};

use crate::daemon::flag::Flag;
use base::text::{self, BadEncoding};
use base::yaml::scalar::{Scalar, resolve};
use base::yaml::{self, Node, Value, YamlError};

/// Longest file in bytes. etcd's sample has 4 KiB, with its comments.
pub const BYTES_MAX: usize = 256 << 10;

/// Sections, each with the prefix of its flags, and the prefix of those that begin with `allowed-`.
const SECTIONS: [(&str, &str, &str); 3] = [
    ("client-transport-security", "", "client-cert-"),
    ("peer-transport-security", "peer-", "peer-cert-"),
    ("socket-options", "socket-", ""),
];

/// Invalid configuration file.
#[derive(Debug, thiserror::Error)]
pub enum ConfigFileError {
    #[error("the file has more than {BYTES_MAX} bytes")]
    TooLong,
    /// The file is not text.
    #[error(transparent)]
    Encoding(BadEncoding),
    #[error("the file is not YAML")]
    Yaml(#[source] YamlError),
    #[error("line {line}: `{name}` is set twice")]
    Twice { line: usize, name: String },
    /// The file is YAML, but not a mapping with names as keys.
    #[error("the file is not a list of settings such as `name: node1`")]
    Form,
    #[error("`{name}` is not an etcd setting")]
    Unknown {
        /// Name of the setting.
        name: String,
    },
    #[error("`{name}` is neither a word nor a number nor a list of them")]
    Value {
        /// Name of the setting.
        name: String,
    },
}

/// Parses the settings. `known` finds a flag by its name.
pub fn read(
    bytes: &[u8],
    known: impl Fn(&str) -> Option<&'static Flag>,
) -> Result<BTreeMap<String, String>, ConfigFileError> {
    if bytes.len() > BYTES_MAX {
        return Err(ConfigFileError::TooLong);
    }
    let text = text::decode(bytes).map_err(ConfigFileError::Encoding)?;
    let parsed = yaml::parse_data(&text, yaml::CONFIG_LIMITS).map_err(ConfigFileError::Yaml)?;

    let mut settings = BTreeMap::new();
    for (name, value) in fields(&parsed)? {
        let Some((_, plain, allowed)) = SECTIONS.iter().find(|(section, ..)| *section == name)
        else {
            insert(&mut settings, name.to_owned(), value, &known)?;
            continue;
        };
        for (inner, value) in fields(value)? {
            let prefix = if inner.starts_with("allowed-") { allowed } else { plain };
            insert(&mut settings, format!("{prefix}{inner}"), value, &known)?;
        }
    }
    Ok(settings)
}

fn fields(node: &Node) -> Result<Vec<(&str, &Node)>, ConfigFileError> {
    if !matches!(node.value, Value::Null | Value::Map(_)) {
        return Err(ConfigFileError::Form);
    }

    let mut names = BTreeSet::new();
    if let Some(again) = node.entries().iter().find(|entry| !names.insert(&entry.key)) {
        return Err(ConfigFileError::Twice { line: again.line, name: again.key.clone() });
    }
    Ok(node.entries().iter().map(|entry| (entry.key.as_str(), &entry.node)).collect())
}

fn insert(
    settings: &mut BTreeMap<String, String>,
    name: String,
    value: &Node,
    known: impl Fn(&str) -> Option<&'static Flag>,
) -> Result<(), ConfigFileError> {
    let Some(flag) = known(&name) else { return Err(ConfigFileError::Unknown { name }) };
    let Some(text) = flag_value(value) else { return Err(ConfigFileError::Value { name }) };
    let is_number = matches!(&value.value, Value::Plain(text) if number(text).is_some());

    let text = match text.to_ascii_lowercase().as_str() {
        // An empty value means that the setting is not given, as with flags.
        "" => return Ok(()),
        // etcd reads YAML 1.1, and a number as nanoseconds.
        "y" | "yes" | "on" if flag.is_switch() => "true".to_owned(),
        "n" | "no" | "off" if flag.is_switch() => "false".to_owned(),
        _ if flag.is_time() && is_number => format!("{text}ns"),
        _ => text,
    };
    settings.insert(name, text);
    Ok(())
}

fn flag_value(node: &Node) -> Option<String> {
    match &node.value {
        Value::Plain(text) if ["True", "TRUE", "False", "FALSE"].contains(&text.as_str()) => {
            Some(text.to_lowercase())
        }
        Value::Plain(text) => number(text).or_else(|| node.text()),
        Value::List(list) => {
            Some(list.iter().map(flag_value).collect::<Option<Vec<_>>>()?.join(","))
        }
        Value::Null | Value::Quoted(_) | Value::Binary(_) | Value::Map(_) => node.text(),
    }
}

/// Returns a number in decimal digits. A name or a token such as `007` or `1_2` stays as it is.
fn number(text: &str) -> Option<String> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(text.to_owned());
    }
    match resolve(text) {
        Scalar::Integer(integer) if !text.contains('_') => Some(integer.to_string()),
        Scalar::Float(float) => Some(format!("{float:?}")),
        Scalar::Integer(_) | Scalar::Null | Scalar::Bool(_) | Scalar::Text => None,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    use crate::daemon::config;

    fn parse(text: &str) -> Result<BTreeMap<String, String>, ConfigFileError> {
        read(text.as_bytes(), |name| config::all().find(|flag| flag.name == name))
    }

    #[test]
    fn spellings_of_etcd_become_those_of_flags() {
        let settings = parse(
            "\u{feff}enable-v2: No\nexperimental-watch-progress-notify-interval: 5000000000\n\
             cipher-suites: [\n  a,\n  b\n]\nsocket-options: {reuse-address: true}\n\
             client-transport-security: {allowed-hostname: [h]}\n\
             peer-transport-security: {allowed-cn: [a, b], allowed-hostname: ~}\n",
        );
        let expected = [
            ("enable-v2", "false"),
            ("experimental-watch-progress-notify-interval", "5000000000ns"),
            ("cipher-suites", "a,b"),
            ("socket-reuse-address", "true"),
            ("client-cert-allowed-hostname", "h"),
            ("peer-cert-allowed-cn", "a,b"),
        ];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(settings.unwrap(), BTreeMap::from(expected));
    }

    #[test]
    fn size_nesting_and_aliases_have_limits() {
        assert_matches!(parse(&"#".repeat(BYTES_MAX + 1)), Err(ConfigFileError::TooLong));
        let deep = format!("name: a\ncors: {}a{}", "[".repeat(40), "]".repeat(40));
        assert_matches!(parse(&deep), Err(ConfigFileError::Yaml(YamlError { line: 2, .. })));
        let unclosed = format!("cors: {}", "[".repeat(100_000));
        assert_matches!(parse(&unclosed), Err(ConfigFileError::Yaml(_)));

        let repeated =
            |name: &str, count| parse(&format!("name: &a {name}\ncors: [{}]", "*a,".repeat(count)));
        assert_eq!(repeated("b", 2).unwrap()["cors"], "b,b");
        let huge = repeated(&"b".repeat(100_000), 1000);
        assert_matches!(huge, Err(ConfigFileError::Yaml(YamlError { line: 2, .. })));
    }

    #[test]
    fn values_are_read_as_by_released_versions() {
        for (text, value) in [
            ("name: 007", "007"),
            ("name: 1_2", "1_2"),
            ("name: 0x10", "16"),
            ("name: 1.0", "1.0"),
            ("name: 18446744073709551615", "18446744073709551615"),
            ("name: no", "no"),
            ("name: True", "true"),
            ("name:\ta", "a"),
            ("name: 'a'#b", "a"),
            ("name: \"a,\\\nb\"", "a,b"),
            ("name: \"a,\\\n\tb\"", "a,b"),
            ("name: [\n\ta,\n\t'b'\n]", "a,b"),
            ("{\n\t\"name\": \"a\"\n}", "a"),
        ] {
            assert_eq!(parse(text).expect(text)["name"], value, "{text}");
        }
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
        assert!(refused.to_string().contains("`cert-fil` is not an etcd setting"), "{refused}");
        let refused = parse("name: {a: b}\n").unwrap_err();
        assert!(refused.to_string().contains("`name` is neither"), "{refused}");
        assert_eq!(
            parse("name: a\nname: b").unwrap_err().to_string(),
            "line 2: `name` is set twice"
        );
        assert_matches!(parse("name: a\n---\ncors: b"), Err(ConfigFileError::Yaml(_)));
        assert_matches!(parse("- name\n"), Err(ConfigFileError::Form));
        assert_matches!(parse("name: [\n"), Err(ConfigFileError::Yaml(_)));
    }
}
