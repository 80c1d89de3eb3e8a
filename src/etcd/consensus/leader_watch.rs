//! Term, leader and members, as openraft last reported them. Reading them copies nothing, since
//! each request needs them.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use tokio::sync::watch;

use crate::consensus::identity::Peer;
use crate::consensus::types::{Raft, TypeConfig, Vote};
use base::tasks::Tasks;

/// Watch on the term, the leader and the members. Clones watch the same member.
#[derive(Clone)]
pub struct LeaderWatch {
    member: u64,
    metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    /// Changes of `metrics` other than the time of the last append, which would wake all watchers.
    changes: watch::Receiver<RaftServerMetrics<TypeConfig>>,
}

impl std::fmt::Debug for LeaderWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LeaderWatch").field("term", &self.term()).finish_non_exhaustive()
    }
}

impl LeaderWatch {
    /// Creates a watch on `raft`, which runs the member with the id `member`.
    pub fn start(member: u64, raft: &Raft, tasks: &Tasks) -> Self {
        let mut metrics = raft.server_metrics();
        let (sender, changes) = watch::channel(without_contact(&metrics.borrow_watched()));
        tasks.spawn_until_stopped("leader-watch", async move {
            while metrics.changed().await.is_ok() {
                let now = without_contact(&metrics.borrow_watched());
                sender.send_if_modified(|known| std::mem::replace(known, now) != *known);
            }
        });
        Self { member, metrics: raft.server_metrics(), changes }
    }

    /// Returns the last vote that this member has synced.
    pub fn vote(&self) -> Vote {
        self.metrics.borrow_watched().vote
    }

    /// Returns the current term.
    pub fn term(&self) -> u64 {
        self.vote().leader_id.term
    }

    /// Returns the leader that this member knows.
    pub fn leader(&self) -> Option<u64> {
        self.metrics.borrow_watched().current_leader
    }

    /// Returns the term if this member leads.
    pub fn leading_term(&self) -> Option<u64> {
        leading_term(&self.metrics.borrow_watched())
    }

    /// Returns the term if this member leads and is the only member. Then no other member can lead
    /// or wait for heartbeats until this one has added it.
    pub fn single_member_term(&self) -> Option<u64> {
        let metrics = self.metrics.borrow_watched();
        let alone = metrics.membership_config.nodes().all(|(id, _)| *id == self.member);
        leading_term(&metrics).filter(|_| alone)
    }

    /// Returns the leader if it is another member.
    pub fn other_leader(&self) -> Option<(u64, Peer)> {
        let metrics = self.metrics.borrow_watched();
        let leader = metrics.current_leader.filter(|leader| *leader != self.member)?;
        let mut nodes = metrics.membership_config.nodes();
        nodes.find(|(id, _)| **id == leader).map(|(id, peer)| (*id, peer.clone()))
    }

    /// Returns the members in the newest membership of the log.
    pub fn members(&self) -> BTreeMap<u64, Peer> {
        let metrics = self.metrics.borrow_watched();
        metrics.membership_config.nodes().map(|(id, peer)| (*id, peer.clone())).collect()
    }

    /// Waits for a change. Returns `false` if openraft has stopped.
    pub async fn changed(&mut self) -> bool {
        self.changes.changed().await.is_ok()
    }

    /// Waits for a change, at most for `time`.
    pub async fn changed_within(&mut self, time: Duration) {
        if let Ok(false) = tokio::time::timeout(time, self.changed()).await {
            // openraft has stopped. Without this pause a caller's loop would spin.
            tokio::time::sleep(time).await;
        }
    }
}

fn leading_term(metrics: &RaftServerMetrics<TypeConfig>) -> Option<u64> {
    (metrics.state == ServerState::Leader).then_some(metrics.vote.leader_id.term)
}

fn without_contact(metrics: &RaftServerMetrics<TypeConfig>) -> RaftServerMetrics<TypeConfig> {
    RaftServerMetrics { last_leader_contact: None, ..metrics.clone() }
}
