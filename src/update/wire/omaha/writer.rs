//! Writer for indented XML.

use std::fmt::Display;

use super::element::is_allowed;

/// XML document that is being written.
#[derive(Debug)]
pub(super) struct Writer {
    xml: String,
    /// Indentation of one level.
    indent: &'static str,
    depth: usize,
    /// `true` while the last start tag can receive attributes.
    in_tag: bool,
}

impl Writer {
    /// Writes a document. `content` adds the attributes of the root and then its children.
    pub(super) fn document(
        indent: &'static str,
        root: &str,
        content: impl FnOnce(&mut Self),
    ) -> String {
        let xml = r#"<?xml version="1.0" encoding="UTF-8"?>"#.to_owned();
        let mut writer = Self { xml, indent, depth: 0, in_tag: false };
        writer.element(root, content);
        writer.xml
    }

    /// Writes an element. `content` adds its attributes and then its children.
    pub(super) fn element(&mut self, name: &str, content: impl FnOnce(&mut Self)) {
        if self.in_tag {
            self.xml.push('>');
        }
        self.begin_line();
        self.xml.extend(["<", name]);
        self.in_tag = true;
        self.depth += 1;
        content(self);
        self.depth -= 1;
        if self.in_tag {
            self.xml.push('>');
        } else {
            self.begin_line();
        }
        self.in_tag = false;
        self.xml.extend(["</", name, ">"]);
    }

    /// Writes an attribute.
    pub(super) fn attribute(&mut self, name: &str, value: impl Display) {
        self.xml.extend([" ", name, "=\""]);
        value.to_string().chars().for_each(|character| self.escaped(character));
        self.xml.push('"');
    }

    /// Writes an attribute unless it is empty, zero or `false`.
    pub(super) fn optional<T: Display + Default + PartialEq>(&mut self, name: &str, value: &T) {
        if *value != T::default() {
            self.attribute(name, value);
        }
    }

    /// Writes a space after the attributes.
    pub(super) fn space(&mut self) {
        self.xml.push(' ');
    }

    fn begin_line(&mut self) {
        self.xml.push('\n');
        self.xml.extend(std::iter::repeat_n(self.indent, self.depth));
    }

    /// Writes a character of a value. XML cannot express some control characters at all.
    fn escaped(&mut self, character: char) {
        match character {
            '"' => self.xml.push_str("&#34;"),
            '\'' => self.xml.push_str("&#39;"),
            '&' => self.xml.push_str("&amp;"),
            '<' => self.xml.push_str("&lt;"),
            '>' => self.xml.push_str("&gt;"),
            '\t' => self.xml.push_str("&#x9;"),
            '\n' => self.xml.push_str("&#xA;"),
            '\r' => self.xml.push_str("&#xD;"),
            _ if is_allowed(character) => self.xml.push(character),
            _ => self.xml.push(char::REPLACEMENT_CHARACTER),
        }
    }
}
