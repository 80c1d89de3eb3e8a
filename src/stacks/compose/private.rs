//! Keeps private values out of a unit, which all machines read: words with a variable, and files that others may not read.
//!
//! They go into secrets. systemd reads the words as variables from an `EnvironmentFile=`, and so does a health check.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crate::compose::Note;
use crate::compose::deployed::Edition;
use crate::compose::draft::{Context, Draft, RUNTIME};
use crate::compose::flags;
use crate::compose::traefik;
use crate::compose::tree::{Item, Value};
use fleet_api::wire::container_check::with_variables;
use fleet_api::wire::stack::SECRETS_FOLDER;
use fleet_api::wire::words::{check_word, line, word};
use rpc::wire::masks::MASK;
use rpc::wire::trust::SECRET_BYTES_MAX;

/// Start of the names of the variables.
const VARIABLE: &str = "COREBOX_VALUE_";
/// Ends of the labels of the secrets. A number follows the second.
const VALUES: &str = "--values";
const FILES: &str = "--files";
/// Stands for the flag before an argument of the container.
pub(super) const ARGUMENT: &str = "";
/// Keys besides [flags](flags::is_hidden) whose variables no unit shows. Labels for Traefik are a part of the route.
const HIDDEN_KEYS: [&str; 9] = [
    "build",
    "command",
    "configs",
    "entrypoint",
    "env_file",
    "environment",
    "healthcheck",
    "labels",
    "secrets",
];

/// Private values of one service.
#[derive(Debug, Default)]
pub(super) struct Private {
    /// Words of `docker run`, by their flags and themselves. Each has a start that stays, and a rest.
    words: BTreeMap<(String, String), (String, String)>,
    /// Values of the variables, in the order of their numbers.
    values: Vec<String>,
    /// `true` if the unit differs from the one that shows everything.
    pub(super) has_moved: bool,
}

/// Returns `true` for the name or the label of a secret that only fits one version of a unit.
pub fn is_part_of_unit(secret: &str) -> bool {
    secret.contains(VALUES) || secret.contains(FILES)
}

/// Returns the variables whose values stand in the unit of a service.
pub(super) fn public_variables(service: &Item) -> BTreeSet<String> {
    let Value::Map(keys) = &service.value else { return BTreeSet::new() };
    let is_shown = |key: &str| {
        !HIDDEN_KEYS.contains(&key)
            && !flags::is_hidden(key)
            && (key == "x-service" || !key.starts_with("x-"))
    };
    let labels = traefik::labels(service).unwrap_or_default();
    let of_route =
        labels.iter().filter(|(name, _)| name.to_lowercase().starts_with(traefik::PREFIX));

    let mut all = BTreeSet::new();
    for (_, item) in keys.iter().filter(|(key, _)| is_shown(key)).chain(of_route) {
        item.add_private(&mut all);
    }
    all
}

impl Context<'_> {
    /// Returns `true` if private values stay out of the unit.
    pub(super) fn hides(&self) -> bool {
        self.edition == Edition::Present && (self.known.salt.is_some() || self.request.masks)
    }
}

impl Draft {
    /// Marks the word behind a flag, but for its `start`. It stays readable for the other steps until [`Self::hide`].
    pub(super) fn mark_private(&mut self, flag: &str, start: &str, rest: &str) {
        if !rest.is_empty() {
            self.has_private_values = true;
            let place = (flag.to_owned(), word(&format!("{start}{rest}")));
            self.private.words.insert(place, (start.to_owned(), rest.to_owned()));
        }
    }

    /// Returns a word of a command, whose `rest` is private.
    pub(super) fn private_word(
        &mut self,
        context: &Context<'_>,
        start: &str,
        rest: &str,
    ) -> String {
        let Some(variable) = self.variable(context, rest) else {
            return word(&format!("{start}{}", if context.request.masks { MASK } else { rest }));
        };
        let start = word(start);
        format!("\"{}${{{variable}}}\"", start.strip_circumfix('"', '"').unwrap_or(&start))
    }

    /// Returns a private word of `HealthCheck=exec:`.
    pub(super) fn private_check_word(&mut self, context: &Context<'_>, text: &str) -> String {
        match self.variable(context, text) {
            Some(variable) => format!("\"${variable}\""),
            None => check_word(if context.request.masks { MASK } else { text }),
        }
    }

    /// Returns the name of a new variable with a value, unless the unit is to have that value, or is only shown.
    fn variable(&mut self, context: &Context<'_>, value: &str) -> Option<String> {
        self.has_private_values = true;
        if !context.hides() || context.request.masks {
            return None;
        }

        self.private.has_moved = true;
        self.private.values.push(value.to_owned());
        Some(format!("{VARIABLE}{}", self.private.values.len()))
    }

    /// Gives the unit an archive of private files, and the command that unpacks it with these flags of `tar`.
    pub(super) fn add_private_archive(
        &mut self,
        context: &Context<'_>,
        (archive, tar_flags): (&[u8], &str),
        service: &Item,
    ) -> Result<(), Note> {
        let script = format!(r#"cat "$@" | /usr/bin/tar {tar_flags} "$0""#);
        let mut words =
            vec!["/bin/sh".to_owned(), "-c".to_owned(), word(&script), RUNTIME.to_owned()];
        for (number, part) in (1..).zip(archive.chunks(SECRET_BYTES_MAX)) {
            let label = format!("{:.16}{FILES}{number}", self.key);
            words.push(format!("%d/{}", self.secret(context, &label, part.to_vec(), service)?));
        }

        self.private.has_moved = true;
        self.preparations.push(line(&words));
        Ok(())
    }

    /// Takes the marked words out of the command. Returns the path of the file with all variables, if there are any.
    pub(super) fn hide(
        &mut self,
        context: &Context<'_>,
        service: &Item,
    ) -> Result<Option<String>, Note> {
        let marked = std::mem::take(&mut self.private.words);
        let find = |flag: &str, word: &str| marked.get(&(flag.to_owned(), word.to_owned()));
        for at in 1..self.flags.len() {
            if let Some((start, rest)) = find(&self.flags[at - 1], &self.flags[at]) {
                self.flags[at] = self.private_word(context, start, rest);
            }
        }
        for at in 0..self.arguments.len() {
            if let Some((start, rest)) = find(ARGUMENT, &self.arguments[at]) {
                self.arguments[at] = self.private_word(context, start, rest);
            }
        }
        if self.private.values.is_empty() {
            return Ok(None);
        }

        let (label, text) = (format!("{:.16}{VALUES}", self.key), file_of(&self.private.values));
        if text.contains(['\0', '\u{feff}']) {
            return Err(service.note("a variable has a zero byte or a byte order mark"));
        }
        let path = format!(
            "/run/{SECRETS_FOLDER}/%n/{}",
            self.secret(context, &label, text.into(), service)?
        );

        for (_, value) in self.options.iter_mut().filter(|(key, _)| key == "HealthCheck") {
            if let Some(command) = value.strip_prefix("exec:").filter(|it| it.contains(VARIABLE)) {
                *value = format!("exec:{}", with_variables(&path, command));
            }
        }
        Ok(Some(path))
    }
}

/// Returns assignments that systemd and the shell read alike.
fn file_of(values: &[String]) -> String {
    let mut text = String::new();
    for (number, value) in (1..).zip(values) {
        let escape = |text: String, special| text.replace(special, &format!("\\{special}"));
        let value = ['\\', '"', '`', '$'].into_iter().fold(value.clone(), escape);
        _ = writeln!(text, "{VARIABLE}{number}=\"{value}\"");
    }
    text
}
