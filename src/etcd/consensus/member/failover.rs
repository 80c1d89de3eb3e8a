//! Shortens the failover after the leader's process has ended, as by a crash.
//!
//! A follower neither votes nor stands for election during the leader's lease, which is half of the election
//! timeout. That protects a leader that is only slow. But a leader that has hung up, sends nothing more, and
//! refuses connections is gone, so the follower ends its lease.
//!
//! No read relies on the lease. A wrong guess halves this follower's election timeout for the rest of the term.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use tokio::time::Instant;

use crate::consensus::identity::Peer;
use crate::consensus::member::Inner;
use base::http::dial;
use base::net::Alpn;
use base::url::Url;

/// Silence of a leader that is gone, in heartbeats. The next one is then overdue, and no election timer has run out.
const SILENT_HEARTBEATS: f64 = 1.5;

impl Inner {
    /// Ends the lease of each leader that is gone. `heartbeat` is the interval of its appends.
    pub(super) async fn fail_over(self: Arc<Self>, heartbeat: Duration) {
        let mut ended = None;
        loop {
            self.transport.leader_hung_up.notified().await;
            let vote = self.leader_watch.vote();
            let Some((leader, peer)) = self.leader_watch.other_leader() else { continue };
            let Some(heard) = self.transport.peers().last_append else { continue };
            tokio::time::sleep_until(heard + heartbeat.mul_f64(SILENT_HEARTBEATS)).await;
            let is_silent = || self.transport.peers().last_append == Some(heard);
            if ended != Some(vote) && is_silent() && self.is_refused_by(&peer).await && is_silent()
            {
                ended = Some(vote);
                tracing::warn!(leader = format_args!("{leader:x}"), "the leader is gone");
                // A transfer to another member only ends the lease, and only for this vote. An error means
                // that this member stops.
                let transfer = TransferLeaderRequest::new(vote, leader, None);
                drop(self.raft.handle_transfer_leader(transfer).await);
            }
        }
    }

    /// Returns `true` if nothing listens at any peer URL of a member. It makes no call, since a failed one
    /// would count against a leader that goes on (`one_way`).
    async fn is_refused_by(&self, peer: &Peer) -> bool {
        let until = Some(Instant::now() + self.election);
        for url in peer.peer_urls.iter().filter_map(|url| url.parse::<Url>().ok()) {
            let opened =
                dial::connect(&*self.transport.net, &url.origin, Alpn::Unnamed, until).await;
            if !opened.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
                return false;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::member::tests::{TIMEOUT, started};
    use store::Command;

    /// Ends the leader without a transfer. Returns the time until a follower has written again.
    async fn pause_after_a_crash(closes_port: bool) -> Duration {
        let (cluster, members) = started(&["a", "b", "c"]).await;
        members[0].shut_down("killed".to_owned()).await;
        if closes_port {
            cluster.close_peer_port(members[0].id()).await;
        }
        let (term, killed) = (members[1].term(), Instant::now());
        let mut leaders = members[1].leader_watch();
        while leaders.term() == term || leaders.leader().is_none() {
            leaders.changed().await;
        }
        members[1].propose(vec![Command::Expire], TIMEOUT).await.unwrap();
        killed.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_leader_with_a_closed_port_loses_its_lease() {
        let (gone, silent) = (pause_after_a_crash(true).await, pause_after_a_crash(false).await);
        assert!(gone < Duration::from_millis(500), "{gone:?}");
        assert!(silent > Duration::from_millis(650), "{silent:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn leader_with_a_closed_port_stays_while_it_sends() {
        let (cluster, members) = started(&["a", "b", "c"]).await;
        let term = members[0].term();
        cluster.close_peer_port(members[0].id()).await;
        for follower in &members[1..] {
            follower.inner.transport.leader_hung_up.notify_one();
            let (_, leader) = follower.leader_watch().other_leader().unwrap();
            assert!(follower.inner.is_refused_by(&leader).await);
        }
        tokio::time::sleep(TIMEOUT).await;
        assert_eq!(members[1].term(), term);
    }
}
