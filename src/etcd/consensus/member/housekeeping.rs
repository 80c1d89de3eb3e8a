//! Background tasks of a member: follow the leader, step aside for another one, expire keys, free memory,
//! make checkpoints, and stop after a log error.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::Fatal;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::consensus::checkpoint_trigger::IDLE_WAIT_MAX;
use crate::consensus::member::{FORWARD_TIMEOUT, Inner, Member};
use crate::consensus::types::TypeConfig;
use base::clock::{Clock, Timestamp};
use store::Command;

/// Age from which entries are not kept after a checkpoint. It outlasts the reboot of a follower. In a small
/// cluster, older entries would take more memory than all keys. The age is known only from the time between two
/// checkpoints, so it cannot be longer than their interval in a slow log.
const TIME_KEPT: Duration = IDLE_WAIT_MAX;
/// Bytes of log entries kept after a checkpoint. `Options::entries_kept` is a second limit.
/// These entries also stay in memory.
const BYTES_KEPT: usize = 8 << 20;
/// Timeout for a checkpoint. After it, the next checkpoint purges the log.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_mins(5);
/// Pause between two steps of freeing memory, in which batches are applied.
const SWEEP_PAUSE: Duration = Duration::from_millis(2);
/// Minimum interval between two removals of expired keys, so that one command removes several.
const EXPIRY_STEP: Duration = Duration::from_millis(20);

impl Member {
    /// Stops the member after a failed write or sync of the log, even if no caller waits for it.
    pub(super) async fn stop_after_log_failure(&self, stop: CancellationToken) {
        if let Some(why) = stop.run_until_cancelled(self.inner.log.stopped()).await
            && self.status().failed.is_none()
        {
            self.shut_down(why).await;
        }
    }

    /// Records each change of the leader and the members, and the loss of a quorum.
    ///
    /// Stops openraft's timer while this member is the only one, since it needs neither heartbeats
    /// nor elections.
    pub(super) async fn follow_leader(&self, clock: Arc<dyn Clock>, stop: CancellationToken) {
        let mut leader_watch = self.inner.leader_watch.clone();
        loop {
            self.inner.transport.peers().members = leader_watch.members();
            let leader = self.leader();
            self.inner.metrics.record_leader(leader, clock.now());
            self.inner.leaders.send_if_modified(|known| std::mem::replace(known, leader) != leader);
            let is_alone = leader_watch.single_member_term().is_some();
            self.inner.raft.runtime_config().tick(!is_alone);
            // No event reports silence, or the first contact with a new leader.
            let interval = self.inner.election / if leader.is_some() { 2 } else { 20 };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                is_running = leader_watch.changed() => if !is_running { return },
                () = tokio::time::sleep(interval), if !is_alone => {}
            }
        }
    }

    /// Transfers the leadership whenever most voters cannot call this member.
    pub(super) async fn step_aside(self) {
        let inner = &self.inner;
        loop {
            inner.transport.complaint.notified().await;
            let Some(term) = inner.leader_watch.leading_term() else { continue };
            let voters: Vec<_> =
                inner.state_machine.state().position.membership.voter_ids().collect();
            if inner.transport.peers().one_way.is_cut_off(term, &voters) {
                tracing::warn!(
                    "most members cannot connect to this leader: check its firewall, its peer URLs and the certificates"
                );
                inner.hand_over().await;
            }
        }
    }

    /// Proposes the removal of expired v2 keys while this member leads.
    pub(super) async fn expire(&self, stop: CancellationToken) {
        let clock = self.inner.state_machine.clock();
        let mut pending_work = self.inner.state_machine.pending_work();
        loop {
            let due = pending_work.borrow_and_update().expiry;
            let wait = due.map(|due| due.since(clock.now()).max(EXPIRY_STEP));
            let slept = async {
                match wait {
                    Some(wait) => tokio::time::sleep(wait).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = slept => {}
                changed = pending_work.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    continue;
                }
            }
            let now = clock.now();
            if due.is_some_and(|due| due <= now) && self.inner.raft.is_leader() {
                self.expire_now(now).await;
            }
        }
    }

    async fn expire_now(&self, now: Timestamp) {
        let proposed =
            self.inner.proposer.propose(vec![Command::Expire], false, FORWARD_TIMEOUT).await;
        if let Err(error) = proposed {
            tracing::debug!(%error, now = now.as_nanos(), "expired keys could not be removed");
        }
    }

    /// Frees memory after each compaction, in steps. Batches are applied between the steps.
    pub(super) async fn sweep(&self, stop: CancellationToken) {
        let mut pending_work = self.inner.state_machine.pending_work();
        loop {
            let dropped = pending_work.wait_for(|pending_work| pending_work.needs_sweep);
            if !matches!(stop.run_until_cancelled(dropped).await, Some(Ok(_))) {
                return;
            }
            while self.inner.state_machine.compact_step() {
                let paused = stop.run_until_cancelled(tokio::time::sleep(SWEEP_PAUSE)).await;
                if paused.is_none() {
                    return;
                }
            }
        }
    }

    /// Makes a checkpoint each time the log store reports that one is due.
    pub(super) async fn checkpoint(&self, stop: CancellationToken) {
        loop {
            let since = Instant::now();
            let applied = self.progress().borrow().applied;
            let due = self.inner.log.checkpoint_due(self.inner.state_machine.manifest_bytes());
            if stop.run_until_cancelled(due).await.is_none() {
                return;
            }
            // After a start, the recovered entries may not be applied yet. A new checkpoint would
            // then equal the last one.
            let mut progress = self.progress();
            let saved = self.inner.state_machine.checkpoint_index();
            let newer = progress.wait_for(|progress| progress.applied > saved);
            if !matches!(stop.run_until_cancelled(newer).await, Some(Ok(_))) {
                return;
            }
            self.inner.log.reset_bytes_written();
            let aged = if since.elapsed() >= TIME_KEPT { applied } else { 0 };
            match stop.run_until_cancelled(self.inner.make_checkpoint(aged)).await {
                None => return,
                Some(Ok(())) => {}
                Some(Err(error)) => tracing::warn!(%error, "checkpoint failed"),
            }
        }
    }
}

impl Inner {
    /// Makes a checkpoint, then purges older log entries except the last [`BYTES_KEPT`] bytes, and all up to the
    /// index `aged`.
    async fn make_checkpoint(&self, aged: u64) -> Result<(), Fatal<TypeConfig>> {
        let before = self.raft.metrics().borrow_watched().snapshot;
        self.raft.trigger().snapshot().await?;
        let wait = self.raft.wait(Some(CHECKPOINT_TIMEOUT));
        // openraft reports a failed checkpoint. The next one purges the log.
        let made = wait.metrics(|metrics| metrics.snapshot > before, "a checkpoint").await;
        let upto = self.log.purgeable_index(BYTES_KEPT).max(aged);
        if made.is_ok() && upto > 0 {
            self.raft.trigger().purge_log(upto).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::v3::tests::TestCluster;

    #[tokio::test(start_paused = true)]
    async fn slow_log_keeps_only_the_entries_of_minutes() {
        let cluster = TestCluster::new(&["a"]);
        let service =
            cluster.start_with("a", |options| options.checkpoint_log_bytes = 64_000).await;
        for _ in 0..12 * 60 {
            service.member.propose(vec![Command::Expire], FORWARD_TIMEOUT).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let seconds = service.member.inner.log.memory().entries.len();
        assert!((115..=245).contains(&seconds), "{seconds}");
    }
}
