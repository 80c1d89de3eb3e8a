//! Recovery of a member before it may vote: it learns from the others which entries are committed.
//!
//! ```text
//!  no data:  is the cluster new? ─ yes ─▶ bootstraps it with the others ─▶ Done
//!                                └ no ──┐
//!  data:     is there a leader? ── no ──┼──────────────────────────────▶ Done
//!                                └ yes ─┴▶ Following: only its entries ─▶ CatchingUp ─▶ Done
//! ```
//! A member may have lost entries and votes that it had acknowledged, because its disk was replaced
//! or its data directory was restored from an older copy. If it voted as before, a quorum could
//! elect a leader that lacks committed entries.
//!
//! So a leader first confirms the committed position without the help of this member. Then this
//! member votes only for candidates that have the log up to there (Liskov and Cowling, *Viewstamped
//! Replication Revisited*, 4.3).
//!
//! If there is no leader, a member with data trusts its data, since all members may have lost power
//! together.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::consensus::identity::{Cluster, Peer};
use crate::consensus::messages::{Appended, Candidacy, Reply, Request};
use crate::consensus::state_machine::Progress;
use crate::consensus::transport::{PeerClient, Transport};
use crate::consensus::types::{LogId, Raft, Vote};
use base::disk::{self, Disk};

/// Name of the marker file. It exists while a member that started without data may not vote.
const MARKER: &str = "recovering";
/// Interval between two rounds of requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Number of election timeouts after which all elections are over in which this member may have
/// voted before its start.
const ELECTION_OVER: u32 = 4;

/// Phase of the recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The member has no data, and the cluster may be new.
    New,
    /// The member looks for a leader.
    FindLeader,
    /// The member accepts entries from `leader`, which has committed up to `index`.
    Following { leader: u64, index: u64 },
    /// The member knows the committed position, and catches up to it.
    CatchingUp { committed: LogId },
    /// The recovery is complete.
    Done,
}

/// Admission of a request in a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Admission {
    Accept,
    /// The next phase decides; it begins soon.
    Defer,
    Reject,
}

impl Phase {
    fn admission(self, from: u64, request: &Request) -> Admission {
        let may = |open| if open { Admission::Accept } else { Admission::Reject };
        match request {
            // These requests need no vote and no log of this member.
            Request::Propose(_) | Request::ReadIndex | Request::Lease(_) | Request::Change(_) => {
                Admission::Accept
            }
            Request::PreVote(vote) | Request::Vote(vote) => match self {
                Self::Done => Admission::Accept,
                Self::CatchingUp { committed } => may(vote.last >= Some(committed)),
                // Another new member asks for the state of this log.
                Self::New if matches!(request, Request::PreVote(_)) => Admission::Accept,
                Self::FindLeader => Admission::Defer,
                Self::New | Self::Following { .. } => Admission::Reject,
            },
            Request::Append(_)
            | Request::Snapshot { .. }
            | Request::Offer(_)
            | Request::Chunk { .. } => match self {
                Self::Done | Self::CatchingUp { .. } => Admission::Accept,
                Self::Following { leader, .. } => may(leader == from),
                Self::FindLeader => Admission::Defer,
                Self::New => Admission::Reject,
            },
            Request::TransferLeader(_) => may(self == Self::Done),
        }
    }
}

/// Recovery of one member.
#[derive(Debug)]
pub(super) struct Recovery {
    phase: watch::Sender<Phase>,
    /// `true` if the member started without data.
    empty: bool,
    /// `true` if the member joins a running cluster, even if that cluster looks new.
    joins: bool,
    election: Duration,
    started: Instant,
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    /// Error that stopped the recovery.
    failed: Mutex<Option<String>>,
}

/// Services that the recovery uses.
#[derive(Debug)]
pub(super) struct Context {
    /// Initial members of the cluster.
    pub(super) cluster: Cluster,
    pub(super) raft: Raft,
    pub(super) transport: Arc<Transport>,
    pub(super) progress: watch::Receiver<Progress>,
}

/// State of a member at its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub(super) struct RecoveryOptions {
    /// `true` if the log and the checkpoint are empty.
    pub(super) empty: bool,
    /// `true` if the member joins a running cluster, even if that cluster looks new.
    pub(super) joins: bool,
    /// `true` if it cannot have lost anything. After a restart it is then needed for a quorum like any other.
    pub(super) has_new_id: bool,
    /// `true` if the member is the only voter.
    pub(super) alone: bool,
    pub(super) election: Duration,
}

impl Recovery {
    /// Creates the recovery of the member in `folder`. Writes the marker file if the member starts
    /// without data.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        folder: &Path,
        options: RecoveryOptions,
    ) -> io::Result<Self> {
        let RecoveryOptions { mut empty, joins, has_new_id, alone, election } = options;
        let marker = folder.join(MARKER);
        if alone {
            remove_marker(&*disk, folder)?;
        } else if has_new_id {
            empty = false;
        } else if empty {
            disk.create_folder(folder)?;
            disk.open(&marker)?.sync()?;
            disk.sync_folder(folder)?;
        } else {
            empty = disk::exists(&*disk, &marker)?;
        }
        let phase = match options {
            RecoveryOptions { alone: true, .. } => Phase::Done,
            RecoveryOptions { empty: true, joins: false, .. } => Phase::New,
            RecoveryOptions { .. } => Phase::FindLeader,
        };
        let (phase, started) = (watch::Sender::new(phase), Instant::now());
        let folder = folder.to_owned();
        let failed = Mutex::default();
        Ok(Self { phase, empty, joins, election, started, disk, folder, failed })
    }

    /// Returns `true` once the recovery is complete and the member may become a candidate.
    pub(super) fn is_done(&self) -> bool {
        *self.phase.borrow() == Phase::Done
    }

    /// Returns the error that stopped the recovery.
    pub(super) fn failed(&self) -> Option<String> {
        self.failed.lock().clone()
    }

    /// Returns `true` if a request of another member may be handled. Waits if only the next phase
    /// decides that.
    pub(super) async fn admits(&self, from: u64, request: &Request) -> bool {
        let mut phase = self.phase.subscribe();
        let decided = phase.wait_for(|phase| phase.admission(from, request) != Admission::Defer);
        let Ok(phase) = decided.await.map(|phase| *phase) else { return false };
        // A vote from before the start may still decide an election.
        let too_early = self.empty
            && matches!(phase, Phase::CatchingUp { .. })
            && matches!(request, Request::Vote(_))
            && self.started.elapsed() < self.election * ELECTION_OVER;
        phase.admission(from, request) == Admission::Accept && !too_early
    }

    /// Records the answer to an append. `committed` is the leader's committed position in that
    /// append.
    pub(super) fn appended(&self, from: u64, committed: Option<LogId>, reply: &Reply) {
        let Phase::Following { leader, index } = *self.phase.borrow() else { return };
        let accepted = matches!(reply, Reply::Append(Appended::All | Appended::Conflict));
        if let Some(committed) = committed
            && accepted
            && leader == from
            && committed.index >= index
        {
            self.phase.send_replace(Phase::CatchingUp { committed });
        }
    }

    /// Runs the recovery until it is complete, has failed, or `stop` is cancelled.
    pub(super) async fn run(self: Arc<Self>, context: Context, stop: CancellationToken) {
        if let Some(Err(error)) = stop.run_until_cancelled(self.recover(&context)).await {
            let why = format!("cannot recover: {error}");
            *self.failed.lock() = Some(why);
            // The error above is the one to report.
            drop(context.raft.shutdown().await);
        }
    }

    async fn recover(&self, context: &Context) -> io::Result<()> {
        if self.is_done() {
            return self.finish(context);
        }
        if *self.phase.borrow() == Phase::New {
            if context.is_new(self.election).await {
                // Removed first: from now on this member may vote with the entries that it
                // acknowledges.
                remove_marker(&*self.disk, &self.folder)?;
                let members = context.cluster.members.clone();
                // If another member was first, openraft returns an API error.
                if let Err(openraft::errors::RaftError::Fatal(error)) =
                    context.raft.initialize(members).await
                {
                    return Err(io::Error::other(error));
                }
                return self.finish(context);
            }
            self.phase.send_replace(Phase::FindLeader);
        }
        if self.empty && !self.joins {
            tracing::warn!(
                "this member has no data, but its cluster is running: it gets the data from the leader before it votes"
            );
        }
        while !self.is_done() {
            self.phase.send_replace(Phase::FindLeader);
            let found = tokio::time::timeout(self.election, context.leader()).await;
            let Ok(Some((leader, index))) = found else {
                if self.empty {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    continue;
                }
                // There is no leader, or none without this member, so its data counts.
                return self.finish(context);
            };
            self.phase.send_replace(Phase::Following { leader, index });
            let mut phase = self.phase.subscribe();
            let position = phase.wait_for(|phase| matches!(phase, Phase::CatchingUp { .. }));
            let position = tokio::time::timeout(self.election, position)
                .await
                .map(|phase| phase.map(|phase| *phase));
            match position {
                Ok(Ok(Phase::CatchingUp { committed })) => {
                    let mut progress = context.progress.clone();
                    let caught_up =
                        progress.wait_for(|progress| progress.applied >= committed.index);
                    if caught_up.await.is_err() {
                        return Ok(());
                    }
                    if self.empty {
                        tokio::time::sleep_until(self.started + self.election * ELECTION_OVER)
                            .await;
                        remove_marker(&*self.disk, &self.folder)?;
                    }
                    return self.finish(context);
                }
                Ok(_) => return Ok(()),
                Err(_) if self.empty => {}
                Err(_) => return self.finish(context),
            }
        }
        Ok(())
    }

    #[expect(clippy::unnecessary_wraps, reason = "callers return its result")]
    fn finish(&self, context: &Context) -> io::Result<()> {
        self.phase.send_replace(Phase::Done);
        context.raft.runtime_config().elect(true);
        Ok(())
    }
}

fn remove_marker(disk: &dyn Disk, folder: &Path) -> io::Result<()> {
    match disk.remove(&folder.join(MARKER)) {
        Ok(()) => disk.sync_folder(folder),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

impl Context {
    /// Returns `true` if the cluster is new: the logs of a majority have at most the initial
    /// membership, and no log has more. Waits until enough members have answered.
    async fn is_new(&self, election: Duration) -> bool {
        let majority = self.cluster.members.len() / 2 + 1;
        loop {
            let vote = Vote::new(0, self.transport.me);
            let question = || Request::PreVote(Candidacy { vote, last: None, is_transfer: false });
            let mut answers = self.request_all(question, election);
            let mut new = 1;
            while let Some((_, reply)) = answers.next().await {
                let Ok(Reply::Vote(answer)) = reply else { continue };
                if answer.last_log_id.is_some_and(|last| last.index > 0) {
                    return false;
                }
                new += 1;
            }
            if new >= majority {
                return true;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the leader and its committed index.
    ///
    /// Returns `None` if every other member answers that it does not lead, or refuses the
    /// connection. A member that is unreachable may still lead.
    async fn leader(&self) -> Option<(u64, u64)> {
        loop {
            let mut unknown = false;
            let mut answers = self.request_all(|| Request::ReadIndex, Duration::from_secs(2));
            while let Some((from, reply)) = answers.next().await {
                match reply {
                    Ok(Reply::ReadIndex(index)) => return Some((from, index)),
                    Ok(_) => {}
                    Err(error) => unknown |= error.kind() != io::ErrorKind::ConnectionRefused,
                }
            }
            if !unknown {
                return None;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Sends a request to all other members concurrently.
    fn request_all(
        &self,
        question: impl Fn() -> Request,
        within: Duration,
    ) -> FuturesUnordered<impl Future<Output = (u64, io::Result<Reply>)>> {
        let peers = self.transport.peers();
        let known = if peers.members.is_empty() { &self.cluster.members } else { &peers.members };
        let mut members = known.clone();
        members.extend(peers.heard_of.clone());
        let others = members.iter().filter(|(id, _)| **id != self.transport.me);
        let one = |(id, peer): (&u64, &Peer)| {
            let mut client = PeerClient::new(self.transport.clone(), *id, peer.clone());
            let question = question();
            async move {
                let reply = client.call(&question, within).await;
                (client.target(), reply)
            }
        };
        others.map(one).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::types::TypeConfig;
    use base::disk::MemoryDisk;
    use base::random::Random;
    use openraft::type_config::alias::CommittedLeaderIdOf;

    fn entry(term: u64, index: u64) -> LogId {
        LogId::new(CommittedLeaderIdOf::<TypeConfig>::new(term), index)
    }

    #[test]
    fn votes_require_all_committed_entries() {
        let vote =
            |last| Request::Vote(Candidacy { vote: Vote::new(9, 2), last, is_transfer: false });
        let behind = Phase::CatchingUp { committed: entry(3, 7) };
        assert_eq!(behind.admission(2, &vote(Some(entry(3, 7)))), Admission::Accept);
        assert_eq!(
            behind.admission(2, &vote(Some(entry(2, 99)))),
            Admission::Reject,
            "it is of an older term"
        );
        assert_eq!(behind.admission(2, &vote(None)), Admission::Reject);
        assert_eq!(Phase::New.admission(2, &vote(None)), Admission::Reject);
        assert_eq!(Phase::FindLeader.admission(2, &vote(None)), Admission::Defer);
        assert_eq!(Phase::Done.admission(2, &vote(None)), Admission::Accept);
    }

    #[test]
    fn only_the_confirmed_leader_may_send_entries() {
        let led = Phase::Following { leader: 2, index: 7 };
        let parts = Request::Offer(Vec::new());
        assert_eq!(led.admission(2, &parts), Admission::Accept);
        assert_eq!(led.admission(3, &parts), Admission::Reject);
        assert_eq!(Phase::New.admission(2, &parts), Admission::Reject);
    }

    #[tokio::test(start_paused = true)]
    async fn marker_of_an_empty_member_survives_a_crash() {
        let disk = Arc::new(MemoryDisk::new(Random::seeded(1), 0));
        let folder = Path::new("/member");
        let start = RecoveryOptions {
            has_new_id: false,
            empty: true,
            joins: false,
            alone: false,
            election: Duration::from_secs(1),
        };
        let first = Recovery::new(disk.clone(), folder, start).unwrap();
        assert!(first.empty && *first.phase.borrow() == Phase::New);
        disk.crash();
        let half = RecoveryOptions { empty: false, ..start };
        let second = Recovery::new(disk.clone(), folder, half).unwrap();
        assert!(second.empty && *second.phase.borrow() == Phase::FindLeader);
        remove_marker(&*disk, folder).unwrap();
        disk.crash();
        assert!(!Recovery::new(disk, folder, half).unwrap().empty);
    }
}
