//! Measures the vitals of this machine, for its report and its history.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use crate::daemon::agent::loads::Meter;
use crate::daemon::history::History;
use base::clock::{Clock as _, SystemClock};
use base::host::conditions::DiskUse;
use base::host::{Host as _, Linux};
use base::systemd::{Systemd, UnitName, UnitState};
use base::tasks::{Tasks, blocking};
use fleet_api::wire::history::{Sample, Use};
use fleet_api::wire::vitals::{DAEMONS, Usage, Vitals};

/// Interval between two measurements.
pub const INTERVAL: Duration = Duration::from_secs(10);

/// Returns the vitals of this machine, and keeps them current.
pub fn follow(
    systemd: Arc<dyn Systemd>,
    history: Option<Arc<History>>,
    tasks: &Tasks,
) -> watch::Receiver<Option<Vitals>> {
    // Another disk may hang, which must not delay the start.
    let root = Vec::from_iter(DiskUse::read("/".as_ref()));
    let (first, _, mut ticks) = measure(CpuTicks::default(), &root, Duration::ZERO);
    let (sender, receiver) = watch::channel(Some(first));
    let units = DAEMONS.iter().filter_map(|name| UnitName::parse(&format!("{name}.service")).ok());
    let units: Vec<UnitName> = units.collect();
    tasks.spawn_until_stopped("vitals", async move {
        let mut meter = Meter::default();
        meter.measure().await;
        let mut recorder = history.map(|history| (history.archive.clone(), history));
        let mut measured_at = Instant::now();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let time = std::mem::replace(&mut measured_at, Instant::now()).elapsed();
            let (mut vitals, sample, now) =
                blocking(move || measure(ticks, &DiskUse::of_system(), time)).await;
            (ticks, vitals.containers) = (now, meter.measure().await);
            for (unit, state) in systemd.states(&units).await.unwrap_or_default() {
                let name = unit.as_str().trim_end_matches(".service").to_owned();
                vitals.daemons.extend(works(&state).map(|works| (name, works)));
            }
            sender.send_replace(Some(vitals.clone()));

            if let Some((archive, history)) = &mut recorder {
                history.record(sample, &vitals, archive).await;
            }
        }
    });
    receiver
}

/// Returns `None` for a daemon that is not started.
fn works(state: &UnitState) -> Option<bool> {
    let is_down = state.active == "failed" || state.sub.starts_with("auto-restart");
    (state.active != "inactive").then_some(!is_down)
}

/// Measures all but the daemons and the containers. The use of the CPUs is that since `before`, which is `time` ago.
fn measure(before: CpuTicks, disks: &[DiskUse], time: Duration) -> (Vitals, Sample, CpuTicks) {
    let host = Linux::default();
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let now = CpuTicks::parse(&read("/proc/stat"));
    let (busy, all) = (now.busy.saturating_sub(before.busy), now.all.saturating_sub(before.all));
    let [used_kib, memory_kib] = memory(&read("/proc/meminfo"));

    let millis = u64::try_from(time.as_millis()).unwrap_or(0);
    let cpu_millis = millis * u64::from(now.cores) * busy / all.max(1);
    let kib = |disk: &DiskUse| (disk.path.clone(), [disk.used_bytes >> 10, disk.free_bytes >> 10]);
    let sample = Sample {
        time: SystemClock.now().as_secs(),
        millis,
        machine: Use { cpu_millis, memory_kib: used_kib, restarts: 0 },
        cores: now.cores,
        memory_kib,
        disks: disks.iter().map(kib).collect(),
        ..Sample::default()
    };

    let usage = Usage {
        cpu: percent(busy, all),
        memory: percent(used_kib, memory_kib),
        disk: disks.iter().map(DiskUse::percent).max().unwrap_or(0),
    };
    let vitals = Vitals {
        hostname: host.hostname().unwrap_or_default(),
        os_version: os_version(&read("/etc/os-release")),
        boot_id: host.boot_id(),
        usage,
        ..Vitals::default()
    };
    (vitals, sample, now)
}

/// Time of all CPUs since the boot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct CpuTicks {
    busy: u64,
    all: u64,
    cores: u32,
}

impl CpuTicks {
    /// Reads `/proc/stat`. The columns after `steal` are parts of earlier ones (`proc_stat(5)`).
    fn parse(text: &str) -> Self {
        let columns = text.split_whitespace().skip(1).take(8);
        let columns: Vec<u64> = columns.map_while(|word| word.parse().ok()).collect();
        let all = columns.iter().sum();
        let idle_and_iowait: u64 = columns.iter().skip(3).take(2).sum();
        let cores = text.lines().skip(1).take_while(|line| line.starts_with("cpu")).count();
        Self { busy: all - idle_and_iowait, all, cores: cores.try_into().unwrap_or(u32::MAX) }
    }
}

/// Returns the KiB that the kernel cannot free, and all KiB.
fn memory(meminfo: &str) -> [u64; 2] {
    let [all, available] = ["MemTotal:", "MemAvailable:"].map(|name| {
        let value = meminfo.lines().find_map(|line| line.strip_prefix(name));
        value.and_then(|value| value.split_whitespace().next()?.parse().ok()).unwrap_or(0_u64)
    });
    [all.saturating_sub(available), all]
}

fn percent(part: u64, all: u64) -> u8 {
    u8::try_from(part.saturating_mul(100) / all.max(1)).map_or(100, |value| value.min(100))
}

fn os_version(os_release: &str) -> String {
    let values = base::env_file::parse(os_release.as_bytes());
    let value = |name| values.get(name).map(|text| text.trim_matches('"'));
    let own = value("VERSION").filter(|_| value("ID") == Some("corebox"));
    own.unwrap_or(env!("CARGO_PKG_VERSION")).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_the_kernel_and_the_system_are_read() {
        let ticks = CpuTicks::parse("cpu  10 1 5 70 8 2 3 1 9 9\ncpu0 1 2 3\n");
        assert_eq!(ticks, CpuTicks { busy: 22, all: 100, cores: 1 });
        assert_eq!(CpuTicks::parse(""), CpuTicks::default());
        assert_eq!(
            memory("MemTotal: 2000 kB\nMemFree: 1 kB\nMemAvailable: 500 kB\n"),
            [1_500, 2_000]
        );
        assert_eq!(os_version("ID=corebox\nVERSION=\"1.2.3\"\n"), "1.2.3");
        assert_eq!(os_version("ID=debian\nVERSION=12\n"), env!("CARGO_PKG_VERSION"));
    }

    #[test]
    fn daemon_that_waits_for_its_restart_does_not_work() {
        let of = |active: &str, sub: &str| {
            works(&UnitState { load: "loaded".into(), active: active.into(), sub: sub.into() })
        };
        assert_eq!([of("active", "running"), of("activating", "start")], [Some(true); 2]);
        assert_eq!([of("failed", "failed"), of("activating", "auto-restart")], [Some(false); 2]);
        assert_eq!(of("inactive", "dead"), None);
    }
}
