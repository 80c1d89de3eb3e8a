//! Handlers of the routes for data.

use std::collections::BTreeMap;

use crate::daemon::api::handlers::{
    ApiHandler, ApiRequest, ApiResponse, HandlerResult, bad_request, with_retries,
};
use crate::daemon::api::service_handlers::decode;
use crate::daemon::cluster::Cluster;
use crate::wire::JobState;
use crate::wire::data::{self, Data, Home};

impl ApiHandler {
    pub(super) fn data(&self) -> ApiResponse {
        self.view().read(|cluster| {
            let mut users = users(cluster);
            let all = cluster.data().iter().map(|(name, machine)| Data {
                name: name.clone(),
                machine: machine.clone(),
                units: users.remove(&**name).unwrap_or_default(),
            });
            ApiResponse::json(&all.collect::<Vec<_>>())
        })
    }

    /// Gives data the machine in the request, or else forgets its machine.
    pub(super) async fn move_data(&self, key: &str, request: Option<&ApiRequest>) -> HandlerResult {
        let name = Some(data::name_of(key)).filter(|name| data::is_name(name));
        let name = name.ok_or_else(|| bad_request("this is no volume and no absolute path"))?;
        let home: Option<Home> = request.map(decode).transpose()?;
        self.view().read(|cluster| check(cluster, &name, home.as_ref()))?;
        with_retries(|| self.registry().move_data(&name, home.as_ref())).await?;
        Ok(ApiResponse::empty(204))
    }
}

/// Returns the units by the names of their data.
fn users(cluster: &Cluster) -> BTreeMap<&str, Vec<String>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    let units = cluster.jobs().filter_map(|(_, job)| job.unit.as_ref());
    for unit in units.filter(|unit| !unit.name.is_template()) {
        for name in unit.data() {
            all.entry(name).or_default().push(unit.name.to_string());
        }
    }
    all
}

fn check(cluster: &Cluster, name: &str, home: Option<&Home>) -> Result<(), ApiResponse> {
    match home {
        None if !cluster.data().contains_key(name) => {
            return Err(ApiResponse::error(404, "no machine has this data"));
        }
        Some(home) if !cluster.machines().contains_key(&home.machine) => {
            return Err(ApiResponse::error(409, "the machine is not in the cluster"));
        }
        None | Some(_) => {}
    }
    let runs = |unit: &String| {
        let job = cluster.job(unit);
        cluster.running_on(unit).next().is_some()
            || job.is_some_and(|job| job.target.is_some() && job.target_state == JobState::Launched)
    };
    let running = users(cluster).remove(name).unwrap_or_default().into_iter().find(runs);
    running
        .map_or(Ok(()), |unit| Err(ApiResponse::error(409, &format!("{unit} runs with this data"))))
}
