//! Calls that require a leader. They wait as long as an election may take, and streams end after a
//! longer time without a leader.
//!
//! ```text
//!  no leader ─▶ wait ─┬─ elected ───────▶ the call continues
//!                     └─ 3 elections ───▶ `etcdserver: no leader`
//! ```
//! A client that is refused at once retries at once, about a thousand times per second.

use std::time::Duration;

use http::{HeaderMap, HeaderName};
use tonic::Status;

use crate::server::v3::{Service, errors};

/// Header of calls that require a leader.
const REQUIRE_LEADER: HeaderName = HeaderName::from_static("hasleader");
/// Number of election timeouts without a leader after which streams that require one end, as in
/// etcd. A new call waits as long.
const ELECTIONS_WITHOUT_LEADER: u32 = 3;
/// Time between two checks for a leader while a call waits.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns `true` if a client requires a leader.
pub(super) fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get(REQUIRE_LEADER).is_some_and(|value| value == "true")
}

impl Service {
    /// Waits for a leader, as long as an election may take.
    pub(super) async fn leader_found(&self) -> Result<(), Status> {
        let elected = async {
            while !self.member.has_leader() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = self.stop.cancelled() => Err(errors::stopped()),
            found = tokio::time::timeout(self.election * ELECTIONS_WITHOUT_LEADER, elected) => {
                found.map_err(|_| errors::no_leader())
            }
        }
    }

    /// Waits until the leader has been missing for so long that the client should use another
    /// member. Never returns if the client does not require a leader.
    pub(super) async fn leader_lost(self, required: bool) {
        if !required {
            return std::future::pending().await;
        }
        let mut missed = 0;
        while missed < ELECTIONS_WITHOUT_LEADER {
            tokio::time::sleep(self.election).await;
            missed = if self.member.has_leader() { 0 } else { missed + 1 };
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use http::Request;
    use tokio::time::Instant;

    use super::*;
    use crate::server::v3::calls::GrpcRouter;
    use crate::server::v3::tests::TestCluster;

    const LATE: Duration = Duration::from_secs(1);

    /// Calls `Status` with a required leader, although any member can respond. Returns the gRPC
    /// code of an error.
    async fn status(service: &Service) -> Option<String> {
        let request = Request::post("/etcdserverpb.Maintenance/Status")
            .header("content-type", "application/grpc")
            .header(REQUIRE_LEADER, "true")
            .body(Body::from(&[0; 5][..]));
        let grpc = GrpcRouter::new(service.clone().into());
        let Ok(response) = grpc.call(request.unwrap()).await;
        let code = response.headers().get("grpc-status")?;
        Some(code.to_str().unwrap().to_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn calls_wait_for_an_election() {
        let cluster = TestCluster::new(&["a", "b", "c"]);
        let one = cluster.start("a").await;
        let started = Instant::now();
        let others = async {
            tokio::time::sleep(LATE).await;
            cluster.start("b").await
        };
        let (code, _other) = tokio::join!(status(&one), others);
        assert_eq!(code, None, "it was refused");
        assert!(started.elapsed() >= LATE);
    }

    #[tokio::test(start_paused = true)]
    async fn calls_are_refused_after_some_elections() {
        let cluster = TestCluster::new(&["a", "b", "c"]);
        let one = cluster.start("a").await;
        let started = Instant::now();
        assert_eq!(status(&one).await.as_deref(), Some("14"));
        assert!(started.elapsed() >= one.election * ELECTIONS_WITHOUT_LEADER);
        one.stop.cancel();
        let started = Instant::now();
        assert_eq!(status(&one).await.as_deref(), Some("14"));
        assert!(started.elapsed() < POLL_INTERVAL, "a member that stops waits for no election");
    }
}
