//! Calls to other members.
//!
//! A call ends at its deadline, or when the other end is silent for too long. After a failed call,
//! or after `REUSE_MAX` without use, a connection is not used again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncWriteExt as _, BufReader, ReadBuf};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::consensus::frames::{
    MAGIC, SILENCE_MAX, receive_reply, receive_welcome, send, send_counted, with_timeout,
};
use crate::consensus::identity::{MEMBERS_MAX, Peer};
use crate::consensus::messages::{Appended, Hello, Reply, Request, Welcome};
use crate::consensus::metered::metered;
use crate::consensus::metrics::MemberMetrics;
use crate::consensus::one_way::OneWay;
use crate::consensus::types::{LogId, TypeConfig};
use crate::consensus::versions::{VersionError, Versions};
use base::http::dial;
use base::net::{Alpn, Io, Net};
use base::url::Url;

/// Idle time after which a connection is not used again. It is much shorter than the time after
/// which the other end closes the connection, so that no request is lost.
const REUSE_MAX: Duration = Duration::from_secs(10);

/// Reason for which another member refused a connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("the member at {url} belongs to cluster {cluster:x}")]
    OtherCluster {
        /// URL of the other member.
        url: String,
        cluster: u64,
    },
    #[error("this member was removed from the cluster")]
    Removed,
    /// The cluster uses a version that this program does not support.
    #[error(transparent)]
    Version(#[from] VersionError),
}

/// Information about the other members, collected from calls.
#[derive(Debug, Default)]
pub struct PeerState {
    /// Members in the newest membership of the log.
    pub members: BTreeMap<u64, Peer>,
    /// Members as another one has described them.
    pub(super) heard_of: BTreeMap<u64, Peer>,
    /// Supported versions by member.
    pub versions: BTreeMap<u64, Versions>,
    /// Time of the last append from a leader.
    pub last_append: Option<Instant>,
    /// Last refusal by another member.
    pub rejection: Option<Rejection>,
    /// Term and index of the last entry that each member acknowledged to this one.
    acknowledged: BTreeMap<u64, (u64, u64)>,
    /// Time at which each member last forwarded a write or a read.
    pub(super) forwarded: BTreeMap<u64, Instant>,
    /// Members that belong to another cluster.
    strangers: BTreeSet<u64>,
    /// Latest callers from other clusters. They call many times a second.
    refused: BTreeSet<u64>,
    /// Last logged reason, for each member that accepts no connection.
    unreachable: BTreeMap<u64, String>,
    /// Connections between leader and followers that open in one direction only.
    pub(super) one_way: OneWay,
}

impl PeerState {
    /// Returns `true` if a member has lately forwarded a write or a read.
    pub(super) fn has_clients(&self, member: u64) -> bool {
        self.forwarded.get(&member).is_some_and(|at| at.elapsed() < REUSE_MAX)
    }

    /// Records a caller from another cluster. Returns `true` if it has not called lately.
    pub(super) fn is_new_caller(&mut self, from: u64) -> bool {
        if self.refused.len() > 2 * MEMBERS_MAX {
            self.refused.clear();
        }
        self.refused.insert(from)
    }
}

/// Range of entries in an append.
#[derive(Debug, Clone, Copy)]
pub(super) struct SentEntries {
    /// Term of the leader.
    term: u64,
    /// Entry before the first one.
    previous: Option<LogId>,
    /// Last entry, or `previous` if there are none.
    last: Option<LogId>,
}

impl SentEntries {
    pub(super) fn of(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        Self { term: request.vote.leader_id.term, previous, last }
    }

    /// Converts the answer for openraft. Returns `None` for a conflict at the beginning of the log.
    pub(super) fn result(self, answer: Appended) -> Option<AppendResult<TypeConfig>> {
        Some(match answer {
            Appended::All => Ok(self.last),
            Appended::UpTo(last) => Ok(last),
            Appended::Conflict => Err(AppendError::Conflict { log_id: self.previous?, hint: None }),
            Appended::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// State that all connections of a member share.
#[derive(Debug)]
pub struct Transport {
    /// Id of this member.
    pub me: u64,
    pub cluster: u64,
    /// Versions that this member supports.
    pub versions: Versions,
    /// File that exists while the machine may still return to an older system.
    pub trial_mark: Option<std::path::PathBuf>,
    pub net: Arc<dyn Net>,
    pub metrics: Arc<MemberMetrics>,
    /// Information about the other members.
    pub peers: Mutex<PeerState>,
    /// Signals a new [`PeerState::rejection`].
    pub rejected: Notify,
    /// Signals that a follower cannot call this member.
    pub(super) complaint: Notify,
    /// Signals that a connection from the leader has ended.
    pub(super) leader_hung_up: Notify,
}

impl Transport {
    /// Creates the state of a member that has not called yet.
    pub fn new(
        me: u64,
        cluster: u64,
        versions: Versions,
        net: Arc<dyn Net>,
        metrics: Arc<MemberMetrics>,
    ) -> Self {
        let (peers, rejected, complaint, leader_hung_up) = Default::default();
        Self {
            me,
            cluster,
            versions,
            trial_mark: None,
            net,
            metrics,
            peers,
            rejected,
            complaint,
            leader_hung_up,
        }
    }

    /// Returns the versions that this member offers to a cluster with the version `current`.
    pub fn offered(&self, current: u32) -> Versions {
        let Versions { oldest, newest } = self.versions;
        let is_on_trial =
            current < newest && self.trial_mark.as_ref().is_some_and(|mark| mark.exists());
        Versions { oldest, newest: if is_on_trial { current.max(oldest) } else { newest } }
    }

    /// Locks the information about the other members. The guard must not be held across an
    /// `.await`.
    pub fn peers(&self) -> MutexGuard<'_, PeerState> {
        self.peers.lock()
    }

    /// Records the answer to an append, and warns if the member has lost entries that it had
    /// acknowledged.
    pub(super) fn appended(&self, to: u64, sent: SentEntries, answer: Appended) {
        let place = |id: Option<LogId>| (sent.term, id.map_or(0, |id| id.index));
        let mut peers = self.peers();
        let acknowledged = peers.acknowledged.entry(to).or_default();
        match answer {
            Appended::All => *acknowledged = (*acknowledged).max(place(sent.last)),
            Appended::Conflict if *acknowledged >= place(sent.previous) => {
                let lost = std::mem::take(acknowledged).1;
                drop(peers);
                tracing::warn!(
                    member = format_args!("{to:x}"),
                    acknowledged = lost,
                    "a member has lost entries that it had acknowledged, perhaps because its data \
                     directory was restored from an older copy; they are sent again"
                );
            }
            Appended::Conflict | Appended::UpTo(_) | Appended::HigherVote(_) => {}
        }
    }
}

/// Client of one member. It connects when needed and makes one call at a time.
pub struct PeerClient {
    pub(super) transport: Arc<Transport>,
    /// Id of the other member.
    target: u64,
    /// `true` if no member with another id may answer.
    is_exact: bool,
    peer: Peer,
    io: Option<(Box<dyn Io>, Instant)>,
    /// Index of the peer URL for the next connection.
    next_url: usize,
}

impl fmt::Debug for PeerClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PeerClient").field("peer", &self.peer).finish_non_exhaustive()
    }
}

impl PeerClient {
    /// Creates a client without a connection. Each new connection uses the current URLs of the
    /// member.
    pub fn new(transport: Arc<Transport>, target: u64, peer: Peer) -> Self {
        Self { transport, target, is_exact: false, peer, io: None, next_url: 0 }
    }

    /// Refuses any other member at the address. Raft would count its answers twice.
    #[must_use]
    pub fn exact(self) -> Self {
        Self { is_exact: true, ..self }
    }

    /// Sends a request and waits for the answer within `timeout`.
    pub async fn call(&mut self, request: &Request, timeout: Duration) -> io::Result<Reply> {
        with_timeout(self.call_without_timeout(request), timeout).await
    }

    /// Sends a request and waits for the answer as long as the other end sends `Working`, without a
    /// timeout.
    pub async fn call_without_timeout(&mut self, request: &Request) -> io::Result<Reply> {
        // A cancelled call drops the connection, since its answer may still arrive there.
        let mut io = self.take_connection().await?;
        let bytes = send_counted(&mut *io, request).await?;
        if request.carries_entries() {
            self.transport.metrics.sent(bytes);
        }
        let (reply, cannot_call) = receive_reply(&mut *io).await?;
        if let Request::Append(append) = request {
            let term = append.vote.leader_id.term;
            self.transport.peers().one_way.reply_received(self.target, term, cannot_call);
            if cannot_call {
                self.transport.complaint.notify_one();
            }
        }
        self.io = Some((io, Instant::now()));
        Ok(reply)
    }

    /// Connects, unless the last connection can be used again.
    pub async fn open(&mut self) -> io::Result<()> {
        self.io = Some((self.take_connection().await?, Instant::now()));
        Ok(())
    }

    async fn take_connection(&mut self) -> io::Result<Box<dyn Io>> {
        if let Some((mut io, used)) = self.io.take()
            && used.elapsed() < REUSE_MAX
            && is_open(&mut *io)
        {
            return Ok(io);
        }
        with_timeout(self.connect(), SILENCE_MAX).await.inspect_err(|error| self.report(error))
    }

    /// Returns the id of the other member. After a connection it is the id that the member
    /// reported.
    pub fn target(&self) -> u64 {
        self.target
    }

    /// Logs why the member accepts no connection, once for each reason.
    fn report(&self, failure: &io::Error) {
        let (mut peers, why) = (self.transport.peers(), failure.to_string());
        // The member ends with this reason.
        if peers
            .rejection
            .as_ref()
            .is_some_and(|rejection| !matches!(rejection, Rejection::OtherCluster { .. }))
        {
            return;
        }
        // With several URLs the reasons would alternate.
        let is_first_url = (self.next_url - 1).is_multiple_of(self.peer.peer_urls.len().max(1));
        if is_first_url && peers.unreachable.insert(self.target, why.clone()).as_ref() != Some(&why)
        {
            drop(peers);
            tracing::warn!(member = %self.peer, why, "cannot connect to a member");
        }
    }

    async fn connect(&mut self) -> io::Result<Box<dyn Io>> {
        let transport = &self.transport;
        if let Some(peer) = transport.peers().members.get(&self.target)
            && *peer != self.peer
        {
            self.peer = peer.clone();
        }
        let urls = &self.peer.peer_urls;
        let url = urls.get(self.next_url % urls.len().max(1)).cloned().unwrap_or_default();
        self.next_url += 1;
        let Ok(Url { origin, .. }) = url.parse() else {
            let why = format!("`{url}` is not a peer URL");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        };
        transport.peers().one_way.connecting(self.target, Instant::now());
        let io = dial::connect(&*transport.net, &origin, Alpn::Unnamed, None).await?;
        let io = metered(io, transport.metrics.peer_traffic(self.target));
        let mut io: Box<dyn Io> = Box::new(BufReader::new(io));
        io.write_all(MAGIC).await?;
        send(&mut *io, &Hello { cluster: transport.cluster, from: transport.me }).await?;
        let (welcome, reported) = receive_welcome(&mut *io).await?;
        let found = reported.member;
        if !self.is_exact {
            self.target = found;
        } else if found != self.target && matches!(welcome, Welcome::Ok) {
            let why = format!("the member {found:x} has this address now");
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        let mut peers = transport.peers();
        let rejection = match welcome {
            Welcome::Ok => {
                peers.one_way.connected(self.target);
                peers.unreachable.remove(&self.target);
                peers.strangers.remove(&self.target);
                peers.versions.insert(self.target, reported.versions);
                transport.versions.check(reported.cluster_version).err().map(Rejection::from)
            }
            Welcome::OtherCluster(cluster) => Some(Rejection::OtherCluster { url, cluster }),
            Welcome::Removed => Some(Rejection::Removed),
        };
        let Some(rejection) = rejection else { return Ok(io) };
        let error = io::Error::new(io::ErrorKind::InvalidData, rejection.clone());
        if matches!(rejection, Rejection::OtherCluster { .. }) {
            peers.strangers.insert(self.target);
            // While the others can be a majority, the stranger is the one with the wrong data.
            if 2 * peers.strangers.len() < peers.members.len() {
                return Err(error);
            }
        }
        peers.rejection = Some(rejection);
        transport.rejected.notify_one();
        Err(error)
    }
}

/// Returns `true` unless the other end has closed an idle connection. It sends nothing else unasked.
fn is_open(io: &mut dyn Io) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    Pin::new(io).poll_read(&mut context, &mut ReadBuf::new(&mut [0])).is_pending()
}

#[cfg(test)]
pub(super) mod tests {
    use std::assert_matches;

    use super::*;
    use crate::consensus::frames::{IDLE_MAX, receive, receive_hello};
    use crate::consensus::messages::MemberVersions;
    use base::clock::Timestamp;
    use base::net::{Address, Incoming, MemoryNet};
    use std::net::SocketAddr;
    use tokio::io::AsyncReadExt as _;

    /// Interval that is just shorter than the silence that ends a call.
    const OFTEN_ENOUGH: Duration = Duration::from_millis(2_900);

    /// Returns the transport of one member, and another member at port 2380.
    pub(crate) fn transport_and_peer(net: MemoryNet) -> (Arc<Transport>, Peer) {
        let metrics = Arc::new(MemberMetrics::new(Timestamp::EPOCH));
        let transport = Transport::new(1, 2, Versions::OWN, Arc::new(net), metrics);
        let peer =
            Peer { name: "m".to_owned(), peer_urls: vec!["http://127.0.0.1:2380".to_owned()] };
        (Arc::new(transport), peer)
    }

    /// Accepts a connection and welcomes its caller as this member.
    pub(crate) async fn accept_caller(incoming: &mut dyn Incoming, member: u64) -> Box<dyn Io> {
        let (mut io, _) = incoming.accept().await.unwrap();
        io.read_exact(&mut [0; MAGIC.len()]).await.unwrap();
        receive_hello(&mut *io).await.unwrap();
        welcome(&mut *io, member).await;
        io
    }

    pub(crate) async fn welcome(io: &mut dyn Io, member: u64) {
        let reported = MemberVersions { member, versions: Versions::OWN, cluster_version: 1 };
        send(io, &(Welcome::Ok, reported)).await.unwrap();
    }

    /// Calls a member that sends `Working` a number of times, and then answers or stays silent.
    async fn called(signs: usize, answers: bool) -> (io::Result<Reply>, Duration) {
        let net = MemoryNet::default();
        let at = SocketAddr::from(([127, 0, 0, 1], 2380));
        let mut incoming = net.bind(&Address::Tcp(at)).await.unwrap();
        let member = async move {
            let mut io = accept_caller(&mut *incoming, 3).await;
            let request: Request = receive(&mut *io, IDLE_MAX).await.unwrap();
            assert_matches!(request, Request::ReadIndex);
            for _ in 0..signs {
                tokio::time::sleep(OFTEN_ENOUGH).await;
                send(&mut *io, &Reply::Working).await.unwrap();
            }
            if answers {
                send(&mut *io, &Reply::NotLeader).await.unwrap();
            }
            std::future::pending::<()>().await;
        };
        let (transport, peer) = transport_and_peer(net);
        let mut client = PeerClient::new(transport, 3, peer);
        let started = Instant::now();
        tokio::select! {
            biased;
            reply = client.call_without_timeout(&Request::ReadIndex) => (reply, started.elapsed()),
            () = member => panic!("the member waits for ever"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn exact_client_refuses_another_member_at_the_address() {
        let net = MemoryNet::default();
        let mut incoming = net.bind(&Address::Tcp(([127, 0, 0, 1], 2380).into())).await.unwrap();
        let (transport, peer) = transport_and_peer(net);
        let member = accept_caller(&mut *incoming, 4);
        let mut client = PeerClient::new(transport, 3, peer).exact();
        let (opened, _io) = tokio::join!(client.open(), member);
        assert_eq!(opened.unwrap_err().to_string(), "the member 4 has this address now");
    }

    #[tokio::test(start_paused = true)]
    async fn silent_member_times_out_and_working_one_does_not() {
        let (reply, took) = called(20, true).await;
        assert_matches!(reply, Ok(Reply::NotLeader));
        assert!(took >= OFTEN_ENOUGH * 20);
        let (reply, took) = called(2, false).await;
        assert_eq!(reply.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(took < SILENCE_MAX * 3, "{took:?}");
    }
}
