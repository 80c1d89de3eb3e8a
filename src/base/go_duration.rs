//! Parser for durations in Go's format, as the settings of etcd, fleet and locksmith have them.

use std::time::Duration;

/// Parses a duration such as `1s`, `1m30s`, `1.5h` or `500ms`. Zero needs no unit. Returns `None`
/// for an invalid or negative one.
pub fn parse(text: &str) -> Option<Duration> {
    if text == "0" {
        return Some(Duration::ZERO);
    }
    let mut rest = text;
    let mut total = Duration::ZERO;
    while !rest.is_empty() {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, after) = rest.split_at(digits);
        let letters = after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len());
        let (unit, after) = after.split_at(letters);
        let secs = number.parse::<f64>().ok()? * unit_secs(unit)?;
        total = total.checked_add(Duration::try_from_secs_f64(secs).ok()?)?;
        rest = after;
    }
    (!text.is_empty()).then_some(total)
}

/// Returns the seconds of an age on a command line: such a duration, or days as in `90d`.
pub fn age(text: &str) -> Option<u64> {
    let days = || Some(u64::from(text.strip_suffix('d')?.parse::<u32>().ok()?) * 24 * 3_600);
    parse(text).map(|age| age.as_secs()).or_else(days)
}

fn unit_secs(unit: &str) -> Option<f64> {
    Some(match unit {
        "ns" => 1e-9,
        "us" | "µs" => 1e-6,
        "ms" => 1e-3,
        "s" => 1.0,
        "m" => 60.0,
        "h" => 3600.0,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_gos_format() {
        for (text, millis) in [
            ("1s", 1_000),
            ("1m30s", 90_000),
            ("1.5s", 1_500),
            ("1h1m", 3_660_000),
            ("300ms", 300),
            ("0", 0),
        ] {
            assert_eq!(parse(text), Some(Duration::from_millis(millis)), "{text}");
        }
        for wrong in ["", "5", "s", "-1s", "1d", "1s2", "5x", "5 s"] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
