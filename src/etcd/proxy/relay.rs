//! Forwards an HTTP/2 connection request by request, and marks each as that of a proxy's client.
//!
//! Over TLS the member sees the certificate of the proxy. Without the mark, it would take each client
//! for the user of that certificate.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::response::Response;
use http::uri::PathAndQuery;
use http::{Request, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio_util::sync::CancellationToken;

use crate::proxy::forward::{Forwarder, Http2Refusal};
use crate::proxy::headers;
use crate::server::claims;
use crate::server::client_port::is_grpc;
use crate::server::response::{ResponseFuture, not_found};
use base::http::listen;
use base::http::streams::Streams;
use base::limits::HTTP2_STREAMS_MAX;
use base::net::Io;
use base::tasks::Tasks;
use base::url::Origin;

/// Bytes of one response that may wait for a slow client.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;
/// Bytes of all responses that may wait for it. A few streams that are not read hold up no other.
const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;

/// Forwards the requests of `client` to a member, until one of them closes its connection, or `stop`.
pub(super) async fn forward(
    client: Box<dyn Io>,
    (origin, member): (Origin, Box<dyn Io>),
    forwarder: Arc<Forwarder>,
    tasks: Tasks,
    stop: &CancellationToken,
) {
    let mut builder = http2::Builder::new(Streams(tasks));
    builder
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    let (requests, connection) = match builder.handshake(TokioIo::new(member)).await {
        Ok(opened) => opened,
        Err(error) => return tracing::debug!(%error, "forwarded connection failed"),
    };
    let closing = stop.child_token();
    let relay = Relay { origin, requests, forwarder };
    let mut served =
        pin!(listen::http2_connection(client, relay, HTTP2_STREAMS_MAX, closing.clone()));
    tokio::select! {
        biased;
        () = &mut served => return,
        // The client connects again, and gets another member.
        _ = connection => closing.cancel(),
    }
    served.await;
}

/// Handler that sends each request to one member.
#[derive(Debug, Clone)]
struct Relay {
    origin: Origin,
    requests: SendRequest<Incoming>,
    forwarder: Arc<Forwarder>,
}

impl Relay {
    async fn answer(mut self, mut request: Request<Incoming>) -> Response {
        let is_grpc = is_grpc(&request);
        if let Some(refusal) = self.forwarder.refusal(&request).filter(|_| !is_grpc) {
            return refusal;
        }
        let origin = self.forwarder.access.origin(&request);
        let uri = Uri::builder()
            .scheme(self.origin.http_scheme())
            .authority(self.origin.host_header())
            .path_and_query(request.uri().path_and_query().map_or("/", PathAndQuery::as_str));
        let Ok(uri) = uri.build() else { return not_found() };
        *request.uri_mut() = uri;
        claims::mark_proxied(request.headers_mut());
        match self.requests.send_request(request).await {
            Ok(mut response) => {
                headers::limit_origin(response.headers_mut(), origin);
                response.map(Body::new)
            }
            Err(error) => {
                tracing::debug!(%error, "forwarded request failed");
                Http2Refusal::Unavailable.answer(is_grpc)
            }
        }
    }
}

impl tower_service::Service<Request<Incoming>> for Relay {
    type Response = Response;
    type Error = !;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Incoming>) -> Self::Future {
        let relay = self.clone();
        Box::pin(async move { Ok(relay.answer(request).await) })
    }
}
