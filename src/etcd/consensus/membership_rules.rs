//! Rules for membership changes, as in etcd. Pure.

use std::time::Duration;

use crate::consensus::identity::{MEMBERS_MAX, Peer};
use crate::consensus::messages::{ChangeRefusal, MemberChange};

/// Settings for membership changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangeRules {
    /// `true` to refuse changes that could lose the quorum.
    pub strict: bool,
    /// Maximum number of learners.
    pub learners_max: usize,
}

/// The defaults of etcd.
impl Default for ChangeRules {
    fn default() -> Self {
        Self { strict: true, learners_max: 1 }
    }
}

/// Member as the leader sees it.
#[derive(Debug, Clone, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent observations")]
pub(super) struct MemberState {
    pub(super) id: u64,
    pub(super) peer: Peer,
    /// `true` if the member has published its name.
    pub(super) started: bool,
    /// `true` if the member has answered lately.
    pub(super) answers: bool,
    /// Time since its last answer, or since this leader has known it.
    pub(super) silent_for: Duration,
    pub(super) is_voter: bool,
    /// `true` if the member has most of the leader's log.
    pub(super) in_sync: bool,
}

impl MemberState {
    /// Returns `true` for a voter, and for a member that becomes one when it has caught up.
    pub(super) fn counts(&self) -> bool {
        !self.peer.is_learner()
    }
}

/// Checks a change by etcd's rules.
pub(super) fn check(
    change: &MemberChange,
    members: &[MemberState],
    ChangeRules { strict, learners_max }: ChangeRules,
) -> Result<(), ChangeRefusal> {
    let found =
        |id: u64| members.iter().find(|member| member.id == id).ok_or(ChangeRefusal::NotFound);
    let taken = |urls: &[String], by_others_than: Option<u64>| {
        let others = members.iter().filter(|member| Some(member.id) != by_others_than);
        let mut taken = others.flat_map(|member| &member.peer.peer_urls);
        taken.any(|url| urls.contains(url))
    };
    let voting: Vec<&MemberState> = members.iter().filter(|member| member.counts()).collect();
    match change {
        MemberChange::Add { peer_urls, .. } if taken(peer_urls, None) => {
            Err(ChangeRefusal::UrlExists)
        }
        MemberChange::Add { .. } if members.len() >= MEMBERS_MAX => Err(ChangeRefusal::Full),
        MemberChange::Add { learner: true, .. } => {
            let learners = members.len() - voting.len();
            if learners < learners_max { Ok(()) } else { Err(ChangeRefusal::ManyLearners) }
        }
        MemberChange::Add { learner: false, .. } if strict => {
            // A second member can only be added by the first one alone.
            let needed = quorum(voting.len() + 1).min(voting.len());
            if voting.iter().filter(|member| member.started).count() < needed {
                return Err(ChangeRefusal::FewStarted);
            }
            let answering = voting.iter().filter(|member| member.answers).count();
            if answering >= needed { Ok(()) } else { Err(ChangeRefusal::Unhealthy) }
        }
        MemberChange::Add { .. } => Ok(()),
        MemberChange::Remove(id) => {
            let removed = found(*id)?;
            if !removed.counts() {
                return Ok(());
            }
            let left = || voting.iter().filter(|member| member.id != *id);
            if voting.len() == 1 {
                return Err(ChangeRefusal::FewStarted);
            }
            if !strict {
                return Ok(());
            }
            let needed = quorum(voting.len() - 1);
            if left().filter(|member| member.started).count() < needed {
                return Err(ChangeRefusal::FewStarted);
            }
            let answering = left().filter(|member| member.answers).count();
            // The removal of an unreachable member does not reduce the working ones.
            if removed.answers && answering < needed {
                Err(ChangeRefusal::Unhealthy)
            } else {
                Ok(())
            }
        }
        MemberChange::Update { id, peer_urls } => {
            found(*id)?;
            if taken(peer_urls, Some(*id)) { Err(ChangeRefusal::UrlExists) } else { Ok(()) }
        }
        MemberChange::Promote(id) => {
            let promoted = found(*id)?;
            if promoted.counts() {
                return Err(ChangeRefusal::NotLearner);
            }
            if promoted.in_sync { Ok(()) } else { Err(ChangeRefusal::NotInSync) }
        }
    }
}

fn quorum(members: usize) -> usize {
    members / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    const STRICT: ChangeRules = ChangeRules { strict: true, learners_max: 1 };
    const LAX: ChangeRules = ChangeRules { strict: false, learners_max: 2 };

    fn member(id: u64) -> MemberState {
        let peer = Peer::joining(vec![format!("http://{id}:1")], false);
        let silent_for = Duration::ZERO;
        MemberState {
            id,
            peer,
            started: true,
            answers: true,
            in_sync: true,
            silent_for,
            is_voter: true,
        }
    }

    fn add(urls: &str, learner: bool) -> MemberChange {
        MemberChange::Add { peer_urls: vec![urls.to_owned()], learner }
    }

    #[test]
    fn invalid_changes_are_refused() {
        let learner = MemberState { peer: Peer::joining(vec!["l".to_owned()], true), ..member(4) };
        let members = [member(1), member(2), member(3), learner.clone()];
        let checked = |change: MemberChange| check(&change, &members, STRICT);
        assert_eq!(checked(add("http://2:1", false)), Err(ChangeRefusal::UrlExists));
        assert_eq!(checked(add("http://5:1", true)), Err(ChangeRefusal::ManyLearners));
        assert_eq!(check(&add("http://5:1", true), &members, LAX), Ok(()));
        assert_eq!(checked(MemberChange::Remove(9)), Err(ChangeRefusal::NotFound));
        let moved = |id, url: &str| MemberChange::Update { id, peer_urls: vec![url.to_owned()] };
        assert_eq!(checked(moved(1, "http://2:1")), Err(ChangeRefusal::UrlExists));
        assert_eq!(checked(moved(1, "http://1:1")), Ok(()));
        assert_eq!(checked(MemberChange::Promote(1)), Err(ChangeRefusal::NotLearner));
        assert_eq!(checked(MemberChange::Promote(4)), Ok(()));
        let behind = [member(1), MemberState { in_sync: false, ..learner }];
        assert_eq!(
            check(&MemberChange::Promote(4), &behind, STRICT),
            Err(ChangeRefusal::NotInSync)
        );
        let nine: Vec<MemberState> = (1..=9).map(member).collect();
        assert_eq!(check(&add("x", false), &nine, STRICT), Err(ChangeRefusal::Full));
    }

    #[test]
    fn strict_check_protects_the_quorum() {
        let fresh = |id| MemberState { started: false, answers: false, ..member(id) };
        let away = |id| MemberState { answers: false, ..member(id) };
        let checked =
            |change: &MemberChange, members: &[MemberState]| check(change, members, STRICT);
        let add = add("x", false);
        assert_eq!(checked(&add, &[member(1)]), Ok(()));
        assert_eq!(checked(&add, &[member(1), fresh(2)]), Err(ChangeRefusal::FewStarted));
        assert_eq!(checked(&add, &[member(1), member(2), away(3)]), Err(ChangeRefusal::Unhealthy));
        assert_eq!(check(&add, &[member(1), member(2), away(3)], LAX), Ok(()));
        let mut five = [member(1), member(2), member(3), member(4), away(5)];
        assert_eq!(checked(&add, &five), Ok(()), "four of six are a quorum");
        five[3] = away(4);
        assert_eq!(checked(&add, &five), Err(ChangeRefusal::Unhealthy));
        let three = [member(1), member(2), away(3)];
        assert_eq!(checked(&MemberChange::Remove(3), &three), Ok(()), "it is away");
        assert_eq!(checked(&MemberChange::Remove(2), &three), Err(ChangeRefusal::Unhealthy));
        assert_eq!(
            checked(&MemberChange::Remove(1), &[member(1), fresh(2)]),
            Err(ChangeRefusal::FewStarted)
        );
        assert_eq!(
            check(&MemberChange::Remove(1), &[member(1)], LAX),
            Err(ChangeRefusal::FewStarted)
        );
    }
}
