//! Waits for a state, never for an amount of time.
//!
//! A wait polls the current state, not an event that may have passed. It has a deadline. The error
//! names the last state seen.

use std::fmt;
use std::time::{Duration, Instant};

use crate::progress::say;

/// Timeout for something that takes moments, such as an exit. It only ends a test that would hang.
pub const GENEROUS: Duration = Duration::from_mins(1);

/// Shortest interval between two checks.
const INTERVAL: Duration = Duration::from_millis(100);
/// Interval between two checks if the duration is measured.
const SHORT_INTERVAL: Duration = Duration::from_millis(1);

/// Interval between messages about a long wait.
const REPORT: Duration = Duration::from_secs(30);

/// A state was not reached before its deadline.
#[derive(Debug, thiserror::Error)]
#[error("{what}: not so after {after:?}; last seen: {last}")]
pub struct TimedOut {
    /// Expected state.
    pub what: String,
    /// Time waited.
    pub after: Duration,
    /// Last state seen.
    pub last: String,
}

/// Calls `look` until it succeeds. The last refusal becomes part of the error.
///
/// ```
/// use std::time::Duration;
///
/// let mut looks = 0;
/// let found = testbed::wait::until("the third look", Duration::from_secs(5), || {
///     looks += 1;
///     if looks == 3 { Ok(looks) } else { Err(format!("{looks} looks")) }
/// });
/// assert_eq!(found.unwrap(), 3);
/// ```
pub fn until<T, E: fmt::Display>(
    what: &str,
    limit: Duration,
    look: impl FnMut() -> Result<T, E>,
) -> Result<T, TimedOut> {
    poll(|took, waited| pause_after(took, waited, limit), what, limit, look)
}

/// Returns the pause after a check that `took` this long. A check on an emulated machine uses the CPU that the awaited
/// work needs, so checks get a quarter of the time at most, and become rarer. The pause stays small beside the `limit`.
fn pause_after(took: Duration, waited: Duration, limit: Duration) -> Duration {
    (took * 3).max(waited / 15).min(limit / 150).max(INTERVAL)
}

/// Like [`until`], to the millisecond, for measured durations.
pub fn until_exactly<T, E: fmt::Display>(
    what: &str,
    limit: Duration,
    look: impl FnMut() -> Result<T, E>,
) -> Result<T, TimedOut> {
    poll(|_, _| SHORT_INTERVAL, what, limit, look)
}

fn poll<T, E: fmt::Display>(
    pause: impl Fn(Duration, Duration) -> Duration,
    what: &str,
    limit: Duration,
    mut look: impl FnMut() -> Result<T, E>,
) -> Result<T, TimedOut> {
    let start = Instant::now();
    let mut report = REPORT;
    loop {
        let asked = Instant::now();
        match look() {
            Ok(found) => return Ok(found),
            Err(seen) if start.elapsed() >= limit => {
                let last = seen.to_string();
                return Err(TimedOut { what: what.to_owned(), after: start.elapsed(), last });
            }
            Err(seen) => {
                if start.elapsed() >= report {
                    say(&format!(
                        "  after {} s still waiting for {what}: {seen}",
                        start.elapsed().as_secs()
                    ));
                    report = start.elapsed() + REPORT;
                }
                rest(pause(asked.elapsed(), start.elapsed()));
            }
        }
    }
}

/// Sleeps between two checks. The only place that does.
pub(crate) fn rest(time: Duration) {
    std::thread::sleep(time);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_reports_the_last_state() {
        let error = until("water", Duration::ZERO, || Err::<(), _>("wine")).unwrap_err();
        assert_eq!(error.what, "water");
        assert_eq!(error.last, "wine");
    }

    #[test]
    fn costly_checks_of_a_long_wait_are_spread_out() {
        let pause_ms = |(took_ms, waited_s, limit_s)| {
            let [waited, limit] = [waited_s, limit_s].map(Duration::from_secs);
            pause_after(Duration::from_millis(took_ms), waited, limit).as_millis()
        };
        let waits = [(1, 1, 450), (1, 30, 450), (500, 1, 450), (9000, 9, 450), (9000, 9, 10)];
        assert_eq!(waits.map(pause_ms), [100, 2000, 1500, 3000, 100]);
    }

    #[test]
    fn zero_limit_still_allows_one_check() {
        assert_eq!(until("now", Duration::ZERO, || Ok::<_, &str>(7)).unwrap(), 7);
    }
}
