//! Machines with the product's `fleetd` and a simulated systemd.

use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base::systemd::{MemorySystemd, Systemd as _, UnitName};
use base::tasks::Tasks;
use fleet::daemon::agent::fence;
use fleet::daemon::api::handlers::ApiHandler;
use fleet::daemon::api::routes::Routes;
use fleet::daemon::config;
use fleet::daemon::context::{Context, connect_through};
use fleet::daemon::job::Unit;
use fleet::daemon::run::Daemon;
use fleet::daemon::services::checks::Checker;
use fleet::daemon::services::directory::Directory;
use fleet_api::wire::UnitFile;
use fleet_api::wire::service::Check;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde_json::{Value, json};

use turmoil::net::UdpSocket;

use crate::net::TurmoilNet;

/// Time after which a silent machine counts as dead, in milliseconds.
pub const TTL_MS: u64 = 20_000;

/// Name of a unit, with the key and the value of an option of `[X-Fleet]`.
pub type UnitWith = (&'static str, &'static str, &'static str);

/// The unit of the runs with a fence.
pub const FENCED: UnitWith = ("one.service", "Fence", "true");

/// The units of the other runs.
pub const UNITS: [UnitWith; 7] = [
    ("a.service", "Global", "false"),
    ("b.service", "Global", "false"),
    ("db.service", "Global", "false"),
    ("follower.service", "MachineOf", "db.service"),
    ("web@1.service", "Conflicts", "web@*"),
    ("web@2.service", "Conflicts", "web@*"),
    (GLOBAL, "Global", "true"),
];
const GLOBAL: &str = "global.service";

/// Port at which a machine answers probes.
const ECHO_PORT: u16 = 9;

/// Number of instances of the service.
pub const INSTANCES: usize = 2;

/// Machines that have power, by number, and the requests of their operator.
#[derive(Debug, Default)]
pub struct Fleet {
    machines: Mutex<BTreeMap<u64, Machine>>,
    /// Their directories `/run`.
    run_folders: Mutex<BTreeMap<u64, PathBuf>>,
    requests: Mutex<VecDeque<Request>>,
}

type Machine = (MemorySystemd, Arc<ApiHandler>, Arc<Directory>);

/// Method, path and body.
type Request = (&'static str, &'static str, Value);

/// Checks that pass unless their command begins with `bad`.
#[derive(Debug)]
struct Checks;

impl Checker for Checks {
    fn run<'a>(
        &'a self,
        _: &'a Unit,
        check: &'a Check,
        _: Option<std::net::IpAddr>,
    ) -> BoxFuture<'a, Result<(), String>> {
        let is_bad = matches!(check, Check::Exec(line) if line.starts_with("bad"));
        Box::pin(async move { if is_bad { Err("503".to_owned()) } else { Ok(()) } })
    }

    /// Probes by datagrams, since a simulated connection needs no way back.
    fn reaches<'a>(&'a self, number: &'a str) -> BoxFuture<'a, bool> {
        let probe = async {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
            socket.send_to(&[0], (crate::run::ip(number.parse()?), ECHO_PORT)).await?;
            turmoil::Result::Ok(socket.recv_from(&mut [0]).await?)
        };
        Box::pin(probe.map(|answer| answer.is_ok()))
    }
}

async fn answer_probes() -> std::io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, ECHO_PORT)).await?;
    loop {
        let (_, prober) = socket.recv_from(&mut [0]).await?;
        socket.send_to(&[0], prober).await?;
    }
}

impl Fleet {
    /// Runs a machine from its boot to its crash. It submits the units, and gets them started.
    pub async fn boot(&self, number: u64, settings: &str, units: &[UnitWith]) -> turmoil::Result {
        let (folder, tasks) = (tempfile::tempdir()?, Tasks::default());
        let settings = format!(
            "{settings}\nagent_ttl={TTL_MS}ms\nunits_directory={}",
            folder.path().display()
        );
        tasks.spawn_until_stopped("echo", answer_probes().map(drop));
        let systemd = MemorySystemd::below(&tasks, folder.path());
        systemd.set_job_time(Duration::from_millis(200));
        let (keys, name) = (connect_through(Arc::new(TurmoilNet)), number.to_string());
        let context = Context {
            checker: Arc::new(Checks),
            run_folder: folder.path().join("run"),
            uptime: Arc::new(turmoil::sim_elapsed),
            clock: Arc::new(base::clock::ManualClock::default()),
            ..Context::new(keys, Arc::new(systemd.clone()), name.clone(), name)
        };
        let daemon = Daemon::start(
            &config::read(Some(("sim", &settings)), &BTreeMap::new())?.0,
            &context,
            &tasks,
        );
        self.run_folders.lock().insert(number, context.run_folder);
        self.machines.lock().insert(number, (systemd, daemon.api().clone(), context.directory));
        let routes = Routes::default();
        let send = async |method: &str, path: &str, body: &Value| {
            loop {
                let request =
                    http::Request::builder().method(method).uri(format!("/fleet/v1/{path}"));
                let request = request
                    .header("Content-Type", "application/json")
                    .body(body.to_string().into())?;
                if !routes.call(daemon.api().clone(), request).await.status().is_server_error() {
                    return turmoil::Result::Ok(());
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        for (unit, name, value) in units {
            let options = json!([{"section": "X-Fleet", "name": name, "value": value}]);
            send(
                "PUT",
                &format!("units/{unit}"),
                &json!({"desiredState": "launched", "options": options}),
            )
            .await?;
        }
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let is_asked = self.machines.lock().keys().next() == Some(&number)
                && daemon.api().view().health().borrow().live();
            let request = self.requests.lock().front().filter(|_| is_asked).cloned();
            if let Some(request) = request {
                send(request.0, request.1, &request.2).await?;
                self.requests.lock().retain(|other| *other != request);
            }
        }
    }

    /// Asks for a deploy of the version with this check.
    pub fn deploy(&self, check: &str, hold: &Value) {
        let text = format!(
            "[X-Service]\nInstances={INSTANCES}\nPort=80\nHealthyAfter=1s\nHealthyWithin=3s\nHealthCheck=exec:{check}"
        );
        self.deploy_file("services/shop@.service", &text, hold);
    }

    /// Asks for a deploy of any service, by its path in the API.
    pub fn deploy_file(&self, path: &'static str, text: &str, hold: &Value) {
        let options = UnitFile::parse(text).unwrap_or_default().options().to_vec();
        self.requests.lock().push_back(("PUT", path, json!({"options": options, "hold": hold})));
    }

    /// Asks to complete the deploy.
    pub fn promote(&self) {
        self.requests.lock().push_back(("POST", "services/shop", json!("promote")));
    }

    /// Asks to empty a machine, or to fill it again.
    pub fn drain(&self, machine: u64, is_on: bool) {
        let path = format!("/{machine}/metadata/{}", fleet_api::wire::registry::DRAIN);
        let changes =
            json!([{"op": if is_on { "add" } else { "remove" }, "path": path, "value": "sim"}]);
        self.requests.lock().push_back(("PATCH", "machines", changes));
    }

    /// Fails while a request has no answer.
    pub fn is_answered(&self) -> Result<(), String> {
        self.requests
            .lock()
            .front()
            .map_or(Ok(()), |request| Err(format!("no answer to {request:?}")))
    }

    /// Returns the files of the instances that run, and that their machine lists.
    pub fn serving(&self) -> Vec<String> {
        let (places, mut all) = (self.places(None), Vec::new());
        for (number, (systemd, _, directory)) in self.machines.lock().iter() {
            directory.read(|lists| {
                let own = lists
                    .values()
                    .flat_map(BTreeMap::values)
                    .filter(|it| it.machine == number.to_string());
                let running =
                    own.filter(|it| places.get(&it.unit).is_some_and(|on| on.contains(number)));
                all.extend(
                    running.filter_map(|it| systemd.content(&UnitName::parse(&it.unit).ok()?)),
                );
            });
        }
        all
    }

    /// Fails unless the service has only its instances, all with this check, and no deploy is under way.
    pub fn has_settled_on(&self, check: &str) -> Result<(), String> {
        self.is_answered()?;
        let (serving, places) = (self.serving(), self.places(None));
        let is_idle = self.machines.lock().values().all(|(_, api, _)| {
            let is_done = api.view().read(|it| {
                it.services().all().any(|it| it.record.rollout.is_none())
                    && it.transits().is_empty()
            });
            is_done && api.view().health().borrow().live()
        });
        let count = places.keys().filter(|unit| unit.starts_with("shop@")).count();
        let right = serving.iter().filter(|text| text.contains(&format!("exec:{check}\n"))).count();
        if is_idle && (count, right) == (INSTANCES, INSTANCES) {
            Ok(())
        } else {
            Err(format!("{serving:?} serve, of {places:?}"))
        }
    }

    /// Fails while a machine runs more than the global unit.
    pub fn is_empty(&self, machine: u64) -> Result<(), String> {
        let left = self
            .places(None)
            .into_iter()
            .find(|(unit, on)| unit != GLOBAL && on.contains(&machine));
        left.map_or(Ok(()), |(unit, _)| Err(format!("{unit} is still on {machine}")))
    }

    /// Does the work of the fences, at the last moment that they may take.
    pub fn enforce_fences(&self, now: Duration) {
        for (text, numbers) in self.places(None) {
            let (Ok(unit), Ok(name)) = (UnitName::parse(&text), fence::name(&text)) else {
                continue;
            };
            for number in numbers {
                let file = fence::deadline_file(&self.run_folders.lock()[&number], &text);
                if fence::deadline(&file)
                    .is_some_and(|deadline| now >= deadline + fence::KILL_DELAY)
                {
                    let systemd = &self.machines.lock()[&number].0;
                    systemd.set_state(&name, "failed", "failed");
                    systemd.set_state(&unit, "inactive", "dead");
                }
            }
        }
    }

    /// Forgets a machine that has lost power.
    pub fn crashed(&self, number: u64) {
        self.machines.lock().remove(&number);
    }

    /// Returns the machine with the engine's lease.
    pub fn leader(&self) -> Option<u64> {
        self.machines
            .lock()
            .values()
            .find_map(|(_, api, _)| api.view().read(|it| it.leader()?.machine_id.parse().ok()))
    }

    /// Returns all jobs so far of the machines that have power.
    pub fn jobs(&self) -> Vec<String> {
        let mut calls: Vec<_> =
            self.machines.lock().values().flat_map(|(systemd, _, _)| systemd.log()).collect();
        calls.retain(|call| call.starts_with("start ") || call.starts_with("stop "));
        calls
    }

    /// Returns the machines on which each unit starts, runs or stops, except the machine `apart`.
    pub fn places(&self, apart: Option<u64>) -> BTreeMap<String, Vec<u64>> {
        let mut places = BTreeMap::<_, Vec<_>>::new();
        for (number, (systemd, _, _)) in
            self.machines.lock().iter().filter(|(it, _)| Some(**it) != apart)
        {
            let units = systemd.list().now_or_never().and_then(Result::ok).unwrap_or_default();
            let units = units.into_iter().filter(|(unit, _)| !unit.starts_with(fence::PREFIX));
            for (unit, _) in units.filter(|(_, state)| state.active != "inactive") {
                places.entry(unit).or_default().push(*number);
            }
        }
        places
    }

    /// Fails if a unit is on two machines besides `apart`.
    pub fn check_single(&self, apart: Option<u64>) -> Result<(), String> {
        let twice =
            self.places(apart).into_iter().find(|(unit, on)| unit != GLOBAL && on.len() > 1);
        twice.map_or(Ok(()), |(unit, on)| Err(format!("{unit} runs on {on:?}")))
    }

    /// Fails unless all units run as they should, and all machines know it. Ignores the machine `apart`.
    pub fn check_converged(&self, apart: Option<u64>) -> Result<(), String> {
        self.check_single(apart)?;
        let (places, machines) = (self.places(apart), self.machines.lock());
        let machines: Vec<_> = machines.iter().filter(|(it, _)| Some(**it) != apart).collect();
        if places.len() < UNITS.len()
            || places[GLOBAL].len() < machines.len()
            || places["db.service"] != places["follower.service"]
            || places["web@1.service"] == places["web@2.service"]
        {
            return Err(format!("the units are on {places:?}"));
        }
        let truth: Vec<_> = places
            .iter()
            .flat_map(|(unit, on)| on.iter().map(move |it| format!("{unit} {it} active")))
            .collect();
        for (number, (_, api, _)) in machines {
            let seen: Vec<_> = api.view().read(|cluster| {
                cluster
                    .states()
                    .starting_at("")
                    .map(|(unit, it)| format!("{unit} {} {}", it.machine_state.id, it.active_state))
                    .collect()
            });
            if seen != truth || !api.view().health().borrow().live() {
                return Err(format!(
                    "machine {number} sees {seen:?}, but the units are on {places:?}"
                ));
            }
        }
        Ok(())
    }
}
