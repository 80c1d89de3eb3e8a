//! Compose files as one tree. Each value knows its place, and has its variables replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::compose::Note;
use crate::compose::variables::{Asked, Used};
use base::yaml::scalar;
use base::{go_duration, go_path};

/// Surroundings in which a file is read. Included and extended files have their own.
#[derive(Debug, Clone, Default)]
pub(super) struct Scope {
    /// Directory from which paths count.
    pub(super) directory: String,
    pub(super) variables: Arc<BTreeMap<String, String>>,
}

/// Way in which a value meets an earlier one of the same key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Tag {
    #[default]
    Merge,
    /// `!reset`: neither stays.
    Reset,
    /// `!override`: it replaces the earlier one.
    Override,
}

#[derive(Debug, Clone)]
pub(super) struct Item {
    pub(super) file: Arc<str>,
    pub(super) scope: Arc<Scope>,
    pub(super) line: usize,
    /// Path of its key.
    pub(super) key: String,
    pub(super) tag: Tag,
    pub(super) value: Value,
    /// `true` if it has the value of a variable.
    pub(super) is_private: bool,
    /// Variables of its text, if that has any.
    pub(super) used: Option<Arc<Used>>,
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
    pub(super) fn of_file(path: &str, scope: &Arc<Scope>) -> Self {
        Self {
            file: path.into(),
            scope: scope.clone(),
            line: 0,
            key: String::new(),
            tag: Tag::Merge,
            value: Value::Null,
            is_private: false,
            used: None,
        }
    }

    /// Returns another value at the same place.
    pub(super) fn with(&self, value: Value) -> Self {
        Self {
            file: self.file.clone(),
            scope: self.scope.clone(),
            key: self.key.clone(),
            value,
            used: self.used.clone(),
            ..*self
        }
    }

    /// Returns a path that stands at this place as an absolute one.
    pub(super) fn path(&self, path: &str) -> String {
        go_path::clean(&match path.strip_prefix('~') {
            Some(rest) => format!("{}/{rest}", self.variable("HOME").unwrap_or_default()),
            None if path.starts_with('/') => path.to_owned(),
            None => format!("{}/{path}", self.scope.directory),
        })
    }

    /// Returns the value that a variable has at this place.
    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.scope.variables.get(name).map(String::as_str)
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

    /// Removes a key, and returns its value unless that is null.
    pub(super) fn remove(&mut self, key: &str) -> Option<Self> {
        let Value::Map(entries) = &mut self.value else { return None };
        entries.remove(key).filter(|item| !matches!(item.value, Value::Null))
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

    pub(super) fn time(&self) -> Result<Duration, Note> {
        go_duration::parse(self.text()?)
            .ok_or_else(|| self.note("it must be a time such as `10s` or `1m30s`"))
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
        self.is_private || self.parts().any(Self::has_private)
    }

    /// Adds the variables whose values it and its parts have.
    pub(super) fn add_private(&self, all: &mut BTreeSet<String>) {
        all.extend(self.used.iter().filter(|_| self.is_private).flat_map(|used| used.set.clone()));
        self.parts().for_each(|part| part.add_private(all));
    }

    fn parts(&self) -> impl Iterator<Item = &Self> {
        let (list, map) = match &self.value {
            Value::List(parts) => (&parts[..], None),
            Value::Map(parts) => (&[][..], Some(parts)),
            Value::Null | Value::Text(_) => (&[][..], None),
        };
        list.iter().chain(map.into_iter().flat_map(BTreeMap::values))
    }

    /// Adds the variables that it and its parts have asked for.
    pub(super) fn add_asked(&self, all: &mut Asked) {
        all.extend(self.used.iter().flat_map(|used| used.asked.clone()));
        self.parts().for_each(|part| part.add_asked(all));
    }

    /// Returns `true` for an empty text, unless a variable without a value and a default has made it so.
    pub(super) fn is_left_empty(&self) -> bool {
        matches!(&self.value, Value::Text(text) if text.trim().is_empty())
            && self.used.as_ref().is_none_or(|used| used.unset.is_empty())
    }

    /// Returns the name that a volume or a secret has outside of its stack.
    pub(super) fn outer_name<'a>(&'a self, key: &'a str) -> Result<Option<&'a str>, Note> {
        let external = match self.get("external") {
            Some(old @ Self { value: Value::Map(_), .. }) => old.text_of("name")?,
            Some(_) | None => self.is_on("external")?.then_some(key),
        };
        Ok(self.text_of("name")?.or(external))
    }

    /// Returns the target of a mount.
    pub(super) fn target(&self) -> Option<&str> {
        let short = || self.text().ok().and_then(|text| text.split(':').take(2).last());
        self.text_of("target").ok().flatten().or_else(short)
    }
}
