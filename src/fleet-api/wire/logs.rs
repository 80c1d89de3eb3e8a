//! The messages of a call for logs: one line of JSON with a [`Query`], and then one with each [`Reply`].

use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::wire::UnitName;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _};

/// Interval of [`Reply::Alive`].
pub const ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Longest text of a line, in bytes. journald breaks lines at 48 KiB.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// Longest line of JSON, in bytes. journalctl writes a text with a control character as a list of numbers.
const JSON_BYTES_MAX: u64 = 512 << 10;

/// Request for the lines of some units.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Query {
    /// Names of units. That of a template stands for all its instances, also for former ones.
    pub units: Vec<String>,
    /// Number of the last lines; `None` for all.
    pub lines: Option<u32>,
    /// Unix time of the first one, in microseconds.
    pub since: Option<u64>,
    pub follows: bool,
}

/// Message of a machine. A worker may send anything.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Reply {
    Line(Line),
    /// All lines up to this time of the machine are sent.
    Present(u64),
    Alive,
    /// It has the reason. Nothing follows.
    Failed(String),
}

/// One entry of a journal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Line {
    /// Unix time in microseconds.
    pub time: u64,
    pub unit: String,
    pub text: String,
    /// `true` if systemd has written it about the unit.
    pub is_of_systemd: bool,
}

impl Query {
    pub fn covers(&self, unit: &str) -> bool {
        let template = UnitName::parse(unit).ok().and_then(|name| name.template());
        self.units
            .iter()
            .any(|own| own == unit || template.as_ref().is_some_and(|name| name.as_str() == own))
    }
}

/// Returns a text that a terminal only prints. Colours are removed, and other control characters are spelled out.
pub fn plain(text: &str) -> String {
    let mut rest = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].trim_end_matches(['\r', '\n']);
    let mut plain = String::with_capacity(rest.len());

    while let Some(letter) = rest.chars().next() {
        let is_parameter = |letter: char| letter.is_ascii_digit() || ";:".contains(letter);
        let colour = rest.strip_prefix("\x1b[").map(|it| it.trim_start_matches(is_parameter));
        if let Some(after) = colour.and_then(|it| it.strip_prefix('m')) {
            rest = after;
            continue;
        }

        let turns_direction = matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if (letter.is_control() && letter != '\t') || turns_direction {
            plain.extend(letter.escape_default());
        } else {
            plain.push(letter);
        }
        rest = &rest[letter.len_utf8()..];
    }
    plain
}

/// Reads a line, or the next part of one that is too long. Returns `None` at the end. A cancelled read loses its bytes.
pub async fn read_line(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let mut line = Vec::new();
    reader.take(JSON_BYTES_MAX).read_until(b'\n', &mut line).await?;
    Ok(Some(line).filter(|line| !line.is_empty()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn template_covers_only_its_own_instances() {
        let query = Query {
            units: vec!["web.shop@.service".into(), "a@1.service".into()],
            ..Query::default()
        };
        for unit in ["web.shop@7.service", "web.shop@run.service", "a@1.service"] {
            assert!(query.covers(unit), "{unit}");
        }
        for unit in
            ["pull.web.shop@x.service", "web.shop.service", "a@2.service", "web.shop@1.timer"]
        {
            assert!(!query.covers(unit), "{unit}");
        }
    }

    #[test]
    fn colours_go_and_other_escapes_are_spelled_out() {
        assert_eq!(plain("\x1b[1;31mred\x1b[0m\t<b>é\r\n"), "red\t<b>é");
        assert_eq!(plain("\x1b]0;title\x07\x1b[2Ja\nb"), r"\u{1b}]0;title\u{7}\u{1b}[2Ja\nb");
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default()
        })]

        #[test]
        fn no_control_character_is_left(text in "([\x1b\\[0-9;m\r\u{9b}]|\\PC){0,24}") {
            let once = plain(&text);
            prop_assert!(!once.contains(|it: char| it.is_control() && it != '\t'), "{once:?}");
            prop_assert_eq!(plain(&once), once);
        }
    }
}
