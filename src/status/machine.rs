//! Asks the parts of the system on this machine. One that neither runs nor is set up here promises nothing.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use tokio::time::timeout;

use crate::attendance;
use crate::conditions::{self, ThisMachine};
use crate::data_backups::{self, Sources};
use crate::directory;
use crate::dns;
use crate::findings::Checked;
use crate::https::{self, Balancer};
use crate::names::Names;
use crate::observer::{FIRST_TIMEOUT, TIMEOUT, last_snapshot};
use crate::own_rows;
use crate::promises::{Promise, Row};
use crate::reports::SETTINGS_COMMAND;
use crate::services;
use crate::shipper;
use crate::snapshots::LastSnapshot;
use crate::standing::{self, CONTEXT_COMMAND, STORE_COMMAND, Standing};
use crate::table::Table;
use crate::updates::{add_age, add_reboots, add_results};
use crate::watcher::{self, OwnBalancer};
use base::clock::{Clock as _, SystemClock, Timestamp};
use base::exit::chain;
use base::host::conditions::{Conditions, oom_kills_since_boot};
use base::host::{Host as _, Linux};
use base::http::client::{HttpClient, Request};
use base::motd;
use base::net::TokioNet;
use base::systemd::{DbusSystemd, Systemd as _, UnitState};
use base::tasks::{Tasks, blocking};
use base::url::{Origin, Url};
use flannel::wire::status::{NodeStatus, STATUS_SOCKET};
use fleet::daemon::api::inventory::Inventory;
use fleet::daemon::config::UNITS_DIRECTORY;
use fleet_api::client::{FleetClient, FleetError, StateFilter};
use fleet_api::wire::RegistryPaths;
use fleet_api::wire::api::SOCKET;
use fleet_api::wire::backups::{CATALOGS, ROLL_CALL};
use kubernetes::health::Health;
use rpc::keys::{Keys, leaves};
use rpc::mirror::Values;
use rpc::wire::keys_v2::Code;
use rpc::wire::prefixes::CERTIFICATES;
use rpc::wire::report::{Report, UpdateState};
use rpc::wire::settings::{self, Settings};
use rpc::wire::trust::REPORTS;
use update::cli::locksmith::ClusterAccess;
use update::engine::client::{UpdateClient, UpdateClientError};
use update::engine::config::Config;
use update::engine::state;
use update::locksmith::members::UnknownMembers;
use update::wire::locksmith::Holder;
use update::wire::update_bus::{IDLE, SlotState};

const SETTINGS: &str = "20-cloudinit.conf";
const SUBNET_FILE: &str = "/run/flannel/subnet.env";
/// Directory that only CoreBox OS has.
const OWN_SYSTEM: &str = "/usr/lib/corebox";
const FLEET_COMMAND: &str = "systemctl status fleet";

/// Answers of the store.
struct Stored {
    members: Checked,
    standing: Standing,
    snapshot: LastSnapshot,
    reboots: Option<BTreeMap<String, Holder>>,
    facts: Values,
    certificates: Values,
    catalogs: Values,
    roll_call: Values,
    settings: Values,
    dns: Values,
    /// That of this machine.
    report: Values,
}

pub(crate) async fn all(access: &Result<Arc<ClusterAccess>, String>) -> Table {
    let (tasks, now) = (Tasks::default(), SystemClock.now());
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
    let (is_secured, has_engine) = (is_on("corebox-trust.service"), is_on("update-engine.service"));
    let has_store =
        ["etcd.service", "etcd2.service", "etcd-member.service"].into_iter().any(&is_on)
            || is_secured
            || access.as_ref().is_ok_and(|access| access.is_remote);

    let (stored, fleet, network, [system, mut updates], this, kubernetes, balancer) = tokio::join!(
        ask_if(has_store, async { Ok(ask_store(access.as_ref()?).await) }),
        ask_if(is_on("fleet.service"), ask_fleet()),
        ask_if(is_on("flanneld.service"), flannel_status()),
        system(has_engine),
        this_machine(),
        kubernetes(),
        watcher::balancer(is_on("vulcand.service")),
    );
    let keys = stored.as_ref().and_then(|stored| stored.as_ref().ok()?.as_ref().ok());
    let inventory = fleet.as_ref().and_then(|fleet| fleet.as_ref().ok());
    let facts = keys.map_or_default(|keys| attendance::facts(&keys.facts).0);
    let names = Names::new(inventory.map_or(&[], |all| &all.machines), facts);

    let config = own_rows::config(&motd::config_errors(Path::new("/")), now);
    let mut rows = vec![system, units(listed.as_ref(), &balancer, now), config];
    rows.extend(resources(this, inventory, &names, now));
    rows.extend(kubernetes.into_iter().chain(of_balancer(&balancer, keys, now)));
    rows.extend(balancer.requests.into_iter().chain(is_on(shipper::UNIT).then(shipper::row)));
    rows.extend(network.as_ref().map(|network| match network {
        Ok(status) => own_rows::network(status, &names, now),
        Err(why) => Row::silent(Promise::Network, why, "systemctl status flanneld"),
    }));

    match &fleet {
        Some(Ok(inventory)) => rows.extend(of_fleet(inventory, &names, keys, is_secured, now)),
        Some(Err(why)) => rows.extend([
            Row::silent(Promise::Machines, why, FLEET_COMMAND),
            Row::unknown(Promise::Services, "fleet does not answer", FLEET_COMMAND),
        ]),
        None => {}
    }
    match &stored {
        Some(Ok(Ok(stored))) => {
            add_reboots(&mut updates, stored.reboots.as_ref(), now);
            rows.extend(stored.rows(inventory, &names, is_secured, now));
        }
        Some(Ok(Err(why))) => rows.push(standing::out_of_reach(why)),
        Some(Err(why)) => rows.push(Row::silent(Promise::Store, why, STORE_COMMAND)),
        None if fleet.is_none() && network.is_none() && !Path::new(OWN_SYSTEM).exists() => {
            let why = "no context is in use, and this is no machine of a cluster";
            rows.push(Row::silent(Promise::Store, why, CONTEXT_COMMAND));
        }
        None => {}
    }

    rows.extend((has_engine || !updates.problems.is_empty()).then_some(updates));
    Table::new(rows, &names)
}

fn units(
    listed: Result<&BTreeMap<String, UnitState>, &String>,
    balancer: &OwnBalancer,
    now: Timestamp,
) -> Row {
    let mut row = match listed.cloned() {
        Ok(mut states) => {
            // `services` has fleet's units, and knows which of them were stopped by plan.
            states.retain(|name, _| !Path::new(UNITS_DIRECTORY).join(name).exists());
            own_rows::units(&states, now)
        }
        Err(why) => Row::silent(Promise::Units, why, "systemctl status"),
    };
    row.problems.extend(balancer.problems.iter().cloned());
    row
}

fn of_balancer(balancer: &OwnBalancer, keys: Option<&Stored>, now: Timestamp) -> Option<Row> {
    let handshakes = balancer.handshakes.as_ref().ok_or("has no results from its balancer");
    let own = Balancer { name: "this machine", command: https::COMMAND.to_owned(), handshakes };
    let unread = Values::default();
    let records = keys.map_or(&unread, |keys| &keys.certificates);
    balancer.is_for_tls.then(|| https::row(&[own], records, now)).flatten()
}

fn of_fleet(
    inventory: &Inventory,
    names: &Names,
    keys: Option<&Stored>,
    is_secured: bool,
    now: Timestamp,
) -> [Row; 2] {
    let mut machines = attendance::row(&inventory.machines, names, |_| is_secured, now);
    if !keys.is_some_and(|keys| keys.facts.is_listed && attendance::facts(&keys.facts).1.is_empty())
    {
        machines.doubt("the store's records of lost machines cannot be read", STORE_COMMAND);
    }
    [machines, services::row(inventory, names, now)]
}

impl Stored {
    fn rows(
        &self,
        inventory: Option<&Inventory>,
        names: &Names,
        is_secured: bool,
        now: Timestamp,
    ) -> Vec<Row> {
        let mut store = standing::members(&self.members, names);
        store.confirm(now);
        self.standing.add_to(&mut store);
        let mut rows = Vec::from_iter(self.snapshot.row(&mut store, now));
        rows.push(store);

        let Self { catalogs, roll_call, .. } = self;
        let settings = &Settings::parse(self.settings.all().next().unwrap_or_default());
        if [catalogs, roll_call, &self.settings].iter().any(|keys| keys.is_lost) {
            rows.push(Row::unknown(Promise::Backup, "the store does not answer", STORE_COMMAND));
        } else if let Some(inventory) = inventory {
            let read_at = now;
            let sources = Sources {
                catalogs,
                roll_call,
                inventory,
                names,
                settings,
                is_secured,
                read_at,
                now,
            };
            rows.extend(data_backups::row(&sources));
        }

        rows.extend(directory::row(settings, now));
        if !self.dns.is_lost {
            let keys = &self.dns;
            let reports = &self.report;
            let lookups = &dns::Lookups::new();
            rows.extend(dns::row(&dns::Sources {
                settings,
                keys,
                reports,
                lookups,
                names,
                read_at: now,
            }));
        } else if settings.follows_balancers() {
            rows.push(Row::unknown(Promise::Dns, "the store does not answer", STORE_COMMAND));
        }

        let report = self.report.all().find_map(|text| serde_json::from_str::<Report>(text).ok());
        if let Some(difference) =
            report.filter(|_| self.settings.is_listed).and_then(|own| own.difference(settings))
        {
            let mut row = Row::seen(Promise::Settings, "not those of the cluster", now);
            row.problem(format!("this machine {difference}"), SETTINGS_COMMAND);
            rows.push(row);
        }
        rows
    }
}

pub(crate) async fn kubernetes() -> Option<Row> {
    let now = SystemClock.now();
    let Health { summary, problems } = Health::look(now).await?;
    let mut row = Row::seen(Promise::Kubernetes, summary, now);
    for (text, command) in problems {
        row.problem(text, command);
    }
    Some(row)
}

/// Returns `None` for a part that is off.
async fn ask_if<T>(
    is_on: bool,
    ask: impl Future<Output = Result<T, String>>,
) -> Option<Result<T, String>> {
    if is_on { Some(within(ask).await) } else { None }
}

async fn within<T>(ask: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    timeout(FIRST_TIMEOUT, Box::pin(ask))
        .await
        .map_err(|_| format!("no answer within {FIRST_TIMEOUT:?}"))?
}

pub(crate) fn http() -> HttpClient {
    HttpClient::new(Arc::new(TokioNet::default()))
}

/// Returns the rows `system` and `updates`, without the cluster's reboot lock.
pub(crate) async fn system(has_engine: bool) -> [Row; 2] {
    let Config { version, packages_date, server, .. } = Config::read(&Linux::default());
    let now = SystemClock.now();
    let mut system = Row::seen(Promise::System, format!("version {version}"), now);
    let mut updates = Row::seen(Promise::Updates, "not running on this machine", now);
    let asked = async {
        let engine = UpdateClient::connect().await?;
        Ok::<_, UpdateClientError>((
            engine.slots().await?.0,
            engine.status().await?,
            engine.failure().await?,
            engine.fallback().await?,
        ))
    };

    match ask_if(has_engine, async { asked.await.map_err(|error| chain(&error)) }).await {
        Some(Ok((slots, (_, _, operation, version, _), failure, fallback))) => {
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
        Some(Err(why)) => {
            updates = Row::silent(Promise::Updates, &why, "systemctl status update-engine");
        }
        None => {}
    }

    // The engine may know from a feed that the packages were still current later.
    let own = state::read().filter(|_| has_engine).unwrap_or_else(|| UpdateState {
        packages_date,
        server: server.unwrap_or_default(),
        ..UpdateState::default()
    });
    add_age(&mut updates, &own, now);
    [system, updates]
}

async fn ask_store(access: &ClusterAccess) -> Result<Stored, UnknownMembers> {
    let keys = &*access.keys;
    let facts = RegistryPaths::default().facts();
    let report = format!("{REPORTS}/{}", Linux::default().machine_id().unwrap_or_default());

    let (
        members,
        standing,
        snapshot,
        reboots,
        facts,
        certificates,
        catalogs,
        roll_call,
        settings,
        dns,
        report,
    ) = tokio::join!(
        access.members.each(TIMEOUT),
        Standing::ask(&access.members, None),
        last_snapshot(keys),
        timeout(TIMEOUT, access.lock.holders()),
        read(keys, &facts),
        read(keys, CERTIFICATES),
        read(keys, CATALOGS),
        read(keys, ROLL_CALL),
        read(keys, settings::SETTINGS),
        read(keys, rpc::wire::dns::DIRECTORY),
        read(keys, &report),
    );
    let reboots = reboots.ok().and_then(Result::ok);
    Ok(Stored {
        members: members?,
        standing,
        snapshot,
        reboots,
        facts,
        certificates,
        catalogs,
        roll_call,
        settings,
        dns,
        report,
    })
}

/// Reads a key, or all keys below it.
async fn read(keys: &dyn Keys, path: &str) -> Values {
    let node = match timeout(TIMEOUT, keys.list(path)).await {
        Ok(Ok(found)) => found.event.node,
        Ok(Err(failure)) if failure.is(Code::KeyNotFound) => None,
        Ok(Err(_)) | Err(_) => return Values { is_lost: true, ..Values::default() },
    };
    let all = node.iter().flat_map(leaves).map(|(path, value)| (path.to_owned(), value.to_owned()));
    Values { by_path: all.collect(), is_listed: true, is_lost: false }
}

/// Reads the conditions of this machine directly, because a full disk may have stopped the store. Returns `None` if
/// that hangs, as on a dead mount.
async fn this_machine() -> Option<ThisMachine> {
    Some(ThisMachine {
        conditions: timeout(FIRST_TIMEOUT, blocking(Conditions::read)).await.ok()?,
        id: Linux::default().machine_id().unwrap_or_default(),
        oom_kills_since_boot: oom_kills_since_boot(),
    })
}

fn resources(
    this: Option<ThisMachine>,
    fleet: Option<&Inventory>,
    names: &Names,
    now: Timestamp,
) -> [Row; 2] {
    let has_hung = this.is_none();
    let [mut resources, clocks] =
        conditions::rows(this, fleet.map(|all| &*all.conditions), names, now);
    if has_hung {
        resources.problem("this machine: a file system does not answer", "findmnt --real");
    }
    [resources, clocks]
}

async fn ask_fleet() -> Result<Inventory, String> {
    let url = Url { origin: Origin::unix(SOCKET), target: "/".to_owned() };
    let client = FleetClient::new(http(), url, TIMEOUT);
    let asked = async {
        Ok::<_, FleetError>(Inventory {
            services: client.services().await?.unwrap_or_default(),
            stacks: client.stacks().await?.unwrap_or_default(),
            units: client.units().await?,
            states: client.states(StateFilter::All).await?,
            data: client.data().await?.unwrap_or_default(),
            machines: client.machines().await?,
            conditions: client.conditions().await?.unwrap_or_default(),
            instances: Vec::new(),
        })
    };
    asked.await.map_err(|error| chain(&error))
}

pub(crate) async fn flannel_status() -> Result<NodeStatus, String> {
    let origin = Origin::unix(Path::new(SUBNET_FILE).with_extension(STATUS_SOCKET));
    let answer =
        http().call(&origin, Request::get("/status")).await.map_err(|error| chain(&error))?;
    serde_json::from_slice(&answer.body)
        .map_err(|_| String::from_utf8_lossy(&answer.body).into_owned())
}
