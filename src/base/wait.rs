//! Waits of a command for a change that it can only see by asking.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Limits of the pause between two probes. It is a tenth of the wait so far, so that a short wait ends promptly.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Time for which probes may fail in a row. It covers an election, and the restart of a daemon.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// Repeats `probe` until its answer `is_done`. After `timeout` or a long outage, it returns the last result as it is.
pub async fn until<T, E, F: Future<Output = Result<T, E>>>(
    timeout: Duration,
    mut probe: impl FnMut() -> F,
    is_done: impl Fn(&T) -> bool,
) -> Result<T, E> {
    let started = Instant::now();
    let mut answered = started;
    loop {
        match probe().await {
            Ok(answer) if is_done(&answer) => return Ok(answer),
            result if started.elapsed() > timeout => return result,
            Err(error) if answered.elapsed() > OUTAGE_MAX => return Err(error),
            Err(_) => {}
            Ok(_) => answered = Instant::now(),
        }
        sleep((started.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Waits up to 100 s for the second `end`, while the probes fail in the seconds of `outage`.
    async fn second(end: u64, outage: std::ops::Range<u64>) -> Result<u64, u64> {
        let started = Instant::now();
        let probe = || {
            let now = started.elapsed().as_secs();
            std::future::ready(if outage.contains(&now) { Err(now) } else { Ok(now) })
        };
        until(Duration::from_secs(100), probe, |now| *now >= end).await
    }

    #[tokio::test(start_paused = true)]
    async fn wait_outlasts_only_a_short_outage() {
        assert_eq!(second(80, 40..65).await, Ok(80));
        assert_eq!(second(80, 40..75).await, Err(70));
        assert_eq!(second(200, 0..0).await, Ok(100));
    }
}
