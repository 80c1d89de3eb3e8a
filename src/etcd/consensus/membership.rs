//! Membership changes of a running cluster.
//!
//! ```text
//!  change ─▶ the leader checks it ─▶ openraft: nodes, voters
//!  add:      a node at once; `reconcile` makes it a voter once it has caught up
//!  heal:     a machine claims a place, and `healing` decides
//!  remove:   its published name stays, so that its calls are answered with `Removed`
//! ```
//! Unlike in etcd, an added member does not count for the quorum before it has caught up. A new
//! leader finishes a change that the previous one has left incomplete.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{ChangeMembers, RaftMetrics};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::consensus::healing::{self, Claim, SpareStep, Step, Verdict};
use crate::consensus::identity::{Peer, member_id};
use crate::consensus::leader_watch::LeaderWatch;
use crate::consensus::membership_rules::{ChangeRules, MemberState, check};
use crate::consensus::messages::{ChangeRefusal, MemberChange, Reply, Request};
use crate::consensus::proposer::Proposer;
use crate::consensus::state_machine::StateMachine;
use crate::consensus::transport::{PeerClient, Transport};
use crate::consensus::types::{Raft, TypeConfig};
use crate::consensus::versions;
use base::clock::Clock;
use rpc::wire::settings::{MEMBERS, RETIRED, SETTINGS, Settings};
use store::Command;

/// Percentage of the leader's log that a learner needs for a promotion, as in etcd.
const IN_SYNC_PERCENT: u64 = 90;
/// Maximum number of entries that an added member may lack when it becomes a voter.
const BEHIND_MAX: u64 = 100;
/// Interval between attempts to change the membership or to find the leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks of members that catch up.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks of the members' versions while they differ.
const VERSIONS_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a member without a vote checks that its leader still sends appends.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for one step of [`Context::reconcile`].
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Failed or uncertain membership change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error(transparent)]
    Refused(#[from] ChangeRefusal),
    /// There was no leader before the deadline. Nothing was changed.
    #[error("no leader was found in time; the members were not changed")]
    NoLeader,
    /// The change may or may not have been written.
    #[error("the cluster did not answer in time: {why}")]
    Unknown { why: String },
}

/// Returns the index of the last entry that the leader has replicated to a member.
fn matched(metrics: &RaftMetrics<TypeConfig>, id: u64) -> Option<u64> {
    metrics.replication.as_ref()?.get(&id)?.as_ref().map(|last| last.index)
}

/// Services that membership changes use.
#[derive(Debug)]
pub(super) struct Context {
    pub(super) raft: Raft,
    pub(super) leader_watch: LeaderWatch,
    pub(super) state_machine: StateMachine,
    pub(super) proposer: Proposer,
    pub(super) transport: Arc<Transport>,
    /// Source of different ids for members that are added with the same URLs.
    pub(super) clock: Arc<dyn Clock>,
    pub(super) rules: ChangeRules,
    /// Newest version that the settings need.
    pub(super) wanted_version: u32,
    /// Time without an answer after which a member counts as unreachable.
    pub(super) silence: Duration,
    /// Time without an answer after which a spare takes the place of a voter.
    pub(super) replace_after: Duration,
    /// Term, and the time at which this leader last heard from each member, or first saw it.
    pub(super) heard: Mutex<(u64, BTreeMap<u64, Instant>)>,
    /// Held during a change, so that there is one at a time.
    pub(super) changing: tokio::sync::Mutex<()>,
}

/// Result of an attempt to change the membership.
enum Attempt {
    Done {
        id: u64,
        index: u64,
    },
    Refused(ChangeRefusal),
    /// The member does not lead. Nothing was changed.
    NotLeader,
}

impl Context {
    /// Changes the membership, through the leader if another member leads. Returns the id of the
    /// changed member.
    pub(super) async fn change(
        &self,
        change: MemberChange,
        timeout: Duration,
    ) -> Result<u64, ChangeError> {
        let deadline = Instant::now() + timeout;
        let late = |_| ChangeError::Unknown { why: "request timed out".to_owned() };
        loop {
            let mut attempt = tokio::time::timeout_at(deadline, self.lead(&change)).await;
            if let Ok(Ok(Attempt::NotLeader)) = attempt {
                attempt = tokio::time::timeout_at(deadline, self.forward(&change)).await;
            }
            match attempt.map_err(late)?? {
                Attempt::Refused(refusal) => return Err(refusal.into()),
                Attempt::NotLeader if Instant::now() + RETRY_INTERVAL < deadline => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Attempt::NotLeader => return Err(ChangeError::NoLeader),
                Attempt::Done { id, index } => {
                    let mut progress = self.state_machine.progress();
                    let here = progress.wait_for(|progress| progress.applied >= index);
                    return match tokio::time::timeout_at(deadline, here).await.map_err(late)? {
                        Ok(_) => Ok(id),
                        Err(_) => {
                            Err(ChangeError::Unknown { why: "this member stopped".to_owned() })
                        }
                    };
                }
            }
        }
    }

    /// Handles a change that another member forwarded.
    pub(super) async fn answer(&self, change: &MemberChange) -> Reply {
        match self.lead(change).await {
            Ok(Attempt::Done { id, index }) => Reply::Changed(Ok((id, index))),
            Ok(Attempt::Refused(refusal)) => Reply::Changed(Err(refusal)),
            Ok(Attempt::NotLeader) => Reply::NotLeader,
            Err(error) => Reply::Failed(error.to_string()),
        }
    }

    async fn forward(&self, change: &MemberChange) -> Result<Attempt, ChangeError> {
        let Some((id, leader)) = self.leader_watch.other_leader() else {
            return Ok(Attempt::NotLeader);
        };
        let mut client = PeerClient::new(self.transport.clone(), id, leader);
        match client.call_without_timeout(&Request::Change(change.clone())).await {
            Ok(Reply::Changed(Ok((id, index)))) => Ok(Attempt::Done { id, index }),
            Ok(Reply::Changed(Err(refusal))) => Ok(Attempt::Refused(refusal)),
            Ok(Reply::NotLeader) => Ok(Attempt::NotLeader),
            Ok(other) => Err(ChangeError::Unknown { why: format!("unexpected reply {other:?}") }),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(Attempt::NotLeader),
            Err(error) => Err(ChangeError::Unknown { why: error.to_string() }),
        }
    }

    /// Changes the membership if this member leads.
    async fn lead(&self, change: &MemberChange) -> Result<Attempt, ChangeError> {
        if self.leader_watch.leading_term().is_none() {
            return Ok(Attempt::NotLeader);
        }
        let _changing = self.changing.lock().await;
        let mut members = self.member_states();
        if check(change, &members, self.rules).is_err_and(|refusal| !refusal.is_temporary()) {
            // The caller will rely on this refusal.
            if !self.confirm().await? {
                return Ok(Attempt::NotLeader);
            }
            members = self.member_states();
        }
        if let Err(refusal) = check(change, &members, self.rules) {
            let removed = refusal == ChangeRefusal::NotFound
                && change.member().is_some_and(|id| self.has_removed(id));
            return Ok(Attempt::Refused(if removed { ChangeRefusal::Removed } else { refusal }));
        }
        let peer_of = |id: u64| {
            let found = members.iter().find(|seen| seen.id == id);
            found.map_or_default(|seen| seen.peer.clone())
        };
        let (id, changes) = match change {
            MemberChange::Add { peer_urls, learner } => {
                let now = self.clock.now().as_nanos();
                let id = member_id(peer_urls, &format!("{:x}{now}", self.transport.cluster));
                let peer = Peer::joining(peer_urls.clone(), *learner);
                (id, ChangeMembers::AddNodes(BTreeMap::from([(id, peer)])))
            }
            MemberChange::Remove(id) => (*id, self.removal(*id)),
            MemberChange::Update { id, peer_urls } => {
                let peer = Peer { peer_urls: peer_urls.clone(), ..peer_of(*id) };
                (*id, ChangeMembers::SetNodes(BTreeMap::from([(*id, peer)])))
            }
            MemberChange::Promote(id) => {
                let peer = Peer::joining(peer_of(*id).peer_urls, false);
                let as_voter = ChangeMembers::SetNodes(BTreeMap::from([(*id, peer)]));
                let votes = ChangeMembers::AddVoterIds(BTreeSet::from([*id]));
                (*id, ChangeMembers::Batch(vec![as_voter, votes]))
            }
        };
        let Some(index) = self.write(changes).await? else { return Ok(Attempt::NotLeader) };
        tracing::info!(?change, member = format_args!("{id:x}"), "membership changed");
        if matches!(change, MemberChange::Remove(_)) {
            self.record_removal(id).await;
        }
        Ok(Attempt::Done { id, index })
    }

    /// Decides the claim of a machine. Returns `None` if this member does not lead.
    pub(super) async fn heal(&self, claim: &Claim) -> Result<Option<Verdict>, ChangeError> {
        let _changing = self.changing.lock().await;
        let decide = || {
            let text = self.state_machine.state().machine.keys_v2.value(SETTINGS);
            let settings = Settings::parse(&text.unwrap_or_default());
            if settings.item(&RETIRED, &claim.machine).is_some() {
                return Step::Answer(Verdict::Retired);
            }

            let claim = Claim {
                size: settings.get(&MEMBERS).unwrap_or(claim.size),
                was_member: claim.was_member || self.has_removed(claim.id),
                ..claim.clone()
            };
            healing::decide(&claim, &self.member_states(), self.transport.me, self.replace_after)
        };
        if self.leader_watch.leading_term().is_none() {
            return Ok(None);
        }
        let needs_quorum =
            !matches!(decide(), Step::Answer(verdict) if verdict != Verdict::Removed);
        if needs_quorum && !self.confirm().await? {
            return Ok(None);
        }
        let step = decide();
        let own = |peer: &Peer| BTreeMap::from([(claim.id, peer.clone())]);
        let changes = match &step {
            Step::Answer(verdict) => return Ok(Some(verdict.clone())),
            Step::Move(peer, displaced) => {
                let nodes = own(peer).into_iter().chain(displaced.clone());
                vec![ChangeMembers::SetNodes(nodes.collect())]
            }
            Step::Add(peer) => vec![ChangeMembers::AddNodes(own(peer))],
            Step::Replace(old, peer) => {
                vec![self.removal(*old), ChangeMembers::AddNodes(own(peer))]
            }
        };
        for change in changes {
            if self.write(change).await?.is_none() {
                return Ok(None);
            }
        }
        tracing::warn!(member = format_args!("{:x}", claim.id), "membership healed: {step}");
        Ok(Some(Verdict::Member))
    }

    /// Returns `true` once the newest membership is committed, and this member still leads.
    async fn confirm(&self) -> Result<bool, ChangeError> {
        Ok(self.write(ChangeMembers::AddVoterIds(BTreeSet::new())).await?.is_some())
    }

    fn removal(&self, id: u64) -> ChangeMembers<u64, Peer> {
        let ids = BTreeSet::from([id]);
        if self.voters().contains(&id) {
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        }
    }

    /// Writes a change through openraft and returns the index of its log entry, or `None` if this
    /// member does not lead.
    async fn write(&self, changes: ChangeMembers<u64, Peer>) -> Result<Option<u64>, ChangeError> {
        loop {
            let written = self.raft.change_membership(changes.clone(), false).await;
            let error = match written {
                Ok(written) => return Ok(Some(written.log_id.index)),
                Err(RaftError::APIError(error)) => error,
                Err(RaftError::Fatal(error)) => {
                    return Err(ChangeError::Unknown { why: error.to_string() });
                }
            };
            match error {
                ClientWriteError::ForwardToLeader(_) => return Ok(None),
                // The previous change, or the first entry of the term, is not committed yet.
                ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                ClientWriteError::ChangeMembershipError(_)
                | ClientWriteError::LogEntryDiscarded(_)
                | ClientWriteError::PreconditionFailed(_) => {
                    return Err(ChangeError::Unknown { why: error.to_string() });
                }
            }
        }
    }

    /// Publishes an empty name for a removed member that never started. The published name is the
    /// record by which its calls are answered with `Removed`.
    async fn record_removal(&self, id: u64) {
        if self.state_machine.state().machine.published.contains_key(&id) {
            return;
        }
        let nothing = Command::Publish { member: id, name: String::new(), client_urls: Vec::new() };
        if let Err(error) = self.proposer.propose(vec![nothing], true, STEP_TIMEOUT).await {
            tracing::debug!(%error, "the removal of a member that never started was not recorded");
        }
    }

    /// Returns `true` if the member was removed from the cluster.
    pub(super) fn has_removed(&self, id: u64) -> bool {
        let state = self.state_machine.state();
        state.machine.published.contains_key(&id)
            && state.position.membership.get_node(&id).is_none()
    }

    fn voters(&self) -> BTreeSet<u64> {
        self.raft.voter_ids().collect()
    }

    /// Returns the members as this leader sees them.
    fn member_states(&self) -> Vec<MemberState> {
        let published = self.state_machine.state().machine.published.clone();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        let (now, mut heard) = (Instant::now(), self.heard.lock());
        let known = std::mem::replace(&mut *heard, (metrics.current_term, BTreeMap::new()));
        let known = if known.0 == metrics.current_term { known.1 } else { BTreeMap::new() };
        let one = |(id, peer): (&u64, &Peer)| {
            let answered_at =
                metrics.heartbeat.as_ref().and_then(|heartbeat| heartbeat.get(id)?.as_ref());
            let since_answer = answered_at.map(|at| openraft::Instant::elapsed(&**at));
            let since_answer =
                if *id == self.transport.me { Some(Duration::ZERO) } else { since_answer };
            let heard_at = since_answer.and_then(|since| now.checked_sub(since));
            let heard_at = heard_at.max(known.get(id).copied()).unwrap_or(now);
            heard.1.insert(*id, heard_at);
            let matched = matched(&metrics, *id).unwrap_or(0);
            MemberState {
                id: *id,
                peer: peer.clone(),
                started: published.get(id).is_some_and(|published| !published.name.is_empty()),
                answers: since_answer.is_some_and(|since| since < self.silence),
                silent_for: now - heard_at,
                is_voter: metrics.membership_config.voter_ids().any(|voter| voter == *id),
                in_sync: matched * 100 >= last * IN_SYNC_PERCENT && matched > 0,
            }
        };
        metrics.membership_config.nodes().map(one).collect()
    }

    /// Runs [`Self::reconcile`] while this member leads, until `stop`. A member that may have been
    /// removed asks the others.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut leader_watch = self.leader_watch.clone();
        loop {
            let again = match self.leader_watch.leading_term() {
                Some(_) => {
                    let reconciled = tokio::time::timeout(STEP_TIMEOUT, self.reconcile());
                    match stop.run_until_cancelled(reconciled).await {
                        Some(reconciled) => reconciled.unwrap_or(Some(CATCH_UP_INTERVAL)),
                        None => return,
                    }
                }
                // A removed voter becomes a candidate, and its calls are answered with `Removed`.
                None if self.voters().contains(&self.transport.me) => None,
                None => {
                    // The leader sends nothing to a removed member, so it has to ask.
                    if self
                        .transport
                        .peers()
                        .last_append
                        .is_some_and(|at| at.elapsed() > self.silence)
                    {
                        let probed = tokio::time::timeout(STEP_TIMEOUT, self.probe_members());
                        if stop.run_until_cancelled(probed).await.is_none() {
                            return;
                        }
                    }
                    Some(PROBE_INTERVAL)
                }
            };
            let changed = async {
                match again {
                    Some(again) => {
                        tokio::time::sleep(again).await;
                        true
                    }
                    None => leader_watch.changed().await,
                }
            };
            if stop.run_until_cancelled(changed).await != Some(true) {
                return;
            }
        }
    }

    /// Connects to the other members. Their welcome shows if this member was removed.
    async fn probe_members(&self) {
        for (id, peer) in self.leader_watch.members() {
            let mut client = PeerClient::new(self.transport.clone(), id, peer);
            // Only the welcome matters, and the transport records it.
            client.call(&Request::ReadIndex, PROBE_INTERVAL).await.ok();
        }
    }

    /// Takes the next step towards a stable membership: finishes a joint change, promotes a member
    /// that has caught up, swaps a spare for a lost voter, or raises the cluster's version.
    ///
    /// Returns the time until the next check, or `None` if there is nothing to do until the
    /// membership changes.
    async fn reconcile(&self) -> Option<Duration> {
        let Ok(_changing) = self.changing.try_lock() else { return Some(CATCH_UP_INTERVAL) };
        let membership = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.membership_config.clone()
        };
        if let [_, .., last] = membership.get_joint_config().as_slice() {
            let voters = ChangeMembers::ReplaceAllVoters(last.clone());
            return self.write_step(voters, "joint membership change finished").await;
        }
        let voters = self.voters();
        let joining = |id: &u64, peer: &Peer| !voters.contains(id) && !peer.is_learner();
        let joining: Vec<u64> =
            membership.nodes().filter(|(id, peer)| joining(id, peer)).map(|(id, _)| *id).collect();
        if let Some(id) = joining.iter().find(|id| self.has_caught_up(**id)) {
            let promoted = ChangeMembers::AddVoterIds(BTreeSet::from([*id]));
            return self.write_step(promoted, "member has caught up and is a voter now").await;
        }
        let members = self.member_states();
        if let Some(spare) = members.iter().find(|member| member.is_spare()) {
            return self.advance_spare(spare, &members).await;
        }
        if !joining.is_empty() {
            return Some(CATCH_UP_INTERVAL);
        }
        self.raise_version(membership.nodes().map(|(id, _)| *id)).await
    }

    async fn advance_spare(
        &self,
        spare: &MemberState,
        members: &[MemberState],
    ) -> Option<Duration> {
        match healing::advance(spare, members, self.replace_after) {
            SpareStep::Swap(lost) if self.has_caught_up(spare.id) => {
                let mut voters = self.voters();
                voters.remove(&lost);
                voters.insert(spare.id);
                let peer = Peer::joining(spare.peer.peer_urls.clone(), false);
                let as_voter = ChangeMembers::SetNodes(BTreeMap::from([(spare.id, peer)]));
                let swap =
                    ChangeMembers::Batch(vec![as_voter, ChangeMembers::ReplaceAllVoters(voters)]);
                let done = format!("member {:x} has taken the place of {lost:x}", spare.id);
                self.write_step(swap, &done).await
            }
            SpareStep::Dismiss => {
                self.write_step(self.removal(spare.id), "spare member removed").await
            }
            SpareStep::Swap(_) | SpareStep::Wait => Some(CATCH_UP_INTERVAL),
        }
    }

    async fn write_step(&self, changes: ChangeMembers<u64, Peer>, done: &str) -> Option<Duration> {
        match self.write(changes).await {
            Ok(Some(_)) => tracing::info!("{done}"),
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "membership change failed; it will be retried"),
        }
        Some(CATCH_UP_INTERVAL)
    }

    fn has_caught_up(&self, id: u64) -> bool {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        matched(&metrics, id).is_some_and(|matched| matched + BEHIND_MAX >= last)
    }

    /// Raises the version of the cluster if all members support a newer one.
    async fn raise_version(&self, members: impl Iterator<Item = u64>) -> Option<Duration> {
        let current = versions::of_cluster(&self.state_machine.state().machine);
        let own = self.transport.offered(current);
        if current >= self.transport.versions.newest.min(self.wanted_version) {
            return None;
        }
        let mut versions_by_member = self.transport.peers().versions.clone();
        let newest = own.newest.min(self.wanted_version);
        versions_by_member.insert(self.transport.me, versions::Versions { newest, ..own });
        let command = versions::raise(current, members, &versions_by_member);
        if let Some(command) = command
            && let Err(error) = self.proposer.propose(vec![command], true, STEP_TIMEOUT).await
        {
            tracing::debug!(%error, "cluster version was not raised");
        }
        Some(VERSIONS_INTERVAL)
    }
}
