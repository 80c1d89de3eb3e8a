//! The v3 API of the store: etcd's services over gRPC.
//!
//! ```text
//!  gRPC ─▶ calls ─────────▶ kv, lease, watch, cluster, maintenance ─▶ consensus::Member
//!  JSON ─▶ gateway ─▶ calls   ▲    └─ refused ─▶ errors: etcd's texts and codes
//!            lock, election ─▶ caller
//! ```
//! A write goes through the log, from any member. A read waits for a confirmation of the leader,
//! unless it is serializable.
//!
//! With users and roles, `identity` finds out who calls, and `auth` manages them.

pub mod alarm;
mod auth;
mod call_metrics;
mod caller;
pub(super) mod calls;
pub mod cluster;
mod complete_messages;
pub mod deletions;
mod election;
pub mod errors;
mod frames;
pub(super) mod gateway;
mod health;
mod identity;
mod json_objects;
mod jwt;
pub mod kv;
mod leader;
pub mod lease;
mod limits;
mod lock;
pub mod maintenance;
mod queue;
pub mod range_body;
mod snapshot;
#[cfg(test)]
pub(crate) mod tests;
mod unary;
mod users;
pub mod watch;
mod watches;
pub(super) mod websocket;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::Stream;
use tokio_util::sync::CancellationToken;

use crate::consensus::Member;
use crate::server::claims::Claim;
use crate::server::v3::deletions::Deletions;
pub use crate::server::v3::gateway::ROUTES as JSON_ROUTES;
pub use crate::server::v3::identity::Identity;
pub use crate::server::v3::jwt::{JwtError, JwtKeys};
pub use crate::server::v3::limits::Limits;
use crate::server::v3::range_body::Readers;
pub use crate::server::v3::users::{TokenKind, Users};
use base::net::tls::RoleHolder;
use base::random::Random;
use rpc::wire::v3::etcdserverpb as pb;

/// Header with the API version of a client.
const CLIENT_VERSION: http::HeaderName = http::HeaderName::from_static("client-api-version");

/// All services, as one caller may use them.
#[derive(Debug, Clone)]
pub struct Service {
    shared: Arc<Shared>,
    /// Identity of the caller.
    identity: Identity,
    /// Claim of the caller, while only the v2 API has users.
    claim: Claim,
    /// The caller's role, unless it has all rights.
    holder: Option<Arc<RoleHolder>>,
}

impl std::ops::Deref for Service {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

/// State that the services share for all callers.
#[derive(Debug)]
pub struct Shared {
    /// The member that serves.
    pub member: Member,
    /// Source of lease ids.
    pub random: Arc<Random>,
    /// Timeout for a write or a linearizable read.
    pub deadline: Duration,
    /// Election timeout. The shortest lease lives one and a half times as long.
    pub election: Duration,
    /// Ends streams when the server stops.
    pub stop: CancellationToken,
    /// Deletions for which clients wait in the queue of a lock or an election.
    pub deletions: Deletions,
    /// Long responses that are being sent. [`Readers::watch`] limits their use of memory.
    pub readers: Arc<Readers>,
    /// Settings for passwords and tokens.
    pub users: Users,
    pub limits: Limits,
}

/// Stream of responses.
pub(crate) type Responses<T> = Pin<Box<dyn Stream<Item = Result<T, tonic::Status>> + Send>>;

impl Service {
    /// Creates the services for callers without an identity.
    pub fn new(shared: Shared) -> Self {
        Self {
            shared: Arc::new(shared),
            identity: Identity::default(),
            claim: Claim::Nobody,
            holder: None,
        }
    }

    /// Creates a response header with a revision of the store.
    #[expect(clippy::unnecessary_wraps, reason = "messages have an optional header")]
    fn header(&self, revision: i64) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader {
            cluster_id: self.member.cluster(),
            member_id: self.member.id(),
            revision,
            raft_term: self.member.term(),
        })
    }

    /// Creates a response header with the current revision of the store.
    fn header_now(&self) -> Option<pb::ResponseHeader> {
        self.header(self.member.read(|machine| machine.keys_v3.now().revision()))
    }

    fn store_snapshot(&self) -> store::mvcc::Snapshot {
        self.member.read(|machine| machine.keys_v3.snapshot())
    }

    /// Waits until a local read is linearizable.
    async fn read_barrier(&self) -> Result<(), tonic::Status> {
        self.member.barrier(self.deadline).await.map_err(|_| errors::timed_out())
    }
}
