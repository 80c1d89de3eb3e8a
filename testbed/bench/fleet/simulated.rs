//! Whole daemons in this process, with a simulated systemd each, on a real store.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use ::fleet::daemon::config;
use ::fleet::daemon::context::{Context, connect_through};
use ::fleet::daemon::run;
use ::fleet::daemon::services::directory::Directory;
use ::fleet_api::client::{FleetClient, StateFilter};
use ::fleet_api::wire::{JobState, UnitOption, api};
use base::http::client::HttpClient;
use base::net::{Address, Net as _, TokioNet};
use base::systemd::{Change, MemorySystemd, Systemd as _, UnitName};
use base::tasks::Tasks;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use testbed::error::LabError;
use testbed::process::Program;
use testbed::{fleet, wait};
use tokio::runtime::Runtime;

use crate::etcd::work::float;
use crate::figures::Figures;
use crate::fleet::deploy::Checks;
use crate::fleet::{LIMIT, Site, TTL, failed};
use crate::runtime;

/// Clients that submit units at the same time.
const CLIENTS: usize = 4;

/// Units that have become active, with the time.
pub(super) type Activations = mpsc::Sender<(String, Instant)>;

/// Reports each unit of a machine that becomes active.
pub(super) async fn report(systemd: MemorySystemd, activations: Activations) -> Option<()> {
    // Units may have started before this task.
    let mut changes = stream::iter([Change::Overrun]).chain(systemd.changes().await.ok()?);
    loop {
        let states = match changes.next().await? {
            Change::Overrun => systemd.list().await.ok()?,
            Change::Unit(unit) => {
                let state =
                    systemd.states(&[UnitName::parse(&unit).ok()?]).await.ok()?.pop_first()?.1;
                [(unit, state)].into()
            }
        };
        for (unit, _) in states.into_iter().filter(|(_, state)| state.active == "active") {
            activations.send((unit, Instant::now())).ok()?;
        }
    }
}

/// Waits until so many units have become active, and returns the times.
pub(super) fn activated(
    activations: &mpsc::Receiver<(String, Instant)>,
    count: usize,
) -> Result<BTreeMap<String, Instant>, LabError> {
    let mut times = BTreeMap::new();
    while times.len() < count {
        let (unit, at) = activations.recv_timeout(LIMIT).map_err(failed)?;
        times.entry(unit).or_insert(at);
    }
    Ok(times)
}

pub(super) struct Cluster {
    pub(super) checks: Arc<Checks>,
    pub(super) directories: Vec<Arc<Directory>>,
    /// Dropping a runtime is the crash of its machine. The first one leads.
    machines: Vec<(Runtime, MemorySystemd)>,
    activations: mpsc::Receiver<(String, Instant)>,
    pub(super) client: FleetClient,
    pub(super) clients: Runtime,
    site: Site,
}

impl Cluster {
    pub(super) fn start(count: usize) -> Result<Self, LabError> {
        let (site, (sender, activations)) = (Site::start()?, mpsc::channel());
        let mut machines = Vec::new();
        let (checks, directories) =
            (Arc::<Checks>::default(), (0..count).map(|_| Arc::default()).collect::<Vec<_>>());
        for (number, directory) in directories.iter().enumerate() {
            let id = &format!("m{}", number + 1);
            machines.push(machine(&site, id, sender.clone(), (&checks, directory))?);
            for key in [&format!("machines/{id}/object"), "lease/engine-leader"] {
                wait::until(key, LIMIT, || site.member.value(&format!("{}/{key}", fleet::PREFIX)))?;
            }
        }
        let url =
            format!("unix://{}/m3.sock", site.run.path().display()).parse().map_err(failed)?;
        let client = FleetClient::new(HttpClient::new(Arc::new(TokioNet::default())), url, LIMIT);
        Ok(Self { checks, directories, machines, activations, client, clients: runtime()?, site })
    }

    /// Starts units, and waits until the API lists them as active. Returns the time from the request to the
    /// start for each, sorted.
    fn launch(&self, count: usize) -> Result<Vec<Duration>, LabError> {
        let requests = stream::iter(0..count).map(|number| async move {
            let unit = api::Unit {
                name: format!("web@{number}.service"),
                options: vec![UnitOption::new("Service", "ExecStart", "/web")],
                desired_state: Some(JobState::Launched),
                ..api::Unit::default()
            };
            let sent = Instant::now();
            self.client.put_unit(&unit).await.map(|()| (unit.name, sent))
        });
        let sent: Vec<_> = self
            .clients
            .block_on(requests.buffer_unordered(CLIENTS).try_collect())
            .map_err(failed)?;
        let started = activated(&self.activations, count)?;
        self.wait_until_listed(count)?;
        let mut times: Vec<_> = sent.iter().map(|(unit, at)| started[unit] - *at).collect();
        times.sort();
        Ok(times)
    }

    fn wait_until_listed(&self, count: usize) -> Result<(), LabError> {
        Ok(wait::until("all states", LIMIT, || {
            let states =
                self.clients.block_on(self.client.states(StateFilter::All)).unwrap_or_default();
            let active = states.iter().filter(|it| it.systemd_active_state == "active").count();
            if active == count { Ok(()) } else { Err(active) }
        })?)
    }
}

fn machine(
    site: &Site,
    id: &str,
    activations: Activations,
    (checks, directory): (&Arc<Checks>, &Arc<Directory>),
) -> Result<(Runtime, MemorySystemd), LabError> {
    let (runtime, tasks, net) = (runtime()?, Tasks::default(), Arc::new(TokioNet::default()));
    let folder = site.run.path().join(id);
    let settings = format!("etcd_servers={}\nunits_directory={}", site.url(), folder.display());
    let (config, _) = config::read(Some((id, &settings)), &BTreeMap::new()).map_err(failed)?;
    let incoming = runtime
        .block_on(net.bind(&Address::Unix(folder.with_extension("sock"))))
        .map_err(failed)?;
    let systemd = MemorySystemd::below(&tasks, &folder);
    let context = Context {
        checker: checks.clone(),
        directory: directory.clone(),
        ..Context::new(
            connect_through(net),
            Arc::new(systemd.clone()),
            id.to_owned(),
            id.to_owned(),
        )
    };
    runtime.spawn(report(systemd.clone(), activations));
    runtime.spawn(async move {
        let (_control, messages) = tokio::sync::mpsc::channel(1);
        run::run(config, context, vec![incoming], messages, tasks).await;
    });
    Ok((runtime, systemd))
}

pub(super) fn start(units: usize, figures: &mut Figures) -> Result<(), LabError> {
    let (cluster, begun) = (Cluster::start(3)?, Instant::now());
    let times = cluster.launch(units)?;
    figures.add(
        &format!("3 machines, {units} units, all running"),
        "s",
        Some(10.0),
        begun.elapsed().as_secs_f64(),
    );
    figures.add(
        "p99 of their starts",
        "ms",
        Some(2_000.0),
        times[units * 99 / 100].as_secs_f64() * 1e3,
    );
    Ok(())
}

pub(super) fn list(units: usize, figures: &mut Figures) -> Result<(), LabError> {
    let cluster = Cluster::start(3)?;
    cluster.launch(units)?;
    let fleetctl = Program::new(testbed::binary()).args(["fleetctl", "list-units", "--endpoint"]);
    let begun = Instant::now();
    let lines = fleetctl.arg(cluster.client.endpoint().to_string()).run(LIMIT)?.lines().count();
    figures.add(
        &format!("list-units of {}", lines - 1),
        "ms",
        Some(100.0),
        begun.elapsed().as_secs_f64() * 1e3,
    );
    Ok(())
}

pub(super) fn outage(figures: &mut Figures) -> Result<(), LabError> {
    const UNITS: usize = 300;
    let mut cluster = Cluster::start(3)?;
    cluster.launch(UNITS)?;
    cluster.site.member.kill();
    cluster.clients.block_on(async { tokio::time::sleep(Duration::from_mins(5)).await });
    cluster.site.member.start_healthy()?;
    cluster.clients.block_on(async { tokio::time::sleep(TTL).await });
    cluster.wait_until_listed(UNITS)?;
    let calls = cluster.machines.iter().flat_map(|(_, systemd)| systemd.log());
    let jobs = calls.filter(|call| call.starts_with("start ") || call.starts_with("stop ")).count();
    figures.add(
        "5 minutes without the store: starts and stops",
        "",
        Some(0.0),
        float(jobs - UNITS),
    );
    Ok(())
}

/// The worst case: the leader has the unit, and dies just after it has renewed its registration.
pub(super) fn crash(figures: &mut Figures) -> Result<(), LabError> {
    let mut cluster = Cluster::start(3)?;
    cluster.launch(1)?;
    let path = format!("/v2/keys{}/machines/m1/object", fleet::PREFIX);
    let index = || cluster.site.member.json(&path).map(|it| it["node"]["modifiedIndex"].clone());
    let before = index()?;
    wait::until_exactly("a renewal", LIMIT, || {
        index().ok().filter(|it| *it != before).ok_or("none")
    })?;
    let begun = Instant::now();
    cluster.machines.remove(0);
    cluster.activations.try_iter().count();
    activated(&cluster.activations, 1)?;
    let beyond = begun.elapsed().saturating_sub(TTL).as_secs_f64() * 1e3;
    figures.add("crash until the unit runs elsewhere, beyond the TTL", "ms", Some(1_000.0), beyond);
    Ok(())
}
