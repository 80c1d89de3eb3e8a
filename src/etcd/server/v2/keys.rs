//! `/v2/keys`: reads, writes and watches of keys.

use std::io;

use axum::body::{Body, Bytes};
use axum::response::Response;
use http::{HeaderName, Method, Request, StatusCode, header};

use crate::consensus::proposer::ProposeError;
use crate::server::claims::Claim;
use crate::server::response::{self, JSON, json_response, set_cluster, to_line};
use crate::server::v2::auth;
use crate::server::v2::params::{self, Extent, KeysRequest, Params};
use crate::server::v2::{Service, form, is_below};
use crate::trust;
use crate::trust::rights::{Denied, Rights};
use base::http::body;
use base::metrics::GaugeGuard;
use base::net::tls::{Role, RoleHolder};
use rpc::wire::{keys_v2, masks};
use store::Command;
use store::auth::v2::KeyAccess;
use store::event::{Action, Code, Event, Outcome, Refusal};
use store::history::WatchTarget;
use store::stats::V2Operation;
use store::tree_v2::Depth;

/// Path of the root key.
pub(super) const PATH: &str = "/v2/keys";
/// Size in bytes at which a batch of changes is complete.
const BATCH_BYTES_MAX: usize = 1 << 20;
const INDEX: HeaderName = HeaderName::from_static("x-etcd-index");
const RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
const RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");

/// Returns `true` for a common request for a key, which costs less without the router. The router
/// also responds to `HEAD` and to unknown methods.
pub(crate) fn skips_router<B>(request: &Request<B>) -> bool {
    let known =
        matches!(*request.method(), Method::GET | Method::PUT | Method::POST | Method::DELETE);
    known && serves(request.uri().path())
}

/// Returns `true` for the path of a key.
pub(crate) fn serves(path: &str) -> bool {
    path.strip_prefix(PATH).is_some_and(is_below)
}

impl Service {
    /// Responds to a request that only reads the current keys of this member. Returns `None` for
    /// any other request, and for one with an error.
    pub(crate) fn try_local_read<B>(
        &self,
        request: &Request<B>,
        holder: Option<&RoleHolder>,
    ) -> Option<Response> {
        let path = request.uri().path();
        let key = path.strip_prefix(PATH).filter(|rest| is_below(rest))?;
        if request.method() != Method::GET || !form::has_valid_escapes(path) {
            return None;
        }
        if self.member.read(|machine| machine.auth_v2.is_enabled()) {
            return None;
        }
        let query = request.uri().query().unwrap_or_default();
        let params = Params::parse(b"", query.as_bytes()).ok()?;
        let key = params::key_path(key);
        if let Some(holder) = holder {
            trust::check(&self.member, holder, |rights| rights.read_v2(&key)).ok()?;
        }
        match params::parse(params::Method::Get, &key, params) {
            Ok(KeysRequest::Get { recursive, quorum: false }) => {
                Some(self.get(&key, recursive, Sight::of(holder)))
            }
            Ok(_) | Err(_) => None,
        }
    }

    /// Responds to a request about a key.
    pub(super) async fn keys(
        &self,
        key: &str,
        request: Request<Body>,
        holder: Option<&RoleHolder>,
    ) -> Response {
        let method = match *request.method() {
            Method::GET => params::Method::Get,
            Method::HEAD => params::Method::Head,
            Method::PUT => params::Method::Put,
            Method::POST => params::Method::Post,
            Method::DELETE => params::Method::Delete,
            _ => return response::not_allowed("HEAD,GET,PUT,POST,DELETE"),
        };
        let query = request.uri().query().unwrap_or_default();
        let access = KeyAccess {
            key,
            names_folder: request.uri().path().ends_with('/'),
            writes: !matches!(method, params::Method::Get | params::Method::Head),
            recursive: form_urlencoded::parse(query.as_bytes())
                .any(|(name, value)| name == "recursive" && value != "false"),
        };
        let claim = Claim::of(&request);
        if !self.permits(claim.clone(), access).await {
            let cause = auth::DENIED.to_owned();
            return self.refuse(&Refusal { code: Code::Unauthorized, cause, index: 0 });
        }
        let request = self.read_request(method, key, request).await;
        if let (Some(holder), Ok(request)) = (holder, &request)
            && let Some(refusal) = Box::pin(self.refusal_of_role(holder, key, request)).await
        {
            return refusal;
        }
        match request {
            Ok(KeysRequest::Get { quorum: true, .. }) if !self.is_current().await => {
                self.raft_error("request timed out")
            }
            Ok(KeysRequest::Get { recursive, .. }) => self.get(key, recursive, Sight::of(holder)),
            Ok(KeysRequest::Wait { recursive, since, extent }) => {
                let target = WatchTarget { path: key.to_owned(), recursive };
                let right = WatchRight {
                    claim,
                    access: KeyAccess { key: "", ..access },
                    sight: Sight::of(holder),
                    users_changed: 0,
                };
                self.wait(target, right, since, extent)
            }
            Ok(KeysRequest::Write { command, no_value_on_success }) => {
                self.write(command, no_value_on_success).await
            }
            Err(refusal) => self.refuse(&refusal),
        }
    }

    /// Returns the response to a request that the role of its client does not allow.
    async fn refusal_of_role(
        &self,
        holder: &RoleHolder,
        key: &str,
        request: &KeysRequest,
    ) -> Option<Response> {
        let ask = |rights: &Rights<'_>| match request {
            KeysRequest::Write { command, .. } => rights.write_v2(command),
            KeysRequest::Get { .. } | KeysRequest::Wait { .. } => rights.read_v2(key),
        };
        let denied = trust::decide(&self.member, holder, self.deadline, ask).await.err()?;
        let code = match denied {
            Denied::NoQuorum => return Some(self.raft_error("request timed out")),
            Denied::Conflict => Code::TestFailed,
            Denied::Role
            | Denied::NotGranted
            | Denied::NoLogs
            | Denied::NoScope
            | Denied::OnlyDeploys
            | Denied::Value(_) => Code::Unauthorized,
        };
        let cause = format!("{key} is refused to the {} {}: {denied}", holder.role, holder.name);
        Some(self.refuse(&Refusal { code, cause, index: 0 }))
    }

    async fn read_request(
        &self,
        method: params::Method,
        key: &str,
        request: Request<Body>,
    ) -> Result<KeysRequest, Refusal> {
        let query = request.uri().query().unwrap_or_default().to_owned();
        let form = matches!(method, params::Method::Put | params::Method::Post);
        let bytes = if form { form_body(request).await? } else { Bytes::new() };
        params::parse(method, key, Params::parse(&bytes, query.as_bytes())?)
    }

    /// Waits until a local read is linearizable. Returns `false` after the timeout.
    async fn is_current(&self) -> bool {
        self.member.barrier(self.deadline).await.is_ok()
    }

    fn get(&self, key: &str, recursive: bool, sight: Sight) -> Response {
        let depth = if recursive { Depth::All } else { Depth::Children };
        let now = self.clock.now();
        let (found, index) = self
            .member
            .read(|machine| (machine.keys_v2.get(key, depth, now), machine.keys_v2.index()));
        self.member.metrics().keys_v2.count(V2Operation::Get, found.is_ok());
        match found {
            Ok(event) => self.event(StatusCode::OK, index, &sight.shown(event.into())),
            Err(refusal) => self.refuse(&refusal),
        }
    }

    async fn write(&self, command: Command, no_value_on_success: bool) -> Response {
        let outcomes = match self.member.propose(vec![command], self.deadline).await {
            Ok(outcomes) => outcomes,
            Err(error) => return self.raft_error(failure_text(&error)),
        };
        match outcomes.first() {
            Some(Outcome::Event(event)) => {
                let mut wire_event: keys_v2::Event = (&**event).into();
                if no_value_on_success
                    && !matches!(event.action, Action::Delete | Action::CompareAndDelete)
                {
                    wire_event = keys_v2::Event { node: None, prev_node: None, ..wire_event };
                }
                self.event(status_of(event), event.index(), &wire_event)
            }
            Some(Outcome::Refused(refusal)) => self.refuse(refusal),
            Some(Outcome::Done | Outcome::V3(_) | Outcome::Auth(_) | Outcome::AuthV2(_)) | None => {
                self.raft_error("the command had no outcome")
            }
        }
    }

    fn wait(
        &self,
        target: WatchTarget,
        right: WatchRight,
        since: Option<u64>,
        extent: Extent,
    ) -> Response {
        let index = self.member.read(|machine| machine.keys_v2.index());
        let since = since.unwrap_or(index + 1);
        // If the history no longer has the index, the client gets an error with its own status at
        // once.
        let index = match self.member.read(|machine| machine.keys_v2.first_change(&target, since)) {
            Err(refusal) => return self.refuse(&refusal),
            // A client that receives only the headers continues after this index.
            Ok(Some(_)) if extent == Extent::Batch => since - 1,
            Ok(_) => index,
        };
        let stats = &self.member.metrics().keys_v2;
        stats.watches.add(1);
        let counted = stats.watchers.enter();
        let service = self.clone();
        let watch = KeysWatch {
            service,
            target,
            right,
            next: since,
            extent,
            is_complete: false,
            _counted: counted,
        };
        let chunks = futures_util::stream::try_unfold(watch, |mut watch| async move {
            let chunk = watch.next().await?;
            Ok::<_, io::Error>(chunk.map(|chunk| (chunk, watch)))
        });
        let mut response = response::with_body(StatusCode::OK, JSON, Body::from_stream(chunks));
        self.add_headers(&mut response, index);
        response
    }

    fn event(&self, status: StatusCode, index: u64, event: &keys_v2::Event) -> Response {
        let mut response = json_response(status, to_line(event));
        self.add_headers(&mut response, index);
        response
    }

    /// Adds the headers of a successful response.
    fn add_headers(&self, response: &mut Response, index: u64) {
        let headers = response.headers_mut();
        headers.insert(INDEX, index.into());
        headers.insert(RAFT_INDEX, self.member.applied().into());
        headers.insert(RAFT_TERM, self.member.term().into());
        set_cluster(response, self.member.cluster());
    }

    fn refuse(&self, refusal: &Refusal) -> Response {
        let error = keys_v2::KeysError::from(refusal);
        let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::BAD_REQUEST);
        let mut response = json_response(status, to_line(&error));
        response.headers_mut().insert(INDEX, refusal.index.into());
        set_cluster(&mut response, self.member.cluster());
        response
    }

    fn raft_error(&self, reason: &str) -> Response {
        let cause = format!("etcdserver: {reason}");
        self.refuse(&Refusal { code: Code::RaftInternal, cause, index: 0 })
    }
}

/// Returns etcd's text for a write that failed, or that may have failed.
fn failure_text(error: &ProposeError) -> &'static str {
    tracing::debug!(%error, "a write failed");
    match error {
        ProposeError::NoLeader | ProposeError::NotLeader => {
            "request timed out, possibly due to previous leader failure"
        }
        ProposeError::Unknown { .. } => "request timed out, possibly due to connection lost",
        ProposeError::Overloaded => "too many requests",
        ProposeError::Stopping => "server stopped",
    }
}

fn status_of(event: &Event) -> StatusCode {
    match event.action {
        Action::Create => StatusCode::CREATED,
        Action::Set if event.prev.is_none() => StatusCode::CREATED,
        Action::Get
        | Action::Set
        | Action::Update
        | Action::Delete
        | Action::CompareAndSwap
        | Action::CompareAndDelete
        | Action::Expire => StatusCode::OK,
    }
}

/// Reads the body if it is a form. Ignores any other body.
async fn form_body(request: Request<Body>) -> Result<Bytes, Refusal> {
    let wrong = |cause: String| Refusal { code: Code::InvalidForm, cause, index: 0 };
    let content_type =
        request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if !form::is_form(content_type).map_err(|error| wrong(error.to_string()))? {
        return Ok(Bytes::new());
    }
    body::read(request.into_body()).await.map_err(|error| wrong(error.to_string()))
}

/// Form in which a client gets values.
#[derive(Debug, Clone, Copy)]
enum Sight {
    Whole,
    Masked,
}

impl Sight {
    fn of(holder: Option<&RoleHolder>) -> Self {
        if holder.is_some_and(|it| it.role == Role::ReadOnly) { Self::Masked } else { Self::Whole }
    }

    fn shown(self, mut event: keys_v2::Event) -> keys_v2::Event {
        if matches!(self, Self::Masked) {
            masks::mask_event(&mut event);
        }
        event
    }
}

/// Right of a client to its watch.
struct WatchRight {
    claim: Claim,
    /// Access without its key, which is that of the watch.
    access: KeyAccess<'static>,
    sight: Sight,
    /// `Progress::users_changed` at the last check.
    users_changed: u64,
}

/// State of a client that waits for changes.
struct KeysWatch {
    service: Service,
    target: WatchTarget,
    right: WatchRight,
    next: u64,
    extent: Extent,
    is_complete: bool,
    _counted: GaugeGuard,
}

impl KeysWatch {
    /// Encodes a change, and for a batch those that follow it.
    fn lines_from(&self, first: &Event) -> Bytes {
        let line = |event: &Event| to_line(&self.right.sight.shown(event.into()));
        let mut lines = line(first);
        let mut next = self.next;
        while self.extent == Extent::Batch
            && lines.len() < BATCH_BYTES_MAX
            && let Ok(Some(event)) =
                self.service.member.read(|machine| machine.keys_v2.first_change(&self.target, next))
        {
            lines.push_str(&line(&event));
            next = event.index() + 1;
        }
        lines.into()
    }

    /// Checks the right of the client again, if users or roles have changed.
    async fn is_permitted(&mut self, users_changed: u64) -> bool {
        let access = KeyAccess { key: &self.target.path, ..self.right.access };
        std::mem::replace(&mut self.right.users_changed, users_changed) == users_changed
            || self.service.permits(self.right.claim.clone(), access).await
    }

    /// Waits for the next change. Returns `None` when the response is complete, or the client has lost
    /// its right. Its next request is then refused.
    ///
    /// An error aborts the connection. Otherwise, a client would receive a valid, empty response
    /// when the member stops.
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        if self.is_complete {
            return Ok(None);
        }
        let progress = self.service.member.progress();
        loop {
            let member = &self.service.member;
            let found = member.read(|machine| {
                let found = machine.keys_v2.first_change(&self.target, self.next);
                found.map(|event| event.ok_or_else(|| member.waiters_v2().add(&self.target)))
            });
            // A reader this slow has to start again, as in etcd.
            let Ok(found) = found else { return Ok(None) };
            let lines = found.map(|event| {
                self.next = event.index() + 1;
                self.is_complete = self.extent != Extent::Stream;
                self.lines_from(&event)
            });
            // The check follows the read, so that it covers all changes in the lines.
            let users = progress.borrow().users_changed;
            if !self.is_permitted(users).await {
                return Ok(None);
            }
            let wait = match lines {
                Ok(lines) => return Ok(Some(lines)),
                Err(wait) => wait,
            };
            tokio::select! {
                biased;
                () = self.service.stop.cancelled() => {
                    return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the member stops"));
                }
                index = wait.until_woken() => self.next = self.next.max(index),
            }
        }
    }
}
