//! Starts, reconfigures and stops the daemon.
//!
//! ```text
//!   run ─▶ Daemon::start ─▶ wait … ─┬─ Reload: halt, start with the new configuration
//!            ▲                      ├─ Stop: halt, unload all units, leave the cluster
//!            └──────────────────────┘
//! ```
//! The listening sockets stay open during a reload.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot, watch};

use crate::daemon::agent::drop_ins::DropIns;
use crate::daemon::agent::fence::{FenceContext, Fences};
use crate::daemon::agent::presence::Presence;
use crate::daemon::agent::publisher::Publisher;
use crate::daemon::agent::secrets::SecretFolder;
use crate::daemon::agent::unit_folder::UnitFolder;
use crate::daemon::agent::unit_jobs::AgentContext;
use crate::daemon::agent::{Agent, LoadedUnits};
use crate::daemon::api::handlers::ApiHandler;
use crate::daemon::api::server;
use crate::daemon::chronicle::{self, Chronicler};
use crate::daemon::config::Config;
use crate::daemon::context::{
    Context, IDLE_CONNECTIONS_MAX, features, fixed_address, machine, way_to_store,
};
use crate::daemon::engine::{Engine, collector, drain, vanished, witness};
use crate::daemon::history;
use crate::daemon::isolation::networks::{Networks, NetworksContext};
use crate::daemon::isolation::range;
use crate::daemon::logs::sender::Sender;
use crate::daemon::logs::{self, Logs};
use crate::daemon::registry::RegistryClient;
use crate::daemon::services::monitor::{Monitor, MonitorContext};
use crate::daemon::services::responses;
use crate::daemon::source::Source;
use crate::daemon::view::ClusterView;
use base::http::guard::Guard;
use base::http::listen;
use base::interfaces::KernelInterfaces;
use base::limits::STOP_GRACE;
use base::net::{Address, Incoming, TokioNet};
use base::tasks::Tasks;
use base::url::Url;
use fleet_api::data::folder::DataFolder;
use fleet_api::wire::RegistryPaths;
use fleet_api::wire::registry::MachineObject;
use rpc::calls::{Callee, Caller};
use rpc::members_http::MembersClient;
use rpc::mirror;
use rpc::wire::calls::{Rank, Topic};
use rpc::wire::prefixes::SERVICES;

/// Timeout for removing this machine from the registry.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Message that controls the daemon.
#[derive(Debug)]
pub enum ControlMessage {
    /// Unload all units, leave the cluster and exit.
    Stop,
    /// Continue with another configuration.
    Reload(Box<Config>),
    /// Return the state of the daemon as JSON.
    Dump(oneshot::Sender<String>),
}

/// Runs the daemon until it is stopped.
pub async fn run(
    mut config: Config,
    context: Context,
    incoming: Vec<Box<dyn Incoming>>,
    mut control: mpsc::Receiver<ControlMessage>,
    tasks: Tasks,
) {
    let current_api = watch::Sender::new(None);
    let mut warnings = Vec::new();
    for incoming in incoming {
        let at = incoming.local();
        match config.port.open(incoming) {
            Ok((incoming, guard)) => {
                announce(&at, &guard);
                let danger = "run programs as root on all machines of the cluster";
                warnings.extend(config.port.warn_if_open(&guard, &at, "fleetd", danger));
                listen::serve(incoming, server::router(current_api.subscribe(), guard), &tasks);
            }
            Err(why) => tracing::error!(%at, %why, "not serving this port"),
        }
    }
    loop {
        let daemon = Daemon::start(&config, &context, &tasks);
        current_api.send_replace(Some(daemon.api.clone()));
        let new_config = next_config(&daemon, &mut control).await;
        current_api.send_replace(None);
        let Some(new_config) = new_config else {
            daemon.leave().await;
            break;
        };
        // The functional tests of CoreOS's fleet wait for this text in the journal.
        tracing::info!("Reloading configuration");
        daemon.halt().await;
        if new_config.port != config.port {
            tracing::warn!("the settings `listen_…` change with the next start of fleetd");
        }
        config = *new_config;
    }
    stop(tasks).await;
    drop(warnings);
}

/// Logs that a port is served, or why it is not.
fn announce(at: &Address, guard: &Guard) {
    match guard {
        Guard::Closed => tracing::error!(
            %at,
            "refusing all requests here because of `tls-secret` or `listen_to_anybody=false`: name \
             clients by `listen_clients` or `listen_cafile` in fleet.conf, or set `listen_to_anybody=true`"
        ),
        Guard::Open | Guard::Reading | Guard::Known { .. } => tracing::info!(%at, "serving"),
    }
}

/// Handles messages until a reload or stop. Returns the new configuration for a reload.
async fn next_config(
    daemon: &Daemon,
    control: &mut mpsc::Receiver<ControlMessage>,
) -> Option<Box<Config>> {
    loop {
        match control.recv().await {
            None | Some(ControlMessage::Stop) => return None,
            Some(ControlMessage::Reload(config)) => return Some(config),
            Some(ControlMessage::Dump(reader)) => drop(reader.send(daemon.dump())),
        }
    }
}

/// Running tasks of the daemon.
#[derive(Debug)]
pub struct Daemon {
    me: MachineObject,
    view: Arc<ClusterView>,
    registry: RegistryClient,
    api: Arc<ApiHandler>,
    loaded_units: watch::Receiver<LoadedUnits>,
    agent: oneshot::Receiver<Agent>,
    tasks: Tasks,
    /// Tasks that renew the registration and the leases. They outlast the units, or a slow one would run twice.
    registration: Tasks,
}

impl Daemon {
    /// Starts all tasks.
    pub fn start(config: &Config, context: &Context, tasks: &Tasks) -> Self {
        let registration = tasks.child();
        let tasks = tasks.child();
        let keys = (context.keys)(config);
        let paths = RegistryPaths::below(&config.key_prefix);
        let view = ClusterView::new(&paths, config.agent_ttl);
        let addresses = mirror::follow(keys.clone(), SERVICES, &tasks);
        tasks.spawn_until_stopped("directory", context.directory.clone().follow(addresses));
        let names = mirror::follow(keys.clone(), &paths.names(), &tasks);
        tasks.spawn_until_stopped("names", context.directory.clone().follow_names(names));
        let registry = RegistryClient::new(keys, paths, view.clone());
        let me = machine(config, context);
        let source =
            Source { machine: me.id.clone(), view: view.clone(), registry: registry.clone() };
        tasks.spawn_until_stopped("source", source.run(tasks.clone()));
        let address =
            config.public_ip.clone().map_or_else(|| context.address.clone(), fixed_address);
        let copies = DataFolder::below(&context.run_folder).follow_report(&registration);
        let presence = Presence::new(me.clone(), registry.clone(), config.agent_ttl, copies);
        let (conditions, vitals) = (context.conditions.clone(), context.vitals.clone());
        registration
            .spawn("presence", |stop| presence.run(address.clone(), conditions, vitals, stop));
        if !config.disable_engine {
            start_leader(config, context, &registry, &tasks);
        }
        let writer = registry.clone();
        let machine_id = me.id.clone();
        let boot_id = context.boot_id.clone();
        tasks.spawn("drain", |stop| drain::end_after_reboot(writer, machine_id, boot_id, stop));
        let (loaded_units, agent) =
            start_agent(config, context, &me, &registry, address, (&tasks, &registration));
        let api = Arc::new(ApiHandler::new(registry.clone(), config.token_limit));
        if let Some(net) = context.store_net.as_ref().filter(|_| me.features.calls) {
            let (http, endpoints) = way_to_store(net, config);
            let callee = |topic| Callee {
                keys: registry.keys(),
                net: http.net().clone(),
                machine: me.id.clone(),
                topic,
            };
            answer_calls(callee, context, (&me, &registry), &api, &tasks);
            // The copy outlasts the units, so that it has their last lines.
            let others = Caller::new(http.net().clone(), endpoints);
            keep_history(callee, others, (config, context), (&me, &registry), &registration);
        }
        let warning = warn_if_unavailable(view.clone(), config.etcd_servers.join(", "));
        tasks.spawn_until_stopped("store-warning", warning);
        Self { me, view, registry, api, loaded_units, agent, tasks, registration }
    }

    pub fn api(&self) -> &Arc<ApiHandler> {
        &self.api
    }

    /// Stops all tasks like a crash: units keep running and the registry is unchanged.
    pub async fn halt(self) {
        self.registration.stop();
        stop(self.tasks).await;
        stop(self.registration).await;
    }

    /// Stops all tasks, unloads all units and leaves the cluster.
    pub async fn leave(self) {
        let Self { me, view, registry, agent, tasks, registration, .. } = self;
        // If another machine has our id, the registry entries belong to that machine.
        let live = view.health().borrow().live();
        stop(tasks).await;
        let Ok(mut agent) = agent.await else { return stop(registration).await };
        let units = agent.purge().await;
        stop(registration).await;
        if !live {
            tracing::warn!(
                "not part of the cluster; registry keys of this machine remain until they expire"
            );
            return;
        }
        let leaving = async {
            let gone: Vec<_> =
                units.iter().map(|unit| registry.remove_state(unit, &me.id)).collect();
            let removed: Vec<_> =
                stream::iter(gone).buffer_unordered(IDLE_CONNECTIONS_MAX).collect().await;
            removed.into_iter().chain([registry.unregister(&me.id).await]).find_map(Result::err)
        };
        match tokio::time::timeout(LEAVE_TIMEOUT, leaving).await {
            Ok(None) => tracing::info!(units = units.len(), "left the cluster"),
            Ok(Some(failure)) => {
                tracing::warn!(why = %failure, "some registry keys remain until they expire");
            }
            Err(_) => tracing::warn!(
                "the store did not answer in time; registry keys remain until they expire"
            ),
        }
    }

    /// Returns the state of the daemon as JSON.
    pub fn dump(&self) -> String {
        let health = *self.view.health().borrow();
        let units: serde_json::Map<String, serde_json::Value> = self
            .loaded_units
            .borrow()
            .units
            .iter()
            .map(|(unit, loaded)| {
                let state = if loaded.launched { "launched" } else { "loaded" };
                (unit.clone(), serde_json::json!({"hash": loaded.hash.to_string(), "state": state}))
            })
            .collect();
        self.view.read(|cluster| {
            serde_json::json!({
                "machine": self.me,
                "store": {"listed": health.up_to_date, "present": health.present, "whole": health.is_whole},
                "agent": {"units": units},
                "engine": {
                    "leader": cluster.leader(),
                    "version": cluster.engine_version(),
                    "machines": cluster.machines().len(),
                    "units": cluster.jobs().count(),
                },
            })
            .to_string()
        })
    }
}

/// Serves the history and the copy of this machine, and on a member copies other machines.
fn keep_history(
    callee: impl Fn(Topic) -> Callee,
    others: Caller,
    (config, context): (&Config, &Context),
    (me, registry): (&MachineObject, &RegistryClient),
    tasks: &Tasks,
) {
    let Some(history) = context.history.clone() else { return };
    if me.may_lead() && !me.features.worker {
        let shelf = history.shelf.clone();
        let keeper =
            logs::keeper::run(registry.view(), (others, shelf), me.id.clone(), tasks.clone());
        tasks.spawn_until_stopped("log copies", keeper);
    }

    let sender =
        Sender::new(history.clone(), context.boot_id.clone(), config.units_directory.clone());
    callee(Topic::Copy).answer(tasks, move |io, _| sender.clone().serve(io));
    callee(Topic::History).answer(tasks, move |io, _| history::server::serve(history.clone(), io));
}

/// Serves the calls for logs, and on a member those for the API.
fn answer_calls(
    callee: impl Fn(Topic) -> Callee,
    context: &Context,
    (me, registry): (&MachineObject, &RegistryClient),
    api: &Arc<ApiHandler>,
    tasks: &Tasks,
) {
    let logs = Logs::new(registry.clone(), context.history.as_ref().map(|it| it.shelf.clone()));
    callee(Topic::Logs).answer(tasks, move |io, ring| logs.clone().serve(io, ring.rank));
    if me.features.worker {
        return;
    }

    let (current, stop) = (watch::channel(Some(api.clone())).1, tasks.stopping());
    callee(Topic::Fleet).answer(tasks, move |io, ring| {
        let guard = if ring.rank == Rank::Admin { Guard::Open } else { Guard::Reading };
        listen::http1_connection(io, server::router(current.clone(), guard), stop.clone())
    });
}

async fn stop(tasks: Tasks) {
    if let Err(error) = tasks.drain(STOP_GRACE).await {
        tracing::warn!(why = %error, "some tasks did not stop");
    }
}

/// Starts the tasks that work while this machine is the leader.
fn start_leader(config: &Config, context: &Context, registry: &RegistryClient, tasks: &Tasks) {
    let id = &context.machine_id;
    let (decided, decisions) = mpsc::channel(chronicle::DECISIONS_MAX);
    let engine = Engine::new(id, registry.clone(), context.clock.clone(), config, decided);
    tasks.spawn("engine", |stop| engine.run(stop));
    if let Some(timeout) = config.failover_after {
        let watching = witness::run(registry.clone(), context.checker.clone(), id.clone(), timeout);
        tasks.spawn_until_stopped("witness", watching);
    }
    tasks.spawn_until_stopped("vanished", vanished::run(registry.clone(), id.clone()));
    let collecting = collector::run(registry.clone(), context.directory.clone(), id.clone());
    tasks.spawn_until_stopped("collector", collecting);
    let judging =
        responses::run(registry.clone(), context.directory.clone(), id.clone(), tasks.clone());
    tasks.spawn_until_stopped("responses", judging);
    tasks.spawn_until_stopped("range", range::announce(registry.clone(), id.clone()));
    let chronicler = Chronicler {
        machine: id.clone(),
        registry: registry.clone(),
        clock: context.clock.clone(),
        members: members_client(config, context),
    };
    tasks.spawn_until_stopped("chronicle", chronicler.run(decisions, tasks.clone()));
}

fn members_client(config: &Config, context: &Context) -> Option<(MembersClient, Vec<Url>)> {
    let (http, endpoints) = way_to_store(context.store_net.as_ref()?, config);
    Some((MembersClient::new(http, config.request_timeout), endpoints))
}

/// Starts the task that claims the addresses of isolated containers, if this machine can have any.
fn start_networks(
    config: &Config,
    context: &Context,
    registry: &RegistryClient,
    tasks: &Tasks,
) -> Arc<Networks> {
    let networks = Networks::new(&context.machine_id, context.run_folder.clone());
    if features(config, context).networks {
        let own = NetworksContext {
            keys: registry.keys(),
            folder: registry.paths().claims(),
            directory: context.directory.clone(),
            interfaces: Arc::new(KernelInterfaces),
            net: Arc::new(TokioNet::default()),
            members: members_client(config, context),
        };
        tasks.spawn_until_stopped("networks", networks.clone().run(own, tasks.clone()));
    }
    networks
}

fn start_agent(
    config: &Config,
    context: &Context,
    me: &MachineObject,
    registry: &RegistryClient,
    address: watch::Receiver<String>,
    (tasks, registration): (&Tasks, &Tasks),
) -> (watch::Receiver<LoadedUnits>, oneshot::Receiver<Agent>) {
    let loaded_units = watch::Sender::new(LoadedUnits::default());
    let subscription = loaded_units.subscribe();
    let drop_ins = DropIns { run: context.run_folder.clone(), program: context.program.clone() };
    let publisher = Publisher::new(
        &me.id,
        registry.clone(),
        context.systemd.clone(),
        drop_ins.clone(),
        config.agent_ttl,
        loaded_units.subscribe(),
    );
    tasks.spawn_until_stopped("publisher", publisher.run());
    let monitor = MonitorContext {
        machine: me.id.clone(),
        address,
        registry: registry.clone(),
        directory: context.directory.clone(),
        systemd: context.systemd.clone(),
        checker: context.checker.clone(),
        secrets: SecretFolder::below(&context.run_folder),
        loaded_units: loaded_units.clone(),
        clock: context.clock.clone(),
    };
    let monitor = Monitor::new(monitor, tasks);
    if let Some(history) = &context.history {
        history.observe(&monitor);
    }
    let fences = FenceContext {
        machine: me.id.clone(),
        keys: registry.keys(),
        folder: registry.paths().fences(),
        systemd: context.systemd.clone(),
        run: context.run_folder.clone(),
        program: context.program.clone(),
        uptime: context.uptime.clone(),
    };
    let agent_context = AgentContext {
        fences: Fences::new(fences, registration),
        networks: start_networks(config, context, registry, registration),
        registry: registry.clone(),
        monitor,
        me: me.clone(),
        view: registry.view(),
        systemd: context.systemd.clone(),
        folder: UnitFolder::at(&config.units_directory),
        secrets: SecretFolder::below(&context.run_folder),
        drop_ins,
    };
    let agent = Agent::new(agent_context, loaded_units, tasks);
    let (back, returned) = oneshot::channel();
    tasks.spawn("agent", |stop| async move { drop(back.send(agent.run(stop).await)) });
    (subscription, returned)
}

/// Warns if the store is still unavailable a short time after the start.
async fn warn_if_unavailable(view: Arc<ClusterView>, servers: String) {
    let mut health = view.health();
    if tokio::time::timeout(STOP_GRACE, health.wait_for(|health| health.up_to_date)).await.is_err()
    {
        tracing::warn!(
            "no store answers at {servers}: start one there, or name another in `etcd_servers`; \
             until then units keep running and the API answers 503"
        );
    }
}
