//! The HTTP servers of the dashboard and the exporter.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use bytes::Bytes;
use http::uri::Authority;
use http::{StatusCode, header};
use subtle::ConstantTimeEq as _;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::charts;
use crate::logs;
use crate::metrics;
use crate::observer::{Observer, Pace};
use crate::overview::Overview;
use base::clock::{Clock as _, SystemClock};
use base::metrics::CONTENT_TYPE;
use base::tasks::Tasks;
use fleet_api::client::history::HistoryClient;
use rpc::calls::Caller;
use update::cli::locksmith::ClusterAccess;

/// Shortest pause after an overview, and the pause for each second that it took. Changes gather meanwhile.
const PAUSE: Duration = Duration::from_millis(50);
const PAUSE_FACTOR: u32 = 3;
/// Time after which a request for a newer overview gets none. The page takes longer silence for our end.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the counts of a balancer. Prometheus waits for ten seconds.
const TOTALS_TIMEOUT: Duration = Duration::from_secs(4);

const JSON: &str = "application/json";
const SCRIPT: &str = "text/javascript; charset=utf-8";
/// Files of the page: path, content type and content.
const FILES: [(&str, &str, &str); 6] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/page.css", "text/css; charset=utf-8", include_str!("page/page.css")),
    ("/page.js", SCRIPT, include_str!("page/page.js")),
    ("/charts.js", SCRIPT, include_str!("page/charts.js")),
    ("/logs.js", SCRIPT, include_str!("page/logs.js")),
    ("/parts.js", SCRIPT, include_str!("page/parts.js")),
];
/// The page may load only its own files, and the browser refuses to take a text for HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// Overview with its number and its JSON. The number is 0 until the store has answered or failed.
#[derive(Debug, Default)]
pub(crate) struct Edition {
    number: u64,
    pub(crate) overview: Overview,
    json: Bytes,
}

pub(crate) type Editions = watch::Receiver<Arc<Edition>>;

/// All that a server knows of its cluster.
#[derive(Debug, Clone)]
pub(crate) struct Cluster {
    editions: Editions,
    caller: Caller,
    history: Arc<HistoryClient>,
}

/// Follows a cluster until `tasks` stop. `site_port` is the port at which the reader reaches its sites, if that differs.
pub(crate) fn follow(
    access: ClusterAccess,
    name: String,
    (pace, site_port): (Pace, Option<u16>),
    tasks: &Tasks,
) -> Cluster {
    let caller = Caller::new(access.members.http.net().clone(), access.members.endpoints.clone());
    let (sender, editions) = watch::channel(Arc::new(Edition::default()));
    let owner = tasks.clone();
    tasks.spawn_until_stopped("overview", async move {
        let mut observer = Observer::start(&Arc::new(access), pace, &owner).await;
        observer.findings.entrances.forwarded = site_port;
        loop {
            let (started, last) = (Instant::now(), sender.borrow().clone());
            let overview = Overview::of(&observer.findings, SystemClock.now());
            if overview != last.overview {
                let number = last.number + 1;
                let json =
                    serde_json::to_vec(&(number, &name, &overview)).unwrap_or_default().into();
                sender.send_replace(Arc::new(Edition { number, overview, json }));
            }
            sleep(PAUSE + started.elapsed() * PAUSE_FACTOR).await;
            observer.changed().await;
        }
    });
    Cluster { editions, history: Arc::new(HistoryClient::new(caller.clone())), caller }
}

/// Returns the routes of the dashboard. Only the files of the page, which have no data, need no token.
pub(crate) fn dashboard(cluster: Cluster, token: String) -> Router {
    let serve = async |State((cluster, token)): State<(Cluster, String)>, request: Request| {
        let mut response = dashboard_response(cluster, &token, request).await;
        for (name, value) in [
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CACHE_CONTROL, "no-store"),
        ] {
            response.headers_mut().insert(name, header::HeaderValue::from_static(value));
        }
        response
    };
    Router::new().fallback_service(get(serve).with_state((cluster, token)))
}

async fn dashboard_response(
    Cluster { mut editions, caller, history }: Cluster,
    token: &str,
    request: Request,
) -> Response {
    let head = request.into_parts().0;
    if !host(&head).is_some_and(|host| is_loopback(&host)) {
        return foreign_host();
    }
    if let Some((_, kind, content)) = FILES.iter().find(|(path, ..)| *path == head.uri.path()) {
        return typed(kind, *content);
    }
    let shown = head.headers.get(header::AUTHORIZATION).map_or(&[][..], |value| value.as_bytes());
    if !bool::from(shown.ct_eq(format!("Bearer {token}").as_bytes())) {
        return (StatusCode::UNAUTHORIZED, "open the URL that `corebox dashboard` has printed\n")
            .into_response();
    }

    let query = head.uri.query().unwrap_or_default();
    let parameters: BTreeMap<_, _> =
        form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    let number = |name: &str| parameters.get(name).and_then(|text| text.parse::<u64>().ok());
    if let Some(seconds) = number("seconds").filter(|_| head.uri.path() == "/charts") {
        let edition = editions.borrow().clone();
        let charts = charts::read(&history, &edition.overview, seconds).await;
        return typed(JSON, serde_json::to_vec(&charts).unwrap_or_default());
    }
    if let Some(name) = head.uri.path().strip_prefix("/logs/") {
        let body = logs::read(caller, editions, name, &parameters).ok_or(StatusCode::NOT_FOUND);
        return body
            .map(|body| ([(header::CONTENT_TYPE, "application/x-ndjson")], body))
            .into_response();
    }
    if head.uri.path() != "/overview" {
        return StatusCode::NOT_FOUND.into_response();
    }
    let seen = number("after").unwrap_or(0);
    let newer = editions.wait_for(|edition| edition.number > seen);
    match timeout(POLL_TIMEOUT, newer).await {
        Ok(Ok(edition)) => typed(JSON, edition.json.clone()),
        Ok(Err(_)) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        Err(_) => StatusCode::NO_CONTENT.into_response(),
    }
}

/// Returns the routes of the exporter that listens at an address.
pub(crate) fn exporter(cluster: Cluster, at: SocketAddr) -> Router {
    let serve = async move |State(Cluster { mut editions, history, .. }): State<Cluster>,
                            request: Request| {
        let head = request.into_parts().0;
        let Some(host) = host(&head).filter(|host| !at.ip().is_loopback() || is_loopback(host))
        else {
            return foreign_host();
        };
        let first = timeout(POLL_TIMEOUT, editions.wait_for(|edition| edition.number > 0)).await;
        let Some(edition) = first.ok().and_then(|it| Some(it.ok()?.clone())) else {
            return StatusCode::SERVICE_UNAVAILABLE.into_response();
        };
        exported(&edition.overview, &history, head.uri.path(), host.as_str()).await
    };
    Router::new().fallback_service(get(serve).with_state(cluster))
}

async fn exported(overview: &Overview, history: &HistoryClient, path: &str, own: &str) -> Response {
    let id = path.strip_prefix(metrics::MACHINES);
    let machine = overview.machines.iter().find(|machine| Some(&*machine.id) == id);
    match (path, machine) {
        // Prometheus keeps its targets after an error, and would drop them for a shorter list.
        ("/targets", _)
            if overview.members.is_empty()
                || (overview.outage.is_some() && overview.machines.is_empty()) =>
        {
            StatusCode::SERVICE_UNAVAILABLE.into_response()
        }
        ("/targets", _) => typed(JSON, metrics::targets(overview, own).to_string()),
        ("/metrics", _) => typed(CONTENT_TYPE, metrics::of_cluster(overview)),
        (_, Some(_)) if overview.outage.is_some() => typed(CONTENT_TYPE, ""),
        (_, Some(machine)) => {
            let mut text = metrics::of_machine(machine);
            if machine.has_history
                && machine.daemons.contains_key("vulcand")
                && let Ok(Ok(totals)) = timeout(TOTALS_TIMEOUT, history.totals(&machine.id)).await
            {
                text += &metrics::of_routes(&totals);
            }
            typed(CONTENT_TYPE, text)
        }
        (_, None) => (StatusCode::NOT_FOUND, "see /targets and /metrics\n").into_response(),
    }
}

fn typed(kind: &'static str, content: impl Into<Bytes>) -> Response {
    ([(header::CONTENT_TYPE, kind)], content.into()).into_response()
}

fn host(head: &http::request::Parts) -> Option<Authority> {
    head.headers.get(header::HOST)?.to_str().ok()?.parse().ok()
}

/// Returns `false` for any DNS name, since a foreign page could lead its own to loopback. The port may be a tunnel's.
fn is_loopback(host: &Authority) -> bool {
    let address = host.host().trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    host.host() == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

fn foreign_host() -> Response {
    (StatusCode::MISDIRECTED_REQUEST, "use 127.0.0.1 or localhost in the URL\n").into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn prometheus_keeps_its_targets_while_none_are_known() {
        let history =
            HistoryClient::new(Caller::new(Arc::new(base::net::MemoryNet::default()), Vec::new()));
        let answer = exported(&Overview::default(), &history, "/targets", "127.0.0.1:1").await;
        assert_eq!(answer.status(), StatusCode::SERVICE_UNAVAILABLE);
    }
}
