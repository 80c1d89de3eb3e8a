//! openraft's network: sends votes, entries and checkpoints to other members.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt as _;
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::consensus::connection::{Connection, Timeouts};
use crate::consensus::frames::with_timeout;
use crate::consensus::identity::Peer;
use crate::consensus::messages::{Candidacy, Reply, Request};
use crate::consensus::transport::{PeerClient, SentEntries, Transport};
use crate::consensus::types::{Snapshot, TypeConfig, Vote};
use store::checkpoint::{PartEntry, StoredCheckpoint};

/// Maximum size of a checkpoint chunk in one message, in bytes. The leader holds one chunk in
/// memory.
const CHUNK_BYTES: usize = 1 << 20;

/// Time for which the report of a commit waits for the next entries.
const COMMIT_DELAY: Duration = Duration::from_millis(1);

/// Creates a [`Remote`] for each member to which openraft connects.
#[derive(Debug)]
pub struct NetworkFactory(Arc<Shared>);

/// State that all [`Remote`]s of a member share.
#[derive(Debug)]
struct Shared {
    transport: Arc<Transport>,
    timeouts: Timeouts,
    /// Connections of the current election by member, with the time of their last use. openraft creates a
    /// [`Remote`] for each vote, which would have to connect again.
    election: Mutex<BTreeMap<u64, (Arc<Connection>, Instant)>>,
}

impl NetworkFactory {
    /// Creates the factory of one member.
    pub fn new(transport: Arc<Transport>, timeouts: Timeouts) -> Self {
        Self(Arc::new(Shared { transport, timeouts, election: Mutex::default() }))
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Remote;

    async fn new_client(&mut self, target: u64, node: &Peer) -> Remote {
        let client = PeerClient::new(self.0.transport.clone(), target, node.clone()).exact();
        Remote {
            target,
            shared: self.0.clone(),
            connection: Arc::new(Connection::new(client, self.0.timeouts)),
        }
    }
}

/// Connection to another member for openraft.
///
/// Appends ignore the timeout that openraft proposes: a heartbeat interval is too short for a sync on a
/// busy disk.
#[derive(Debug)]
pub struct Remote {
    target: u64,
    shared: Arc<Shared>,
    connection: Arc<Connection>,
}

impl Remote {
    /// Requests a vote, over the connection of the last request if that was part of the same election.
    ///
    /// openraft cancels no vote. Without its timeout, those for a silent member would queue up for ever.
    async fn request_vote(
        &self,
        request: Request,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let connection = {
            let mut connections = self.shared.election.lock().await;
            connections.retain(|_, (_, used)| used.elapsed() < self.shared.timeouts.election * 2);
            let connection = connections
                .get(&self.target)
                .map_or(&self.connection, |(connection, _)| connection)
                .clone();
            connections.insert(self.target, (connection.clone(), Instant::now()));
            connection
        };
        let reply = answered(with_timeout(connection.call(request), option.hard_ttl()).await)?;
        if let Reply::Vote(response) = reply { Ok(response) } else { unexpected(&reply) }
    }

    /// Sends the missing bytes of all parts in chunks, then the manifest.
    async fn send_checkpoint(&self, vote: Vote, snapshot: Snapshot) -> io::Result<Reply> {
        let mut client = self.connection.client().await;
        let parts = &snapshot.snapshot.saved_parts().parts;
        let entries: Vec<_> = parts.iter().map(|part| PartEntry::of(part)).collect();
        let reply = client.call_without_timeout(&Request::Offer(entries.clone())).await?;
        let Reply::Held(held) = reply else { return Ok(reply) };
        if held.len() != parts.len() {
            return Err(io::Error::other("the reply has the wrong number of parts"));
        }
        for ((saved, part), mut offset) in parts.iter().zip(entries).zip(held) {
            while offset < part.length {
                let begin = usize::try_from(offset).map_err(io::Error::other)?;
                let rest = saved.file().get(begin..).unwrap_or_default();
                let data = rest[..rest.len().min(CHUNK_BYTES)].to_vec();
                let chunk = Request::Chunk { part, offset, data };
                let reply = client.call_without_timeout(&chunk).await?;
                let Reply::Held(held) = reply else { return Ok(reply) };
                let upto = held.first().copied().filter(|upto| *upto > offset);
                offset = upto.ok_or_else(|| {
                    io::Error::other("the member accepts no more bytes of a part")
                })?;
            }
        }
        let manifest = snapshot.snapshot.manifest().to_vec();
        client
            .call_without_timeout(&Request::Snapshot { vote, meta: snapshot.meta, manifest })
            .await
    }
}

/// Results of a stream of appends.
type Results<'s> = BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>;

/// Leaves out an append that only reports a commit, if the next one follows within [`COMMIT_DELAY`]. Otherwise
/// each write would need two round trips, and the next write would wait for the second.
///
/// A follower with clients waits for the commits, so `is_urgent` turns this off. A heartbeat is a stream of
/// its own, whose end sends it at once.
fn merge_commits(
    appends: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    is_urgent: impl Fn() -> bool,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> {
    stream::unfold((appends.fuse(), is_urgent), async |(mut appends, is_urgent)| {
        let mut append = appends.next().await?;
        if append.entries.is_empty() && !is_urgent() {
            let next = tokio::time::timeout(COMMIT_DELAY, appends.next()).await;
            append = next.ok().flatten().unwrap_or(append);
        }
        Some((append, (appends, is_urgent)))
    })
}

/// Converts the errors of a call. After `Unreachable`, openraft waits before it retries.
fn answered(called: io::Result<Reply>) -> Result<Reply, RPCError<TypeConfig>> {
    match called {
        Ok(Reply::Failed(why)) => Err(NetworkError::from_string(why).into()),
        Ok(reply) => Ok(reply),
        Err(error) => Err(Unreachable::new(&error).into()),
    }
}

fn unexpected<T>(reply: &Reply) -> Result<T, RPCError<TypeConfig>> {
    Err(NetworkError::from_string(format!("unexpected reply {reply:?}")).into())
}

impl RaftNetworkV2<TypeConfig> for Remote {
    type SnapshotData = StoredCheckpoint;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let entries = SentEntries::of(&request);
        let reply = answered(self.connection.call(Request::Append(request)).await)?;
        let Reply::Append(response) = reply else { return unexpected(&reply) };
        self.shared.transport.appended(self.target, entries, response);
        entries.result(response).map_or_else(|| unexpected(&reply), Ok)
    }

    fn stream_append<S>(
        &mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'_, Result<Results<'_>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let (transport, target) = (self.shared.transport.clone(), self.target);
        let merged = merge_commits(input, move || transport.peers().has_clients(target));
        openraft::network::stream_append_sequential(self, Box::pin(merged), option)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(Request::Vote(Candidacy::of(&request)), option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(Request::PreVote(Candidacy::of(&request)), option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sending = Box::pin(self.send_checkpoint(vote, snapshot));
        match TypeConfig::select2(Box::pin(cancel), sending).await {
            openraft_rt::Select2::First(closed) => Err(closed.into()),
            openraft_rt::Select2::Second(reply) => {
                let reply = answered(reply)?;
                if let Reply::Snapshot(response) = reply {
                    Ok(response)
                } else {
                    Ok(unexpected(&reply)?)
                }
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let reply = answered(self.connection.call(Request::TransferLeader(request)).await)?;
        if let Reply::TransferLeader(response) = reply { Ok(response) } else { unexpected(&reply) }
    }
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;
    use openraft::testing::log_id;
    use tokio::io::AsyncReadExt as _;
    use tokio::time::sleep;

    use super::*;
    use crate::consensus::frames::{IDLE_MAX, receive, receive_hello, send};
    use crate::consensus::messages::Appended;
    use crate::consensus::transport::tests::{transport_and_peer, welcome};
    use crate::consensus::types::Entry;
    use base::net::{Address, MemoryNet, Net as _};

    const HEARTBEAT: Duration = Duration::from_millis(100);
    const TIMEOUTS: Timeouts =
        Timeouts { lease: Duration::from_millis(450), election: Duration::from_secs(1) };

    /// Runs `calls` against a member that accepts one connection, and delays each message.
    async fn with_slow_member(delay: Duration, calls: impl AsyncFnOnce(NetworkFactory, Peer)) {
        let net = MemoryNet::default();
        let mut incoming = net.bind(&Address::Tcp(([127, 0, 0, 1], 2380).into())).await.unwrap();
        let member = async {
            let (mut io, _) = incoming.accept().await.unwrap();
            io.read_exact(&mut [0; 4]).await.unwrap();
            receive_hello(&mut *io).await.unwrap();
            sleep(delay).await;
            welcome(&mut *io, 3).await;
            while let Ok(request) = receive(&mut *io, IDLE_MAX).await {
                let reply = if let Request::Vote(request) = request {
                    Reply::Vote(VoteResponse::new(request.vote, None, true))
                } else {
                    Reply::Append(Appended::All)
                };
                sleep(delay).await;
                send(&mut *io, &reply).await.unwrap();
            }
        };
        let (transport, peer) = transport_and_peer(net.clone());
        tokio::select! {
            biased;
            () = calls(NetworkFactory::new(transport, TIMEOUTS), peer) => {}
            () = member => panic!("the connection was closed"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn append_outlasts_a_heartbeat_but_not_its_limit() {
        // A first call has two delays: the welcome and the reply.
        let cases = [
            (0, HEARTBEAT * 2, true),
            (0, HEARTBEAT * 4, false),
            (1, HEARTBEAT * 4, true),
            (1, HEARTBEAT * 6, false),
        ];
        for (entries, delay, succeeds) in cases {
            with_slow_member(delay, async |mut factory, peer| {
                let request = AppendEntriesRequest {
                    vote: Vote::new_committed(1, 1),
                    prev_log_id: None,
                    entries: vec![Entry::new_blank(log_id::<TypeConfig>(1, 1, 0)); entries],
                    leader_commit: None,
                };
                let mut remote = factory.new_client(3, &peer).await;
                let reply = remote.append_entries(request, RPCOption::new(HEARTBEAT)).await;
                assert_eq!(reply.is_ok(), succeeds, "{entries} entries, {delay:?}");
            })
            .await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn next_vote_uses_the_connection_of_a_late_one() {
        let limit = HEARTBEAT * 3;
        with_slow_member(HEARTBEAT * 2, async |mut factory, peer| {
            let mut terms = Vec::new();
            for term in [1, 2, 3] {
                let mut remote = factory.new_client(3, &peer).await;
                let request = VoteRequest::new(Vote::new(term, 1), None);
                let reply = remote.vote(request, RPCOption::new(limit)).await;
                terms.push(reply.ok().map(|reply| reply.vote.leader_id.term));
                sleep(HEARTBEAT).await;
            }
            assert_eq!(terms, [None, Some(2), Some(3)]);
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn commit_joins_the_next_entries_unless_a_client_waits() {
        for (is_urgent, expected) in [(false, &[1, 0][..]), (true, &[0, 1, 0])] {
            let append = |entries| AppendEntriesRequest {
                vote: Vote::new_committed(1, 1),
                prev_log_id: None,
                entries: vec![Entry::new_blank(log_id::<TypeConfig>(1, 1, 0)); entries],
                leader_commit: None,
            };
            let appends = stream::iter([0, 1, 0].map(append)).chain(stream::pending());
            let sent = merge_commits(appends, || is_urgent).map(|append| append.entries.len());
            assert_eq!(
                sent.take_until(sleep(COMMIT_DELAY * 2)).collect::<Vec<_>>().await,
                expected
            );
        }
    }
}
