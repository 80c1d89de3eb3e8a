//! Decides from its states and checks if a unit is healthy, and when it is restarted. Pure.
//!
//! ```text
//!   starting ─ passes for HealthyAfter ─▶ healthy ◀─ passes again ─▶ unhealthy
//!       └─ ends, or does not pass in HealthyWithin ─▶ failed           └─▶ restart, restart, another machine
//! ```
//! An instance of a proven version has clients from its first passed check on, and fails with its checks.
//! After a restart, by systemd or by us, a unit must pass for `HealthyAfter` again.

use std::time::Duration;

use tokio::time::Instant;

use base::backoff::Backoff;
use fleet_api::wire::ServiceOptions;
use fleet_api::wire::registry::{HealthReport, Starts};
use fleet_api::wire::service_api::Condition;

/// Time for which a unit may be broken before its first restart. It doubles with each one.
const RESTART_DELAY: Duration = Duration::from_secs(10);
const RESTART_DELAY_MAX: Duration = Duration::from_mins(5);

/// The same for a unit with data whose process runs. A database that is busy would be away for longer.
const DATA_RESTART_DELAY: Duration = Duration::from_mins(5);

/// Restarts after which a broken unit wants another machine.
const RESTARTS_MAX: u32 = 2;

/// Time of crashes without health in between after which a unit wants another machine.
const CRASH_LOOP_MAX: Duration = Duration::from_mins(1);

/// Bounds of the time between two checks until the first one passes. It is half of the time since the start.
const START_INTERVAL_MIN: Duration = Duration::from_millis(100);
const START_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// Time after a start in which failed checks are not even reported.
const QUIET_START: Duration = Duration::from_secs(5);

/// Time of health after which earlier restarts do not count.
const RECOVERY: Duration = Duration::from_mins(10);

/// Losses of its health within [`RECOVERY`] from which on a unit keeps failing.
const FALLS_MAX: usize = 3;
/// Least time without a further one until that is over.
const CALM_MIN: Duration = Duration::from_mins(1);

/// Result of one look at a unit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seen {
    /// It is not active, and has not failed.
    Starting,
    /// It has failed or ended.
    Down(String),
    /// It is active, and passes its check.
    Passes,
    /// It is active, and fails its check.
    Fails(String),
    /// It may end, and is stopping. Its result is not known yet.
    Ending,
    /// It may end, and has ended with success.
    Done,
}

/// Reason to trust a unit before it has passed for `HealthyAfter`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Past {
    None,
    /// Other instances of its version have been healthy.
    ProvenVersion,
    /// An earlier daemon has left it running.
    Adopted,
}

/// One life of a unit's process.
#[derive(Debug)]
struct Run {
    began: Instant,
    was_active: bool,
    /// `true` if one passed check makes it healthy.
    is_proven: bool,
    /// `true` once its process has exited, if it may do so.
    has_ended: bool,
    passes_since: Option<Instant>,
    /// Number of failed checks in a row.
    failures: u32,
}

impl Run {
    fn at(began: Instant) -> Self {
        Self {
            began,
            was_active: false,
            is_proven: false,
            has_ended: false,
            passes_since: None,
            failures: 0,
        }
    }
}

/// Health of one unit on this machine.
#[derive(Debug)]
pub struct Tracker {
    options: ServiceOptions,
    past: Past,
    run: Run,
    report: HealthReport,
    was_healthy: bool,
    /// First end of the process since it was last healthy.
    down_since: Option<Instant>,
    /// The last times at which it has lost its health.
    falls: Vec<Instant>,
    restart_at: Option<Instant>,
    restarts: u32,
    backoff: Backoff,
}

impl Tracker {
    /// Returns the tracker of a unit that starts now, or that an earlier daemon has left running.
    pub fn new(options: ServiceOptions, past: Past, now: Instant) -> Self {
        Self {
            options,
            past,
            run: Run { is_proven: past == Past::Adopted, ..Run::at(now) },
            report: HealthReport {
                condition: Condition::Starting,
                last_failure: String::new(),
                wants_to_move: false,
                keeps_failing: false,
                serves_early: false,
                starts: Starts::default(),
            },
            was_healthy: false,
            down_since: None,
            falls: Vec::new(),
            restart_at: None,
            restarts: 0,
            backoff: Backoff::new(RESTART_DELAY, RESTART_DELAY_MAX),
        }
    }

    pub fn report(&self) -> &HealthReport {
        &self.report
    }

    /// Takes in a look at the unit. Returns `true` if it must be restarted now.
    pub fn observe(&mut self, seen: Seen, now: Instant) -> bool {
        // It has failed after all, or somebody has started it again.
        if self.run.has_ended && !matches!(seen, Seen::Ending | Seen::Done) {
            self.run = Run::at(now);
            if self.report.condition == Condition::Healthy {
                self.report.condition = Condition::Starting;
            }
        }

        let has_timed_out = now >= self.run.began + self.options.healthy_within;
        let within = self.options.healthy_within;
        self.run.failures = if matches!(seen, Seen::Fails(_)) { self.run.failures + 1 } else { 0 };
        match seen {
            Seen::Ending => {
                self.run.has_ended = true;
                self.restart_at = None;
            }
            Seen::Done => {
                self.run.has_ended = true;
                self.run.is_proven = true;
                self.pass(now);
            }
            Seen::Passes => self.pass(now),
            Seen::Fails(_)
                if self.run.passes_since.is_some() && self.run.failures < self.options.failures => {
            }
            Seen::Down(why) => self.end_run(why, now),
            Seen::Starting if self.run.was_active => self.end_run("it has stopped".to_owned(), now),
            Seen::Starting if has_timed_out => {
                let state = if self.options.is_job { "done" } else { "active" };
                self.fail(format!("it is not {state} after {within:?}"), now);
            }
            // A slow start is not cut short by a restart.
            Seen::Starting => self.restart_at = None,
            Seen::Fails(why) => {
                self.run.was_active = true;
                self.run.passes_since = None;
                let has_served =
                    self.report.serves_early || (self.run.is_proven && self.was_healthy);
                if has_timed_out || has_served {
                    if self.options.stays() {
                        self.restart_at.get_or_insert(now + DATA_RESTART_DELAY);
                    }
                    self.fail(why, now);
                } else {
                    self.restart_at = None;
                    if now >= self.run.began + QUIET_START {
                        self.report.last_failure = why;
                    }
                }
            }
        }
        self.report.keeps_failing = self.keeps_failing(now);
        self.report.serves_early = self.past == Past::ProvenVersion
            && self.report.condition == Condition::Starting
            && self.run.passes_since.is_some();
        if self.restart_at.take_if(|at| *at <= now).is_none() || self.options.is_job {
            return false;
        }
        self.report.wants_to_move |= self.restarts >= RESTARTS_MAX;
        self.restarts += 1;
        self.run = Run::at(now);
        self.backoff.next_wait();
        true
    }

    /// Forgets that the unit has lost its health, since that was not its own fault.
    pub fn excuse(&mut self) {
        self.falls.clear();
    }

    /// Returns `true` from a series of falls until the next one is overdue.
    fn keeps_failing(&self, now: Instant) -> bool {
        let [first, .., last] = self.falls[..] else { return false };
        let longest = self.falls.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
        let is_series = self.falls.len() == FALLS_MAX && last - first <= RECOVERY;
        is_series && now - last < CALM_MIN.max(longest + longest / 2)
    }

    /// Returns the time of the next look, if the unit does not change.
    pub fn next_look(&self, now: Instant) -> Instant {
        let proven_at = self.run.passes_since.map(|since| since + self.options.healthy_after);
        let due = [proven_at, self.restart_at].into_iter().flatten().filter(|at| *at > now);
        let early = ((now - self.run.began) / 2).clamp(START_INTERVAL_MIN, START_INTERVAL_MAX);
        let interval = match self.run.passes_since {
            None if !self.run.is_proven => self.options.interval.min(early),
            None | Some(_) => self.options.interval,
        };
        due.fold(now + interval, Instant::min)
    }

    /// Returns `true` if clients should find the unit. One that is replaced in place has no other instance to wait
    /// behind, so it serves while it proves itself. Peers pass their checks only once they have found each other.
    pub fn serves(&self) -> bool {
        let is_early = self.report.serves_early
            || (self.options.is_replaced_in_place() && self.run.passes_since.is_some())
            || (self.options.has_peers && self.run.was_active);
        let is_ready = self.report.condition == Condition::Healthy || is_early;
        is_ready && !self.run.has_ended && !self.options.is_job
    }

    /// Returns `true` if the unit's process runs, and it has been healthy on this machine.
    pub fn is_last_resort(&self) -> bool {
        let has_served = self.was_healthy || self.run.is_proven;
        has_served && self.run.was_active && !self.run.has_ended
    }

    fn pass(&mut self, now: Instant) {
        let passed = now - *self.run.passes_since.get_or_insert(now);
        self.run.was_active = true;
        self.run.is_proven |= passed >= self.options.healthy_after;
        if self.run.is_proven {
            if self.report.condition == Condition::Starting {
                self.report.last_failure.clear();
            }
            self.report.condition = Condition::Healthy;
            self.report.wants_to_move = false;
            self.was_healthy = true;
            self.down_since = None;
        }
        self.restart_at = None;
        if passed >= RECOVERY {
            self.restarts = 0;
            self.backoff.reset();
        }
    }

    fn end_run(&mut self, why: String, now: Instant) {
        // systemd may restart the unit faster than we would.
        let broken_since = *self.down_since.get_or_insert(now);
        self.report.wants_to_move |= !self.options.is_job
            && now - broken_since >= self.options.healthy_after + CRASH_LOOP_MAX;
        self.run = Run::at(now);
        self.restart_at = self.restart_at.map(|at| at.min(now + self.backoff.clone().next_wait()));
        self.fail(why, now);
    }

    fn fail(&mut self, why: String, now: Instant) {
        if self.report.condition == Condition::Healthy {
            self.falls.push(now);
            self.falls.drain(..self.falls.len().saturating_sub(FALLS_MAX));
        }
        self.report.condition =
            if self.was_healthy { Condition::Unhealthy } else { Condition::Failed };
        self.report.last_failure = why;
        self.restart_at.get_or_insert(now + self.backoff.clone().next_wait());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks at a unit each second. Returns the changes of its health and its restarts, with their seconds.
    fn life(seconds: u64, seen: impl Fn(u64) -> Seen) -> String {
        life_with(ServiceOptions::default(), seconds, seen)
    }

    fn life_with(options: ServiceOptions, seconds: u64, seen: impl Fn(u64) -> Seen) -> String {
        let options = ServiceOptions { healthy_within: Duration::from_secs(20), ..options };
        let start = Instant::now();
        let mut events = Vec::new();
        let mut tracker = Tracker::new(options, Past::None, start);
        for second in 0..seconds {
            let before = tracker.report().clone();
            let restarts = tracker.observe(seen(second), start + Duration::from_secs(second));
            let report = tracker.report();
            events.extend(
                (report.condition != before.condition)
                    .then(|| format!("{second} {}", report.condition)),
            );
            events.extend(restarts.then(|| format!("{second} restart")));
            events.extend(
                (report.wants_to_move && !before.wants_to_move).then(|| format!("{second} move")),
            );
        }
        events.join(", ")
    }

    fn fails() -> Seen {
        Seen::Fails("503".to_owned())
    }

    #[test]
    fn first_failed_checks_do_not_count_and_a_later_one_counts_once() {
        let seen = |second| if second < 5 || second == 30 { fails() } else { Seen::Passes };
        assert_eq!(life(60, seen), "15 healthy, 30 unhealthy, 31 healthy");
    }

    #[test]
    fn quick_start_is_seen_soon_and_a_slow_one_is_checked_each_second() {
        let start = Instant::now();
        let tracker = Tracker::new(ServiceOptions::default(), Past::None, start);
        let wait = |millis| {
            let now = start + Duration::from_millis(millis);
            (tracker.next_look(now) - now).as_millis()
        };
        assert_eq!([0, 600, 60_000].map(wait), [100, 300, 1_000]);
    }

    #[test]
    fn peer_is_listed_while_it_runs() {
        let now = Instant::now();
        let mut tracker = Tracker::new(
            ServiceOptions { has_peers: true, ..ServiceOptions::default() },
            Past::None,
            now,
        );
        let serves =
            [Seen::Starting, fails(), Seen::Passes, Seen::Down(String::new())].map(|seen| {
                tracker.observe(seen, now);
                tracker.serves()
            });
        assert_eq!(serves, [false, true, true, false]);
    }

    #[test]
    fn proven_version_serves_at_once_and_fails_with_its_check() {
        let now = Instant::now();
        let mut tracker = Tracker::new(ServiceOptions::default(), Past::ProvenVersion, now);
        let seen = [fails(), Seen::Passes, fails(), Seen::Passes].map(|seen| {
            tracker.observe(seen, now);
            (tracker.serves(), tracker.report().condition)
        });

        let (starting, failed) = (Condition::Starting, Condition::Failed);
        assert_eq!(seen, [(false, starting), (true, starting), (false, failed), (false, failed)]);
    }

    #[test]
    fn only_enough_failed_checks_in_a_row_count() {
        let options = ServiceOptions { failures: 3, ..ServiceOptions::default() };
        let now = Instant::now();
        let mut tracker = Tracker::new(options, Past::Adopted, now);
        let serves = [true, false, false, true, false, false, false].map(|passes| {
            tracker.observe(if passes { Seen::Passes } else { fails() }, now);
            tracker.serves()
        });
        assert_eq!(serves, [true, true, true, true, true, true, false]);
    }

    #[test]
    fn third_crash_marks_a_unit_until_the_next_one_is_overdue() {
        let start = Instant::now();
        let mut tracker = Tracker::new(ServiceOptions::default(), Past::None, start);
        let marked = (0..1_000).filter(|second| {
            let crashes = [100, 200, 300, 400].contains(second);
            let seen = if crashes { Seen::Down("status 1".to_owned()) } else { Seen::Passes };
            tracker.observe(seen, start + Duration::from_secs(*second));
            tracker.report().keeps_failing
        });
        assert_eq!(marked.collect::<Vec<_>>(), (300..550).collect::<Vec<_>>());
    }

    #[test]
    fn restarted_unit_proves_itself_again() {
        let seen = |second| if second == 3 || second == 20 { Seen::Starting } else { Seen::Passes };
        assert_eq!(life(60, seen), "3 failed, 14 healthy, 20 unhealthy, 31 healthy");
    }

    #[test]
    fn unit_that_is_done_stays_healthy_until_it_runs_again() {
        let seen = |second| match second {
            2 => Seen::Ending,
            3..100 => Seen::Done,
            _ => Seen::Passes,
        };
        assert_eq!(life(120, seen), "3 healthy, 100 starting, 110 healthy");
    }

    #[test]
    fn unit_that_stays_broken_is_restarted_more_and_more_slowly_and_then_moves() {
        let seen = |second| if second < 15 { Seen::Passes } else { fails() };
        let expected = "10 healthy, 15 unhealthy, 25 restart, 65 restart, 125 restart, 125 move";
        assert_eq!(life(130, seen), expected);
        assert_eq!(life(25, |_| Seen::Starting), "20 failed");
    }

    #[test]
    fn unit_with_data_is_restarted_late_unless_it_has_ended() {
        let options =
            || ServiceOptions { data: ["db".to_owned()].into(), ..ServiceOptions::default() };
        let seen = |second| if second < 15 { Seen::Passes } else { fails() };
        assert_eq!(life_with(options(), 320, seen), "10 healthy, 15 unhealthy, 315 restart");
        let ends =
            |second| if second < 40 { seen(second) } else { Seen::Down("status 1".to_owned()) };
        assert_eq!(life_with(options(), 51, ends), "10 healthy, 15 unhealthy, 50 restart");
    }

    #[test]
    fn unit_that_systemd_restarts_in_a_loop_moves_too() {
        let seen =
            |second| if second % 4 == 3 { Seen::Down("status 1".to_owned()) } else { Seen::Passes };
        assert_eq!(life(80, seen), "3 failed, 75 move");
    }
}
