//! Removes secrets from text before it is shown. Pure.
//!
//! Secrets are values of settings with names such as `password`, password hashes, private keys, and
//! the passwords and queries of URLs. When in doubt, more of a line is removed.

use super::fetch;

/// Parts of setting names that mark a secret.
const WORDS: [&str; 10] = [
    "password",
    "passwd",
    "passphrase",
    "secret",
    "token",
    "credential",
    "private_key",
    "private-key",
    "privatekey",
    "api_key",
];

/// Prefixes of password hashes (`crypt(5)`).
const HASHES: [&str; 9] = ["$1$", "$2a$", "$2b$", "$2y$", "$5$", "$6$", "$7$", "$y$", "$gy$"];

/// Longest line in characters: a few rows of a terminal.
const LINE_CHARS_MAX: usize = 400;

const ELLIPSIS: &str = "…";

/// State of the scan at the end of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Inside {
    /// Outside of any secret.
    Nothing,
    /// In a secret that a backslash continues on the next line.
    Continued,
    /// In a secret YAML block that is indented by more than this many spaces.
    Block(usize),
    /// In a private key, before its last line.
    Key,
}

/// Returns the redacted lines of `text`, without line ends.
pub(super) fn redacted_lines(text: &str) -> Vec<String> {
    let mut inside = Inside::Nothing;
    text.split_inclusive('\n')
        .map(|line| {
            let line = line.trim_end_matches(['\n', '\r']);
            let (shown, next) = redact_line(line, inside);
            inside = next;
            shown
        })
        .collect()
}

fn redact_line(line: &str, inside: Inside) -> (String, Inside) {
    let indent = line.len() - line.trim_start().len();
    let hidden = || format!("{}{ELLIPSIS}", &line[..indent]);
    match inside {
        Inside::Continued if line.ends_with('\\') => return (hidden(), inside),
        Inside::Continued => return (hidden(), Inside::Nothing),
        Inside::Block(_) if line.trim().is_empty() => return (String::new(), inside),
        Inside::Block(outer) if indent > outer => return (hidden(), inside),
        Inside::Key if line.contains("-----END") => return (redacted(line), Inside::Nothing),
        Inside::Key => return (hidden(), inside),
        Inside::Nothing | Inside::Block(_) => {}
    }
    if line.contains("-----BEGIN") && line.contains("PRIVATE KEY") {
        // A private key can be a single line with `\n` as text.
        let end = line.find("PRIVATE KEY").unwrap_or_default();
        let open = !line.contains("-----END");
        let next = if open { Inside::Key } else { Inside::Nothing };
        return (format!("{}{ELLIPSIS}", redacted(&line[..end])), next);
    }
    let Some(value) = secret_value(line) else { return (redacted(line), Inside::Nothing) };
    let begins_block = matches!(line[value..].trim_start().chars().next(), None | Some('|' | '>'));
    let next = if line.ends_with('\\') {
        Inside::Continued
    } else if begins_block {
        Inside::Block(indent)
    } else {
        Inside::Nothing
    };
    (format!("{}{ELLIPSIS}", redacted(&line[..value])), next)
}

/// Returns the position of the first value that belongs to a secret setting.
fn secret_value(line: &str) -> Option<usize> {
    let lower = line.to_ascii_lowercase();
    let values = WORDS
        .iter()
        .flat_map(|word| lower.match_indices(word).filter_map(|(at, _)| value_after(&lower, at)));
    values.min()
}

/// Returns the position of the value if `at` is in the name of a setting or option.
fn value_after(line: &str, at: usize) -> Option<usize> {
    let in_name = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    let begin = line[..at].rfind(|c| !in_name(c)).map_or(0, |before| before + 1);
    let end = line[at..].find(|c| !in_name(c)).map_or(line.len(), |after| at + after);
    let rest = line[end..].trim_start_matches(['"', '\'']);
    let spaces = rest.len() - rest.trim_start().len();
    let value = line.len() - rest.len() + spaces;
    let is_option = line[begin..].starts_with("--") && spaces > 0;
    match line[value..].chars().next() {
        Some('=' | ':') => Some(value + 1),
        Some(_) if is_option => Some(value),
        Some(_) | None => None,
    }
}

/// Redacts hashes and URLs, escapes control characters and cuts long text.
pub(super) fn redacted(text: &str) -> String {
    let text = without_hashes(&without_passwords(text));
    let mut shown = String::new();
    for (count, c) in text.chars().enumerate() {
        if count == LINE_CHARS_MAX {
            shown.push_str(ELLIPSIS);
            break;
        }
        // A terminal would interpret control characters.
        if c.is_control() && c != '\t' { shown.extend(c.escape_default()) } else { shown.push(c) }
    }
    shown
}

fn without_passwords(text: &str) -> String {
    let mut shown = String::new();
    let mut rest = text;
    while let Some(at) = rest.find("://") {
        let (before, address) = rest.split_at(at + 3);
        shown.push_str(before);
        let end = address.find(|c: char| c.is_whitespace() || "\"'<>`".contains(c));
        let end = end.unwrap_or(address.len());
        let end = address[..end].find("://").unwrap_or(end);
        shown.push_str(&fetch::redacted(&address[..end]));
        rest = &address[end..];
    }
    shown + rest
}

fn without_hashes(text: &str) -> String {
    let mut shown = String::new();
    let mut rest = text;
    while let Some(at) = HASHES.iter().filter_map(|hash| rest.find(hash)).min() {
        shown.push_str(&rest[..at]);
        shown.push_str(ELLIPSIS);
        let end = rest[at..].find(|c: char| c.is_whitespace() || "\"':,".contains(c));
        rest = &rest[end.map_or(rest.len(), |end| at + end)..];
    }
    shown + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_secret_settings_are_hidden() {
        for (line, expected) in [
            ("Environment=\"ETCD_NAME=a\"", "Environment=\"ETCD_NAME=a\""),
            ("Environment=\"ETCD_PASSWORD=a\" \"B=c\"", "Environment=\"ETCD_PASSWORD=…"),
            ("export ApiToken='a'", "export ApiToken=…"),
            ("{\"client-secret\" : \"a\"}", "{\"client-secret\" :…"),
            ("ExecStart=/bin/a --token a --b", "ExecStart=/bin/a --token …"),
            ("ExecStart=/bin/a --token-file=/a", "ExecStart=/bin/a --token-file=…"),
            ("private-key: a", "private-key:…"),
            ("# no secrets here", "# no secrets here"),
            ("ada:$6$salt$hash:1:2", "ada:…:1:2"),
            ("A=http://u:p@a:1,http://u:p@b:2/c?d=e f", "A=http://a:1,http://b:2/c?… f"),
            ("a\u{1b}[31m", "a\\u{1b}[31m"),
        ] {
            assert_eq!(redacted_lines(line), [expected], "{line}");
        }
    }

    #[test]
    fn multi_line_secrets_are_hidden() {
        for (text, expected) in [
            ("TOKEN=a\\\nb\\\nc\nd\n", &["TOKEN=…", "…", "…", "d"][..]),
            (
                "  secret: |\n    a\n\n    b\n  c: d\n",
                &["  secret:…", "    …", "", "    …", "  c: d"],
            ),
            (
                "-----BEGIN RSA PRIVATE KEY-----\na\n-----END RSA PRIVATE KEY-----\nb\n",
                &["-----BEGIN RSA …", "…", "-----END RSA PRIVATE KEY-----", "b"],
            ),
        ] {
            assert_eq!(redacted_lines(text), expected, "{text}");
        }
    }

    #[test]
    fn long_line_is_cut() {
        assert_eq!(redacted(&"a".repeat(1_000)).chars().count(), LINE_CHARS_MAX + 1);
    }
}
