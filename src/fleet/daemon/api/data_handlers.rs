//! Handlers of the routes for data.

use std::collections::{BTreeMap, BTreeSet};

use crate::daemon::api::handlers::{
    ApiHandler, ApiRequest, ApiResponse, HandlerResult, bad_request, conflict, with_retries,
};
use crate::daemon::api::service_handlers::decode;
use crate::daemon::cluster::Cluster;
use crate::daemon::data::rules::Standing;
use fleet_api::wire::JobState;
use fleet_api::wire::data::{self, ALL, Data, Home};
use fleet_api::wire::lock::HOLDER;

impl ApiHandler {
    pub(super) fn data(&self, request: &ApiRequest) -> ApiResponse {
        let mut all = self.view().read(entities);
        all.retain(|data| !data.machine.is_empty() || request.parameter(ALL).is_some());
        ApiResponse::json(&all)
    }

    /// Makes the copy on the machine of the request the newest one.
    pub(super) async fn choose_copy(&self, key: &str, request: &ApiRequest) -> HandlerResult {
        self.decide(key, Some(decode(request)?), request).await
    }

    /// Lets data begin anew.
    pub(super) async fn forget_data(&self, key: &str, request: &ApiRequest) -> HandlerResult {
        self.decide(key, None, request).await
    }

    async fn decide(&self, key: &str, home: Option<Home>, request: &ApiRequest) -> HandlerResult {
        let name = Some(data::name_of(key)).filter(|name| data::is_name(name));
        let name = name.ok_or_else(|| bad_request("this is no volume and no absolute path"))?;
        let holder = request.parameter(HOLDER);
        self.view().read(|cluster| check(cluster, &name, home.as_ref(), holder))?;

        let record_index = |cluster: &Cluster| Some(cluster.catalog().record(&name)?.index);
        let before = self.view().read(record_index);
        with_retries(|| self.registry().move_data(&name, home.as_ref())).await?;

        // Without an earlier record, the leader cannot tell this choice from a restored store.
        let record = self.view().read(|cluster| Standing::of(cluster, &name).decided());
        let save = || async {
            match self.registry().save_newest(&name, &record, before).await {
                // The leader was faster.
                Err(failure) if failure.is_conflict() => Ok(()),
                saved => saved,
            }
        };
        with_retries(save).await?;
        Ok(ApiResponse::empty(204))
    }
}

/// Returns all data that has a machine, a unit or a reported copy.
pub(super) fn entities(cluster: &Cluster) -> Vec<Data> {
    let catalog = cluster.catalog();
    let users = users(cluster);
    let known = catalog.homes().keys().chain(catalog.reported_names()).map(String::as_str);

    let entity = |name: &str| {
        let standing = Standing::of(cluster, name);
        let record = catalog.record(name);
        Data {
            name: name.to_owned(),
            machine: catalog.homes().get(name).cloned().unwrap_or_default(),
            units: users.get(name).cloned().unwrap_or_default(),
            address: record.map_or_default(|record| record.value.address.clone()),
            problem: standing.problem().unwrap_or_default(),
            copies: standing.reported(),
        }
    };
    let all = known.collect::<BTreeSet<_>>().into_iter().map(entity);
    all.filter(|data| !(data.machine.is_empty() && data.copies.is_empty())).collect()
}

/// Returns the units by the names of their data.
fn users(cluster: &Cluster) -> BTreeMap<&str, Vec<String>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for unit in cluster.units().filter(|unit| !unit.name.is_template()) {
        for name in unit.data() {
            all.entry(name).or_default().push(unit.name.to_string());
        }
    }
    all
}

/// Checks a choice, for which the client may have the lock of a transfer.
fn check(
    cluster: &Cluster,
    name: &str,
    home: Option<&Home>,
    holder: Option<&str>,
) -> Result<(), ApiResponse> {
    let catalog = cluster.catalog();
    match home {
        None if !cluster.data().contains_key(name) && catalog.holders(name).next().is_none() => {
            return Err(ApiResponse::error(404, "no machine has this data"));
        }
        Some(home) if !cluster.machines().contains_key(&home.machine) => {
            return Err(conflict("the machine is not in the cluster"));
        }
        None | Some(_) => {}
    }

    let holders: Vec<_> = catalog.transfers_of(name).map(|lock| &*lock.holder).collect();
    if holders.iter().any(|other| Some(*other) != holder) {
        return Err(conflict(&format!("another transfer of `{name}` runs")));
    }
    if holders.is_empty() && holder.is_some() {
        return Err(conflict("the lock of the transfer has expired"));
    }
    // Units may go on with the copy that they have.
    if home.is_some_and(|home| cluster.data().get(name) == Some(&home.machine)) {
        return Ok(());
    }

    let runs = |unit: &String| {
        let job = cluster.job(unit).filter(|_| holder.is_none());
        cluster.running_on(unit).next().is_some()
            || job.is_some_and(|job| job.target.is_some() && job.target_state == JobState::Launched)
    };
    let running = users(cluster).remove(name).unwrap_or_default().into_iter().find(runs);
    running.map_or(Ok(()), |unit| Err(conflict(&format!("{unit} runs with this data"))))
}
