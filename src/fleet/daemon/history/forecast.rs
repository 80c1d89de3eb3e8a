//! Finds the disks that will be full within a day. Pure.

use std::collections::{BTreeMap, VecDeque};

use base::host::conditions::FillingDisk;

/// Minutes of evidence, each with the most hours that it predicts. Fast growth is named sooner.
const WINDOWS: [(usize, u64); 2] = [(60, 8), (180, 24)];
/// Parts of a window. All but one must have the growth, so a few large files prove nothing.
const PARTS: usize = 6;

/// Free KiB of each disk after each of the last minutes. They are counted, so the clock does not matter.
#[derive(Debug, Default)]
pub(super) struct Forecast(BTreeMap<String, VecDeque<u64>>);

impl Forecast {
    /// Takes the used and the free KiB at the end of a minute.
    pub(super) fn add(&mut self, disks: &BTreeMap<String, [u64; 2]>) {
        self.0.retain(|path, _| disks.contains_key(path));
        for (path, [_, free]) in disks {
            let minutes = self.0.entry(path.clone()).or_default();
            minutes.push_front(*free);
            minutes.truncate(WINDOWS[1].0 + 1);
        }
    }

    pub(super) fn filling(&self) -> Vec<FillingDisk> {
        let of_disk = |(path, free): (&String, &VecDeque<u64>)| {
            let hours = WINDOWS.into_iter().filter_map(|window| hours_left(free, window)).min()?;
            Some(FillingDisk { path: path.clone(), hours: hours.try_into().ok()? })
        };
        self.0.iter().filter_map(of_disk).collect()
    }
}

/// `free` has the latest minute first.
fn hours_left(free: &VecDeque<u64>, (minutes, hours_max): (usize, u64)) -> Option<u64> {
    let length = minutes / PARTS;
    let growth = |part| Some(free.get((part + 1) * length)?.saturating_sub(free[part * length]));
    let mut parts = (0..PARTS).map(growth).collect::<Option<Vec<_>>>()?;
    parts.sort_unstable();

    let each_hour = Some(parts[1].saturating_mul(60) / length as u64).filter(|kib| *kib > 0)?;
    Some(free[0].div_ceil(each_hour).max(1)).filter(|hours| *hours <= hours_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the hours for a disk that loses some of its 1440 KiB in each of some minutes.
    fn hours(minutes: u64, loss: impl Fn(u64) -> u64) -> Option<u32> {
        let (mut forecast, mut free) = (Forecast::default(), 1_440);
        for minute in 0..=minutes {
            free -= loss(minute);
            forecast.add(&[("/".to_owned(), [0, free])].into());
        }
        forecast.filling().pop().map(|disk| disk.hours)
    }

    #[test]
    fn steady_growth_is_named_and_single_large_files_are_not() {
        assert_eq!([hours(179, |_| 1), hours(180, |_| 1)], [None, Some(21)]);
        assert_eq!([hours(59, |_| 10), hours(60, |_| 10)], [None, Some(2)]);
        assert_eq!(hours(600, |minute| minute % 2), None);
        assert_eq!(hours(200, |minute| if minute % 45 == 0 { 250 } else { 0 }), None);
    }
}
