//! Decides which balancers get visitors, from rounds of probes. Pure.
//!
//! Rounds count, and not the clock, so that a pause of this machine proves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::probe::Hearing;
use base::interfaces::is_public;
use rpc::wire::dns::{Absence, Balancer, Loss, Roster};

/// Rounds without an answer after which a balancer is lost. Its restart takes fewer.
const MISSES: u32 = 4;
/// The same for one that answers while fleet lacks its machine. After an outage of the store all register within 17 s.
const UNREGISTERED: u32 = 20;
/// Rounds for which a balancer must answer before it gets visitors, by the number of its recent failures.
const PROOFS: [u32; 5] = [5, 10, 40, 160, 640];
/// Seconds after which failures are forgiven.
const LOSS_SECONDS: u64 = 3_600;
/// Most balancers in a record. Their addresses fit a response of 1,232 bytes.
const BALANCERS_MAX: usize = 32;

/// Machine that may enter DNS.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub(crate) hostname: String,
    /// IPv4 comes first, and the first address decides about the machine.
    pub(crate) addresses: BTreeSet<IpAddr>,
    pub(crate) is_registered: bool,
    pub(crate) is_drained: bool,
}

pub(crate) type Candidates = BTreeMap<String, Candidate>;

/// Probes in a row with the same outcome. One of the two is 0.
#[derive(Debug, Clone, Copy, Default)]
struct Streak {
    answered: u32,
    missed: u32,
}

#[derive(Debug)]
pub(crate) struct Judge {
    /// Id of this machine.
    own: String,
    streaks: BTreeMap<IpAddr, Streak>,
    /// Rounds without a registration, by machine.
    unregistered: BTreeMap<String, u32>,
}

/// Takes the addresses away that no visitor could use. Returns the balancers beyond the limit.
pub(crate) fn narrow(all: &mut Candidates, before: &Roster) -> Vec<String> {
    if all.values().flat_map(|one| &one.addresses).any(|address| is_public(*address)) {
        for one in all.values_mut() {
            one.addresses.retain(|address| is_public(*address));
        }
    }

    let mut ids: Vec<_> = all.iter().collect();
    ids.sort_by_key(|(id, one)| {
        (
            !before.balancers.contains_key(*id),
            one.addresses.is_empty() || !one.is_registered || one.is_drained,
        )
    });
    let surplus: Vec<_> = ids.into_iter().skip(BALANCERS_MAX).map(|(id, _)| id.clone()).collect();
    for id in &surplus {
        all.remove(id);
    }
    surplus
}

impl Judge {
    /// A member whose lease has ended may be lost, and has been silent for that long.
    pub(crate) fn new(own: &str, before: &Roster) -> Self {
        let former = before.balancers.get(&before.keeper).filter(|_| before.keeper != own);
        let suspect = Streak { answered: 0, missed: MISSES - 2 };
        let streaks =
            former.iter().flat_map(|one| &one.addresses).map(|address| (*address, suspect));
        Self { own: own.to_owned(), streaks: streaks.collect(), unregistered: BTreeMap::new() }
    }

    /// Ends a round at a Unix time.
    pub(crate) fn next(
        &mut self,
        before: &Roster,
        all: &Candidates,
        heard: &BTreeMap<IpAddr, Hearing>,
        now: u64,
    ) -> Roster {
        self.count(all, heard);
        let mut roster =
            Roster { keeper: self.own.clone(), losses: before.losses.clone(), ..Roster::default() };
        roster
            .losses
            .retain(|id, loss| all.contains_key(id) && now.abs_diff(loss.at) < LOSS_SECONDS);

        for (id, candidate) in all {
            let listed = before.balancers.get(id).map_or_default(|one| one.addresses.clone());
            let failures = roster.losses.get(id).map_or(0, |loss| loss.count);
            let proof = PROOFS[(failures as usize).min(PROOFS.len() - 1)];
            let passes = |address: &&IpAddr| {
                let Streak { answered, missed } = self.streaks[*address];
                if listed.contains(*address) { missed < MISSES } else { answered >= proof }
            };
            let addresses: BTreeSet<_> =
                candidate.addresses.iter().filter(passes).copied().collect();

            let absence = self.absence((id, candidate), &addresses, !listed.is_empty(), heard);
            let has_failed = match absence {
                None => !(&listed & &candidate.addresses).is_subset(&addresses),
                Some(Absence::Silent | Absence::Unregistered) => {
                    !listed.is_empty() && !before.left_out.contains_key(id)
                }
                Some(
                    Absence::Leaving | Absence::NoAddress | Absence::Proving | Absence::Surplus,
                ) => false,
            };
            if has_failed {
                roster
                    .losses
                    .insert(id.clone(), Loss { count: failures.saturating_add(1), at: now });
            }
            if let Some(absence) = absence {
                roster.left_out.insert(id.clone(), absence);
            } else {
                roster.balancers.insert(
                    id.clone(),
                    Balancer { hostname: candidate.hostname.clone(), addresses },
                );
            }
        }

        if roster.balancers.is_empty() {
            fall_back(&mut roster, before, all, heard);
        }
        roster
    }

    fn count(&mut self, all: &Candidates, heard: &BTreeMap<IpAddr, Hearing>) {
        let others =
            all.iter().filter(|(id, _)| **id != self.own).flat_map(|(_, one)| &one.addresses);
        let is_cut_off = others.into_iter().all(|address| heard[address] > Hearing::Refused);
        let has_registry = all.values().any(|one| one.is_registered);

        let (streaks, unregistered) =
            (std::mem::take(&mut self.streaks), std::mem::take(&mut self.unregistered));
        for (id, candidate) in all {
            if !candidate.is_registered {
                let rounds = unregistered.get(id).map_or(0, |rounds| rounds.saturating_add(1));
                self.unregistered.insert(id.clone(), if has_registry { rounds } else { 0 });
            }

            for address in &candidate.addresses {
                let Streak { answered, missed } = streaks.get(address).copied().unwrap_or_default();
                let streak = match heard[address] {
                    Hearing::Serving | Hearing::Leaving => {
                        Streak { answered: answered.saturating_add(1), missed: 0 }
                    }
                    // A member that hears nobody may be the one that is cut off.
                    Hearing::Silent | Hearing::NoRoute if is_cut_off && candidate.is_registered => {
                        Streak::default()
                    }
                    Hearing::NoRoute if address.is_ipv6() => Streak::default(),
                    Hearing::Refused | Hearing::Silent | Hearing::NoRoute => {
                        Streak { answered: 0, missed: missed.saturating_add(1) }
                    }
                };
                self.streaks.insert(*address, streak);
            }
        }
    }

    /// `passing` are those of its addresses that may get visitors.
    fn absence(
        &self,
        (id, candidate): (&String, &Candidate),
        passing: &BTreeSet<IpAddr>,
        is_listed: bool,
        heard: &BTreeMap<IpAddr, Hearing>,
    ) -> Option<Absence> {
        let Some(first) = candidate.addresses.first() else { return Some(Absence::NoAddress) };
        let is_unregistered =
            self.unregistered.get(id).is_some_and(|rounds| !is_listed || *rounds >= UNREGISTERED);

        if candidate.is_drained || heard[first] == Hearing::Leaving {
            Some(Absence::Leaving)
        } else if !passing.contains(first) && heard[first] != Hearing::Serving {
            Some(Absence::Silent)
        } else if is_unregistered {
            Some(Absence::Unregistered)
        } else {
            (!passing.contains(first)).then_some(Absence::Proving)
        }
    }
}

/// Fills a roster without a good balancer with the best ones that there are. If none answers, it stays as it was.
fn fall_back(
    roster: &mut Roster,
    before: &Roster,
    all: &Candidates,
    heard: &BTreeMap<IpAddr, Hearing>,
) {
    let answers = |address: &&IpAddr| heard[*address] <= Hearing::Leaving;
    let rank = |id: &String| {
        let first = all[id].addresses.first().filter(answers)?;
        let is_proving = roster.left_out[id] == Absence::Proving;
        Some((!is_proving, heard[first], !before.balancers.contains_key(id)))
    };
    let Some(best) = all.keys().filter_map(rank).min() else {
        roster.balancers.clone_from(&before.balancers);
        return;
    };

    for id in all.keys().filter(|id| rank(id) == Some(best)).collect::<Vec<_>>() {
        let Candidate { hostname, addresses, .. } = &all[id];
        let addresses = addresses.iter().filter(answers).copied().collect();
        roster.balancers.insert(id.clone(), Balancer { hostname: hostname.clone(), addresses });
        roster.left_out.retain(|other, absence| other != id || *absence != Absence::Proving);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Hearing::{Leaving, NoRoute, Refused, Serving, Silent};

    /// The machines `a`, `b` and `c`, as `a` sees them.
    struct Lab {
        judge: Judge,
        roster: Roster,
        all: Candidates,
        round: u64,
    }

    impl Lab {
        fn new() -> Self {
            let machine = |(id, number): (&str, u8)| {
                let addresses = [
                    [203, 0, 113, number].into(),
                    [0x2001, 0xdb8, 0, 0, 0, 0, 0, u16::from(number)].into(),
                ];
                (
                    id.to_owned(),
                    Candidate {
                        addresses: addresses.into(),
                        is_registered: true,
                        ..Candidate::default()
                    },
                )
            };
            let all = ["a", "b", "c"].into_iter().zip(1..).map(machine).collect();
            let mut lab = Self {
                judge: Judge::new("a", &Roster::default()),
                roster: Roster::default(),
                all,
                round: 0,
            };
            assert_eq!(lab.after(1, [Serving; 3]), "abc");
            lab
        }

        fn hear(&mut self, rounds: u32, hearing: impl Fn(usize, IpAddr) -> Hearing) -> String {
            let each = self
                .all
                .values()
                .enumerate()
                .flat_map(|(at, one)| one.addresses.iter().map(move |ip| (at, *ip)));
            let heard = each.map(|(at, ip)| (ip, hearing(at, ip))).collect();
            for _ in 0..rounds {
                self.round += 1;
                self.roster = self.judge.next(&self.roster, &self.all, &heard, self.round);
            }
            self.roster.balancers.keys().map(String::as_str).collect()
        }

        fn after(&mut self, rounds: u32, hearings: [Hearing; 3]) -> String {
            self.hear(rounds, |at, _| hearings[at])
        }

        fn machine(&mut self, id: &str) -> &mut Candidate {
            self.all.get_mut(id).unwrap()
        }
    }

    #[test]
    fn silent_balancer_leaves_after_four_rounds_and_a_leaving_one_at_once() {
        let mut lab = Lab::new();
        assert_eq!(lab.after(3, [Serving, Silent, Serving]), "abc");
        assert_eq!(lab.after(1, [Serving, Silent, Serving]), "ac");
        assert_eq!(lab.after(1, [Serving, Silent, Leaving]), "a");
    }

    #[test]
    fn machine_that_comes_and_goes_changes_the_records_seldom() {
        let mut lab = Lab::new();
        let mut seen: Vec<_> = (0..120)
            .map(|turn| {
                lab.after(15, [Serving, if turn % 2 == 0 { Silent } else { Serving }, Serving])
            })
            .collect();
        seen.dedup();

        assert_eq!(seen, ["ac", "abc", "ac"]);
        assert_eq!(lab.after(25, [Serving; 3]), "abc");
    }

    #[test]
    fn member_that_hears_nobody_drops_only_what_fleet_has_lost() {
        let mut lab = Lab::new();
        assert_eq!(lab.after(60, [Serving, Silent, Silent]), "abc");

        lab.machine("c").is_registered = false;
        assert_eq!(lab.after(4, [Serving, Silent, Silent]), "ab");
    }

    #[test]
    fn best_balancers_stay_when_none_is_good() {
        let mut lab = Lab::new();
        assert_eq!(lab.after(9, [Refused; 3]), "abc");
        assert_eq!(lab.after(1, [Refused, Serving, Refused]), "b");

        lab.machine("b").is_drained = true;
        assert_eq!(lab.after(9, [Refused, Serving, Refused]), "b");
        assert_eq!(lab.roster.left_out["b"], Absence::Leaving);
        assert_eq!(lab.after(1, [Serving, Serving, Refused]), "a");
    }

    #[test]
    fn machines_that_register_one_by_one_all_stay() {
        let mut lab = Lab::new();
        lab.all.values_mut().for_each(|one| one.is_registered = false);
        assert_eq!(lab.after(60, [Serving; 3]), "abc");

        lab.machine("a").is_registered = true;
        assert_eq!(lab.after(17, [Serving; 3]), "abc");
        assert_eq!(lab.after(3, [Serving; 3]), "a");
    }

    #[test]
    fn broken_ipv6_leaves_unless_this_member_has_none() {
        for (hearing, count) in [(NoRoute, 6), (Silent, 3)] {
            let mut lab = Lab::new();
            assert_eq!(lab.hear(9, |_, ip| if ip.is_ipv6() { hearing } else { Serving }), "abc");
            assert_eq!(lab.roster.addresses().len(), count);
        }
    }

    #[test]
    fn private_address_is_used_only_if_all_are_private() {
        let mut all = Lab::new().all;
        all.get_mut("a").unwrap().addresses = [[10, 0, 0, 1].into()].into();
        let mut alone: Candidates = all.clone().into_iter().take(1).collect();

        narrow(&mut all, &Roster::default());
        narrow(&mut alone, &Roster::default());
        assert_eq!([all["a"].addresses.len(), alone["a"].addresses.len()], [0, 1]);
    }
}
