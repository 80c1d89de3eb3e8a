//! Corruption check: members compare the hashes of their v3 keys.
//!
//! ```text
//!  start    ─▶ query the others ─────▶ this member differs ─▶ it serves no clients
//!  interval ─▶ leader queries others ─▶ a member differs ───▶ alarm CORRUPT: no v3 reads or writes
//! ```
//! A member is skipped if it does not answer, or if its compacted revision is different.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;

use crate::consensus::versions::by_cluster;
use crate::consensus::{Member, Peer};
use crate::server::hash_kv::{self, HashKv, HashQuery, PATH};
use base::http::client::{HttpClient, Request};
use base::url::Url;
use store::keys_v3::{Alarm, Change, RaisedAlarm};
use store::mvcc::revision::NEVER_COMPACTED;

/// Timeout for the hash of another member, which has to read all its keys.
const HASH_TIMEOUT: Duration = Duration::from_mins(1);
/// Timeout for the proposal of the alarm.
const ALARM_TIMEOUT: Duration = Duration::from_secs(5);

/// Result of a comparison.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Comparison {
    /// All compared hashes are equal.
    Equal,
    /// These members differ from a majority with equal hashes.
    Corrupt(Vec<u64>),
    /// These members differ from this one, and no hash has a majority.
    Undecided(Vec<u64>),
}

/// Compares the hash of this member with those of others, in a cluster of `members` members.
fn compare(own: &HashKv, others: &[HashKv], members: usize) -> Comparison {
    let comparable = |other: &&HashKv| {
        (other.hash_revision, other.compact_revision) == (own.hash_revision, own.compact_revision)
    };
    let mut by_hash: BTreeMap<u32, Vec<u64>> = BTreeMap::new();
    for known in [own].into_iter().chain(others.iter().filter(comparable)) {
        by_hash.entry(known.hash).or_default().push(known.header.member_id);
    }
    if by_hash.len() < 2 {
        return Comparison::Equal;
    }
    let majority = by_hash.iter().find(|(_, ids)| 2 * ids.len() > members);
    let correct = majority.map_or(own.hash, |(hash, _)| *hash);
    let decided = majority.is_some();
    by_hash.remove(&correct);
    let differ = by_hash.into_values().flatten().collect();
    if decided { Comparison::Corrupt(differ) } else { Comparison::Undecided(differ) }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the data of member {member:x} differ from those of the others: remove it from the cluster, \
     and add it again with an empty data directory"
)]
pub struct CorruptError {
    member: u64,
}

/// Compares this member with the others before it serves clients.
pub async fn check_start(member: &Member, http: &HttpClient) -> Result<(), CorruptError> {
    let differs = match compare_all(member, http).await {
        Comparison::Equal => false,
        Comparison::Corrupt(ids) => ids.contains(&member.id()),
        Comparison::Undecided(_) => true,
    };
    if differs { Err(CorruptError { member: member.id() }) } else { Ok(()) }
}

/// Condition for a regular comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Due {
    /// After each interval.
    Always,
    /// Only if the keys were compacted since the last comparison.
    AfterCompaction,
}

/// Compares all members every `interval` while this one is the leader. Never returns.
pub async fn check_regularly(member: Member, http: HttpClient, interval: Duration, due: Due) {
    let compacted = || member.read(|machine| machine.keys_v3.now().compact_revision());
    let mut checked = NEVER_COMPACTED;
    loop {
        tokio::time::sleep(interval).await;
        if member.status().is_leader && (due == Due::Always || compacted() != checked) {
            checked = compacted();
            check_once(&member, &http).await;
        }
    }
}

async fn check_once(member: &Member, http: &HttpClient) {
    let (Comparison::Corrupt(ids) | Comparison::Undecided(ids)) = compare_all(member, http).await
    else {
        return;
    };
    for id in ids {
        let raised = RaisedAlarm { alarm: Alarm::Corrupt, member: id };
        if member.read(|machine| machine.keys_v3.alarms().has(raised)) {
            continue;
        }
        tracing::error!(member = format_args!("{id:x}"), "the data of a member differ");
        let command = member.read(|machine| by_cluster(machine, Change::RaiseAlarm(raised)));
        if let Err(error) = member.propose(vec![command], ALARM_TIMEOUT).await {
            tracing::warn!(%error, "the alarm was not raised; the next check raises it");
        }
    }
}

async fn compare_all(member: &Member, http: &HttpClient) -> Comparison {
    let own = match hash_kv::hash(member, 0).await {
        Ok(own) => own,
        Err(error) => {
            tracing::warn!(%error, "the data of the members were not compared");
            return Comparison::Equal;
        }
    };
    let members = member.members();
    let others = members.iter().filter(|(id, _)| *id != member.id());
    let requests = others.map(|(_, peer)| hash_of(http, peer, own.hash_revision));
    let others: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
    tracing::debug!(revision = own.hash_revision, compared = others.len(), "data compared");
    compare(&own, &others, members.len())
}

/// Requests the hash of another member. Releases without this route answer 404.
async fn hash_of(http: &HttpClient, peer: &Peer, revision: i64) -> Option<HashKv> {
    let body = serde_json::to_vec(&HashQuery { revision }).ok()?;
    for url in &peer.peer_urls {
        let Ok(Url { origin, .. }) = url.parse() else { continue };
        let request = Request::get(PATH).with_body("application/json", body.clone());
        match http.call(&origin, request.within(HASH_TIMEOUT)).await {
            Ok(answer) if answer.status.is_success() => {
                return serde_json::from_slice(&answer.body).ok();
            }
            Ok(answer) => {
                tracing::debug!(url, status = %answer.status, "no hash from a member");
                return None;
            }
            Err(error) => tracing::debug!(url, %error, "cannot reach a member for its hash"),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use openraft::entry::RaftEntry as _;
    use openraft::storage::RaftStateMachine as _;

    use super::*;
    use crate::consensus::types::Entry;
    use crate::server::hash_kv::Header;
    use crate::server::v3::tests::TestCluster;
    use base::clock::Timestamp;
    use rpc::wire::v3::etcdserverpb::request_op::Request as Op;
    use rpc::wire::v3::etcdserverpb::{PutRequest, RequestOp};
    use store::Command;
    use store::keys_v3::RequestError;
    use store::{Batch, Outcome};

    fn put(value: &[u8]) -> Command {
        let put = PutRequest { key: b"k".to_vec(), value: value.to_vec(), ..Default::default() };
        Command::V3(Change::Op(RequestOp { request: Some(Op::RequestPut(put)) }))
    }

    /// Applies a command to one member only, to simulate corrupt data.
    async fn corrupt(member: &Member, command: Command) {
        let mut state_machine = member.internals().2.clone();
        let applied = state_machine.state().position.applied.unwrap();
        let batch = Batch { time: Timestamp::EPOCH, commands: [command].into() };
        let entry = Entry::new_normal(applied, batch);
        state_machine.apply(stream::iter([Ok((entry, None))])).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn alarm_is_raised_for_a_corrupt_member() {
        let cluster = TestCluster::new(&["a", "b", "c"]);
        let (a, b, c) = tokio::join!(cluster.start("a"), cluster.start("b"), cluster.start("c"));
        let members = [a, b, c].map(|service| service.member.clone());
        let second = Duration::from_secs(1);
        while !members.iter().any(|member| member.status().is_leader) {
            tokio::time::sleep(second).await;
        }
        let leader = members.iter().find(|member| member.status().is_leader).unwrap();
        let corrupted = members.iter().find(|member| !member.status().is_leader).unwrap();
        let http = cluster.http();
        let alarms = || leader.read(|machine| machine.keys_v3.alarms().iter().collect::<Vec<_>>());
        leader.propose(vec![put(b"1")], second).await.unwrap();
        check_once(leader, &http).await;
        assert_eq!(alarms(), []);
        check_start(corrupted, &http).await.unwrap();
        corrupt(corrupted, put(b"2")).await;
        leader.propose(vec![put(b"3")], second).await.unwrap();
        check_once(leader, &http).await;
        assert_eq!(alarms(), [RaisedAlarm { alarm: Alarm::Corrupt, member: corrupted.id() }]);
        let refused = leader.propose(vec![put(b"4")], second).await.unwrap();
        assert_eq!(refused, [Outcome::V3(Err(RequestError::Corrupt))]);
    }

    fn hashed(member_id: u64, hash: u32) -> HashKv {
        let header = Header { member_id, ..Header::default() };
        HashKv { header, hash, compact_revision: 3, hash_revision: 9 }
    }

    #[test]
    fn members_that_differ_from_a_majority_are_corrupt() {
        let own = hashed(1, 7);
        let same = [hashed(2, 7), hashed(3, 7)];
        assert_eq!(compare(&own, &same, 3), Comparison::Equal);
        let one_differs = [hashed(2, 8), hashed(3, 7)];
        assert_eq!(compare(&own, &one_differs, 3), Comparison::Corrupt(vec![2]));
        let own_differs = [hashed(2, 8), hashed(3, 8)];
        assert_eq!(compare(&own, &own_differs, 3), Comparison::Corrupt(vec![1]));
    }

    #[test]
    fn comparison_without_a_majority_is_undecided() {
        let own = hashed(1, 7);
        assert_eq!(compare(&own, &[hashed(2, 8)], 2), Comparison::Undecided(vec![2]));
        assert_eq!(compare(&own, &[hashed(2, 8)], 3), Comparison::Undecided(vec![2]));
        let all_differ = [hashed(2, 8), hashed(3, 9)];
        assert_eq!(compare(&own, &all_differ, 3), Comparison::Undecided(vec![2, 3]));
    }

    #[test]
    fn members_at_other_revisions_are_not_compared() {
        let own = hashed(1, 7);
        let compacted = HashKv { compact_revision: 4, ..hashed(2, 8) };
        let behind = HashKv { hash_revision: 8, ..hashed(3, 8) };
        assert_eq!(compare(&own, &[compacted, behind], 3), Comparison::Equal);
        assert_eq!(compare(&own, &[], 3), Comparison::Equal);
    }
}
