//! Reads JSON into the tree that YAML has too. `serde_json` judges the syntax; this adds the places.

use serde::de::IgnoredAny;

use super::report::Report;
use base::yaml::{DEPTH_MAX, Entry, NODES_MAX, Node, Value};

pub(super) fn parse(text: &str, report: &mut Report) -> Option<Node> {
    if let Err(error) = serde_json::from_str::<IgnoredAny>(text) {
        // The parser names what it expected, and not the slip.
        let cause = match serde_json::from_str::<serde_json::Value>(text) {
            Err(error) if cause(&error) == "trailing comma" => {
                "a comma before a closing bracket".to_owned()
            }
            Ok(_) | Err(_) => cause(&error),
        };
        report.syntax((error.line(), error.column()), format!("invalid JSON: {cause}"));
        return None;
    }
    let mut cursor = Cursor { rest: text, line: 1, column: 1, nodes: 0 };
    cursor.node(DEPTH_MAX).map_err(|why| report.syntax((cursor.line, cursor.column), why)).ok()
}

fn cause(error: &serde_json::Error) -> String {
    error.to_string().split(" at line ").next().unwrap_or_default().to_owned()
}

/// Position in valid JSON.
struct Cursor<'a> {
    rest: &'a str,
    line: usize,
    column: usize,
    nodes: usize,
}

impl<'a> Cursor<'a> {
    fn node(&mut self, depth: usize) -> Result<Node, String> {
        self.nodes += 1;
        if depth == 0 || self.nodes > NODES_MAX {
            return Err(format!("more than {DEPTH_MAX} levels or {NODES_MAX} values"));
        }
        let first = self.peek();
        // Ignition gives the column behind a bracket.
        let line = self.line;
        let column = self.column + usize::from(b"[{".contains(&first));
        let value = match first {
            b'[' => Value::List(self.items(|cursor| cursor.node(depth - 1))?),
            b'{' => Value::Map(self.items(|cursor| {
                let line = cursor.line;
                let column = cursor.column;
                Ok(Entry { key: cursor.string()?, line, column, node: cursor.node(depth - 1)? })
            })?),
            b'"' => Value::Quoted(self.string()?),
            _ => match self.take(self.rest.find([',', ']', '}']).unwrap_or(self.rest.len())).trim()
            {
                "null" => Value::Null,
                word => Value::Plain(word.to_owned()),
            },
        };
        Ok(Node { line, column, value })
    }

    /// Reads what is between two brackets.
    fn items<T>(
        &mut self,
        item: impl Fn(&mut Self) -> Result<T, String>,
    ) -> Result<Vec<T>, String> {
        self.take(1);
        let mut items = Vec::new();
        while !b"]}".contains(&self.peek()) {
            items.push(item(self)?);
        }
        self.take(1);
        Ok(items)
    }

    fn string(&mut self) -> Result<String, String> {
        let bytes = self.rest.as_bytes();
        let mut end = 1;
        while bytes[end] != b'"' {
            end += if bytes[end] == b'\\' { 2 } else { 1 };
        }
        serde_json::from_str(self.take(end + 1)).map_err(|error| cause(&error))
    }

    /// Skips space and separators, and returns the next byte.
    fn peek(&mut self) -> u8 {
        let next = self.rest.trim_start_matches([' ', '\t', '\r', '\n', ',', ':']);
        self.take(self.rest.len() - next.len());
        next.bytes().next().unwrap_or(b'}')
    }

    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length);
        self.rest = rest;
        self.line += taken.matches('\n').count();
        self.column = taken.rfind('\n').map_or(self.column + length, |at| length - at);
        taken
    }
}
