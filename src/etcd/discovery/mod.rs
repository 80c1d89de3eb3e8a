//! Discovery service: provides URLs at which the members of a new etcd cluster find each other.
//!
//! `/new?size=N` creates a token. `/TOKEN…` is the key `/_etcd/registry/TOKEN…` of a single-member
//! store inside this process. This is the service side of etcd's "Discovery service protocol".

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::any;
use http::{Request, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use tokio_util::sync::CancellationToken;

use crate::consensus::identity::{Cluster, ClusterError, MEMBERS_MAX};
use crate::consensus::member::StartError;
use crate::consensus::{Member, Options, Seams};
use crate::server::access::Access;
use crate::server::client_port::v2_router;
use crate::server::response::text;
use crate::server::v2::{Service, V2Passwords};
use base::exit::Hint;
use base::http::guard::{Guard, PortSettings};
use base::http::listen;
use base::limits::STOP_GRACE;
use base::net::Address;
use base::net::tls::Right;
use base::random::Random;
use base::tasks::Tasks;
use store::{Command, Expect, Outcome, Put};

/// Timeout for a write or a quorum read.
const TIMEOUT: Duration = Duration::from_secs(7);
/// Default cluster size.
const SIZE: usize = 3;
/// Random bytes in a token.
const TOKEN_BYTES: usize = 16;

#[derive(Debug, Clone)]
pub struct Config {
    pub listen: Address,
    /// Base of the published URLs, such as `http://10.0.0.1:8087`.
    pub public_url: String,
    /// Data directory of the store.
    pub data_dir: PathBuf,
    /// Access to the URLs for new clusters.
    pub port: PortSettings,
}

#[derive(Debug, thiserror::Error)]
pub enum DiscoveryServiceError {
    #[error("cannot listen on {address}")]
    Listen { address: Address, source: std::io::Error },
    #[error("cannot protect {address}")]
    Port { address: Address, source: std::io::Error },
    /// Other machines reach the port, it is not for anybody, and no clients are named.
    #[error("anybody who reaches {address} could make URLs for clusters, and fill this disk")]
    Closed { address: Address },
    #[error("cannot use `{}`", path.display())]
    DataDir { path: PathBuf, source: std::io::Error },
    #[error("cannot make the store inside")]
    Cluster { source: ClusterError },
    #[error(transparent)]
    Start(#[from] StartError),
}

impl Hint for DiscoveryServiceError {
    fn hint(&self) -> Option<String> {
        let hint = match self {
            Self::Listen { .. } => {
                "stop the other program, or choose another address with `discovery --addr`"
            }
            Self::DataDir { .. } => {
                "stop the other process, or choose another directory with `discovery --data-dir`"
            }
            Self::Closed { .. } => {
                "name the clients with `discovery --clients` or `discovery --trusted-ca-file`, or accept \
                 this with `discovery --listen-to-anybody`"
            }
            Self::Start(error) => return error.hint(),
            Self::Cluster { .. } | Self::Port { .. } => return None,
        };
        Some(hint.to_owned())
    }
}

#[derive(Debug, Clone)]
struct Registry {
    member: Member,
    keys: Router,
    public_url: String,
    random: Arc<Random>,
    guard: Guard,
}

/// Runs the service until `stop`. Calls `serving` with the address once it is open.
pub async fn run(
    config: Config,
    seams: Seams,
    serving: impl FnOnce(&Address),
    stop: CancellationToken,
) -> Result<(), DiscoveryServiceError> {
    let data_dir =
        |source| DiscoveryServiceError::DataDir { path: config.data_dir.clone(), source };
    seams.disk.create_folder(&config.data_dir).map_err(data_dir)?;
    let _lock = seams.disk.lock(&config.data_dir.join("lock")).map_err(data_dir)?;
    let address = config.listen.clone();
    let incoming = seams.net.bind(&config.listen).await;
    let incoming = incoming
        .map_err(|source| DiscoveryServiceError::Listen { address: address.clone(), source })?;
    let (incoming, guard) = config
        .port
        .open(incoming)
        .map_err(|source| DiscoveryServiceError::Port { address: address.clone(), source })?;
    if matches!(guard, Guard::Closed) {
        return Err(DiscoveryServiceError::Closed { address });
    }
    let danger = "make URLs for clusters, and fill this disk";
    let _warning = config.port.warn_if_open(&guard, &incoming.local(), "discovery", danger);
    // A single member has no peers, so its peer URL is never used.
    let cluster = Cluster::parse("discovery=http://localhost:1", "discovery");
    let cluster = cluster.map_err(|source| DiscoveryServiceError::Cluster { source })?;
    let id = cluster.named("discovery").unwrap_or_default();
    let member = Member::start(Options::new(id, cluster, config.data_dir), seams.clone()).await?;
    let tasks = Tasks::default();
    let service = Service {
        member: member.clone(),
        clock: member.clock(),
        deadline: TIMEOUT,
        stop: tasks.stopping(),
        passwords: V2Passwords::default(),
    };
    let registry = Registry {
        member: member.clone(),
        keys: v2_router(service, Access::default()),
        public_url: config.public_url.trim_end_matches('/').to_owned(),
        random: seams.random,
        guard,
    };
    serving(&incoming.local());
    listen::serve(incoming, router(registry), &tasks);
    stop.cancelled().await;
    let drained = tasks.drain(STOP_GRACE / 2).await;
    let stopped = member.stop(STOP_GRACE / 2).await;
    for late in [drained, stopped].into_iter().filter_map(Result::err) {
        tracing::warn!("{late}");
    }
    Ok(())
}

fn router(registry: Registry) -> Router {
    let page = |page: &'static str| any(move || async move { text(StatusCode::OK, page) });
    Router::new()
        .route("/", page("Get a URL for a new cluster: /new?size=3\n"))
        .route("/robots.txt", page("User-agent: *\nDisallow: /\n"))
        .route("/new", any(new_cluster))
        .route("/health", any(health))
        .fallback(keys_of_cluster)
        .with_state(registry)
}

async fn new_cluster(State(registry): State<Registry>, request: Request<Body>) -> Response {
    match registry.guard.check(&request, Right::Write) {
        Ok(()) => registry.create(request.uri().query().unwrap_or_default()).await,
        Err(refusal) => text(refusal.status(), &format!("{refusal}\n")),
    }
}

async fn health(State(registry): State<Registry>, request: Request<Body>) -> Response {
    registry.pass(request, "/health").await
}

/// Serves the keys of a cluster to all who know its token: etcd members show nothing else.
async fn keys_of_cluster(State(registry): State<Registry>, request: Request<Body>) -> Response {
    let path = request.uri().path();
    if !is_token(path) {
        return text(StatusCode::NOT_FOUND, "404 page not found\n");
    }
    let path = format!("/v2/keys/_etcd/registry{path}");
    registry.pass(request, &path).await
}

/// Returns `true` if a path leads to a token or below it. Other keys are not accessible.
fn is_token(path: &str) -> bool {
    // The store decodes the path, and follows each `..` in it.
    let path = percent_decode_str(path).decode_utf8_lossy();
    let mut segments = path.trim_start_matches('/').split('/');
    let token = segments.next().unwrap_or_default();
    token.len() == 2 * TOKEN_BYTES
        && token.bytes().all(|byte| byte.is_ascii_hexdigit())
        && segments.all(|segment| segment != "..")
}

/// Parses the cluster size of a query. An invalid size is returned as the error.
fn size(query: &str) -> Result<usize, String> {
    let given = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "size");
    let Some((_, given)) = given else { return Ok(SIZE) };
    let parsed = given.parse().ok().filter(|size| (1..=MEMBERS_MAX).contains(size));
    parsed.ok_or_else(|| given.into_owned())
}

impl Registry {
    async fn create(&self, query: &str) -> Response {
        let size = match size(query) {
            Ok(size) => size,
            Err(given) => {
                let message = format!("`size={given}` is not a number from 1 to {MEMBERS_MAX}\n");
                return text(StatusCode::BAD_REQUEST, &message);
            }
        };
        let token = self.random.hex(TOKEN_BYTES);
        let put = Command::Put(Put {
            path: format!("/_etcd/registry/{token}/_config/size"),
            value: size.to_string(),
            dir: false,
            ttl: None,
            expect: Expect::Absent,
            refresh: false,
        });
        let outcomes = self.member.propose(vec![put], TIMEOUT).await.unwrap_or_default();
        if let Some(Outcome::Event(_)) = outcomes.first() {
            text(StatusCode::OK, &format!("{}/{token}", self.public_url))
        } else {
            text(StatusCode::BAD_REQUEST, "Unable to generate token\n")
        }
    }

    /// Forwards a request to the store under another path.
    async fn pass(&self, mut request: Request<Body>, path: &str) -> Response {
        let query = request.uri().query().map_or_default(|query| format!("?{query}"));
        let Ok(uri) = format!("{path}{query}").parse::<Uri>() else {
            return text(StatusCode::BAD_REQUEST, "this path cannot be a key\n");
        };
        *request.uri_mut() = uri;
        let mut keys = self.keys.clone();
        match tower_service::Service::call(&mut keys, request).await {
            Ok(response) => response,
            Err(never) => match never {},
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_token_paths_are_accessible() {
        assert!(is_token("/0123456789abcdef0123456789abcdef"));
        assert!(is_token("/0123456789abcdef0123456789abcdef/_config/size"));
        assert!(!is_token("/v2/keys"));
        assert!(!is_token("/0123"));
        for above in ["..", "%2e%2E", "a%2f..%2f.."] {
            assert!(!is_token(&format!("/0123456789abcdef0123456789abcdef/{above}")), "{above}");
        }
    }

    #[test]
    fn size_must_suit_a_cluster() {
        assert_eq!(size(""), Ok(3));
        assert_eq!(size("size=5"), Ok(5));
        for bad in ["0", "10", "x", "-1", ""] {
            assert_eq!(size(&format!("size={bad}")), Err(bad.to_owned()));
        }
    }
}
