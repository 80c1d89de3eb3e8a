//! Forwards a gRPC call to a member without reading its messages.

use axum::body::Body;
use axum::response::Response;
use http::Request;
use hyper::body::Incoming;

use crate::grpc_proxy::service::Proxy;

impl Proxy {
    /// Returns the response of a member.
    pub(super) async fn forward(&self, request: Request<Incoming>) -> Response {
        let request = request.map(tonic::body::Body::new);
        let response = self.client.call_once(|services| async move {
            services.forward(request).await.map(tonic::Response::new)
        });
        match response.await {
            Ok(response) => response.map(Body::new),
            Err(error) => self.failed(error).into_http(),
        }
    }
}
