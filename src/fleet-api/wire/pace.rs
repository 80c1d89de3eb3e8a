//! Pace of a rolling update: Compose's `update_config`, as keys of `[Unit]`. An older daemon would refuse them in
//! `[X-Service]`.

use std::time::Duration;

use crate::wire::UnitFile;
use crate::wire::service::{BadOption, TIME_MAX, time};

pub const PARALLELISM_KEY: &str = "X-UpdateParallelism";
pub const DELAY_KEY: &str = "X-UpdateDelay";
pub const MONITOR_KEY: &str = "X-UpdateMonitor";
pub const ERRORS_KEY: &str = "X-UpdateAllowErrors";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Pace {
    /// Number of instances that are replaced at a time. Without one, the batches grow.
    pub parallelism: Option<usize>,
    /// Time between two batches.
    pub delay: Duration,
    /// Time after the last batch in which a failure still ends the update.
    pub monitor: Duration,
    /// `true` if the new version may answer with more 5xx than the old one.
    pub allows_errors: bool,
}

impl Pace {
    pub fn read(file: &UnitFile) -> Result<Self, BadOption> {
        let value = |key| file.values("Unit", key).last().map(str::trim);
        let bad = |key, text, wanted| BadOption::Pace { line: format!("{key}={text}"), wanted };
        let time_of = |key| {
            let parse = |text| {
                let valid = time(text).filter(|time| *time <= TIME_MAX);
                valid.ok_or_else(|| bad(key, text, "a time up to an hour, such as `10s`"))
            };
            value(key).map(parse).transpose()
        };

        let parallelism = value(PARALLELISM_KEY).map(|text| match text.parse() {
            Ok(0) => Ok(usize::MAX),
            Ok(count) => Ok(count),
            Err(_) => Err(bad(PARALLELISM_KEY, text, "a number, or 0 for all instances")),
        });
        let allows_errors = value(ERRORS_KEY)
            .map(|text| text.parse().map_err(|_| bad(ERRORS_KEY, text, "`true` or `false`")));
        Ok(Self {
            allows_errors: allows_errors.transpose()?.unwrap_or_default(),
            parallelism: parallelism.transpose()?,
            delay: time_of(DELAY_KEY)?.unwrap_or_default(),
            monitor: time_of(MONITOR_KEY)?.unwrap_or_default(),
        })
    }
}

/// Returns a file without these keys.
pub fn without(file: &UnitFile) -> UnitFile {
    let keys = [PARALLELISM_KEY, DELAY_KEY, MONITOR_KEY, ERRORS_KEY];
    keys.into_iter().fold(file.clone(), |file, key| file.without("Unit", key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(line: &str) -> Result<Pace, String> {
        let file = UnitFile::parse(&format!("[Unit]\n{line}")).unwrap();
        Pace::read(&file).map_err(|error| error.to_string())
    }

    #[test]
    fn zero_means_all_and_a_mistake_is_named() {
        assert_eq!(read("X-UpdateParallelism=0").unwrap().parallelism, Some(usize::MAX));
        assert_eq!(read("X-UpdateDelay=1min 30s").unwrap().delay, Duration::from_secs(90));
        assert_eq!(
            read("X-UpdateMonitor=2h").unwrap_err(),
            "`X-UpdateMonitor=2h` in [Unit] is not a time up to an hour, such as `10s`"
        );
        assert!(read("X-UpdateParallelism=-1").is_err());
    }
}
