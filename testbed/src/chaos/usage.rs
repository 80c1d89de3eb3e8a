//! Memory and descriptors of the daemons, and keys of the store, over time.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::world::{BOOT, World};
use crate::error::LabError;
use crate::machine::Machine as _;

/// Shortest run whose figures are judged. Before its first quarter is over, caches and histories still fill.
const JUDGED_FROM: Duration = Duration::from_hours(1);
/// Limit for a figure at the end of a run, divided by the same after the first quarter.
const GROWTH_MAX: f64 = 1.2;
/// Growth that never counts. A further worker or instance adds up to so many descriptors, or keys to a directory.
const GROWTH_MIN: f64 = 20.0;
/// Parts of a run, in twelfths. In an hour the middle two are the ten minutes around minute 15 and the last ten. The
/// last sample begins a thirteenth.
const FIRST_QUARTER: Range<u32> = 0..3;
const AROUND_FIRST_QUARTER: Range<u32> = 2..4;
const LAST_SIXTH: Range<u32> = 10..13;
const LAST_QUARTER: Range<u32> = 9..13;
/// End of the names that [`DAEMONS`] gives to figures of memory.
const MEMORY: &str = ", KiB";
/// Number of columns of the report.
const COLUMNS: usize = 8;

/// Prints two figures for each daemon that runs. Container nodes have no locksmithd.
const DAEMONS: &str = "for unit in etcd2 fleet flanneld vulcand corebox-trust; do
    pid=$(systemctl show -P MainPID $unit); [ $pid != 0 ] || continue
    echo $unit, KiB: $(awk '/^RssAnon/ {print $2}' /proc/$pid/status)
    echo $unit, descriptors: $(ls /proc/$pid/fd | wc -l)
done";
/// Prints the number of keys in the store and in each of its directories, without those of the client. The
/// ten versions that a service keeps take most of an hour to gather, so only further ones count.
const KEYS: &str = "for dir in / /_coreos.com /_corebox; do etcdctl ls --recursive $dir; done |
    awk -F/ '$6 !~ /^version-/ || ++versions[$5] > 10' |
    awk -F/ '{ keys[\"/\" $2 ($2 ~ /^_/ && NF > 4 ? \"/\" $3 \"/\" $4 : \"\")]++ } END { for (dir in keys) print dir \": \" keys[dir]; print \"v2 keys: \" NR }'
    echo v3 keys: $(ETCDCTL_API=3 etcdctl get --prefix '' --keys-only | grep -cv '^/chaos/\\|^$')";

/// Highest value of each figure among the machines, after each round.
#[derive(Debug, Default)]
pub(super) struct Usage(Vec<(Duration, BTreeMap<String, u32>)>);

impl Usage {
    pub(super) fn measure(&mut self, world: &World, time: Duration) -> Result<(), LabError> {
        let mut lines = world.operator().run(KEYS)?;
        for host in &world.hosts {
            host.node.ssh().ready(BOOT)?;
            lines += &host.node.ssh().root(DAEMONS)?;
        }
        self.add(time, &lines);
        Ok(())
    }

    fn add(&mut self, time: Duration, lines: &str) {
        let mut figures = BTreeMap::<String, u32>::new();
        for (name, value) in lines.lines().filter_map(|line| line.split_once(": ")) {
            let highest = figures.entry(name.to_owned()).or_default();
            *highest = value.parse().unwrap_or(0).max(*highest);
        }
        self.0.push((time, figures));
    }

    /// Fails if a figure of a long run has kept growing.
    pub(super) fn levels_off(&self, length: Duration) -> Result<(), LabError> {
        let grown: Vec<_> = (self.names().filter(|_| length >= JUDGED_FROM))
            .map(|name| (name, self.first_and_last(name)))
            .filter(|(_, (first, last))| *last > (first * GROWTH_MAX).max(first + GROWTH_MIN))
            .map(|(name, (first, last))| format!("{name} × {:.2}", last / first))
            .collect();
        if grown.is_empty() {
            return Ok(());
        }
        Err(LabError::Missing(format!("these have not levelled off: {}", grown.join("; "))))
    }

    /// Returns the values of a figure that are compared.
    ///
    /// Counts follow the drawn work, so they have their peaks. Memory swings by a fifth with each checkpoint, so it
    /// has its medians.
    fn first_and_last(&self, name: &str) -> (f64, f64) {
        if !name.ends_with(MEMORY) {
            return self.peaks(name);
        }
        let median = |twelfths| {
            let values = self.sorted(name, twelfths);
            f64::from(values.get(values.len() / 2).copied().unwrap_or(0))
        };
        (median(AROUND_FIRST_QUARTER), median(LAST_SIXTH))
    }

    /// Returns the highest values of a figure in the first and in the last quarter.
    fn peaks(&self, name: &str) -> (f64, f64) {
        let peak = |twelfths| f64::from(self.sorted(name, twelfths).pop().unwrap_or(0));
        (peak(FIRST_QUARTER), peak(LAST_QUARTER))
    }

    /// Returns the values of a figure in some twelfths of the run.
    fn sorted(&self, name: &str, twelfths: Range<u32>) -> Vec<u32> {
        let twelfth = self.0.last().map_or(Duration::ZERO, |(time, _)| *time / 12);
        let times = twelfth * twelfths.start..twelfth * twelfths.end;
        let samples = self.0.iter().filter(|(time, _)| times.contains(time));
        let mut values: Vec<_> = samples.filter_map(|(_, all)| all.get(name).copied()).collect();
        values.sort_unstable();
        values
    }

    fn names(&self) -> impl Iterator<Item = &String> {
        self.0.last().into_iter().flat_map(|(_, figures)| figures.keys())
    }
}

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut samples: Vec<_> =
            self.0.iter().rev().step_by(self.0.len().div_ceil(COLUMNS).max(1)).collect();
        samples.reverse();
        write!(f, "{:<34}", "minute")?;
        samples.iter().try_for_each(|(time, _)| write!(f, "{:>8}", time.as_secs() / 60))?;
        write!(f, "  growth   peaks")?;
        for name in self.names() {
            write!(f, "\n{name:<34}")?;
            samples
                .iter()
                .try_for_each(|(_, it)| write!(f, "{:>8}", it.get(name).unwrap_or(&0)))?;
            for (first, last) in [self.first_and_last(name), self.peaks(name)] {
                write!(f, "{:>8.2}", last.max(1.0) / first.max(1.0))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_on_one_machine_fails_a_long_run() {
        let mut usage = Usage::default();
        usage.add(Duration::from_mins(10), "a: 100\na: 90\nb: 10\n");
        usage.add(Duration::from_mins(59), "a: 100\na: 130\nb: 15\n");
        let failure = usage.levels_off(JUDGED_FROM).unwrap_err().to_string();
        assert_eq!(failure, "these have not levelled off: a × 1.30");
    }

    #[test]
    fn memory_fails_by_a_leak_and_not_by_one_peak() {
        let mut usage = Usage::default();
        for minute in 0..=60 {
            let (leaks, swings) = (1_000 + 7 * minute, if minute == 55 { 1_500 } else { 1_000 });
            usage.add(Duration::from_mins(minute), &format!("a, KiB: {leaks}\nb, KiB: {swings}\n"));
        }
        let failure = usage.levels_off(JUDGED_FROM).unwrap_err().to_string();
        assert_eq!(failure, "these have not levelled off: a, KiB × 1.25");
    }
}
