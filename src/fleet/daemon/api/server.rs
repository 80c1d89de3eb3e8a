//! HTTP server of the API.
//!
//! Without a store, a request waits a little for its return and then gets status 503.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use http::{StatusCode, Uri, header};
use tokio::sync::watch;

use crate::daemon::api::handlers::{ApiHandler, ApiResponse};
use crate::daemon::api::routes::Routes;
use crate::daemon::view::Health;
use base::http::guard::{Guard, right_for};
use base::net::tls::Right;
use base::{go_path, metrics};
use fleet_api::wire::api::{NO_STORE, READING};

/// Timeout for the return of the store: less than the timeout of `fleetctl` and more than an
/// election takes.
const STORE_WAIT: Duration = Duration::from_secs(2);

/// Present API handler; `None` while the daemon starts or stops.
pub type CurrentHandler = watch::Receiver<Option<Arc<ApiHandler>>>;

/// Returns the router of a port, which passes the requests that `guard` allows to the present handler.
pub fn router(current: CurrentHandler, guard: Guard) -> Router {
    Router::new().fallback(serve).with_state((current, guard, Routes::default()))
}

async fn serve(
    State((current, guard, routes)): State<(CurrentHandler, Guard, Routes)>,
    request: Request,
) -> Response {
    if let Err(refusal) = guard.check(&request, right_for(request.method())) {
        return ApiResponse::error(refusal.status().as_u16(), &refusal.to_string()).into_response();
    }
    if let Some(location) = clean_location(request.uri()) {
        return (StatusCode::MOVED_PERMANENTLY, [(header::LOCATION, location)]).into_response();
    }
    // Metrics matter most while the store is away.
    if request.uri().path() == "/metrics"
        && let Some(handler) = current.borrow().clone()
    {
        return ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], handler.metrics())
            .into_response();
    }

    let may_write = guard.check(&request, Right::Write).is_ok();
    match ready_handler(current).await {
        Ok(handler) if may_write => routes.call(handler, request).await,
        Ok(handler) => masked(routes.call(handler, request).await).await,
        Err(why) => ApiResponse::error(503, why).into_response(),
    }
}

/// Returns a response as a client gets it that may only read.
async fn masked(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    // A handler has made it in memory.
    let body = axum::body::to_bytes(body, usize::MAX).await.unwrap_or_default();
    let mut text = String::from_utf8_lossy(&body).into_owned();

    rpc::wire::masks::mask_json(&mut text);
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, text.into())
}

/// Returns the address for a path with `//`, `.` or `..` inside.
fn clean_location(uri: &Uri) -> Option<String> {
    let clean = go_path::clean(uri.path());
    let query = uri.query().map_or_default(|query| format!("?{query}"));
    (clean.trim_matches('/') != uri.path().trim_matches('/')).then(|| format!("{clean}{query}"))
}

/// Waits until a handler is ready and the store is available.
async fn ready_handler(mut current: CurrentHandler) -> Result<Arc<ApiHandler>, &'static str> {
    let mut why = NO_STORE;
    let waiting = async {
        let handler = current.wait_for(Option::is_some).await.ok()?.clone()?;
        handler.view().want_whole();
        let mut health = handler.view().health();
        let knows_all = |health: &Health| {
            why = if health.live() { READING } else { NO_STORE };
            health.knows_all()
        };
        let is_ready = health.wait_for(knows_all).await.is_ok();
        is_ready.then_some(handler)
    };
    tokio::time::timeout(STORE_WAIT, waiting).await.ok().flatten().ok_or(why)
}
