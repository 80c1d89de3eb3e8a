//! Freezes all that writes to some data: the cgroups of its units, and of each container that mounts it.
//!
//! `docker pause` would mark the containers as unhealthy. `corebox-thaw@.service` thaws them if this daemon dies or hangs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::RUN;
use crate::error::{Result, refused};
use crate::machine::live::{self, Live, SYSTEMCTL_TIMEOUT};
use crate::program::Program;
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::docker::Docker;
use base::file_error::failed;

const CGROUPS: &str = "/sys/fs/cgroup";
const DOCKER_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Processes that may write.
#[derive(Debug)]
struct Writers {
    cgroups: BTreeSet<PathBuf>,
    /// Ids of the units' runs.
    runs: BTreeSet<String>,
}

/// Frozen cgroups. They thaw when this is dropped.
#[derive(Debug)]
pub(super) struct Frozen {
    writers: Writers,
    paths: Vec<PathBuf>,
    units: BTreeSet<String>,
    /// File with the cgroups that are ours to thaw.
    list: PathBuf,
    own: Vec<PathBuf>,
    began: Instant,
    pub(super) limit: Instant,
    _locks: Vec<File>,
}

/// Returns the ids of the running containers with a writable mount whose source counts.
pub(super) async fn containers(counts: &(dyn Fn(&Path) -> bool + Sync)) -> Result<Vec<String>> {
    let Some(docker) = Docker::if_running(DOCKER_TIMEOUT) else { return Ok(Vec::new()) };
    let overlaps =
        |source: &Path| counts(&source.canonicalize().unwrap_or_else(|_| source.to_owned()));

    let mut all = docker.running_containers().await?;
    all.retain(|container| container.writable_paths().any(overlaps));
    Ok(all.into_iter().map(|container| container.id).collect())
}

/// Returns the cgroup of a container, or `None` if that has ended.
async fn cgroup_of(id: &str) -> Result<Option<PathBuf>> {
    let about = Docker::local(DOCKER_TIMEOUT).find(&format!("/containers/{id}/json")).await?;
    let pid = about.and_then(|about| about["State"]["Pid"].as_u64());
    let Some(text) = pid.and_then(|pid| fs::read_to_string(format!("/proc/{pid}/cgroup")).ok())
    else {
        return Ok(None);
    };

    // Its first process may have moved to a cgroup below.
    let own =
        Path::new(text.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default());
    match own.ancestors().filter(|path| path.to_string_lossy().contains(id)).last() {
        Some(path) => Ok(Some(Path::new(CGROUPS).join(path))),
        None => refused(format!("the container {id:.12} has no cgroup of its own")),
    }
}

impl Writers {
    async fn find(paths: &[PathBuf], units: &BTreeSet<String>) -> Result<Self> {
        let runs = live::property("InvocationID", units).await?.into_iter().collect();
        let of_units = live::property("ControlGroup", units).await?.into_iter();
        let mut cgroups: BTreeSet<_> =
            of_units.map(|path| format!("{CGROUPS}{path}").into()).collect();
        // A mount of the whole machine is that of a monitor or a toolbox.
        let overlaps = |source: &Path| {
            let meets = |path: &PathBuf| path.starts_with(source) || source.starts_with(path);
            source.components().count() > 1 && paths.iter().any(meets)
        };
        for id in containers(&overlaps).await? {
            cgroups.extend(cgroup_of(&id).await?);
        }
        Ok(Self { cgroups, runs })
    }
}

fn is_frozen(cgroup: &Path) -> bool {
    let events = fs::read_to_string(cgroup.join("cgroup.events")).unwrap_or_default();
    events.lines().any(|line| line == "frozen 1")
}

fn set_pause_ends(units: &BTreeSet<String>, end: Timestamp) {
    for unit in units {
        if let Err(error) = live::fleet_files().set_pause_end(unit, end) {
            tracing::warn!(unit, %error, "health checks may fail during the backup");
        }
    }
}

impl Frozen {
    pub(super) async fn freeze(
        stack: &str,
        data: &[Live],
        units: &BTreeSet<String>,
        max_pause: u64,
    ) -> Result<Self> {
        let locks = live::lock(data.iter().map(|live| &live.name).collect::<Vec<_>>()).await?;
        let paths: Vec<_> = data.iter().map(|live| live.path.clone()).collect();
        let writers = Writers::find(&paths, units).await?;

        // Those that their owner has frozen stay so.
        let own = writers.cgroups.iter().filter(|cgroup| !is_frozen(cgroup));
        let own: Vec<_> = own.map(|cgroup| cgroup.join("cgroup.freeze")).collect();
        let list = guard(stack, &own, max_pause).await?;

        let max_pause = Duration::from_secs(max_pause);
        set_pause_ends(units, SystemClock.now().plus(max_pause));
        let began = Instant::now();
        let (units, limit) = (units.clone(), began + max_pause);
        let frozen = Self { writers, paths, units, list, own, began, limit, _locks: locks };

        for file in &frozen.own {
            fs::write(file, "1").map_err(failed("freeze", file))?;
        }
        while !frozen.holds() {
            if Instant::now() > limit
                || !frozen.writers.cgroups.iter().all(|cgroup| cgroup.exists())
            {
                return refused("a service has ended, or does not freeze");
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(frozen)
    }

    fn holds(&self) -> bool {
        self.writers.cgroups.iter().all(|cgroup| is_frozen(cgroup))
    }

    fn release(&mut self) {
        if self.own.is_empty() && self.units.is_empty() {
            return;
        }
        let failures =
            self.own.drain(..).filter(|file| fs::write(file, "0").is_err() && file.exists());
        // Otherwise the unit tries again.
        if failures.count() == 0 {
            fs::remove_file(&self.list).ok();
        }
        set_pause_ends(&std::mem::take(&mut self.units), SystemClock.now());
    }

    /// Thaws, and returns the length of the pause. Fails if anything could write during it.
    pub(super) async fn thaw(mut self) -> Result<Duration> {
        let (has_held, units) = (self.holds(), self.units.clone());
        let pause = self.began.elapsed();
        self.release();

        let now = Writers::find(&self.paths, &units).await?;
        if has_held
            && now.cgroups.is_subset(&self.writers.cgroups)
            && now.runs.is_subset(&self.writers.runs)
        {
            return Ok(pause);
        }
        refused("a service has started, ended or thawed during the pause")
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        self.release();
    }
}

/// Starts the unit that thaws some cgroups after a number of seconds. Returns the file with their list.
async fn guard(stack: &str, files: &[PathBuf], seconds: u64) -> Result<PathBuf> {
    let [settings, list] =
        ["env", "frozen"].map(|end| Path::new(RUN).join(format!("{stack}.{end}")));
    fs::write(&settings, format!("PAUSE={seconds}\n")).map_err(failed("write", &settings))?;

    let restart =
        Program::new("systemctl").args(["restart", &format!("corebox-thaw@{stack}.service")]);
    restart.within(SYSTEMCTL_TIMEOUT).output().await?;

    let lines: String =
        files.iter().flat_map(|file| [file.to_string_lossy(), "\n".into()]).collect();
    fs::write(&list, lines).map_err(failed("write", &list))?;
    Ok(list)
}
