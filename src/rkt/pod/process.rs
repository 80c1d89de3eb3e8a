//! Identity of a process, which no later process with the same id has.

use std::fs;
use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, PidfdFlags, Signal};
use serde::{Deserialize, Serialize};

use crate::error::{Result, failure};

static BOOT: LazyLock<String> =
    LazyLock::new(|| fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default());

/// Process of this or of an earlier boot. It stays the same through `exec`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Process {
    pub(crate) pid: i32,
    /// Clock ticks from the boot to its start.
    start: u64,
    boot: String,
}

impl Process {
    pub(crate) fn this() -> Result<Self> {
        Self::with(rustix::process::getpid().as_raw_pid())
            .ok_or_else(|| failure!("`/proc` is not mounted"))
    }

    /// Returns the process that runs with an id.
    fn with(pid: i32) -> Option<Self> {
        let Stat { state, threads, start, .. } = Stat::of(pid)?;
        // The first thread may end before the others.
        let has_ended = ['Z', 'X'].contains(&state) && threads <= 1;
        (!has_ended).then(|| Self { pid, start, boot: BOOT.trim().to_owned() })
    }

    pub(crate) fn runs(&self) -> bool {
        Self::with(self.pid).as_ref() == Some(self)
    }

    /// Returns a handle; `None` if it has ended.
    pub(crate) fn open(&self) -> Option<OwnedFd> {
        let handle = rustix::process::pidfd_open(Pid::from_raw(self.pid)?, PidfdFlags::empty());
        handle.ok().filter(|_| self.runs())
    }

    /// Sends a signal. Returns `true` if the process ends in time.
    pub(crate) fn end(&self, signal: Signal, limit: Duration) -> bool {
        if let Some(handle) = self.open() {
            rustix::process::pidfd_send_signal(&handle, signal).ok();
        }
        self.ends_within(limit)
    }

    pub(crate) fn ends_within(&self, limit: Duration) -> bool {
        if let Some(handle) = self.open() {
            let limit = Timespec::try_from(limit).unwrap_or_default();
            let wait =
                || rustix::event::poll(&mut [PollFd::new(&handle, PollFlags::IN)], Some(&limit));
            rustix::io::retry_on_intr(wait).ok();
        }
        !self.runs()
    }
}

/// Fields of `/proc/PID/stat`.
pub(super) struct Stat {
    pub(super) state: char,
    /// CPU time in user and kernel mode, in clock ticks.
    pub(super) cpu_ticks: u64,
    threads: u64,
    start: u64,
}

impl Stat {
    pub(super) fn of(pid: i32) -> Option<Self> {
        // Its name may have any bytes.
        let line = fs::read(format!("/proc/{pid}/stat")).ok()?;
        let line = String::from_utf8_lossy(&line);
        let fields: Vec<_> = line.rsplit_once(") ")?.1.split(' ').collect();
        let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
        Some(Self {
            state: fields.first()?.parse().ok()?,
            cpu_ticks: number(11)? + number(12)?,
            threads: number(17)?,
            start: number(19)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_process_with_the_same_id_is_left_alone() {
        let mut child = crate::kernel::command("sleep").arg("30").spawn().unwrap();
        let process = Process::with(child.id().cast_signed()).unwrap();
        for earlier in
            [Process { start: 1, ..process.clone() }, Process { boot: String::new(), ..process }]
        {
            assert!(earlier.end(Signal::KILL, Duration::from_secs(10)) && process.runs());
        }
        assert!(process.end(Signal::TERM, Duration::from_secs(10)) && !process.runs());
        child.wait().unwrap();
    }
}
