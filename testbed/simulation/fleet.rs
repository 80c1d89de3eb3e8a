//! Machines with the product's `fleetd` and a simulated systemd.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base::systemd::{MemorySystemd, Systemd as _};
use base::tasks::Tasks;
use fleet::daemon::config;
use fleet::daemon::handlers::ApiHandler;
use fleet::daemon::routes::Routes;
use fleet::daemon::run::{Context, Daemon, connect_through, fixed_address};
use futures_util::FutureExt as _;

use crate::locked;
use crate::net::TurmoilNet;

/// Time after which a silent machine counts as dead, in milliseconds.
pub const TTL_MS: u64 = 20_000;

/// Units, each with an option of `[X-Fleet]`.
const UNITS: [(&str, &str, &str); 7] = [
    ("a.service", "Global", "false"),
    ("b.service", "Global", "false"),
    ("db.service", "Global", "false"),
    ("follower.service", "MachineOf", "db.service"),
    ("web@1.service", "Conflicts", "web@*"),
    ("web@2.service", "Conflicts", "web@*"),
    (GLOBAL, "Global", "true"),
];
const GLOBAL: &str = "global.service";

/// Machines that have power, by number.
#[derive(Debug, Default)]
pub struct Fleet(Mutex<BTreeMap<u64, (MemorySystemd, Arc<ApiHandler>)>>);

impl Fleet {
    /// Runs a machine from its boot to its crash. It submits the units, and gets them started.
    pub async fn boot(&self, number: u64, servers: &str) -> turmoil::Result {
        let (folder, tasks) = (tempfile::tempdir()?, Tasks::default());
        let settings = format!(
            "etcd_servers={servers}\nagent_ttl={TTL_MS}ms\nunits_directory={}",
            folder.path().display()
        );
        let systemd = MemorySystemd::below(&tasks, folder.path());
        systemd.set_job_time(Duration::from_millis(200));
        let context = Context {
            keys: connect_through(Arc::new(TurmoilNet)),
            systemd: Arc::new(systemd.clone()),
            machine_id: number.to_string(),
            boot_id: String::new(),
            address: fixed_address(number.to_string()),
        };
        let daemon = Daemon::start(
            &config::read(Some(("sim", &settings)), &BTreeMap::new())?.0,
            &context,
            &tasks,
        );
        locked(&self.0).insert(number, (systemd, daemon.api().clone()));
        let routes = Routes::default();
        for (unit, name, value) in UNITS {
            let options = serde_json::json!([{"section": "X-Fleet", "name": name, "value": value}]);
            let body = serde_json::json!({"desiredState": "launched", "options": options});
            let request = || {
                let request = http::Request::put(format!("/fleet/v1/units/{unit}"));
                let request = request.header("Content-Type", "application/json");
                request.body(body.to_string().into())
            };
            while routes.call(daemon.api().clone(), request()?).await.status().is_server_error() {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
        std::future::pending().await
    }

    /// Forgets a machine that has lost power.
    pub fn crashed(&self, number: u64) {
        locked(&self.0).remove(&number);
    }

    /// Returns the machine with the engine's lease.
    pub fn leader(&self) -> Option<u64> {
        locked(&self.0)
            .values()
            .find_map(|(_, api)| api.view().read(|it| it.leader()?.machine_id.parse().ok()))
    }

    /// Returns all jobs so far of the machines that have power.
    pub fn jobs(&self) -> Vec<String> {
        let mut calls: Vec<_> =
            locked(&self.0).values().flat_map(|(systemd, _)| systemd.log()).collect();
        calls.retain(|call| call.starts_with("start ") || call.starts_with("stop "));
        calls
    }

    /// Returns the machines on which each unit starts, runs or stops, except the machine `apart`.
    pub fn places(&self, apart: Option<u64>) -> BTreeMap<String, Vec<u64>> {
        let mut places = BTreeMap::<_, Vec<_>>::new();
        for (number, (systemd, _)) in locked(&self.0).iter().filter(|(it, _)| Some(**it) != apart) {
            let units = systemd.list().now_or_never().and_then(Result::ok).unwrap_or_default();
            for (unit, _) in units.into_iter().filter(|(_, state)| state.active != "inactive") {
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
        let (places, machines) = (self.places(apart), locked(&self.0));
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
        for (number, (_, api)) in machines {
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
