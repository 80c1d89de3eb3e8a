//! Server for requests of other members.

use std::io;

use openraft::errors::RaftError;
use tokio::io::BufReader;
use tokio::time::Instant;

use crate::consensus::frames::{
    IDLE_MAX, WORKING_INTERVAL, receive_counted, receive_hello, send, send_reply,
};
use crate::consensus::member::{FORWARD_TIMEOUT, Member};
use crate::consensus::messages::{Appended, MemberVersions, Reply, Request, Welcome};
use crate::consensus::metered::metered;
use crate::consensus::proposer::ProposeError;
use crate::consensus::types::{Snapshot, TypeConfig, Vote};
use crate::consensus::versions::Versions;
use base::net::Io;
use store::Command;

impl Member {
    /// Serves a connection of another member. The caller has already read the `MAGIC`.
    pub fn serve_peer(&self, io: Box<dyn Io>) {
        let member = self.clone();
        let tasks = self.inner.tasks.lock().clone();
        // A member without tasks is stopping; the connection closes.
        let Some(tasks) = tasks else { return };
        tasks.spawn_until_stopped("peer", async move {
            if let Err(error) = member.admit(io).await {
                tracing::debug!(%error, "peer connection was not admitted");
            }
        });
    }

    /// Answers the `Hello`, and then serves the requests beside openraft.
    async fn admit(self, mut connection: Box<dyn Io>) -> io::Result<()> {
        let io = &mut *connection;
        let hello = receive_hello(io).await?;
        let own = self.inner.transport.cluster;
        if hello.cluster != own {
            if self.inner.transport.peers().is_new_caller(hello.from) {
                tracing::warn!(
                    from = format_args!("{:x}", hello.from),
                    cluster = format_args!("{:x}", hello.cluster),
                    "refused a member of another cluster"
                );
            }
            return self.welcome(io, Welcome::OtherCluster(own)).await.map(drop);
        }
        if self.inner.membership.has_removed(hello.from) {
            return self.welcome(io, Welcome::Removed).await.map(drop);
        }
        let mut io =
            BufReader::new(metered(connection, self.inner.metrics.peer_traffic(hello.from)));
        let offered = self.welcome(&mut io, Welcome::Ok).await?;
        self.inner.beside_raft.clone().spawn_until_stopped("peer", async move {
            if let Err(error) = self.serve_requests(&mut io, hello.from, offered).await {
                tracing::debug!(%error, "peer connection ended");
            }
            if self.inner.leader_watch.leader() == Some(hello.from) {
                self.inner.transport.leader_hung_up.notify_one();
            }
        });
        Ok(())
    }

    async fn serve_requests(
        &self,
        io: &mut dyn Io,
        from: u64,
        offered: Versions,
    ) -> io::Result<()> {
        loop {
            let (request, bytes): (Request, usize) = receive_counted(io, IDLE_MAX).await?;
            // During a long apply, the checks that need the applied state are left to a later request.
            let can_check = || !self.inner.state_machine.is_locked();
            if request.carries_entries() {
                self.inner.metrics.received(bytes);
            } else if can_check() && self.inner.membership.has_removed(from) {
                // The caller gets `Welcome::Removed` when it connects again.
                return Ok(());
            }
            if matches!(request, Request::Propose(_) | Request::ReadIndex) {
                self.inner.transport.peers().forwarded.insert(from, Instant::now());
            }
            let cannot_call = self.cannot_call_leader(from, &request);
            let is_append = matches!(request, Request::Append(_));
            let mut reply = Box::pin(self.answer(from, request));
            let reply = loop {
                tokio::select! {
                    biased;
                    reply = &mut reply => break reply,
                    () = tokio::time::sleep(WORKING_INTERVAL) => send(io, &Reply::Working).await?,
                }
            };
            send_reply(io, &reply, cannot_call).await?;
            let transport = &self.inner.transport;
            if is_append
                && offered != transport.versions
                && can_check()
                && offered != transport.offered(self.cluster_version())
            {
                // The trial is over. The leader hears of that when it connects again.
                return Ok(());
            }
        }
    }

    /// Returns `true` for an append of a leader to which this member cannot connect.
    fn cannot_call_leader(&self, from: u64, request: &Request) -> bool {
        let Request::Append(append) = request else { return false };
        let term = append.vote.leader_id.term;
        self.inner.transport.peers().one_way.append_received(from, term, Instant::now())
    }

    /// Answers a `Hello`. Returns the versions that it has offered.
    async fn welcome(&self, io: &mut dyn Io, welcome: Welcome) -> io::Result<Versions> {
        let (member, cluster_version) = (self.inner.id, self.cluster_version());
        let versions = self.inner.transport.offered(cluster_version);
        send(io, &(welcome, MemberVersions { member, versions, cluster_version })).await?;
        Ok(versions)
    }

    /// Handles a request if the recovery of this member admits it.
    async fn answer(&self, from: u64, request: Request) -> Reply {
        let recovery = &self.inner.recovery;
        if recovery.is_done() {
            return self.handle(request).await;
        }
        if !recovery.admits(from, &request).await {
            return Reply::Failed("this member is still recovering".to_owned());
        }
        let committed =
            if let Request::Append(append) = &request { append.leader_commit } else { None };
        let reply = self.handle(request).await;
        recovery.appended(from, committed, &reply);
        reply
    }

    /// Installs a snapshot of the leader.
    async fn install(&self, vote: Vote, snapshot: Snapshot) -> Result<Reply, String> {
        let installed = self.inner.raft.install_full_snapshot(vote, snapshot).await;
        let response = installed.map_err(|error| error.to_string())?;
        // If this member already has the committed entries up to the snapshot, openraft skips the
        // snapshot and answers at once. Those entries may not be synced yet. The answer tells the
        // leader that they are, so after a power failure it would never send them again.
        self.inner.log.sync().await.map_err(|error| error.to_string())?;
        Ok(Reply::Snapshot(response))
    }

    async fn handle(&self, request: Request) -> Reply {
        let raft = &self.inner.raft;
        let result = match request {
            Request::Append(request) => {
                self.inner.transport.peers().last_append = Some(Instant::now());
                let result = raft.append_entries(request).await;
                result.map(|result| Reply::Append(Appended::of(&result))).map_err(error_text)
            }
            Request::Vote(candidacy) => {
                let request = candidacy.for_voter(self.inner.leader_watch.vote());
                raft.vote(request).await.map(Reply::Vote).map_err(error_text)
            }
            Request::PreVote(candidacy) => {
                let request = candidacy.for_voter(self.inner.leader_watch.vote());
                raft.pre_vote(request).await.map(Reply::Vote).map_err(error_text)
            }
            Request::Offer(parts) => {
                let held = self.inner.state_machine.offer(parts).await;
                let busy = || Reply::Failed("another checkpoint is being installed".to_owned());
                self.stop_on_disk_error(held.map(|held| held.map_or_else(busy, Reply::Held))).await
            }
            Request::Chunk { part, offset, data } => {
                let held = self.inner.state_machine.receive_chunk(part, offset, data).await;
                let missing = || Reply::Failed("this part was not offered".to_owned());
                let reply =
                    |upto: Option<u64>| upto.map_or_else(missing, |upto| Reply::Held(vec![upto]));
                self.stop_on_disk_error(held.map(reply)).await
            }
            Request::Snapshot { vote, meta, manifest } => {
                match self
                    .stop_on_disk_error(self.inner.state_machine.finish_receiving(manifest).await)
                    .await
                {
                    Ok(Some(snapshot)) => self.install(vote, Snapshot { meta, snapshot }).await,
                    Ok(None) => Err("parts of the checkpoint are missing".to_owned()),
                    Err(why) => Err(why),
                }
            }
            Request::TransferLeader(request) => {
                let handled = raft.handle_transfer_leader(request).await;
                handled.map(Reply::TransferLeader).map_err(|error| error.to_string())
            }
            Request::Propose(commands) => Ok(self.handle_proposal(commands).await),
            Request::ReadIndex => {
                let index = self.inner.reader.read_index().await;
                Ok(index.map_or(Reply::NotLeader, Reply::ReadIndex))
            }
            Request::Change(change) => Ok(self.inner.membership.answer(&change).await),
            Request::Lease(ask) => {
                let answer = self.inner.leases.answer(ask).await;
                Ok(answer.map_or(Reply::NotLeader, Reply::Lease))
            }
        };
        result.unwrap_or_else(Reply::Failed)
    }

    /// Stops the member if it could not store received data, since its disk is no longer reliable.
    async fn stop_on_disk_error<T>(&self, stored: io::Result<T>) -> Result<T, String> {
        match stored {
            Ok(done) => Ok(done),
            // Invalid data comes from the sender, not from this member's disk.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(error.to_string()),
            Err(error) => {
                let why = error.to_string();
                tracing::error!("{why}; this member stops");
                self.shut_down(why.clone()).await;
                Err(why)
            }
        }
    }

    async fn handle_proposal(&self, commands: Vec<Command>) -> Reply {
        match self.inner.proposer.propose(commands, true, FORWARD_TIMEOUT).await {
            Ok(applied) => Reply::Proposed(applied),
            Err(
                ProposeError::NotLeader
                | ProposeError::NoLeader
                | ProposeError::Overloaded
                | ProposeError::Stopping,
            ) => Reply::NotLeader,
            Err(error @ ProposeError::Unknown { .. }) => Reply::Failed(error.to_string()),
        }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is what `map_err` gives")]
fn error_text(error: RaftError<TypeConfig>) -> String {
    error.to_string()
}
