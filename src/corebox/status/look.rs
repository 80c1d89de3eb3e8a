//! Asks the parts of the system. One that neither runs nor is set up here is not asked, and is no problem.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::status::conditions::{self, ThisMachine};
use crate::status::{Area, areas};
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
use flannel::wire::status::STATUS_SOCKET;
use fleet::client::{FleetClient, FleetError, StateFilter};
use fleet::daemon::api::direct;
use fleet::wire::RegistryPaths;
use fleet::wire::api::SOCKET;
use kubernetes::health::Health;
use rpc::document;
use rpc::keys::Read;
use rpc::wire::keys_v2::Code;
use trust::rotation;
use trust::securing::Awaited;
use trust::store::Store;
use update::cli::locksmith::ClusterAccess;
use update::engine::client::{UpdateClient, UpdateClientError};
use update::engine::config::Config;
use update::locksmith::members::Members;
use vulcand::report;

/// Timeout for one question.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for one area. fleet may have to read a large registry first.
const AREA_TIMEOUT: Duration = Duration::from_mins(1);

/// Key in which `etcd-backup.service` records its last success.
const LAST_BACKUP: &str = "/_corebox/last-backup";

const SETTINGS: &str = "20-cloudinit.conf";
const SUBNET_FILE: &str = "/run/flannel/subnet.env";
const OFF: &str = "not running on this machine";

/// Asks the cluster of a context. Only a machine knows the other areas.
pub(super) async fn cluster(access: &Result<ClusterAccess, String>) -> Vec<Area> {
    let [mut store, backup] = store(Some(access)).await;
    let Some(access) = access.as_ref().ok().filter(|_| store.summary != "unknown") else {
        return vec![store];
    };
    let Members { http, endpoints } = access.members.clone();
    let members = Store::of(http, endpoints);
    if let Ok(Ok(Some(awaited))) = timeout(TIMEOUT, Awaited::of(&members)).await {
        store.problem(awaited.problem(), "corebox cluster secure");
    }
    if timeout(TIMEOUT, rotation::is_under_way(&members)).await == Ok(true) {
        store.problem(
            "the old secret still opens the cluster".to_owned(),
            "corebox cluster rotate --finish",
        );
    }
    let tasks = Tasks::default();
    let client =
        direct::client(access.keys.clone(), RegistryPaths::default(), AREA_TIMEOUT, &tasks).await;
    let client = client.map_err(|error| chain(&error));
    let [machines, services] =
        fleet_areas(client.as_ref().map_err(Clone::clone), "fleetctl list-machines").await;
    let reported = match &client {
        Ok(client) => client.conditions().await.ok().flatten(),
        Err(_) => None,
    };
    tasks.stop();
    let [resources, clocks] = conditions::areas(ThisMachine::default(), reported);
    let mut updates = Area::new("updates", "each machine has its own state");
    add_reboots(&mut updates, access).await;
    let areas = [resources, clocks, store, machines, services].into_iter();
    areas.chain(https(Some(access)).await).chain([updates, backup]).collect()
}

pub(super) async fn all(access: &Result<ClusterAccess, String>) -> Vec<Area> {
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
        [store, backup],
        [system, updates],
        [machines, services],
        [resources, clocks],
        network,
        kubernetes,
        https,
    ) = tokio::join!(
        store(has_store.then_some(access)),
        system(is_on("update-engine.service"), access.as_ref().ok().filter(|_| has_store)),
        fleet(is_on("fleet.service")),
        conditions(is_on("fleet.service")),
        network(is_on("flanneld.service")),
        kubernetes(),
        https(access.as_ref().ok().filter(|_| has_store)),
    );
    let units = listed
        .as_ref()
        .map_or_else(|why| Area::unknown("units", why, "systemctl status"), areas::units);
    let config = areas::config(&messages());
    let areas =
        [system, units, config, resources, clocks, store, machines, services, network].into_iter();
    areas.chain(kubernetes).chain(https).chain([updates, backup]).collect()
}

/// Returns `None` without certificates from ACME. The area of the store says so if that does not answer.
async fn https(access: Option<&ClusterAccess>) -> Option<Area> {
    let records =
        timeout(TIMEOUT, document::list(&*access?.keys, report::CERTIFICATES)).await.ok()?.ok()?;
    let values: Vec<_> = records.values().filter_map(|node| node.value.as_deref()).collect();
    let (summary, problems) = report::certificate_status(&values, SystemClock.now());
    let mut area = Area::new("https", summary);
    for text in problems {
        area.problem(text, "vctl certificate ls");
    }
    (!records.is_empty()).then_some(area)
}

async fn kubernetes() -> Option<Area> {
    let Health { summary, problems } = Health::look(SystemClock.now()).await?;
    let mut area = Area::new("kubernetes", summary);
    for (text, command) in problems {
        area.problem(text, command);
    }
    Some(area)
}

async fn within<T>(ask: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(AREA_TIMEOUT, ask).await.map_err(|_| format!("no answer within {AREA_TIMEOUT:?}"))?
}

fn http() -> HttpClient {
    HttpClient::new(Arc::new(TokioNet::default()))
}

/// Returns the login messages about the config, by their paths.
fn messages() -> BTreeMap<String, String> {
    let paths = base::directory::list(motd::DIRECTORY.as_ref()).unwrap_or_default();
    let texts = paths
        .into_iter()
        .filter_map(|path| Some((path.display().to_string(), std::fs::read_to_string(path).ok()?)));
    let writers = ["cloudinit", "extension", "ignition", "trust"];
    texts.filter(|(path, _)| writers.iter().any(|name| path.contains(name))).collect()
}

async fn system(has_engine: bool, access: Option<&ClusterAccess>) -> [Area; 2] {
    let mut system =
        Area::new("system", format!("version {}", Config::read(&Linux::default()).version));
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
                let running = slots.iter().filter(|(_, _, state, _)| state.starts_with("running"));
                system
                    .summary
                    .extend(running.map(|(slot, _, state, _)| format!(", {state} in slot {slot}")));
                let operation =
                    operation.trim_start_matches("UPDATE_STATUS_").replace('_', " ").to_lowercase();
                updates.summary = if operation == "idle" {
                    operation
                } else {
                    format!("{operation}: version {version}")
                };
                areas::add_update_results(&mut updates, [failure, fallback]);
            }
            Err(why) => updates = Area::unknown("updates", why, "systemctl status update-engine"),
        }
    }
    if let Some(access) = access {
        add_reboots(&mut updates, access).await;
    }
    [system, updates]
}

async fn add_reboots(updates: &mut Area, access: &ClusterAccess) {
    // The area of the store says so if it does not answer.
    if let Ok(Ok(holders)) = timeout(TIMEOUT, access.lock.holders()).await {
        updates.summary.extend(
            (!holders.is_empty()).then(|| format!("; {} machines are rebooting", holders.len())),
        );
        for (id, _) in holders
            .iter()
            .filter(|(_, holder)| holder.is_stale(SystemClock.now()) || !holder.problem.is_empty())
        {
            updates.problem(
                format!("machine {id} keeps the reboot lock"),
                "locksmithctl status --verbose",
            );
        }
    }
}

async fn store(access: Option<&Result<ClusterAccess, String>>) -> [Area; 2] {
    let Some(access) = access else {
        return [Area::new("store", OFF), Area::new("backup", "unknown")];
    };
    let asked = async {
        let access = access.as_ref()?;
        let (members, backup) = tokio::join!(
            access.members.each(TIMEOUT),
            timeout(TIMEOUT, access.keys.get(LAST_BACKUP, Read::default()))
        );
        let backup = match backup {
            Ok(Ok(found)) => areas::backup(
                found.event.node.and_then(|node| node.value).as_deref(),
                SystemClock.now(),
            ),
            Ok(Err(failure)) if failure.is(Code::KeyNotFound) => {
                areas::backup(None, SystemClock.now())
            }
            _ => Area::new("backup", "unknown"),
        };
        Ok([areas::members(members?), backup])
    };
    let unknown = |why| {
        [Area::unknown("store", why, "etcdctl cluster-health"), Area::new("backup", "unknown")]
    };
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
    let read = timeout(AREA_TIMEOUT, blocking(Conditions::read)).await;
    let has_hung = read.is_err();
    let this = ThisMachine {
        id: Linux::default().machine_id().unwrap_or_default(),
        conditions: read.unwrap_or_default(),
        oom_kills_since_boot: oom_kills_since_boot(),
    };
    let [mut resources, clocks] = conditions::areas(this, reported);
    if has_hung {
        resources.problem("this machine: a file system does not answer", "findmnt --real");
    }
    [resources, clocks]
}

async fn fleet(is_on: bool) -> [Area; 2] {
    if !is_on {
        return ["machines", "services"].map(|name| Area::new(name, OFF));
    }
    fleet_areas(Ok(&fleet_client()), "systemctl status fleet").await
}

/// `command` tells more if fleet does not answer.
async fn fleet_areas(client: Result<&FleetClient, String>, command: &str) -> [Area; 2] {
    let ask = async |client: &FleetClient| {
        let (services, units) =
            (client.services().await?.unwrap_or_default(), client.units().await?);
        let states = client.states(StateFilter::All).await?;
        Ok::<_, FleetError>([
            areas::machines(&client.machines().await?),
            areas::services(&services, &units, &states),
        ])
    };
    let unknown = |why| [Area::unknown("machines", why, command), Area::new("services", "unknown")];
    within(async { ask(client?).await.map_err(|error| chain(&error)) })
        .await
        .unwrap_or_else(unknown)
}

async fn network(is_on: bool) -> Area {
    if !is_on {
        return Area::new("network", OFF);
    }
    let asked = async {
        let origin = Origin::unix(Path::new(SUBNET_FILE).with_extension(STATUS_SOCKET));
        let answer =
            http().call(&origin, Request::get("/status")).await.map_err(|error| chain(&error))?;
        serde_json::from_slice(&answer.body)
            .map_err(|_| String::from_utf8_lossy(&answer.body).into_owned())
    };
    within(asked).await.map_or_else(
        |why| Area::unknown("network", why, "systemctl status flanneld"),
        |network| areas::network(&network),
    )
}
