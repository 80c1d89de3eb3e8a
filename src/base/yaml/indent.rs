//! Reads YAML as leniently as Go's parsers do.
//!
//! YAML 1.2 demands that each line within brackets or braces is indented further than their key. The original programs
//! do not, and people write:
//!
//! ```yaml
//! ssh_authorized_keys: [
//!   "ssh-ed25519 …"
//! ]
//! ```

use saphyr_parser::Parser;

/// Messages of the parser for such a line.
const UNINDENTED: [&str; 2] = ["invalid indentation", "invalid indentation in flow construct"];
/// Added to a line until the parser accepts it. Within brackets it has no meaning.
const INDENT: &str = "                ";
/// Number of bytes that may be parsed again: a text is parsed once for each such line.
const REPARSED_BYTES_MAX: usize = 16 << 20;

/// Returns the text with such lines indented, if they are all that is wrong with it.
pub fn with_flow_indented(text: &str) -> Option<String> {
    let first_error = |text: &str| Parser::new_from_str(text).find_map(Result::err);
    let mut error = first_error(text)?;
    let mut text = text.to_owned();
    let mut reparsed_bytes = 0;
    while UNINDENTED.contains(&error.info()) && reparsed_bytes < REPARSED_BYTES_MAX {
        let before = text.split_inclusive('\n').take(error.marker().line().saturating_sub(1));
        let line_start = before.map(str::len).sum();
        text.insert_str(line_start, INDENT);
        reparsed_bytes += text.len();
        let Some(next) = first_error(&text) else { return Some(text) };
        error = next;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_within_brackets_are_indented() {
        let text = "é: |\n  [\n  x\na: [\n\"b\",\n'c'\n]\nd:\n  e: {\n  f: 1\n}\r\ng: h\n";
        let expected = "é: |\n  [\n  x\na: [\n>\"b\",\n>'c'\n>]\nd:\n  e: {\n>  f: 1\n>}\r\ng: h\n";
        assert_eq!(with_flow_indented(text).unwrap().replace(INDENT, ">"), expected);
    }

    #[test]
    fn valid_and_otherwise_invalid_texts_stay() {
        for text in ["a: [b]\n", "a: [b,\nc: d\ne: f\n", "a: [\r\"b\"\r]\r", "a: 1\n  b: 2\n"] {
            assert_eq!(with_flow_indented(text), None, "{text:?}");
        }
    }

    #[test]
    fn work_is_limited() {
        let text = format!("a: [\n\"b\"\n,\n]\n#{}", "x".repeat(REPARSED_BYTES_MAX));
        assert_eq!(with_flow_indented(&text), None);
    }
}
