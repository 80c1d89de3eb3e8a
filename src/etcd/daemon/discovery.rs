//! Client of a discovery service: registers this member and waits for the others.
//!
//! The protocol is etcd's "Discovery service protocol" (`etcd.io/docs`). The key of a registration
//! is the member ID, so a member that restarts finds its own registration. The first members to
//! register form the cluster. The service has a URL with v2 keys, or is a store with v3 keys
//! ([`super::discovery_v3`]).

use std::sync::Arc;
use std::time::Duration;

use http::{Method, StatusCode};

use crate::daemon::discovery_v3::{V3Discovery, V3Registry};
use base::backoff::Backoff;
use base::exit::{Hint, chain};
use base::http::client::{HttpClient, HttpError, Request, Response};
use base::net::Net;
use base::url::Url;
use rpc::wire::keys_v2::{Code, Event, KeysError, Node};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for one long poll. After that the list is read again, since the server may be dead.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of members for a discovery URL.
const SIZE_MAX: usize = crate::consensus::identity::MEMBERS_MAX;

/// Failure to discover the members.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DiscoveryError {
    #[error("discovery: size key not found at {url}")]
    NoSize { url: String },
    #[error("discovery: size key is bad: `{size}` at {url} is not a number from 1 to {SIZE_MAX}")]
    BadSize {
        url: String,
        /// Value of the size key.
        size: String,
    },
    #[error("discovery: bad discovery endpoint: {url} answered {status}")]
    BadEndpoint { url: String, status: u16 },
    #[error("discovery: size key not found: the store has no key `{key}`")]
    NoSizeKey { key: String },
    /// A store with v3 keys refuses the user or the request.
    #[error("discovery: the store refuses the request for {prefix}: {why}")]
    Refused { prefix: String, why: String },
    /// Enough other members have registered.
    #[error("discovery: cluster is full: {url} is for {size} members and has them")]
    Full { url: String, size: usize },
    #[error(
        "discovery: found duplicate id {id}: the member `{name}` has registered with the same peer URLs"
    )]
    DuplicateId { id: String, name: String },
    /// Two members have the same name.
    #[error("discovery: found duplicate name `{name}`")]
    DuplicateName { name: String },
}

impl Hint for DiscoveryError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::NoSize { .. } => "get a new URL with `curl 'http://…/new?size=3'`",
            Self::NoSizeKey { key } => {
                return Some(format!("on that store run `etcdctl put {key} 3`"));
            }
            Self::Refused { .. } => "check `etcd --discovery-user` and its permissions",
            Self::DuplicateName { .. } => "give each member its own name with `etcd --name`",
            Self::DuplicateId { .. } => "if that is this member, start it with that `etcd --name`",
            Self::BadSize { .. } | Self::BadEndpoint { .. } | Self::Full { .. } => return None,
        };
        Some(hint.to_owned())
    }
}

/// Discovery service, with the token of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Discovery {
    Url {
        url: Url,
        /// The URL as it was given.
        token: String,
    },
    /// Store with v3 keys.
    V3(Box<V3Discovery>),
}

/// Keys of one cluster in a discovery service.
pub(super) trait Registry {
    /// Returns the place of the keys, for messages.
    fn place(&self) -> String;

    /// Returns the value of the size key.
    async fn size(&self) -> Result<String, AttemptError>;

    /// Returns the registrations in their order, and the position after which [`Self::wait`] looks.
    async fn registered(&self) -> Result<(Vec<Registration>, u64), AttemptError>;

    /// Creates the key of a registration, unless it exists.
    async fn register(&self, own: &Registration) -> Result<(), AttemptError>;

    /// Waits for a registration after a position, or for some time.
    async fn wait(&self, position: u64) -> Result<(), AttemptError>;
}

/// Registration of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Registration {
    /// Member ID in hex.
    pub id: String,
    /// Peer URLs: `name=url[,name=url]`.
    pub value: String,
}

/// Failure of one attempt.
pub(super) enum AttemptError {
    /// Permanent failure.
    Final(DiscoveryError),
    /// The service is unavailable. The caller tries again.
    Unavailable(String),
}

impl From<DiscoveryError> for AttemptError {
    fn from(error: DiscoveryError) -> Self {
        Self::Final(error)
    }
}

impl Discovery {
    /// Returns the token that distinguishes the cluster from others.
    pub fn token(&self) -> &str {
        match self {
            Self::Url { token, .. } => token,
            Self::V3(store) => &store.token,
        }
    }

    /// Registers this member, waits for the others, and returns the value for `--initial-cluster`. A proxy
    /// has no registration. `report_status` receives the reason of each wait.
    pub async fn find(
        &self,
        net: Arc<dyn Net>,
        own: Option<&Registration>,
        report_status: impl Fn(&str),
    ) -> Result<String, DiscoveryError> {
        match self {
            Self::Url { url, .. } => {
                let registry = V2Registry { http: HttpClient::new(net), url: url.clone() };
                find(&registry, own, report_status).await
            }
            Self::V3(settings) => {
                Box::pin(find(&V3Registry::new(settings, net), own, report_status)).await
            }
        }
    }
}

async fn find(
    registry: &impl Registry,
    own: Option<&Registration>,
    report_status: impl Fn(&str),
) -> Result<String, DiscoveryError> {
    let mut backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
    loop {
        match try_find(registry, own, &report_status).await {
            Ok(cluster) => return Ok(cluster),
            Err(AttemptError::Final(error)) => return Err(error),
            Err(AttemptError::Unavailable(why)) => {
                report_status(&format!("the discovery service does not answer: {why}"));
                tokio::time::sleep(backoff.next_wait()).await;
            }
        }
    }
}

async fn try_find(
    registry: &impl Registry,
    own: Option<&Registration>,
    report_status: &impl Fn(&str),
) -> Result<String, AttemptError> {
    let (url, size) = (registry.place(), registry.size().await?);
    let number = size.trim().parse().ok().filter(|number| (1..=SIZE_MAX).contains(number));
    let size = number.ok_or_else(|| DiscoveryError::BadSize { url: url.clone(), size })?;
    let (mut is_sent, mut reported) = (false, None);
    loop {
        let (mut found, position) = registry.registered().await?;
        found.truncate(size);
        // The key may be from before a restart, or from a request whose answer was lost.
        match own.map(|own| (own, found.iter().find(|other| other.id == own.id))) {
            Some((_, None)) if found.len() == size => {
                return Err(DiscoveryError::Full { url, size }.into());
            }
            Some((own, None)) if !std::mem::replace(&mut is_sent, true) => {
                registry.register(own).await?;
                continue;
            }
            Some((own, Some(other))) if other.name() != own.name() => {
                let (id, name) = (own.id.clone(), other.name().to_owned());
                return Err(DiscoveryError::DuplicateId { id, name }.into());
            }
            Some(_) | None => {}
        }
        if found.len() == size {
            return Ok(cluster(&found)?);
        }
        if reported.replace(found.len()) != Some(found.len()) {
            report_status(&format!("{} of {size} members have registered", found.len()));
        }
        registry.wait(position).await?;
    }
}

/// Keys at a discovery URL.
struct V2Registry {
    http: HttpClient,
    url: Url,
}

impl Registry for V2Registry {
    fn place(&self) -> String {
        self.url.to_string()
    }

    async fn size(&self) -> Result<String, AttemptError> {
        let answer = self.send(Request::get(self.url.below("/_config/size"))).await?;
        if answer.status == StatusCode::NOT_FOUND {
            return Err(DiscoveryError::NoSize { url: self.place() }.into());
        }
        Ok(self.event(&answer)?.node.and_then(|node| node.value).unwrap_or_default())
    }

    async fn registered(&self) -> Result<(Vec<Registration>, u64), AttemptError> {
        let answer = self.send(Request::get(self.url.below(""))).await?;
        let index = answer.headers.get("x-etcd-index").and_then(|value| value.to_str().ok());
        let index = index.and_then(|text| text.parse().ok()).unwrap_or_default();
        let mut nodes = self.event(&answer)?.node.map_or_default(|node| node.nodes);
        nodes.retain(|node| !node.dir && !node.key.ends_with("/_config"));
        nodes.sort_by_key(|node| node.created_index);
        let registration = |node: Node| Some(Registration::at(&node.key, node.value?));
        Ok((nodes.into_iter().filter_map(registration).collect(), index))
    }

    async fn register(&self, own: &Registration) -> Result<(), AttemptError> {
        let target = self.url.below(&format!("/{}?prevExist=false", own.id));
        let form = form_urlencoded::Serializer::new(String::new())
            .append_pair("value", &own.value)
            .finish();
        let put =
            Request::new(Method::PUT, target).with_body("application/x-www-form-urlencoded", form);
        let answer = self.send(put).await?;
        let refused: Option<KeysError> = serde_json::from_slice(&answer.body).ok();
        if answer.status.is_success() || refused.is_some_and(|error| error.is(Code::NodeExist)) {
            return Ok(());
        }
        Err(self.bad_endpoint(&answer).into())
    }

    async fn wait(&self, position: u64) -> Result<(), AttemptError> {
        let index = position + 1;
        let target = self.url.below(&format!("?wait=true&recursive=true&waitIndex={index}"));
        let poll = self.http.call(&self.url.origin, Request::get(target));
        match tokio::time::timeout(POLL_TIMEOUT, poll).await {
            // The caller reads the list again in any case.
            Ok(Ok(_)) | Err(_) => Ok(()),
            Ok(Err(error)) => Err(unavailable(&error)),
        }
    }
}

impl V2Registry {
    async fn send(&self, request: Request) -> Result<Response, AttemptError> {
        let answer = self.http.call(&self.url.origin, request.within(REQUEST_TIMEOUT)).await;
        let answer = answer.map_err(|error| unavailable(&error))?;
        if answer.status.is_server_error() {
            return Err(AttemptError::Unavailable(format!("it answered {}", answer.status)));
        }
        Ok(answer)
    }

    fn event(&self, answer: &Response) -> Result<Event, DiscoveryError> {
        serde_json::from_slice(&answer.body).map_err(|_| self.bad_endpoint(answer))
    }

    fn bad_endpoint(&self, answer: &Response) -> DiscoveryError {
        let status = answer.status.as_u16();
        DiscoveryError::BadEndpoint { url: self.url.to_string(), status }
    }
}

impl Registration {
    /// Creates the registration that a key has.
    pub(super) fn at(key: &str, value: String) -> Self {
        Self { id: key.rsplit('/').next().unwrap_or_default().to_owned(), value }
    }

    fn name(&self) -> &str {
        self.value.split('=').next().unwrap_or_default()
    }
}

fn unavailable(error: &HttpError) -> AttemptError {
    AttemptError::Unavailable(chain(error))
}

/// Joins the registered values.
fn cluster(found: &[Registration]) -> Result<String, DiscoveryError> {
    let values: Vec<&str> = found.iter().map(|member| member.value.as_str()).collect();
    let mut names = std::collections::BTreeSet::new();
    for name in found.iter().map(Registration::name) {
        if !names.insert(name) {
            return Err(DiscoveryError::DuplicateName { name: name.to_owned() });
        }
    }
    Ok(values.join(","))
}
