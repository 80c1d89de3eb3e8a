//! The leader's decisions about machines that claim a place among the members. Pure.
//!
//! ```text
//!  has data   its id is a member, at other URLs ─▶ move it
//!             and a silent member has those     ─▶ exchange their URLs
//!             its id is no member               ─▶ it was removed
//!  has none   a silent member has its URL       ─▶ replace that one
//!             there are too few members         ─▶ add it
//!             a voter has been silent for long  ─▶ add it as a spare, and swap them once it has caught up
//! ```
//! A machine without data draws a new id, so it never speaks for writes that it has lost. It votes only after it has
//! caught up.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::consensus::identity::{MEMBERS_MAX, Peer};
use crate::consensus::membership_rules::MemberState;

/// Request of a machine to be a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub id: u64,
    pub peer_urls: Vec<String>,
    /// `true` if the id has been that of a member.
    pub was_member: bool,
    /// Number of members that the machine's settings list. The cluster's own number holds over it.
    pub size: usize,
    /// Id of a machine without data; empty for a member.
    pub machine: String,
}

/// Answer of the leader to a [`Claim`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// The id is a member, at these URLs.
    Member,
    /// The id will never be a member again.
    Removed,
    /// The cluster has enough members.
    NotNeeded,
    /// The machine will never be a member or a spare again.
    Retired,
    /// Nothing can be done now, for this reason.
    Wait(String),
}

/// Reaction to a [`Claim`]. Each [`Peer`] is the new entry of the claim's id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Answer(Verdict),
    /// A member that had the new URLs gets the old ones, so that no URL is listed twice.
    Move(Peer, Option<(u64, Peer)>),
    Add(Peer),
    /// Removes the member with this id first.
    Replace(u64, Peer),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let urls = |peer: &Peer| peer.peer_urls.join(",");
        match self {
            Self::Answer(_) => f.write_str("nothing has changed"),
            Self::Move(peer, _) => write!(f, "a member has moved to {}", urls(peer)),
            Self::Add(peer) if peer.is_spare() => {
                write!(f, "{} stands in for a silent member", urls(peer))
            }
            Self::Add(peer) => write!(f, "{} joins, since a member was missing", urls(peer)),
            Self::Replace(old, peer) => write!(f, "{} joins in place of {old:x}", urls(peer)),
        }
    }
}

/// Next step for a spare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpareStep {
    /// It takes the place of the voter with this id, once it has caught up.
    Swap(u64),
    /// It is not needed any more, or is lost itself.
    Dismiss,
    Wait,
}

impl MemberState {
    pub(super) fn is_spare(&self) -> bool {
        self.peer.is_spare() && !self.is_voter
    }
}

/// Returns the member that counts for the size and has been silent the longest, if that is long enough.
fn lost(members: &[MemberState], replace_after: Duration) -> Option<&MemberState> {
    let silent =
        members.iter().filter(|member| !member.answers && member.silent_for >= replace_after);
    silent.filter(|member| member.counts()).max_by_key(|member| member.silent_for)
}

/// Decides a claim. `leader` is the id of this member.
pub(super) fn decide(
    claim: &Claim,
    members: &[MemberState],
    leader: u64,
    replace_after: Duration,
) -> Step {
    let urls = || claim.peer_urls.clone();
    let wait = |why: String| Step::Answer(Verdict::Wait(why));
    let at = |member: &MemberState, urls: &[String]| Peer {
        peer_urls: urls.to_vec(),
        ..member.peer.clone()
    };
    let own = members.iter().find(|member| member.id == claim.id);
    let has_url = |member: &&MemberState| {
        member.peer.peer_urls.iter().any(|url| claim.peer_urls.contains(url))
    };
    let holder = members.iter().filter(|member| member.id != claim.id).find(has_url);
    match (own, holder) {
        (Some(own), _) if own.peer.peer_urls == claim.peer_urls => Step::Answer(Verdict::Member),
        (Some(own), _) if own.answers && own.id != leader => wait(format!(
            "a member with this data still answers at {}",
            own.peer.peer_urls.join(",")
        )),
        (None, _) if claim.was_member => Step::Answer(Verdict::Removed),
        (_, Some(holder)) if holder.answers => {
            wait(format!("the member {:x} still answers at this peer URL", holder.id))
        }
        (Some(own), holder) => {
            let displaced = holder.map(|holder| (holder.id, at(holder, &own.peer.peer_urls)));
            Step::Move(at(own, &claim.peer_urls), displaced)
        }
        (None, Some(holder)) => {
            Step::Replace(holder.id, Peer { peer_urls: urls(), ..unnamed(&holder.peer) })
        }
        (None, None) => {
            let has_room =
                members.len() < MEMBERS_MAX && !members.iter().any(MemberState::is_spare);
            let is_short = members.iter().filter(|member| member.counts()).count() < claim.size;
            match lost(members, replace_after) {
                Some(lost) if !lost.is_voter => {
                    Step::Replace(lost.id, Peer::joining(urls(), false))
                }
                _ if has_room && is_short => Step::Add(Peer::joining(urls(), false)),
                Some(_) if has_room => Step::Add(Peer::spare(urls())),
                Some(_) | None => Step::Answer(Verdict::NotNeeded),
            }
        }
    }
}

/// Returns the entry for a successor of the same kind. A member publishes its name itself.
fn unnamed(peer: &Peer) -> Peer {
    if peer.is_learner() { peer.clone() } else { Peer::joining(Vec::new(), false) }
}

/// Decides the next step of a spare. A new leader counts the silence anew.
pub(super) fn advance(
    spare: &MemberState,
    members: &[MemberState],
    replace_after: Duration,
) -> SpareStep {
    let voters: Vec<_> = members.iter().filter(|member| member.is_voter).cloned().collect();
    match lost(&voters, replace_after) {
        Some(lost) if spare.answers => SpareStep::Swap(lost.id),
        _ if spare.silent_for >= replace_after || voters.iter().all(|voter| voter.answers) => {
            SpareStep::Dismiss
        }
        Some(_) | None => SpareStep::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AFTER: Duration = Duration::from_mins(10);

    fn urls(host: u64) -> Vec<String> {
        vec![format!("http://{host}:2380")]
    }

    /// Returns a voter that has been silent for some minutes.
    fn voter(id: u64, minutes: u64) -> MemberState {
        let (peer, silent_for) = (Peer::joining(urls(id), false), Duration::from_mins(minutes));
        MemberState {
            id,
            peer,
            answers: minutes == 0,
            silent_for,
            is_voter: true,
            ..MemberState::default()
        }
    }

    fn spare(id: u64, minutes: u64) -> MemberState {
        MemberState { peer: Peer::spare(urls(id)), is_voter: false, ..voter(id, minutes) }
    }

    /// Decides the claim of an id at a host, beside two members that answer. Ids below 9 have been members.
    fn decided(id: u64, host: u64, more: &[MemberState]) -> Step {
        let claim =
            Claim { id, peer_urls: urls(host), was_member: id < 9, size: 3, ..Claim::default() };
        decide(&claim, &[&[voter(1, 0), voter(2, 0)], more].concat(), 1, AFTER)
    }

    fn waits(step: &Step) -> bool {
        matches!(step, Step::Answer(Verdict::Wait(_)))
    }

    #[test]
    fn empty_machine_takes_only_the_place_of_a_silent_member() {
        let joining = |host| Peer::joining(urls(host), false);
        assert!(waits(&decided(9, 3, &[voter(3, 0)])));
        assert_eq!(decided(9, 3, &[voter(3, 1)]), Step::Replace(3, joining(3)));
        assert_eq!(decided(9, 4, &[]), Step::Add(joining(4)));
        assert_eq!(decided(9, 4, &[voter(3, 9)]), Step::Answer(Verdict::NotNeeded));
        assert_eq!(decided(9, 4, &[voter(3, 10)]), Step::Add(Peer::spare(urls(4))));
        assert_eq!(decided(9, 4, &[voter(3, 10), spare(5, 0)]), Step::Answer(Verdict::NotNeeded));
        let unfinished = MemberState { is_voter: false, ..voter(3, 10) };
        assert_eq!(decided(9, 4, &[unfinished]), Step::Replace(3, joining(4)));
    }

    #[test]
    fn member_moves_unless_it_is_a_copy_or_the_url_is_taken() {
        assert_eq!(decided(3, 3, &[voter(3, 1)]), Step::Answer(Verdict::Member));
        let moved = Step::Move(Peer::joining(urls(4), false), None);
        assert_eq!(decided(3, 4, &[voter(3, 1)]), moved);
        assert_eq!(decided(1, 4, &[voter(3, 0)]), moved);
        assert!(waits(&decided(3, 4, &[voter(3, 0)])) && waits(&decided(3, 2, &[voter(3, 1)])));
        assert_eq!(decided(4, 3, &[voter(3, 1)]), Step::Answer(Verdict::Removed));
    }

    #[test]
    fn member_at_the_url_of_a_silent_one_leaves_it_its_own() {
        let joining = |host| Peer::joining(urls(host), false);
        let step = decided(3, 4, &[voter(3, 1), voter(4, 1)]);
        assert_eq!(step, Step::Move(joining(4), Some((4, joining(3)))));
    }

    #[test]
    fn spare_replaces_only_a_voter_that_is_still_lost() {
        let step = |third, own| {
            advance(&spare(4, own), &[voter(1, 0), voter(2, 0), voter(3, third)], AFTER)
        };
        assert_eq!([step(10, 0), step(0, 0)], [SpareStep::Swap(3), SpareStep::Dismiss]);
        assert_eq!(
            [step(1, 0), step(10, 1), step(20, 10)],
            [SpareStep::Wait, SpareStep::Wait, SpareStep::Dismiss]
        );
    }
}
