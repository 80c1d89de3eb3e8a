//! Lets one machine at a time do some work, by a key with its name and a TTL.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::document;
use crate::keys::{Expect, Keys, KeysFailure, Write};

/// Lease of a leader. Its work ends `ttl - interval` after the last renewal has begun, before another one can take it.
#[derive(Debug)]
pub struct Lease<'a> {
    pub keys: &'a dyn Keys,
    pub path: &'a str,
    pub holder: &'a str,
    pub ttl: Duration,
    /// Pause between two attempts to take or renew it.
    pub interval: Duration,
    /// Timeout for an attempt.
    pub timeout: Duration,
}

impl Lease<'_> {
    /// Starts `work` each time it gets the lease, and drops it when the lease may be lost. Work that returns starts
    /// again after a pause.
    ///
    /// After each attempt, `on_attempt` receives `true` if a quorum of the store has answered.
    pub async fn lead<F: Future<Output = ()>>(
        &self,
        work: impl Fn() -> F,
        on_attempt: impl Fn(bool),
    ) -> ! {
        loop {
            let began = Instant::now();
            if self.attempt(&on_attempt).await == Some(true) {
                tracing::info!(lease = self.path, "leading");
                tokio::select! {
                    biased;
                    () = self.keep(began, &on_attempt) => tracing::info!(lease = self.path, "no longer leading"),
                    () = Box::pin(work()) => {}
                }
            }
            sleep(self.interval).await;
        }
    }

    /// Returns when the lease may be lost.
    async fn keep(&self, mut renewed_at: Instant, on_attempt: &impl Fn(bool)) {
        loop {
            let renew = async {
                sleep(self.interval).await;
                (Instant::now(), self.attempt(on_attempt).await)
            };
            match timeout_at(renewed_at + self.ttl - self.interval, renew).await {
                Ok((began, Some(true))) => renewed_at = began,
                Ok((_, None)) => {}
                Ok((_, Some(false))) | Err(_) => return,
            }
        }
    }

    /// Returns `None` if the store fails.
    async fn attempt(&self, on_attempt: &impl Fn(bool)) -> Option<bool> {
        let is_held = timeout(self.timeout, self.hold()).await.ok().and_then(Result::ok);
        on_attempt(is_held.is_some());
        is_held
    }

    /// Takes or renews the lease. Returns `false` if another one has it.
    async fn hold(&self) -> Result<bool, KeysFailure> {
        let Self { keys, path, holder, ttl, .. } = *self;
        let expect = match document::read(keys, path).await? {
            Some((other, _)) if other != holder => return Ok(false),
            Some((_, index)) => Expect::Index(index),
            None => Expect::Absent,
        };
        match keys.put(path, Write::set(holder).with_ttl(ttl).expecting(expect)).await {
            Err(failure) if failure.is_conflict() => Ok(false),
            written => written.map(|_| true),
        }
    }
}
