//! The checks of a Compose file, as lines of `HealthCheck=exec:`.
//!
//! Each is a command for the shell, which an older daemon runs. Ours recognizes it, and asks Docker's API instead.

use crate::wire::words::{check_word, split};
use base::docker::run_line::DOCKER;

/// Failure of a container whose `HEALTHCHECK` does not pass.
pub const IMAGE_FAILS: &str = "the check of its image does not pass";

/// Template of `docker inspect` for the address of a container.
const OWN_ADDRESS: &str = "{{.NetworkSettings.Networks.bridge.IPAddress}}";

/// Check that needs neither a shell nor Docker's client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerCheck {
    /// A command in the container exits with 0.
    Command { container: String, words: Vec<String> },
    /// The check of the image passes, and a port of the container is open.
    Image { container: String, port: u16 },
}

impl ContainerCheck {
    /// Returns `None` for a line in which the shell would expand or interpret anything else.
    pub fn of(line: &str) -> Option<Self> {
        Self::command(line).or_else(|| Self::image(line))
    }

    fn command(line: &str) -> Option<Self> {
        let rest = line.strip_prefix(DOCKER)?.strip_prefix(" exec ")?;
        let (all, _) = split(rest)?;
        let written: Vec<_> = all.iter().map(|word| check_word(word)).collect();
        let (container, words) = all.split_first()?;

        let is_plain =
            written.join(" ") == rest && !container.starts_with('-') && !words.is_empty();
        is_plain.then(|| Self::Command { container: container.clone(), words: words.to_vec() })
    }

    fn image(line: &str) -> Option<Self> {
        let between = |start, end| Some(line.split_once(start)?.1.split_once(end)?.0);
        let (container, port) = (between("' ", ')')?, between("$0/", '\'')?);

        let check = Self::Image { container: container.to_owned(), port: port.parse().ok()? };
        (line == with_image(container, None, port)).then_some(check)
    }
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
        for rest in ["a b \"$C\"", "a b | c", "a b; c", "a b *", "a $(b)", "-u x a b", "a", "a b #"]
        {
            assert_eq!(ContainerCheck::of(&format!("{DOCKER} exec {rest}")), None, "{rest}");
        }
        assert_eq!(ContainerCheck::of(&with_image("a", Some("127.0.0.1"), "80")), None);
    }

    #[test]
    fn check_of_an_image_has_its_container_and_port() {
        let expected = ContainerCheck::Image { container: "web.shop-1".to_owned(), port: 80 };
        assert_eq!(ContainerCheck::of(&with_image("web.shop-1", None, "80")), Some(expected));
    }
}
