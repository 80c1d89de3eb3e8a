//! Handlers of the routes for services.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::daemon::api::handlers::{
    ApiHandler, ApiRequest, ApiResponse, HandlerResult, bad_request, conflict, with_retries,
};
use crate::daemon::cluster::Cluster;
use crate::daemon::data::rules::Standing;
use crate::daemon::engine::orders::Order;
use crate::daemon::job::Unit;
use crate::daemon::reject_reason::RejectReason;
use crate::daemon::services::releases::{self, Intent, Refusal, Release};
use crate::daemon::services::survey::{self, Member, Survey};
use crate::daemon::services::{Service, runs, trial};
use base::clock::{Clock as _, SystemClock};
use fleet_api::wire::service_api::{
    self, Condition, DEPLOY_TIME, Deploy, Instance, Phase, ServiceChange,
};
use fleet_api::wire::service_record::{Hold, ServiceRecord};
use fleet_api::wire::{UnitName, UnitOption, image};
use rpc::keys::KeysFailure;

/// Attempts to change a record that others change too.
pub(super) const ATTEMPTS_MAX: u32 = 20;

/// Time for the view to learn of the other change.
pub(super) const CONFLICT_DELAY: Duration = Duration::from_millis(50);

impl ApiHandler {
    pub(super) fn services(&self, request: &ApiRequest) -> ApiResponse {
        self.view().read(|cluster| {
            let asked = cluster.services().all().filter(|it| request.asks_for(it.name.as_str()));
            let services = asked.map(|service| entity(cluster, service));
            ApiResponse::json(&services.collect::<Vec<_>>())
        })
    }

    pub(super) fn service(&self, typed: &str) -> HandlerResult {
        self.view().read(|cluster| Ok(ApiResponse::json(&entity(cluster, named(cluster, typed)?))))
    }

    pub(super) async fn deploy(&self, name: &str, request: &ApiRequest) -> HandlerResult {
        let Deploy { options, hold, fallback, is_done } = decode(request)?;
        let name = UnitName::parse(name)?;
        let unit = self.deployable(&name, options).await?;
        let fallback =
            if fallback.is_empty() { None } else { Some(self.deployable(&name, fallback).await?) };

        let time = request.parameter(DEPLOY_TIME).and_then(|text| text.parse::<u32>().ok());
        let time = time.map_or_else(|| SystemClock.now().as_secs(), u64::from);
        self.release(&name, request, |cluster| {
            let mut release =
                releases::deploy(cluster, &unit, &Intent { time, hold, ..Intent::default() })?;
            if is_done && unit.is(|options| options.is_job) {
                release.record.finish();
            }
            Ok(fallback.iter().fold(release, Release::with_fallback))
        })
        .await
    }

    /// Checks the lines of a version.
    pub(super) async fn deployable(
        &self,
        name: &UnitName,
        options: Vec<UnitOption>,
    ) -> Result<Arc<Unit>, ApiResponse> {
        let unit = self.checked_unit(name, options)?;
        if name.is_template() {
            self.check_secrets(&unit.instance(1)).await?;
        } else {
            self.check_secrets(&unit).await?;
        }
        Ok(unit)
    }

    pub(super) async fn change_service(&self, typed: &str, request: &ApiRequest) -> HandlerResult {
        let change: ServiceChange = decode(request)?;
        let name = self
            .view()
            .read(|cluster| named(cluster, typed).map(|service| service.name.clone()))?;
        let changed = |cluster: &Cluster| {
            releases::change(cluster, named(cluster, typed)?, change).map_err(ApiResponse::from)
        };
        self.release(&name, request, changed).await
    }

    /// Writes a new record, with its texts before it.
    async fn release(
        &self,
        name: &UnitName,
        request: &ApiRequest,
        make: impl Fn(&Cluster) -> Result<Release, ApiResponse>,
    ) -> HandlerResult {
        let key = name.as_str();
        let orders = |cluster: &Cluster| {
            let mut release = make(cluster)?;
            if let Some(why) = trial::data_obstacle(cluster, name, &release) {
                return Err(conflict(&why));
            }
            if cluster.services().get(key).is_some_and(|own| own.record == release.record) {
                return Ok(Vec::new());
            }
            release.record.asked_by = request.author();
            Ok(release.orders(cluster, name))
        };

        for _ in 0..ATTEMPTS_MAX {
            if self.write_all(&self.view().read(orders)?).await? {
                return self.service(key);
            }
            tokio::time::sleep(CONFLICT_DELAY).await;
        }
        Err(conflict("the service changes all the time; try again"))
    }

    /// Writes some orders. Returns `false` if another writer has changed their record first.
    pub(super) async fn write_all(&self, orders: &[Order]) -> Result<bool, ApiResponse> {
        for order in orders {
            let is_in_doubt = AtomicBool::new(false);
            let write = || async {
                match order.write(self.registry()).await {
                    Err(failure) if failure.is_conflict() => Ok(false),
                    written => {
                        let is_unknown = matches!(written, Err(KeysFailure::Unknown { .. }));
                        is_in_doubt.fetch_or(is_unknown, Ordering::Relaxed);
                        written.map(|()| true)
                    }
                }
            };
            if with_retries(write).await? {
                continue;
            }

            // A second rollback would go back twice.
            let doubt = "the store may or may not have made the change; see the history";
            return if is_in_doubt.into_inner() {
                Err(ApiResponse::error(500, doubt))
            } else {
                Ok(false)
            };
        }
        Ok(true)
    }
}

pub(super) fn decode<T: serde::de::DeserializeOwned>(
    request: &ApiRequest,
) -> Result<T, ApiResponse> {
    request.check_type()?;
    serde_json::from_slice(&request.body)
        .map_err(|error| bad_request(&format!("unable to decode body: {error}")))
}

impl From<Refusal> for ApiResponse {
    fn from(refusal: Refusal) -> Self {
        tracing::debug!(%refusal, "service change refused");
        conflict(&refusal.to_string())
    }
}

fn named<'a>(cluster: &'a Cluster, typed: &str) -> Result<&'a Service, ApiResponse> {
    cluster.services().named(typed).ok_or_else(|| ApiResponse::error(404, "service does not exist"))
}

/// Instances of a service, global or not.
struct Status<'a> {
    members: Vec<Member<'a>>,
    wanted: usize,
    is_complete: bool,
    is_busy: bool,
}

fn status<'a>(cluster: &'a Cluster, service: &'a Service) -> Status<'a> {
    let record = &service.record;
    if service.is_global() {
        let members = survey::global_instances(cluster, &service.name);
        let is_complete =
            match record.rollout.as_ref().map(|rollout| (rollout.hold, &rollout.up_to)) {
                Some((Some(Hold::Canary(count)), up_to)) => {
                    members.iter().filter(|member| member.machine <= up_to.as_str()).count()
                        >= members.len().min(count as usize)
                }
                rollout => rollout.is_none(),
            };
        let is_busy = record.rollout.is_some()
            || members.iter().any(|member| member.condition == Condition::Starting);
        Status { wanted: members.len(), members, is_complete, is_busy }
    } else {
        let survey = Survey::of(cluster, service);
        let is_own = |member: &Member<'_>| {
            let own = service.next().or(service.stable());
            own.is_some_and(|own| own.essence == member.unit.essence)
        };
        let only_leave =
            survey.missing.len() == survey.surplus.len() && survey.surplus.iter().all(is_own);
        let is_complete = survey.is_complete()
            || (record.rollout.is_none() && only_leave && !survey.is_stopping());
        let is_busy = survey.is_busy() || !survey.surplus.iter().all(is_own);
        let silent = survey.silent.iter().map(|member| Member {
            condition: Condition::Unhealthy,
            failure: "its machine does not answer",
            ..*member
        });
        let members = survey.kept.iter().chain(&survey.surplus).copied().chain(silent).collect();
        Status { members, wanted: survey.serving, is_complete, is_busy }
    }
}

/// Returns the reason why an instance that does not serve waits for its data.
fn data_problem(cluster: &Cluster, members: &[Member<'_>]) -> Option<String> {
    let waiting = members.iter().filter(|member| !member.condition.is_ready());
    let mut names = waiting.flat_map(|member| member.unit.data());
    names.find_map(|name| Standing::of(cluster, name).problem())
}

/// Returns the data of the stable version that the next one does not use.
fn left_behind(cluster: &Cluster, service: &Service) -> BTreeSet<String> {
    let Some((stable, next)) = service.stable().zip(service.next()) else { return BTreeSet::new() };
    let kept: BTreeSet<_> = next.data().collect();
    let left = stable.data().filter(|name| !kept.contains(name));
    left.filter(|name| cluster.data().contains_key(*name)).map(str::to_owned).collect()
}

pub(super) fn entity(cluster: &Cluster, service: &Service) -> service_api::Service {
    let record = &service.record;
    let Status { mut members, wanted, is_complete, is_busy } = status(cluster, service);
    members.sort_by_key(|member| (member.unit.name.number(), member.machine));
    let healthy = members.iter().filter(|member| member.condition == Condition::Healthy).count();
    let worst = members
        .iter()
        .filter(|member| member.condition > Condition::Starting || member.is_waiting)
        .max_by_key(|member| member.condition);
    let problem = match (worst, record.versions.last()) {
        _ if let Some(why) = data_problem(cluster, &members) => why,
        (Some(worst), _) => {
            let away = worst.unit.data().find_map(|name| {
                let home = cluster.data().get(name)?;
                (!cluster.machines().contains_key(home)).then_some((name, home))
            });
            let why = away.map(|(name, home)| {
                let reason =
                    RejectReason::Data { name: name.into(), machine: home.clone(), is_away: true };
                format!(": {reason}")
            });
            worst.describe(cluster) + &why.unwrap_or_default()
        }
        (None, Some(last)) if record.stable.is_none() && record.rollout.is_none() => {
            last.failure.clone()
        }
        _ if members.len() < wanted && !is_busy => {
            let refusal =
                |unit| releases::check_capacity(cluster, unit, record.instances, None).err();
            service.latest().and_then(refusal).map_or_default(|why| why.to_string())
        }
        _ => String::new(),
    };
    let is_new =
        |member: &&Member<'_>| record.next().is_none_or(|next| next.hash == member.unit.hash);
    let is_ready =
        is_complete && members.iter().filter(is_new).all(|member| member.condition.is_ready());
    let phase = match &record.rollout {
        Some(rollout) if rollout.is_returning => Phase::Changing,
        Some(rollout) if rollout.hold.is_some() && is_ready => Phase::Waiting,
        Some(_) => Phase::Deploying,
        None if is_ready && problem.is_empty() => Phase::Healthy,
        None if is_busy || problem.is_empty() => Phase::Changing,
        None => Phase::Degraded,
    };

    // A deploy neither waits for a scheduled run, nor fails by one.
    let run = runs::run_of(cluster, service);
    // Each run is unplaced for a moment.
    let has_no_room = || {
        service.stable().is_some_and(|it| releases::check_capacity(cluster, it, 1, None).is_err())
    };
    let is_stuck = |run: &Member<'_>| {
        run.is_waiting || (run.condition == Condition::Unplaced && has_no_room())
    };
    let problem = match run.filter(is_stuck) {
        _ if !problem.is_empty() => problem,
        Some(stuck) => stuck.describe(cluster),
        None => record.runs.as_ref().map_or_default(|runs| runs.failure.clone()),
    };
    members.extend(run);
    let phase = if run.is_some() && record.stopped.is_some() { Phase::Changing } else { phase };

    service_api::Service {
        name: service.name.to_string(),
        phase,
        wanted,
        healthy,
        stable: record.stable,
        next: record.wanted_next().map(|next| next.number),
        problem,
        patience: service.options().progress_timeout().as_secs(),
        awaits: record.rollout.iter().flat_map(|rollout| rollout.awaits.keys().cloned()).collect(),
        secrets: service
            .units
            .values()
            .flat_map(|unit| unit.requirements.secrets.clone())
            .collect(),
        is_job: service.is_job(),
        has_peers: service.options().has_peers,
        has_returned: record.has_returned,
        is_stopped: record.stopped.is_some(),
        declared: service.options().instances,
        schedule: service.options().schedule.map_or_default(|schedule| schedule.text),
        runs: record.runs.clone(),
        image: service
            .latest()
            .and_then(|unit| image::named_in(&unit.file))
            .unwrap_or_default()
            .to_owned(),
        images: service.images.iter().map(|(hash, pin)| (hash.to_string(), pin.clone())).collect(),
        left_behind: left_behind(cluster, service),
        versions: record.versions.clone(),
        instances: members.iter().map(|member| instance(member, Some(record))).collect(),
    }
}

pub(super) fn instance(member: &Member<'_>, record: Option<&ServiceRecord>) -> Instance {
    Instance {
        unit: member.unit.name.to_string(),
        machine_id: member.machine.to_owned(),
        version: record.and_then(|record| Some(record.version_of(member.unit.hash)?.number)),
        condition: member.condition,
        failure: member.failure.to_owned(),
        starts: member.starts,
    }
}
