//! Conditions that endanger a machine: a nearly full disk, OOM kills, and a clock that is not synchronized.

use std::fmt;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::clock::Timestamp;

/// Use from which a disk is nearly full. Unused images are removed below it.
pub const NEARLY_FULL_PERCENT: u8 = 90;

/// Time after the last OOM kill for which kills are reported.
const OOM_REPORT_TIME: Duration = Duration::from_hours(1);

/// Directories that the system and its containers write to. Each may be a disk of its own.
const DIRECTORIES: [&str; 7] = [
    "/",
    "/var/lib",
    "/var/log",
    "/var/lib/etcd",
    "/var/lib/etcd2",
    "/var/lib/docker",
    "/var/lib/rkt",
];

/// Conditions of a machine. The default is a healthy one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Conditions {
    /// File systems that are nearly full.
    pub full_disks: Vec<DiskUse>,
    /// File systems that will be full within a day, if they keep growing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub filling_disks: Vec<FillingDisk>,
    /// Recent kills for lack of memory.
    pub oom_kills: Option<OomKills>,
    /// `true` if no NTP client keeps the clock right.
    pub clock_unsynchronized: bool,
}

impl Conditions {
    /// Reads the conditions of this machine, without those that need a history: OOM kills and filling disks. The call blocks.
    pub fn read() -> Self {
        // The exact figures would make each look a change.
        let rounded = |disk| DiskUse { used_bytes: 0, free_bytes: 0, ..disk };
        let uses = DiskUse::of_system().into_iter().map(rounded);
        let is_synchronized: io::Result<bool> = crate::linux_only!(is_clock_synchronized());
        Self {
            full_disks: uses.filter(|disk| disk.percent() >= NEARLY_FULL_PERCENT).collect(),
            filling_disks: Vec::new(),
            oom_kills: None,
            clock_unsynchronized: is_synchronized.is_ok_and(|is| !is),
        }
    }

    /// Returns `true` if there is nothing to report.
    pub fn is_healthy(&self) -> bool {
        *self == Self::default()
    }
}

/// Use of a file system, as `df` shows it: blocks that are reserved for the system do not count as free.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DiskUse {
    /// A directory on the file system.
    pub path: String,
    /// Used blocks, in percent.
    pub bytes_percent: u8,
    pub inodes_percent: u8,
    /// Only the machine itself knows these.
    #[serde(skip)]
    pub used_bytes: u64,
    #[serde(skip)]
    pub free_bytes: u64,
}

/// Forecast for a file system.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FillingDisk {
    /// A directory on the file system.
    pub path: String,
    /// Hours until it is full, rounded up.
    pub hours: u32,
}

impl DiskUse {
    /// Reads the use of each disk that the system writes to. The call blocks.
    pub fn of_system() -> Vec<Self> {
        let mut devices = Vec::new();
        let is_new_disk = |path: &&Path| {
            let device = path.metadata().map(|about| about.dev()).ok();
            let is_new = device.is_some() && !devices.contains(&device);
            devices.push(device);
            is_new
        };
        let disks = DIRECTORIES.map(Path::new).into_iter().filter(is_new_disk);
        disks.filter_map(|path| Self::read(path).ok()).collect()
    }

    /// Reads the use of the file system that has `path`.
    pub fn read(path: &Path) -> io::Result<Self> {
        let about = rustix::fs::statvfs(path)?;
        let used = about.f_blocks.saturating_sub(about.f_bfree);
        Ok(Self {
            path: path.display().to_string(),
            used_bytes: used.saturating_mul(about.f_frsize),
            free_bytes: about.f_bavail.saturating_mul(about.f_frsize),
            bytes_percent: percent(used, about.f_bavail),
            inodes_percent: percent(about.f_files.saturating_sub(about.f_ffree), about.f_ffree),
        })
    }

    /// Returns the use of blocks or of inodes, whichever is higher.
    pub fn percent(&self) -> u8 {
        self.bytes_percent.max(self.inodes_percent)
    }
}

impl fmt::Display for DiskUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.inodes_percent > self.bytes_percent {
            write!(f, "the disk of {} has used {} % of its inodes", self.path, self.inodes_percent)
        } else {
            write!(f, "the disk of {} is {} % full", self.path, self.bytes_percent)
        }
    }
}

/// Rounds up, like `df`. A file system without a limit, such as btrfs for inodes, reports zeros.
fn percent(used: u64, free: u64) -> u8 {
    let all = (u128::from(used) + u128::from(free)).max(1);
    u8::try_from((u128::from(used) * 100).div_ceil(all)).unwrap_or(100)
}

/// Processes that the kernel has killed because the machine or their cgroup ran out of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct OomKills {
    /// Number of kills since the last hour without any.
    pub count: u64,
    /// Time of the last kill, in seconds since 1970.
    pub last: u64,
}

/// Returns the number of OOM kills since the boot.
pub fn oom_kills_since_boot() -> u64 {
    let counters = fs::read_to_string("/proc/vmstat").unwrap_or_default();
    counters.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).unwrap_or(0)
}

/// Dates the OOM kills, of which the kernel keeps only a count.
#[derive(Debug, Default)]
pub struct OomWatch {
    since_boot: Option<u64>,
    recent: Option<OomKills>,
}

impl OomWatch {
    /// Takes the kernel's count, and returns the recent kills. Those before the first call have no time, and do not count.
    pub fn update(&mut self, since_boot: u64, now: Timestamp) -> Option<OomKills> {
        let before = self.since_boot.replace(since_boot).unwrap_or(since_boot);
        self.recent.take_if(|kills| now.since(Timestamp::from_secs(kills.last)) >= OOM_REPORT_TIME);
        if since_boot > before {
            let count = self.recent.map_or(0, |kills| kills.count) + since_boot - before;
            self.recent = Some(OomKills { count, last: now.as_secs() });
        }
        self.recent
    }
}

/// Asks the kernel, so the answer holds for any NTP client. The rule is that of `timedatectl`.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "rustix has no adjtimex")]
fn is_clock_synchronized() -> io::Result<bool> {
    /// The kernel's estimate of the error grows without corrections, and ends at this value.
    const ERROR_MICROS_MAX: libc::c_long = 16_000_000;
    // SAFETY: `timex` consists of integers, for which zero is valid.
    let mut clock: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is valid during the call. With `modes` zero, the call only reads the clock.
    if unsafe { libc::adjtimex(&raw mut clock) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(clock.maxerror < ERROR_MICROS_MAX)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn use_is_rounded_up_and_names_the_scarcer_resource() {
        let uses = [(0, 0), (1, 999), (89, 11), (7, 0), (u64::MAX, u64::MAX)];
        assert_eq!(uses.map(|(used, free)| percent(used, free)), [0, 1, 89, 100, 50]);
        let disk = DiskUse { path: "/".into(), bytes_percent: 91, ..DiskUse::default() };
        assert_eq!(disk.to_string(), "the disk of / is 91 % full");
        let disk = DiskUse { inodes_percent: 100, ..disk };
        assert_eq!(disk.to_string(), "the disk of / has used 100 % of its inodes");
    }

    #[test]
    fn oom_kills_are_reported_for_an_hour() {
        let mut watch = OomWatch::default();
        let mut at = |minute: u64, since_boot| {
            let kills = watch.update(since_boot, Timestamp::from_secs(minute * 60));
            kills.map(|kills| (kills.count, kills.last / 60))
        };
        assert_eq!([at(0, 5), at(1, 7), at(50, 8)], [None, Some((2, 1)), Some((3, 50))]);
        assert_eq!([at(109, 8), at(110, 8), at(111, 9)], [Some((3, 50)), None, Some((1, 111))]);
    }

    #[test]
    fn kernel_answers_about_its_clock_unless_a_sandbox_forbids_it() {
        let refusal = is_clock_synchronized().err().map(|error| error.kind());
        assert_matches!(refusal, None | Some(io::ErrorKind::PermissionDenied));
    }
}
