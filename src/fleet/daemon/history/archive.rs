//! The samples of one machine on a disk: a spool with a day of minutes, and one with a week of quarter hours. All calls block.

use std::io;
use std::path::PathBuf;

use base::spool::{self, Extent, Segment};
use fleet_api::wire::history::{FINE_SECONDS, KEPT_SECONDS, QUARTER, Sample, Span, in_steps};

/// A hundred services with requests need a third of these bytes.
const MINUTES: (&str, Extent) = ("minutes", Extent { bytes: 64 << 20, seconds: FINE_SECONDS });
const QUARTERS: (&str, Extent) = ("quarters", Extent { bytes: 32 << 20, seconds: KEPT_SECONDS });

#[derive(Debug, Clone)]
pub struct Archive {
    directory: PathBuf,
    /// Start of the quarter hour of the last sample that this value has written.
    quarter: Option<u64>,
}

impl Archive {
    pub const fn at(directory: PathBuf) -> Self {
        Self { directory, quarter: None }
    }

    /// Adds the sample of a minute. Returns its size.
    pub fn append(&mut self, sample: &Sample) -> io::Result<u64> {
        let quarter = sample.time - sample.time % QUARTER;
        if self.quarter != Some(quarter) {
            let minutes = self.minutes_since(self.end_of_quarters(quarter));
            for whole in in_steps(minutes.filter(|minute| minute.time < quarter), QUARTER) {
                self.write(QUARTERS, &whole)?;
            }
            self.quarter = Some(quarter);
        }
        self.write(MINUTES, sample)
    }

    fn write(&self, (name, extent): (&str, Extent), sample: &Sample) -> io::Result<u64> {
        let mut line = serde_json::to_vec(sample)?;
        line.push(b'\n');
        spool::append(&self.directory.join(name), extent, &line, sample.time)?;
        Ok(line.len() as u64)
    }

    /// Returns the samples of a span.
    pub fn read(&self, span: &Span) -> Vec<Sample> {
        let step = span.step.max(1);
        // The minutes have the rest.
        let end = if step.is_multiple_of(QUARTER) { self.end_of_quarters(span.until) } else { 0 };
        let quarters = (end > 0).then(|| self.since(QUARTERS.0, span.since)).into_iter().flatten();

        let all = quarters.chain(self.minutes_since(span.since.max(end)));
        in_steps(all.filter(|it| it.time < span.until).map(|it| span.select(it)), step)
    }

    pub fn minutes_since(&self, time: u64) -> impl Iterator<Item = Sample> + use<> {
        self.since(MINUTES.0, time)
    }

    fn since(&self, name: &str, time: u64) -> impl Iterator<Item = Sample> + use<> {
        let segments = spool::segments_since(&self.directory.join(name), time);
        segments.into_iter().flat_map(|it| samples(&it)).filter(move |sample| sample.time >= time)
    }

    /// Returns the Unix time of the last sample; 0 if there is none.
    pub fn last_minute(&self) -> u64 {
        self.last(MINUTES.0, u64::MAX).unwrap_or(0)
    }

    /// Returns the end of the last quarter hour that begins before a time. Later ones are from a clock that was ahead.
    fn end_of_quarters(&self, before: u64) -> u64 {
        self.last(QUARTERS.0, before).map_or(0, |time| time.saturating_add(QUARTER))
    }

    fn last(&self, name: &str, before: u64) -> Option<u64> {
        let last_of = |segment: &Segment| {
            let text = segment.read();
            let samples =
                spool::lines(&text).rev().filter_map(|line| serde_json::from_slice(line).ok());
            samples.map(|sample: Sample| sample.time).find(|time| *time < before)
        };
        let segments = spool::segments(&self.directory.join(name));
        segments.iter().rev().filter(|segment| segment.began < before).find_map(last_of)
    }
}

fn samples(segment: &Segment) -> Vec<Sample> {
    spool::lines(&segment.read()).filter_map(|line| serde_json::from_slice(line).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fleet_api::wire::history::MINUTE;

    const DAY: u64 = 86_400;

    fn minute(time: u64) -> Sample {
        Sample { time, machine: [0, 0, 1].into(), ..Sample::default() }
    }

    /// Returns the number of minutes that a span has.
    fn minutes(archive: &Archive, since: u64, until: u64, step: u64) -> u64 {
        let samples = archive.read(&Span { since, until, step, services: None });
        samples.iter().map(|sample| sample.machine.restarts).sum()
    }

    #[test]
    fn each_minute_counts_once_in_any_step_and_after_restarts() {
        let directory = tempfile::tempdir().unwrap();
        let mut archive = Archive::at(directory.path().to_owned());
        let end = 2 * DAY + 7 * MINUTE;
        for time in (0..end).step_by(60) {
            if time % 6_060 == 0 {
                archive = Archive::at(directory.path().to_owned());
            }
            archive.append(&minute(time)).unwrap();
        }

        assert_eq!([QUARTER, 7_200].map(|step| minutes(&archive, 0, end, step)), [end / 60; 2]);
        assert_eq!(
            [60, 300, QUARTER].map(|step| minutes(&archive, DAY, 2 * DAY, step)),
            [1_440; 3]
        );
        assert_eq!(minutes(&archive, 0, DAY / 2, 60), 0);
    }

    #[test]
    fn clock_that_jumps_ahead_and_back_loses_no_history() {
        let directory = tempfile::tempdir().unwrap();
        let mut archive = Archive::at(directory.path().to_owned());
        let times = [DAY..DAY + 3_600, 400 * DAY..400 * DAY + 1_800, DAY + 3_600..DAY + 7_200];
        for time in times.into_iter().flat_map(|range| range.step_by(60)) {
            archive.append(&minute(time)).unwrap();
        }
        assert_eq!([60, QUARTER].map(|step| minutes(&archive, DAY, 2 * DAY, step)), [120; 2]);
    }
}
