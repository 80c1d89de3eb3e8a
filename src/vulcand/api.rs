//! The API. A write goes to the store, and is answered when it is in force on this balancer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use http::request::Parts;
use http::{Method, StatusCode, Uri, header};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::config::{self, Config};
use crate::error::ObjectError;
use crate::follow::{Contact, Follower};
use crate::handshakes::Prober;
use crate::metrics;
use crate::proxy::Proxy;
use crate::report;
use crate::settings;
use crate::stats::Counts;
use crate::wire::seal::SealKey;
use crate::wire::{CertificateRecord, Host, Key, Kind, Object, json};
use base::clock::{Clock as _, SystemClock};
use base::exit::chain;
use base::random::Random;
use base::{go_duration, journal};
use rpc::keys::{Delete, Expect, Keys, KeysFailure, Read, Write};
use rpc::wire::keys_v2::Code;

/// Timeout for a write to come back from the store.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
enum ApiError {
    #[error("{0}")]
    BadRequest(String),
    #[error(transparent)]
    Object(#[from] ObjectError),
    #[error("requests from web pages are refused")]
    FromBrowser,
    #[error("Object not found")]
    UnknownPath,
    #[error("{} '{}' not found", .0.kind.name().to_lowercase(), .0.id)]
    Missing(Key),
    #[error("no frontend matches, so the request gets 404")]
    NoFrontend,
    #[error("no configuration yet: {}", .0.join("; "))]
    NotReady(Vec<String>),
    #[error(transparent)]
    Store(#[from] KeysFailure),
    #[error("the store has taken the change, but it is not in force here")]
    NotInForce,
}

impl ApiError {
    const fn status(&self) -> StatusCode {
        match self {
            Self::BadRequest(_) | Self::Object(_) => StatusCode::BAD_REQUEST,
            Self::FromBrowser => StatusCode::FORBIDDEN,
            Self::UnknownPath | Self::Missing(_) | Self::NoFrontend => StatusCode::NOT_FOUND,
            Self::NotReady(_) | Self::Store(_) | Self::NotInForce => {
                StatusCode::SERVICE_UNAVAILABLE
            }
        }
    }
}

fn bad(message: impl Into<String>) -> ApiError {
    ApiError::BadRequest(message.into())
}

fn missing(key: &Key) -> ApiError {
    ApiError::Missing(key.clone())
}

/// Returns the request that `vctl explain` asks about. `headers` has one on each line.
fn example(url: &str, method: &str, headers: &str) -> Result<Parts, ApiError> {
    let url = if url.contains("://") { url.to_owned() } else { format!("http://{url}") };
    let uri: Uri = url.parse().map_err(|_| bad("the URL is not valid"))?;
    let mut request = Request::builder().method(if method.is_empty() { "GET" } else { method });
    for line in headers.lines() {
        let (name, value) = line.split_once(':').ok_or_else(|| bad("a header is `NAME: VALUE`"))?;
        request = request.header(name, value.trim());
    }
    // A `Host` among the headers comes first, and so counts.
    let request = request.header(header::HOST, uri.host().unwrap_or_default()).uri(uri).body(());
    Ok(request.map_err(|error| bad(error.to_string()))?.into_parts().0)
}

#[derive(Debug)]
pub(crate) struct Api {
    pub(crate) keys: Arc<dyn Keys>,
    /// Client that gets the cluster's seal key.
    pub(crate) secrets: Arc<dyn Keys>,
    pub(crate) follower: Arc<Follower>,
    pub(crate) proxy: Arc<Proxy>,
    /// For each listener, why it is not open.
    pub(crate) listeners: watch::Receiver<BTreeMap<String, Option<String>>>,
    pub(crate) prober: Arc<Prober>,
    pub(crate) severity: Mutex<&'static str>,
    /// `true` inside a client, where an empty list must not stand for a store that does not answer.
    pub(crate) needs_store: bool,
}

impl Api {
    pub(crate) fn router(self) -> Router {
        let api = Arc::new(self);
        Router::new().fallback(async move |request: Request| -> Response {
            if request.uri().path() == "/metrics" {
                let problems = api.problems().len();
                let page = metrics::page(&api.proxy, &api.follower.config.lock(), problems);
                return ([(header::CONTENT_TYPE, base::metrics::CONTENT_TYPE)], page)
                    .into_response();
            }
            let (status, text) = match api.answer(request).await {
                Ok(text) => (StatusCode::OK, text),
                Err(error) => (error.status(), json!({ "message": chain(&error) }).to_string()),
            };
            (status, [(header::CONTENT_TYPE, "application/json")], text).into_response()
        })
    }

    async fn answer(&self, request: Request) -> Result<String, ApiError> {
        let (head, body) = request.into_parts();
        // A page in a browser of this machine could otherwise change the routes.
        if head.headers.contains_key(header::ORIGIN) {
            return Err(ApiError::FromBrowser);
        }
        let body = base::http::body::read(body).await.map_err(|error| bad(error.to_string()))?;
        let body = String::from_utf8_lossy(&body);
        let fields = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
        let field = |name| {
            let mut all = fields.chain(form_urlencoded::parse(body.as_bytes()));
            all.find_map(|(key, value)| (key == name).then(|| value.into_owned()))
                .unwrap_or_default()
        };
        let segments = head.uri.path().trim_matches('/').split('/');
        let segments: Vec<_> =
            segments.map(|segment| percent_decode_str(segment).decode_utf8_lossy()).collect();
        let segments: Vec<&str> = segments.iter().map(AsRef::as_ref).collect();
        match (&head.method, segments.as_slice()) {
            _ if self.needs_store && !self.proxy.table.read().is_known => {
                Err(ApiError::NotReady(self.problems()))
            }
            (&Method::GET, ["v1" | "v2", "status"] | ["v2", "serving"])
                if !self.proxy.table.read().is_known =>
            {
                Err(ApiError::NotReady(self.problems()))
            }
            (&Method::GET, ["v1" | "v2", "status"]) => Ok(match self.problems() {
                problems if problems.is_empty() => json!({"Status": "ok"}).to_string(),
                problems => json!({"Status": "ok", "Problems": problems}).to_string(),
            }),
            (&Method::GET, ["v2", "counts"]) => {
                Ok(json!(report::counts(&self.proxy.table.read())).to_string())
            }
            (&Method::GET, ["v2", "serving"]) => {
                let handshakes = self.prober.results();
                let (config, table) = (self.follower.config.lock(), self.proxy.table.read());
                Ok(json!(report::serving(&config, &table, handshakes, SystemClock.now()))
                    .to_string())
            }
            (&Method::GET, ["v1" | "v2", "log", "severity"]) => {
                Ok(json!({"severity": *self.severity.lock()}).to_string())
            }
            (&Method::PUT, ["v1" | "v2", "log", "severity"]) => {
                let severity = settings::severity(&field("severity")).map_err(bad)?;
                journal::change(&severity.to_lowercase());
                *self.severity.lock() = severity;
                Ok(json!({"message": format!("Severity has been updated to {severity}")})
                    .to_string())
            }
            (&Method::GET, ["v2", "top", of @ ("frontends" | "servers")]) => {
                let limit = field("limit");
                let limit = if limit.is_empty() { Ok(0) } else { limit.parse() };
                let limit = limit.map_err(|_| bad("`limit` is not a number"))?;
                let kind = if *of == "servers" { Kind::Server } else { Kind::Frontend };
                Ok(self.top(kind, &field("backendId"), limit))
            }
            (&Method::GET, ["v2", "explain"]) => {
                let head = example(&field("url"), &field("method"), &field("headers"))?;
                let config = self.follower.config.lock();
                let explained =
                    report::explain(&config, &self.proxy.table.read(), &head, SystemClock.now());
                Ok(explained.ok_or(ApiError::NoFrontend)?.to_string())
            }
            (method, ["v2", rest @ ..]) => {
                let key = Key::of_api(rest).ok_or(ApiError::UnknownPath)?;
                match (method, key.id.is_empty()) {
                    (&Method::GET, _) => self.get(&key),
                    (&Method::POST, true) => self.upsert(key, &body).await,
                    (&Method::DELETE, false) => self.delete(&key).await,
                    _ => Err(ApiError::UnknownPath),
                }
            }
            _ => Err(ApiError::UnknownPath),
        }
    }

    fn problems(&self) -> Vec<String> {
        let mut all = {
            let config = self.follower.config.lock();
            let table = self.proxy.table.read();
            let certificates = report::certificates(&config, &table, SystemClock.now());
            config
                .problems()
                .into_iter()
                .chain(report::routes(&table))
                .chain(certificates)
                .chain(
                    report::without_https(&config, &table, SystemClock.now())
                        .filter(|_| !config.is_without_tls),
                )
                .collect::<Vec<_>>()
        };
        let listeners = self.listeners.borrow();
        all.extend(
            listeners
                .iter()
                .filter_map(|(id, why)| Some(format!("listener {id}: {}", why.as_ref()?))),
        );
        // A user of the store who was set up for a released version cannot read the routes of services.
        let [keys, services, _] = self.follower.contacts.borrow().clone();
        all.extend(match [keys, services] {
            [Contact::Lost(why), _] => Some(format!("the configuration may be outdated: {why}")),
            [_, Contact::Lost(why)] => Some(format!(
                "`/services` of the v2 API, which `-services=false` does without: {why}"
            )),
            [Contact::Waiting, _] | [_, Contact::Waiting] => {
                Some("the store has not answered yet".to_owned())
            }
            [Contact::Following, Contact::Following] => None,
        });
        all
    }

    fn get(&self, key: &Key) -> Result<String, ApiError> {
        let config = self.follower.config.lock();
        if !key.id.is_empty() {
            return Ok(json::text(&config.get(key).ok_or_else(|| missing(key))?.object.public()));
        }
        let entries = config.list(key.kind, &key.parent);
        let mut all: Vec<Object> = entries.values().map(|entry| entry.object.public()).collect();
        if key.kind == Kind::Certificate {
            all.extend(self.proxy.table.read().certificates.of_hosts.iter().map(|(name, own)| {
                let (not_before, not_after) = (own.from.as_secs(), own.until.as_secs());
                Object::Certificate(CertificateRecord {
                    name: name.clone(),
                    not_before,
                    not_after,
                    ..Default::default()
                })
            }));
        }
        match key.owner() {
            Some(owner) if all.is_empty() && config.get(&owner).is_none() => Err(missing(&owner)),
            _ => Ok(format!(r#"{{"{}s":{}}}"#, key.kind.name(), json::text(&all))),
        }
    }

    /// Returns the frontends or the servers with the most network errors, then with the most requests.
    fn top(&self, kind: Kind, backend: &str, limit: usize) -> String {
        let config = self.follower.config.lock();
        let table = self.proxy.table.read();
        let now = Instant::now();
        let is_asked = |id: &str| backend.is_empty() || id == backend;
        let mut all: Vec<(Key, Counts)> = Vec::new();
        if kind == Kind::Frontend {
            for (id, frontend) in &table.frontends {
                if is_asked(&frontend.policy.backend) {
                    all.push((Key::new(kind, id), frontend.stats.lock().recent(now)));
                }
            }
        } else {
            for (parent, backend) in table.backends.iter().filter(|(id, _)| is_asked(id)) {
                let servers = backend.servers().iter();
                all.extend(servers.map(|server| {
                    (Key::below(kind, parent, &server.id), server.health.lock().stats.recent(now))
                }));
            }
        }
        all.sort_by_key(|(_, counts)| std::cmp::Reverse((counts.network_errors, counts.total())));
        let rows = all.iter().take(if limit == 0 { usize::MAX } else { limit }).filter_map(
            |(key, counts)| {
                let mut row = json!(config.get(key)?.object);
                row["Stats"] = counts.to_json();
                Some(row)
            },
        );
        json!({format!("{}s", kind.name()): rows.collect::<Value>()}).to_string()
    }

    async fn upsert(&self, mut key: Key, body: &str) -> Result<String, ApiError> {
        let mut pack: Value = json::parse(body).map_err(ObjectError::Json)?;
        let name = key.kind.name();
        let ttl = match pack["TTL"].as_str() {
            Some("") => Some(Duration::ZERO),
            Some(text) => go_duration::parse(text),
            None => pack["TTL"].is_null().then_some(Duration::ZERO),
        };
        let ttl = ttl.ok_or_else(|| bad("`TTL` is not a time such as `60s`"))?;
        let mut object =
            Object::decode(key.kind, pack[name].take()).map_err(ObjectError::inside(name))?;
        let id = object.id_mut();
        if id.is_empty() && !matches!(key.kind, Kind::Host | Kind::Certificate) {
            *id = Random::from_system().hex(8);
        }
        key.id.clone_from(id);
        let path = self.path(&key, &key.to_string())?;
        self.complete(&key, &mut object).await?;
        self.follower.config.lock().check(&object)?;
        if let Some(needed) = config::needs(&key, &object) {
            self.expect(&needed).await?;
        }
        let text = json::text(&object);
        // The store counts whole seconds.
        let ttl = (!ttl.is_zero())
            .then(|| Duration::from_secs(ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0)));
        let mut listeners = self.listeners.clone();
        listeners.mark_unchanged();
        let has_text = |config: &Config| config.get(&key).is_some_and(|entry| entry.text == text);
        let is_new = !has_text(&self.follower.config.lock());
        self.keys.put(&path, Write { ttl, ..Write::set(&text) }).await?;
        self.until(has_text).await?;
        if key.kind == Kind::Listener {
            if is_new {
                timeout(EFFECT_TIMEOUT, listeners.changed()).await.ok();
            }
            if let Some(Some(why)) = listeners.borrow().get(&key.id) {
                return Err(bad(format!("the listener is stored, but not open here: {why}")));
            }
        }
        Ok(json::text(&object.public()))
    }

    /// Adds what a client cannot know, since the API never shows it.
    async fn complete(&self, key: &Key, object: &mut Object) -> Result<(), ApiError> {
        let known = self.follower.config.lock().get(key).map(|entry| entry.object.clone());
        match (object, known) {
            // A write of a certificate only ends its back-off.
            (Object::Certificate(record), Some(Object::Certificate(known))) => {
                if known.attempts == 0 && known.outages == 0 {
                    return Err(bad(format!(
                        "no order for '{}' has failed; `vctl certificate rm` causes a new one",
                        key.id
                    )));
                }
                *record = CertificateRecord { retry_at: 0, ..known };
            }
            (Object::Certificate(_), _) => return Err(missing(key)),
            (Object::Issuer(_), _) => self.seal_key().await.map(drop)?,
            (Object::Host(Host { settings, .. }), known) => {
                if settings.key_pair.get("Key").is_some() {
                    let pair = json::decode(settings.key_pair.take()).map_err(ObjectError::Json)?;
                    settings.key_pair = self.seal_key().await?.seal_value(&pair);
                } else if !settings.key_pair.is_null() || settings.auto_cert.is_some() {
                    self.seal_key().await?;
                }
                if let (true, Some(Object::Host(known))) = (settings.key_pair.is_null(), known) {
                    settings.key_pair = known.settings.key_pair;
                }
            }
            _ => {}
        }
        Ok(())
    }

    async fn seal_key(&self) -> Result<SealKey, ApiError> {
        let known = || self.follower.config.lock().seal_key().cloned();
        if known().is_none() {
            timeout(EFFECT_TIMEOUT, self.follower.fetch_seal_key(&*self.secrets)).await.ok();
        }
        known().ok_or_else(|| bad("a `KeyPair` needs vulcand's `-sealKey`, or `VULCAND_SEAL_KEY`"))
    }

    async fn delete(&self, key: &Key) -> Result<String, ApiError> {
        // An object of a fleet service stays, with the middlewares and servers that were added to it.
        let is_implied = {
            let config = self.follower.config.lock();
            if config.is_implied(key) && !config.has_own_key(key) {
                return Err(bad(format!("'{}' stays, because a fleet service has it", key.id)));
            }
            config.is_implied(key)
        };
        let path = self.path(key, &if is_implied { key.to_string() } else { key.folder() })?;
        if key.kind == Kind::Backend && !is_implied {
            let users = self.proxy.table.read().users_of(&key.id).collect::<Vec<_>>().join(", ");
            if !users.is_empty() {
                return Err(bad(format!(
                    "can not delete backend '{}', it is in use by {users}",
                    key.id
                )));
            }
        }
        let recursive = Delete { recursive: true, dir: false, expect: Expect::Anything };
        match self.keys.delete(&path, recursive).await {
            Err(failure) if !failure.is(Code::KeyNotFound) => return Err(failure.into()),
            Err(_) if self.follower.config.lock().get(key).is_none() => return Err(missing(key)),
            Ok(_) | Err(_) => {}
        }
        self.until(|config| !config.has_own_key(key)).await?;
        let named = if key.kind == Kind::Host { format!(" '{}'", key.id) } else { String::new() };
        Ok(json!({"message": format!("{}{named} deleted", key.kind.name())}).to_string())
    }

    /// Returns the full path of `below`, if the names of `key` can be those of keys. The v2 API hides `_`.
    fn path(&self, key: &Key, below: &str) -> Result<String, ApiError> {
        let is_name = |name: &str| {
            !name.starts_with(['_', '.'])
                && !name.contains(|character: char| character == '/' || character.is_control())
        };
        if key.id.is_empty() || !is_name(&key.id) || !is_name(&key.parent) {
            return Err(bad("a name must not be empty, begin with `_` or `.`, or have a `/`"));
        }
        Ok(format!("{}/{below}", self.follower.settings.prefix))
    }

    /// Checks that an object exists. The store may be ahead of this balancer.
    async fn expect(&self, key: &Key) -> Result<(), ApiError> {
        if self.follower.config.lock().get(key).is_some() {
            return Ok(());
        }
        match self.keys.get(&self.path(key, &key.to_string())?, Read::QUORUM).await {
            Ok(_) => Ok(()),
            Err(failure) if failure.is(Code::KeyNotFound) => Err(missing(key)),
            Err(failure) => Err(failure.into()),
        }
    }

    async fn until(&self, holds: impl Fn(&Config) -> bool) -> Result<(), ApiError> {
        let mut changes = self.follower.changes.subscribe();
        let waited = timeout(EFFECT_TIMEOUT, async {
            while !holds(&self.follower.config.lock()) && changes.changed().await.is_ok() {}
        });
        waited.await.map_err(|_| ApiError::NotInForce)
    }
}
