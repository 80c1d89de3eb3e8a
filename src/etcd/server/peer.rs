//! The peer port: frames between members, and the HTTP endpoints that old etcd proxies request.

use std::time::Duration;

use axum::Router;
use axum::routing::get;
use http::StatusCode;
use tokio_util::sync::CancellationToken;

use crate::consensus::Member;
use crate::consensus::frames::MAGIC;
use crate::server::response::{json_response, set_cluster};
use crate::server::v2::members::peer_port_list;
use crate::server::{hash_kv, version};
use base::http::listen::ConnectionLimit;
use base::http::{listen, protocol};
use base::net::{Incoming, Io};
use base::tasks::Tasks;

/// Timeout for the first bytes of a connection, which show its protocol.
const DETECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves both protocols on `incoming` until the tasks stop.
pub fn serve(incoming: Box<dyn Incoming>, member: &Member, tasks: &Tasks) {
    serve_with(incoming, member, Router::new(), tasks);
}

/// Like [`serve`], with `more` endpoints.
pub fn serve_with(incoming: Box<dyn Incoming>, member: &Member, more: Router, tasks: &Tasks) {
    let member = member.clone();
    let router = router(member.clone()).merge(more);
    listen::accept(incoming, &ConnectionLimit::default(), tasks, move |(io, _from), stop| {
        let (member, router) = (member.clone(), router.clone());
        async move { serve_connection(io, &member, router, stop).await }
    });
}

fn router(member: Member) -> Router {
    let hash_member = member.clone();
    let version = || async { json_response(StatusCode::OK, version::json()) };
    let members = move || {
        let mut response = json_response(StatusCode::OK, peer_port_list(&member));
        set_cluster(&mut response, member.cluster());
        async { response }
    };
    let hash = move |request| hash_kv::respond(hash_member.clone(), request);
    Router::new()
        .route("/version", get(version))
        .route("/members", get(members))
        .route(hash_kv::PATH, get(hash))
}

/// Detects the protocol of a connection and serves it.
async fn serve_connection(
    io: Box<dyn Io>,
    member: &Member,
    router: Router,
    stop: CancellationToken,
) {
    match protocol::read_prefix(io, DETECT_TIMEOUT, &stop).await {
        Some((prefix, io)) if &prefix == MAGIC => member.serve_peer(io),
        Some((prefix, io)) => {
            listen::http1_connection(protocol::with_prefix(prefix, io), router, stop).await;
        }
        None => {}
    }
}
