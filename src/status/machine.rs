//! Asks the parts of the system on this machine. One that neither runs nor is set up here is not asked, and is no problem.

use std::path::Path;
use std::sync::Arc;

use tokio::time::timeout;

use crate::areas::{self, Area, STORE_COMMAND};
use crate::conditions::{self, ThisMachine};
use crate::data_backups::Catalogs;
use crate::observer::{FIRST_TIMEOUT, TIMEOUT, last_backup};
use crate::reports::SETTINGS_COMMAND;
use crate::standing::Standing;
use crate::updates::{add_age, add_reboots, add_results};
use crate::watcher;
use base::clock::{Clock as _, SystemClock};
use base::exit::chain;
use base::host::conditions::{Conditions, oom_kills_since_boot};
use base::host::{Host as _, Linux};
use base::http::client::{HttpClient, Request};
use base::motd;
use base::net::TokioNet;
use base::systemd::{DbusSystemd, Systemd as _};
use base::tasks::{Tasks, blocking};
use base::url::{Origin, Url};
use flannel::wire::status::{NodeStatus, STATUS_SOCKET};
use fleet::client::{FleetClient, FleetError, StateFilter};
use fleet::wire::api::SOCKET;
use fleet::wire::backups::CATALOGS;
use kubernetes::health::Health;
use rpc::document;
use rpc::wire::prefixes::CERTIFICATES;
use rpc::wire::report::{Report, UpdateState};
use rpc::wire::settings::{self, Settings};
use rpc::wire::trust::REPORTS;
use update::cli::locksmith::ClusterAccess;
use update::engine::client::{UpdateClient, UpdateClientError};
use update::engine::config::Config;
use update::engine::state;
use update::wire::update_bus::{IDLE, SlotState};

const SETTINGS: &str = "20-cloudinit.conf";
const SUBNET_FILE: &str = "/run/flannel/subnet.env";
/// Directory that only CoreBox OS has.
const OWN_SYSTEM: &str = "/usr/lib/corebox";
const OFF: &str = "not running on this machine";

pub(crate) async fn all(access: &Result<Arc<ClusterAccess>, String>) -> Vec<Area> {
    let tasks = Tasks::default();
    let listed =
        within(async { DbusSystemd::system(&tasks).list().await.map_err(|error| chain(&error)) })
            .await;
    tasks.stop();
    let is_on = |unit: &str| {
        // A cloud-config that sets a service up leaves this file.
        Path::new(&format!("/run/systemd/system/{unit}.d")).join(SETTINGS).exists()
            || listed
                .as_ref()
                .is_ok_and(|all| all.get(unit).is_some_and(|state| state.active != "inactive"))
    };
    let has_store =
        ["etcd.service", "etcd2.service", "etcd-member.service", "corebox-trust.service"]
            .into_iter()
            .any(&is_on)
            || access.as_ref().is_ok_and(|access| access.is_remote);
    let (
        [mut store, backup],
        [system, updates],
        [machines, services],
        [resources, clocks],
        network,
        kubernetes,
        https,
        settings,
        balancer,
    ) = tokio::join!(
        store(has_store.then_some(access)),
        system(is_on("update-engine.service"), access.as_deref().ok().filter(|_| has_store)),
        fleet(is_on("fleet.service")),
        conditions(is_on("fleet.service")),
        network(is_on("flanneld.service")),
        kubernetes(),
        https(access.as_deref().ok().filter(|_| has_store)),
        settings(access.as_deref().ok().filter(|_| has_store)),
        watcher::balancer(is_on("vulcand.service")),
    );

    let mut units = listed
        .as_ref()
        .map_or_else(|why| Area::unknown("units", why, "systemctl status"), areas::units);
    units.problems.extend(balancer.problems);
    let has_part = has_store || ["fleet.service", "flanneld.service"].into_iter().any(&is_on);
    if !has_part && !Path::new(OWN_SYSTEM).exists() {
        store.problem(
            "no context is in use, and this is no machine of a cluster",
            "corebox context list",
        );
    }

    let config = areas::config(&motd::config_errors(Path::new("/")));
    let areas =
        [system, units, config, resources, clocks, store, machines, services, network].into_iter();
    areas.chain(kubernetes).chain(https).chain([updates, backup]).chain(settings).collect()
}

/// Returns `None` without certificates from ACME. The area of the store says so if that does not answer.
async fn https(access: Option<&ClusterAccess>) -> Option<Area> {
    let records =
        timeout(TIMEOUT, document::list(&*access?.keys, CERTIFICATES)).await.ok()?.ok()?;
    let values: Vec<_> = records.values().filter_map(|node| node.value.as_deref()).collect();
    areas::https(&values, SystemClock.now())
}

/// Returns `None` unless this machine differs from the settings of its cluster.
async fn settings(access: Option<&ClusterAccess>) -> Option<Area> {
    let keys = &*access?.keys;
    let read = async |path: &str| timeout(TIMEOUT, document::read(keys, path)).await.ok()?.ok()?;
    let own = format!("{REPORTS}/{}", Linux::default().machine_id().ok()?);
    let (settings, report) = tokio::join!(read(settings::SETTINGS), read(&own));

    let report: Report = serde_json::from_str(&report?.0).ok()?;
    let difference = report.difference(&Settings::parse(&settings?.0))?;
    let mut area = Area::new("settings", "not those of the cluster");
    area.problem(format!("this machine {difference}"), SETTINGS_COMMAND);
    Some(area)
}

pub(crate) async fn kubernetes() -> Option<Area> {
    let Health { summary, problems } = Health::look(SystemClock.now()).await?;
    let mut area = Area::new("kubernetes", summary);
    for (text, command) in problems {
        area.problem(text, command);
    }
    Some(area)
}

async fn within<T>(ask: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(FIRST_TIMEOUT, ask).await.map_err(|_| format!("no answer within {FIRST_TIMEOUT:?}"))?
}

pub(crate) fn http() -> HttpClient {
    HttpClient::new(Arc::new(TokioNet::default()))
}

pub(crate) async fn system(has_engine: bool, access: Option<&ClusterAccess>) -> [Area; 2] {
    let Config { version, packages_date, server, .. } = Config::read(&Linux::default());
    let mut system = Area::new("system", format!("version {version}"));
    let mut updates = Area::new("updates", OFF);
    let asked = async {
        let engine = UpdateClient::connect().await?;
        Ok::<_, UpdateClientError>((
            engine.slots().await?.0,
            engine.status().await?,
            engine.failure().await?,
            engine.fallback().await?,
        ))
    };
    if has_engine {
        match within(async { asked.await.map_err(|error| chain(&error)) }).await {
            Ok((slots, (_, _, operation, version, _), failure, fallback)) => {
                let running = slots.iter().filter(|(_, _, state, _)| {
                    SlotState::parse(state).is_some_and(SlotState::is_running)
                });
                system
                    .summary
                    .extend(running.map(|(slot, _, state, _)| format!(", {state} in slot {slot}")));
                let words =
                    operation.trim_start_matches("UPDATE_STATUS_").replace('_', " ").to_lowercase();
                updates.summary =
                    if operation == IDLE { words } else { format!("{words}: version {version}") };
                add_results(&mut updates, [failure, fallback]);
            }
            Err(why) => updates = Area::unknown("updates", why, "systemctl status update-engine"),
        }
    }
    // The engine may know from a feed that the packages were still current later.
    let own = state::read().filter(|_| has_engine).unwrap_or_else(|| UpdateState {
        packages_date,
        server: server.unwrap_or_default(),
        ..UpdateState::default()
    });
    add_age(&mut updates, &own, SystemClock.now());

    // The area of the store says so if it does not answer.
    if let Some(access) = access
        && let Ok(Ok(holders)) = timeout(TIMEOUT, access.lock.holders()).await
    {
        add_reboots(&mut updates, &holders, SystemClock.now());
    }
    [system, updates]
}

async fn store(access: Option<&Result<Arc<ClusterAccess>, String>>) -> [Area; 2] {
    let Some(access) = access else {
        return [Area::new("store", OFF), Area::new("backup", "unknown")];
    };
    let asked = async {
        let access = access.as_ref()?;
        let (members, standing, backup, catalogs) = tokio::join!(
            access.members.each(TIMEOUT),
            Standing::ask(&access.members, None),
            last_backup(&*access.keys),
            timeout(TIMEOUT / 2, document::list(&*access.keys, CATALOGS)),
        );
        let mut store = areas::members(&members?);
        standing.add_to(&mut store);

        let (mut backup, catalogs) = (
            backup.area(SystemClock.now()),
            catalogs.ok().and_then(Result::ok).unwrap_or_default(),
        );
        let catalogs =
            catalogs.iter().filter_map(|(stack, node)| Some((stack, node.value.as_ref()?)));
        Catalogs::parse(catalogs).add_to(&mut backup, SystemClock.now().as_secs());
        Ok([store, backup])
    };
    let unknown =
        |why| [Area::unknown("store", why, STORE_COMMAND), Area::new("backup", "unknown")];
    within(asked).await.unwrap_or_else(unknown)
}

fn fleet_client() -> FleetClient {
    FleetClient::new(http(), Url { origin: Origin::unix(SOCKET), target: "/".to_owned() }, TIMEOUT)
}

/// Reads the conditions of this machine directly, because a full disk may have stopped the store. fleet has the others.
async fn conditions(has_fleet: bool) -> [Area; 2] {
    let asked = async { fleet_client().conditions().await.map_err(|error| chain(&error)) };
    // The area of the machines says so if fleet does not answer.
    let reported = if has_fleet { within(asked).await.ok().flatten() } else { None };
    // A dead mount never answers.
    let read = timeout(FIRST_TIMEOUT, blocking(Conditions::read)).await;
    let has_hung = read.is_err();
    let this = ThisMachine {
        id: Linux::default().machine_id().unwrap_or_default(),
        conditions: read.unwrap_or_default(),
        oom_kills_since_boot: oom_kills_since_boot(),
    };
    let [mut resources, clocks] = conditions::areas(Some(this), reported);
    if has_hung {
        resources.problem("this machine: a file system does not answer", "findmnt --real");
    }
    [resources, clocks]
}

async fn fleet(is_on: bool) -> [Area; 2] {
    if !is_on {
        return ["machines", "services"].map(|name| Area::new(name, OFF));
    }
    let asked = async {
        let client = fleet_client();
        let (services, units) =
            (client.services().await?.unwrap_or_default(), client.units().await?);
        let states = client.states(StateFilter::All).await?;
        let data = client.data().await?.unwrap_or_default();
        let machines = areas::machines(&client.machines().await?);
        Ok::<_, FleetError>([machines, areas::services(&services, &units, &states, &data)])
    };
    let answered = within(async { asked.await.map_err(|error| chain(&error)) }).await;
    answered.unwrap_or_else(|why| areas::without_fleet(&why, "systemctl status fleet"))
}

async fn network(is_on: bool) -> Area {
    if !is_on {
        return Area::new("network", OFF);
    }
    within(flannel_status()).await.map_or_else(
        |why| Area::unknown("network", why, "systemctl status flanneld"),
        |network| areas::network(&network),
    )
}

pub(crate) async fn flannel_status() -> Result<NodeStatus, String> {
    let origin = Origin::unix(Path::new(SUBNET_FILE).with_extension(STATUS_SOCKET));
    let answer =
        http().call(&origin, Request::get("/status")).await.map_err(|error| chain(&error))?;
    serde_json::from_slice(&answer.body)
        .map_err(|_| String::from_utf8_lossy(&answer.body).into_owned())
}
