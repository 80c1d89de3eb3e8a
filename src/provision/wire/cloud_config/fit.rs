//! Validates a syntax tree against the schema. Valid parts are kept, others are dropped and
//! reported.
//!
//! Values of a repeated key are merged: maps by their keys, lists by appending. Of several scalars
//! the last one wins.

use super::finding::Finding;
use super::schema::{self, Field, Type};
use crate::wire::ssh_keys;
use base::yaml::scalar::{self, Scalar, resolve};
use base::yaml::{Entry, Node, Value};

/// Valid part of a tree, with the findings. Every value has its type and matches its pattern, and
/// each key is unique.
#[derive(Debug)]
pub struct Fitted {
    /// The tree. Its keys have underscores.
    pub tree: Node,
    /// Findings about keys and types.
    pub structure: Vec<Finding>,
    /// Findings about values.
    pub values: Vec<Finding>,
    /// Findings about keys in the wrong section.
    pub misplaced: Vec<Finding>,
    /// Keys of the sections that were left out for a placeholder.
    pub unfilled: Vec<String>,
}

/// Validates a whole cloud-config.
pub fn fit(tree: &Node) -> Fitted {
    let mut fitting = Fitting::default();
    let value = fitting.map(tree.entries(), schema::CLOUD_CONFIG);
    let Fitting { structure, values, unfilled } = fitting;
    let tree_fitted = Node { value, ..*tree };
    Fitted { tree: tree_fitted, structure, values, misplaced: misplaced(tree), unfilled }
}

fn misplaced(tree: &Node) -> Vec<Finding> {
    let coreos = tree.entries().iter().filter(|entry| entry.is("coreos"));
    let below = coreos.flat_map(|entry| entry.node.entries());
    let files = below.filter(|entry| entry.is("write_files"));
    files.map(|at| Finding::info(at.line, "write_files doesn't belong under coreos")).collect()
}

#[derive(Default)]
struct Fitting {
    structure: Vec<Finding>,
    values: Vec<Finding>,
    unfilled: Vec<String>,
}

/// Key and line of a value, for findings.
struct KeyPosition {
    line: usize,
    key: String,
}

impl Fitting {
    fn map(&mut self, entries: &[Entry], fields: &[Field]) -> Value {
        let mut fitted = Vec::new();
        for entry in entries {
            let key = &entry.key;
            let Some(field) = fields.iter().find(|field| entry.is(field.name)) else {
                let message = format!("unrecognized key \"{key}\"");
                self.structure.push(Finding::warning(entry.line, message));
                continue;
            };
            if let Some(reason) = field.deprecated {
                let message = format!("deprecated key \"{key}\" ({reason})");
                self.structure.push(Finding::deprecated(entry.line, message));
            }
            if let Some(node) = self.entry(entry, field) {
                let entry = Entry { key: field.name.to_owned(), node, ..*entry };
                self.join(&mut fitted, entry);
            }
        }
        Value::Map(fitted)
    }

    fn entry(&mut self, entry: &Entry, field: &Field) -> Option<Node> {
        let position = KeyPosition { line: entry.line, key: entry.key.clone() };
        let node = self.typed(&entry.node, &position, field.kind)?;
        let value = node.text().unwrap_or_default();
        if value.is_empty() || field.accepts.is_none_or(|accepts| accepts(&value)) {
            return Some(node);
        }
        self.values.push(Finding::error(entry.line, format!("invalid value {value}")));
        field.repair.map(|repair| Node { value: Value::Quoted(repair(&value)), ..node })
    }

    /// Returns the valid part of a value, which must have the type `kind`.
    fn typed(&mut self, node: &Node, position: &KeyPosition, kind: Type) -> Option<Node> {
        if let Some(line) = placeholder(node, position, kind) {
            let message =
                format!("a placeholder is not filled in; \"{}\" is left out", position.key);
            self.values.push(Finding::error(line, message));
            self.unfilled.push(position.key.clone());
            return None;
        }
        let value = match (kind, &node.value) {
            (_, Value::Null) => Value::Null,
            (Type::Struct(fields), Value::Map(entries)) => self.map(entries, fields),
            (Type::Texts, Value::List(list)) => self.list(list, position, Type::Text),
            (Type::Structs(fields), Value::List(list)) => {
                self.list(list, position, Type::Struct(fields))
            }
            (Type::Keys, Value::List(list)) => self.keys(list, position),
            (Type::Text, Value::Plain(_) | Value::Quoted(_) | Value::Binary(_)) => {
                node.value.clone()
            }
            (Type::Flag | Type::Integer | Type::Float, Value::Plain(text))
                if is_readable(text, kind) =>
            {
                node.value.clone()
            }
            _ => {
                let KeyPosition { line, key } = position;
                let message = format!("incorrect type for \"{key}\" (want {})", kind.name());
                self.structure.push(Finding::warning(*line, message));
                convert(node, kind)?
            }
        };
        Some(Node { value, ..*node })
    }

    fn list(&mut self, list: &[Node], position: &KeyPosition, kind: Type) -> Value {
        let values = list.iter().enumerate().filter(|(_, element)| element.value != Value::Null);
        let fitted = values.filter_map(|(at, element)| {
            self.typed(element, &element_of(position, at, element.line), kind)
        });
        Value::List(fitted.collect())
    }

    fn keys(&mut self, list: &[Node], position: &KeyPosition) -> Value {
        let mut keys = Vec::new();
        for (at, element) in list.iter().enumerate() {
            let position = element_of(position, at, element.line);
            let Some(text) =
                self.typed(element, &position, Type::Text).and_then(|node| node.text())
            else {
                continue;
            };
            let parsed = ssh_keys::parse(&text);
            if text.trim().is_empty() {
                self.values
                    .push(Finding::warning(element.line, format!("\"{}\" is blank", position.key)));
            }
            if !parsed.bad.is_empty() {
                let message = format!("\"{}\" is not an ssh key", position.key);
                self.values.push(Finding::error(element.line, message));
            }
            let quoted = |key: &str| Node { value: Value::Quoted(key.into()), ..*element };
            keys.extend(parsed.keys.into_iter().map(quoted));
        }
        Value::List(keys)
    }

    /// Merges an entry into the previous ones.
    fn join(&mut self, entries: &mut Vec<Entry>, later: Entry) {
        let Some(first) = entries.iter_mut().find(|entry| entry.key == later.key) else {
            entries.push(later);
            return;
        };
        let key = &later.key;
        let line = later.line;
        match (&mut first.node.value, later.node.value) {
            (_, Value::Null) => {}
            (Value::Map(first), Value::Map(more)) => {
                let message = format!("\"{key}\" is here again; both are used");
                self.structure.push(Finding::info(line, message));
                for entry in more {
                    self.join(first, entry);
                }
            }
            (Value::List(first), Value::List(more)) => {
                let message = format!("\"{key}\" is here again; both are used");
                self.structure.push(Finding::info(line, message));
                first.extend(more);
            }
            (value, other) => {
                if *value != Value::Null && *value != other {
                    let before = first.line;
                    let message =
                        format!("\"{key}\" is here again; this counts, not line {before}");
                    self.structure.push(Finding::warning(line, message));
                }
                (*value, first.line) = (other, line);
            }
        }
    }
}

/// Returns the line of a placeholder that makes a value unusable. A section is no good without one of its
/// settings, but a user can still log in.
fn placeholder(node: &Node, position: &KeyPosition, kind: Type) -> Option<usize> {
    let is_whole = matches!(kind, Type::Struct(_))
        && position.key != "coreos"
        && !position.key.starts_with("users[");
    let parts = node.entries().iter().map(|entry| &entry.node).filter(|_| is_whole);
    std::iter::once(node).chain(parts).find(|node| node.is_placeholder()).map(|node| node.line)
}

fn element_of(list: &KeyPosition, at: usize, line: usize) -> KeyPosition {
    KeyPosition { line, key: format!("{}[{at}]", list.key) }
}

fn is_readable(text: &str, kind: Type) -> bool {
    match kind {
        Type::Flag => scalar::as_bool(text).is_some(),
        Type::Integer => scalar::as_integer(text).is_some(),
        Type::Float => scalar::as_number(text).is_some(),
        Type::Text | Type::Struct(_) | Type::Texts | Type::Keys | Type::Structs(_) => false,
    }
}

/// Converts a value of another type if its meaning is clear: a number or boolean in quotes, and a
/// single ssh key instead of a list, because without it nobody may be able to log in.
fn convert(node: &Node, kind: Type) -> Option<Value> {
    match (kind, &node.value) {
        (Type::Flag | Type::Integer | Type::Float, Value::Quoted(text)) => {
            (is_readable(text, kind) && resolve(text) != Scalar::Null).then(|| node.value.clone())
        }
        (Type::Keys, Value::Plain(text) | Value::Quoted(text)) => {
            let keys = ssh_keys::parse(text).keys;
            let quoted = |key: &str| Node { value: Value::Quoted(key.into()), ..*node };
            (!keys.is_empty()).then(|| Value::List(keys.into_iter().map(quoted).collect()))
        }
        _ => None,
    }
}
