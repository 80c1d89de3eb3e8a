//! HTTP responses in the formats of etcd: JSON, plain text, and errors with a message.

use std::pin::Pin;

use axum::body::Body;
use axum::response::Response;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use serde_json::json;

/// Number of headers that most responses need.
const HEADERS_USUAL: usize = 12;
pub(super) const JSON: &str = "application/json";
const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
/// Content type of plain text, as Go writes it.
pub(super) const TEXT: &str = "text/plain; charset=utf-8";

/// Future of a response. It never fails, because an error is a response too.
pub(crate) type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response, !>> + Send>>;

/// Creates a response.
pub(super) fn with_body(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Body>,
) -> Response {
    let mut response = empty(status);
    *response.body_mut() = body.into();
    let content_type = HeaderValue::from_static(content_type);
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// Creates a response without a body.
pub fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.headers_mut() = HeaderMap::with_capacity(HEADERS_USUAL);
    *response.status_mut() = status;
    response
}

pub fn json_response(status: StatusCode, body: impl Into<String>) -> Response {
    with_body(status, JSON, body.into())
}

/// Creates a plain text response.
pub fn text(status: StatusCode, body: &str) -> Response {
    with_body(status, TEXT, body.to_owned())
}

/// Creates a plain text error, as Go's HTTP server does.
pub fn text_error(status: StatusCode, body: &str) -> Response {
    let mut response = text(status, body);
    let nosniff = HeaderValue::from_static("nosniff");
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

/// Creates the response for an unknown path.
pub fn not_found() -> Response {
    text_error(StatusCode::NOT_FOUND, "404 page not found\n")
}

/// Creates the response for an unsupported method, with the supported ones in `Allow`.
pub fn not_allowed(allowed: &'static str) -> Response {
    let mut response = text_error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(allowed));
    response
}

/// Responds if the method is the supported one. Refuses any other.
pub(super) fn if_method(
    supported: &'static Method,
    method: &Method,
    respond: impl FnOnce() -> Response,
) -> Response {
    if method == supported { respond() } else { not_allowed(supported.as_str()) }
}

/// Creates an error as a JSON object with a `message`, as all endpoints except the keys do.
pub fn message(status: StatusCode, text: &str) -> Response {
    json_response(status, json!({ "message": text }).to_string())
}

/// Encodes plain data as JSON.
pub(super) fn to_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("plain data always encodes")
}

/// Encodes plain data as JSON, with a newline.
pub(super) fn to_line(value: &impl serde::Serialize) -> String {
    let mut line = to_json(value);
    line.push('\n');
    line
}

/// Adds the header with the cluster's id.
pub(super) fn set_cluster(response: &mut Response, cluster: u64) {
    let id = HeaderValue::try_from(format!("{cluster:x}"));
    response.headers_mut().insert(CLUSTER_ID, id.unwrap_or(HeaderValue::from_static("0")));
}
