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

use crate::daemon::handlers::{ApiHandler, ApiResponse};
use crate::daemon::routes::Routes;
use crate::daemon::view::Health;
use crate::wire::api::NO_STORE;
use base::http::guard::{Guard, right_for};
use base::{go_path, metrics};

/// Time limit for the return of the store: less than the timeout of `fleetctl` and more than an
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
    match ready_handler(current).await {
        Some(handler) => routes.call(handler, request).await,
        None => ApiResponse::error(503, NO_STORE).into_response(),
    }
}

/// Returns the address for a path with `//`, `.` or `..` inside.
fn clean_location(uri: &Uri) -> Option<String> {
    let clean = go_path::clean(uri.path());
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    (clean.trim_matches('/') != uri.path().trim_matches('/')).then(|| format!("{clean}{query}"))
}

/// Waits until a handler is ready and the store is available.
async fn ready_handler(mut current: CurrentHandler) -> Option<Arc<ApiHandler>> {
    let waiting = async move {
        let handler = current.wait_for(Option::is_some).await.ok()?.clone()?;
        let mut health = handler.view().health();
        let live = health.wait_for(Health::live).await.is_ok();
        live.then_some(handler)
    };
    tokio::time::timeout(STORE_WAIT, waiting).await.ok().flatten()
}
