//! The v2 API: keys, members and statistics below `/v2`.
//!
//! ```text
//!  Service ─┬─▶ keys ─▶ params ─▶ form: requests from query and body ─┐
//!           ├─▶ auth, members                                         ├─▶ consensus::Member
//!           └─▶ stats ────────────────────────────────────────────────┘
//! ```
//! Source: bodies and headers recorded from etcd 3.4.23, in `testbed/golden/etcd-v2.txt`.
//!
//! **Not here:** the pages beside the API, such as `/health` and `/metrics`.

mod auth;
pub(super) mod form;
pub(super) mod keys;
pub mod members;
pub mod params;
pub(super) mod stats;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use http::{Method, Request};
use tokio_util::sync::CancellationToken;

use crate::consensus::Member;
use crate::server::claims::Claim;
pub use crate::server::claims::V2Passwords;
use crate::server::response::{not_found, set_cluster};
pub(super) use crate::server::v2::auth::denied;
pub use crate::server::v2::stats::go_duration;
use base::clock::Clock;
use base::net::tls::RoleHolder;

/// The v2 API of one member.
#[derive(Debug, Clone)]
pub struct Service {
    /// The member that serves.
    pub member: Member,
    /// Clock for the remaining time of keys.
    pub clock: Arc<dyn Clock>,
    /// Timeout for a write or a quorum read: etcd's 5 s and two election timeouts.
    pub deadline: Duration,
    /// Ends watches when the server stops.
    pub stop: CancellationToken,
    /// Check of the users' passwords.
    pub passwords: V2Passwords,
}

impl Service {
    /// Responds to a request for a path below `/v2`. `holder` is its client, unless that has all rights.
    pub(super) async fn respond(
        &self,
        request: Request<Body>,
        holder: Option<&RoleHolder>,
    ) -> Response {
        let path = request.uri().path().to_owned();
        let below = |folder| path.strip_prefix(folder).filter(|rest| is_below(rest));
        if let Some(key) = below(keys::PATH) {
            return self.keys(&params::key_path(key), request, holder).await;
        }
        if let Some(rest) = below("/v2/members") {
            let reads = [Method::GET, Method::HEAD].contains(request.method());
            if !reads && !self.permits_management(Claim::of(&request)).await {
                return denied();
            }
            return members::members(&self.member, rest, request, self.deadline).await;
        }
        if let Some(rest) = below("/v2/auth") {
            let mut response = self.auth(rest, request).await;
            set_cluster(&mut response, self.member.cluster());
            return response;
        }
        let method = request.method();
        if let Some(rest) = path.strip_prefix("/v2/stats") {
            return stats::stats(&self.member, &*self.clock, rest, method);
        }
        if path == "/v2/machines" {
            return members::machines(&self.member, method);
        }
        not_found()
    }
}

/// Returns `true` if `rest`, which follows a prefix such as `/v2/keys`, is empty or begins a new
/// component of the path.
fn is_below(rest: &str) -> bool {
    rest.is_empty() || rest.starts_with('/')
}
