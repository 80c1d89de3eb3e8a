//! JSON value with its path, for messages.

use serde_json::Value;

use super::error::{Mistake, NetworkError, Position};

/// JSON value with its path. A missing one is null.
#[derive(Debug, Clone)]
pub(super) struct Part<'a> {
    path: String,
    pub(super) json: &'a Value,
}

impl<'a> Part<'a> {
    pub(super) fn new(path: &str, json: &'a Value) -> Self {
        Self { path: path.to_owned(), json }
    }

    pub(super) fn get(&self, key: &str) -> Self {
        Self { path: format!("{}.{key}", self.path), json: &self.json[key] }
    }

    /// Returns the value of the first of these keys that has one.
    pub(super) fn first(&self, keys: &[&str]) -> Self {
        self.get(keys.iter().find(|key| !self.json[**key].is_null()).unwrap_or(&keys[0]))
    }

    /// Returns the elements of an array. Any other value is the only element.
    pub(super) fn elements(&self) -> Vec<Self> {
        let part = |(at, json)| Self { path: format!("{}[{at}]", self.path), json };
        match self.json.as_array() {
            Some(elements) => elements.iter().enumerate().map(part).collect(),
            None if self.json.is_null() => Vec::new(),
            None => vec![self.clone()],
        }
    }

    pub(super) fn list(&self, key: &str) -> Vec<Self> {
        self.get(key).elements()
    }

    /// Returns the members of an object.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&'a str, Self)> {
        self.json.as_object().into_iter().flatten().map(|(key, _)| (&**key, self.get(key)))
    }

    /// Returns a text, number or boolean as text. An empty one is `None`.
    pub(super) fn scalar(&self) -> Option<String> {
        match self.json {
            Value::String(text) => Some(text.trim().to_owned()).filter(|text| !text.is_empty()),
            Value::Number(_) | Value::Bool(_) => Some(self.json.to_string()),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        }
    }

    pub(super) fn text(&self, key: &str) -> Option<String> {
        self.get(key).scalar()
    }

    pub(super) fn value<T>(
        &self,
        read: impl FnOnce(&str) -> Result<T, Mistake>,
    ) -> Result<Option<T>, NetworkError> {
        self.scalar().map(|text| read(&text).map_err(|mistake| self.wrong(mistake))).transpose()
    }

    pub(super) fn required<T>(
        &self,
        read: impl FnOnce(&str) -> Result<T, Mistake>,
    ) -> Result<T, NetworkError> {
        self.value(read)?.ok_or_else(|| self.wrong(Mistake::Missing("the value")))
    }

    pub(super) fn each<T>(
        &self,
        read: impl Fn(&str) -> Result<T, Mistake>,
    ) -> Result<Vec<T>, NetworkError> {
        self.elements().iter().map(|element| element.required(&read)).collect()
    }

    pub(super) fn read<T>(
        &self,
        key: &str,
        read: impl FnOnce(&str) -> Result<T, Mistake>,
    ) -> Result<Option<T>, NetworkError> {
        self.get(key).value(read)
    }

    pub(super) fn wrong(&self, mistake: Mistake) -> NetworkError {
        mistake.at(Position::Key(self.path.clone()))
    }
}
