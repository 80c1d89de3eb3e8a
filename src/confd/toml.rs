//! Reads settings from a table of TOML. Pure.

use std::collections::BTreeMap;

use toml_edit::{Document, Item, TableLike};

/// Mistake in a file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub(crate) struct TomlError {
    line: usize,
    message: String,
}

/// Settings that have not been taken yet. As in confd, the case of a name does not matter.
#[derive(Debug, Default)]
pub(crate) struct Table<'a> {
    source: &'a str,
    items: BTreeMap<String, Item>,
}

impl<'a> Table<'a> {
    pub(crate) fn parse(source: &'a str) -> Result<Self, TomlError> {
        match Document::parse(source) {
            Ok(document) => Ok(Self::of(source, document.as_table())),
            Err(error) => {
                let mut message = error.message().trim().replace('\n', "; ");
                if message.contains("leading zero") {
                    message += "; a mode needs quotes, as in \"0644\"";
                }
                Err(mistake(source, error.span(), message))
            }
        }
    }

    fn of(source: &'a str, table: &dyn TableLike) -> Self {
        let items = table.iter().map(|(name, item)| (name.to_ascii_lowercase(), item.clone()));
        Self { source, items: items.collect() }
    }

    /// Takes a setting. `convert` returns `None` unless its value is `wanted`.
    pub(crate) fn take<T>(
        &mut self,
        name: &str,
        wanted: &str,
        convert: impl FnOnce(&Item) -> Option<T>,
    ) -> Result<Option<T>, TomlError> {
        let Some(item) = self.items.remove(name) else { return Ok(None) };
        let wrong = || mistake(self.source, item.span(), format!("`{name}` must be {wanted}"));
        convert(&item).map(Some).ok_or_else(wrong)
    }

    /// Takes a text. An empty one is none.
    pub(crate) fn text(&mut self, name: &str) -> Result<Option<String>, TomlError> {
        let text = self.take(name, "a text in quotes", |item| item.as_str().map(str::to_owned))?;
        // The shell would take the CR of Windows for a part of the last word.
        Ok(text.filter(|text| !text.is_empty()).map(|text| text.replace("\r\n", "\n")))
    }

    pub(crate) fn texts(&mut self, name: &str) -> Result<Vec<String>, TomlError> {
        let texts = |item: &Item| {
            item.as_array()?.iter().map(|one| one.as_str().map(str::to_owned)).collect()
        };
        Ok(self.take(name, "a list such as [\"a\", \"b\"]", texts)?.unwrap_or_default())
    }

    pub(crate) fn table(&mut self, name: &str) -> Result<Option<Self>, TomlError> {
        let source = self.source;
        self.take(name, "one table", |item| Some(Self::of(source, item.as_table_like()?)))
    }

    /// Returns a mistake for each setting that nobody has taken.
    pub(crate) fn unknown(&self) -> impl Iterator<Item = TomlError> {
        let unknown = |(name, item): (&String, &Item)| {
            mistake(self.source, item.span(), format!("unknown setting `{}`", name.escape_debug()))
        };
        self.items.iter().map(unknown)
    }
}

fn mistake(source: &str, span: Option<std::ops::Range<usize>>, message: String) -> TomlError {
    let before = source.bytes().take(span.map_or(0, |span| span.start));
    TomlError { line: 1 + before.filter(|byte| *byte == b'\n').count(), message }
}
