//! Reads the user's files: Compose files as trees, files of variables, and all others as bytes.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::compose::tags::Tags;
use crate::compose::tree::{Item, Scope, Tag, Value};
use crate::compose::variables::{self, Used};
use crate::compose::{FILE_BYTES_MAX, Files, Found, Note, Notes};
use base::yaml;
use base::yaml::scalar::{self, Scalar};

/// Variable with the name of the stack.
pub(super) const PROJECT_NAME: &str = "COMPOSE_PROJECT_NAME";

pub(super) fn directory_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(directory, _)| directory)
}

/// Reads a file of variables for the cluster. As in a deploy, its values may use those of the `shell`.
pub fn variables_in(
    path: &str,
    shell: BTreeMap<String, String>,
    files: &dyn Files,
) -> (BTreeMap<String, String>, Notes) {
    let scope = Arc::new(Scope { variables: Arc::new(shell), ..Scope::default() });
    let (project, mut notes) = (Project { files, scope }, Notes::default());
    let place = project.file(path);
    let found = project.variables_in(path, &place, &|_| None, &mut notes);
    let found = found.and_then(|found| found.ok_or_else(|| place.note("there is no such file")));

    let mut found = notes.take(found).unwrap_or_default();
    if found.remove(PROJECT_NAME).is_some() {
        notes.warn(place.note(format!("`{PROJECT_NAME}` is not stored; without this file, `name:` or `--name` has to name the stack")));
    }
    (found, notes)
}

/// The user's files and variables.
pub(super) struct Project<'a> {
    pub(super) files: &'a dyn Files,
    pub(super) scope: Arc<Scope>,
}

impl Project<'_> {
    /// Returns the place of a whole file.
    pub(super) fn file(&self, path: &str) -> Item {
        Item::of_file(path, &self.scope)
    }

    /// Adds the variables of some files, or else those of `.env`. Present ones win. `place` names the files.
    pub(super) fn read_variables(
        &mut self,
        paths: &[String],
        place: &Item,
        notes: &mut Notes,
    ) -> Result<(), Note> {
        let here = Item { scope: self.scope.clone(), ..place.with(Value::Null) };
        let mut all = BTreeMap::new();
        if paths.is_empty() {
            all =
                self.variables_in(&here.path(".env"), &here, &|_| None, notes)?.unwrap_or_default();
        }
        for path in paths {
            let found = self.variables_in(path, &here, &|name| all.get(name).cloned(), notes)?;
            all.extend(found.ok_or_else(|| here.note(format!("there is no file `{path}`")))?);
        }

        all.extend(self.scope.variables.iter().map(|(name, value)| (name.clone(), value.clone())));
        Arc::make_mut(&mut self.scope).variables = Arc::new(all);
        Ok(())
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

    pub(super) fn text(&self, path: &str, item: &Item) -> Result<Option<String>, Note> {
        let Some(bytes) = self.bytes(path, item)? else { return Ok(None) };
        let text = base::text::decode(&bytes).map_err(|error| self.file(path).note(error))?;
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
        let lookup = |name: &str| item.variable(name).map(str::to_owned).or_else(|| earlier(name));
        let at = |line, text: &dyn std::fmt::Display| Note { line, ..self.file(path).note(text) };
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
        let file = self.file(path);
        let at = |line, text: String| Note { line, ..file.note(text) };
        let text = self.text(path, &file)?.ok_or_else(|| file.note("there is no such file"))?;
        let node = yaml::parse_exactly(&text).map_err(|error| at(error.line, error.message))?;
        let tags = Tags::find(&text, &node).map_err(|(line, why)| at(line, why))?;
        if let Some(line) = yaml::second_document(&text) {
            return Err(at(line, "a second document is not supported".to_owned()));
        }
        Ok(self.item(&node, file, &tags, notes))
    }

    fn item(&self, node: &yaml::Node, mut item: Item, tags: &Tags, notes: &mut Notes) -> Item {
        let text = match &node.value {
            _ if item.tag == Tag::Reset => return item,
            yaml::Value::Null => return item,
            yaml::Value::List(all) => {
                let element = |node: &yaml::Node| {
                    self.item(
                        node,
                        Item { line: node.line, tag: Tag::Merge, ..item.with(Value::Null) },
                        tags,
                        notes,
                    )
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
                        Item {
                            line: *line,
                            key: path,
                            tag: tags.of(node),
                            ..item.with(Value::Null)
                        },
                        tags,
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
        let replaced = variables::interpolate(
            &text,
            &|name| self.scope.variables.get(name).cloned(),
            &mut used,
        );
        let text = notes.take(replaced.map_err(|error| item.note(error))).unwrap_or(text);
        for name in &used.unset {
            notes.warn(item.note(format!("the variable `{name}` is not set, and counts as empty")));
        }
        if text.contains('\0') {
            notes.refusals.insert(item.note("no program can get a text with a zero byte"));
        }
        item.is_private = used.set.iter().any(|name| name != PROJECT_NAME);
        item.used = (!used.asked.is_empty()).then(|| Arc::new(used));
        item.with(Value::Text(text))
    }
}
