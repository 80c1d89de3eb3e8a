//! Decides which machines of a group receive an update now. Pure.

use std::fmt;

use semver::Version;

use crate::wire::reboot_windows::Windows;
use crate::wire::rollout::{Channel, Group, Rollout};
use base::clock::Timestamp;
use base::sha256::Sha256;

/// Machine that asks for an update.
#[derive(Debug, Clone, Copy)]
pub struct Check<'a> {
    /// Its id.
    pub machine: &'a str,
    /// Version that it runs.
    pub version: &'a str,
    /// Version that it was offered before, unless that failed.
    pub granted: Option<&'a str>,
    /// `true` if a person asks for the update.
    pub is_ordered: bool,
}

/// Answer to a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// It runs the version of its channel, or a later one.
    Current,
    /// It receives this version.
    Offer(String),
    /// It has to wait.
    Wait(Reason),
}

/// Reason to wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reason {
    /// Somebody has paused the group.
    Paused,
    /// A machine has failed.
    Halted,
    /// The machine is not among the first ones.
    Percent,
    /// Updates begin at another time.
    Window,
    /// The current period has enough updates.
    Rate,
    /// Another machine proves the version.
    First,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Paused => "its group is paused",
            Self::Halted => "its group was stopped after a failure",
            Self::Percent => "it is not among the first machines",
            Self::Window => "updates begin at another time",
            Self::Rate => "enough machines update now",
            Self::First => "another machine tries the version first",
        })
    }
}

/// Decides about a machine. The new state of the rollout must be stored before the machine is answered.
pub fn decide(
    channel: &Channel,
    (group, windows): (&Group, &Windows),
    rollout: &Rollout,
    check: Check<'_>,
    now: Timestamp,
) -> (Verdict, Option<Rollout>) {
    let target = next_version(channel, check.version);
    let wait = |reason| (Verdict::Wait(reason), None);
    let offer = || Verdict::Offer(target.to_owned());
    if target.is_empty() || target == check.version || is_older(target, check.version) {
        return (Verdict::Current, None);
    }
    let current = if rollout.version == channel.version {
        rollout.clone()
    } else {
        Rollout { version: channel.version.clone(), ..Rollout::default() }
    };
    if group.paused {
        return wait(Reason::Paused);
    }
    if !current.halted.is_empty() {
        return wait(Reason::Halted);
    }
    if check.is_ordered || check.granted == Some(target) {
        return (offer(), None);
    }
    if share(check.machine, &channel.version) >= group.percent {
        return wait(Reason::Percent);
    }
    if windows.next(now).is_some_and(|window| !window.contains(now)) {
        return wait(Reason::Window);
    }
    let mut next = current;
    if group.safe_mode && !next.is_proven {
        if next.first.is_empty() {
            check.machine.clone_into(&mut next.first);
        } else if next.first != check.machine {
            return wait(Reason::First);
        }
    }
    if let Some(rate) = group.rate {
        if now.since(Timestamp::from_secs(next.period_start)).as_secs() >= rate.seconds {
            (next.period_start, next.granted) = (now.as_secs(), 0);
        }
        if next.granted >= rate.updates {
            return wait(Reason::Rate);
        }
        next.granted += 1;
    }
    let has_state = group.safe_mode || group.rate.is_some();
    (offer(), (has_state && next != *rollout).then_some(next))
}

/// Result of an update on a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The machine runs the version.
    Runs,
    /// The machine could not install it, or has left it again.
    Failed(&'a str),
}

/// Returns the state of a rollout after a result, if that changes it.
pub fn learn(
    channel: &Channel,
    group: &Group,
    rollout: &Rollout,
    (machine, version): (&str, &str),
    outcome: Outcome<'_>,
) -> Option<Rollout> {
    let is_step = channel.floors.iter().any(|floor| floor == version);
    if !group.safe_mode || (rollout.version != version && !is_step) {
        return None;
    }
    let next = match outcome {
        Outcome::Runs if is_step => return None,
        Outcome::Runs => Rollout { is_proven: true, ..rollout.clone() },
        Outcome::Failed(_) if !rollout.halted.is_empty() => return None,
        Outcome::Failed(why) => Rollout { halted: format!("{machine}: {why}"), ..rollout.clone() },
    };
    (next != *rollout).then_some(next)
}

/// Returns the version for a machine: that of the channel, or one that it must run before.
fn next_version<'a>(channel: &'a Channel, running: &str) -> &'a str {
    let between = |floor: &&String| is_older(running, floor) && is_older(floor, &channel.version);
    let mut floors: Vec<&String> = channel.floors.iter().filter(between).collect();
    floors.sort_by_key(|floor| Version::parse(floor).ok());
    floors.first().map_or(&channel.version, |floor| floor)
}

/// Returns `true` if both texts are versions, and the first one is older.
fn is_older(one: &str, other: &str) -> bool {
    let versions = Version::parse(one).ok().zip(Version::parse(other).ok());
    versions.is_some_and(|(one, other)| one < other)
}

/// Returns a number below 100 that only depends on the machine and the version. So other machines are the
/// first ones each time.
fn share(machine: &str, version: &str) -> u8 {
    let digest = Sha256::default().with(machine).with([0]).with(version);
    let [a, b, ..] = digest.finalize();
    u8::try_from(u16::from_be_bytes([a, b]) % 100).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use jiff::tz::TimeZone;

    use super::*;
    use crate::wire::rollout::Rate;

    const NOW: Timestamp = Timestamp::from_secs(1_700_000_000);

    fn channel() -> Channel {
        Channel { version: "2.0.0".to_owned(), ..Channel::default() }
    }

    fn always() -> Windows {
        Windows::parse("", "", TimeZone::UTC).unwrap()
    }

    fn check<'a>(machine: &'a str, version: &'a str) -> Check<'a> {
        Check { machine, version, granted: None, is_ordered: false }
    }

    /// Lets 1000 machines ask, and returns those that receive the version.
    fn ask(group: &Group, rollout: &mut Rollout, now: Timestamp) -> Vec<String> {
        let machines = (0..1000).map(|number| format!("m{number}"));
        let granted = machines.filter(|machine| {
            let rules = (group, &always());
            let (verdict, next) = decide(&channel(), rules, rollout, check(machine, "1.0.0"), now);
            if let Some(next) = next {
                *rollout = next;
            }
            verdict == Verdict::Offer("2.0.0".to_owned())
        });
        granted.collect()
    }

    #[test]
    fn percentage_grows_with_the_same_machines() {
        let granted = |percent| {
            let group = Group { percent, ..Group::default() };
            ask(&group, &mut Rollout::default(), NOW)
        };
        let (few, many) = (granted(5), granted(50));
        assert!((20..80).contains(&few.len()), "{}", few.len());
        assert!((450..550).contains(&many.len()), "{}", many.len());
        assert!(few.iter().all(|machine| many.contains(machine)));
        assert_eq!((granted(0).len(), granted(100).len()), (0, 1000));
    }

    #[test]
    fn rate_limits_each_period() {
        let rate = Some(Rate { updates: 10, seconds: 3600 });
        let group = Group { rate, ..Group::default() };
        let mut rollout = Rollout::default();
        assert_eq!(ask(&group, &mut rollout, NOW).len(), 10);
        assert_eq!(ask(&group, &mut rollout, Timestamp::from_secs(NOW.as_secs() + 3599)).len(), 0);
        assert_eq!(ask(&group, &mut rollout, Timestamp::from_secs(NOW.as_secs() + 3600)).len(), 10);
    }

    #[test]
    fn one_machine_proves_a_version_in_safe_mode() {
        let group = Group { safe_mode: true, ..Group::default() };
        let mut rollout = Rollout::default();
        assert_eq!(ask(&group, &mut rollout, NOW), ["m0"]);
        assert_eq!(ask(&group, &mut rollout, NOW), ["m0"], "it may ask again");
        let mut failed =
            learn(&channel(), &group, &rollout, ("m0", "2.0.0"), Outcome::Failed("no boot"))
                .unwrap();
        assert_eq!(failed.halted, "m0: no boot");
        assert!(ask(&group, &mut failed, NOW).is_empty());
        rollout = learn(&channel(), &group, &rollout, ("m0", "2.0.0"), Outcome::Runs).unwrap();
        assert_eq!(ask(&group, &mut rollout, NOW).len(), 1000);
        assert_eq!(
            learn(&channel(), &group, &rollout, ("m0", "1.0.0"), Outcome::Failed("old")),
            None
        );
    }

    #[test]
    fn order_of_a_person_waits_only_for_a_stopped_group() {
        let ordered = Check { is_ordered: true, ..check("m1", "1.0.0") };
        let closed = Group { percent: 0, ..Group::default() };
        let verdict = |group: &Group, rollout: &Rollout| {
            decide(&channel(), (group, &always()), rollout, ordered, NOW).0
        };
        let offer = Verdict::Offer("2.0.0".to_owned());
        assert_eq!(verdict(&closed, &Rollout::default()), offer);
        let paused = Group { paused: true, ..Group::default() };
        assert_eq!(verdict(&paused, &Rollout::default()), Verdict::Wait(Reason::Paused));
        let halted = Rollout { version: "2.0.0".into(), halted: "m0".into(), ..Rollout::default() };
        assert_eq!(verdict(&closed, &halted), Verdict::Wait(Reason::Halted));
        let other = Rollout { version: "1.9.0".into(), ..halted };
        assert_eq!(verdict(&closed, &other), offer, "a new version gets a new chance");
    }

    #[test]
    fn updates_begin_in_their_window() {
        // 2023-11-14 is a Tuesday; it is 22:13.
        for (start, expected) in [
            ("Tue 22:00", Verdict::Offer("2.0.0".to_owned())),
            ("Wed 22:00", Verdict::Wait(Reason::Window)),
        ] {
            let windows = Windows::parse(start, "1h", TimeZone::UTC).unwrap();
            let rules = (&Group::default(), &windows);
            let (verdict, _) =
                decide(&channel(), rules, &Rollout::default(), check("m1", "1.0.0"), NOW);
            assert_eq!(verdict, expected);
        }
    }

    #[test]
    fn old_machines_pass_through_the_floors() {
        let floors = ["1.10.0", "1.5.0", "3.0.0"].map(str::to_owned).to_vec();
        let channel = Channel { floors, ..channel() };
        let verdict = |version| {
            let rules = (&Group::default(), &always());
            decide(&channel, rules, &Rollout::default(), check("m1", version), NOW).0
        };
        for (running, next) in [("1.0.0", "1.5.0"), ("1.5.0", "1.10.0"), ("1.10.0", "2.0.0")] {
            assert_eq!(verdict(running), Verdict::Offer(next.to_owned()));
        }
        for running in ["2.0.0", "2.0.1"] {
            assert_eq!(verdict(running), Verdict::Current);
        }
    }
}
