//! Transfers the leadership, on request or before a stop, and gives it up without a quorum.
//!
//! A leader accepts no writes during a transfer, and a transfer that fails ends in an election. So it
//! first checks with a heartbeat that the other member is there.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Instant as _, RaftMetrics, TokioInstant};
use tokio::time::Instant;

use crate::consensus::member::{Inner, SILENT_ELECTIONS};
use crate::consensus::types::TypeConfig;

/// Time for which a stopping leader waits until another member leads.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Part of that time in which it waits for answers to its heartbeat.
const ANSWERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Failed transfer of leadership.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MoveError {
    #[error("this member does not lead; send the request to the leader")]
    NotLeader,
    #[error("the new leader must be a voting member of this cluster")]
    NoVoter,
    #[error("member {member:x} does not answer, so the leader stays")]
    Silent { member: u64 },
    /// An election has had another result.
    #[error("member {leader:x} became the leader instead")]
    OtherLeads { leader: u64 },
    /// The target did not become leader before the deadline.
    #[error("no other member became leader in time")]
    TimedOut,
    #[error("openraft cannot transfer leadership: {why}")]
    Library {
        /// Text of openraft's error.
        why: String,
    },
}

impl Inner {
    /// Transfers the leadership, if this member has it, to the voter with the longest log among those
    /// that answer.
    pub(super) async fn hand_over(&self) {
        let others: Vec<_> = self.raft.voter_ids().filter(|id| *id != self.id).collect();
        if others.is_empty() || !self.raft.is_leader() {
            return;
        }
        let deadline = Instant::now() + HAND_OVER_TIMEOUT;
        let Some(best) = self.best_answering(&others, ANSWERS_TIMEOUT).await else {
            tracing::warn!("leadership was not transferred: no other voter answers");
            return;
        };
        match self.transfer(best, deadline).await {
            Ok(leader) => tracing::info!(to = format_args!("{leader:x}"), "leadership transferred"),
            Err(error) => tracing::warn!(%error, "leadership was not transferred"),
        }
    }

    /// Transfers the leadership to `to`, and waits until it leads.
    pub(super) async fn move_leader(&self, to: u64, timeout: Duration) -> Result<(), MoveError> {
        if !self.raft.is_leader() {
            return Err(MoveError::NotLeader);
        }
        if !self.state_machine.state().position.membership.voter_ids().any(|voter| voter == to) {
            return Err(MoveError::NoVoter);
        }
        if to == self.id {
            return Ok(());
        }
        let deadline = Instant::now() + timeout;
        self.best_answering(&[to], self.election).await.ok_or(MoveError::Silent { member: to })?;
        let leader = self.transfer(to, deadline).await?;
        if leader == to { Ok(()) } else { Err(MoveError::OtherLeads { leader }) }
    }

    /// Gives up the leadership whenever the quorum stays away.
    ///
    /// openraft's leader would go on. Its remaining followers would report a leader, and refuse their
    /// votes to members that could form a quorum with them. Only a transfer makes it step down, so it
    /// names a voter that is silent, and becomes a candidate when that transfer has timed out.
    pub(super) async fn step_down(self: Arc<Self>) {
        let (mut leaders, mut given_up) = (self.leaders.subscribe(), None);
        while leaders.wait_for(Option::is_none).await.is_ok() {
            let term = self.leader_watch.leading_term();
            let found = leaders.wait_for(Option::is_some);
            let is_found =
                tokio::time::timeout(self.election * SILENT_ELECTIONS, found).await.is_ok();
            let still_leads = term.is_some() && term == self.leader_watch.leading_term();
            if is_found || !still_leads || term == given_up {
                continue;
            }
            let others = self.raft.voter_ids().filter(|id| *id != self.id);
            let silent =
                others.min_by_key(|id| answered(&self.raft.metrics().borrow_watched(), *id));
            if let Some(silent) = silent {
                given_up = term;
                tracing::warn!("the leader steps down: most members do not answer");
                // An error means that the member stops.
                drop(self.raft.trigger().transfer_leader(silent).await);
            }
        }
    }

    /// Sends a heartbeat, and returns the member with the longest log among those that answer. Waits
    /// only until one of them has all entries that there were at the start.
    async fn best_answering(&self, members: &[u64], timeout: Duration) -> Option<u64> {
        let asked = TokioInstant::now();
        let last = self.raft.metrics().borrow_watched().last_log_index;
        self.raft.trigger().heartbeat().await.ok()?;
        let best = |metrics: &RaftMetrics<TypeConfig>| {
            let answer = |id: &u64| {
                let matched = metrics.replication.as_ref()?.get(id)?.map(|last| last.index);
                (answered(metrics, *id)? >= asked).then_some((matched, *id))
            };
            members.iter().filter_map(answer).max()
        };
        let is_complete = |metrics: &_| best(metrics).is_some_and(|(matched, _)| matched >= last);
        // After the timeout, a member with a shorter log will do.
        drop(self.raft.wait(Some(timeout)).metrics(is_complete, "an answer").await);
        best(&self.raft.metrics().borrow_watched()).map(|(_, id)| id)
    }

    /// Asks `to` to take over. Returns the next leader, which may be any member.
    async fn transfer(&self, to: u64, deadline: Instant) -> Result<u64, MoveError> {
        let term = self.leader_watch.term();
        let triggered = self.raft.trigger().transfer_leader(to).await;
        triggered.map_err(|error| MoveError::Library { why: error.to_string() })?;
        let next = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.current_leader.filter(|_| metrics.current_term > term)
        };
        let wait = self.raft.wait(Some(deadline.saturating_duration_since(Instant::now())));
        let elected = wait.metrics(|metrics| next(metrics).is_some(), "the next leader").await;
        let leader = elected.ok().and_then(|metrics| next(&metrics));
        leader.filter(|leader| *leader != self.id).ok_or(MoveError::TimedOut)
    }
}

/// Returns the time at which the leader sent the last append that a member has answered.
fn answered(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<TokioInstant> {
    metrics.heartbeat.as_ref()?.get(&id)?.map(|sent| *sent)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::member::tests::{TIMEOUT, started};
    use crate::consensus::{Member, MemberChange};

    #[tokio::test(start_paused = true)]
    async fn leadership_moves_only_to_a_member_that_answers() {
        let (_cluster, members) = started(&["a", "b", "c"]).await;
        let (leader, term) = (&members[0], members[0].term());
        members[1].stop(TIMEOUT).await.unwrap();
        let member = members[1].id();
        assert_eq!(leader.move_leader(member, TIMEOUT).await, Err(MoveError::Silent { member }));
        assert_eq!((leader.leader(), leader.term()), (Some(leader.id()), term));
        leader.move_leader(members[2].id(), TIMEOUT).await.unwrap();
        assert_eq!(leader.leader(), Some(members[2].id()));
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_leader_passes_over_learners_and_silent_voters() {
        let (_cluster, members) = started(&["a", "b", "c", "d", "e"]).await;
        let learner = MemberChange::Add { peer_urls: vec!["http://x:1".to_owned()], learner: true };
        members[0].change_members(learner, TIMEOUT).await.unwrap();
        tokio::time::sleep(TIMEOUT).await;
        members[1].stop(TIMEOUT).await.unwrap();
        let stopping = Instant::now();
        members[0].stop(TIMEOUT).await.unwrap();
        assert!(stopping.elapsed() < Duration::from_millis(300), "that was an election");
        assert!(members[2..].iter().any(|member| member.inner.raft.is_leader()));
    }

    #[tokio::test(start_paused = true)]
    async fn no_survivor_of_a_lost_quorum_reports_a_leader() {
        // The leader with one follower, or two followers.
        for survivors in [0..2, 3..5] {
            let (_cluster, members) = started(&["a", "b", "c", "d", "e"]).await;
            assert!(members.iter().all(Member::has_leader));
            for (at, member) in members.iter().enumerate().rev() {
                if !survivors.contains(&at) {
                    member.stop(TIMEOUT).await.unwrap();
                }
            }
            tokio::time::sleep(TIMEOUT + Duration::from_secs(2)).await;
            for _ in 0..100 {
                tokio::time::sleep(Duration::from_millis(100)).await;
                for member in &members[survivors.clone()] {
                    let status = member.status();
                    assert_eq!((status.leader, status.is_leader), (None, false), "{survivors:?}");
                    assert_eq!(member.metrics().leadership().leader, None);
                }
            }
        }
    }
}
