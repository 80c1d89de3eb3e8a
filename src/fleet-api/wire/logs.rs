//! The messages of a call for logs: one line of JSON with a [`Query`], and then one with each [`Reply`].

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use regex::{Regex, RegexBuilder};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
};
use tokio::time::timeout;

use crate::wire::UnitName;
use rpc::wire::requests::{Request, service_of};

/// Interval of [`Reply::Alive`].
pub const ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Longest text of a line, in bytes. journald breaks lines at 48 KiB.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// Longest line of JSON, in bytes. journalctl writes a text with a control character as a list of numbers.
const JSON_BYTES_MAX: u64 = 512 << 10;
/// Size of a compiled pattern. A machine has one for each reader.
const PATTERN_BYTES_MAX: usize = 1 << 20;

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
    /// Unix time of the last one. A machine without [`Features::history`](crate::wire::registry::Features::history)
    /// ignores the fields from this one on.
    pub until: Option<u64>,
    /// Regular expression that a text must have; empty for any.
    pub grep: String,
    /// `true` for the requests to these units, in place of their own lines. No units then stand for all routes.
    pub access: bool,
    /// Lowest and highest status of those.
    pub statuses: Option<(u16, u16)>,
    /// Ids of the machines that answer themselves. With it, a member adds the lines that only its copies may have.
    pub answering: Option<BTreeSet<String>>,
}

/// The conditions of a [`Query`] beside its units.
#[derive(Debug, Clone)]
pub struct Filter {
    times: (u64, u64),
    statuses: (u16, u16),
    pattern: Regex,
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
    /// Machine that has written it, if the line is from a copy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// Fields of a line of the access log, whose `unit` is the route.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request: Option<Box<Request>>,
}

/// Machine of a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub id: String,
    pub name: String,
}

impl From<Request> for Line {
    fn from(request: Request) -> Self {
        Self {
            time: request.time,
            unit: request.route.clone(),
            text: plain(&request.to_string()),
            request: Some(Box::new(request)),
            ..Self::default()
        }
    }
}

/// Compiles the pattern of `--grep`. As for journalctl, one without capitals matches any case.
pub fn pattern(text: &str) -> Result<Regex, regex::Error> {
    let mut builder = RegexBuilder::new(text);
    builder
        .case_insensitive(!text.contains(char::is_uppercase))
        .size_limit(PATTERN_BYTES_MAX)
        .build()
}

impl Filter {
    pub fn passes(&self, Line { time, text, request, .. }: &Line) -> bool {
        let has_status =
            |request: &Request| (self.statuses.0..=self.statuses.1).contains(&request.status);
        // Lines that are lost might have matched.
        let is_remark = request.as_deref().is_some_and(Request::is_remark);

        (self.times.0..=self.times.1).contains(time)
            && (is_remark
                || (request.as_deref().is_none_or(has_status) && self.pattern.is_match(text)))
    }
}

impl Query {
    pub fn filter(&self) -> Result<Filter, regex::Error> {
        Ok(Filter {
            times: (self.since.unwrap_or(0), self.until.unwrap_or(u64::MAX)),
            statuses: self.statuses.unwrap_or((0, u16::MAX)),
            pattern: pattern(&self.grep)?,
        })
    }

    /// Returns `true` if it wants the requests of a route.
    pub fn covers_route(&self, route: &str) -> bool {
        let is_its = |unit: &String| {
            UnitName::parse(unit)
                .is_ok_and(|it| it.prefix().eq_ignore_ascii_case(service_of(route)))
        };
        self.units.is_empty() || self.units.iter().any(is_its)
    }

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

/// Writes a message as a line of JSON. The caller flushes.
pub async fn send(
    writer: &mut (impl AsyncWrite + Unpin),
    message: &(impl Serialize + Sync),
    limit: Duration,
) -> io::Result<()> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    timeout(limit, writer.write_all(&line)).await?
}

/// Reads such a message. The end of the connection is an error.
pub async fn receive<T: DeserializeOwned>(
    reader: &mut (impl AsyncBufRead + Unpin),
    limit: Duration,
) -> io::Result<T> {
    let line = timeout(limit, read_line(reader)).await??;
    Ok(serde_json::from_slice(&line.ok_or(io::ErrorKind::UnexpectedEof)?)?)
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
    fn filter_takes_times_texts_and_statuses() {
        let passes = |query: Query, line: &Line| query.filter().unwrap().passes(line);
        let grep = |text: &str| Query { grep: text.into(), ..Query::default() };
        let line = Line { time: 5, text: "an Error".into(), ..Line::default() };
        assert_eq!(
            ["error", "Error", "ERROR", "^e"].map(|it| passes(grep(it), &line)),
            [true, true, false, false]
        );
        assert_eq!(
            [4, 5].map(|time| passes(Query { until: Some(time), ..grep("") }, &line)),
            [false, true]
        );

        let failed = |status| {
            let line = Request { status, ..Request::default() }.into();
            passes(Query { statuses: Some((500, 599)), ..grep("") }, &line)
        };
        assert_eq!([0, 404, 502].map(failed), [true, false, true]);
        assert!(grep("(").filter().is_err() && grep(r"\w{999}").filter().is_err());
    }

    #[test]
    fn routes_of_other_services_are_not_covered() {
        let query = Query { units: vec!["Web.shop@.service".into()], ..Query::default() };
        let routes = ["web.shop", "web.shop@admin", "web.shop2", "", "x@web.shop"];
        assert_eq!(
            routes.map(|route| query.covers_route(route)),
            [true, true, false, false, false]
        );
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
