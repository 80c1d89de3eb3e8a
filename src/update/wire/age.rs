//! Age of a system: the day of Debian's index from which it has its packages.

use jiff::civil::Date;
use jiff::tz::TimeZone;

use base::clock::Timestamp;

/// Variable of `os-release` with that day, such as `2027-01-31`.
pub const PACKAGES_DATE: &str = "COREBOX_PACKAGES_DATE";

/// Age from which a system is old. Debian mends its kernel about once a month.
const DAYS_MAX: i32 = 45;

fn day_of(seconds: u64) -> Date {
    let time = i64::try_from(seconds).ok().and_then(|it| jiff::Timestamp::from_second(it).ok());
    time.map_or(Date::MAX, |time| TimeZone::UTC.to_datetime(time).date())
}

/// Returns the day of a Unix time, in UTC.
pub fn date_of(seconds: u64) -> String {
    day_of(seconds).to_string()
}

/// Returns `true` for a day as [`date_of`] writes it. Such texts sort by time.
pub fn is_date(text: &str) -> bool {
    text.parse::<Date>().is_ok_and(|date| date.to_string() == text)
}

/// Parses the `Date` of an HTTP response or of Debian's index, and returns its Unix time.
pub fn parse_header(text: &str) -> Option<u64> {
    jiff::fmt::rfc2822::parse(text.trim()).ok()?.timestamp().as_second().try_into().ok()
}

/// Returns a sentence about a system whose packages are of this day, if it is old.
pub fn complaint(date: &str, now: Timestamp) -> Option<String> {
    let days = day_of(now.as_secs()).since(date.parse::<Date>().ok()?).ok()?.get_days();
    (days > DAYS_MAX).then(|| {
        format!("the system is {days} days old, and lacks the security fixes since {date}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_is_old_after_45_days() {
        let built = parse_header("Sat, 02 Jan 2027 22:59:44 UTC").unwrap();
        assert_eq!(parse_header("Sat, 02 Jan 2027 22:59:44 GMT"), Some(built));
        let after = |days: u64| Timestamp::from_secs(built + days * 86_400);

        assert_eq!(complaint(&date_of(built), after(45)), None);
        assert_eq!(
            complaint(&date_of(built), after(46)).unwrap(),
            "the system is 46 days old, and lacks the security fixes since 2027-01-02"
        );
        assert_eq!(complaint("", after(46)), None);
        assert!(is_date("2027-01-02") && !is_date("20270102") && !is_date("2027-02-30"));
    }
}
