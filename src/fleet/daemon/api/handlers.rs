//! Handlers of the HTTP API.
//!
//! Lists come from the cluster view, so that each page is consistent. Writes go to the registry and
//! are visible in the view at once.
//!
//! **Not here:** paths and methods (`routes`), connections and the response without a store (`server`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use tokio::time::Instant;

use crate::daemon::agent::secrets;
use crate::daemon::api::{entities, unit_body};
use crate::daemon::cluster::Cluster;
use crate::daemon::engine::rebalance;
use crate::daemon::job::{Job, Unit};
use crate::daemon::registry::RegistryClient;
use crate::daemon::services::survey;
use crate::daemon::view::ClusterView;
use base::exit::chain;
use fleet_api::wire::api::{
    self, AFTER, ApiError, ErrorBody, MachinePage, MetadataPatch, NO_STORE, PageToken, StatePage,
    UnitPage,
};
use fleet_api::wire::events::printable;
use fleet_api::wire::names::NameError;
use fleet_api::wire::registry::{Features, JobState, MachineObject, StateObject};
use fleet_api::wire::schedule::Schedule;
use fleet_api::wire::service_api::AUTHOR;
use fleet_api::wire::stack::{STACK, is_named_after};
use fleet_api::wire::{UnitName, UnitOption};
use rpc::document;
use rpc::keys::KeysFailure;
use rpc::wire::trust::SECRETS;

/// Time for which a stopping unit is still reported as launched.
///
/// `fleetctl restart` of CoreOS's fleet sets the desired state `loaded`, but then waits until it
/// sees `launched`. It would wait forever if the unit stopped before the first poll after 250 ms.
/// The rest of the time is for a busy machine.
const LAUNCHED_GRACE: Duration = Duration::from_secs(1);

/// Timeout for the attempts of one write: several elections, and less than the timeout of `fleetctl`.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between these attempts.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Parts of a request besides its method and path.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ApiRequest {
    /// Decoded query parameters.
    pub query: Vec<(String, String)>,
    /// All `Content-Type` headers.
    pub content_types: Vec<String>,
    pub body: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiResponse {
    /// HTTP status.
    pub status: u16,
    /// JSON body.
    pub body: Option<String>,
}

impl ApiResponse {
    pub(super) fn empty(status: u16) -> Self {
        Self { status, body: None }
    }

    pub(super) fn json(value: &impl Serialize) -> Self {
        match serde_json::to_string(value) {
            Ok(body) => Self { status: 200, body: Some(body) },
            Err(error) => Self::error(500, &chain(&error)),
        }
    }

    pub fn error(code: u16, message: &str) -> Self {
        let body = ErrorBody { error: ApiError { code, message: message.to_owned() } };
        Self { status: code, body: serde_json::to_string(&body).ok() }
    }
}

/// Response, or an error response that ends the handler early.
pub(super) type HandlerResult = Result<ApiResponse, ApiResponse>;

/// Requested page of a list.
#[derive(Debug, Clone, Copy)]
struct Page<'a> {
    /// Number, from 1.
    number: u16,
    /// Value of [`AFTER`]. If it is empty, the number determines the first item.
    after: &'a str,
}

/// Handles API requests.
#[derive(Debug, Clone)]
pub struct ApiHandler {
    view: Arc<ClusterView>,
    registry: RegistryClient,
    page_items: u16,
    /// Stopping units, and the time until which they are reported as launched.
    stopping: Arc<Mutex<BTreeMap<String, Instant>>>,
}

impl ApiHandler {
    /// Returns a handler with `page_items` on each page.
    pub fn new(registry: RegistryClient, page_items: u16) -> Self {
        Self { view: registry.view(), registry, page_items, stopping: Arc::default() }
    }

    /// Returns the shared view of the cluster.
    pub fn view(&self) -> &ClusterView {
        &self.view
    }

    pub(super) fn registry(&self) -> &RegistryClient {
        &self.registry
    }

    /// Returns the page of metrics.
    pub fn metrics(&self) -> String {
        self.registry.metrics().page(&self.view)
    }

    pub(super) fn units(&self, request: &ApiRequest) -> HandlerResult {
        let page = self.page(request)?;
        Ok(self.view.read(|cluster| {
            let jobs = cluster.jobs_after(page.after).filter(|(name, _)| request.asks_for(name));
            let (jobs, next_page_token) = self.page_of(page, jobs);
            let units =
                jobs.iter().map(|(name, job)| self.unit_entity(cluster, name, job)).collect();
            ApiResponse::json(&UnitPage { units, next_page_token })
        }))
    }

    pub(super) fn unit(&self, name: &str) -> HandlerResult {
        self.view.read(|cluster| match cluster.job(name) {
            Some(job) => Ok(ApiResponse::json(&self.unit_entity(cluster, name, job))),
            None => Err(unit_not_found()),
        })
    }

    pub(super) async fn destroy(&self, name: &str) -> HandlerResult {
        // A path such as `..` must not reach the store.
        UnitName::parse(name).map_err(|_| unit_not_found())?;
        let has_instances = |cluster: &Cluster| {
            let service = cluster.services().get(name).filter(|service| !service.is_global());
            service.is_some_and(|service| {
                service.record.instances > 0
                    || !survey::instances(cluster, &service.name).is_empty()
            })
        };
        if self.view.read(has_instances) {
            return Err(conflict("the service has instances; scale it to 0 first"));
        }
        // A repeated removal finds nothing.
        let was_known = self.view.read(|cluster| cluster.job(name).is_some());
        let is_removed = with_retries(|| self.registry.destroy(name)).await?;
        if is_removed || was_known { Ok(ApiResponse::empty(204)) } else { Err(unit_not_found()) }
    }

    pub(super) fn states(&self, request: &ApiRequest) -> HandlerResult {
        let page = self.page(request)?;
        let machine = request.parameter("machineID");
        let unit = request.parameter("unitName");
        let after = page.after.split_once('/').unwrap_or((page.after, ""));
        let asked_for = |(name, state): &(&str, &StateObject)| {
            let id = state.machine_state.id.as_str();
            (*name, id) > after && machine.is_none_or(|wanted| id == wanted)
        };
        Ok(self.view.read(|cluster| {
            let states = cluster.states();
            let (found, next_page_token) = match unit {
                Some(unit) => {
                    self.page_of(page, states.of(unit).map(|state| (unit, state)).filter(asked_for))
                }
                None => self.page_of(page, states.starting_at(after.0).filter(asked_for)),
            };
            let states =
                found.iter().map(|(name, state)| entities::state(cluster, name, state)).collect();
            ApiResponse::json(&StatePage { states, next_page_token })
        }))
    }

    pub(super) fn state(&self, unit: &str) -> HandlerResult {
        self.view.read(|cluster| match cluster.states().of(unit).next() {
            Some(state) => Ok(ApiResponse::json(&entities::state(cluster, unit, state))),
            None => Err(ApiResponse::error(404, "unit state does not exist")),
        })
    }

    pub(super) fn machines(&self, request: &ApiRequest) -> HandlerResult {
        let page = self.page(request)?;
        // Without the parameter, the answer is that of CoreOS's fleet.
        let is_asked = request.parameter(api::REPORTS).is_some();

        Ok(self.view.read(|cluster| {
            let entity = |machine| {
                let whole = entities::machine(cluster, machine);
                if is_asked {
                    return whole;
                }
                api::Machine {
                    reports_data: false,
                    takes_calls: false,
                    isolates_stacks: false,
                    knows_sites: false,
                    has_history: false,
                    keeps_copies: false,
                    hostname: String::new(),
                    ..whole
                }
            };
            let rest =
                cluster.machines().values().filter(|machine| machine.id.as_str() > page.after);
            let (machines, next_page_token) = self.page_of(page, rest.map(entity));
            ApiResponse::json(&MachinePage { machines, next_page_token })
        }))
    }

    pub(super) async fn patch_machines(&self, request: &ApiRequest) -> HandlerResult {
        let patches: Vec<MetadataPatch> = serde_json::from_slice(&request.body)
            .map_err(|error| bad_request(&format!("the body is not a list of patches: {error}")))?;
        let changes: Vec<_> = patches
            .iter()
            .map(MetadataPatch::check)
            .collect::<Result<_, _>>()
            .map_err(|error| bad_request(&error.to_string()))?;
        for change in &changes {
            with_retries(|| self.registry.set_metadata(change)).await?;
        }
        Ok(ApiResponse::empty(204))
    }

    pub(super) fn rebalance_status(&self) -> ApiResponse {
        ApiResponse::json(&self.view.read(rebalance::status))
    }

    pub(super) async fn rebalance(&self) -> HandlerResult {
        let mut status = self.view.read(rebalance::status);
        if !status.running {
            for request in &status.moves {
                with_retries(|| self.registry.request_move(request)).await?;
            }
            status.running = !status.moves.is_empty();
        }
        Ok(ApiResponse::json(&status))
    }

    pub(super) fn conditions(&self) -> ApiResponse {
        ApiResponse::json(&self.view.read(entities::conditions))
    }

    pub(super) fn placement(&self, name: &str) -> HandlerResult {
        let name = UnitName::parse(name)?;
        self.view.read(|cluster| {
            let job = cluster.job(name.as_str()).ok_or_else(unit_not_found)?;
            let Some(unit) = &job.unit else {
                return Err(ApiResponse::error(404, "the unit's text is not in the registry"));
            };
            Ok(ApiResponse::json(&entities::placement(cluster, unit, job)))
        })
    }

    pub(super) async fn put_unit(&self, name: &str, request: &ApiRequest) -> HandlerResult {
        request.check_type()?;
        let given = unit_body::decode(name, &request.body)?;
        let name = UnitName::parse(name)?;
        let known = self.view.read(|cluster| cluster.job(name.as_str()).cloned());
        if known.is_none() && self.view.read(|cluster| cluster.services().owner(&name).is_some()) {
            return Err(conflict(
                "the unit would belong to a deployed service; use `corebox scale`",
            ));
        }
        if known.is_none() && given.options.is_empty() {
            return Err(conflict("unit does not exist and options field empty"));
        }
        let activates = given.desired_state.is_some_and(|state| state != JobState::Inactive);
        if name.is_template() && activates {
            return Err(bad_request(&format!(
                "cannot activate template `{name}`; start an instance of it"
            )));
        }
        let wanted = if given.options.is_empty() {
            None
        } else {
            Some(self.checked_unit(&name, given.options)?)
        };
        if let Some(unit) = wanted.as_ref().or_else(|| known.as_ref()?.unit.as_ref())
            && given.desired_state == Some(JobState::Launched)
        {
            self.check_secrets(unit).await?;
        }
        let hash = known.as_ref().and_then(|job| job.hash);
        match (wanted.filter(|unit| hash != Some(unit.hash)), given.desired_state) {
            (Some(_), _)
                if self.view.read(|cluster| cluster.services().get(name.as_str()).is_some()) =>
            {
                Err(conflict("the unit is a deployed service; change it by `corebox deploy`"))
            }
            (Some(unit), desired) => {
                with_retries(|| self.registry.save_unit(&name, &unit.file)).await?;
                // `fleetctl --replace` of CoreOS's fleet waits until the unit is inactive.
                self.set_desired_state(&name, desired.unwrap_or_default()).await?;
                Ok(ApiResponse::empty(201))
            }
            (None, None) => Err(conflict("must provide DesiredState to update existing unit")),
            (None, Some(desired)) => {
                self.set_desired_state(&name, desired).await?;
                Ok(ApiResponse::empty(204))
            }
        }
    }

    /// Returns the unit with these options. Refuses keys whose promise this cluster would not keep.
    pub(super) fn checked_unit(
        &self,
        name: &UnitName,
        options: Vec<UnitOption>,
    ) -> Result<Arc<Unit>, ApiResponse> {
        let unit = Unit::new(name.clone(), Arc::new(unit_body::file(name, options)?));
        self.check_fence(&unit)?;
        self.check_features(&unit)?;
        Ok(Arc::new(unit))
    }

    fn check_features(&self, unit: &Unit) -> Result<(), ApiResponse> {
        let Some(options) = &unit.service else { return Ok(()) };
        if let Some(Err(why)) = options.schedule.as_ref().map(Schedule::check_zone) {
            return Err(bad_request(&why.to_string()));
        }

        if options.needs_runs() {
            let subject = "schedules, one-off commands and a `HealthyWithin=` above an hour";
            self.check_machines(subject, |it| it.runs)
        } else if options.has_peers {
            self.check_machines("`Peers=`", |it| it.peers)
        } else {
            Ok(())
        }?;

        if options.frontend.is_unknown_to_old_balancers() {
            let subject = "`HTTPS=`, `ClusterPort=`, `DownPage=`, further routes, redirects, timeouts, limits and compression";
            self.check_machines(subject, |it| it.sites)?;
        }
        Ok(())
    }

    /// Refuses a `subject` that some machine lacks the feature for.
    pub(super) fn check_machines(
        &self,
        subject: &str,
        knows: fn(Features) -> bool,
    ) -> Result<(), ApiResponse> {
        self.refuse_old_machine(&format!("is too old for {subject}"), |it| !knows(it.features))
    }

    fn refuse_old_machine(
        &self,
        why: &str,
        is_old: impl Fn(&MachineObject) -> bool,
    ) -> Result<(), ApiResponse> {
        let older = self.view.read(|cluster| {
            cluster.machines().values().find(|it| is_old(it)).map(|it| it.id.clone())
        });
        older.map_or(Ok(()), |id| Err(conflict(&format!("the machine {id} {why}; update it"))))
    }

    fn check_fence(&self, unit: &Unit) -> Result<(), ApiResponse> {
        if !unit.requirements.fence {
            return Ok(());
        }
        if unit.name.as_str().strip_suffix(".service").is_none()
            || unit.is(|options| options.is_job && options.schedule.is_none())
        {
            return Err(bad_request("only a service that is no job can have `Fence=`"));
        }
        self.refuse_old_machine("may lead, and is too old for `Fence=`", |machine| {
            machine.may_lead() && !machine.features.fences
        })
    }

    /// Refuses a unit that could not start for lack of a secret.
    pub(super) async fn check_secrets(&self, unit: &Unit) -> Result<(), ApiResponse> {
        secrets::check(unit).map_err(|error| bad_request(&error.to_string()))?;
        let keys = self.registry.keys();
        for name in &unit.requirements.secrets {
            let path = format!("{SECRETS}/{name}");
            if with_retries(|| document::read(&*keys, &path)).await?.is_none() {
                let why =
                    format!("there is no secret `{name}`; `corebox secret set {name}` stores it");
                return Err(conflict(&why));
            }
        }
        Ok(())
    }

    async fn set_desired_state(
        &self,
        name: &UnitName,
        desired: JobState,
    ) -> Result<(), ApiResponse> {
        let is_launched = self.view.read(|cluster| {
            let job = cluster.job(name.as_str());
            job.is_some_and(|job| is_launched(cluster, name.as_str(), job))
        });
        with_retries(|| self.registry.set_target_state(name.as_str(), desired)).await?;
        let now = Instant::now();
        let mut stopping = self.stopping.lock();
        stopping.retain(|_, until| *until > now);
        stopping.remove(name.as_str());
        if is_launched && desired == JobState::Loaded {
            stopping.insert(name.to_string(), now + LAUNCHED_GRACE);
        }
        Ok(())
    }

    fn unit_entity(&self, cluster: &Cluster, name: &str, job: &Job) -> api::Unit {
        let mut unit = entities::bare_unit(cluster, name, job);
        unit.options.extend(job.unit.iter().flat_map(|unit| unit.file.options().to_vec()));
        if self.stopping.lock().get(name).is_some_and(|until| *until > Instant::now()) {
            unit.current_state = Some(JobState::Launched);
        }
        unit
    }

    fn page<'a>(&self, request: &'a ApiRequest) -> Result<Page<'a>, ApiResponse> {
        let tokens: Vec<&str> = request.parameters("nextPageToken").collect();
        let number = match tokens[..] {
            [] => Ok(1),
            [token] => PageToken::accept(token, self.page_items)
                .map(|token| token.page)
                .map_err(|error| bad_request(&error.to_string())),
            _ => Err(bad_request("too many values for nextPageToken; give one")),
        }?;
        Ok(Page { number, after: request.parameter(AFTER).unwrap_or_default() })
    }

    /// Returns one page of the items that follow `page.after`, and the token of the next page if there is
    /// one.
    fn page_of<T>(&self, page: Page<'_>, all: impl Iterator<Item = T>) -> (Vec<T>, Option<String>) {
        let items = usize::from(self.page_items);
        let skipped = if page.after.is_empty() { usize::from(page.number - 1) * items } else { 0 };
        let mut rest = all.skip(skipped);
        let page_items: Vec<T> = rest.by_ref().take(items).collect();
        let more = rest.next().is_some();
        let next = page.number.checked_add(1).filter(|_| more);
        (page_items, next.map(|page| PageToken { limit: self.page_items, page }.encode()))
    }
}

impl ApiRequest {
    /// Returns `false` if a list is limited to a stack, and a unit is not named after that.
    pub(super) fn asks_for(&self, unit: &str) -> bool {
        self.parameter(STACK).is_none_or(|stack| is_named_after(unit, stack))
    }

    /// Refuses a body that is not declared as JSON, as that of a form on a foreign web page.
    pub(super) fn check_type(&self) -> Result<(), ApiResponse> {
        let [content_type] = &self.content_types[..] else {
            return Err(ApiResponse::error(
                415,
                "give exactly one Content-Type, `application/json`",
            ));
        };
        let media = content_type.split(';').next().unwrap_or_default().trim();
        if !media.eq_ignore_ascii_case("application/json") {
            return Err(ApiResponse::error(415, "Content-Type must be `application/json`"));
        }
        Ok(())
    }
    fn parameters<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.query.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns the author of a change, as the client has named it.
    pub(super) fn author(&self) -> String {
        printable(self.parameter(AUTHOR).unwrap_or_default())
    }

    /// Returns a non-empty query parameter.
    pub(super) fn parameter<'a>(&'a self, name: &'a str) -> Option<&'a str> {
        self.parameters(name).find(|value| !value.is_empty())
    }
}

pub(super) fn bad_request(message: &str) -> ApiResponse {
    ApiResponse::error(400, message)
}

pub(super) fn conflict(message: &str) -> ApiResponse {
    ApiResponse::error(409, message)
}

fn unit_not_found() -> ApiResponse {
    ApiResponse::error(404, "unit does not exist")
}

/// Repeats a write whose outcome is unknown, as during an election. Twice must have the effect of once.
pub(super) async fn with_retries<T, F>(write: impl Fn() -> F) -> Result<T, ApiResponse>
where
    F: Future<Output = Result<T, KeysFailure>>,
{
    let end = Instant::now() + WRITE_TIMEOUT;
    loop {
        match write().await {
            Err(KeysFailure::Unknown { .. }) if Instant::now() < end => {}
            result => return result.map_err(|failure| store_failed(&failure)),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn store_failed(failure: &KeysFailure) -> ApiResponse {
    match failure {
        KeysFailure::Unreachable { .. } => ApiResponse::error(503, NO_STORE),
        KeysFailure::Refused(_) | KeysFailure::Unknown { .. } => ApiResponse::error(
            500,
            &format!("the registry could not be written: {}", chain(failure)),
        ),
    }
}

impl From<NameError> for ApiResponse {
    fn from(error: NameError) -> Self {
        bad_request(&error.to_string())
    }
}

impl From<unit_body::BodyError> for ApiResponse {
    fn from(error: unit_body::BodyError) -> Self {
        bad_request(&chain(&error))
    }
}

fn is_launched(cluster: &Cluster, name: &str, job: &Job) -> bool {
    cluster.current_state(name, job) == Some(JobState::Launched)
}
