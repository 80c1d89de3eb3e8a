//! Trigger for checkpoints, by bytes written to the log.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// Time without writes after which the log counts as idle.
const IDLE_TIME: Duration = Duration::from_millis(500);
/// Longest wait for the log to become idle. The agents of a cluster never stop writing.
pub(super) const IDLE_WAIT_MAX: Duration = Duration::from_mins(2);
/// Divisor of the limit for an idle log: 2 MiB of the usual 16. The checkpoint frees the memory of
/// those versions.
const IDLE_DIVISOR: u64 = 8;
/// Divisor of the limit after the longest wait: 256 KiB. A small entry takes four times its size in memory,
/// and a small cluster would gather them for half an hour.
const SLOW_DIVISOR: u64 = 64;
/// Divisor of the manifest, which each checkpoint writes again. An idle log needs at least this
/// share of it.
const MANIFEST_DIVISOR: u64 = 4;

/// Counter of written bytes that wakes a waiting task at its limits.
#[derive(Debug)]
pub(super) struct CheckpointTrigger {
    bytes: AtomicU64,
    /// Bytes after which a checkpoint is due if the log is idle.
    idle_limit: AtomicU64,
    /// Bytes after which a checkpoint is due after [`IDLE_WAIT_MAX`].
    slow_limit: AtomicU64,
    /// Bytes after which a checkpoint is due at once.
    limit: u64,
    reached_limit: Notify,
}

impl CheckpointTrigger {
    /// Creates a trigger with an upper limit of `limit` bytes.
    pub(super) fn new(limit: u64) -> Self {
        let trigger = Self {
            bytes: AtomicU64::new(0),
            idle_limit: AtomicU64::new(0),
            slow_limit: AtomicU64::new(0),
            limit,
            reached_limit: Notify::new(),
        };
        trigger.set_manifest_bytes(0);
        trigger
    }

    /// Sets the lower limits from the size of the manifest.
    pub(super) fn set_manifest_bytes(&self, manifest_bytes: u64) {
        for (lower, divisor) in [(&self.idle_limit, IDLE_DIVISOR), (&self.slow_limit, SLOW_DIVISOR)]
        {
            let bytes = (self.limit / divisor).max(manifest_bytes / MANIFEST_DIVISOR);
            lower.store(bytes.clamp(1, self.limit.max(1)), Ordering::Relaxed);
        }
    }

    /// Resets the counter.
    pub(super) fn reset(&self) {
        self.bytes.store(0, Ordering::Relaxed);
    }

    fn idle_limit(&self) -> u64 {
        self.idle_limit.load(Ordering::Relaxed)
    }

    /// Adds written bytes. Wakes the waiting task if a limit is reached.
    pub(super) fn add(&self, bytes: u64) {
        let before = self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let reached = |level| before < level && before + bytes >= level;
        if reached(self.idle_limit()) || reached(self.limit) {
            self.reached_limit.notify_one();
        }
    }

    /// Waits until a checkpoint is due.
    pub(super) async fn due(&self) {
        while tokio::time::timeout(IDLE_WAIT_MAX, self.idle_or_full()).await.is_err()
            && self.bytes.load(Ordering::Relaxed) < self.slow_limit.load(Ordering::Relaxed)
        {
        }
    }

    async fn idle_or_full(&self) {
        while self.bytes.load(Ordering::Relaxed) < self.idle_limit() {
            self.reached_limit.notified().await;
        }
        loop {
            let seen = self.bytes.load(Ordering::Relaxed);
            if seen >= self.limit {
                return;
            }
            if tokio::time::timeout(IDLE_TIME, self.reached_limit.notified()).await.is_err()
                && seen == self.bytes.load(Ordering::Relaxed)
            {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn checkpoint_is_due_at_a_limit_or_when_idle() {
        let trigger = CheckpointTrigger::new(80);
        let soon = async || tokio::time::timeout(IDLE_TIME / 2, trigger.due()).await.is_ok();
        let ever = async || tokio::time::timeout(IDLE_TIME * 100, trigger.due()).await.is_ok();
        trigger.add(9);
        assert!(!ever().await, "below the limit for an idle log");
        trigger.add(1);
        assert!(!soon().await, "the log is not idle yet");
        assert!(ever().await, "an eighth is enough for an idle log");
        trigger.reset();
        assert!(!ever().await, "the counter is reset");
        trigger.add(10);
        for _ in 0..10 {
            assert!(!soon().await, "each write ends the idle time");
            trigger.add(1);
        }
        trigger.add(60);
        assert!(soon().await, "the upper limit is reached");
        trigger.reset();
        trigger.set_manifest_bytes(200);
        trigger.add(49);
        assert!(!ever().await, "less than a quarter of the manifest");
        trigger.add(1);
        assert!(ever().await, "a quarter of the manifest");
        trigger.set_manifest_bytes(4_000);
        assert!(!ever().await, "less than a quarter of a large manifest");
        trigger.add(30);
        assert!(soon().await, "the upper limit holds for any manifest");
        trigger.reset();
        trigger.set_manifest_bytes(0);
        let written = async {
            for _ in 0..100 {
                tokio::time::sleep(IDLE_TIME * 9 / 10).await;
                trigger.add(11);
            }
        };
        let (at, ()) = tokio::join!(
            async {
                trigger.due().await;
                trigger.bytes.load(Ordering::Relaxed)
            },
            written
        );
        assert!(at >= 80, "due at {at} bytes while the log was not idle");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_writes_get_a_checkpoint_after_a_while() {
        let trigger = CheckpointTrigger::new(6_400);
        let later =
            async || tokio::time::timeout(IDLE_WAIT_MAX * 3 / 2, trigger.due()).await.is_ok();
        trigger.add(99);
        assert!(!later().await);
        trigger.add(1);
        assert!(later().await);
        trigger.set_manifest_bytes(404);
        assert!(!later().await, "less than a quarter of the manifest");
    }

    #[tokio::test(start_paused = true)]
    async fn steady_writes_delay_a_checkpoint_only_for_a_while() {
        let trigger = CheckpointTrigger::new(80_000);
        trigger.add(10_000);
        let start = tokio::time::Instant::now();
        let writes = async {
            loop {
                tokio::time::sleep(IDLE_TIME / 2).await;
                trigger.add(1);
            }
        };
        tokio::select! {
            biased;
            () = trigger.due() => assert_eq!(start.elapsed(), IDLE_WAIT_MAX),
            () = writes => {}
        }
    }
}
