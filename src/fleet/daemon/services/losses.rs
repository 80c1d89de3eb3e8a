//! Tells a lost instance from one that only leaves the lists, so that its connections can be ended.
//!
//! ```text
//!   listed ─ answers a probe ─▶ reachable ─ leaves the lists ─▶ leaving ─ misses three probes ─▶ lost
//! ```
//! The lists do not say why an instance has left, and workers do not know the other machines. So each machine asks the
//! address itself. An instance that stops in order, or is unhealthy, still answers, and keeps its connections. One
//! behind a firewall has never answered, and is never lost.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use crate::daemon::services::directory::Directory;
use base::net::{Address, Net};

/// Port of a probe, which is normally closed. The kernel's refusal is the answer. On the service's own port, a database
/// may block this machine after some connections without a login.
pub const PORT: u16 = rpc::balancers::REFUSING_PORT;
/// Timeout of a probe, and least interval between two rounds.
const PROBE_TIME: Duration = Duration::from_secs(2);
/// Probes in a round, each with a descriptor.
const PROBES_MAX: usize = 128;
/// Missed probes in a row after which an address is lost.
const MISSES_MAX: u32 = 3;
/// Delay before a listed address that has never answered is asked again.
const RETRY_DELAY: Duration = Duration::from_mins(1);
/// Time for which an address that has left the lists is probed.
const LEAVING_TIME: Duration = Duration::from_mins(10);
/// Time for which a lost address is remembered. By default, Linux sends the first keep-alive after two hours.
const LOST_TIME: Duration = Duration::from_hours(3);

/// Knowledge about the address of an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HostState {
    /// It is listed, and has not answered yet.
    Unproved {
        probe_at: Instant,
    },
    /// It is listed, and has answered.
    Reachable,
    Leaving {
        until: Instant,
        misses: u32,
    },
    Lost {
        until: Instant,
    },
}

/// Addresses that are or were behind steady addresses. Pure.
#[derive(Debug, Default)]
struct Hosts(BTreeMap<Ipv4Addr, HostState>);

impl Hosts {
    /// Takes in the listed addresses. Returns those to probe now, the leaving ones first.
    fn update(&mut self, listed: &BTreeSet<Ipv4Addr>, now: Instant) -> Vec<Ipv4Addr> {
        for host in listed {
            self.0.entry(*host).or_insert(HostState::Unproved { probe_at: now });
        }

        let (mut leaving, mut unproved) = (Vec::new(), Vec::new());
        self.0.retain(|host, state| {
            *state = match (*state, listed.contains(host)) {
                (HostState::Leaving { .. } | HostState::Lost { .. }, true) => HostState::Reachable,
                (HostState::Reachable, false) => {
                    HostState::Leaving { until: now + LEAVING_TIME, misses: 0 }
                }
                (HostState::Unproved { .. }, false) => return false,
                (HostState::Leaving { until, .. } | HostState::Lost { until }, false)
                    if until <= now =>
                {
                    return false;
                }
                (same, _) => same,
            };
            match *state {
                HostState::Leaving { .. } => leaving.push(*host),
                HostState::Unproved { probe_at } if probe_at <= now => unproved.push(*host),
                HostState::Unproved { .. } | HostState::Reachable | HostState::Lost { .. } => {}
            }
            true
        });

        leaving.into_iter().chain(unproved).take(PROBES_MAX).collect()
    }

    /// Takes in the result of a probe.
    fn record(&mut self, host: Ipv4Addr, has_answered: bool, now: Instant) {
        let Some(state) = self.0.get_mut(&host) else { return };
        match state {
            HostState::Unproved { .. } if has_answered => *state = HostState::Reachable,
            HostState::Unproved { probe_at } => *probe_at = now + RETRY_DELAY,
            HostState::Leaving { misses, .. } if has_answered => *misses = 0,
            HostState::Leaving { misses, .. } if *misses + 1 < MISSES_MAX => *misses += 1,
            HostState::Leaving { .. } => {
                tracing::debug!(%host, "former instance does not answer; its connections end");
                *state = HostState::Lost { until: now + LOST_TIME };
            }
            HostState::Reachable | HostState::Lost { .. } => {}
        }
    }

    fn lost(&self) -> BTreeSet<Ipv4Addr> {
        let lost = self.0.iter().filter(|(_, state)| matches!(state, HostState::Lost { .. }));
        lost.map(|(host, _)| *host).collect()
    }
}

/// Keeps `lost` current. Never returns.
pub(super) async fn watch(
    directory: &Directory,
    net: &dyn Net,
    lost: &watch::Sender<BTreeSet<Ipv4Addr>>,
) {
    let (mut changes, mut hosts) = (directory.changes.subscribe(), Hosts::default());
    loop {
        let listed = directory.targets().unwrap_or_default().into_values().flatten().collect();
        let began = Instant::now();
        let due = hosts.update(&listed, began);

        let answers = join_all(due.iter().map(|host| answers(net, *host))).await;
        for (host, has_answered) in due.iter().zip(answers) {
            hosts.record(*host, has_answered, Instant::now());
        }

        let now_lost = hosts.lost();
        lost.send_if_modified(|known| std::mem::replace(known, now_lost.clone()) != now_lost);
        if due.is_empty() {
            timeout(RETRY_DELAY, changes.changed()).await.ok();
        } else {
            sleep_until(began + PROBE_TIME).await;
        }
    }
}

/// Returns `false` if nothing is at an address. An error of this machine, such as a lack of descriptors, proves no loss.
pub async fn answers(net: &dyn Net, host: impl Into<IpAddr>) -> bool {
    match timeout(PROBE_TIME, net.connect(&Address::Tcp((host.into(), PORT).into()))).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => !matches!(
            error.kind(),
            ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable | ErrorKind::TimedOut
        ),
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Follows one address for four hours. Returns the seconds at which it becomes lost, and is no longer.
    fn changes(is_listed: impl Fn(u64) -> bool, silence: Range<u64>) -> Vec<u64> {
        let (host, start) = (Ipv4Addr::new(10, 42, 1, 2), Instant::now());
        let (mut hosts, mut changes) = (Hosts::default(), Vec::new());
        for second in (0..4 * 3_600).step_by(2) {
            let (now, before) = (start + Duration::from_secs(second), hosts.lost());
            let listed = is_listed(second).then_some(host).into_iter().collect();
            for host in hosts.update(&listed, now) {
                hosts.record(host, !silence.contains(&second), now);
            }
            changes.extend((hosts.lost() != before).then_some(second));
        }
        assert_eq!(hosts.0.is_empty(), !is_listed(u64::MAX), "an address is forgotten");
        changes
    }

    #[test]
    fn silent_instance_is_lost_once_it_has_left_the_lists() {
        assert_eq!(changes(|second| second < 100, 70..u64::MAX), [104, 104 + LOST_TIME.as_secs()]);
        assert_eq!(changes(|second| !(100..200).contains(&second), 70..190), [104, 200]);
    }

    #[test]
    fn instance_that_answers_or_never_could_is_not_lost() {
        for silence in [0..0, 100..104, 0..u64::MAX] {
            assert_eq!(changes(|second| second < 100, silence), [0; 0]);
        }
    }
}
