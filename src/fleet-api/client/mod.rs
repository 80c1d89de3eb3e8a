//! Client of fleet's HTTP API v1.
//!
//! Lists are read to their last page. A missing object is `None`, not an error.
//!
//! **Not here:** retries, except while a daemon of a large cluster reads the registry, and those of a patient client.

pub mod boards;
pub mod drain;
pub mod history;
pub mod holdings;
pub mod logs;
mod stacks;
pub mod timeline;
pub mod turns;

use std::io;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::wire::JobState;
use crate::wire::api::{
    AFTER, ErrorBody, Machine, MachineConditions, MachinePage, MetadataPatch, PREFIX, PatchValue,
    Placement, READING, REPORTS, Rebalance, SOCKET, StatePage, Unit, UnitPage, UnitState,
};
use crate::wire::service_api::{AUTHOR, Deploy, Service, ServiceChange};
use crate::wire::stack::{STACK, is_named_after};
use base::exit::Hint;
use base::http::client::{HttpClient, HttpError, Request, Response};
use base::url::{Origin, Url};

/// Maximum number of pages in a list. Page numbers in tokens have 16 bits.
const PAGES_MAX: usize = 65_536;

/// Time for a daemon to read the registry, or to find the store again.
const READING_TIMEOUT: Duration = Duration::from_mins(2);
/// Time before a patient client repeats a request.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Encoded characters in a path or a query.
const ENCODED_CHARS: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'@').remove(b':');

#[derive(Debug, thiserror::Error)]
pub enum FleetError {
    #[error("cannot reach fleet at {endpoint}")]
    Unreachable { endpoint: Url, source: io::Error },
    /// No response. fleet may have executed the request.
    #[error("fleet at {endpoint} does not answer")]
    NoResponse { endpoint: Url, source: io::Error },
    /// The same for a client that goes through the store.
    #[error("the cluster does not answer")]
    Silent(#[source] io::Error),
    #[error("cannot send an invalid request for `{path}` to fleet")]
    InvalidRequest { path: String, source: http::Error },
    #[error("fleet refused: {message} ({code})")]
    Refused {
        /// HTTP status.
        code: u16,
        message: String,
    },
    /// The response is invalid, so the server is probably not fleet.
    #[error("the server at {endpoint} does not speak fleet's API")]
    InvalidResponse { endpoint: Url, source: serde_json::Error },
    #[error("the list at `{path}` does not end")]
    TooManyPages { path: String },
}

impl Hint for FleetError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Unreachable { .. } => {
                "run `systemctl status fleet.service` there, or give another address with `fleetctl --endpoint`"
            }
            Self::NoResponse { .. } => "run `systemctl status fleet.service` there",
            Self::Silent(_) => "check this computer's connection, and then `corebox status`",
            Self::Refused { code: 503, .. } => "check the store with `etcdctl cluster-health`",
            Self::Refused { code: 401, .. } => {
                "show a token with `fleetctl --token-file`, or a certificate with `fleetctl --cert-file`"
            }
            Self::Refused { .. }
            | Self::InvalidRequest { .. }
            | Self::InvalidResponse { .. }
            | Self::TooManyPages { .. } => return None,
        };
        Some(hint.to_owned())
    }
}

/// Filter for a list of unit states.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StateFilter<'a> {
    /// States of all units.
    All,
    /// States of one unit.
    Unit(&'a str),
}

/// Page of a list.
trait Page: DeserializeOwned {
    type Item;
    fn split(self) -> (Vec<Self::Item>, Option<String>);
    /// Returns the value of [`AFTER`] for an item.
    fn cursor(item: &Self::Item) -> String;
}

impl Page for UnitPage {
    type Item = Unit;
    fn split(self) -> (Vec<Unit>, Option<String>) {
        (self.units, self.next_page_token)
    }
    fn cursor(unit: &Unit) -> String {
        unit.name.clone()
    }
}

impl Page for StatePage {
    type Item = UnitState;
    fn split(self) -> (Vec<UnitState>, Option<String>) {
        (self.states, self.next_page_token)
    }
    fn cursor(state: &UnitState) -> String {
        format!("{}/{}", state.name, state.machine_id)
    }
}

impl Page for MachinePage {
    type Item = Machine;
    fn split(self) -> (Vec<Machine>, Option<String>) {
        (self.machines, self.next_page_token)
    }
    fn cursor(machine: &Machine) -> String {
        machine.id.clone()
    }
}

/// Client of one fleet daemon.
#[derive(Debug, Clone)]
pub struct FleetClient {
    http: HttpClient,
    endpoint: Url,
    deadline: Duration,
    is_patient: bool,
    /// `true` if `endpoint` is no place that the user knows.
    is_through_store: bool,
    /// Author of deploys and other changes of services.
    author: String,
}

impl FleetClient {
    /// Creates a client with a timeout for each request.
    pub const fn new(http: HttpClient, endpoint: Url, deadline: Duration) -> Self {
        Self {
            http,
            endpoint,
            deadline,
            is_patient: false,
            is_through_store: false,
            author: String::new(),
        }
    }

    /// Creates one whose network leads from fleet's socket to the store, or through it.
    pub fn through_store(http: HttpClient, deadline: Duration) -> Self {
        let endpoint = Url { origin: Origin::unix(SOCKET), target: "/".to_owned() };
        Self { is_through_store: true, ..Self::new(http, endpoint, deadline) }
    }

    /// Names the author of changes of services, for the events.
    #[must_use]
    pub fn with_author(self, author: String) -> Self {
        Self { author, ..self }
    }

    /// Repeats later requests while the daemon has no store, so that a command of many steps is not left half-done.
    pub fn become_patient(&mut self) {
        self.is_patient = true;
    }

    pub const fn endpoint(&self) -> &Url {
        &self.endpoint
    }

    /// Lists all units, sorted by name.
    pub async fn units(&self) -> Result<Vec<Unit>, FleetError> {
        self.all::<UnitPage>("/units").await
    }

    pub async fn unit(&self, name: &str) -> Result<Option<Unit>, FleetError> {
        self.one(&format!("/units/{}", encoded(name))).await
    }

    /// Creates or changes a unit. Empty options and a missing desired state are not sent.
    pub async fn put_unit(&self, unit: &Unit) -> Result<(), FleetError> {
        let path = format!("/units/{}", encoded(&unit.name));
        self.send(http::Method::PUT, &path, unit).await.map(drop)
    }

    /// Sets the desired state of a unit.
    pub async fn set_desired(&self, name: &str, state: JobState) -> Result<(), FleetError> {
        let unit = Unit { name: name.to_owned(), desired_state: Some(state), ..Unit::default() };
        self.put_unit(&unit).await
    }

    /// Removes a unit. Returns `false` if it did not exist.
    pub async fn destroy(&self, name: &str) -> Result<bool, FleetError> {
        let path = format!("/units/{}", encoded(name));
        let request = Request::new(http::Method::DELETE, self.target(&path));
        found(self.call(&path, request).await.map(drop)).map(|gone| gone.is_some())
    }

    /// Lists the states of units in systemd, sorted by unit and machine.
    pub async fn states(&self, of: StateFilter<'_>) -> Result<Vec<UnitState>, FleetError> {
        let path = match of {
            StateFilter::All => "/state".to_owned(),
            StateFilter::Unit(name) => format!("/state?unitName={}", encoded(name)),
        };
        self.all::<StatePage>(&path).await
    }

    /// Lists all machines, sorted by ID.
    pub async fn machines(&self) -> Result<Vec<Machine>, FleetError> {
        self.all::<MachinePage>(&format!("/machines?{REPORTS}=true")).await
    }

    /// Returns the machines that can and cannot run a unit. CoreOS's fleet does not have this
    /// route.
    pub async fn placement(&self, name: &str) -> Result<Option<Placement>, FleetError> {
        self.one(&format!("/placement/{}", encoded(name))).await
    }

    /// Returns the moves of a rebalance, planned or under way. `None` if the daemon has no such route.
    pub async fn rebalance(&self) -> Result<Option<Rebalance>, FleetError> {
        self.one("/rebalance").await
    }

    /// Starts a rebalance, unless one is under way, and returns its moves.
    pub async fn start_rebalance(&self) -> Result<Option<Rebalance>, FleetError> {
        self.ask(http::Method::POST, "/rebalance").await
    }

    /// Sets metadata of a machine. `None` removes the key.
    pub async fn set_metadata(
        &self,
        machine: &str,
        key: &str,
        value: Option<&str>,
    ) -> Result<(), FleetError> {
        let change = [MetadataPatch {
            op: if value.is_some() { "add" } else { "remove" }.to_owned(),
            path: format!("/{machine}/metadata/{key}"),
            value: value.map(|value| PatchValue::Wrapped { value: value.to_owned() }),
        }];
        self.send(http::Method::PATCH, "/machines", &change).await.map(drop)
    }

    /// Lists the machines that are in danger. `None` if the daemon has no such route.
    pub async fn conditions(&self) -> Result<Option<Vec<MachineConditions>>, FleetError> {
        self.one("/conditions").await
    }

    /// Lists the deployed services. `None` if the daemon has no such route.
    pub async fn services(&self) -> Result<Option<Vec<Service>>, FleetError> {
        self.one("/services").await
    }

    /// Lists the services [named after](is_named_after) a stack. A daemon of 0.3.0 sends all of them.
    pub async fn services_named_after(
        &self,
        stack: &str,
    ) -> Result<Option<Vec<Service>>, FleetError> {
        let all: Option<Vec<Service>> =
            self.one(&format!("/services?{STACK}={}", encoded(stack))).await?;
        Ok(all.map(|all| all.into_iter().filter(|it| is_named_after(&it.name, stack)).collect()))
    }

    /// The same for units.
    pub async fn units_named_after(&self, stack: &str) -> Result<Vec<Unit>, FleetError> {
        let all = self.all::<UnitPage>(&format!("/units?{STACK}={}", encoded(stack))).await?;
        Ok(all.into_iter().filter(|unit| is_named_after(&unit.name, stack)).collect())
    }

    /// Returns a service, by its short or its full name.
    pub async fn service(&self, name: &str) -> Result<Option<Service>, FleetError> {
        self.one(&format!("/services/{}", encoded(name))).await
    }

    /// Begins to deploy a file. `None` if the daemon has no such route.
    pub async fn deploy(&self, name: &str, deploy: &Deploy) -> Result<Option<Service>, FleetError> {
        let answer =
            found(self.send(http::Method::PUT, &self.signed("services", name), deploy).await)?;
        answer.map(|answer| self.parse(&answer)).transpose()
    }

    /// Begins to change a service. `None` if it does not exist.
    pub async fn change_service(
        &self,
        name: &str,
        change: ServiceChange,
    ) -> Result<Option<Service>, FleetError> {
        // Only scaling has the same result if it arrives twice.
        let is_patient = self.is_patient && matches!(change, ServiceChange::Scale(_));
        let client = Self { is_patient, ..self.clone() };
        let answer =
            found(client.send(http::Method::POST, &self.signed("services", name), &change).await)?;
        answer.map(|answer| self.parse(&answer)).transpose()
    }

    /// Returns the path of a service or a stack with the author, if there is one.
    fn signed(&self, kind: &str, name: &str) -> String {
        let author = Some(&self.author).filter(|author| !author.is_empty());
        let query = author.map_or_default(|author| format!("?{AUTHOR}={}", encoded(author)));
        format!("/{kind}/{}{query}", encoded(name))
    }

    async fn send(
        &self,
        method: http::Method,
        path: &str,
        body: &(impl Serialize + Sync),
    ) -> Result<Response, FleetError> {
        let body = serde_json::to_vec(body).map_err(|source| self.invalid_response(source))?;
        self.call(path, Request::new(method, self.target(path)).with_body("application/json", body))
            .await
    }

    async fn one<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, FleetError> {
        self.ask(http::Method::GET, path).await
    }

    async fn ask<T: DeserializeOwned>(
        &self,
        method: http::Method,
        path: &str,
    ) -> Result<Option<T>, FleetError> {
        let answer = found(self.call(path, Request::new(method, self.target(path))).await)?;
        answer.map(|answer| self.parse(&answer)).transpose()
    }

    async fn all<P: Page>(&self, path: &str) -> Result<Vec<P::Item>, FleetError> {
        let mut items = Vec::new();
        let mut target = self.target(path);
        for _ in 0..PAGES_MAX {
            let answer = self.call(path, Request::get(&target)).await?;
            let (page, next) = self.parse::<P>(&answer)?.split();
            items.extend(page);
            let Some(token) = next.filter(|token| !token.is_empty()) else { return Ok(items) };
            let separator = if path.contains('?') { '&' } else { '?' };
            let last = items.last().map_or_default(P::cursor);
            let query = format!("nextPageToken={}&{AFTER}={}", encoded(&token), encoded(&last));
            target = format!("{}{separator}{query}", self.target(path));
        }
        Err(FleetError::TooManyPages { path: path.to_owned() })
    }

    fn target(&self, path: &str) -> String {
        self.endpoint.below(&format!("{PREFIX}{path}"))
    }

    async fn call(&self, path: &str, request: Request) -> Result<Response, FleetError> {
        let until = Instant::now() + READING_TIMEOUT;
        loop {
            // The daemon waits before it answers so, and has done nothing.
            match self.call_once(path, request.clone()).await {
                Err(FleetError::Refused { code: 503, message })
                    if message == READING && Instant::now() < until => {}
                Err(FleetError::Refused { code: 503, .. })
                    if self.is_patient && Instant::now() < until =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                // Another member may answer. Of the requests of a command, only a POST does not bear repeating.
                Err(FleetError::Silent(_))
                    if self.is_patient
                        && request.method != http::Method::POST
                        && Instant::now() < until =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    async fn call_once(&self, path: &str, request: Request) -> Result<Response, FleetError> {
        let request = request.within(self.deadline);
        let called = self.http.call(&self.endpoint.origin, request).await;
        let answer = called.map_err(|error| self.call_error(path, error))?;
        if answer.status.is_success() {
            return Ok(answer);
        }
        let body: ErrorBody = serde_json::from_slice(&answer.body).unwrap_or_default();
        let message = if body.error.message.is_empty() {
            format!("`{path}`: {}", answer.status.canonical_reason().unwrap_or("no reason given"))
        } else {
            body.error.message
        };
        Err(FleetError::Refused { code: answer.status.as_u16(), message })
    }

    fn call_error(&self, path: &str, error: HttpError) -> FleetError {
        let endpoint = self.endpoint.clone();
        match error {
            HttpError::Connect { source, .. } | HttpError::NoAnswer { source, .. }
                if self.is_through_store =>
            {
                FleetError::Silent(source)
            }
            HttpError::Connect { source, .. } => FleetError::Unreachable { endpoint, source },
            HttpError::NoAnswer { source, .. } => FleetError::NoResponse { endpoint, source },
            HttpError::Malformed { source, .. } => {
                FleetError::InvalidRequest { path: path.to_owned(), source }
            }
        }
    }

    fn parse<T: DeserializeOwned>(&self, answer: &Response) -> Result<T, FleetError> {
        serde_json::from_slice(&answer.body).map_err(|source| self.invalid_response(source))
    }

    fn invalid_response(&self, source: serde_json::Error) -> FleetError {
        FleetError::InvalidResponse { endpoint: self.endpoint.clone(), source }
    }
}

fn encoded(part: &str) -> String {
    utf8_percent_encode(part, ENCODED_CHARS).to_string()
}

/// Converts a refusal with status 404 to `None`.
fn found<T>(answer: Result<T, FleetError>) -> Result<Option<T>, FleetError> {
    match answer {
        Ok(answer) => Ok(Some(answer)),
        Err(FleetError::Refused { code: 404, .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::wire::UnitOption;
    use base::http::scripted::{Reply, ScriptedServer, origin};
    use base::net::MemoryNet;
    use base::tasks::Tasks;

    async fn with(replies: Vec<Reply>) -> (FleetClient, ScriptedServer) {
        let net = MemoryNet::default();
        let tasks = Tasks::default();
        let server = ScriptedServer::start(&net, &origin(), &tasks, replies).await;
        (client_on(&net), server)
    }

    fn client_on(net: &MemoryNet) -> FleetClient {
        let endpoint = Url { origin: origin(), target: "/".into() };
        FleetClient::new(HttpClient::new(Arc::new(net.clone())), endpoint, Duration::from_secs(3))
    }

    fn head(request: &str) -> &str {
        request.split(" HTTP/1.1").next().unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn list_is_read_to_its_last_page() {
        let (client, server) = with(vec![
            Reply::ok(r#"{"states":[{"name":"a.service"}],"nextPageToken":"ZAABAA=="}"#),
            Reply::ok(
                r#"{"states":[{"name":"b.service","machineID":"m"}],"nextPageToken":"ZAACAA=="}"#,
            ),
            Reply::ok("{}"),
        ])
        .await;
        let states = client.states(StateFilter::Unit("web@1.service")).await.unwrap();
        let names: Vec<_> = states.iter().map(|state| state.name.as_str()).collect();
        assert_eq!(names, ["a.service", "b.service"]);
        let asked = server.requests();
        assert_eq!(head(&asked[0]), "GET /fleet/v1/state?unitName=web@1.service");
        let query = "&nextPageToken=ZAACAA%3D%3D&after=b.service%2Fm";
        assert!(head(&asked[2]).ends_with(query), "{}", asked[2]);
    }

    #[tokio::test(start_paused = true)]
    async fn unit_has_the_format_of_fleetctl() {
        let (client, server) = with(vec![Reply::ok(""), Reply::status(204, "", "")]).await;
        let options = vec![UnitOption::new("Service", "ExecStart", "/a")];
        let unit = Unit { name: "a.service".into(), options, ..Unit::default() };
        client.put_unit(&unit).await.unwrap();
        client.set_desired("a\\x2d.service", JobState::Launched).await.unwrap();
        let asked = server.requests();
        assert_eq!(head(&asked[0]), "PUT /fleet/v1/units/a.service");
        assert!(asked[0].contains("content-type: application/json\r\n"), "{}", asked[0]);
        assert!(asked[0].ends_with(
            r#"{"name":"a.service","options":[{"section":"Service","name":"ExecStart","value":"/a"}]}"#
        ));
        assert_eq!(head(&asked[1]), "PUT /fleet/v1/units/a%5Cx2d.service");
        assert!(asked[1].ends_with(r#"{"name":"a\\x2d.service","desiredState":"launched"}"#));
    }

    #[tokio::test(start_paused = true)]
    async fn missing_object_is_no_error() {
        let missing =
            Reply::status(404, "", r#"{"error":{"code":404,"message":"unit does not exist"}}"#);
        let (client, _server) = with(vec![missing.clone(), missing.clone(), missing]).await;
        assert_eq!(client.unit("a.service").await.unwrap(), None);
        assert!(!client.destroy("a.service").await.unwrap());
        assert_eq!(client.placement("a.service").await.unwrap(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn errors_have_a_reason() {
        let reply = |status, body| Reply::status(status, "", body);
        let (client, _server) = with(vec![
            reply(503, r#"{"error":{"code":503,"message":"no store"}}"#),
            reply(500, "oops"),
            Reply::ok("<html>"),
            Reply::Hang,
        ])
        .await;
        let error = async || client.machines().await.unwrap_err().to_string();
        assert_eq!(error().await, "fleet refused: no store (503)");
        assert_eq!(
            error().await,
            "fleet refused: `/machines?reports=true`: Internal Server Error (500)"
        );
        assert_eq!(error().await, "the server at http://10.0.0.1:2379 does not speak fleet's API");
        assert_eq!(error().await, "fleet at http://10.0.0.1:2379 does not answer");
        let nobody = client_on(&MemoryNet::default()).units().await.unwrap_err();
        assert_eq!(nobody.to_string(), "cannot reach fleet at http://10.0.0.1:2379");
    }
}
