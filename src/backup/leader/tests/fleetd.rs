//! The routes of fleet's API that the leader uses, with fleet's rules for locks, homes and drains.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use http::{Method, StatusCode, Uri};
use serde_json::{Value, json};

use crate::leader::tests::cluster::{Cluster, Deployed};
use crate::leader::tests::daemon::Daemon;
use fleet_api::wire::UnitFile;
use fleet_api::wire::api::{Machine, PREFIX, Unit, UnitState};
use fleet_api::wire::data::{CopyState, Data, Home, ReportedCopy};
use fleet_api::wire::lock::{self, HOLDER};
use fleet_api::wire::registry::DRAIN;
use fleet_api::wire::service_api::{Deploy, ServiceChange, Trial};

/// Time for which fleet lists a machine that has lost power.
pub(super) const AGENT_TTL: Duration = Duration::from_secs(30);

type Reply = Result<Value, (StatusCode, String)>;

pub(super) fn router(daemon: Arc<Daemon>) -> Router {
    Router::new().fallback(async move |method: Method, uri: Uri, body: Bytes| {
        daemon.while_alive().await;
        let reply = daemon.cluster.lock().reply(&method, &uri, &body);
        if method != Method::GET {
            daemon.has_written(&format!("{method} {uri}")).await;
        }

        match reply {
            Ok(value) => (StatusCode::OK, value.to_string()),
            Err((status, message)) => (
                status,
                json!({"error": {"code": status.as_u16(), "message": message}}).to_string(),
            ),
        }
    })
}

fn conflict(why: String) -> Reply {
    Err((StatusCode::CONFLICT, why))
}

fn not_found() -> (StatusCode, String) {
    (StatusCode::NOT_FOUND, "it does not exist".to_owned())
}

impl Cluster {
    fn reply(&mut self, method: &Method, uri: &Uri, body: &[u8]) -> Reply {
        let path = &uri.path()[PREFIX.len() + 1..];
        let (route, name) = path.split_once('/').unwrap_or((path, ""));
        let query = uri.query().unwrap_or_default();

        match (method.as_str(), route) {
            ("GET", "machines") => Ok(json!({"machines": self.machines()})),
            ("GET", "data") => Ok(json!(self.data())),
            ("GET", "units") if name.is_empty() => Ok(json!({"units": self.units()})),
            ("GET", "units") => self
                .units()
                .iter()
                .find(|it| it.name == name)
                .map(|it| json!(it))
                .ok_or_else(not_found),
            ("GET", "state") => Ok(json!({"states": self.states(query.strip_prefix("unitName="))})),
            ("GET", "services") if name.is_empty() => {
                self.services.keys().map(|name| self.service(name)).collect()
            }
            ("GET", "services") => self.service(name),
            ("PUT", "services") => self.deploy(name, serde_json::from_slice(body).unwrap()),
            ("POST", "services") => {
                let change: ServiceChange = serde_json::from_slice(body).unwrap();
                let service = self.services.get_mut(name).ok_or_else(not_found)?;
                service.is_wanted = change != ServiceChange::Scale(0);
                self.service(name)
            }
            ("DELETE", "units") => {
                self.services.remove(name).map(|_| json!({})).ok_or_else(not_found)
            }
            ("POST", "check") => self.try_out(&serde_json::from_slice(body).unwrap()),
            ("PUT", "data") => {
                let holder = query.strip_prefix(&format!("{HOLDER}="));
                self.choose_copy(name, serde_json::from_slice(body).unwrap(), holder)
            }
            ("DELETE", "data") => self.homes.remove(name).map(|_| json!({})).ok_or_else(not_found),
            ("GET" | "DELETE", "stacks") => Err(not_found()),
            _ => Err((StatusCode::NOT_IMPLEMENTED, format!("the twin lacks {method} {uri}"))),
        }
    }

    pub(super) fn is_listed(&self, id: &str) -> bool {
        self.hosts.get(id).is_some_and(|it| it.off_since.is_none_or(|at| at.elapsed() < AGENT_TTL))
    }

    pub(super) fn machines(&self) -> Vec<Machine> {
        let listed = self.hosts.iter().filter(|(id, _)| self.is_listed(id));
        let machines = listed.map(|(id, host)| Machine {
            id: id.clone(),
            primary_ip: host.address(),
            hostname: host.hostname(),
            metadata: host.is_drained.then(|| (DRAIN.into(), "test".into())).into_iter().collect(),
            is_worker: host.is_worker,
            reports_data: true,
            ..Machine::default()
        });
        machines.collect()
    }

    pub(super) fn data(&self) -> Vec<Data> {
        let entity = |(name, machine): (&String, &String)| {
            let users = self.services.values().filter(|it| it.is_wanted && it.data.contains(name));
            let units = users.map(|service| service.instance.clone()).collect();
            let holders = self
                .hosts
                .iter()
                .filter(|(id, it)| self.is_listed(id) && it.live.contains_key(name));
            let copy = |id: &String| ReportedCopy {
                machine: id.clone(),
                generation: Some(1),
                state: if id == machine { CopyState::Newest } else { CopyState::Old },
                is_unproved: false,
            };
            let copies = holders.map(|(id, _)| copy(id)).collect();
            Data { name: name.clone(), machine: machine.clone(), units, copies, ..Data::default() }
        };
        self.homes.iter().map(entity).collect()
    }

    fn units(&self) -> Vec<Unit> {
        let unit = |(name, service): (&String, &Deployed)| Unit {
            name: name.clone(),
            options: service.file.options().to_vec(),
            ..Unit::default()
        };
        self.services.iter().map(unit).collect()
    }

    fn states(&self, unit: Option<&str>) -> Vec<UnitState> {
        let meant = self.services.values().filter(|it| unit.is_none_or(|unit| unit == it.instance));
        let state = |service: &Deployed| {
            Some(UnitState {
                name: service.instance.clone(),
                machine_id: service.runs_on.clone()?,
                systemd_active_state: "active".to_owned(),
                ..UnitState::default()
            })
        };
        meant.filter_map(state).collect()
    }

    fn service(&self, name: &str) -> Reply {
        let service = self.services.get(name).ok_or_else(not_found)?;
        let instance = |machine| json!({"unit": service.instance, "machineID": machine, "condition": "healthy", "failure": ""});
        let instances: Vec<_> = service.runs_on.iter().map(instance).collect();

        let wanted = usize::from(service.is_wanted);
        let phase = if instances.len() == wanted { "healthy" } else { "degraded" };
        Ok(json!({
            "name": name, "phase": phase, "wanted": wanted, "healthy": instances.len(), "stable": 1,
            "problem": "", "patience": 60, "versions": [], "instances": instances,
        }))
    }

    fn deploy(&mut self, name: &str, Deploy { options, .. }: Deploy) -> Reply {
        let service = Deployed::new(name, UnitFile::from_options(options).unwrap());
        let locks = self.locks();
        if let Some(data) = service.data.iter().find(|it| locks.contains_key(&lock::of_data(it))) {
            return conflict(format!("a transfer of `{data}` runs"));
        }

        self.services.insert(name.to_owned(), service);
        self.service(name)
    }

    fn try_out(&self, Trial { homes, .. }: &Trial) -> Reply {
        for (name, id) in homes {
            if !self.is_listed(id) {
                return conflict("the machine is not in the cluster".to_owned());
            }
            if self.hosts[id].is_drained && self.homes.get(name) != Some(id) {
                return conflict(format!("the machine {} is drained", self.hosts[id].address()));
            }
        }
        Ok(json!({}))
    }

    fn choose_copy(&mut self, name: &str, Home { machine }: Home, holder: Option<&str>) -> Reply {
        if !self.is_listed(&machine) {
            return conflict("the machine is not in the cluster".to_owned());
        }
        if self.locks().get(&lock::of_data(name)).map(|lock| &*lock.holder) != holder {
            return conflict("the lock of the transfer has expired".to_owned());
        }

        let stack = name.split('_').next().unwrap();
        self.require(self.is_committed(stack), || format!("{name} is moved without a commit"));
        self.homes.insert(name.to_owned(), machine);
        Ok(json!({}))
    }
}
