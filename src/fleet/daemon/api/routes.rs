//! Paths and methods of the HTTP API.

use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::{FromRequest, Path, Request};
use axum::handler::Handler;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any};
use axum::{Extension, RequestExt as _, Router};
use http::{HeaderValue, StatusCode, Uri, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tower_service::Service as _;

use crate::daemon::api::discovery;
use crate::daemon::api::handlers::{ApiHandler, ApiRequest, ApiResponse, bad_request};
use base::limits::REQUEST_BYTES_MAX;

/// Value of the `Server` header.
const SERVER: &str = "fleetd/1.0.0";

#[derive(Debug, Clone)]
pub struct Routes(Router);

/// Request with the handler that serves it.
struct Call {
    api: Arc<ApiHandler>,
    /// Name of a unit in the path; empty if the route has none.
    name: String,
    request: ApiRequest,
}

impl Default for Routes {
    fn default() -> Self {
        let unit = get(async |call: Call| call.api.unit(&call.name))
            .put(async |call: Call| call.api.put_unit(&call.name, &call.request).await)
            .delete(async |call: Call| call.api.destroy(&call.name).await);
        let machines = get(async |call: Call| call.api.machines(&call.request))
            .patch(async |call: Call| call.api.patch_machines(&call.request).await);
        let rebalance = get(async |call: Call| call.api.rebalance_status())
            .post(async |call: Call| call.api.rebalance().await);
        let service = get(async |call: Call| call.api.service(&call.name))
            .put(async |call: Call| call.api.deploy(&call.name, &call.request).await)
            .post(async |call: Call| call.api.change_service(&call.name, &call.request).await);
        let data = any(not_allowed)
            .put(async |call: Call| call.api.choose_copy(&call.name, &call.request).await)
            .delete(async |call: Call| call.api.forget_data(&call.name, &call.request).await);
        let lock = any(not_allowed)
            .put(async |call: Call| call.api.lock(&call.name, &call.request).await)
            .delete(async |call: Call| call.api.unlock(&call.name, &call.request).await);
        let image = any(not_allowed)
            .put(async |call: Call| call.api.pin_image(&call.name, &call.request).await);
        let check = any(not_allowed).post(async |call: Call| call.api.check(&call.request).await);
        let stack = get(async |call: Call| call.api.stack(&call.name))
            .put(async |call: Call| call.api.commit(&call.name, &call.request).await)
            .post(async |call: Call| call.api.cancel_release(&call.name, &call.request).await)
            .delete(async |call: Call| call.api.forget_stack(&call.name).await);
        let history = get(async |call: Call| call.api.stack_history(&call.name).await);
        let texts = get(async |call: Call| call.api.released_unit(&call.name, &call.request).await)
            .post(async |call: Call| call.api.store_text(&call.name, &call.request).await);
        let only_get = async || bad_request("only GET is supported here");
        let document = async || ApiResponse::json(&discovery::document());
        let resources = Router::new()
            .route("/", any(not_allowed))
            .route("/units", get(async |call: Call| call.api.units(&call.request)))
            .route("/units/{name}", unit)
            .route("/state", get(async |call: Call| call.api.states(&call.request)))
            .route("/state/{name}", get(async |call: Call| call.api.state(&call.name)))
            .route("/machines", machines)
            .route("/conditions", get(async |call: Call| call.api.conditions()))
            .route("/placement/{name}", get(async |call: Call| call.api.placement(&call.name)))
            .route("/rebalance", rebalance)
            .route("/services", get(async |call: Call| call.api.services(&call.request)))
            .route("/services/{name}", service)
            .route("/stacks", get(async |call: Call| call.api.stacks()))
            .route("/stacks/{name}", stack)
            .route("/stacks/{name}/history", history)
            .route("/stacks/{name}/texts", texts)
            .route("/data", get(async |call: Call| call.api.data(&call.request)))
            .route("/data/{name}", data)
            .route("/locks/{name}", lock)
            .route("/images/{name}", image)
            .route("/check", check)
            .route("/discovery", any(only_get).head(only_get).get(document));
        let root = async || ApiResponse::error(405, "only resources below /fleet/v1 are served");
        let router = Router::new()
            .route("/", any(root))
            .nest("/fleet/v1", resources.clone())
            .nest("/v1-alpha", resources)
            .fallback(async || ApiResponse::error(404, "there is nothing at this path"));
        Self(router)
    }
}

impl Routes {
    /// Passes a request to its method of `api`.
    pub async fn call(&self, api: Arc<ApiHandler>, mut request: Request) -> Response {
        if let Ok(uri) = normal_target(request.uri()).parse() {
            *request.uri_mut() = uri;
        }
        request.extensions_mut().insert(api);
        let Ok(response) = self.0.clone().call(request).await;
        response
    }
}

/// Returns a path with its query, in the one spelling that the routes match. fleet decodes a path before it
/// splits it. An endpoint that ends with a slash gives a path that begins with two.
fn normal_target(uri: &Uri) -> String {
    const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-');
    let path = percent_decode_str(uri.path()).decode_utf8_lossy();
    let path = utf8_percent_encode(path.trim_start_matches('/'), ENCODED);
    format!("/{path}?{}", uri.query().unwrap_or_default())
}

/// Returns a route for `GET`. Methods that are not added get an error in JSON, `HEAD` too.
fn get<T: 'static>(handler: impl Handler<T, ()>) -> MethodRouter {
    any(not_allowed).head(not_allowed).get(handler)
}

async fn not_allowed() -> ApiResponse {
    ApiResponse::error(405, "this method is not supported here")
}

impl FromRequest<()> for Call {
    type Rejection = ApiResponse;

    async fn from_request(mut request: Request, (): &()) -> Result<Self, ApiResponse> {
        let Ok(Extension(api)) = request.extract_parts().await else {
            return Err(ApiResponse::error(500, "the request has no handler"));
        };
        let name: Option<Path<String>> = request.extract_parts().await.unwrap_or_default();
        let (head, body) = request.into_parts();
        let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
        let query = query.into_owned().collect();
        let types = head.headers.get_all(header::CONTENT_TYPE).iter();
        let content_types =
            types.map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()).collect();
        let body = to_bytes(body, REQUEST_BYTES_MAX).await.map_err(|_| {
            let why = format!("the body is over {REQUEST_BYTES_MAX} bytes, or broke off");
            ApiResponse::error(413, &why)
        })?;
        let request = ApiRequest { query, content_types, body: body.to_vec() };
        Ok(Self { api, name: name.map_or_default(|name| name.0), request })
    }
}

impl IntoResponse for ApiResponse {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::empty());
        *response.status_mut() =
            StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let headers = response.headers_mut();
        headers.insert(header::SERVER, HeaderValue::from_static(SERVER));
        if self.body.is_some() || self.status == 204 {
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        }
        if let Some(body) = self.body {
            *response.body_mut() = Body::from(body);
        }
        response
    }
}
