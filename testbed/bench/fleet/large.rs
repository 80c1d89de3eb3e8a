//! The program `fleetd` as the engine of a thousand machines with a hundred units each.
//!
//! The machines are whole daemons in this process, each with its own connections and watches, and a simulated
//! systemd. One more `fleetd` with a hundred units, and no systemd, shows the memory of an agent.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use base::net::TokioNet;
use base::systemd::MemorySystemd;
use base::tasks::Tasks;
use fleet::daemon::agent::presence::LARGE_USAGE_INTERVAL;
use fleet::daemon::config::{self, Config};
use fleet::daemon::context::{Context, connect_through};
use fleet::daemon::job::Unit;
use fleet::daemon::registry::RegistryClient;
use fleet::daemon::run::Daemon;
use fleet::daemon::view::ClusterView;
use fleet_api::wire::registry::DRAIN;
use fleet_api::wire::vitals::{DAEMONS, Usage, Vitals};
use fleet_api::wire::{RegistryPaths, UnitFile};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use testbed::error::LabError;
use testbed::fleet::PREFIX;
use testbed::process::Lifetime;
use testbed::sandbox::Sandbox;
use testbed::{inputs, proc, wait};
use tokio::sync::watch;

use crate::figures::Figures;
use crate::fleet::simulated::{Activations, activated, report};
use crate::fleet::{LIMIT, Site, TTL, failed};
use crate::runtime;

const MACHINES: usize = 1_000;
const UNITS_EACH: usize = 100;

/// Number of machines that boot together, and that die together.
const GROUP: usize = 10;

/// Pause between the last start of a unit and the measurements.
const SETTLING: Duration = Duration::from_secs(15);

/// Concurrent writes of units.
const WRITERS: usize = 12;

pub(super) fn run(figures: &mut Figures) -> Result<(), LabError> {
    base::host::process::raise_descriptors().ok();
    let (site, runtime) = (Site::start()?, runtime()?);
    let _inside = runtime.enter();
    let program = |number: usize, setting: &'static str, value: &str| {
        let folder = site.test_env.dir.join(format!("program-{number}-{setting}"));
        let sandbox = Sandbox::new(&folder)?;
        sandbox.write("etc/machine-id", format!("{}\n", id(number)))?;
        let fleetd = sandbox
            .applet("fleetd")
            .env("FLEET_ETCD_SERVERS", site.url())
            .env("FLEET_FEEDS_ABOVE", "0");
        let fleetd = fleetd.env("FLEET_PUBLIC_IP", id(number)).env("FLEET_DNS_ADDRESS", "off");
        fleetd.env(setting, value).start(Lifetime::Owned, &folder.with_extension("log"))
    };
    let value = |key: &str| site.member.value(&format!("{PREFIX}/{key}"));
    let is_present = |number| {
        wait::until("a machine", LIMIT, || value(&format!("machines/{}/object", id(number))))
    };
    let engine = program(MACHINES, "FLEET_METADATA", &format!("{DRAIN}=engine"))?;
    wait::until("feeds", LIMIT, || {
        value("lease/engine-leader").ok().filter(|it| it.contains("Feeding")).ok_or("none")
    })?;
    let (sender, activations) = mpsc::channel();
    let reports = watch::Sender::new(false);
    let mut machines = Vec::new();
    for first in (0..MACHINES).step_by(GROUP) {
        for number in first..first + GROUP {
            machines.push(boot(&site, number, sender.clone(), reports.subscribe())?);
        }
        (first..first + GROUP).try_for_each(|number| is_present(number).map(drop))?;
        runtime.block_on(submit(&site, first..first + GROUP, UNITS_EACH))?;
        activated(&activations, GROUP * UNITS_EACH)?;
    }
    let agent = program(MACHINES + 1, "FLEET_DISABLE_ENGINE", "true")?;
    is_present(MACHINES + 1)?;
    // It starts nothing, so it must get no units of the dead machines: it has more than the others.
    runtime.block_on(submit(&site, MACHINES + 1..MACHINES + 2, UNITS_EACH + GROUP))?;
    runtime.block_on(tokio::time::sleep(SETTLING));
    let (engine_id, store_id) = (engine.id(), site.member.id()?);
    // A shorter time might have no report of any machine's usage. Renewals come in bursts, so both windows are alike.
    let window = LARGE_USAGE_INTERVAL;
    let steady_use = || {
        let cpu = || Ok::<_, LabError>([proc::cpu(engine_id)?, proc::cpu(store_id)?]);
        let before = cpu()?;
        runtime.block_on(tokio::time::sleep(window));
        let after = cpu()?;
        Ok::<_, LabError>([0, 1].map(|at| (after[at] - before[at]) / window.as_secs_f64() * 100.0))
    };
    let [_, store_without] = steady_use()?;
    let has_fact = |number: usize| {
        let fact = value(&format!("_facts/machine-{}", id(number)));
        fact.ok().filter(|text| text.contains("host-")).ok_or("none")
    };
    reports.send_replace(true);
    wait::until("the facts of all machines", LIMIT, || has_fact(MACHINES - 1))?;
    let [by_engine, by_store] = steady_use()?;
    let name = "1000 machines, 100,000 units: steady use of a core by the engine";
    figures.add(name, "%", Some(10.0), by_engine);
    figures.add("the same by the store", "%", None, by_store);
    let name = "this, divided by its use without events and vitals";
    figures.add(name, "", Some(1.15), by_store / store_without);
    figures.add("memory of the engine", "MiB", None, proc::memory(engine.id())?);
    figures.add("memory of an agent", "MiB", Some(40.0), proc::memory(agent.id())?);
    activations.try_iter().count();
    let (begun, dead) = (Instant::now(), (0..MACHINES).step_by(MACHINES / GROUP));
    dead.clone().for_each(|number| machines[number].stop());
    for number in dead {
        let path = format!("/v2/keys{PREFIX}/machines/{}", id(number));
        let is_gone = || {
            site.member.json(&path).ok().filter(|it| it["node"]["nodes"].is_null()).ok_or("present")
        };
        wait::until_exactly("the expiry", LIMIT, is_gone)?;
    }
    let expired = Instant::now();
    activated(&activations, GROUP * UNITS_EACH)?;
    let bar = TTL.as_secs_f64() + 3.0;
    figures.add(
        "ten machines die, until their units run",
        "s",
        Some(bar),
        begun.elapsed().as_secs_f64(),
    );
    figures.add(
        "of this, after the last one's TTL",
        "s",
        Some(3.0),
        expired.elapsed().as_secs_f64(),
    );
    Ok(())
}

fn id(machine: usize) -> String {
    format!("{machine:032x}")
}

fn settings(site: &Site, number: usize) -> Result<Config, LabError> {
    let folder = site.run.path().join(id(number));
    let text = format!(
        "etcd_servers={}\nunits_directory={}\ndisable_engine=true\netcd_request_timeout=10",
        site.url(),
        folder.display()
    );
    Ok(config::read(Some(("bench", &text)), &BTreeMap::new()).map_err(failed)?.0)
}

/// Writes the units of some machines.
async fn submit(
    site: &Site,
    machines: std::ops::Range<usize>,
    each: usize,
) -> Result<(), LabError> {
    let (keys, paths) = (
        connect_through(Arc::new(TokioNet::default()))(&settings(site, 0)?),
        RegistryPaths::default(),
    );
    let registry = &RegistryClient::new(keys, paths.clone(), ClusterView::new(&paths, TTL));
    let file = &Arc::new(UnitFile::parse(inputs::PLAIN.1).map_err(failed)?);
    let write = |number| async move {
        let unit =
            Unit::new(format!("plain@{number}.service").parse().map_err(failed)?, file.clone());
        registry.create(&unit, Some(&id(number / each))).await.map_err(failed)
    };
    let numbers = machines.start * each..machines.end * each;
    stream::iter(numbers).map(Ok).try_for_each_concurrent(WRITERS, write).await
}

/// Starts a machine. Stopping its tasks is its crash. It has vitals once `reports` is `true`.
fn boot(
    site: &Site,
    number: usize,
    activations: Activations,
    reports: watch::Receiver<bool>,
) -> Result<Tasks, LabError> {
    let (tasks, config) = (Tasks::default(), settings(site, number)?);
    let systemd = MemorySystemd::below(&tasks, &config.units_directory);
    tokio::spawn(report(systemd.clone(), activations));
    let keys = connect_through(Arc::new(TokioNet::default()));
    let mut context = Context::new(keys, Arc::new(systemd), id(number), id(number));
    let vitals = watch::Sender::default();
    context.vitals = vitals.subscribe();
    tasks.spawn_until_stopped("vitals", vary(number, vitals, reports));
    drop(Daemon::start(&config, &context, &tasks));
    Ok(tasks)
}

/// Changes the usage at each measurement. One machine in a hundred also gets a new boot id, so that there are more
/// events than their rate allows.
async fn vary(
    number: usize,
    vitals: watch::Sender<Option<Vitals>>,
    mut reports: watch::Receiver<bool>,
) {
    reports.wait_for(|is_on| *is_on).await.ok();
    for round in (0..100).cycle() {
        vitals.send_replace(Some(Vitals {
            hostname: format!("host-{number}"),
            os_version: "1.0.0".to_owned(),
            boot_id: id(if number.is_multiple_of(100) { round.into() } else { 0 }),
            daemons: DAEMONS.map(|name| (name.to_owned(), true)).into(),
            usage: Usage { cpu: round, memory: round, disk: round },
            ..Vitals::default()
        }));
        tokio::time::sleep(fleet::daemon::agent::vitals::INTERVAL).await;
    }
}
