//! The checks of a Compose file, as lines of `HealthCheck=exec:`.
//!
//! Each is a command for the shell, which an older daemon runs. Ours recognizes it, and asks Docker's API instead.

use crate::wire::words::{check_word, split};
use base::docker::run_line::DOCKER;

/// Failure of a container whose `HEALTHCHECK` does not pass.
pub const IMAGE_FAILS: &str = "the check of its image does not pass";

/// Text between a file with variables and the command.
const THEN: &str = " && exec ";

/// Template of `docker inspect` for the address of a container.
const OWN_ADDRESS: &str = "{{.NetworkSettings.Networks.bridge.IPAddress}}";

/// Check that does without Docker's client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerCheck {
    /// A command in the container exits with 0.
    Command { container: String, words: Vec<String> },
    /// The same with private values or several lines. A script for the shell prints the words, each with a zero byte
    /// at its end.
    Expanded { container: String, script: String },
    /// The check of the image passes, and a port of the container is open.
    Image { container: String, port: u16 },
}

impl ContainerCheck {
    /// Returns `None` for a line in which the shell would expand or interpret anything else.
    pub fn of(line: &str) -> Option<Self> {
        Self::command(line).or_else(|| Self::image(line))
    }

    fn command(line: &str) -> Option<Self> {
        let sourced = line.strip_prefix(". ").and_then(|rest| rest.split_once(THEN));
        let sourced = sourced.filter(|(path, _)| check_word(path) == *path);
        let call = sourced.map_or(line, |(_, call)| call);
        let rest = call.strip_prefix(DOCKER)?.strip_prefix(" exec ")?;

        let (container, written) = rest.split_once(' ')?;
        let (words, _) = split(written)?;
        if container.starts_with('-') || check_word(container) != container || words.is_empty() {
            return None;
        }

        let container = container.to_owned();
        let is_written_as = |quote: fn(&str) -> String| {
            Vec::from_iter(words.iter().map(|word| quote(word))).join(" ") == written
        };
        if sourced.is_none() && is_written_as(check_word) {
            return Some(Self::Command { container, words });
        }
        let source = sourced.map_or_default(|(path, _)| format!(". {path} && "));
        let script = format!(r"{source}printf '%s\0' {written}");
        is_written_as(expansion_or_word).then_some(Self::Expanded { container, script })
    }

    fn image(line: &str) -> Option<Self> {
        let between = |start, end| Some(line.split_once(start)?.1.split_once(end)?.0);
        let (container, port) = (between("' ", ')')?, between("$0/", '\'')?);

        let check = Self::Image { container: container.to_owned(), port: port.parse().ok()? };
        (line == with_image(container, None, port)).then_some(check)
    }
}

/// Quotes a variable, or the encoded text of [`check_word`], so that the shell expands it; any other word literally.
fn expansion_or_word(word: &str) -> String {
    let variable = word.strip_prefix('$').filter(|name| !name.contains(['+', '/', '=']));
    let inner = word.strip_circumfix("$(echo ", " | base64 -d)").or(variable);
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "_+/=".contains(it);

    let expands = inner.is_some_and(|inner| !inner.is_empty() && inner.chars().all(is_plain));
    if expands { format!("\"{word}\"") } else { check_word(word) }
}

/// Returns the line that runs a command with the variables of a file.
pub fn with_variables(path: &str, command: &str) -> String {
    format!(". {path}{THEN}{command}")
}

/// Returns the line that runs a command in a container. Its words are quoted already.
pub fn in_container(container: &str, words: &[String]) -> String {
    format!("{DOCKER} exec {container} {}", words.join(" "))
}

/// Returns the line that needs Docker's verdict and an open port, at this address or else at the container's.
pub fn with_image(container: &str, address: Option<&str>, port: &str) -> String {
    let health = "{{with .State.Health}}{{.Status}}{{else}}healthy{{end}}";
    let address = address.unwrap_or(OWN_ADDRESS);
    format!(
        "set -- $({DOCKER} inspect -f '{health} {address}' {container}); \
         [ \"$1\" = healthy ] || {{ echo {IMAGE_FAILS} >&2; exit 1; }}; exec bash -c ': < /dev/tcp/$0/{port}' \"$2\""
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn command_keeps_its_words(words in prop::collection::vec("[ -$&-~]{0,9}", 1..5)) {
            let quoted: Vec<_> = words.iter().map(|word| check_word(word)).collect();
            let expected = ContainerCheck::Command { container: "a".to_owned(), words };
            prop_assert_eq!(ContainerCheck::of(&in_container("a", &quoted)), Some(expected));
        }
    }

    #[test]
    fn line_that_needs_the_shell_is_not_recognized() {
        for rest in [
            "a b $C",
            "a b \"$(c)\"",
            "a b | c",
            "a b; c",
            "a b *",
            "a $(b)",
            "-u x a b",
            "a",
            "a b #",
        ] {
            assert_eq!(ContainerCheck::of(&format!("{DOCKER} exec {rest}")), None, "{rest}");
        }
        assert_eq!(ContainerCheck::of(&with_image("a", Some("127.0.0.1"), "80")), None);
    }

    #[test]
    fn shell_only_expands_private_and_encoded_words() {
        let words = format!("b \"$C\" {}", check_word("d\ne"));
        let line =
            with_variables("/run/a@1.service/v", &in_container("a", std::slice::from_ref(&words)));

        let script = format!(r". /run/a@1.service/v && printf '%s\0' {words}");
        let expected = ContainerCheck::Expanded { container: "a".to_owned(), script };
        assert_eq!(ContainerCheck::of(&line), Some(expected));
    }

    #[test]
    fn check_of_an_image_has_its_container_and_port() {
        let expected = ContainerCheck::Image { container: "web.shop-1".to_owned(), port: 80 };
        assert_eq!(ContainerCheck::of(&with_image("web.shop-1", None, "80")), Some(expected));
    }
}
