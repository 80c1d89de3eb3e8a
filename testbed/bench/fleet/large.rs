//! The program `fleetd` as the engine of a thousand machines with a hundred units each.
//!
//! The machines run the product's presence, agent and publisher in this process. They share one view of the
//! registry, because a thousand copies fit no computer. So the store serves two watches, not a thousand.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use base::http::client::HttpClient;
use base::net::TokioNet;
use base::systemd::MemorySystemd;
use base::tasks::Tasks;
use fleet::daemon::agent::Agent;
use fleet::daemon::presence::Presence;
use fleet::daemon::publisher::Publisher;
use fleet::daemon::registry::RegistryClient;
use fleet::daemon::run::fixed_address;
use fleet::daemon::unit_folder::UnitFolder;
use fleet::daemon::unit_jobs::AgentContext;
use fleet::daemon::view::ClusterView;
use fleet::wire::registry::{DRAIN, MachineObject};
use fleet::wire::{JobState, RegistryPaths, UnitFile, UnitName};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use rpc::keys_http::KeysClient;
use testbed::error::LabError;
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
/// Duration of the measurement of processor time.
const STEADY: Duration = Duration::from_secs(30);
/// Concurrent writes of units.
const WRITERS: usize = 64;

pub(super) fn run(figures: &mut Figures) -> Result<(), LabError> {
    let (site, runtime, tasks) = (Site::start()?, runtime()?, Tasks::default());
    let _inside = runtime.enter();
    let http = HttpClient::new(Arc::new(TokioNet::default())).with_idle_max(4 * WRITERS);
    let keys = Arc::new(
        KeysClient::new(http, vec![site.url().parse().map_err(failed)?]).with_deadline(TTL),
    );
    let view = ClusterView::follow(keys.clone(), &RegistryPaths::default(), TTL, &tasks);
    let registry = RegistryClient::new(keys, RegistryPaths::default(), view.clone());
    runtime.block_on(submit(&registry))?;
    let ((sender, activations), mut machines) = (mpsc::channel(), Vec::new());
    while machines.len() < MACHINES {
        for _ in 0..GROUP {
            machines.push(boot(&site, machines.len(), (&registry, &view), sender.clone()));
        }
        wait::until("the states", LIMIT, || {
            let count = view.read(|cluster| cluster.states().count());
            if count >= machines.len() * UNITS_EACH { Ok(()) } else { Err(count) }
        })?;
    }
    activated(&activations, MACHINES * UNITS_EACH)?;

    let sandbox = Sandbox::new(&site.test_env.dir.join("engine"))?;
    sandbox.write("etc/machine-id", format!("{}\n", id(MACHINES)))?;
    let fleetd = sandbox.applet("fleetd").env("FLEET_ETCD_SERVERS", site.url());
    let begun = Instant::now();
    let engine = fleetd
        .env("FLEET_METADATA", format!("{DRAIN}=engine"))
        .start(Lifetime::Owned, &site.test_env.dir.join("engine.log"))?;
    wait::until("the engine", LIMIT, || view.read(|it| it.leader().map(drop)).ok_or("no leader"))?;
    figures.add(
        "1000 machines, 100,000 units: start of the engine",
        "s",
        None,
        begun.elapsed().as_secs_f64(),
    );
    runtime.block_on(tokio::time::sleep(STEADY / 2));
    let cpu = || Ok::<_, LabError>([proc::cpu(engine.id())?, proc::cpu(site.member.id()?)?]);
    let before = cpu()?;
    runtime.block_on(tokio::time::sleep(STEADY));
    let after = cpu()?;
    let percent = |at: usize| (after[at] - before[at]) / STEADY.as_secs_f64() * 100.0;
    figures.add("steady use of a core by the engine", "%", Some(10.0), percent(0));
    figures.add("the same by the store", "%", None, percent(1));
    figures.add("memory of the engine", "MB", None, proc::memory(engine.id())?);

    activations.try_iter().count();
    let begun = Instant::now();
    machines.iter().step_by(MACHINES / GROUP).for_each(Tasks::stop);
    wait::until("the expiry", LIMIT, || {
        let count = view.read(|cluster| cluster.machines().len());
        if count <= MACHINES + 1 - GROUP { Ok(()) } else { Err(count) }
    })?;
    let expired = Instant::now();
    activated(&activations, GROUP * UNITS_EACH)?;
    figures.add(
        "ten machines die, until their units run",
        "s",
        Some(30.0),
        begun.elapsed().as_secs_f64(),
    );
    figures.add("of this, after the last one's TTL", "s", None, expired.elapsed().as_secs_f64());
    Ok(())
}

fn id(machine: usize) -> String {
    format!("{machine:032x}")
}

/// Writes all units with their machines.
async fn submit(registry: &RegistryClient) -> Result<(), LabError> {
    let file = &UnitFile::parse(inputs::PLAIN.1).map_err(failed)?;
    let write = |number| async move {
        let name = UnitName::parse(&format!("plain@{number}.service")).map_err(failed)?;
        registry.save_unit(&name, file).await.map_err(failed)?;
        registry.set_target_state(name.as_str(), JobState::Launched).await.map_err(failed)?;
        registry.schedule(name.as_str(), &id(number % MACHINES)).await.map_err(failed)
    };
    stream::iter(0..MACHINES * UNITS_EACH).map(Ok).try_for_each_concurrent(WRITERS, write).await
}

/// Starts a machine. Stopping its tasks is its crash.
fn boot(
    site: &Site,
    number: usize,
    (registry, view): (&RegistryClient, &Arc<ClusterView>),
    activations: Activations,
) -> Tasks {
    let (tasks, me) =
        (Tasks::default(), MachineObject { id: id(number), ..MachineObject::default() });
    let folder = site.run.path().join(&me.id);
    let systemd = MemorySystemd::below(&tasks, &folder);
    tokio::spawn(report(systemd.clone(), activations));
    let (systemd, loaded) = (Arc::new(systemd), watch::Sender::default());
    let presence = Presence::new(me.clone(), registry.clone(), view.clone(), TTL);
    tasks.spawn("presence", |stop| presence.run(fixed_address(me.id.clone()), stop));
    let publisher = Publisher::new(
        &me.id,
        (registry.clone(), view.clone()),
        systemd.clone(),
        TTL,
        loaded.subscribe(),
    );
    tasks.spawn_until_stopped("publisher", publisher.run());
    let context = AgentContext { me, view: view.clone(), systemd, folder: UnitFolder::at(&folder) };
    let agent = Agent::new(context, loaded, &tasks);
    tasks.spawn("agent", |stop| async move { drop(agent.run(stop).await) });
    tasks
}
