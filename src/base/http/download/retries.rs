//! Decides whether and when a failed request is sent again.

use std::error::Error;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;

use super::PROGRESS_BYTES;
use crate::backoff::Backoff;
use crate::exit::chain;

/// Error that may pass by itself.
pub trait Transient: Error {
    /// Returns `true` if a retry may help.
    fn is_transient(&self) -> bool;
}

/// Returns `true` for the status of a server that is slow, busy or broken.
pub const fn is_transient_status(status: u16) -> bool {
    matches!(status, 408 | 429 | 500..=599)
}

/// Limits of the attempts in a row that make no progress.
#[derive(Debug, Clone, Copy)]
pub struct RetryPolicy {
    /// Number of attempts.
    pub attempts_max: u32,
    /// Time after which a failure is final.
    pub patience: Duration,
    /// Wait after the first failure. It doubles after each further one.
    pub first_wait: Duration,
    /// Longest wait between two attempts.
    pub longest_wait: Duration,
}

/// Failures of one download since its last progress.
#[derive(Debug)]
pub struct Retries {
    policy: RetryPolicy,
    backoff: Backoff,
    failures: u32,
    since: Instant,
    furthest_bytes: u64,
    last_cause: Option<String>,
}

impl Retries {
    /// Starts counting, before the first attempt.
    pub fn new(policy: RetryPolicy) -> Self {
        Self {
            policy,
            backoff: Backoff::new(policy.first_wait, policy.longest_wait),
            failures: 0,
            since: Instant::now(),
            furthest_bytes: 0,
            last_cause: None,
        }
    }

    /// Forgets the failures if the download has come further than ever.
    pub fn note_progress(&mut self, bytes: u64) {
        if bytes >= self.furthest_bytes + PROGRESS_BYTES {
            *self = Self { furthest_bytes: bytes, ..Self::new(self.policy) };
        }
    }

    /// Waits for the next attempt, or returns the error if there is none.
    pub async fn wait_after<E: Transient>(&mut self, error: E) -> Result<(), E> {
        self.failures += 1;
        if !error.is_transient()
            || self.failures >= self.policy.attempts_max
            || self.since.elapsed() >= self.policy.patience
        {
            return Err(error);
        }
        let why = chain(&error);
        if self.last_cause() != Some(&why) {
            warn!(why, "download failed; retrying");
        }
        self.last_cause = Some(why);
        sleep(self.backoff.next_wait()).await;
        Ok(())
    }

    /// Returns the cause of the last retry.
    pub fn last_cause(&self) -> Option<&str> {
        self.last_cause.as_deref()
    }
}

/// Repeats an attempt until it succeeds or its error is final.
pub async fn retry<T, E: Transient, F: Future<Output = Result<T, E>>>(
    policy: RetryPolicy,
    mut attempt: impl FnMut() -> F,
) -> Result<T, E> {
    let mut retries = Retries::new(policy);
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) => retries.wait_after(error).await?,
        }
    }
}
