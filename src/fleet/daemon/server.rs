//! HTTP server of the API.
//!
//! Without a store, a request waits a little for its return and then gets status 503.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use http::{HeaderValue, StatusCode, Uri, header};
use percent_encoding::percent_decode_str;
use tokio::sync::watch;

use crate::daemon::handlers::{ApiHandler, ApiRequest, ApiResponse};
use crate::daemon::view::Health;
use crate::wire::api::NO_STORE;
use base::http::guard::{Guard, right_for};
use base::limits::REQUEST_BYTES_MAX;
use base::{go_path, metrics};

/// Time limit for the return of the store: less than the timeout of `fleetctl` and more than an
/// election takes.
const STORE_WAIT: Duration = Duration::from_secs(2);

/// Value of the `Server` header.
const SERVER: &str = concat!("fleetd/", "1.0.0");

/// Present API handler; `None` while the daemon starts or stops.
pub type CurrentHandler = watch::Receiver<Option<Arc<ApiHandler>>>;

/// Returns the router of a port, which passes the requests that `guard` allows to the present handler.
pub fn router(current: CurrentHandler, guard: Guard) -> Router {
    Router::new().fallback(serve).with_state((current, guard))
}

async fn serve(
    State((current, guard)): State<(CurrentHandler, Guard)>,
    request: Request,
) -> Response {
    if let Err(refusal) = guard.check(&request, right_for(request.method())) {
        return write(ApiResponse::error(refusal.status().as_u16(), &refusal.to_string()));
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
    let api_response = match (read(request).await, ready_handler(current).await) {
        (Err(refusal), _) => refusal,
        (Ok(_), None) => ApiResponse::error(503, NO_STORE),
        (Ok(api_request), Some(handler)) => handler.handle(&api_request).await,
    };
    write(api_response)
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

async fn read(request: Request) -> Result<ApiRequest, ApiResponse> {
    let (head, body) = request.into_parts();
    let path =
        decoded(head.uri.path()).trim_start_matches('/').split('/').map(str::to_owned).collect();
    let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let query = query.into_owned().collect();
    let types = head.headers.get_all(header::CONTENT_TYPE).iter();
    let content_types =
        types.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).collect();
    let method = head.method.to_string();
    let body = to_bytes(body, REQUEST_BYTES_MAX).await.map_err(|_| {
        ApiResponse::error(
            413,
            &format!("the body is over {REQUEST_BYTES_MAX} bytes, or broke off"),
        )
    })?;
    Ok(ApiRequest { method, path, query, content_types, body: body.to_vec() })
}

fn decoded(part: &str) -> String {
    percent_decode_str(part).decode_utf8_lossy().into_owned()
}

fn write(api_response: ApiResponse) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() =
        StatusCode::from_u16(api_response.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(header::SERVER, HeaderValue::from_static(SERVER));
    if let Some(body) = api_response.body {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        *response.body_mut() = Body::from(body);
    }
    response
}
