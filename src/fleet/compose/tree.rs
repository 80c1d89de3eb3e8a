//! Compose files as one tree. Each value knows its place, and has its variables replaced.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::compose::variables::{self, Used};
use crate::compose::{FILE_BYTES_MAX, Files, Found, Note, Notes};
use base::yaml::scalar::{self, Scalar};
use base::{go_path, yaml};

/// Variable with the name of the stack.
pub(super) const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

#[derive(Debug, Clone)]
pub(super) struct Item {
    file: Arc<str>,
    line: usize,
    /// Path of its key.
    key: String,
    pub(super) value: Value,
    /// `true` if it has the value of a variable.
    pub(super) is_private: bool,
}

#[derive(Debug, Clone)]
pub(super) enum Value {
    Null,
    Text(String),
    List(Vec<Item>),
    Map(BTreeMap<String, Item>),
}

impl Item {
    /// Returns an empty item that stands for a whole file.
    pub(super) fn of_file(path: &str) -> Self {
        Self {
            file: path.into(),
            line: 0,
            key: String::new(),
            value: Value::Null,
            is_private: false,
        }
    }

    fn with(&self, value: Value) -> Self {
        Self { file: self.file.clone(), key: self.key.clone(), value, ..*self }
    }

    /// Returns a sentence about this place.
    pub(super) fn note(&self, text: impl std::fmt::Display) -> Note {
        Note {
            file: self.file.to_string(),
            line: self.line,
            key: self.key.clone(),
            text: text.to_string(),
        }
    }

    /// Returns the value of a key, unless it is null.
    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        let Value::Map(entries) = &self.value else { return None };
        entries.get(key).filter(|item| !matches!(item.value, Value::Null))
    }

    pub(super) fn text(&self) -> Result<&str, Note> {
        match &self.value {
            Value::Text(text) => Ok(text),
            Value::Null => Ok(""),
            Value::List(_) | Value::Map(_) => {
                Err(self.note("it must be a text, and no list or map"))
            }
        }
    }

    /// Returns the text of a key, unless it is empty.
    pub(super) fn text_of(&self, key: &str) -> Result<Option<&str>, Note> {
        Ok(self.get(key).map(Self::text).transpose()?.filter(|text| !text.is_empty()))
    }

    pub(super) fn flag(&self) -> Result<bool, Note> {
        scalar::as_bool(self.text()?).ok_or_else(|| self.note("it must be `true` or `false`"))
    }

    /// Returns `true` if a key is there, and is `true`.
    pub(super) fn is_on(&self, key: &str) -> Result<bool, Note> {
        self.get(key).map_or(Ok(false), Self::flag)
    }

    /// Returns the elements of a list. Any other value is its only one.
    pub(super) fn list(&self) -> &[Self] {
        match &self.value {
            Value::Null => &[],
            Value::List(all) => all,
            Value::Text(_) | Value::Map(_) => std::slice::from_ref(self),
        }
    }

    /// Returns the entries of a map, without extensions.
    pub(super) fn entries(&self) -> Result<Vec<(&str, &Self)>, Note> {
        match &self.value {
            Value::Null => Ok(Vec::new()),
            Value::Map(all) => {
                let all = all.iter().filter(|(key, _)| !key.starts_with("x-"));
                Ok(all.map(|(key, item)| (key.as_str(), item)).collect())
            }
            Value::Text(_) | Value::List(_) => {
                Err(self.note("it must be a map of keys and values"))
            }
        }
    }

    /// Refuses the first key of a map that is not `known`.
    pub(super) fn only(&self, known: &[&str]) -> Result<(), Note> {
        let other = self.entries()?.into_iter().find(|(key, _)| !known.contains(key));
        other.map_or(Ok(()), |(_, item)| Err(item.unsupported()))
    }

    pub(super) fn unsupported(&self) -> Note {
        self.note("this key is not supported")
    }

    /// Refuses a key that refers to other files.
    pub(super) fn unresolved(&self) -> Note {
        self.note("this key is not supported; deploy the output of `docker compose config`")
    }

    /// Returns a map, or a list of `NAME=VALUE` as one. A name alone has null.
    pub(super) fn pairs(&self) -> Result<BTreeMap<String, Self>, Note> {
        if let Value::Map(all) = &self.value {
            return Ok(all.clone());
        }
        let pair = |item: &Self| {
            let text = item.text()?;
            let (name, value) = text
                .split_once('=')
                .map_or((text, Value::Null), |(name, value)| (name, Value::Text(value.to_owned())));
            Ok((name.to_owned(), item.with(value)))
        };
        self.list().iter().map(pair).collect()
    }

    /// Returns `true` if it or a part of it has the value of a variable.
    pub(super) fn has_private(&self) -> bool {
        self.is_private
            || matches!(&self.value, Value::List(all) if all.iter().any(Self::has_private))
    }

    /// Returns the target of a mount.
    pub(super) fn target(&self) -> Option<&str> {
        let short = || self.text().ok().and_then(|text| text.split(':').take(2).last());
        self.text_of("target").ok().flatten().or_else(short)
    }

    /// Applies the same key of a later file.
    pub(super) fn merge(&mut self, mut later: Self) {
        // Deeper keys are the user's own names.
        let key = self
            .key
            .rsplit('.')
            .next()
            .filter(|_| !self.key.contains(".environment.") && !self.key.contains(".labels."));
        let key = key.filter(|_| !self.key.contains(".args.")).unwrap_or_default().to_owned();
        if ["environment", "labels", "args", "sysctls", "depends_on", "networks"].contains(&&*key) {
            for item in [&mut *self, &mut later] {
                if let (Value::List(_), Ok(pairs)) = (&item.value, item.pairs()) {
                    item.value = Value::Map(pairs);
                }
            }
        }
        for item in [&mut *self, &mut later] {
            match (&*key, &item.value) {
                ("env_file" | "tmpfs" | "dns_search", Value::Text(_)) => {
                    item.value = Value::List(vec![item.clone()]);
                }
                ("build", Value::Text(_)) => {
                    item.value = Value::Map([("context".to_owned(), item.clone())].into());
                }
                _ => {}
            }
        }
        let is_added = !["command", "entrypoint", "test"].contains(&&*key);
        match (&mut self.value, later.value) {
            (Value::Map(_) | Value::List(_), Value::Null) => {}
            (Value::Map(own), Value::Map(more)) => {
                for (key, item) in more {
                    match own.get_mut(&key) {
                        Some(known) => known.merge(item),
                        None => drop(own.insert(key, item)),
                    }
                }
            }
            (Value::List(own), Value::List(more)) if is_added => {
                let identity = |item: &Self| {
                    let text = if key == "volumes" { item.target() } else { item.text().ok() };
                    text.map(str::to_owned)
                };
                let replaced: std::collections::BTreeSet<_> =
                    more.iter().filter_map(identity).collect();
                own.retain(|item| identity(item).is_none_or(|text| !replaced.contains(&text)));
                own.extend(more);
            }
            (_, value) => *self = Self { value, ..later },
        }
    }
}

/// The user's files and variables.
pub(super) struct Project<'a> {
    pub(super) files: &'a dyn Files,
    /// Directory of the first file, from which paths count.
    pub(super) directory: String,
    pub(super) variables: BTreeMap<String, String>,
}

impl Project<'_> {
    /// Returns a path of the file as an absolute one.
    pub(super) fn path(&self, path: &str) -> String {
        let home = self.variables.get("HOME").map_or("", String::as_str);
        go_path::clean(&match path.strip_prefix('~') {
            Some(rest) => format!("{home}/{rest}"),
            None if path.starts_with('/') => path.to_owned(),
            None => format!("{}/{path}", self.directory),
        })
    }

    /// Looks at a path that `item` names.
    pub(super) fn look(&self, path: &str, item: &Item) -> Result<Found, Note> {
        self.files.look(path).map_err(|error| item.note(format!("cannot read `{path}`: {error}")))
    }

    /// Reads a file that `item` names, if there is one.
    pub(super) fn bytes(&self, path: &str, item: &Item) -> Result<Option<Vec<u8>>, Note> {
        match self.look(path, item)? {
            Found::File { bytes, .. } if bytes.len() <= FILE_BYTES_MAX => Ok(Some(bytes)),
            Found::File { .. } => Err(item.note(format!("`{path}` has more than 1 MiB"))),
            Found::Missing | Found::Directory(_) => Ok(None),
        }
    }

    fn text(&self, path: &str, item: &Item) -> Result<Option<String>, Note> {
        let Some(bytes) = self.bytes(path, item)? else { return Ok(None) };
        let text = base::text::decode(&bytes).map_err(|error| Item::of_file(path).note(error))?;
        Ok(Some(text.replace("\r\n", "\n")))
    }

    /// Reads a file of variables, if there is one. It can use the `earlier` ones.
    pub(super) fn variables_in(
        &self,
        path: &str,
        item: &Item,
        earlier: &dyn Fn(&str) -> Option<String>,
        notes: &mut Notes,
    ) -> Result<Option<BTreeMap<String, String>>, Note> {
        let Some(text) = self.text(path, item)? else { return Ok(None) };
        let lookup = |name: &str| self.variables.get(name).cloned().or_else(|| earlier(name));
        let at =
            |line, text: &dyn std::fmt::Display| Note { line, ..Item::of_file(path).note(text) };
        let mut gaps = Vec::new();
        let read = variables::parse_file(&text, &lookup, &mut gaps);
        for line in gaps {
            // The name may be a part of a password.
            notes.warn(at(line, &"a variable in the value is not set, and counts as empty; single quotes keep a `$`"));
        }
        read.map(Some).map_err(|(line, error)| at(line, &error))
    }

    /// Reads a Compose file.
    pub(super) fn load(&self, path: &str, notes: &mut Notes) -> Result<Item, Note> {
        let file = Item::of_file(path);
        let at = |line, text: String| Note { line, ..file.note(text) };
        let text = self.text(path, &file)?.ok_or_else(|| file.note("there is no such file"))?;
        let node = yaml::parse_exactly(&text).map_err(|error| at(error.line, error.message))?;
        if let Some((line, tag)) = yaml::own_tag(&text) {
            return Err(at(line, format!("the tag `!{tag}` is not supported")));
        }
        if let Some(line) = yaml::second_document(&text) {
            return Err(at(line, "a second document is not supported".to_owned()));
        }
        Ok(self.item(&node, file, notes))
    }

    fn item(&self, node: &yaml::Node, mut item: Item, notes: &mut Notes) -> Item {
        let text = match &node.value {
            yaml::Value::Null => return item,
            yaml::Value::List(all) => {
                let element = |node: &yaml::Node| {
                    self.item(node, Item { line: node.line, ..item.with(Value::Null) }, notes)
                };
                return item.with(Value::List(all.iter().map(element).collect()));
            }
            yaml::Value::Map(entries) => {
                let mut all = BTreeMap::new();
                for yaml::Entry { key, line, node, .. } in entries {
                    let path = if item.key.is_empty() {
                        key.clone()
                    } else {
                        format!("{}.{key}", item.key)
                    };
                    let own = self.item(
                        node,
                        Item { line: *line, key: path, ..item.with(Value::Null) },
                        notes,
                    );
                    if let Some(first) = all.insert(key.clone(), own) {
                        notes
                            .refusals
                            .insert(first.note(format!("line {line} has this key again")));
                    }
                }
                return item.with(Value::Map(all));
            }
            yaml::Value::Plain(text) => match scalar::resolve(text) {
                Scalar::Bool(flag) if text.eq_ignore_ascii_case(&flag.to_string()) => {
                    flag.to_string()
                }
                // In quotes, a mode is octal too.
                Scalar::Integer(mode)
                    if ["secrets.mode", "configs.mode"]
                        .iter()
                        .any(|end| item.key.ends_with(end)) =>
                {
                    format!("{mode:o}")
                }
                Scalar::Integer(_) | Scalar::Float(_) => {
                    scalar::as_number(text).unwrap_or_default()
                }
                Scalar::Null | Scalar::Bool(_) | Scalar::Text => text.clone(),
            },
            yaml::Value::Quoted(_) | yaml::Value::Binary(_) => node.text().unwrap_or_default(),
        };
        let mut used = Used::default();
        let replaced =
            variables::interpolate(&text, &|name| self.variables.get(name).cloned(), &mut used);
        let text = notes.take(replaced.map_err(|error| item.note(error))).unwrap_or(text);
        for name in &used.unset {
            notes.warn(item.note(format!("the variable `{name}` is not set, and counts as empty")));
        }
        if text.contains('\0') {
            notes.refusals.insert(item.note("no program can get a text with a zero byte"));
        }
        item.is_private = used.set.iter().any(|name| name != PROJECT_NAME);
        item.with(Value::Text(text))
    }
}
