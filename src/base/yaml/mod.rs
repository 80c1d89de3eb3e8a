//! YAML parser that returns a tree with line numbers.
//!
//! Scalars keep their text, so that `0744`, `off` and `1.10` are not changed. [`resolve`] resolves
//! the type of a plain scalar.

mod lenient;
pub mod scalar;

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::alphabet;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use saphyr_parser::{Event, Parser, ScalarStyle, ScanError, Span, StrInput, Tag};

use lenient::{Source, corrected, readable};
use scalar::{Scalar, resolve};

/// Limits of a tree. Nodes that aliases repeat count each time.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Deepest nesting. A scalar is a level too.
    pub depth: usize,
    pub nodes: usize,
    /// Size of all texts.
    pub text_bytes: usize,
}

/// Deepest nesting of a config. A cloud-config needs six levels.
pub const DEPTH_MAX: usize = 32;

/// Largest number of nodes of a config. One of the largest size has fewer.
pub const NODES_MAX: usize = 500_000;

/// Limits of configs. The texts may have four times the size of the largest one.
pub const CONFIG_LIMITS: Limits =
    Limits { depth: DEPTH_MAX, nodes: NODES_MAX, text_bytes: 64 << 20 };

/// Way to read a text: that of [`parse`], [`parse_exactly`] or [`parse_data`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dialect {
    Loose,
    Exact,
    Data,
}

/// Key that stands for the inner map of `{{ NAME }}`.
const PLACEHOLDER: &str = "{{…}}";

/// Error for invalid or oversized YAML.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct YamlError {
    /// Line number, from 1.
    pub line: usize,
    /// Message of the parser.
    pub message: String,
}

/// Value with its line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Node {
    /// First line, from 1.
    pub line: usize,
    /// First column, from 1.
    pub column: usize,
    pub value: Value,
}

/// Content of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    Null,
    /// Scalar without quotes.
    Plain(String),
    /// Scalar that can only be text.
    Quoted(String),
    /// Decoded `!!binary`.
    Binary(Vec<u8>),
    List(Vec<Node>),
    /// Mapping, in its original order.
    Map(Vec<Entry>),
}

/// Entry of a mapping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Original key.
    pub key: String,
    /// Line of the key, from 1.
    pub line: usize,
    /// Column of the key, from 1.
    pub column: usize,
    /// Value of the key.
    pub node: Node,
}

impl Entry {
    /// Returns `true` if the key is `name`, which has underscores.
    pub fn is(&self, name: &str) -> bool {
        self.key.len() == name.len()
            && self.key.chars().zip(name.chars()).all(|(a, b)| a == b || (a == '-' && b == '_'))
    }

    /// Returns the spelling by which keys are compared.
    fn name(&self, dialect: Dialect) -> String {
        if dialect == Dialect::Loose { self.key.replace('-', "_") } else { self.key.clone() }
    }
}

impl Node {
    /// Returns the last entry of a mapping with this key.
    pub fn entry(&self, name: &str) -> Option<&Entry> {
        self.entries().iter().rev().find(|entry| entry.is(name))
    }

    /// Returns the last value of a mapping with this key.
    pub fn get(&self, name: &str) -> Option<&Self> {
        self.entry(name).map(|entry| &entry.node)
    }

    /// Returns the elements of a sequence. Other nodes have none.
    pub fn elements(&self) -> &[Self] {
        match &self.value {
            Value::List(list) => list,
            Value::Null | Value::Plain(_) | Value::Quoted(_) | Value::Binary(_) | Value::Map(_) => {
                &[]
            }
        }
    }

    /// Returns `true` if any text in the node contains the character.
    pub fn has(&self, character: char) -> bool {
        match &self.value {
            Value::Null | Value::Binary(_) => false,
            Value::Plain(text) | Value::Quoted(text) => text.contains(character),
            Value::List(list) => list.iter().any(|node| node.has(character)),
            Value::Map(entries) => entries.iter().any(|entry| entry.node.has(character)),
        }
    }

    /// Returns the entries of a mapping. Other nodes have none.
    pub fn entries(&self) -> &[Entry] {
        match &self.value {
            Value::Map(entries) => entries,
            Value::Null
            | Value::Plain(_)
            | Value::Quoted(_)
            | Value::Binary(_)
            | Value::List(_) => &[],
        }
    }

    /// Returns the text of a scalar. Null is an empty text, and a collection is `None`.
    pub fn text(&self) -> Option<String> {
        match &self.value {
            Value::Null => Some(String::new()),
            Value::Plain(text) | Value::Quoted(text) => Some(text.clone()),
            Value::Binary(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
            Value::List(_) | Value::Map(_) => None,
        }
    }

    /// Converts the node to JSON, with each scalar as a text.
    pub fn to_json(&self) -> serde_json::Value {
        match &self.value {
            Value::Null => serde_json::Value::Null,
            Value::Plain(_) | Value::Quoted(_) | Value::Binary(_) => self.text().into(),
            Value::List(list) => list.iter().map(Self::to_json).collect(),
            Value::Map(entries) => {
                entries.iter().map(|entry| (&*entry.key, entry.node.to_json())).collect()
            }
        }
    }

    /// Returns `true` for `{{ NAME }}`, which a template engine should have replaced.
    pub fn is_placeholder(&self) -> bool {
        matches!(self.entries(), [only] if only.key == PLACEHOLDER)
    }

    /// Returns the bytes of a scalar. Null has no bytes, and a collection is `None`.
    pub fn bytes(&self) -> Option<Vec<u8>> {
        match &self.value {
            Value::Binary(bytes) => Some(bytes.clone()),
            Value::Null | Value::Plain(_) | Value::Quoted(_) | Value::List(_) | Value::Map(_) => {
                self.text().map(String::into_bytes)
            }
        }
    }
}

/// Parses the first document of `text`. An empty one is [`Value::Null`]. In keys, `-` and `_` are the same.
pub fn parse(text: &str) -> Result<Node, YamlError> {
    parse_with(text, Dialect::Loose, CONFIG_LIMITS)
}

/// The same for formats in which they differ. Their readers use [`Node::entries`].
pub fn parse_exactly(text: &str) -> Result<Node, YamlError> {
    parse_with(text, Dialect::Exact, CONFIG_LIMITS)
}

/// The same for a file that may have only one document. Any scalar can be a key, and one with a tag is its text.
pub fn parse_data(text: &str, limits: Limits) -> Result<Node, YamlError> {
    parse_with(text, Dialect::Data, limits)
}

fn parse_with(text: &str, dialect: Dialect, limits: Limits) -> Result<Node, YamlError> {
    let source = Source::new(text);
    let parse = |text: &str| parse_strictly(text, &source, dialect, limits);
    parse(&source.0).or_else(|error| parse(&corrected(&source.0).ok_or(error)?))
}

/// Returns the line and name of the first tag that YAML itself does not define. The tree has no trace of it.
pub fn own_tag(text: &str) -> Option<(usize, String)> {
    events(&readable(text)).find_map(|(event, span)| {
        let (Event::Scalar(.., tag) | Event::SequenceStart(_, tag) | Event::MappingStart(_, tag)) =
            event
        else {
            return None;
        };
        tag.filter(|tag| !tag.is_yaml_core_schema())
            .map(|tag| (span.start.line(), tag.suffix.clone()))
    })
}

/// Returns the first line of a second document that is not empty.
pub fn second_document(text: &str) -> Option<usize> {
    let text = readable(text);
    let mut later = events(&text).skip_while(|(event, _)| *event != Event::DocumentEnd);
    let (_, span) = later
        .find(|(event, _)| matches!(event, Event::MappingStart(..) | Event::SequenceStart(..)))?;
    Some(span.start.line())
}

/// Returns the parser's events up to the first error.
fn events(text: &str) -> impl Iterator<Item = (Event<'_>, Span)> {
    Parser::new_from_str(text).map_while(Result::ok)
}

fn parse_strictly(
    text: &str,
    source: &Source<'_>,
    dialect: Dialect,
    limits: Limits,
) -> Result<Node, YamlError> {
    if let Some(line) = lone_tab(text).filter(|_| dialect != Dialect::Data) {
        let message = "found character that cannot start any token".to_owned();
        return Err(YamlError { line, message });
    }
    let parser = Parser::new_from_str(text);
    let end = text.chars().count();
    Builder {
        text,
        source,
        dialect,
        limits,
        end,
        parser,
        anchors: BTreeMap::new(),
        size: Size::default(),
        anchored: Size::default(),
    }
    .document()
}

/// Amount of memory that nodes take.
#[derive(Debug, Clone, Copy, Default)]
struct Size {
    nodes: usize,
    bytes: usize,
}

impl Size {
    /// Adds to it, up to the limits.
    fn add(&mut self, more: Self, limits: Limits, line: usize) -> Result<(), YamlError> {
        self.nodes += more.nodes;
        self.bytes += more.bytes;
        let limit = if self.nodes > limits.nodes {
            format!("{} values", limits.nodes)
        } else if self.bytes > limits.text_bytes {
            format!("{} MiB of text", limits.text_bytes >> 20)
        } else {
            return Ok(());
        };
        Err(YamlError {
            line,
            message: format!("more than {limit}, including those that aliases repeat"),
        })
    }
}

/// Returns the line of a tab in an otherwise blank text.
fn lone_tab(text: &str) -> Option<usize> {
    let blank = text.chars().all(char::is_whitespace);
    blank.then(|| text.lines().position(|line| line.contains('\t')).map(|at| at + 1)).flatten()
}

struct Builder<'a> {
    text: &'a str,
    source: &'a Source<'a>,
    dialect: Dialect,
    limits: Limits,
    /// Length of the text in characters, as the parser counts.
    end: usize,
    parser: Parser<'a, StrInput<'a>>,
    /// Anchored nodes by the parser's id.
    anchors: BTreeMap<usize, (Node, Size)>,
    /// Size of the tree, and of the copies in `anchors`.
    size: Size,
    anchored: Size,
}

impl<'a> Builder<'a> {
    fn document(mut self) -> Result<Node, YamlError> {
        let mut found = Node { line: 1, column: 1, value: Value::Null };
        loop {
            let (event, span) = self.next()?;
            match event {
                Event::StreamStart | Event::DocumentStart(_) | Event::Nothing => {}
                Event::StreamEnd | Event::DocumentEnd => return Ok(found),
                other @ (Event::Alias(_)
                | Event::Scalar(..)
                | Event::SequenceStart(..)
                | Event::SequenceEnd
                | Event::MappingStart(..)
                | Event::MappingEnd) => {
                    let node = self.node(other, span, self.limits.depth)?;
                    // Errors after the first node must be reported too.
                    self.next()?;
                    match (&found.value, &node.value) {
                        _ if self.dialect != Dialect::Data => return Ok(node),
                        (_, Value::Null) => {}
                        (Value::Null, _) => found = node,
                        _ => {
                            let message = "the file must have only one document".to_owned();
                            return Err(YamlError { line: node.line, message });
                        }
                    }
                }
            }
        }
    }

    fn next(&mut self) -> Result<(Event<'a>, Span), YamlError> {
        match self.parser.next_event() {
            Some(Ok(got)) => Ok(got),
            Some(Err(error)) => Err(reworded(&error, self.text)),
            None => Ok((Event::StreamEnd, Span::default())),
        }
    }

    fn node(&mut self, event: Event<'a>, span: Span, depth: usize) -> Result<Node, YamlError> {
        let line = span.start.line();
        let before = self.size;
        let bytes = if let Event::Scalar(text, ..) = &event { text.len() } else { 0 };
        self.size.add(Size { nodes: 1, bytes }, self.limits, line)?;
        if depth == 0 {
            let message = format!("nested deeper than {} levels", self.limits.depth);
            return Err(YamlError { line, message });
        }
        let (value, anchor) = match event {
            Event::Scalar(text, style, anchor, tag) => {
                let mut text = self.source.restored(text);
                let block = matches!(style, ScalarStyle::Literal | ScalarStyle::Folded);
                if block && span.end.index() >= self.end && self.has_open_end(&text) {
                    // The parser adds a line break to the last block even if the text has none.
                    text.truncate(text.strip_suffix('\n').map_or(text.len(), str::len));
                }
                let makes_text = |tag: &Tag| {
                    !(tag.is_yaml_core_schema() && ["merge", "null"].contains(&&*tag.suffix))
                };
                if self.dialect == Dialect::Data && tag.as_deref().is_some_and(makes_text) {
                    (Value::Quoted(text), anchor)
                } else {
                    (scalar(text, style, tag.as_deref(), line)?, anchor)
                }
            }
            Event::SequenceStart(anchor, _) => (self.list(depth)?, anchor),
            Event::MappingStart(anchor, _) => (self.map(depth)?, anchor),
            Event::Alias(number) => return self.resolve_alias(number, line),
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd
            | Event::SequenceEnd
            | Event::MappingEnd => (Value::Null, 0),
        };
        let node = Node { line, column: span.start.col() + 1, value };
        if anchor > 0 {
            let size = Size {
                nodes: self.size.nodes - before.nodes,
                bytes: self.size.bytes - before.bytes,
            };
            self.anchored.add(size, self.limits, line)?;
            self.anchors.insert(anchor, (node.clone(), size));
        }
        Ok(node)
    }

    /// Returns `true` if the text ends without a line break in the last line of `block`.
    fn has_open_end(&self, block: &str) -> bool {
        let last = self.text.lines().next_back().unwrap_or_default();
        !self.text.ends_with(['\n', '\r']) && (!last.trim().is_empty() || block.ends_with("\n\n"))
    }

    fn list(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut list = Vec::new();
        loop {
            let (event, span) = self.next()?;
            if matches!(event, Event::SequenceEnd | Event::StreamEnd) {
                return Ok(Value::List(list));
            }
            list.push(self.node(event, span, depth - 1)?);
        }
    }

    fn map(&mut self, depth: usize) -> Result<Value, YamlError> {
        let mut entries = Vec::new();
        let mut merged = Vec::new();
        loop {
            let (mut event, span) = self.next()?;
            if matches!(event, Event::MappingEnd | Event::StreamEnd) {
                break;
            }
            if let (Dialect::Data, Event::Scalar(text, style, ..)) = (self.dialect, &mut event)
                && resolve(text) == Scalar::Null
            {
                *style = ScalarStyle::SingleQuoted;
            }
            let key = self.node(event, span, depth - 1)?;
            let (event, span) = self.next()?;
            let node = self.node(event, span, depth - 1)?;
            match (key.value, node.value) {
                (Value::Plain(merge), from)
                    if merge == "<<" && self.dialect == Dialect::Data && !can_be_merged(&from) =>
                {
                    let message = "`<<` needs a mapping".to_owned();
                    return Err(YamlError { line: key.line, message });
                }
                (Value::Plain(merge), Value::Map(from)) if merge == "<<" => merged.extend(from),
                (Value::Plain(merge), Value::List(from)) if merge == "<<" => {
                    merged.extend(from.iter().flat_map(|map| map.entries().to_vec()));
                }
                (Value::Plain(text) | Value::Quoted(text), value) => {
                    let node = Node { value, ..node };
                    entries.push(Entry { key: text, line: key.line, column: key.column, node });
                }
                (Value::Map(_), Value::Null) if self.dialect != Dialect::Data => {
                    let line = key.line;
                    let column = key.column;
                    let node = Node { line, column, value: Value::Null };
                    entries.push(Entry { key: PLACEHOLDER.to_owned(), line, column, node });
                }
                (Value::Null | Value::Binary(_) | Value::List(_) | Value::Map(_), _) => {
                    let message = "a key must be a word".to_owned();
                    return Err(YamlError { line: key.line, message });
                }
            }
        }
        // Own keys override merged ones, and the first merged mapping overrides later ones.
        let mut keys: BTreeSet<String> =
            entries.iter().map(|entry| entry.name(self.dialect)).collect();
        entries.extend(
            merged.into_iter().filter(|entry: &Entry| keys.insert(entry.name(self.dialect))),
        );
        Ok(Value::Map(entries))
    }

    fn resolve_alias(&mut self, number: usize, line: usize) -> Result<Node, YamlError> {
        let Some((node, size)) = self.anchors.get(&number) else {
            let message = "an alias refers to a value that contains it".to_owned();
            return Err(YamlError { line, message });
        };
        self.size.add(*size, self.limits, line)?;
        Ok(node.clone())
    }
}

fn can_be_merged(value: &Value) -> bool {
    let is_mapping = |value: &Value| matches!(value, Value::Map(_) | Value::Null);
    is_mapping(value)
        || matches!(value, Value::List(list) if list.iter().all(|node| is_mapping(&node.value)))
}

fn scalar(
    text: String,
    style: ScalarStyle,
    tag: Option<&Tag>,
    line: usize,
) -> Result<Value, YamlError> {
    let core = tag.filter(|tag| tag.is_yaml_core_schema()).map(|tag| tag.suffix.as_str());
    if core == Some("binary") {
        let engine = GeneralPurpose::new(
            &alphabet::STANDARD,
            GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
        );
        let characters: String = text.split_whitespace().collect();
        let bytes = engine.decode(characters).map_err(|error| YamlError {
            line,
            message: format!("`!!binary` that is not valid base64: {error}"),
        })?;
        return Ok(Value::Binary(bytes));
    }
    let plain = style == ScalarStyle::Plain && core != Some("str");
    Ok(match plain {
        true if resolve(&text) == Scalar::Null => Value::Null,
        true => Value::Plain(text),
        false => Value::Quoted(text),
    })
}

/// Returns the parser's message and line. For a word without a colon the line is corrected, because
/// the parser reports the line after it.
fn reworded(error: &ScanError, text: &str) -> YamlError {
    let line = error.marker().line();
    let column = error.marker().col();
    if !error.info().starts_with("simple key expect") || column > SIMPLE_KEY_MAX {
        return YamlError { line, message: error.info().to_owned() };
    }
    let before = text.lines().take(line.saturating_sub(1)).collect::<Vec<_>>();
    let has_content = |line: &&str| !line.trim().is_empty() && !line.trim().starts_with('#');
    let line = before.iter().rposition(has_content).map_or(line, |at| at + 1);
    YamlError { line, message: "could not find expected ':'".to_owned() }
}

/// Longest implicit key, in characters.
const SIMPLE_KEY_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;

    use super::*;

    fn fails(text: &str) -> String {
        parse(text).unwrap_err().to_string()
    }

    #[test]
    fn key_may_have_hyphens() {
        let node = parse("reboot-strategy: off\n").unwrap();
        assert_eq!(node.get("reboot_strategy").unwrap().text().unwrap(), "off");
        assert_eq!(node.get("reboot_strateg"), None);
    }

    #[test]
    fn closing_bracket_needs_no_indentation() {
        let text = "keys: [\n  \"a\",\n  \"b\"\n]\nnext: 1\n---\nlater: 2\n";
        let node = parse(text).unwrap();
        assert_eq!(node.to_json(), serde_json::json!({"keys": ["a", "b"], "next": "1"}));
        assert_eq!((node.entry("next").unwrap().line, second_document(text)), (5, Some(7)));
    }

    #[test]
    fn last_key_wins_and_merged_keys_lose() {
        let text = "base: &b {x: 1, y-a: 1}\nuse:\n  y_a: 2\n  <<: [*b, {x: 5}]\n  z: 3\n  z: 4\n";
        let node = parse(text).unwrap();
        let used = node.get("use").unwrap();
        let texts = ["x", "y_a", "z"].map(|key| used.get(key).unwrap().text().unwrap());
        assert_eq!(texts, ["1", "2", "4"]);
        assert_eq!(parse_exactly(text).unwrap().entries()[1].node.to_json()["y-a"], "1");
        assert_eq!(
            (own_tag(text), own_tag("a: !!str 1\nb: !reset []")),
            (None, Some((2, "reset".into())))
        );
    }

    #[test]
    fn last_block_ends_like_the_text() {
        for (text, expected) in [
            ("a: |\n  one\n  two", "one\ntwo"),
            ("a: |\n  one\n  two\n", "one\ntwo\n"),
            ("a: |+\n  one\n  two", "one\ntwo"),
            ("a: >\n  one\n  two", "one two"),
            ("a: |\n  one\n  ", "one\n"),
            ("a: |\n  é\n# end", "é\n"),
            ("a: |\n  é", "é"),
            ("a: 'x\n\n  '", "x\n"),
        ] {
            assert_eq!(
                parse(text).unwrap().get("a").unwrap().text().unwrap(),
                expected,
                "{text:?}"
            );
        }
        let node = parse("- |\n  x\n- |\n  x").unwrap();
        let texts: Vec<_> = node.elements().iter().filter_map(Node::text).collect();
        assert_eq!(texts, ["x\n", "x"]);
    }

    #[test]
    fn scalar_keeps_its_text_and_line() {
        let node = parse("\n# a comment\nmode: 0744\n").unwrap();
        let entry = node.entry("mode").unwrap();
        assert_eq!((entry.line, entry.node.value.clone()), (3, Value::Plain("0744".to_owned())));
    }

    #[test]
    fn binary_is_decoded() {
        let node = parse("a: !!binary aGVsbG8=\nb: !!binary |\n  aGVs\n  bG8\n").unwrap();
        assert_eq!(node.get("a").unwrap().value, Value::Binary(b"hello".to_vec()));
        assert_eq!(node.get("b").unwrap().value, Value::Binary(b"hello".to_vec()));
        assert!(
            fails("\na: !!binary '???'").starts_with("line 2: `!!binary` that is not valid base64")
        );
    }

    #[test]
    fn errors_have_their_line() {
        assert_eq!(fails("a:\na"), "line 2: could not find expected ':'");
        assert_eq!(fails("#hello\na:\na"), "line 3: could not find expected ':'");
        assert_eq!(fails("a: 1\nb\n\n# c\nc: 1\n"), "line 2: could not find expected ':'");
        assert!(fails("\t").starts_with("line 1: "));
        assert!(fails("a: 1\n  b: 2\n").starts_with("line 2: "));
        assert!(fails("a: [1,\nb: }\n").starts_with("line 2: "));
        assert!(fails("a: b\n[x]: 1\n").contains("a key must be a word"));
    }

    #[test]
    fn aliases_and_nesting_are_limited() {
        let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..10 {
            let below = format!("*a{}, ", level - 1).repeat(10);
            writeln!(text, "a{level}: &a{level} [{below}]").unwrap();
        }
        assert!(fails(&text).contains("including those that aliases repeat"));
        let long = text.replace("[x, x, x, x, x, x, x, x, x, x]", &"x".repeat(20_000));
        assert!(fails(&long).starts_with("line 5: more than 64 MiB of text"));
        assert!(fails(&"[".repeat(100)).contains("nested deeper"));
    }

    #[test]
    fn zeros_may_only_follow_the_text() {
        assert_eq!(parse("a: 1\n\0\0\n"), parse("a: 1\n"));
        assert_eq!(own_tag("a: [\n'b'\n]\nc: !reset []\n\0"), Some((4, "reset".into())));
        assert!(fails("a: 1\n\0\nb: 2\n").starts_with("line 2: "));
    }

    #[test]
    fn embedded_byte_order_mark_is_kept() {
        let node = parse("# \u{feff}\na: |\n  \u{feff}b\n").unwrap();
        assert_eq!(node.get("a").unwrap().text().unwrap(), "\u{feff}b\n");
        assert_eq!(parse("\u{fdd0}").unwrap().text().unwrap(), "\u{fdd0}");
    }

    #[test]
    fn empty_document_is_null() {
        for text in ["", "\n", "# only\n", "---\n"] {
            assert_eq!(parse(text).unwrap().value, Value::Null, "{text:?}");
        }
    }
}
