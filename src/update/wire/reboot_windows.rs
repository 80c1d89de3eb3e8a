//! Times at which a machine may reboot. Pure.
//!
//! A window begins at a local time, daily or once a week. `Thu 04:00, Sun 22:00` are two of them.

use std::time::Duration;

use jiff::civil::Weekday;
use jiff::tz::TimeZone;
use jiff::{Timestamp as Moment, ToSpan as _, ZonedDateTime};

use base::clock::Timestamp;
use base::go_duration;

const DAY: Duration = Duration::from_hours(24);

/// Days before and after today whose windows can matter.
const DAYS: std::ops::RangeInclusive<i64> = -8..=8;

/// A repeated time.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Window {
    /// Day of the week. `None` for a window of every day.
    day: Option<Weekday>,
    hour: i8,
    minute: i8,
    length: Duration,
}

/// Windows in a time zone. Without any, a machine may always reboot.
#[derive(Debug, Clone)]
pub struct Windows {
    windows: Vec<Window>,
    zone: TimeZone,
}

/// Beginning and end of one window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    pub start: Timestamp,
    /// End. At this second the machine may not reboot any more.
    pub end: Timestamp,
}

/// Error in the text of a window, with the words of locksmith.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadWindow {
    #[error("Either both or neither $REBOOT_WINDOW_START and $REBOOT_WINDOW_LENGTH must be set")]
    Half,
    #[error("unable to parse start: invalid day of week \"{0}\"")]
    Day(String),
    #[error("unable to parse start: invalid time of day \"{text}\": {why}")]
    Time { text: String, why: &'static str },
    #[error("unable to parse duration: time: {why} \"{text}\"")]
    Length { text: String, why: &'static str },
    #[error("duration cannot be negative")]
    Negative,
    /// The window is longer than the time between two of its beginnings.
    #[error("duration cannot exceed period")]
    TooLong,
    /// There is neither one length nor one for each window.
    #[error("{starts} windows have {lengths} lengths; give one length, or one for each")]
    Count {
        /// Number of windows.
        starts: usize,
        /// Number of lengths.
        lengths: usize,
    },
}

impl Windows {
    /// Returns the windows with these starts and lengths, which commas separate. One length is enough for
    /// all of them.
    pub fn parse(starts: &str, lengths: &str, zone: TimeZone) -> Result<Self, BadWindow> {
        if starts.trim().is_empty() != lengths.trim().is_empty() {
            return Err(BadWindow::Half);
        }
        if starts.trim().is_empty() {
            return Ok(Self { windows: Vec::new(), zone });
        }
        let starts: Vec<&str> = starts.split(',').map(str::trim).collect();
        let lengths: Vec<&str> = lengths.split(',').map(str::trim).collect();
        if lengths.len() != 1 && lengths.len() != starts.len() {
            return Err(BadWindow::Count { starts: starts.len(), lengths: lengths.len() });
        }
        let lengths = lengths.iter().cycle();
        let windows = starts.iter().zip(lengths).map(|(start, length)| window(start, length));
        Ok(Self { windows: windows.collect::<Result<_, _>>()?, zone })
    }

    /// Returns `true` if the machine may reboot at any time.
    pub fn is_always(&self) -> bool {
        self.windows.is_empty()
    }

    /// Returns the window of `now`, or else the next one. `None` if there are no windows.
    pub fn next(&self, now: Timestamp) -> Option<Span> {
        let today = self.at(now)?;
        let spans = self.windows.iter().flat_map(|window| {
            DAYS.filter_map(|days| {
                let day = today.date().checked_add(days.days()).ok()?;
                if window.day.is_some_and(|wanted| wanted != day.weekday()) {
                    return None;
                }
                // A time that the change to summer time skips is as much later. One that occurs twice is
                // the first of them.
                let local = day.at(window.hour, window.minute, 0, 0);
                let start = self.zone.to_ambiguous_timestamp(local).compatible().ok()?;
                let start = Timestamp::from_secs(u64::try_from(start.as_second()).ok()?);
                Some(Span { start, end: start.plus(window.length) })
            })
        });
        spans.filter(|span| now < span.end).min()
    }

    /// Returns the local time, for people.
    pub fn local(&self, time: Timestamp) -> String {
        self.at(time)
            .map_or_else(|| time.rfc3339(), |local| local.strftime("%F %H:%M:%S %Z").to_string())
    }

    fn at(&self, time: Timestamp) -> Option<ZonedDateTime> {
        let seconds = i64::try_from(time.as_secs()).ok()?;
        Some(Moment::from_second(seconds).ok()?.to_zoned_datetime(self.zone.clone()))
    }
}

impl Span {
    /// Returns `true` if `now` is in the window.
    pub fn contains(&self, now: Timestamp) -> bool {
        self.start <= now && now < self.end
    }
}

fn window(start: &str, length: &str) -> Result<Window, BadWindow> {
    let (day, time) = match start.split_once(char::is_whitespace) {
        None => (None, start),
        Some((day, time)) => (Some(weekday(day)?), time.trim()),
    };
    let bad = |why| BadWindow::Time { text: time.to_owned(), why };
    let (hour, minute) = time.split_once(':').ok_or_else(|| bad("it must be HH:MM"))?;
    let number = |text: &str, limit: i8, why| {
        let number = text.parse::<i8>().map_err(|_| bad("it must be HH:MM"))?;
        if (0..limit).contains(&number) { Ok(number) } else { Err(bad(why)) }
    };
    let hour = number(hour, 24, "hour must be >= 0 and <= 23")?;
    let minute = number(minute, 60, "minute must be >= 0 and <= 59")?;
    let length = duration(length)?;
    let period = if day.is_some() { 7 * DAY } else { DAY };
    if length > period {
        return Err(BadWindow::TooLong);
    }
    Ok(Window { day, hour, minute, length })
}

/// Parses a day by its name, or the first letters of it.
fn weekday(text: &str) -> Result<Weekday, BadWindow> {
    const NAMES: [(&str, Weekday); 7] = [
        ("monday", Weekday::Monday),
        ("tuesday", Weekday::Tuesday),
        ("wednesday", Weekday::Wednesday),
        ("thursday", Weekday::Thursday),
        ("friday", Weekday::Friday),
        ("saturday", Weekday::Saturday),
        ("sunday", Weekday::Sunday),
    ];
    let name = text.to_ascii_lowercase();
    let found = NAMES.iter().find(|(full, _)| name.len() >= 3 && full.starts_with(&name));
    found.map(|(_, day)| *day).ok_or_else(|| BadWindow::Day(text.to_owned()))
}

fn duration(text: &str) -> Result<Duration, BadWindow> {
    if text.strip_prefix('-').is_some_and(|rest| go_duration::parse(rest).is_some()) {
        return Err(BadWindow::Negative);
    }
    go_duration::parse(text).ok_or_else(|| {
        let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        let why = if is_number { "missing unit in duration" } else { "invalid duration" };
        BadWindow::Length { text: text.to_owned(), why }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Time zone of Berlin: summer time from the last Sunday of March to that of October.
    fn berlin() -> TimeZone {
        TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap()
    }

    fn windows(starts: &str, lengths: &str) -> Windows {
        Windows::parse(starts, lengths, berlin()).unwrap()
    }

    fn time(text: &str) -> Timestamp {
        let moment: Moment = text.parse().unwrap();
        Timestamp::from_secs(moment.as_second().try_into().unwrap())
    }

    /// Returns a check of the window of a time: its beginning, its end, and if the time is in it.
    fn checker(starts: &str, lengths: &str) -> impl Fn(&str, &str, &str, bool) {
        let windows = windows(starts, lengths);
        move |now, start, end, is_inside| {
            let span = windows.next(time(now)).unwrap();
            assert_eq!([span.start, span.end], [time(start), time(end)], "{now}");
            assert_eq!(span.contains(time(now)), is_inside, "{now}");
        }
    }

    #[test]
    fn window_repeats_daily_or_weekly() {
        let daily = checker("23:30", "1h");
        daily("2026-07-01T12:00:00Z", "2026-07-01T21:30:00Z", "2026-07-01T22:30:00Z", false);
        daily("2026-07-01T22:29:59Z", "2026-07-01T21:30:00Z", "2026-07-01T22:30:00Z", true);
        daily("2026-07-01T22:30:00Z", "2026-07-02T21:30:00Z", "2026-07-02T22:30:00Z", false);
        // 2026-07-01 is a Wednesday.
        let weekly = checker("Tue 04:00", "30h");
        weekly("2026-07-01T07:59:59Z", "2026-06-30T02:00:00Z", "2026-07-01T08:00:00Z", true);
        weekly("2026-07-01T08:00:00Z", "2026-07-07T02:00:00Z", "2026-07-08T08:00:00Z", false);
        assert_eq!(windows("", "").next(time("2026-07-01T12:00:00Z")), None);
    }

    #[test]
    fn first_of_several_windows_counts() {
        let both = checker("Thursday 4:00, sun 22:00", "1h, 3h");
        both("2026-07-01T12:00:00Z", "2026-07-02T02:00:00Z", "2026-07-02T03:00:00Z", false);
        both("2026-07-03T12:00:00Z", "2026-07-05T20:00:00Z", "2026-07-05T23:00:00Z", false);
    }

    #[test]
    fn window_exists_on_the_days_of_clock_changes() {
        let night = checker("Sun 02:30", "1h");
        // There is no 02:30 on 2026-03-29, and two on 2026-10-25.
        night("2026-03-28T12:00:00Z", "2026-03-29T01:30:00Z", "2026-03-29T02:30:00Z", false);
        night("2026-10-24T12:00:00Z", "2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z", false);
        night("2026-10-25T01:30:00Z", "2026-11-01T01:30:00Z", "2026-11-01T02:30:00Z", false);
    }

    #[test]
    fn wrong_windows_are_refused() {
        let refused = |starts, lengths| {
            Windows::parse(starts, lengths, TimeZone::UTC).unwrap_err().to_string()
        };
        let time = "unable to parse start: invalid time of day";
        for (start, expected) in [
            ("25:00", format!("{time} \"25:00\": hour must be >= 0 and <= 23")),
            ("4:60", format!("{time} \"4:60\": minute must be >= 0 and <= 59")),
            ("4", format!("{time} \"4\": it must be HH:MM")),
            ("Someday 03:00", "unable to parse start: invalid day of week \"Someday\"".to_owned()),
            (
                "",
                "Either both or neither $REBOOT_WINDOW_START and $REBOOT_WINDOW_LENGTH must be set"
                    .to_owned(),
            ),
        ] {
            assert_eq!(refused(start, "1h"), expected);
        }
        for (length, expected) in [
            ("1", "unable to parse duration: time: missing unit in duration \"1\""),
            ("1x", "unable to parse duration: time: invalid duration \"1x\""),
            ("25h", "duration cannot exceed period"),
            ("-1h", "duration cannot be negative"),
            ("1h, 2h", "1 windows have 2 lengths; give one length, or one for each"),
        ] {
            assert_eq!(refused("03:00", length), expected);
        }
    }
}
