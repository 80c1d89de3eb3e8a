//! Loads, starts and stops the units that the registry assigns to this machine.
//!
//! ```text
//!   view ─▶ desired units ─┐
//!                          ├─▶ plan ─▶ load: immediately · stop, start, unload: as jobs
//!   loaded units ──────────┘                                  │
//!        ▲────────────────────────────────────────────────────┘ result
//! ```
//! After a restart, the daemon reads the loaded units from the unit directory, so that running units
//! are not interrupted. It does not restart failed units, since systemd does that with `Restart=`,
//! and the monitor for units with `[X-Service]`.
//! The agent pauses while the store is unavailable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::daemon::agent::gate::Gate;
use crate::daemon::agent::plan::{self, DesiredUnits, LoadedUnit, UnitTask};
use crate::daemon::agent::reasons;
use crate::daemon::agent::unit_jobs::{
    AgentContext, Reload, UnitError, job, load, start, to_systemd_name, unload,
};
use crate::daemon::cluster::Cluster;
use crate::daemon::job::Unit;
use crate::daemon::services::health::Past;
use crate::daemon::services::monitor::Launch;
use crate::daemon::view::pause_after_round;
use base::backoff::Backoff;
use base::exit::chain;
use base::systemd::{SystemdError, Verb};
use base::tasks::Tasks;
use fleet_api::data::folder::DataFolder;
use fleet_api::wire::registry::{HealthReport, MachineObject};

/// Interval between checks of the unit directory.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before the next attempt for a unit whose job failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Longest delay between attempts to start a unit that systemd refuses.
const REFUSED_DELAY_MAX: Duration = Duration::from_secs(30);
/// Capacity of the queue for finished jobs.
const FINISHED_MAX: usize = 1_024;
/// Interval between attempts to unload all units.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for unloading all units. systemd's own limit for stopping a service is 90 s.
const PURGE_MAX: Duration = Duration::from_secs(75);

/// Units on this machine, by name.
#[derive(Debug, Clone, Default)]
pub struct LoadedUnits {
    /// All of them.
    pub units: Arc<BTreeMap<String, LoadedUnit>>,
    /// Reasons of the starts that systemd refused or gave up, or that wait for their data.
    pub start_errors: Arc<BTreeMap<String, String>>,
    /// Health of the launched units with `[X-Service]`.
    pub reports: Arc<BTreeMap<String, HealthReport>>,
}

/// Kind of unit job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum JobKind {
    Unload,
    Stop,
    Start,
}

#[derive(Debug)]
struct FinishedJob {
    unit: String,
    kind: JobKind,
    result: Result<(), UnitError>,
}

/// Attempts to start a refused unit.
#[derive(Debug)]
struct Refused {
    backoff: Backoff,
    /// `None` during an attempt.
    next: Option<Instant>,
}

/// Reconciles systemd with the registry.
#[derive(Debug)]
pub struct Agent {
    context: AgentContext,
    tasks: Tasks,
    loaded_units: watch::Sender<LoadedUnits>,
    loaded: BTreeMap<String, LoadedUnit>,
    adopted: bool,
    /// Units that ran when they were adopted, until the monitor knows them.
    ran_before: BTreeSet<String>,
    /// Units with a stop or unload job.
    stopping: BTreeSet<String>,
    /// Signals to the last job of each unit that another one has begun.
    last_jobs: BTreeMap<String, CancellationToken>,
    /// Units whose last job failed, and the time of the next attempt.
    retry_at: BTreeMap<String, Instant>,
    /// Units that systemd refused to start, such as for a missing dependency. They count as launched.
    refused: BTreeMap<String, Refused>,
    start_errors: BTreeMap<String, String>,
    gate: Gate,
    /// Reasons of the units that wait for their data.
    waits: BTreeMap<String, String>,
    /// Images in the drop-ins of the loaded units.
    images: BTreeMap<String, Option<String>>,
    reload_due: bool,
    /// Number of units that were unloaded since the last reload. systemd may still remember them.
    unloads: usize,
    folder_check_due: bool,
    finished: (mpsc::Sender<FinishedJob>, mpsc::Receiver<FinishedJob>),
}

impl Agent {
    /// Returns an agent that runs jobs in `tasks` and sends the loaded units to `loaded_units`.
    pub fn new(
        context: AgentContext,
        loaded_units: watch::Sender<LoadedUnits>,
        tasks: &Tasks,
    ) -> Self {
        Self {
            gate: Gate::new(DataFolder::below(&context.drop_ins.run)),
            context,
            tasks: tasks.clone(),
            loaded_units,
            loaded: BTreeMap::new(),
            adopted: false,
            ran_before: BTreeSet::new(),
            stopping: BTreeSet::new(),
            last_jobs: BTreeMap::new(),
            retry_at: BTreeMap::new(),
            refused: BTreeMap::new(),
            start_errors: BTreeMap::new(),
            waits: BTreeMap::new(),
            images: BTreeMap::new(),
            reload_due: false,
            unloads: 0,
            folder_check_due: false,
            finished: mpsc::channel(FINISHED_MAX),
        }
    }

    /// Reconciles until `stop`, then returns the agent for [`Agent::purge`].
    pub async fn run(mut self, stop: CancellationToken) -> Self {
        let mut revision = 0;
        let mut health = self.context.view.health();
        let mut every = tokio::time::interval(POLL_INTERVAL);
        loop {
            let is_live = health.borrow().live();
            let next_retry =
                self.refused.values().filter_map(|retry| retry.next.filter(|_| is_live));
            let next_retry = next_retry.chain(self.retry_at.values().copied());
            let next_retry = next_retry.chain(self.gate.opens_at()).min();
            tokio::select! {
                biased;
                () = stop.cancelled() => return self,
                Some(finished) = self.finished.1.recv() => self.finish(finished),
                () = self.context.view.machine_changed(&self.context.me.id, &mut revision) => {}
                Ok(()) = health.changed() => {}
                () = until(next_retry) => {}
                _ = every.tick() => self.folder_check_due = true,
            }
            self.retry_at.retain(|_, at| *at > Instant::now());
            while let Ok(finished) = self.finished.1.try_recv() {
                self.finish(finished);
            }
            if health.borrow().live() {
                self.reconcile().await;
                pause_after_round(self.loaded.len()).await;
            }
        }
    }

    /// Stops and unloads all units, with retries. Returns the unloaded ones.
    pub async fn purge(&mut self) -> Vec<String> {
        if !self.adopted {
            self.adopt().await;
        }
        let units: Vec<String> = self.loaded.keys().cloned().collect();
        let end = Instant::now() + PURGE_MAX;
        loop {
            let unload = self.loaded.keys().map(|unit| unload(&self.context, unit));
            let results = futures_util::future::join_all(unload).await;
            let names: Vec<String> = self.loaded.keys().cloned().collect();
            for (unit, result) in names.into_iter().zip(results) {
                self.finish(FinishedJob { unit, kind: JobKind::Unload, result });
            }
            self.reload_due |= self.unloads > 0;
            self.reload_if_due().await;
            if self.loaded.is_empty() || Instant::now() > end {
                break;
            }
            tokio::time::sleep(PURGE_INTERVAL).await;
        }
        units.into_iter().filter(|unit| !self.loaded.contains_key(unit)).collect()
    }

    async fn reconcile(&mut self) {
        if !self.adopted {
            self.adopt().await;
        }
        if !self.adopted {
            return;
        }
        let desired = self.context.view.read(|cluster| {
            let me = registered(cluster, &self.context.me);
            plan::desired(cluster, &me)
        });
        if std::mem::take(&mut self.folder_check_due) {
            self.forget_units_without_files(&desired);
            self.forget_fenced_starts(&desired).await;
            // A reload for each unit would hold up the other starts and stops of a deploy.
            self.reload_due |= self.unloads > 0 && self.stopping.is_empty();
        }

        let grace_end = self.context.view.health().borrow().grace_end;
        self.gate.update(&desired, &self.loaded, grace_end);
        self.waits.clear();
        self.update_drop_ins(&desired);
        self.reload_if_due().await;

        for task in plan::plan(&desired, &self.loaded) {
            self.execute(task, &desired).await;
        }
        self.reload_if_due().await;
        self.retry_refused_units();
        self.watch_services(&desired);
        self.send_loaded_units();
    }

    /// Gives loaded units the images that were recorded after their load, or before this daemon.
    fn update_drop_ins(&mut self, desired: &DesiredUnits) {
        for (name, wanted) in &desired.units {
            let is_loaded = self.loaded.get(name).is_some_and(|own| own.hash == wanted.unit.hash);
            if !is_loaded || !self.is_idle(name) || self.images.get(name) == Some(&wanted.image) {
                continue;
            }

            match self.context.drop_ins.declare(&wanted.unit, wanted.image.as_deref()) {
                Ok(has_changed) => {
                    self.reload_due |= has_changed;
                    self.images.insert(name.clone(), wanted.image.clone());
                }
                Err(error) => tracing::warn!(unit = %name, why = %chain(&error), "no drop-in"),
            }
        }
    }

    fn watch_services(&mut self, desired: &DesiredUnits) {
        let ran_before = std::mem::take(&mut self.ran_before);
        for (name, wanted) in
            desired.units.iter().filter(|(_, wanted)| wanted.unit.service.is_some())
        {
            if let Some(loaded) = self
                .loaded
                .get(name)
                .filter(|loaded| loaded.launched && loaded.hash == wanted.unit.hash)
            {
                let error = self.start_errors.get(name).cloned();
                let launch =
                    Launch { is_hidden: wanted.is_hidden, has_started: loaded.has_started, error };
                let past = match (ran_before.contains(name), wanted.is_proven) {
                    (true, _) => Past::Adopted,
                    (false, true) => Past::ProvenVersion,
                    (false, false) => Past::None,
                };
                self.context.monitor.watch(&wanted.unit, launch, past);
            }
        }
    }

    /// Forgets desired units whose file was removed, so that the plan loads them again. None is stopped.
    fn forget_units_without_files(&mut self, desired: &DesiredUnits) {
        for (name, wanted) in &desired.units {
            let is_settled = |loaded: &LoadedUnit| {
                (loaded.hash, loaded.launched) == (wanted.unit.hash, wanted.launched)
            };
            if self.loaded.get(name).is_some_and(is_settled)
                && self.is_idle(name)
                && !self.context.folder.file(&wanted.unit.name).exists()
            {
                tracing::warn!(unit = %name, "unit file is missing; writing it again");
                self.loaded.remove(name);
                // systemd may remember the unit as missing.
                self.reload_due = true;
            }
        }
    }

    /// Forgets the start of the units that their fences have stopped, so that the plan starts them again.
    async fn forget_fenced_starts(&mut self, desired: &DesiredUnits) {
        for unit in self.context.fences.tripped().await {
            let Some(wanted) = desired.units.get(&unit).filter(|wanted| wanted.launched) else {
                continue;
            };
            // The start of a job ends with its work.
            let is_job = wanted.unit.is(|options| options.is_job);
            let loaded = self.loaded.get_mut(&unit);
            if let Some(loaded) = loaded.filter(|it| it.launched && !(is_job && it.has_started)) {
                tracing::warn!(%unit, "unit was fenced; starting it again");
                loaded.launched = false;
            }
        }
    }

    fn retry_refused_units(&mut self) {
        let is_launched = |unit: &str| self.loaded.get(unit).is_some_and(|loaded| loaded.launched);
        self.refused.retain(|unit, _| is_launched(unit));
        self.start_errors.retain(|unit, _| is_launched(unit));
        let now = Instant::now();
        let due = self.refused.iter_mut().filter_map(|(unit, refused)| {
            refused.next.take_if(|next| *next <= now).map(|_| unit.clone())
        });
        for unit in due.collect::<Vec<_>>() {
            self.start_job(unit, JobKind::Start);
        }
    }

    async fn execute(&mut self, task: UnitTask, desired: &DesiredUnits) {
        match task {
            UnitTask::Unload(unit) => self.start_job(unit, JobKind::Unload),
            UnitTask::Load(unit) => {
                let wanted = desired.units.get(unit.name.as_str());
                self.load(&unit, wanted.and_then(|wanted| wanted.image.clone())).await;
            }
            UnitTask::Reload => self.reload_if_due().await,
            UnitTask::Stop(unit) => self.start_job(unit, JobKind::Stop),
            UnitTask::Start(unit) => self.start(unit, desired).await,
        }
    }

    async fn start(&mut self, name: String, desired: &DesiredUnits) {
        let is_loaded =
            |unit: &&Unit| self.loaded.get(&name).is_some_and(|own| own.hash == unit.hash);
        let wanted = desired.units.get(&name).map(|wanted| &*wanted.unit);
        let Some(unit) = wanted.filter(is_loaded).filter(|unit| !self.has_writer(unit)) else {
            return;
        };

        self.forget_failure(&name).await;
        match self.gate.obstacle(unit, desired) {
            None => self.start_job(name, JobKind::Start),
            Some(why) => self.waits.extend((!why.is_empty()).then_some((name, why))),
        }
    }

    /// Returns `true` if a unit has data that an earlier instance may still write.
    fn has_writer(&self, unit: &Unit) -> bool {
        let kind = format!("{}@", unit.name.prefix());
        unit.data().next().is_some() && self.stopping.iter().any(|other| other.starts_with(&kind))
    }

    /// Resets an earlier failure, which clients would take for one of the next start.
    async fn forget_failure(&self, unit: &str) {
        if let Ok(name) = base::systemd::UnitName::parse(unit) {
            self.context.systemd.reset_failed(&name).await.ok();
        }
    }

    fn is_idle(&self, unit: &str) -> bool {
        !self.stopping.contains(unit) && !self.retry_at.contains_key(unit)
    }

    async fn load(&mut self, unit: &Arc<Unit>, image: Option<String>) {
        let name = unit.name.to_string();
        if !self.is_idle(&name) || self.loaded.contains_key(&name) {
            return;
        }
        match load(&self.context, unit, image.as_deref()).await {
            Ok(loaded) => {
                tracing::info!(unit = %name, hash = %unit.hash.short(), "unit loaded");
                self.images.insert(name.clone(), image);
                self.loaded.insert(
                    name,
                    LoadedUnit { hash: unit.hash, launched: false, has_started: false },
                );
                self.reload_due |= loaded == Reload::Needed;
                // This may be the unit that others require.
                for (unit, refused) in &mut self.refused {
                    refused.next = refused.next.map(|_| Instant::now());
                    self.start_errors.remove(unit);
                }
            }
            Err(error) => {
                tracing::error!(unit = %name, why = %chain(&error), "unit not loaded");
                self.retry_at.insert(name, Instant::now() + POLL_INTERVAL);
            }
        }
    }

    fn start_job(&mut self, unit: String, kind: JobKind) {
        if !self.is_idle(&unit) {
            return;
        }
        let Some(loaded) = self.loaded.get_mut(&unit) else { return };
        loaded.launched = kind == JobKind::Start;
        loaded.has_started = false;
        let overtaken = CancellationToken::new();
        if let Some(earlier) = self.last_jobs.insert(unit.clone(), overtaken.clone()) {
            earlier.cancel();
        }
        if kind != JobKind::Start {
            // A stop may interrupt a start, but nothing may interrupt a stop.
            self.stopping.insert(unit.clone());
        }
        let context = self.context.clone();
        let finished = self.finished.0.clone();
        self.tasks.spawn("unit-job", |stop| async move {
            let doing = async {
                match kind {
                    JobKind::Unload => unload(&context, &unit).await,
                    JobKind::Stop => job(&context, Verb::Stop, "stop", &unit).await,
                    JobKind::Start => start(&context, &unit, &overtaken).await,
                }
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                result = doing => {
                    let job = FinishedJob { unit: unit.clone(), kind, result };
                    drop(finished.send(job).await);
                }
            }
        });
    }

    fn finish(&mut self, finished: FinishedJob) {
        let FinishedJob { unit, kind, result } = finished;
        if kind != JobKind::Start {
            self.stopping.remove(&unit);
        }
        if let Some(loaded) = self.loaded.get_mut(&unit).filter(|_| kind == JobKind::Start) {
            loaded.has_started = loaded.launched && result.is_ok();
        }
        let refused = self.refused.remove(&unit);
        match result.as_ref().err().filter(|_| kind == JobKind::Start).and_then(reasons::of_start) {
            Some(reason) => self.start_errors.insert(unit.clone(), reason),
            None => self.start_errors.remove(&unit),
        };
        match (kind, result) {
            (JobKind::Unload, Ok(())) => {
                tracing::info!(%unit, "unit unloaded");
                self.loaded.remove(&unit);
                self.images.remove(&unit);
                self.last_jobs.remove(&unit);
                self.unloads += 1;
            }
            (JobKind::Start | JobKind::Stop, Ok(())) => tracing::debug!(%unit, ?kind, "job done"),
            (
                JobKind::Start,
                Err(UnitError::Systemd { source: SystemdError::Job { result, .. }, .. }),
            ) => {
                tracing::info!(%unit, %result, "unit did not start; restarts are up to systemd");
            }
            (JobKind::Start, Err(error)) => {
                tracing::warn!(%unit, why = %chain(&error), "unit not started; retrying");
                // systemd notices a new file by the time of its directory, which may not have changed.
                self.reload_due |= refused.is_none();
                let first = Backoff::new(RETRY_DELAY, REFUSED_DELAY_MAX);
                let mut backoff = refused.map_or(first, |refused| refused.backoff);
                let next = Some(Instant::now() + backoff.next_wait());
                self.refused.insert(unit, Refused { backoff, next });
            }
            (_, Err(error)) => {
                tracing::warn!(%unit, why = %chain(&error), "unit job failed; retrying");
                if let Some(loaded) = self.loaded.get_mut(&unit) {
                    loaded.launched = kind == JobKind::Stop;
                }
                self.retry_at.insert(unit, Instant::now() + RETRY_DELAY);
            }
        }
    }

    async fn reload_if_due(&mut self) {
        if !self.reload_due {
            return;
        }
        match self.context.systemd.daemon_reload().await {
            Ok(()) => (self.reload_due, self.unloads) = (false, 0),
            Err(error) => tracing::warn!(why = %chain(&error), "daemon-reload failed; retrying"),
        }
    }

    /// Takes over the units of an earlier daemon without stopping them.
    async fn adopt(&mut self) {
        let found = match self.context.folder.list() {
            Ok(found) => found,
            Err(error) => {
                tracing::error!(why = %chain(&error), "the unit directory cannot be read");
                return;
            }
        };
        let names: Vec<_> =
            found.iter().filter_map(|(name, _)| to_systemd_name(name).ok()).collect();
        let states = match self.context.systemd.states(&names).await {
            Ok(states) => states,
            Err(error) => {
                tracing::warn!(why = %chain(&error), "cannot read unit states; retrying");
                return;
            }
        };
        let units =
            found.iter().map(|(name, file)| Unit::new(name.clone(), Arc::new(file.clone())));
        if let Err(error) = self.context.networks.adopt(units) {
            tracing::warn!(why = %chain(&error), "cannot adopt isolated containers; retrying");
            return;
        }
        for (name, file) in found {
            let state = to_systemd_name(&name).ok().and_then(|name| states.get(&name));
            let runs = state.is_some_and(|state| {
                matches!(state.active.as_str(), "active" | "activating" | "reloading")
            });
            let in_memory = state.is_some_and(|state| state.load != "not-found");
            if !in_memory
                && self.context.systemd.link(&self.context.folder.file(&name)).await.is_ok()
            {
                self.reload_due = true;
            }
            let AgentContext { registry, me, .. } = &self.context;
            let launched = runs || (in_memory && registry.is_launched(name.as_str(), &me.id).await);
            tracing::info!(unit = %name, launched, "unit of an earlier run adopted");
            self.context.fences.hold(name.as_str());
            self.ran_before.extend(runs.then(|| name.to_string()));
            self.loaded.insert(
                name.to_string(),
                LoadedUnit { hash: file.hash(), launched, has_started: launched },
            );
        }
        self.adopted = true;
        // The publisher waits for this first message, even if there are no units.
        self.loaded_units.send_modify(|sent| sent.units = Arc::new(self.loaded.clone()));
    }

    fn send_loaded_units(&self) {
        let mut start_errors = self.start_errors.clone();
        start_errors.extend(self.waits.clone());

        self.loaded_units.send_if_modified(|published| {
            let changed =
                *published.units != self.loaded || *published.start_errors != start_errors;
            if changed {
                published.units = Arc::new(self.loaded.clone());
                published.start_errors = Arc::new(start_errors);
            }
            changed
        });
    }
}

/// Waits until `moment`, or forever if there is none.
async fn until(moment: Option<Instant>) {
    match moment {
        Some(moment) => tokio::time::sleep_until(moment).await,
        None => std::future::pending().await,
    }
}

/// Returns this machine with its dynamic metadata.
fn registered(cluster: &Cluster, me: &MachineObject) -> MachineObject {
    cluster.machines().get(&me.id).cloned().unwrap_or_else(|| {
        let none = BTreeMap::new();
        me.clone().with_metadata(cluster.dynamic_metadata(&me.id).unwrap_or(&none))
    })
}
