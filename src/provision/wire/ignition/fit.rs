//! Fits a tree to a schema, and writes values in the order of one.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::ser::{Serialize, Serializer};
use serde_json::{Map, Value, json};

use super::Version;
use super::report::{Finding, Report, snake_case};
use super::schema::{Field, Kind};
use base::yaml::scalar::{Scalar, resolve};
use base::yaml::{self, Entry, Node};

/// Key of the map that stands for an `inline` that is not text. Its value is base64.
const BINARY: &str = "binary";

/// Language of a config.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    Json,
    /// Keys have underscores, and each scalar can be a text.
    Yaml,
}

/// Returns the known keys of a tree that have the right types, with their JSON names.
pub(crate) fn fit(
    tree: &Node,
    fields: &'static [Field],
    dialect: Dialect,
    version: Version,
    report: &mut Report,
) -> Value {
    report.is_yaml = dialect == Dialect::Yaml;
    let fitted = Fitter { dialect, version, report }.value(tree, Kind::Map(fields), "");
    fitted.unwrap_or_else(|| Map::new().into())
}

struct Fitter<'a> {
    dialect: Dialect,
    version: Version,
    report: &'a mut Report,
}

impl Fitter<'_> {
    /// Returns `None` for null, an empty collection and a wrong type.
    fn value(&mut self, node: &Node, kind: Kind, path: &str) -> Option<Value> {
        self.report.places.insert(path.to_owned(), (node.line, node.column));
        let scalar =
            if let yaml::Value::Plain(text) = &node.value { resolve(text) } else { Scalar::Text };
        match (kind, &node.value, scalar) {
            (_, yaml::Value::Null, _) => None,
            (Kind::Text, yaml::Value::Quoted(text), _) => Some(text.as_str().into()),
            (Kind::Text, yaml::Value::Plain(text), _) if self.dialect == Dialect::Yaml => {
                Some(text.as_str().into())
            }
            (Kind::Text, yaml::Value::Binary(bytes), _) if str::from_utf8(bytes).is_ok() => {
                node.text().map(Value::from)
            }
            // Only the content of a file may be other than UTF-8.
            (Kind::Text, yaml::Value::Binary(bytes), _)
                if path.rsplit('.').next() == Some("inline") =>
            {
                Some(json!({BINARY: STANDARD.encode(bytes)}))
            }
            (Kind::Flag, _, Scalar::Bool(flag)) => Some(flag.into()),
            (Kind::Number, _, Scalar::Integer(number)) => Some(number.into()),
            (Kind::Set | Kind::Words, yaml::Value::List(nodes), _) => {
                self.list(nodes, Kind::Text, path)
            }
            (Kind::List(fields, _), yaml::Value::List(nodes), _) => {
                self.list(nodes, Kind::Map(fields), path)
            }
            (Kind::Map(fields), yaml::Value::Map(entries), _) if !node.is_placeholder() => {
                self.map(entries, fields, path)
            }
            _ => {
                self.report
                    .error(path, format!("expected {}, found {}", expected(kind), found(node)));
                None
            }
        }
    }

    fn list(&mut self, nodes: &[Node], kind: Kind, path: &str) -> Option<Value> {
        let mut list = Vec::new();
        // YAML has no element for a dash without a value.
        for node in nodes.iter().filter(|node| node.value != yaml::Value::Null) {
            let element = self.value(node, kind, &format!("{path}.{}", list.len()));
            list.push(element.unwrap_or_else(|| {
                if let Kind::Text = kind { "".into() } else { Map::new().into() }
            }));
        }
        (!list.is_empty()).then_some(list.into())
    }

    fn map(&mut self, entries: &[Entry], fields: &'static [Field], path: &str) -> Option<Value> {
        let mut map = Map::new();
        let mut lines = BTreeMap::new();
        for entry in entries {
            let key = &entry.key;
            if let Some(first) = lines.insert(key, entry.line) {
                let message = format!("the key {key} is in line {first} already");
                self.of_key(self.dialect == Dialect::Yaml, entry, path, message);
            }
            let Some(field) = fields.iter().find(|field| self.is_key(field, key)) else {
                self.of_key(false, entry, path, format!("unused key {key}"));
                continue;
            };
            if self.dialect == Dialect::Json && key != field.name {
                self.of_key(false, entry, path, format!("the key {key} is read as {}", field.name));
            }
            let value = self.value(&entry.node, field.kind, &format!("{path}.{}", field.name));
            map.extend(value.map(|value| (field.name.to_owned(), value)));
        }
        (!map.is_empty()).then_some(map.into())
    }

    fn is_key(&self, field: &Field, key: &str) -> bool {
        field.since <= self.version.minor
            && field.only.is_none_or(|dialect| dialect == self.dialect)
            && match self.dialect {
                Dialect::Json => field.name.eq_ignore_ascii_case(key),
                Dialect::Yaml => snake_case(field.name) == key,
            }
    }

    fn of_key(&mut self, is_error: bool, entry: &Entry, path: &str, message: String) {
        let path = format!("{}.{}", self.report.shown(path), entry.key);
        self.report.findings.push(Finding {
            is_error,
            path,
            place: Some((entry.line, entry.column)),
            message,
        });
    }
}

const fn expected(kind: Kind) -> &'static str {
    match kind {
        Kind::Text => "a text",
        Kind::Flag => "true or false",
        Kind::Number => "a whole number",
        Kind::Set | Kind::Words | Kind::List(..) => "a list",
        Kind::Map(_) => "a map",
    }
}

/// Names a value without repeating it, since it may be a secret.
fn found(node: &Node) -> &'static str {
    match &node.value {
        _ if node.is_placeholder() => "a placeholder that nothing has replaced",
        yaml::Value::Plain(text) => match resolve(text) {
            Scalar::Bool(_) => "true or false",
            Scalar::Integer(_) => "a number",
            Scalar::Float(_) => "a number with a fraction",
            Scalar::Null | Scalar::Text => "a text",
        },
        yaml::Value::Quoted(_) => "a text in quotes",
        yaml::Value::Null | yaml::Value::Binary(_) => "binary data",
        yaml::Value::List(_) => "a list",
        yaml::Value::Map(_) => "a map",
    }
}

/// Returns the content of a fitted `inline`.
pub(crate) fn inline_bytes(inline: &Value) -> Option<Vec<u8>> {
    inline.as_str().map(Vec::from).or_else(|| STANDARD.decode(inline[BINARY].as_str()?).ok())
}

/// Returns the elements of the list at a JSON pointer. A missing list has none.
pub(crate) fn elements_mut<'a>(value: &'a mut Value, pointer: &str) -> &'a mut [Value] {
    value.pointer_mut(pointer).and_then(Value::as_array_mut).map_or(&mut [], |list| list)
}

/// Returns the elements of a list. Any other value has none.
pub(crate) fn elements(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], |list| list)
}

/// Calls `visitor` for each value at a JSON pointer, in which `*` stands for all elements of a list.
pub(crate) fn visit(
    value: &mut Value,
    pattern: &str,
    path: &str,
    visitor: &mut dyn FnMut(&mut Value, &str),
) {
    let (pointer, rest) =
        pattern.split_once("/*").map_or((pattern, None), |(list, rest)| (list, Some(rest)));
    let path = format!("{path}{}", pointer.replace('/', "."));
    if let Some(rest) = rest {
        for (at, element) in elements_mut(value, pointer).iter_mut().enumerate() {
            visit(element, rest, &format!("{path}.{at}"), visitor);
        }
    } else if let Some(found) = value.pointer_mut(pointer) {
        visitor(found, &path);
    }
}

/// Appends to the list `section.name`, and returns the path of the new element.
pub(crate) fn push(config: &mut Value, section: &str, name: &str, element: Value) -> String {
    let place = &mut config[section][name];
    let mut list = if let Value::Array(list) = place.take() { list } else { Vec::new() };
    let path = format!(".{section}.{name}.{}", list.len());
    list.push(element);
    *place = list.into();
    path
}

/// Removes a key from a map, and returns its value or null.
pub(crate) fn remove(map: &mut Value, key: &str) -> Value {
    map.as_object_mut().and_then(|map| map.remove(key)).unwrap_or_default()
}

/// Value that is written with the keys that a dialect has, in the order of the schema.
pub(crate) struct Ordered<'a>(pub(crate) &'a Value, pub(crate) Kind, pub(crate) Dialect);

impl Serialize for Ordered<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(value, kind, dialect) = *self;
        match kind {
            Kind::Map(fields) => {
                let given = |field: &&Field| {
                    field.only.is_none_or(|only| only == dialect) && !is_empty(&value[field.name])
                };
                let mut fields: Vec<_> = fields.iter().filter(given).collect();
                // People look for these first.
                fields.sort_by_key(|field| {
                    dialect == Dialect::Json || !["name", "path"].contains(&field.name)
                });
                serializer.collect_map(fields.into_iter().map(|field| {
                    let name = if dialect == Dialect::Yaml {
                        snake_case(field.name)
                    } else {
                        field.name.to_owned()
                    };
                    (name, Self(&value[field.name], field.kind, dialect))
                }))
            }
            Kind::List(fields, _) => serializer.collect_seq(
                elements(value).iter().map(|element| Self(element, Kind::Map(fields), dialect)),
            ),
            Kind::Text | Kind::Flag | Kind::Number | Kind::Set | Kind::Words => {
                value.serialize(serializer)
            }
        }
    }
}

pub(crate) fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.values().all(is_empty),
        Value::Bool(_) | Value::Number(_) | Value::String(_) => false,
    }
}
