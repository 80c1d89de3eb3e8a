//! Templates in the language of Go's `text/template`, with confd's functions. Pure.
//!
//! ```text
//!   source ─▶ lex ─▶ parse ─▶ tree ─▶ execute ─▶ output
//!                                        ├─▶ builtins: those of Go ─▶ printf ─▶ numbers, quote
//!                                        ├─▶ functions: those of confd ─▶ keys
//!                                        └─▶ time: the methods of `datetime`
//! ```
//! Texts are bytes, as in Go, so a template can write a binary file. Error messages have Go's wording.
//!
//! **Not here:** the clock, names, files and variables of the machine, which a [`World`] provides.

#![expect(clippy::wildcard_enum_match_arm, reason = "most operations accept few kinds of values")]

mod builtins;
mod call;
mod execute;
mod functions;
mod keys;
mod lex;
mod literal;
pub(crate) mod numbers;
mod parse;
mod printf;
mod quote;
#[cfg(test)]
mod tests;
mod time;
mod tree;
#[cfg(any(test, fuzzing))]
pub(crate) mod trial;
mod value;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use bytes::Bytes;
use jiff::ZonedDateTime;

pub(crate) use keys::KeyValues;
use tree::Definition;
use value::Value;

/// Longest output and longest text, in bytes. Lists of addresses for a firewall have a few megabytes.
pub(crate) const OUTPUT_BYTES_MAX: usize = 64 << 20;
/// Largest number of steps of one run, which is a few seconds of work. A step is an action, an item of a
/// list, or 64 bytes of a text, so this limits the memory too.
pub(crate) const STEPS_MAX: usize = 30_000_000;
/// Deepest nesting of blocks and parentheses in the source, and of maps in a value.
const NESTING_MAX: usize = 100;
/// Deepest nesting of blocks, parentheses and called templates in a run. It fits a stack of 2 MiB.
const DEPTH_MAX: usize = 400;

/// Parsed template.
#[derive(Debug)]
pub(crate) struct Template {
    name: String,
    source: Bytes,
    /// The template itself and those that it defines, by their names.
    definitions: BTreeMap<Bytes, Definition>,
}

/// Failure of a template, with its place.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("template: {place}: {message}")]
pub(crate) struct TemplateError {
    /// Name and line. A failure of a run has the column too.
    place: String,
    message: String,
}

/// Failure of a request to the [`World`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum WorldError {
    #[error("cannot look for `{path}`")]
    File { path: String, source: io::Error },
    #[error("cannot look up `{name}`")]
    Lookup { name: String, source: io::Error },
    #[error("the template takes more than {0:?}")]
    TimedOut(Duration),
    #[error("confd is stopping")]
    Stopped,
}

/// Inside the interpreter, a failure is the message of a `TemplateError`.
impl From<WorldError> for String {
    fn from(error: WorldError) -> Self {
        base::exit::chain(&error)
    }
}

/// Everything outside of the store that a template can ask for.
pub(crate) trait World {
    /// Returns a variable of the environment, unless it is empty.
    fn variable(&self, name: &str) -> Option<String>;
    /// Returns `true` if a file or a directory exists.
    fn has_file(&self, path: &str) -> Result<bool, WorldError>;
    /// Returns the local time.
    fn now(&self) -> ZonedDateTime;
    /// Returns the addresses of a host; none if there is no such host.
    fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, WorldError>;
    /// Returns the SRV records of a name; none if there is no such name.
    fn services(&self, name: &str) -> Result<Vec<SrvRecord>, WorldError>;
    /// Returns an error if the run has to end now.
    fn check_deadline(&self) -> Result<(), WorldError>;
}

/// SRV record (RFC 2782).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SrvRecord {
    /// Host, with a dot at its end.
    pub(crate) target: String,
    pub(crate) port: u16,
    pub(crate) priority: u16,
    pub(crate) weight: u16,
}

/// Input of one run.
#[derive(Clone, Copy)]
pub(crate) struct Input<'a> {
    pub(crate) keys: &'a KeyValues,
    pub(crate) world: &'a dyn World,
    /// Fields of `.`. Without any, `.` has no value.
    pub(crate) fields: &'a [(&'a str, &'a [u8])],
    pub(crate) steps_max: usize,
}

impl Template {
    /// Parses a template. `name` is for messages.
    pub(crate) fn parse(name: &str, source: Bytes) -> Result<Self, TemplateError> {
        let parsed = lex::tokens(&source).and_then(|tokens| parse::parse(name, &source, &tokens));
        match parsed {
            Ok(definitions) => Ok(Self { name: name.to_owned(), source, definitions }),
            Err(lex::SyntaxError { at, mut message, opened }) => {
                if let Some(opened) = opened {
                    message = format!("{message} started at {name}:{}", place(&source, opened).0);
                }
                Err(TemplateError { place: format!("{name}:{}", place(&source, at).0), message })
            }
        }
    }

    /// Runs the template, and returns its output.
    pub(crate) fn render(&self, input: Input<'_>) -> Result<Vec<u8>, TemplateError> {
        execute::run(self, input).map_err(|failure| {
            let (line, column) = place(&self.source, failure.span.start);
            let action = quote::excerpt(&self.source[failure.span.start..failure.span.end]);
            let inside = String::from_utf8_lossy(&failure.definition);
            TemplateError {
                place: format!("{}:{line}:{column}", self.name),
                message: format!("executing {inside:?} at <{action}>: {}", failure.message),
            }
        })
    }
}

/// Returns the line of an offset, and the number of bytes before it in that line.
fn place(source: &[u8], offset: usize) -> (usize, usize) {
    let lines = source[..offset].split(|byte| *byte == b'\n');
    lines.fold((0, 0), |(count, _), line| (count + 1, line.len()))
}

impl Input<'_> {
    fn dot(&self) -> Result<Value, String> {
        if self.fields.is_empty() {
            return Ok(Value::Nil);
        }
        let fields = self.fields.iter().map(|(name, text)| {
            (Bytes::copy_from_slice(name.as_bytes()), Value::text(text.to_vec()))
        });
        Value::map(fields.collect())
    }
}
