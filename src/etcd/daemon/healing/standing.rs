//! Descriptions that healing machines exchange, and the conclusions from them. Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::consensus::{Cluster, Peer};

/// End of a sentence about a cluster without a quorum.
pub(super) const RECOVER: &str = "if its members are lost for good, run `corebox cluster recover`";

/// Description of a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Standing {
    /// Hash of the cluster's token; 0 if the certificates identify the cluster.
    pub(super) token: u64,
    /// Id of the member, or the one with which the machine wants to become one.
    pub(super) id: u64,
    /// Sorted.
    pub(super) peer_urls: Vec<String>,
    /// Members that its settings list.
    pub(super) listed: Vec<Peer>,
    /// `true` if it sees a member with data, or still has the URLs of a cluster that had a leader.
    pub(super) remembers: bool,
    /// `None` while it has no data.
    pub(super) cluster: Option<Belonging>,
}

/// Cluster of a member, as that member knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Belonging {
    pub(super) id: u64,
    pub(super) epoch: u64,
    /// First members, if this one is among them.
    pub(super) founders: Vec<(u64, Peer)>,
    /// Newest members in its log.
    pub(super) members: Vec<(u64, Peer)>,
    pub(super) leader: Option<u64>,
    /// Term of its last entry.
    pub(super) last_term: u64,
    /// Index of that entry. Entry 0 only names the founders.
    pub(super) last_index: u64,
    /// Client URLs of this member.
    pub(super) client_urls: Vec<String>,
}

impl Belonging {
    /// Returns what orders clusters: the later recovery wins, and of two in one second the higher id.
    fn rank(&self) -> (u64, u64) {
        (self.epoch, if self.epoch == 0 { 0 } else { self.id })
    }

    /// Returns what orders logs, as in an election. A longer one may end in entries that were never committed.
    fn progress(&self) -> (u64, u64) {
        (self.last_term, self.last_index)
    }
}

impl Standing {
    pub(super) fn urls(&self) -> String {
        self.peer_urls.join(",")
    }

    /// Returns the peer URLs of the machine and of the members that it knows.
    pub(super) fn leads_to(&self) -> impl Iterator<Item = &String> {
        let members = self.cluster.iter().flat_map(|cluster| &cluster.members);
        members.flat_map(|(_, peer)| &peer.peer_urls).chain(&self.peer_urls)
    }
}

fn members(others: &[Standing]) -> impl Iterator<Item = (&Standing, &Belonging)> + Clone {
    others.iter().filter_map(|other| Some((other, other.cluster.as_ref()?)))
}

/// Returns the member that knows best about the newest cluster.
pub(super) fn newest(others: &[Standing]) -> Option<(&Standing, &Belonging)> {
    members(others).max_by_key(|(other, cluster)| {
        (
            cluster.rank(),
            cluster.leader.is_some(),
            cluster.leader == Some(other.id),
            cluster.progress(),
        )
    })
}

/// Returns the cluster that the listed machines found if all are empty, or else the reason to wait.
///
/// A majority is not enough: the one that is missing may have the data that the others have lost.
pub(super) fn founding(own: &Standing, others: &[Standing]) -> Result<Cluster, String> {
    if own.listed.iter().all(|peer| peer.peer_urls != own.peer_urls) {
        return Err(format!(
            "{} is not a listed member, and none of those has a cluster yet",
            own.urls()
        ));
    }
    let mut founders = BTreeMap::new();
    for peer in &own.listed {
        let (urls, mut all) = (peer.peer_urls.join(","), [own].into_iter().chain(others));
        match all.find(|machine| machine.peer_urls == peer.peer_urls) {
            None => {
                return Err(format!("waiting for {urls}: a new cluster needs all of its members"));
            }
            Some(other) if other.listed != own.listed => {
                return Err(format!("{urls} lists other members"));
            }
            Some(other) if other.remembers => {
                return Err(format!("{urls} remembers a cluster that does not answer; {RECOVER}"));
            }
            Some(other)
                if other.cluster.is_some() || founders.insert(other.id, peer.clone()).is_some() =>
            {
                return Err(format!("the data directory of {urls} is not new"));
            }
            Some(_) => {}
        }
    }
    Ok(Cluster::of(founders))
}

/// Returns the reason to leave a cluster for that of another machine.
pub(super) fn superseded_by(own: &Belonging, other: &Standing) -> Option<String> {
    let later = other.cluster.as_ref().filter(|it| it.id != own.id && it.rank() > own.rank());
    later.map(|_| format!("the cluster was recovered, and continues at {}", other.urls()))
}

/// Returns the reason for which a member must leave its cluster.
pub(super) fn reason_to_leave(own: &Belonging, others: &[Standing]) -> Option<String> {
    if let Some(why) = others.iter().find_map(|other| superseded_by(own, other)) {
        return Some(why);
    }
    let has_left = |(id, peer): &&(u64, Peer)| {
        let is_elsewhere =
            |other: &Standing| other.cluster.as_ref().is_some_and(|cluster| cluster.id != own.id);
        others.iter().any(|other| {
            other.peer_urls == peer.peer_urls && (other.id != *id || is_elsewhere(other))
        })
    };
    let remaining = own.founders.len() - own.founders.iter().filter(has_left).count();
    let has_failed =
        own.last_index == 0 && !own.founders.is_empty() && 2 * remaining <= own.founders.len();
    has_failed.then(|| "the other founders lost their data before the cluster began".to_owned())
}

/// Returns the reason to leave a cluster that was founded beside a running one, as by a machine whose config lists only
/// itself. The older one has the longer log and expects this machine, whereas this one has never heard of it.
pub(super) fn founded_again(own: &Standing, others: &[Standing]) -> Option<String> {
    let cluster = own.cluster.as_ref()?;
    let expects = |machine: &Standing, other: &Standing| {
        let listed = machine.listed.iter().flat_map(|peer| &peer.peer_urls);
        listed.chain(machine.leads_to()).any(|url| other.peer_urls.contains(url))
    };

    let (older, _) = members(others).find(|(other, theirs)| {
        theirs.id != cluster.id
            && (theirs.epoch, cluster.epoch) == (0, 0)
            && theirs.leader.is_some()
            && theirs.last_index > cluster.last_index
            && expects(other, own)
            && !expects(own, other)
    })?;
    Some(format!("its cluster was founded beside the one that runs at {}", older.urls()))
}

/// Returns the reason for which a machine must not begin a recovery. `keeps_data` if it would continue with its own.
pub(super) fn objection(own: &Standing, others: &[Standing], keeps_data: bool) -> Option<String> {
    let (id, own) = (own.id, own.cluster.as_ref());
    let is_own = |cluster: &Belonging| own.is_some_and(|own| own.id == cluster.id);
    if let Some((other, _)) =
        members(others).find(|(_, cluster)| cluster.leader.is_some() && !is_own(cluster))
    {
        return Some(format!(
            "a cluster runs at {}, and this machine is not its member; turn its members off first",
            other.urls()
        ));
    }
    let has_data = |own: &&Belonging| {
        own.last_index > 0 && own.members.iter().any(|(member, _)| *member == id)
    };
    let Some(own) = own.filter(has_data) else {
        return keeps_data.then(|| {
            "this machine has no data; recover on the survivor, or from a backup".to_owned()
        });
    };
    let mut fellows = members(others).filter(|(_, cluster)| is_own(cluster));
    let voters = || own.members.iter().filter(|(_, peer)| !peer.is_learner());
    let runs = |voter| fellows.clone().any(|(other, it)| other.id == voter && it.last_index > 0);
    let has_majority =
        2 * voters().filter(|(voter, _)| *voter == id || runs(*voter)).count() > voters().count();
    if !keeps_data {
        None
    } else if own.leader.is_some() || fellows.clone().any(|(_, cluster)| cluster.leader.is_some()) {
        Some("the cluster has a quorum, and replaces its lost members by itself".to_owned())
    } else if has_majority {
        Some(
            "most members run, and should elect a leader; if they do not, turn the others off"
                .to_owned(),
        )
    } else {
        let (other, _) = fellows.find(|(_, cluster)| cluster.progress() > own.progress())?;
        Some(format!("the member at {} has later writes; recover there", other.urls()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(host: u64) -> Peer {
        Peer { name: host.to_string(), peer_urls: vec![format!("http://{host}:2380")] }
    }

    fn empty(host: u64) -> Standing {
        let listed = (1..=3).map(peer).collect();
        Standing { id: host, peer_urls: peer(host).peer_urls, listed, ..Standing::default() }
    }

    fn member(host: u64, cluster: Belonging) -> Standing {
        Standing { cluster: Some(cluster), ..empty(host) }
    }

    fn cluster(id: u64) -> Belonging {
        let founders: Vec<_> = (1..=3).map(|host| (host, peer(host))).collect();
        Belonging { id, members: founders.clone(), founders, last_index: 9, ..Belonging::default() }
    }

    #[test]
    fn founding_needs_all_listed_machines_to_be_empty() {
        let founded = founding(&empty(1), &[empty(2), empty(3), empty(4)]).unwrap();
        assert_eq!(founding(&empty(3), &[empty(1), empty(2)]), Ok(founded.clone()));
        let again = Standing { id: 7, ..empty(3) };
        assert_ne!(founding(&empty(1), &[empty(2), again]).unwrap().id, founded.id);
        let otherwise = Standing { listed: vec![peer(3)], ..empty(3) };
        for third in [
            empty(4),
            member(3, cluster(1)),
            otherwise,
            Standing { remembers: true, ..empty(3) },
            Standing { id: 2, ..empty(3) },
        ] {
            founding(&empty(1), &[empty(2), third]).unwrap_err();
        }
        founding(&empty(4), &[empty(1), empty(2), empty(3)]).unwrap_err();
    }

    #[test]
    fn member_leaves_for_a_later_epoch_or_if_it_has_nothing_to_lose() {
        let later = |id| [member(2, Belonging { epoch: 5, ..cluster(id) })];
        assert!(reason_to_leave(&cluster(1), &later(2)).is_some());
        assert_eq!(reason_to_leave(&cluster(1), &later(1)), None);
        let wiped = [2, 3].map(|host| Standing { id: host + 10, ..empty(host) });
        let blank = Belonging { last_index: 0, ..cluster(1) };
        assert_eq!(reason_to_leave(&cluster(1), &wiped), None);
        assert_eq!(reason_to_leave(&blank, &wiped[..1]), None);
        assert_eq!(reason_to_leave(&blank, &[empty(2), empty(3)]), None, "they will follow");
        assert!(reason_to_leave(&blank, &wiped).is_some());
    }

    #[test]
    fn cluster_that_is_founded_again_gives_way_but_never_the_first() {
        let alone = |last_index| {
            let members = vec![(7, peer(1))];
            let own = Belonging { members, leader: Some(7), last_index, ..cluster(2) };
            Standing { listed: vec![peer(1)], ..member(1, own) }
        };
        let first = member(2, Belonging { leader: Some(2), ..cluster(1) });
        let leaves = |own: &Standing, other: &Standing| {
            founded_again(own, std::slice::from_ref(other)).is_some()
        };

        assert!(leaves(&alone(3), &first));
        assert!(!leaves(&alone(10), &first) && !leaves(&alone(3), &member(2, cluster(1))));
        assert!(!leaves(&first, &alone(3)) && !leaves(&first, &alone(10)));
    }

    #[test]
    fn one_of_two_recoveries_in_the_same_second_wins() {
        let [one, two] = [1, 2].map(|id| Belonging { epoch: 5, ..cluster(id) });
        assert!(superseded_by(&one, &member(2, two.clone())).is_some());
        assert_eq!(superseded_by(&two, &member(1, one)), None);
        assert_eq!(superseded_by(&cluster(1), &member(2, cluster(2))), None);
    }

    #[test]
    fn survivor_with_the_later_term_has_the_later_writes() {
        let members: Vec<_> = (1..=5).map(|host| (host, peer(host))).collect();
        let [longer, later] = [(1, 2, 20), (2, 3, 12)].map(|(host, last_term, last_index)| {
            member(
                host,
                Belonging { members: members.clone(), last_term, last_index, ..cluster(1) },
            )
        });
        assert_eq!(objection(&later, std::slice::from_ref(&longer), true), None);
        assert!(objection(&longer, &[later], true).unwrap().contains("has later writes"));
    }

    #[test]
    fn recovery_is_refused_while_something_better_runs() {
        let (own, led) = (member(1, cluster(1)), |id| Belonging { leader: Some(2), ..cluster(id) });
        assert_eq!(objection(&own, &[empty(2), empty(3)], true), None);
        for other in [led(1), led(2), cluster(1)] {
            assert!(objection(&own, &[member(2, other)], true).is_some());
        }
        for unfit in
            [empty(1), member(4, cluster(1)), member(1, Belonging { last_index: 0, ..cluster(1) })]
        {
            assert!(objection(&unfit, &[], true).is_some());
        }
        assert!(objection(&empty(1), &[member(2, led(1))], false).is_some());
        assert_eq!(objection(&own, &[member(2, led(1))], false), None);
    }
}
