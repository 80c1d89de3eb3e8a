//! Fields of a JSON object, with errors that name the key and its value.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;

use serde_json::Value;

use crate::wire::config::ConfigError;

/// Fields of an object. As in Go, the case of the keys does not matter.
#[derive(Debug)]
pub(super) struct Fields {
    /// Path of the object for messages, such as `Backend.`.
    path: &'static str,
    values: BTreeMap<String, Value>,
}

impl Fields {
    /// Parses a text with one object.
    pub(super) fn parse(text: &str) -> Result<Self, ConfigError> {
        let value = serde_json::from_str(text);
        let value = value.map_err(|error| ConfigError::Json(error.to_string()))?;
        Self::of("", value).ok_or_else(|| ConfigError::Json("it is not an object".to_owned()))
    }

    fn of(path: &'static str, value: Value) -> Option<Self> {
        let Value::Object(fields) = value else { return None };
        let values = fields.into_iter().filter(|(_, value)| !value.is_null());
        let values = values.map(|(key, value)| (key.to_ascii_lowercase(), value)).collect();
        Some(Self { path, values })
    }

    /// Returns the object in a field. `path` is the name of the field with a dot.
    pub(super) fn object(
        &self,
        key: &str,
        path: &'static str,
    ) -> Result<Option<Self>, ConfigError> {
        let Some(value) = self.get(key) else { return Ok(None) };
        let object = Self::of(path, value.clone());
        object.map(Some).ok_or_else(|| self.invalid(key, value, "an object is needed"))
    }

    /// Returns a text.
    pub(super) fn text(&self, key: &str) -> Result<Option<&str>, ConfigError> {
        let Some(value) = self.get(key) else { return Ok(None) };
        let text = value.as_str();
        text.map(Some).ok_or_else(|| self.invalid(key, value, "a text is needed"))
    }

    /// Returns a text that is not empty as a value of another type.
    pub(super) fn parsed<T: FromStr>(
        &self,
        key: &str,
        needed: &str,
    ) -> Result<Option<T>, ConfigError> {
        let Some(text) = self.text(key)?.filter(|text| !text.is_empty()) else { return Ok(None) };
        text.parse().map(Some).map_err(|_| self.invalid(key, text, needed))
    }

    /// Returns a whole number up to `max`.
    #[expect(clippy::needless_pass_by_value, reason = "`T` is a number")]
    pub(super) fn number<T>(&self, key: &str, max: T) -> Result<Option<T>, ConfigError>
    where
        T: TryFrom<u64> + Display + PartialOrd,
    {
        let Some(value) = self.get(key) else { return Ok(None) };
        let number = value.as_u64().and_then(|number| T::try_from(number).ok());
        let number = number.filter(|number| *number <= max);
        let needed = || self.invalid(key, value, &format!("a whole number up to {max} is needed"));
        number.map(Some).ok_or_else(needed)
    }

    /// Returns `true` or `false`, or the default.
    pub(super) fn flag(&self, key: &str, default: bool) -> Result<bool, ConfigError> {
        let Some(value) = self.get(key) else { return Ok(default) };
        value.as_bool().ok_or_else(|| self.invalid(key, value, "`true` or `false` is needed"))
    }

    /// Returns the error for a value.
    pub(super) fn invalid(&self, key: &str, value: impl Display, rule: &str) -> ConfigError {
        let key = format!("{}{key}", self.path);
        ConfigError::Value { key, value: value.to_string(), rule: rule.to_owned() }
    }

    /// Returns the error for a missing field.
    pub(super) fn missing(&self, key: &str) -> ConfigError {
        ConfigError::Missing(format!("{}{key}", self.path))
    }

    fn get(&self, key: &str) -> Option<&Value> {
        self.values.get(&key.to_ascii_lowercase())
    }
}
