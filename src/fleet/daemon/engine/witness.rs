//! Probes the other machines, and names those that have gone silent, long before their registrations expire.
//!
//! The kernel answers a probe, so a machine that is only busy is not silent. Each daemon that has the whole registry
//! and may lead is a witness; a worker cannot write the key. The engine acts if two agree, and only on instances that
//! may run twice. `docs/adr/0039-batches-and-witnesses.md` has the reasons.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until, timeout};

use crate::daemon::registry::RegistryClient;
use crate::daemon::services::checks::Checker;

/// Timeout of a probe, and length of a round. A machine that has missed one is asked in each round.
const ROUND: Duration = Duration::from_millis(500);
/// Probes in a round, of the machines that answer and of those that do not. Each takes a descriptor.
const PROBES_MAX: usize = 128;
/// Time for which a testimony outlasts its witness, and interval of its renewal.
const TTL: Duration = Duration::from_secs(4);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Results of the probes so far. Pure.
#[derive(Debug, Default)]
struct Hearing {
    /// Missed probes in a row, of each machine that has ever answered. Another one may be behind a firewall.
    misses: BTreeMap<String, u32>,
    rounds: usize,
}

impl Hearing {
    /// Begins a round among the addresses of the other machines. Returns those to probe.
    fn due<'a>(&mut self, others: &'a BTreeMap<String, String>) -> Vec<(&'a String, &'a String)> {
        self.misses.retain(|id, _| others.contains_key(id));
        self.rounds += 1;

        let is_suspect = |id: &String| self.misses.get(id).is_some_and(|misses| *misses > 0);
        let (suspects, rest): (Vec<_>, Vec<_>) = others.iter().partition(|(id, _)| is_suspect(id));
        let turns = rest.len().div_ceil(PROBES_MAX).max(2);
        let in_turn = rest.into_iter().skip(self.rounds % turns).step_by(turns);
        suspects.into_iter().take(PROBES_MAX).chain(in_turn).collect()
    }

    fn record(&mut self, id: &str, has_answered: bool) {
        if has_answered {
            self.misses.insert(id.to_owned(), 0);
        } else if let Some(misses) = self.misses.get_mut(id) {
            *misses += 1;
        }
    }

    /// Ends a round. Returns the machines that have missed all probes of some time. Rounds count, and not the clock, so
    /// that a pause of this machine proves nothing.
    fn silent(&mut self, time: Duration) -> BTreeSet<String> {
        // A machine that hears no majority is cut off itself.
        let missing = self.misses.values().filter(|misses| **misses > 0).count();
        if missing * 2 > self.misses.len() {
            self.misses.values_mut().for_each(|misses| *misses = (*misses).min(1));
        }

        let silent = self.misses.iter().filter(|(_, misses)| ROUND * **misses >= time);
        silent.map(|(id, _)| id.clone()).collect()
    }
}

/// Testifies against the machines that are silent for some time. Never returns.
pub async fn run(
    registry: RegistryClient,
    checker: Arc<dyn Checker>,
    machine: String,
    time: Duration,
) {
    let (view, mut hearing) = (registry.view(), Hearing::default());
    let (mut told, mut told_at) = (BTreeSet::new(), Instant::now());
    loop {
        let began = Instant::now();
        let others = view.read(|cluster| {
            let all = cluster.machines().values().filter(|other| other.id != machine);
            all.map(|other| (other.id.clone(), other.public_ip.clone())).collect()
        });

        let due = hearing.due(&others);
        let probes = due.iter().map(|(_, address)| timeout(ROUND, checker.reaches(address)));
        for ((id, _), answer) in due.iter().zip(join_all(probes).await) {
            hearing.record(id, answer == Ok(true));
        }

        let silent = hearing.silent(time);
        if silent != told || (!silent.is_empty() && told_at.elapsed() >= RENEWAL_INTERVAL) {
            // A testimony that has waited for the store is outdated.
            let written = timeout(RENEWAL_INTERVAL, registry.testify(&machine, &silent, TTL)).await;
            if matches!(written, Ok(Ok(()))) {
                silent
                    .difference(&told)
                    .for_each(|id| tracing::warn!(machine = %id, "machine does not answer"));
                (told, told_at) = (silent, Instant::now());
            }
        }
        sleep_until(began + ROUND).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: Duration = Duration::from_secs(6);

    /// Probes two machines for a minute. Returns the first round in which some are silent.
    fn first_testimony(is_heard: impl Fn(&str, u32) -> bool) -> Option<(u32, String)> {
        let others = ["a", "b"].map(|id| (id.to_owned(), String::new())).into();
        let mut hearing = Hearing::default();
        (0..120).find_map(|round| {
            for (id, _) in hearing.due(&others) {
                hearing.record(id, is_heard(id, round));
            }
            Some((round, hearing.silent(TIME).pop_first()?))
        })
    }

    #[test]
    fn machine_is_silent_after_the_whole_time() {
        assert_eq!(first_testimony(|id, round| id == "a" || round < 10), Some((21, "b".into())));
        assert_eq!(first_testimony(|id, round| id == "a" || !(10..21).contains(&round)), None);
    }

    #[test]
    fn machine_that_has_never_answered_is_not_silent() {
        assert_eq!(first_testimony(|id, _| id == "a"), None);
    }

    #[test]
    fn witness_that_was_cut_off_counts_anew() {
        let end = |id: &str| if id == "a" { 60 } else { 64 };
        assert_eq!(first_testimony(|id, round| !(10..end(id)).contains(&round)), None);
    }

    #[test]
    fn each_of_many_machines_gets_its_turn() {
        let others = (0..1_000).map(|id| (id.to_string(), String::new())).collect();
        let mut hearing = Hearing::default();
        let rounds: Vec<_> = (0..8).map(|_| hearing.due(&others)).collect();

        assert!(rounds.iter().all(|due| due.len() <= PROBES_MAX));
        assert_eq!(BTreeSet::from_iter(rounds.concat()).len(), others.len());
    }
}
