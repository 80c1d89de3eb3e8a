//! Keep-alive messages for systemd's watchdog, which restarts a daemon that hangs.
//!
//! A daemon is alive while its runtime runs tasks, whatever they wait for. It is also alive while one of its threads
//! waits for a disk: a restart would only add to the load.
//!
//! The image's units set [`VARIABLE`] instead of `WatchdogSec=`, and the daemon turns the watchdog on itself. So a
//! drop-in can replace `ExecStart=` with a program that sends no such messages.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender};
use std::time::Duration;

use sd_notify::NotifyState;

use crate::cli::daemon::notify;
use crate::cli::environment::variable;
use crate::go_duration;
use crate::tasks::{self, Tasks};

/// Environment variable with the timeout, such as `1m`. `0` turns the watchdog off, and a `WatchdogSec=` above 0 wins.
const VARIABLE: &str = "COREBOX_WATCHDOG";

/// Timeout if the variable is invalid. A typing slip must neither stop a daemon nor turn its watchdog off.
const FALLBACK: Duration = Duration::from_mins(10);

/// Number of checks within the timeout. Any one of them keeps the daemon alive.
const CHECKS: u32 = 10;

/// Sender of keep-alive messages. They end when it is dropped.
pub(super) struct Watchdog {
    tasks: Tasks,
    _thread: SyncSender<()>,
}

impl Watchdog {
    /// Starts to watch the current runtime. Returns `None` if the unit has no watchdog.
    pub(super) fn start() -> Option<Self> {
        let of_unit = sd_notify::watchdog_enabled();
        let timeout = of_unit.or_else(|| variable(VARIABLE).map(|text| timeout_of(&text)))?;
        let micros = u32::try_from(timeout.as_micros()).unwrap_or(u32::MAX);
        if micros == 0 {
            return None;
        }
        let interval = Duration::from_micros(micros.into()) / CHECKS;
        let watchdog = Self::with(interval, || notify(&[NotifyState::Watchdog]))?;
        if of_unit.is_none() {
            notify(&[NotifyState::WatchdogUsec(micros)]);
        }
        Some(watchdog)
    }

    fn with(interval: Duration, keep_alive: impl Fn() + Send + 'static) -> Option<Self> {
        let (tasks, has_run) = (Tasks::default(), Arc::new(AtomicBool::new(true)));
        let (sender, dropped) = mpsc::sync_channel(0);
        let seen = has_run.clone();
        let thread = tasks::thread("watchdog", move || {
            while dropped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                if seen.swap(false, Ordering::Relaxed) || waits_for_disk("/proc/self/task".as_ref())
                {
                    keep_alive();
                }
            }
        });
        thread.inspect_err(|error| tracing::warn!(%error, "cannot start the watchdog")).ok()?;
        tasks.spawn_until_stopped("watchdog", async move {
            loop {
                tokio::time::sleep(interval).await;
                has_run.store(true, Ordering::Relaxed);
            }
        });
        Some(Self { tasks, _thread: sender })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

fn timeout_of(text: &str) -> Duration {
    go_duration::parse(text).unwrap_or_else(|| {
        tracing::warn!("{VARIABLE}={text} is not a duration such as 90s or 5m; using {FALLBACK:?}");
        FALLBACK
    })
}

/// Returns `true` if a thread is in uninterruptible sleep (`proc_pid_stat(5)`).
fn waits_for_disk(threads: &Path) -> bool {
    fs::read_dir(threads).into_iter().flatten().flatten().any(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_name, fields)| fields.starts_with('D'))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_continue_while_the_daemon_only_waits() {
        let (sender, mut messages) = tokio::sync::mpsc::channel(1);
        let keep_alive = move || sender.blocking_send(()).unwrap_or_default();
        let watchdog = Watchdog::with(Duration::from_millis(1), keep_alive);
        for _ in 0..10 {
            tokio::time::timeout(Duration::from_secs(30), messages.recv()).await.unwrap().unwrap();
        }
        drop(watchdog);
        while messages.recv().await.is_some() {}
    }

    #[test]
    fn thread_in_a_disk_wait_is_found() {
        let threads = tempfile::tempdir().unwrap();
        let add = |id: &str, stat: &str| {
            fs::create_dir(threads.path().join(id)).unwrap();
            fs::write(threads.path().join(id).join("stat"), stat).unwrap();
            waits_for_disk(threads.path())
        };
        assert!(!add("7", "7 (a) D b) S 1 7"));
        assert!(!add("8", "8 (busy) R 1 7"));
        assert!(add("9", "9 (log-writer) D 1 7"));
    }
}
