//! Reads this machine's journal, through journalctl.

use std::io;
use std::process::Stdio;

use futures_util::{Stream, StreamExt as _, stream};
use serde::Deserialize;
use serde_json::Value;
use tokio::io::BufReader;
use tokio::process::Child;

use fleet_api::wire::UnitName;
use fleet_api::wire::logs::{Filter, Line, Query, plain, read_line};
use fleet_api::wire::stack::CONTAINER;

const FIELDS: &str =
    "MESSAGE,UNIT,_SYSTEMD_UNIT,_PID,_TRANSPORT,OBJECT_SYSTEMD_UNIT,PRIORITY,SYSLOG_IDENTIFIER";

/// Entry as journalctl prints it. A field is a text, a list of bytes, or a list of several values.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Entry {
    #[serde(rename = "__CURSOR")]
    pub cursor: String,
    #[serde(rename = "__REALTIME_TIMESTAMP")]
    time: String,
    #[serde(rename = "__SEQNUM")]
    number: String,
    #[serde(rename = "_PID")]
    pid: Value,
    #[serde(rename = "_TRANSPORT")]
    transport: Value,
    #[serde(rename = "_SYSTEMD_UNIT")]
    writer: Value,
    #[serde(rename = "UNIT")]
    subject: Value,
    #[serde(rename = "OBJECT_SYSTEMD_UNIT")]
    object: Value,
    #[serde(rename = "MESSAGE")]
    message: Value,
    #[serde(rename = "PRIORITY")]
    priority: Value,
    #[serde(rename = "SYSLOG_IDENTIFIER")]
    program: Value,
}

impl Entry {
    pub fn micros(&self) -> u64 {
        self.time.parse().unwrap_or(0)
    }

    /// Returns its position among all entries of the machine.
    pub fn number(&self) -> Option<u64> {
        self.number.parse().ok()
    }

    /// Returns its severity, as syslog counts it.
    pub fn priority(&self) -> Option<u8> {
        self.priority.as_str()?.parse().ok().filter(|priority| *priority <= 7)
    }

    pub fn program(&self) -> Option<&str> {
        self.program.as_str()
    }

    /// Returns the unit that it is about, and `true` if systemd has written it. Any program can name another unit, so
    /// that counts only from systemd, and from journald, which tells of the lines that it has dropped.
    pub fn unit(&self) -> Option<(&str, bool)> {
        match (self.pid == "1", self.transport == "driver") {
            (true, _) => Some((self.subject.as_str()?, true)),
            (false, true) => Some((self.object.as_str()?, true)),
            (false, false) => Some((self.writer.as_str()?, false)),
        }
    }

    pub fn text(&self) -> String {
        let bytes = || Vec::<u8>::deserialize(&self.message).unwrap_or_default();
        self.message.as_str().map_or_else(|| plain(&String::from_utf8_lossy(&bytes())), plain)
    }

    /// Returns its line, if that is of a wanted unit.
    pub(super) fn line(&self, is_wanted: impl FnOnce(&str) -> bool) -> Option<Line> {
        let (unit, is_of_systemd) = self.unit().filter(|(unit, _)| is_wanted(unit))?;
        let (time, unit, text) = (self.micros(), unit.to_owned(), self.text());
        Some(Line { time, unit, text, is_of_systemd, ..Line::default() })
            .filter(|it| !is_tidying(it))
    }
}

/// Returns `true` for Docker's word that a unit has no container to remove. It comes with each start and stop.
fn is_tidying(Line { unit, text, .. }: &Line) -> bool {
    let container = text.strip_prefix("Error response from daemon: No such container: ");
    container
        .is_some_and(|name| UnitName::parse(unit).is_ok_and(|unit| unit.expand(CONTAINER) == name))
}

/// Returns the existing entries of a query, from the first one that its last lines need.
pub(super) async fn earlier(
    query: &Query,
    filter: &Filter,
) -> io::Result<impl Stream<Item = io::Result<Entry>> + Unpin + use<>> {
    // journalctl fails if it has only patterns, and none matches.
    let patterns =
        query.units.iter().filter(|it| it.contains("@.")).map(|it| it.replace("@.", "@*."));
    let units = query.units.iter().cloned().chain(patterns).map(|unit| format!("--unit={unit}"));
    let time =
        |flag, micros: u64| format!("--{flag}=@{}.{:06}", micros / 1_000_000, micros % 1_000_000);
    let always: Vec<_> = units.chain(query.until.map(|until| time("until", until))).collect();
    let mut start = Vec::from_iter(query.since.map(|since| time("since", since)));

    match query.lines {
        // Only this program knows which lines count.
        Some(mut count) if query.until.is_some() || !query.grep.is_empty() => {
            let mut backwards = read(&[&always[..], &start, &["--reverse".to_owned()]].concat())?;
            while let Some(entry) = backwards.next().await.transpose()? {
                let counts =
                    entry.line(|unit| query.covers(unit)).is_some_and(|it| filter.passes(&it));
                count = count.saturating_sub(counts.into());
                if count == 0 {
                    start = vec![format!("--cursor={}", entry.cursor)];
                    break;
                }
            }
        }
        Some(count) => start.push(format!("--lines={}", count.min(i32::MAX.cast_unsigned()))),
        None => {}
    }
    read(&[always, start].concat())
}

/// Returns the last entry of all.
pub async fn last() -> io::Result<Option<Entry>> {
    read(&["--lines=1".to_owned()])?.next().await.transpose()
}

/// Returns all entries behind a cursor, or else those that some flags select, and then each new one.
///
/// journalctl expands a pattern of units only at its start, so the caller picks the lines. A slow one only holds it up.
pub fn follow(
    cursor: Option<&str>,
    otherwise: &[&str],
) -> io::Result<impl Stream<Item = io::Result<Entry>> + Unpin + use<>> {
    let mut words = vec!["--follow".to_owned(), "--lines=all".to_owned()];
    match cursor {
        Some(cursor) => words.push(format!("--after-cursor={cursor}")),
        None => words.extend(otherwise.iter().map(ToString::to_string)),
    }
    Ok(read(&words)?.chain(stream::iter([Err(io::Error::other("journalctl has ended"))])))
}

/// Returns the entries that journalctl prints. It ends when the stream is dropped.
#[expect(clippy::disallowed_methods, reason = "`Host::run` has no endless output")]
fn read(words: &[String]) -> io::Result<impl Stream<Item = io::Result<Entry>> + Unpin + use<>> {
    let mut command = tokio::process::Command::new("journalctl");
    command.args(["--quiet", "--all", "--output=json", &format!("--output-fields={FIELDS}")]);
    command.args(words).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command
        .spawn()
        .map_err(|error| io::Error::other(format!("cannot run journalctl: {error}")))?;
    let output = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);

    let next = async |(mut child, mut output): (Child, _)| {
        while let Some(line) = read_line(&mut output).await? {
            if let Ok(entry) = serde_json::from_slice(&line) {
                return Ok(Some((entry, (child, output))));
            }
        }
        let status = child.wait().await?;
        if status.success() {
            Ok(None)
        } else {
            Err(io::Error::other(format!("journalctl: {status}")))
        }
    };
    Ok(Box::pin(stream::try_unfold((child, output), next)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_belongs_to_its_writer_unless_systemd_names_a_unit() {
        let line = |fields: &str| {
            let entry = serde_json::from_str::<Entry>(&format!("{{{fields}}}")).unwrap();
            let line = entry.line(|unit| unit == "web@1.service")?;
            Some((line.text, line.is_of_systemd))
        };

        let own =
            r#""_PID": "9", "_SYSTEMD_UNIT": "web@1.service", "MESSAGE": [27, 91, 109, 97, 255]"#;
        assert_eq!(line(own), Some(("a\u{fffd}".into(), false)));
        let about = r#""_PID": "1", "_SYSTEMD_UNIT": "init.scope", "UNIT": "web@1.service", "MESSAGE": "b""#;
        assert_eq!(line(about), Some(("b".into(), true)));
        assert_eq!(line(&about.replace(r#""1""#, r#""9""#)), None);

        let dropped =
            r#""_TRANSPORT": "driver", "OBJECT_SYSTEMD_UNIT": "web@1.service", "MESSAGE": "c""#;
        assert_eq!(line(dropped), Some(("c".into(), true)));
        assert_eq!(line(&dropped.replace("driver", "journal")), None);
    }
}
