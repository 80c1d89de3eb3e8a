//! Watches the launched units with `[X-Service]` on this machine: checks them, lists the healthy ones in the
//! [`Directory`], and restarts the broken ones. It continues while the store is unreachable.
//!
//! A unit is listed before its state says `healthy`, so the engine never counts one that clients cannot find.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::daemon::agent::LoadedUnits;
use crate::daemon::agent::reasons::shortened;
use crate::daemon::agent::secrets::SecretFolder;
use crate::daemon::agent::unit_jobs::to_systemd_name;
use crate::daemon::cluster::Cluster;
use crate::daemon::job::Unit;
use crate::daemon::registry::RegistryClient;
use crate::daemon::services::checks::{Checker, Container};
use crate::daemon::services::directory::{self, Directory, Entry, Place};
use crate::daemon::services::health::{Past, Seen, Tracker};
pub use crate::daemon::services::life::Launch;
use crate::daemon::services::life::Life;
use base::clock::Clock;
use base::systemd::{Systemd, UnitName};
use base::tasks::Tasks;
use fleet_api::wire::ServiceOptions;
use fleet_api::wire::container_check::IMAGE_FAILS;
use fleet_api::wire::registry::{HealthReport, Starts};
use fleet_api::wire::service::REQUESTS_TIME_MAX;
use fleet_api::wire::service_api::Condition;
use fleet_api::wire::stack::CONTAINER;
use rpc::balancers;
use rpc::keys::KeysFailure;

/// Time between two looks at the load balancers.
const REQUESTS_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two looks for the container of a unit that starts. Few of them reach Docker.
const CONTAINER_INTERVAL: Duration = Duration::from_millis(100);

/// Services that the monitor uses.
#[derive(Debug)]
pub struct MonitorContext {
    /// Id of this machine.
    pub machine: String,
    pub address: watch::Receiver<String>,
    /// Writes the lists.
    pub registry: RegistryClient,
    /// This machine's copy of them.
    pub directory: Arc<Directory>,
    pub systemd: Arc<dyn Systemd>,
    pub checker: Arc<dyn Checker>,
    pub secrets: SecretFolder,
    /// Receives the reports.
    pub loaded_units: watch::Sender<LoadedUnits>,
    pub clock: Arc<dyn Clock>,
}

/// Instance as the history of the machine needs it.
#[derive(Debug)]
pub struct WatchedInstance {
    pub unit: fleet_api::wire::UnitName,
    /// Name that its container has, if it has one.
    pub container: String,
    /// Number of those that this monitor has seen.
    pub restarts: u32,
}

/// List in which a unit stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum List {
    Healthy,
    /// See [`directory::unhealthy`].
    Unhealthy,
}

/// Unit that is watched.
#[derive(Debug)]
struct Watched {
    unit: Arc<Unit>,
    options: ServiceOptions,
    launch: watch::Sender<Launch>,
    /// Last address of its container.
    container: Mutex<Option<IpAddr>>,
    /// Starts that an earlier daemon has reported, if that has left it running.
    adopted: Option<Starts>,
    /// Number of those that this one has seen, and the Unix time of the last.
    starts: Mutex<(u32, u64)>,
    stop: CancellationToken,
    /// Held while the unit's entry and report are written.
    turn: tokio::sync::Mutex<()>,
}

/// Watches units.
#[derive(Debug)]
pub struct Monitor {
    context: MonitorContext,
    tasks: Tasks,
    watched: Mutex<BTreeMap<String, Arc<Watched>>>,
}

impl Monitor {
    /// Returns a monitor that works in `tasks`.
    pub fn new(context: MonitorContext, tasks: &Tasks) -> Arc<Self> {
        Arc::new(Self { context, tasks: tasks.clone(), watched: Mutex::default() })
    }

    /// Begins to watch a unit, or updates what is known of it.
    pub fn watch(self: &Arc<Self>, unit: &Arc<Unit>, launch: Launch, past: Past) {
        let (Some(options), Ok(name)) = (unit.service.as_deref(), to_systemd_name(&unit.name))
        else {
            return;
        };
        if let Some(watched) = self.watched.lock().get(name.as_str()) {
            watched
                .launch
                .send_if_modified(|known| std::mem::replace(known, launch.clone()) != launch);
            return;
        }
        let reported = |cluster: &Cluster| {
            Some(cluster.state(name.as_str(), &self.context.machine)?.health.as_ref()?.starts)
        };
        let adopted = (past == Past::Adopted).then(|| self.context.registry.view().read(reported));
        let watched = Arc::new(Watched {
            adopted: adopted.map(Option::unwrap_or_default),
            starts: Mutex::default(),
            unit: unit.clone(),
            options: options.clone(),
            launch: watch::Sender::new(launch),
            container: Mutex::default(),
            stop: CancellationToken::new(),
            turn: tokio::sync::Mutex::default(),
        });
        self.watched.lock().insert(name.to_string(), watched.clone());
        let tracker = Tracker::new(options.clone(), past, Instant::now());
        let starts = watched.adopted.unwrap_or_default();
        self.report(name.as_str(), Some(HealthReport { starts, ..tracker.report().clone() }));
        let monitor = self.clone();
        self.tasks.spawn_until_stopped("monitor", async move {
            watched.stop.run_until_cancelled(monitor.run(&watched, &name, tracker)).await;
        });
    }

    pub fn instances(&self) -> Vec<WatchedInstance> {
        let instance = |watched: &Arc<Watched>| {
            let unit = watched.unit.name.clone();
            let container =
                watched.options.container.clone().unwrap_or_else(|| unit.expand(CONTAINER));
            WatchedInstance { unit, container, restarts: watched.starts.lock().0.saturating_sub(1) }
        };
        self.watched.lock().values().map(instance).collect()
    }

    fn starts(&self, watched: &Watched, life: &Life<'_>) -> Starts {
        let mut seen = watched.starts.lock();
        if seen.0 != life.starts {
            let ago = life.started_at.map_or_default(|at| at.elapsed().as_secs());
            *seen = (life.starts, self.context.clock.now().as_secs().saturating_sub(ago));
        }

        let first = watched.adopted.filter(|_| life.starts == 1);
        let started_at = first.map_or(Some(seen.1), |adopted| adopted.started_at);
        let earlier = watched.adopted.and_then(|adopted| adopted.restarts).unwrap_or(0);
        Starts {
            started_at: started_at.filter(|_| life.started_at.is_some()),
            restarts: Some(earlier + life.starts.saturating_sub(1)),
        }
    }

    /// Takes a unit off the lists, and gives its clients time to notice. It may be stopped afterwards.
    pub async fn leave(&self, unit: &str) {
        let Some(watched) = self.watched.lock().remove(unit) else { return };
        let turn = watched.turn.lock().await;
        watched.stop.cancel();
        drop(turn);
        let was_listed = self.own_entry(&self.place(&watched.unit, List::Healthy)).is_some();
        // The leader removes an entry that stays.
        self.list(&watched, None).await.ok();
        self.report(unit, None);
        if was_listed {
            sleep(watched.options.stop_after).await;
        }
        if timeout(REQUESTS_TIME_MAX, self.requests_end(&watched)).await.is_err() {
            tracing::warn!(unit, "a load balancer still has requests; stopping anyway");
        }
    }

    /// Waits until no load balancer uses an instance. Without the store nobody can tell.
    async fn requests_end(&self, watched: &Watched) {
        if !watched.options.is_routed() {
            return;
        }

        let registry = &self.context.registry;
        let host = self.host(watched);
        let ports = watched.options.routed_ports().into_iter();
        let addresses: Vec<_> = ports.map(|port| balancers::address(&host, port)).collect();
        while registry.is_live() && registry.is_balanced(&addresses).await.unwrap_or(true) {
            sleep(REQUESTS_INTERVAL).await;
        }
    }

    async fn run(&self, watched: &Watched, name: &UnitName, mut tracker: Tracker) {
        let systemd = &*self.context.systemd;
        let mut life = Life::new(
            systemd,
            name,
            &watched.unit.file,
            &watched.options,
            watched.launch.subscribe(),
        );
        let mut trouble = life.trouble().await;
        let mut last = None;
        loop {
            let seen = if let Some(seen) = trouble {
                seen
            } else {
                tokio::select! {
                    biased;
                    checked = self.check_unpaused(watched, &mut last) => checked.map_or_else(Seen::Fails, |()| Seen::Passes),
                    seen = life.next_trouble() => seen,
                }
            };
            let is_active = matches!(seen, Seen::Passes | Seen::Fails(_));
            let served = tracker.serves() && !matches!(seen, Seen::Ending | Seen::Done);
            let needs_restart = tracker.observe(seen, Instant::now());
            // Without the store, a fence stops its unit, and the unit's own services may be out of reach.
            if !self.context.registry.is_live() {
                tracker.excuse();
            }
            if served && !tracker.serves() {
                tracing::warn!(unit = %name, why = tracker.report().last_failure, "unit gets no more clients");
            }
            last = last.filter(|_| is_active && !needs_restart);
            // Docker gives the address of a container that is gone to the next one.
            let is_gone = watched.options.container.is_some() && last.is_none();
            let listing = if tracker.serves() && !(is_gone && watched.options.has_peers) {
                Some(List::Healthy)
            } else {
                let has_names = !watched.options.names.is_empty();
                (tracker.is_last_resort() && has_names && !is_gone).then_some(List::Unhealthy)
            };
            let report =
                HealthReport { starts: self.starts(watched, &life), ..tracker.report().clone() };
            self.publish(watched, report, listing).await;
            // Without its secrets, the agent is still trying to start it, and reports why it cannot.
            if needs_restart && self.context.secrets.has_values(&name.to_string()) {
                tracing::warn!(unit = %name, why = tracker.report().last_failure, "unit is not healthy; restarting");
                // The next look shows the result.
                timeout(watched.options.healthy_within, life.restart()).await.ok();
            }
            let awaits_container =
                is_gone && is_active && tracker.report().condition == Condition::Starting;
            tokio::select! {
                biased;
                () = life.changed() => {}
                () = sleep(CONTAINER_INTERVAL), if awaits_container => {}
                () = sleep_until(tracker.next_look(Instant::now())) => {}
            }
            trouble = life.trouble_unless_known().await;
        }
    }

    /// Repeats a check that has failed while a backup had frozen the unit.
    async fn check_unpaused(
        &self,
        watched: &Watched,
        last: &mut Option<Container>,
    ) -> Result<(), String> {
        loop {
            let began = Instant::now();
            let checked = self.check(watched, last).await;
            if checked.is_ok() || !self.context.checker.was_paused(&watched.unit, began.elapsed()) {
                return checked;
            }
            sleep(watched.options.interval).await;
        }
    }

    /// Checks an active unit. `last` is Docker's last answer since the start of the unit.
    async fn check(&self, watched: &Watched, last: &mut Option<Container>) -> Result<(), String> {
        let (Watched { unit, options, container, .. }, checker) = (watched, &self.context.checker);
        let limit = options.timeout;
        let mut address = None;
        if let Some(name) = &options.container {
            // The last answer does not last, since Docker gives the address of a restarted container to another one.
            // But a Docker that is busy with other containers says nothing about this one.
            if let Ok(answer) = timeout(limit, checker.container(name)).await {
                *last = answer.clone().ok();
                answer.map_err(shortened)?;
            }
            let found =
                last.as_ref().ok_or_else(|| format!("Docker does not answer within {limit:?}"))?;
            address = Some(found.address);
            *container.lock() = address;
            if is_of_docker_alone(found.address) && self.has_other_machines() {
                return Err("other machines cannot reach the container; start flanneld".to_owned());
            }
            if options.check.is_none() && !found.passes {
                return Err(IMAGE_FAILS.to_owned());
            }
        }
        let Some(check) = &options.check else { return Ok(()) };
        let result = timeout(limit, checker.run(unit, check, address)).await;
        result.map_err(|_| format!("the check has no result after {limit:?}"))?.map_err(shortened)
    }

    fn has_other_machines(&self) -> bool {
        let view = self.context.registry.view();
        view.read(|cluster| cluster.feed().is_some() || cluster.machines().len() > 1)
    }

    /// Returns the address at which clients reach a unit.
    fn host(&self, watched: &Watched) -> String {
        let container = watched.container.lock().map(|address| address.to_string());
        container.unwrap_or_else(|| self.context.address.borrow().clone())
    }

    async fn publish(&self, watched: &Watched, mut report: HealthReport, list: Option<List>) {
        let _turn = watched.turn.lock().await;
        let is_hidden = watched.launch.borrow().is_hidden;
        if report.condition == Condition::Healthy && is_hidden {
            report.condition = Condition::Standby;
        }
        let list = list.filter(|_| !is_hidden);
        report.serves_early &= list == Some(List::Healthy);
        if let Err(failure) = self.list(watched, list).await
            && list == Some(List::Healthy)
        {
            (report.condition, report.serves_early) = (Condition::Starting, false);
            report.last_failure = shortened(format!("it cannot be listed: {failure}"));
        }
        self.report(watched.unit.name.as_str(), Some(report));
    }

    /// Puts a unit into one list, and then takes it off the other. So its names lead somewhere all the time.
    async fn list(&self, watched: &Watched, wanted: Option<List>) -> Result<(), KeysFailure> {
        let MonitorContext { registry, machine, .. } = &self.context;
        let mut entry = Entry {
            host: self.host(watched),
            unit: watched.unit.name.to_string(),
            machine: machine.clone(),
            registry: registry.paths().root().to_owned(),
            ..Entry::default()
        };
        if wanted == Some(List::Healthy) {
            entry.port = watched.options.port;
            (entry.route, entry.frontend) = watched.options.frontend.listed();
        }

        let mut result = match wanted {
            Some(list) => self.set_entry(self.place(&watched.unit, list), Some(entry)).await,
            None => Ok(()),
        };
        for other in [List::Healthy, List::Unhealthy].into_iter().filter(|it| Some(*it) != wanted) {
            result = result.and(self.set_entry(self.place(&watched.unit, other), None).await);
        }
        result
    }

    /// Writes or removes an entry of this machine, unless it is right.
    async fn set_entry(&self, place: Place, wanted: Option<Entry>) -> Result<(), KeysFailure> {
        let MonitorContext { registry, directory, .. } = &self.context;
        let own = self.own_entry(&place);
        match (own, wanted) {
            (own, Some(wanted)) if own.as_ref() != Some(&wanted) => {
                registry.list(&place, &wanted).await?;
                directory.set(&place, Some(wanted));
            }
            (Some(own), None) => {
                let removed = registry.unlist(&place, &own).await;
                // Without the store, at least this machine knows. The store's return brings the entry back.
                if removed.is_ok() || !registry.is_live() {
                    directory.set(&place, None);
                }
                removed?;
            }
            _ => {}
        }
        Ok(())
    }

    fn own_entry(&self, place: &Place) -> Option<Entry> {
        self.context.directory.get(place).filter(|entry| entry.machine == self.context.machine)
    }

    fn place(&self, unit: &Unit, list: List) -> Place {
        let (service, instance) = directory::place(unit, &self.context.machine);
        match list {
            List::Healthy => (service, instance),
            List::Unhealthy => (directory::unhealthy(&service), instance),
        }
    }

    fn report(&self, unit: &str, report: Option<HealthReport>) {
        self.context.loaded_units.send_if_modified(|sent| {
            if sent.reports.get(unit) == report.as_ref() {
                return false;
            }
            let reports = Arc::make_mut(&mut sent.reports);
            match report {
                Some(report) => reports.insert(unit.to_owned(), report),
                None => reports.remove(unit),
            };
            true
        });
    }
}

/// Returns `true` for an address of Docker's default network, which each machine has for itself.
fn is_of_docker_alone(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if address.octets()[..3] == [172, 17, 0])
}
