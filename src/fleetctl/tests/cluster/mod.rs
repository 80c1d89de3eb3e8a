//! Complete daemons with a store in memory, a systemd in memory for each, and a paused clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use futures_util::FutureExt as _;
use tokio::sync::watch;
use tokio::time::Instant;

use base::board::Board;
use base::clock::{Timestamp, TokioClock};
use base::host::conditions::Conditions;
use base::http::client::{HttpClient, Request};
use base::http::guard::Guard;
use base::http::listen;
use base::net::{Address, MemoryNet, Net};
use base::systemd::{MemorySystemd, Systemd as _, UnitName};
use base::tasks::Tasks;
use base::url::Url;
use fleet::daemon::api::handlers::ApiResponse;
use fleet::daemon::api::routes::Routes;
use fleet::daemon::api::server;
use fleet::daemon::config::{self, Config};
use fleet::daemon::context::Context;
use fleet::daemon::run::Daemon;
use fleet_api::client::FleetClient;
use fleet_api::wire::api::{MachinePage, Placement, StatePage, Unit, UnitPage};
use fleet_api::wire::registry::Resources;
use fleet_api::wire::{JobState, UnitFile};
use rpc::keys::{Delete, Expect, Keys as _, Read, Write, leaves};
use store::memory_keys::MemoryKeys;

mod api;
mod batches;
mod boards;
mod busy;
mod commands;
mod consents;
mod copies;
mod data;
mod delegated;
mod digests;
mod endings;
mod events;
mod failovers;
mod feeds;
mod fences;
mod histories;
mod interruptions;
mod mixed;
mod moves;
mod networks;
mod releases;
mod responses;
mod runs;
mod secrets;
mod services;
mod sites;
mod targets;
mod upkeep;

/// Timeout for events that do not depend on a TTL.
const SOON: Duration = Duration::from_secs(10);
const TTL: Duration = Duration::from_secs(3);

const EXAMPLE: &str = include_str!("../../../../testbed/inputs/example@.service");
const PLAIN: &str = "[Service]\nExecStart=/web\n";
const GLOBAL: &str = include_str!("../../../../testbed/inputs/example-global.service");

struct Cluster {
    keys: Arc<MemoryKeys>,
    checks: Arc<services::Checks>,
    clock: Arc<TokioClock>,
    /// Boards of the machines that start from now on, by their ids.
    boards: BTreeMap<String, Board>,
}

impl Cluster {
    fn new() -> Self {
        let clock = Arc::new(TokioClock::starting_at(Timestamp::from_secs(1_000_000)));
        Self {
            keys: Arc::new(MemoryKeys::new(clock.clone())),
            checks: Arc::default(),
            clock,
            boards: BTreeMap::new(),
        }
    }

    /// Returns all keys of the registry.
    async fn registry(&self) -> BTreeMap<String, String> {
        let read = Read { recursive: true, sorted: true, quorum: true };
        let answer = self.keys.get("/_coreos.com/fleet", read).await.unwrap();
        let node = answer.event.node.unwrap();
        let short = |path: &str| path.trim_start_matches("/_coreos.com/fleet/").to_owned();
        leaves(&node).into_iter().map(|(path, value)| (short(path), value.to_owned())).collect()
    }

    /// Writes a key of the registry, as another program would.
    async fn set(&self, key: &str, write: Write) {
        self.keys.put(&format!("/_coreos.com/fleet/{key}"), write).await.unwrap();
    }

    async fn remove(&self, key: &str) {
        let delete = Delete { recursive: true, dir: true, expect: Expect::Anything };
        self.keys.delete(&format!("/_coreos.com/fleet/{key}"), delete).await.unwrap();
    }

    fn node(&self, id: &str) -> Node {
        self.node_with(id, &[("FLEET_METADATA", "role=store")])
    }

    fn node_with(&self, id: &str, settings: &[(&str, &str)]) -> Node {
        self.node_after(id, settings, |_| {})
    }

    /// Starts a machine whose `/run` is prepared first.
    fn node_after(
        &self,
        id: &str,
        settings: &[(&str, &str)],
        prepare: impl FnOnce(&std::path::Path),
    ) -> Node {
        let folder = tempfile::tempdir().unwrap();
        prepare(&folder.path().join("run"));
        let tasks = Tasks::default();
        let systemd = MemorySystemd::below(&tasks, folder.path());
        let units = folder.path().join("units");
        let mut environment: BTreeMap<String, String> =
            settings.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        environment.insert("FLEET_UNITS_DIRECTORY".into(), units.display().to_string());
        environment.entry("FLEET_AGENT_TTL".into()).or_insert_with(|| "3s".into());
        let (config, _) = config::read(None, &environment).unwrap();
        let keys = self.keys.clone();
        let address = format!("10.0.0.{}", id.trim_start_matches('m'));
        let (conditions, vitals) = (watch::Sender::default(), watch::Sender::default());
        let booted = Instant::now();
        let context = Context {
            uptime: Arc::new(move || Some(booted.elapsed())),
            conditions: conditions.subscribe(),
            vitals: vitals.subscribe(),
            boot_id: "boot".to_owned(),
            board: self.boards.get(id).copied().unwrap_or_default(),
            room: Resources { memory: 1 << 30, milli_cpus: 2_000 },
            checker: self.checks.clone(),
            clock: self.clock.clone(),
            run_folder: folder.path().join("run"),
            ..Context::new(
                Box::new(move |_| keys.clone()),
                Arc::new(systemd.clone()),
                id.to_owned(),
                address,
            )
        };
        let daemon = Daemon::start(&config, &context, &tasks);
        Node { config, context, daemon, systemd, conditions, vitals, tasks, folder }
    }

    /// Waits until `there` returns `true`, and returns the time that this took.
    async fn wait(&self, what: &str, there: impl FnMut() -> bool) -> Duration {
        self.wait_within(SOON, what, there).await
    }

    async fn wait_within(
        &self,
        limit: Duration,
        what: &str,
        mut there: impl FnMut() -> bool,
    ) -> Duration {
        let start = Instant::now();
        while !there() {
            assert!(start.elapsed() < limit, "{what} did not come about within {limit:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        start.elapsed()
    }
}

struct Node {
    config: Config,
    context: Context,
    daemon: Daemon,
    systemd: MemorySystemd,
    conditions: watch::Sender<Conditions>,
    vitals: watch::Sender<Option<fleet_api::wire::vitals::Vitals>>,
    tasks: Tasks,
    folder: tempfile::TempDir,
}

impl Node {
    fn running(&self) -> Vec<String> {
        let units = self.systemd.list().now_or_never().unwrap().unwrap();
        units
            .into_iter()
            .filter(|(_, state)| state.active == "active")
            .map(|(name, _)| name)
            .collect()
    }

    fn runs(&self, unit: &str) -> bool {
        self.running().iter().any(|name| name == unit)
    }

    /// Stops the daemon like a crash and starts it again.
    async fn restart(self) -> Self {
        self.daemon.halt().await;
        let daemon = Daemon::start(&self.config, &self.context, &self.tasks);
        Self { daemon, ..self }
    }

    async fn ask(&self, method: &str, path: &str, body: &str) -> ApiResponse {
        let request = http::Request::builder().method(method).uri(path);
        let request = request.header("Content-Type", "application/json; charset=utf-8");
        self.send(request.body(body.to_owned().into()).unwrap()).await
    }

    async fn send(&self, request: axum::extract::Request) -> ApiResponse {
        let response = Routes::default().call(self.daemon.api().clone(), request).await;
        let status = response.status().as_u16();
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        let body = String::from_utf8(body.to_vec()).unwrap();
        ApiResponse { status, body: Some(body).filter(|body| !body.is_empty()) }
    }

    /// Serves the API at its socket, for the life of the tasks.
    async fn serve(&self) -> (MemoryNet, Tasks) {
        self.serve_through(|router| router).await
    }

    async fn serve_through(&self, wrap: impl FnOnce(Router) -> Router) -> (MemoryNet, Tasks) {
        let net = MemoryNet::default();
        let tasks = Tasks::default();
        let incoming = net.bind(&Address::Unix("/var/run/fleet.sock".into())).await.unwrap();
        let (_api, current) = watch::channel(Some(self.daemon.api().clone()));
        listen::serve(incoming, wrap(server::router(current, Guard::Open)), &tasks);
        (net, tasks)
    }

    async fn as_cluster(&self) -> (stacks::cluster::Cluster, Tasks) {
        let (net, tasks) = self.serve().await;
        let socket = "unix:///var/run/fleet.sock".parse().unwrap();
        let fleet =
            FleetClient::new(HttpClient::new(Arc::new(net)), socket, Duration::from_secs(30));
        (stacks::cluster::Cluster { fleet, vault: None }, tasks)
    }

    /// Runs `fleetctl` against this daemon. Returns its exit code, and both of its outputs.
    async fn fleetctl(&self, typed: &str) -> (u8, String) {
        let (net, _tasks) = self.serve().await;
        let ran = crate::tests::run_on(&net, typed).await;
        (ran.exit, ran.out + &ran.err)
    }

    /// Writes a unit file for `fleetctl`, and returns its path.
    fn file(&self, name: &str, text: &str) -> String {
        crate::tests::write(self.folder.path(), name, text)
    }

    async fn get<T: serde::de::DeserializeOwned>(&self, path: &str) -> T {
        let reply = self.ask("GET", path, "").await;
        assert_eq!(reply.status, 200, "{path}: {reply:?}");
        serde_json::from_str(&reply.body.unwrap()).unwrap()
    }

    async fn put(&self, name: &str, text: Option<&str>, desired: Option<JobState>) -> u16 {
        let file = text.map(|text| UnitFile::parse(text).unwrap());
        let unit = Unit {
            options: file.map_or_default(|file| file.options().to_vec()),
            desired_state: desired,
            ..Unit::default()
        };
        let body = serde_json::to_string(&unit).unwrap();
        self.ask("PUT", &format!("/fleet/v1/units/{name}"), &body).await.status
    }

    async fn start(&self, name: &str, text: &str) {
        assert_eq!(self.put(name, Some(text), Some(JobState::Launched)).await, 201);
    }

    /// Returns the machines that report a unit as running.
    fn sees_running(&self, unit: &str) -> Vec<String> {
        self.daemon.api().view().read(|seen| seen.running_on(unit).map(str::to_owned).collect())
    }

    fn live(&self) -> bool {
        self.daemon.api().view().health().borrow().live()
    }

    fn calls(&self, verb: &str) -> Vec<String> {
        self.systemd.log().into_iter().filter(|call| call.starts_with(verb)).collect()
    }
}

/// Starts machines m1, m2, … and waits until all have registered.
async fn nodes(cluster: &Cluster, count: usize) -> Vec<Node> {
    let nodes: Vec<Node> = (1..=count).map(|at| cluster.node(&format!("m{at}"))).collect();
    cluster.wait("a cluster", || nodes.iter().all(Node::live)).await;
    let seen = |node: &Node| node.daemon.api().view().read(|seen| seen.machines().len());
    cluster.wait("all see all", || nodes.iter().all(|node| seen(node) == count)).await;
    nodes
}

/// Returns a new cluster with its [`nodes`].
async fn cluster_of(count: usize) -> (Cluster, Vec<Node>) {
    let cluster = Cluster::new();
    let nodes = nodes(&cluster, count).await;
    (cluster, nodes)
}

async fn cluster_of_one() -> (Cluster, Node) {
    let (cluster, mut nodes) = cluster_of(1).await;
    (cluster, nodes.remove(0))
}

fn all_running(nodes: &[Node]) -> Vec<String> {
    let mut all: Vec<String> = nodes.iter().flat_map(Node::running).collect();
    all.sort();
    all
}

#[tokio::test(start_paused = true)]
async fn unit_of_a_dead_machine_moves_after_its_ttl() {
    let (cluster, mut nodes) = cluster_of(4).await;
    let units = ["example@1.service", "example@2.service", "example@3.service"];
    for unit in units {
        nodes[0].start(unit, EXAMPLE).await;
    }
    cluster.wait("three units", || all_running(&nodes) == units).await;
    assert!(nodes.iter().all(|node| node.running().len() <= 1), "they exclude each other");
    let victim = nodes.iter().position(|node| node.running() == [units[1]]).unwrap();
    let dead = nodes.remove(victim);
    let before: Vec<_> = nodes.iter().map(Node::running).collect();
    dead.daemon.halt().await;
    let took = cluster.wait("a new home", || all_running(&nodes) == units).await;
    assert!(took < TTL + Duration::from_secs(2), "it took {took:?}");
    for (node, before) in nodes.iter().zip(before) {
        assert!(before.iter().all(|unit| node.running().contains(unit)), "only that unit moved");
        assert_eq!(node.calls("stop"), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn leaving_machine_keeps_a_slow_unit_until_it_stops() {
    let (cluster, mut nodes) = cluster_of(2).await;
    nodes[0].start("web.service", PLAIN).await;
    cluster.wait("web", || nodes[0].running() == ["web.service"]).await;
    let leaving = nodes.remove(0);
    leaving.systemd.set_job_time(TTL * 10);
    let moved = cluster.wait_within(TTL * 20, "the move", || !nodes[0].running().is_empty());
    let ((), took) = tokio::join!(leaving.daemon.leave(), moved);
    assert!((TTL * 10..TTL * 11).contains(&took), "it moved after {took:?}");
}

#[tokio::test(start_paused = true)]
async fn moving_unit_is_never_on_two_machines() {
    let (cluster, mut nodes) = cluster_of(2).await;
    for node in &nodes {
        node.systemd.set_job_time(Duration::from_secs(2));
    }
    nodes[0].start("web.service", "[Service]\nExecStart=/web\n").await;
    cluster.wait("web", || all_running(&nodes) == ["web.service"]).await;
    let home = nodes.iter().position(|node| node.running() == ["web.service"]).unwrap();
    let away = if home == 0 { "m2" } else { "m1" };
    let pinned = format!("[Service]\nExecStart=/web\n[X-Fleet]\nMachineID={away}\n");
    nodes[0].start("web.service", &pinned).await;
    let moved = |nodes: &[Node]| {
        assert!(all_running(nodes).len() <= 1, "{:?}", all_running(nodes));
        nodes[1 - home].running() == ["web.service"]
    };
    cluster.wait("the move", || moved(&nodes)).await;
    let leaving = nodes.remove(1 - home);
    leaving.daemon.leave().await;
    let left = leaving.systemd.list().await.unwrap();
    assert!(left.values().all(|state| state.active != "active"), "{left:?}");
    let registry = cluster.registry().await;
    assert!(!registry.contains_key(&format!("machines/{away}/object")), "{registry:?}");
    assert!(!registry.keys().any(|key| key.starts_with("states/")), "{registry:?}");
    assert!(!registry.contains_key("job/web.service/job-state"), "{registry:?}");
}

#[tokio::test(start_paused = true)]
async fn outage_of_the_store_stops_and_moves_no_unit() {
    let (cluster, nodes) = cluster_of(3).await;
    nodes[0].start("example@1.service", EXAMPLE).await;
    nodes[0].start("example@2.service", EXAMPLE).await;
    nodes[0].start("example-global.service", GLOBAL).await;
    cluster.wait("five", || all_running(&nodes).len() == 5).await;
    let before: Vec<_> = nodes.iter().map(Node::running).collect();
    cluster.keys.set_reachable(false);
    cluster.wait("it is noticed", || !nodes.iter().any(Node::live)).await;
    tokio::time::sleep(Duration::from_mins(5)).await;
    cluster.keys.set_reachable(true);
    cluster.wait("all are back", || nodes.iter().all(Node::live)).await;
    tokio::time::sleep(TTL * 4).await;
    assert_eq!(nodes.iter().map(Node::running).collect::<Vec<_>>(), before);
    for node in &nodes {
        assert_eq!(node.calls("stop"), [""; 0]);
    }
    let states: StatePage = nodes[1].get("/fleet/v1/state").await;
    assert_eq!(states.states.len(), 5, "states are published again");
}

#[tokio::test(start_paused = true)]
async fn restarted_daemon_adopts_running_units() {
    let (cluster, node) = cluster_of_one().await;
    node.start("web.service", "[Service]\nExecStart=/web\n").await;
    cluster.wait("web", || node.running() == ["web.service"]).await;
    let starts = node.calls("start").len();
    let links = node.calls("link").len();
    let node = node.restart().await;
    cluster.wait("it is back", || node.live()).await;
    tokio::time::sleep(TTL * 3).await;
    assert_eq!(node.running(), ["web.service"]);
    assert_eq!((node.calls("start").len(), node.calls("link").len()), (starts, links));
    assert_eq!(node.calls("stop"), [""; 0]);
    let unit: Unit = node.get("/v1-alpha/units/web.service").await;
    assert_eq!(unit.current_state, Some(JobState::Launched));
}

#[tokio::test(start_paused = true)]
async fn unit_follows_its_desired_state() {
    let (cluster, node) = cluster_of_one().await;
    let state = || async {
        let unit: Unit = node.get("/fleet/v1/units/web.service").await;
        unit.current_state.unwrap()
    };
    let settle = |wanted: JobState| async move {
        let start = Instant::now();
        while state().await != wanted {
            assert!(start.elapsed() < SOON, "{wanted} not reached");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let text = "[Service]\nExecStart=/web\n[Install]\nWantedBy=x.target\n";
    assert_eq!(node.put("web.service", Some(text), None).await, 201);
    settle(JobState::Inactive).await;
    for wanted in [JobState::Loaded, JobState::Launched, JobState::Loaded] {
        assert_eq!(node.put("web.service", None, Some(wanted)).await, 204);
        settle(wanted).await;
        let runs = usize::from(wanted == JobState::Launched);
        assert_eq!(node.running().len(), runs);
        assert_eq!(node.systemd.enabled(&UnitName::parse("web.service").unwrap()).len(), 1);
    }
    node.put("web.service", None, Some(JobState::Launched)).await;
    settle(JobState::Launched).await;
    let other = text.replace("/web", "/other");
    assert_eq!(node.put("web.service", Some(&other), Some(JobState::Launched)).await, 201);
    let name = UnitName::parse("web.service").unwrap();
    let new = || node.systemd.content(&name).is_some_and(|text| text.contains("/other"));
    cluster.wait("the new text runs", || new() && node.running().len() == 1).await;
    assert_eq!(node.ask("DELETE", "/fleet/v1/units/web.service", "").await.status, 204);
    assert_eq!(node.ask("GET", "/fleet/v1/units/web.service", "").await.status, 404);
    assert_eq!(node.ask("DELETE", "/fleet/v1/units/web.service", "").await.status, 404);
    cluster.wait("it is gone", || node.running().is_empty()).await;
    let gone = || node.daemon.api().view().read(|seen| seen.states().starting_at("").count() == 0);
    cluster.wait("its state is gone", gone).await;
}

#[tokio::test(start_paused = true)]
async fn reload_without_effect_is_skipped() {
    let (cluster, node) = cluster_of_one().await;
    node.start("plain.service", "[Service]\nExecStart=/plain\n").await;
    cluster.wait("it runs", || node.running().len() == 1).await;
    assert_eq!(node.calls("daemon-reload"), [""; 0]);
    let wanted = "[Service]\nExecStart=/wanted\n[Install]\nWantedBy=x.target\n";
    node.start("wanted.service", wanted).await;
    cluster.wait("both run", || node.running().len() == 2).await;
    assert_ne!(node.calls("daemon-reload"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn failed_or_slow_start_blocks_no_other_unit() {
    let (cluster, node) = cluster_of_one().await;
    let bad = UnitName::parse("web-bad.service").unwrap();
    node.systemd.fail_on_start(&bad, true);
    node.start("web-bad.service", "[Service]\nExecStart=/bad\n").await;
    cluster.wait("it failed", || node.calls("start web-bad").len() == 1).await;
    node.start("web-good.service", "[Service]\nExecStart=/good\n").await;
    cluster.wait("the other runs", || node.running() == ["web-good.service"]).await;
    tokio::time::sleep(SOON).await;
    assert_eq!(node.calls("start web-bad").len(), 1, "a failed unit is left to systemd");
    let page: StatePage = node.get("/fleet/v1/state").await;
    let reasons: Vec<_> = page.states.iter().map(|state| &state.reason[..]).collect();
    assert_eq!(reasons, ["`ExecStart=/bad` ended with status 1", ""]);
    node.systemd.set_job_time(Duration::from_hours(1));
    node.start("web-slow.service", "[Service]\nExecStart=/slow\n").await;
    cluster.wait("it starts", || node.calls("start web-slow").len() == 1).await;
    node.systemd.set_job_time(Duration::ZERO);
    node.ask("DELETE", "/fleet/v1/units/web-slow.service", "").await;
    cluster.wait("its start is cut short", || node.calls("stop web-slow").len() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn unit_that_systemd_refuses_to_start_stays_listed() {
    let cluster = Cluster::new();
    let node = cluster.node_with("m1", &[("FLEET_AGENT_TTL", "30s")]);
    cluster.wait("the machine", || node.live()).await;
    node.start("web.service", "[Unit]\nRefuseManualStart=yes\n[Service]\nExecStart=/web\n").await;
    cluster.wait("a second try", || node.calls("start web").len() == 2).await;
    // Each attempt updates the heartbeat, which must not delay the renewal of the state.
    for _ in 0..10 {
        tokio::time::sleep(Duration::from_secs(10)).await;
        let page: StatePage = node.get("/fleet/v1/state").await;
        let states: Vec<_> = page.states.iter().map(|state| &state.systemd_sub_state[..]).collect();
        assert_eq!(states, ["dead"]);
        assert!(page.states[0].reason.starts_with("Operation refused"), "{page:?}");
    }
}

/// Imitates `fleetctl restart` of CoreOS's fleet: sets `loaded` and waits for `launched`.
#[tokio::test(start_paused = true)]
async fn restart_by_the_old_fleetctl_succeeds() {
    let (cluster, node) = cluster_of_one().await;
    node.start("web.service", "[Service]\nExecStart=/web\n").await;
    let state = async || {
        let unit: Unit = node.get("/fleet/v1/units/web.service").await;
        unit.current_state
    };
    cluster.wait("web", || node.running() == ["web.service"]).await;
    for wanted in [JobState::Loaded, JobState::Launched] {
        assert_eq!(node.put("web.service", None, Some(wanted)).await, 204);
        tokio::time::sleep(Duration::from_millis(250)).await;
        assert_eq!(state().await, Some(JobState::Launched), "{wanted}");
    }
    cluster.wait("web again", || node.running() == ["web.service"]).await;
    assert_eq!((node.calls("stop").len(), node.calls("start").len()), (1, 2));
    node.put("web.service", None, Some(JobState::Loaded)).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(state().await, Some(JobState::Loaded), "the grace has ended");
}

#[tokio::test(start_paused = true)]
async fn second_machine_with_the_same_id_must_wait() {
    let (cluster, nodes) = cluster_of(1).await;
    let twin = cluster.node_with("m1", &[("FLEET_PUBLIC_IP", "10.0.0.99")]);
    tokio::time::sleep(TTL * 3).await;
    assert!(!twin.live(), "two machines of one id");
    let [first] = <[Node; 1]>::try_from(nodes).ok().unwrap();
    first.daemon.leave().await;
    cluster.wait("the twin joins", || twin.live()).await;
}

#[tokio::test(start_paused = true)]
async fn units_follow_changed_metadata() {
    let (cluster, nodes) = cluster_of(2).await;
    let text = "[Service]\nExecStart=/web\n[X-Fleet]\nMachineMetadata=disk=ssd\n";
    nodes[0].start("web.service", text).await;
    let placement: Placement = nodes[0].get("/fleet/v1/placement/web.service").await;
    assert_eq!(placement.machines.len(), 2);
    assert_eq!(placement.machines[1].reason, "metadata `disk` is missing, the unit asks for `ssd`");
    let patch = r#"[{"op":"add","path":"/m2/metadata/disk","value":"ssd"}]"#;
    assert_eq!(nodes[0].ask("PATCH", "/fleet/v1/machines", patch).await.status, 204);
    cluster.wait("it goes there", || nodes[1].running() == ["web.service"]).await;
    let page: MachinePage = nodes[0].get("/fleet/v1/machines").await;
    assert_eq!(page.machines[1].metadata["disk"], "ssd");
    assert_eq!(page.machines[1].metadata["role"], "store");
    let patch = r#"[{"op":"remove","path":"/m2/metadata/disk"}]"#;
    assert_eq!(nodes[1].ask("PATCH", "/fleet/v1/machines", patch).await.status, 204);
    cluster.wait("it leaves", || all_running(&nodes).is_empty()).await;
    let bad = r#"[{"op":"add","path":"/m2/disk","value":"ssd"}]"#;
    assert_eq!(nodes[1].ask("PATCH", "/fleet/v1/machines", bad).await.status, 400);
}
