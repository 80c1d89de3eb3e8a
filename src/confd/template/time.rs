//! Methods of the value of `datetime`, which is a `time.Time` in Go.

use std::rc::Rc;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Span, ZonedDateTime};

use super::call::Type::{Int, Text};
use super::call::{Function, Outcome};
use super::value::{IntType, Value};

const MONTHS: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
const WEEKDAYS: [&str; 7] =
    ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

/// Parts of Go's reference time that stand for a number or a name, with their directives of `strftime`.
/// Longer ones come first.
const LAYOUT: &[(&str, &str)] = &[
    ("January", "%B"),
    ("Monday", "%A"),
    ("_2006", "_%Y"),
    ("2006", "%Y"),
    ("Jan", "%b"),
    ("Mon", "%a"),
    ("002", "%j"),
    ("__2", "%_j"),
    ("_2", "%e"),
    ("01", "%m"),
    ("02", "%d"),
    ("03", "%I"),
    ("04", "%M"),
    ("05", "%S"),
    ("06", "%y"),
    ("15", "%H"),
    ("PM", "%p"),
    ("pm", "%P"),
    ("1", "%-m"),
    ("2", "%-d"),
    ("3", "%-I"),
    ("4", "%-M"),
    ("5", "%-S"),
];

/// The first argument of each method is the time.
const METHODS: &[Function] = &[
    Function::new("Year", &[], |_, all| part(all, IntType::Int, ZonedDateTime::year)),
    Function::new("Month", &[], |_, all| part(all, IntType::Month, ZonedDateTime::month)),
    Function::new("Day", &[], |_, all| part(all, IntType::Int, ZonedDateTime::day)),
    Function::new("YearDay", &[], |_, all| part(all, IntType::Int, ZonedDateTime::day_of_year)),
    Function::new("Weekday", &[], |_, all| {
        part(all, IntType::Weekday, |time| time.weekday().to_sunday_zero_offset())
    }),
    Function::new("Hour", &[], |_, all| part(all, IntType::Int, ZonedDateTime::hour)),
    Function::new("Minute", &[], |_, all| part(all, IntType::Int, ZonedDateTime::minute)),
    Function::new("Second", &[], |_, all| part(all, IntType::Int, ZonedDateTime::second)),
    Function::new("Nanosecond", &[], |_, all| {
        part(all, IntType::Int, ZonedDateTime::subsec_nanosecond)
    }),
    Function::new("Unix", &[], |_, all| {
        part(all, IntType::Int64, |time| time.timestamp().as_second())
    }),
    Function::new("UnixMilli", &[], |_, all| {
        part(all, IntType::Int64, |time| time.timestamp().as_millisecond())
    }),
    Function::new("UnixMicro", &[], |_, all| {
        part(all, IntType::Int64, |time| time.timestamp().as_microsecond())
    }),
    Function::new("UnixNano", &[], |_, all| {
        part(all, IntType::Int64, |time| {
            i64::try_from(time.timestamp().as_nanosecond()).unwrap_or(i64::MAX)
        })
    }),
    Function::new("UTC", &[], |_, all| moved(all, |time| Ok(time.with_time_zone(TimeZone::UTC)))),
    Function::new("Local", &[], |run, all| {
        moved(all, |time| Ok(time.with_time_zone(run.world.now().time_zone().clone())))
    }),
    Function::new("Add", &[Int], |_, all| {
        moved(all, |time| time.checked_add(SignedDuration::from_nanos(all[1].as_int())))
    }),
    Function::new("AddDate", &[Int, Int, Int], |_, all| {
        moved(all, |time| add_date(time, &all[1..]))
    }),
    Function::new("Format", &[Text], |_, all| {
        Ok(Value::text(format(time_of(all)?, &String::from_utf8_lossy(all[1].as_text()))))
    }),
    Function::new("String", &[], |_, all| Ok(Value::text(name(&all[0]).unwrap_or_default()))),
];

/// Returns a method of a value.
pub(super) fn method(owner: &Value, name: &[u8]) -> Option<&'static Function> {
    match (owner, name) {
        (Value::Time(_), _) | (Value::Int(_, IntType::Month | IntType::Weekday), b"String") => {
            METHODS.iter().find(|method| method.name.as_bytes() == name)
        }
        _ => None,
    }
}

/// Returns the text of a time, a month or a weekday.
pub(super) fn name(value: &Value) -> Option<String> {
    let pick = |names: &[&str], at: i64| Some((*names.get(usize::try_from(at).ok()?)?).to_owned());
    match value {
        Value::Time(time) => Some(format(time, "2006-01-02 15:04:05.999999999 -0700 MST")),
        Value::Int(month, IntType::Month) => pick(&MONTHS, month - 1),
        Value::Int(day, IntType::Weekday) => pick(&WEEKDAYS, *day),
        _ => None,
    }
}

fn time_of(all: &[Value]) -> Result<&ZonedDateTime, String> {
    if let Value::Time(time) = &all[0] { Ok(time) } else { Err("not a time".to_owned()) }
}

fn part<T: Into<i64>>(all: &[Value], kind: IntType, read: fn(&ZonedDateTime) -> T) -> Outcome {
    Ok(Value::Int(read(time_of(all)?).into(), kind))
}

fn moved(
    all: &[Value],
    change: impl FnOnce(&ZonedDateTime) -> Result<ZonedDateTime, jiff::Error>,
) -> Outcome {
    change(time_of(all)?).map(|time| Value::Time(Rc::new(time))).map_err(|error| error.to_string())
}

/// Adds years, months and days. A day that its month lacks falls into the next month.
fn add_date(time: &ZonedDateTime, amounts: &[Value]) -> Result<ZonedDateTime, jiff::Error> {
    let months = amounts[0].as_int().saturating_mul(12).saturating_add(amounts[1].as_int());
    let days = amounts[2].as_int().saturating_add(i64::from(time.day()) - 1);
    let month = time.datetime().first_of_month().checked_add(Span::new().try_months(months)?)?;
    month.checked_add(Span::new().try_days(days)?)?.to_zoned_datetime(time.time_zone().clone())
}

/// Writes a time in the way in which `layout` shows `Mon Jan 2 15:04:05 MST 2006`.
fn format(time: &ZonedDateTime, mut layout: &str) -> String {
    let mut text = String::new();
    while let Some(first) = layout.chars().next() {
        let found =
            zone(time, layout).or_else(|| fraction(time, layout)).or_else(|| field(time, layout));
        let (length, part) = found.unwrap_or_else(|| (first.len_utf8(), first.to_string()));
        text += &part;
        layout = &layout[length..];
    }
    text
}

/// Returns the length of the part with which the layout begins, and its text.
fn field(time: &ZonedDateTime, layout: &str) -> Option<(usize, String)> {
    let (part, directive) = LAYOUT.iter().find(|(part, _)| layout.starts_with(part))?;
    let is_word = matches!(*part, "Jan" | "Mon")
        && layout[3..].starts_with(|next: char| next.is_ascii_lowercase());
    (!is_word).then(|| Some((part.len(), jiff::fmt::strtime::format(directive, time).ok()?)))?
}

fn zone(time: &ZonedDateTime, layout: &str) -> Option<(usize, String)> {
    if layout.starts_with("MST") {
        return Some((
            3,
            time.time_zone().to_offset_info(time.timestamp()).abbreviation().to_owned(),
        ));
    }
    let rest = layout.strip_prefix(['-', 'Z'])?;
    let form = ["07:00:00", "070000", "07:00", "0700", "07"]
        .into_iter()
        .find(|form| rest.starts_with(form))?;
    let seconds = time.offset().seconds();
    if seconds == 0 && layout.starts_with('Z') {
        return Some((1 + form.len(), "Z".to_owned()));
    }
    let sign = if seconds < 0 { '-' } else { '+' };
    let size = seconds.abs();
    let parts = [size / 3600, size / 60 % 60, size % 60].map(|part| format!("{part:02}"));
    let digits = parts.join(if form.contains(':') { ":" } else { "" });
    Some((1 + form.len(), format!("{sign}{}", &digits[..form.len()])))
}

/// Writes `.000` with zeros at its end, and `.999` without them.
fn fraction(time: &ZonedDateTime, layout: &str) -> Option<(usize, String)> {
    let rest = layout.strip_prefix(['.', ','])?;
    let digit = rest.chars().next().filter(|digit| matches!(digit, '0' | '9'))?;
    let after = rest.trim_start_matches(digit);
    if after.starts_with(|next: char| next.is_ascii_digit()) {
        return None;
    }
    let count = rest.len() - after.len();
    let text = format!("{}{:09}", &layout[..1], time.subsec_nanosecond());
    let text = &text[..=count.min(9)];
    let text =
        if digit == '9' { text.trim_end_matches('0').trim_end_matches(['.', ',']) } else { text };
    Some((1 + count, text.to_owned()))
}
