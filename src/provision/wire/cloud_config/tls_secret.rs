//! The key `coreos.tls-secret`. A config that asks for a secret and has no usable one must not pass
//! for a config without encryption.

use similar::TextDiff;

use super::finding::Finding;
use base::yaml::{Entry, Node, Value};

/// Shortest secret for certificates that cannot be guessed. Their public keys are known to everybody.
const CHARS_MIN: usize = 32;
/// Beginning of the example in `docs/operate/certificates.md`.
const EXAMPLE: &str = "6f1d4c1b8e0a4f7db3c2a9586e7d01f2";
/// Brackets of variables and commands that a template or a shell should have replaced.
const PLACEHOLDERS: [(&str, &str); 4] = [("${", "}"), ("$(", ")"), ("{{", "}}"), ("<", ">")];
/// Letters of the key.
const KEY: &str = "tlssecret";
/// Share of common characters above which a key is a misspelling: it allows one wrong character.
const SIMILARITY_MIN: f32 = 0.85;

const ADVICE: &str = "take that of `openssl rand -hex 32`";
/// Consequence of an unusable secret.
pub const CONSEQUENCE: &str = "etcd, fleet, flannel and locksmith do not start";

/// Secret from which the machines of a cluster make their certificates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TlsSecret {
    /// The config does not ask for encryption.
    #[default]
    Absent,
    Given(String),
    /// The config asks for encryption, but has no usable secret.
    Unusable,
}

impl TlsSecret {
    /// Reads the secret from the tree as it was written, and from its valid part. No finding repeats
    /// the secret.
    pub(super) fn read(written: &Node, fitted: &Node) -> (Self, Option<Finding>) {
        let entry = fitted.get("coreos").and_then(|coreos| coreos.entry("tls_secret"));
        let found = entry.and_then(|entry| Some((entry.line, entry.node.text()?)));
        let Some((line, secret)) = found else {
            return failed_attempt(written)
                .map_or((Self::Absent, None), |(line, why)| unusable(line, &why));
        };
        if let Some(flaw) = flaw(secret.trim()) {
            return unusable(line, &format!("tls-secret {flaw}; {ADVICE}"));
        }
        let short = (secret.chars().count() < CHARS_MIN).then(|| {
            let flaw = format!("a tls-secret of fewer than {CHARS_MIN} characters can be guessed");
            Finding::warning(line, format!("{flaw}; {ADVICE}"))
        });
        (Self::Given(secret), short)
    }

    /// Reads a text that is not a valid cloud-config. Its secret is never used.
    pub(super) fn of_damaged(text: &str) -> Self {
        let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
        let mut words = lines.flat_map(|line| line.split(['{', ',']));
        if words.any(begins_with_key) { Self::Unusable } else { Self::Absent }
    }

    /// Merges the secret of a later part of the same user-data. The last one wins, unless one is
    /// unusable.
    pub(super) fn add(&mut self, later: Self) {
        if *self != Self::Unusable && later != Self::Absent {
            *self = later;
        }
    }
}

fn unusable(line: usize, why: &str) -> (TlsSecret, Option<Finding>) {
    (TlsSecret::Unusable, Some(Finding::error(line, format!("{why}; until then {CONSEQUENCE}"))))
}

fn flaw(secret: &str) -> Option<&'static str> {
    let is_inside =
        |(open, close): &(&str, &str)| secret.starts_with(open) && secret.ends_with(close);
    if secret.is_empty() {
        Some("is empty, or YAML reads it as a comment, since it begins with `#`")
    } else if secret.starts_with(EXAMPLE) {
        Some("is the example of the manual, which everybody knows")
    } else if PLACEHOLDERS.iter().any(is_inside) {
        Some("is a placeholder that nothing has replaced")
    } else {
        None
    }
}

/// Finds a key that was meant to be the secret. Returns its line and its mistake.
fn failed_attempt(tree: &Node) -> Option<(usize, String)> {
    let misplaced = |entry: &Entry| {
        let key = &entry.key;
        (
            entry.line,
            format!("\"{key}\" is not read; write \"tls-secret\" directly below \"coreos\""),
        )
    };
    for coreos in tree.entries().iter().filter(|entry| entry.is("coreos")) {
        if matches!(&coreos.node.value, Value::Plain(text) if begins_with_key(text)) {
            return Some((
                coreos.node.line,
                "write a colon and a space after tls-secret".to_owned(),
            ));
        }
        for entry in coreos.node.entries() {
            if entry.is("tls_secret") {
                return Some((entry.line, format!("tls-secret is a list or a map; {ADVICE}")));
            }
            let key = normalized(&entry.key);
            if key == "tls" || key.contains("secret") {
                return Some(misplaced(entry));
            }
        }
    }
    similar_entry(tree).map(misplaced)
}

/// Returns the first entry at any depth whose key resembles that of the secret.
fn similar_entry(node: &Node) -> Option<&Entry> {
    let mut entries = node.entries().iter();
    let found = entries.find_map(|entry| {
        if resembles_key(&entry.key) { Some(entry) } else { similar_entry(&entry.node) }
    });
    found.or_else(|| node.elements().iter().find_map(similar_entry))
}

fn begins_with_key(text: &str) -> bool {
    text.split_once([':', '=']).is_some_and(|(key, _)| resembles_key(key))
}

fn resembles_key(key: &str) -> bool {
    let key = normalized(key);
    key.len() < 2 * KEY.len() && TextDiff::from_chars(key.as_str(), KEY).ratio() > SIMILARITY_MIN
}

fn normalized(key: &str) -> String {
    key.chars().filter(char::is_ascii_alphanumeric).collect::<String>().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::cloud_config::finding::Kind;
    use crate::wire::cloud_config::{access, validate};

    const GOOD: &str = "0123456789abcdef0123456789abcdef";

    #[test]
    fn unusable_secret_is_an_error_with_its_line() {
        let manual = include_str!("../../../../docs/operate/certificates.md");
        let example = manual.lines().find(|line| line.starts_with("  tls-secret: ")).unwrap();
        for (lines, why) in [
            ("  tls-secret: \"\"", "is empty"),
            ("  tls-secret: \"  \"", "is empty"),
            ("  tls-secret:", "is empty"),
            ("  tls_secret: null", "is empty"),
            ("  tls-secret: #hunter2", "begins with `#`"),
            ("  tls-secret: &hunter2", "is empty"),
            ("  tls-secret: [hunter2]", "a list or a map"),
            ("  tls-secret: {hunter2: 1}", "a list or a map"),
            (example, "example of the manual"),
            (example.trim_end_matches('…'), "example of the manual"),
            ("  tls-secret: $(openssl rand -hex 32)", "placeholder"),
            ("  tls-secret: \"{{ hunter2 }}\"", "placeholder"),
            ("  tls-secret: <no value>", "placeholder"),
            ("  tls-secret:hunter2", "a colon and a space"),
            ("  tls-secert: hunter2", "\"tls-secert\" is not read"),
            ("  TLSSecret: hunter2", "is not read"),
            ("  tls: {secret: hunter2}", "is not read"),
            ("  etcd2: {tls-secret: hunter2}", "directly below"),
            ("  units: [{tls-secret: hunter2}]", "directly below"),
            ("tls-secret: hunter2", "directly below"),
        ] {
            let (config, findings) = validate::read(&format!("coreos:\n{lines}\n")).unwrap();
            assert_eq!(config.coreos.tls_secret, TlsSecret::Unusable, "{lines}");
            let error = findings.iter().find(|finding| finding.kind == Kind::Error).unwrap();
            assert!(error.line == 2 && error.message.contains(why), "{lines}: {error}");
            assert!(!format!("{findings:?}").contains("hunter2"), "{findings:?}");
        }
    }

    #[test]
    fn other_keys_and_texts_are_no_secret() {
        let given = TlsSecret::Given(format!("#{GOOD}"));
        for (text, expected) in [
            (
                "coreos:\n  # tls-secret: a\n  etcd2: {name: tls-secret}".to_owned(),
                TlsSecret::Absent,
            ),
            ("write_files: [{content: \"tls-secret: a\"}]".to_owned(), TlsSecret::Absent),
            ("chef: {secret: a}".to_owned(), TlsSecret::Absent),
            (format!("x: {{tls-secret: &a \"#{GOOD}\"}}\ncoreos: {{tls-secret: *a}}"), given),
        ] {
            assert_eq!(validate::read(&text).unwrap().0.coreos.tls_secret, expected, "{text}");
        }
    }

    #[test]
    fn secret_of_a_damaged_config_is_unusable() {
        let secret = |text| access::read(text).coreos.tls_secret;
        assert_eq!(secret("coreos:\n  tls-secret: *hunter2\n"), TlsSecret::Unusable);
        assert_eq!(secret("coreos: {tls-secret: a\n"), TlsSecret::Unusable);
        assert_eq!(secret("coreos: [\n  # tls-secret: a\n"), TlsSecret::Absent);
    }

    #[test]
    fn unusable_secret_of_one_part_counts_for_all() {
        let given = || TlsSecret::Given(GOOD.to_owned());
        for (mut first, later, expected) in [
            (given(), TlsSecret::Absent, given()),
            (TlsSecret::Absent, given(), given()),
            (given(), TlsSecret::Unusable, TlsSecret::Unusable),
            (TlsSecret::Unusable, given(), TlsSecret::Unusable),
        ] {
            first.add(later);
            assert_eq!(first, expected);
        }
    }
}
