//! Settings of a stack's backups: `x-backup` of a Compose file, or `[X-Backup]` of a unit. Pure.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::wire::UnitFile;
use base::go_duration;

const SECTION: &str = "X-Backup";

const HOUR: u64 = 3_600;
const DAY: u64 = 24 * HOUR;
/// Letters of the periods in `keep` and `every`, with their seconds. A month has 30 days.
const PERIODS: [(char, u64); 4] = [('h', HOUR), ('d', DAY), ('w', 7 * DAY), ('m', 30 * DAY)];

/// Shortest and longest time between two backups, in seconds.
const EVERY: std::ops::RangeInclusive<u64> = 60..=30 * DAY;
/// Most periods of one length. The catalog of a stack is one value of the store.
const KEPT_MAX: u64 = 200;
/// Shortest and longest limit of a pause, in seconds.
const PAUSE: std::ops::RangeInclusive<u64> = 1..=HOUR;

/// Value of `policies/STACK`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Policy {
    /// Seconds between two backups; 0 for none. With `None`, the cluster's setting decides.
    pub every: Option<u64>,
    pub keep: Vec<Keep>,
    /// Names of data that is not saved.
    pub exclude: BTreeSet<String>,
    /// Seconds after which frozen containers thaw in any case.
    pub max_pause: u64,
}

/// Rule to keep the first backup of each of the last periods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keep {
    pub count: u64,
    /// Length of a period, in seconds.
    pub period: u64,
}

/// Mistake in a setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadPolicy {
    #[error("there is no key `{0}`; the keys are `every`, `keep`, `exclude` and `max-pause`")]
    Key(String),
    #[error("`{0}` is neither `off` nor a time from `1m` to `30d`, such as `6h`")]
    Every(String),
    #[error("`{0}` is not a list such as `24h,7d,4w,12m`, with numbers up to {KEPT_MAX}")]
    Keep(String),
    #[error("`{0}` is not a time from `1s` to `1h`")]
    Pause(String),
    #[error("the stack has no volume or directory `{0}`; only whole ones can be excluded")]
    Exclude(String),
    #[error("`{0}` is inside `{1}`, which is saved whole")]
    Inside(String, String),
}

impl Default for Policy {
    fn default() -> Self {
        let keep =
            [(24, HOUR), (7, DAY), (4, 7 * DAY)].map(|(count, period)| Keep { count, period });
        Self { every: None, keep: keep.into(), exclude: BTreeSet::new(), max_pause: 60 }
    }
}

impl Policy {
    /// Returns the seconds between two backups, or 0 for none. `is_on` is the cluster's setting.
    pub fn period(&self, is_on: bool) -> u64 {
        self.every.unwrap_or(if is_on { DAY } else { 0 })
    }

    /// Changes a setting of a stack that has the data `names`.
    pub fn set(
        &mut self,
        (key, value): (&str, &str),
        stack: &str,
        names: &BTreeSet<String>,
    ) -> Result<(), BadPolicy> {
        let value = value.trim();
        let words = || value.split([',', ' ']).filter(|word| !word.is_empty());

        match &*key.to_ascii_lowercase().replace(['-', '_'], "") {
            "every" => {
                self.every = Some(every(value).ok_or_else(|| BadPolicy::Every(value.into()))?);
            }
            "keep" => {
                let rules = words().map(keep).collect::<Option<Vec<_>>>();
                let rules = rules.filter(|all| (1..=PERIODS.len()).contains(&all.len()));
                self.keep = rules.ok_or_else(|| BadPolicy::Keep(value.into()))?;
            }
            "maxpause" => {
                let seconds = go_duration::parse(value).as_ref().map(Duration::as_secs);
                let seconds = seconds.filter(|seconds| PAUSE.contains(seconds));
                self.max_pause = seconds.ok_or_else(|| BadPolicy::Pause(value.into()))?;
            }
            "exclude" => {
                for word in words() {
                    let name = spellings(word, stack).into_iter().find(|it| names.contains(it));
                    self.exclude.insert(name.ok_or_else(|| BadPolicy::Exclude(word.into()))?);
                }
                for outer in names.difference(&self.exclude) {
                    if let Some(inner) =
                        self.exclude.iter().find(|it| Path::new(it).starts_with(outer))
                    {
                        return Err(BadPolicy::Inside(inner.clone(), outer.clone()));
                    }
                }
            }
            _ => return Err(BadPolicy::Key(key.into())),
        }
        Ok(())
    }

    /// Applies the section `[X-Backup]` of a unit. The lines after a mistake have their effect too.
    pub fn apply(
        &mut self,
        file: &UnitFile,
        stack: &str,
        names: &BTreeSet<String>,
    ) -> Result<(), BadPolicy> {
        let lines = file.options().iter().filter(|it| it.section.eq_ignore_ascii_case(SECTION));
        lines.map(|it| self.set((&it.name, &it.value), stack, names)).fold(Ok(()), Result::and)
    }

    /// Returns the mistakes in that section. Only the cluster knows the data that it may exclude.
    pub fn mistakes(file: &UnitFile) -> impl Iterator<Item = String> {
        let lines = file.options().iter().filter(|it| it.section.eq_ignore_ascii_case(SECTION));
        let all = lines.filter_map(|it| {
            Self::default().set((&it.name, &it.value), "", &BTreeSet::new()).err()
        });
        all.filter(|why| !matches!(why, BadPolicy::Exclude(_)))
            .map(|why| format!("[{SECTION}]: {why}"))
    }
}

/// Returns the names that a volume or a directory of a Compose file may have as data.
pub fn spellings(word: &str, stack: &str) -> [String; 3] {
    let word = word.trim_end_matches('/');
    let directory =
        format!("{}/{stack}/{}", crate::wire::data::STACKS, word.trim_start_matches("./"));
    [format!("{stack}_{word}"), word.to_owned(), directory]
}

fn every(text: &str) -> Option<u64> {
    let seconds = match &*text.to_ascii_lowercase() {
        "off" | "never" | "false" => return Some(0),
        "hourly" => HOUR,
        "daily" => DAY,
        "weekly" => 7 * DAY,
        // Here `m` is a minute.
        long if long.ends_with(['d', 'w']) => keep(long).map(|it| it.count * it.period)?,
        short => go_duration::parse(short)?.as_secs(),
    };
    EVERY.contains(&seconds).then_some(seconds)
}

fn keep(word: &str) -> Option<Keep> {
    let word = word.to_ascii_lowercase();
    let (digits, period) = PERIODS
        .into_iter()
        .find_map(|(letter, period)| Some((word.strip_suffix(letter)?, period)))?;
    let count = digits.parse().ok().filter(|count| (1..=KEPT_MAX).contains(count))?;
    Some(Keep { count, period })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    fn with(key: &str, value: &str) -> Result<Policy, BadPolicy> {
        let names = ["shop_cache", "/var/lib/fleet/data/shop/tmp", "/srv/a", "/srv/a/b"]
            .map(String::from)
            .into();
        let mut policy = Policy::default();
        policy.set((key, value), "shop", &names).map(|()| policy)
    }

    #[test]
    fn misspelled_key_of_a_unit_is_named() {
        let file = UnitFile::parse("[X-Backup]\nEvry=1m\nExclude=/srv/a\nKeep=7d\n").unwrap();
        let all: Vec<_> = Policy::mistakes(&file).collect();
        assert_matches!(&all[..], [only] if only.contains("no key `Evry`"), "{all:?}");
    }

    #[test]
    fn usual_spellings_are_read() {
        for (text, seconds) in
            [("1h", HOUR), ("90m", 5_400), ("2D", 2 * DAY), ("daily", DAY), ("off", 0)]
        {
            assert_eq!(with("Every", text).unwrap().period(true), seconds, "{text}");
        }
        assert_eq!(with("keep", "24h, 7d 4w").unwrap(), Policy::default());
        assert_eq!(with("MaxPause", "2m").unwrap().max_pause, 120);
        assert_eq!(with("exclude", "cache ./tmp/ /srv/a").unwrap().exclude.len(), 3);
    }

    #[test]
    fn slips_are_refused() {
        for (key, value) in [
            ("every", "1"),
            ("every", "5s"),
            ("keep", ""),
            ("keep", "7"),
            ("keep", "0d"),
            ("max-pause", "500ms"),
            ("exclude", "cache/thumbnails"),
            ("exclude", "/srv/a/b"),
            ("evry", "1h"),
        ] {
            assert!(with(key, value).is_err(), "{key}: {value}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default()
        })]

        #[test]
        fn any_accepted_value_is_within_its_limits(
            key in "every|keep|max-pause|exclude",
            value in "([0-9]{0,20}[hdwms€, .-]){0,3}",
        ) {
            if let Ok(policy) = with(&key, &value) {
                prop_assert!(EVERY.contains(&policy.period(true)) && PAUSE.contains(&policy.max_pause));
                prop_assert!(policy.keep.iter().all(|rule| (1..=KEPT_MAX).contains(&rule.count)));
            }
        }
    }
}
