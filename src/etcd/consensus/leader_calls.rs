//! Calls from a follower to the leader, over connections that stay open.
//!
//! A new connection costs three round trips, and with TLS a millisecond of CPU time on each side.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::consensus::frames::with_timeout;
use crate::consensus::identity::Peer;
use crate::consensus::messages::{Reply, Request};
use crate::consensus::transport::{PeerClient, Transport};

/// Number of idle connections that are kept: for all batches, a round of reads and some leases.
const IDLE_CONNECTIONS_MAX: usize = 16;

#[derive(Debug, thiserror::Error)]
pub enum LeaderCallError {
    /// There was no connection, so the request can be repeated.
    #[error("the request was not sent")]
    NotSent,
    /// The leader may have carried out the request.
    #[error(transparent)]
    NoReply(io::Error),
}

/// Clients of the leader. Concurrent calls have a connection each.
#[derive(Debug)]
pub struct LeaderCalls {
    transport: Arc<Transport>,
    idle: Mutex<Vec<PeerClient>>,
}

impl LeaderCalls {
    /// Creates clients without connections.
    pub fn new(transport: Arc<Transport>) -> Self {
        Self { transport, idle: Mutex::default() }
    }

    /// Sends a request to the leader with this id and these URLs, and waits for the reply.
    pub async fn call(
        &self,
        (id, leader): (u64, Peer),
        request: &Request,
        timeout: Duration,
    ) -> Result<Reply, LeaderCallError> {
        let kept = {
            let mut idle = self.idle.lock();
            idle.retain(|client| client.target() == id);
            idle.pop()
        };
        let mut client =
            kept.unwrap_or_else(|| PeerClient::new(self.transport.clone(), id, leader));
        let started = Instant::now();
        let reply = if with_timeout(client.open(), timeout).await.is_ok() {
            let left = timeout.saturating_sub(started.elapsed());
            client.call(request, left).await.map_err(LeaderCallError::NoReply)
        } else {
            Err(LeaderCallError::NotSent)
        };
        // A client that has failed is kept too: it tries the next URL of the leader.
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(client);
        }
        reply
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::consensus::frames::{IDLE_MAX, receive, send};
    use crate::consensus::transport::tests::{accept_caller, transport_and_peer};
    use base::net::{Address, MemoryNet, Net as _};

    const LIMIT: Duration = Duration::from_secs(5);

    #[tokio::test(start_paused = true)]
    async fn connection_is_used_until_the_leader_closes_it() {
        let net = MemoryNet::default();
        let mut incoming = net.bind(&Address::Tcp(([127, 0, 0, 1], 2380).into())).await.unwrap();
        let leader = async {
            for connection in 1..=2 {
                let mut io = accept_caller(&mut *incoming, 3).await;
                for _ in 0..3 {
                    receive::<Request>(&mut *io, IDLE_MAX).await.unwrap();
                    send(&mut *io, &Reply::ReadIndex(connection)).await.unwrap();
                }
            }
        };
        let (transport, peer) = transport_and_peer(net);
        let calls = LeaderCalls::new(transport);
        let follower = async {
            for expected in [1, 1, 1, 2, 2, 2] {
                let reply = calls.call((3, peer.clone()), &Request::ReadIndex, LIMIT).await;
                assert_matches!(reply, Ok(Reply::ReadIndex(at)) if at == expected);
            }
        };
        tokio::join!(leader, follower);
    }

    #[tokio::test(start_paused = true)]
    async fn request_is_not_sent_without_a_welcome() {
        let net = MemoryNet::default();
        let mut incoming = net.bind(&Address::Tcp(([127, 0, 0, 1], 2380).into())).await.unwrap();
        let (transport, peer) = transport_and_peer(net);
        let calls = LeaderCalls::new(transport);
        let call = || calls.call((3, peer.clone()), &Request::ReadIndex, LIMIT);
        assert_matches!(call().await, Err(LeaderCallError::NotSent));
        drop(incoming.accept().await);
        let (reply, _silent) = tokio::join!(call(), accept_caller(&mut *incoming, 3));
        assert_matches!(reply, Err(LeaderCallError::NoReply(_)));
    }
}
