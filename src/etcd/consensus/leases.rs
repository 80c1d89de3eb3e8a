//! Expiry of v3 leases. Only the leader keeps deadlines and revokes leases.
//!
//! ```text
//!  applied: granted, revoked ─▶ LeaseExpiry ◀─ renewed: by clients, or forwarded by members
//!                                 └─ due ─▶ leadership confirmed ─▶ revoked through the log
//! ```
//! A new leader gives every lease its full time to live plus an election timeout, since it does not
//! know the renewals that its predecessor granted. The deadlines use a monotonic clock.
//!
//! With checkpoints, the leader writes the remaining time of long leases to the log, and the next
//! leader continues from there. A renewal deletes the checkpoint before it is answered.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::RwLock;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::consensus::leader_calls::LeaderCalls;
use crate::consensus::leader_watch::LeaderWatch;
use crate::consensus::messages::{LeaseRequest, Reply, Request};
use crate::consensus::proposer::Proposer;
use crate::consensus::reader::Reader;
use crate::consensus::state_machine::StateMachine;
use crate::consensus::versions::{self, by_cluster};
use store::keys_v3::Change;
use store::machine::Machine;
use store::mvcc::Lease;

/// Timeout for one request to the leader. After it, the request is sent again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between searches for a leader.
const LEADER_RETRY: Duration = Duration::from_millis(50);
/// Timeout for a revocation or a checkpoint.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checkpoints, as in etcd.
const CHECKPOINT_INTERVAL: Duration = Duration::from_mins(5);
/// Largest number of leases in one log entry of a checkpoint: about 120 kB.
const CHECKPOINT_LEASES_MAX: usize = 10_000;

/// No leader answered a lease request before its deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no leader answered for the lease in time; ask again")]
pub struct LeaseError;

/// Services that leases use.
#[derive(Debug)]
pub struct LeaseContext {
    /// Leader and term.
    pub leader_watch: LeaderWatch,
    pub state_machine: StateMachine,
    /// Proposer for revocations.
    pub proposer: Proposer,
    /// Reader, which confirms leadership.
    pub reader: Reader,
    /// Connections to the leader.
    pub leader_calls: Arc<LeaderCalls>,
    /// Extra time for all leases after an election: the election timeout.
    pub grace: Duration,
    /// `true` if this member makes checkpoints while it leads.
    pub makes_checkpoints: bool,
    /// Held for writing during a checkpoint, so that a renewal deletes it only after it is in the log.
    pub checkpointing: RwLock<()>,
}

impl LeaseContext {
    /// Expires leases while this member leads, until `stop`.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        loop {
            let term = self.leader_watch.leading_term();
            let work = async {
                match term {
                    Some(_) => self.expire_leases().await,
                    None => std::future::pending().await,
                }
            };
            let over = tokio::select! {
                biased;
                () = stop.cancelled() => true,
                () = work => false,
                goes_on = self.wait_while_leading(term) => !goes_on,
            };
            self.state_machine.leases().end();
            if over {
                return;
            }
        }
    }

    /// Waits until this member leads in another term or in none. Returns `false` if openraft has
    /// stopped.
    async fn wait_while_leading(&self, term: Option<u64>) -> bool {
        let mut leader_watch = self.leader_watch.clone();
        while leader_watch.leading_term() == term {
            if !leader_watch.changed().await {
                return false;
            }
        }
        true
    }

    /// Keeps the deadlines and revokes expired leases. Runs until it is dropped or openraft stops.
    async fn expire_leases(&self) {
        // Leases that earlier leaders granted must be applied first.
        let index = loop {
            if let Some(index) = self.confirm_leadership().await {
                break index;
            }
            tokio::time::sleep(LEADER_RETRY).await;
        };
        let mut progress = self.state_machine.progress();
        if progress.wait_for(|progress| progress.applied >= index).await.is_err() {
            return;
        }
        {
            // The lock keeps new leases out until the deadlines are set.
            let state = self.state_machine.state();
            let snapshot = state.machine.keys_v3.snapshot();
            // A restored snapshot of etcd may have checkpoints that an older cluster cannot delete.
            let can_delete = can_checkpoint(&state.machine);
            let usable = |lease: &Lease| Lease {
                remaining: if can_delete { lease.remaining } else { 0 },
                ..*lease
            };
            self.state_machine.leases().begin(snapshot.leases().map(usable), self.grace);
        }
        let revocations = async {
            loop {
                self.state_machine.leases().wait().await;
                self.revoke(self.state_machine.leases().due()).await;
            }
        };
        futures_util::future::join(revocations, self.make_checkpoints()).await;
    }

    async fn make_checkpoints(&self) {
        if !self.makes_checkpoints {
            return;
        }
        loop {
            tokio::time::sleep(CHECKPOINT_INTERVAL).await;
            if !can_checkpoint(&self.state_machine.state().machine) {
                tracing::warn!("leases have no checkpoints before all members are updated");
                continue;
            }
            let _alone = self.checkpointing.write().await;
            let leases = self.state_machine.leases();
            let left = leases.with(|expiry, now| expiry.checkpoint(CHECKPOINT_INTERVAL, now));
            for part in left.unwrap_or_default().chunks(CHECKPOINT_LEASES_MAX) {
                if self.write_checkpoint(part.to_vec()).await.is_none() {
                    break;
                }
            }
        }
    }

    /// Deletes the checkpoint of a renewed lease, if it has one. Returns `None` after a failure.
    async fn delete_checkpoint(&self, id: i64) -> Option<()> {
        let leases = self.state_machine.leases();
        if !leases.with(|expiry, _| expiry.has_checkpoint(id)).ok()? {
            return Some(());
        }
        let _shared = self.checkpointing.read().await;
        self.write_checkpoint(vec![(id, 0)]).await?;
        leases.with(|expiry, _| expiry.checkpoint_deleted(id)).ok()
    }

    async fn write_checkpoint(&self, leases: Vec<(i64, i64)>) -> Option<()> {
        let command =
            by_cluster(&self.state_machine.state().machine, Change::LeaseCheckpoint(leases));
        let written = self.proposer.propose(vec![command], true, WRITE_TIMEOUT).await;
        written.map(drop).map_err(|error| tracing::debug!(%error, "lease checkpoint failed")).ok()
    }

    /// Revokes leases if this member still leads. Failed revocations become due again.
    async fn revoke(&self, ids: Vec<i64>) {
        // Another member may lead by now and have renewed them.
        if ids.is_empty() || self.confirm_leadership().await.is_none() {
            return;
        }
        let commands = {
            let state = self.state_machine.state();
            let command = |id| by_cluster(&state.machine, Change::LeaseRevoke { id });
            ids.into_iter().map(command).collect()
        };
        // Marked as forwarded, so that it is not sent to another leader.
        if let Err(error) = self.proposer.propose(commands, true, WRITE_TIMEOUT).await {
            tracing::debug!(%error, "expired leases could not be revoked");
        }
    }

    /// Confirms with a quorum that this member leads. Returns the index that it must have applied.
    async fn confirm_leadership(&self) -> Option<u64> {
        tokio::time::timeout(REQUEST_TIMEOUT, self.reader.read_index()).await.ok()?
    }

    /// Answers a request if this member leads; the outer `None` means that it does not.
    pub async fn answer(&self, request: LeaseRequest) -> Option<Option<i64>> {
        self.confirm_leadership().await?;
        let answer = self.state_machine.leases().answer(request).ok()?;
        if let (LeaseRequest::Renew(id), Some(_)) = (request, answer) {
            self.delete_checkpoint(id).await?;
        }
        Some(answer)
    }

    /// Sends a request to the leader, which may be this member, until the deadline.
    pub async fn request(
        &self,
        request: LeaseRequest,
        timeout: Duration,
    ) -> Result<Option<i64>, LeaseError> {
        let deadline = Instant::now() + timeout;
        let answered = async {
            loop {
                if let Some(answer) = self.answer(request).await {
                    return answer;
                }
                if let Some(answer) = self.request_from_leader(request).await {
                    return answer;
                }
                tokio::time::sleep(LEADER_RETRY).await;
            }
        };
        tokio::time::timeout_at(deadline, answered).await.map_err(|_| LeaseError)
    }

    async fn request_from_leader(&self, request: LeaseRequest) -> Option<Option<i64>> {
        let leader = self.leader_watch.other_leader()?;
        match self.leader_calls.call(leader, &Request::Lease(request), REQUEST_TIMEOUT).await {
            Ok(Reply::Lease(answer)) => Some(answer),
            _ => None,
        }
    }
}

fn can_checkpoint(machine: &Machine) -> bool {
    versions::of_cluster(machine) >= versions::LEASE_CHECKPOINTS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::v3::tests::TestCluster;
    use store::Command;

    const TIMEOUT: Duration = Duration::from_secs(7);

    /// Grants two leases of 1000 s, renews the second after 310 s, and then moves the leadership. Returns the
    /// version of the cluster and the remaining hundreds of seconds.
    async fn after_a_new_leader(checkpoints: bool) -> (u32, [i64; 2]) {
        let (cluster, mut members) = (TestCluster::new(&["a", "b"]), Vec::new());
        for name in ["a", "b"] {
            let service = cluster.start_with(name, |options| {
                options.lease_checkpoints = checkpoints;
                (options.heartbeat_ms, options.election_ms) = (400, 2_000);
            });
            members.push(service.await.member.clone());
        }
        let grant = |id| Command::V3(Change::LeaseGrant { id, ttl: 1_000 });
        members[0].propose(vec![grant(1), grant(2)], TIMEOUT).await.unwrap();
        tokio::time::sleep(Duration::from_secs(310)).await;
        members.sort_by_key(|member| !member.status().is_leader);
        assert_eq!(members[1].lease(LeaseRequest::Renew(2), TIMEOUT).await, Ok(Some(1_000)));
        members[0].move_leader(members[1].id(), TIMEOUT).await.unwrap();
        let left = async |id| {
            members[0].lease(LeaseRequest::TimeToLive(id), TIMEOUT).await.unwrap().unwrap() / 100
        };
        (members[0].cluster_version(), [left(1).await, left(2).await])
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_continues_from_a_checkpoint_until_a_renewal() {
        assert_eq!(after_a_new_leader(true).await, (versions::LEASE_CHECKPOINTS, [7, 10]));
        assert_eq!(after_a_new_leader(false).await, (versions::USERS, [10, 10]));
    }
}
