//! Tables, times and sizes as rkt prints them.

use std::time::Duration;

use clap::Arg;
use serde_json::Value;

use super::rkt::{Invocation, option, switch};
use crate::image::store::Image;
use base::cli::tabs::aligned;
use base::clock::Timestamp;

pub(super) fn flags() -> [Arg; 3] {
    [
        format_flag(),
        switch("full", "Show whole ids and times"),
        switch("no-legend", "Leave out the first line"),
    ]
}

pub(super) fn format_flag() -> Arg {
    let flag = option("format", "FORMAT", "Write for programs").alias("output");
    flag.value_parser(["table", "json", "json-pretty", "yaml"])
}

/// Prints a value if `--format` asks for one. Returns `true` if it did.
pub(super) fn json(call: &mut Invocation<'_>, value: impl FnOnce() -> Value) -> bool {
    match call.text("format") {
        Some("json") => call.output.line(value()),
        Some("json-pretty") => call.output.line(format_args!("{:#}", value())),
        Some("yaml") => call.output.text(serde_yaml::to_string(&value()).unwrap_or_default()),
        Some(_) | None => return false,
    }
    true
}

/// Prints rows. The first one has the names of the columns.
pub(super) fn table(call: &mut Invocation<'_>, rows: &[Vec<String>]) {
    let text = aligned(&rows[usize::from(call.is_on("no-legend"))..]);
    call.output.text(text);
}

pub(super) fn short_id(image: &Image) -> String {
    image.id()[..19].to_owned()
}

/// Formats a time as Go does.
pub(super) fn date(nanos: u64) -> String {
    Timestamp::from_nanos(nanos - nanos % 1_000_000)
        .rfc3339()
        .replace('T', " ")
        .replace('Z', " +0000 UTC")
}

pub(super) fn ago(then: Timestamp, now: Timestamp) -> String {
    let seconds = now.since(then).as_secs();
    let units = [
        ("year", 31_536_000),
        ("month", 2_592_000),
        ("week", 604_800),
        ("day", 86_400),
        ("hour", 3600),
        ("minute", 60),
        ("second", 1),
    ];
    match units.into_iter().find(|(_, length)| seconds >= *length) {
        Some((unit, length)) if seconds < 2 * length => format!("1 {unit} ago"),
        Some((unit, length)) => format!("{} {unit}s ago", seconds / length),
        None => "now".to_owned(),
    }
}

/// Formats a duration as Go does, without fractions.
pub(super) fn span(duration: Duration) -> String {
    match duration.as_secs() {
        seconds @ ..60 => format!("{seconds}s"),
        seconds @ ..3600 => format!("{}m{}s", seconds / 60, seconds % 60),
        seconds => format!("{}h{}m{}s", seconds / 3600, seconds / 60 % 60, seconds % 60),
    }
}

pub(super) fn size(bytes: u64) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    match units.into_iter().find(|(_, shift)| bytes >> shift > 0) {
        Some((unit, shift)) if bytes >> shift < 10 => {
            format!("{}.{}{unit}", bytes >> shift, ((bytes * 10) >> shift) % 10)
        }
        Some((unit, shift)) => format!("{}{unit}", bytes >> shift),
        None => format!("{bytes}B"),
    }
}
