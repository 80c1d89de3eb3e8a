//! Times of the update checks, as in CoreOS: the first one soon after the start, then regularly, each
//! with a random part, so that machines do not ask together.

use std::time::Duration;

use base::random::Random;

const FIRST: Duration = Duration::from_mins(7);
const INTERVAL: Duration = Duration::from_mins(45);
/// Range of the random part.
const FUZZ: Duration = Duration::from_mins(10);
/// Longest interval while the server is overloaded.
const INTERVAL_MAX: Duration = Duration::from_hours(4);

/// Result of an update check, as far as it changes the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checked {
    /// The server has answered. It may ask for an interval in seconds; zero is none.
    Answered {
        /// Requested interval.
        interval_seconds: u32,
    },
    /// The server is overloaded: status 500 or 503.
    Overloaded,
}

/// Time of the next update check.
#[derive(Debug)]
pub struct Schedule {
    interval: Duration,
}

impl Schedule {
    /// Begins with the regular interval.
    pub fn new() -> Self {
        Self { interval: INTERVAL }
    }

    /// Returns the delay until the first check.
    pub fn first(random: &Random) -> Duration {
        fuzzed(FIRST, FUZZ, random)
    }

    /// Returns the delay until the next check.
    pub fn next(&mut self, checked: Checked, random: &Random) -> Duration {
        match checked {
            Checked::Answered { interval_seconds: 0 } => self.interval = INTERVAL,
            Checked::Answered { interval_seconds } => {
                self.interval = INTERVAL;
                let requested = Duration::from_secs(interval_seconds.into());
                return fuzzed(requested.clamp(Duration::from_mins(1), INTERVAL_MAX), FUZZ, random);
            }
            Checked::Overloaded => {
                self.interval = (2 * self.interval).min(INTERVAL_MAX);
                return fuzzed(self.interval, self.interval, random);
            }
        }
        fuzzed(self.interval, FUZZ, random)
    }
}

impl Default for Schedule {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns a random time around `center`. A short one has a smaller random part.
fn fuzzed(center: Duration, fuzz: Duration, random: &Random) -> Duration {
    let fuzz = fuzz.min(center);
    center.saturating_sub(fuzz / 2) + Duration::from_secs(random.below(fuzz.as_secs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_spread_around_their_interval() {
        let random = Random::seeded(1);
        let mut schedule = Schedule::new();
        let answered = |interval_seconds| Checked::Answered { interval_seconds };
        for _ in 0..100 {
            assert!((2..12).contains(&(Schedule::first(&random).as_secs() / 60)));
            let minutes = schedule.next(answered(0), &random).as_secs() / 60;
            assert!((40..50).contains(&minutes), "{minutes}");
            let seconds = schedule.next(answered(120), &random).as_secs();
            assert!((60..180).contains(&seconds), "{seconds}");
        }
    }

    #[test]
    fn overloaded_server_is_asked_less_often() {
        let random = Random::seeded(1);
        let mut schedule = Schedule::new();
        for minutes in [90, 180, 240, 240] {
            let found = schedule.next(Checked::Overloaded, &random).as_secs() / 60;
            assert!((minutes / 2..minutes * 3 / 2).contains(&found), "{found} for {minutes}");
        }
        let minutes = schedule.next(Checked::Answered { interval_seconds: 0 }, &random);
        assert!(minutes < Duration::from_mins(50));
    }
}
