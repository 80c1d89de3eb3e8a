//! Members of a cluster in memory, and their writes.

use std::time::Duration;

use crate::consensus::Member;
use crate::server::v3::tests::TestCluster;
use base::net::{Address, Net as _};
use store::Command;

pub(super) const TIMEOUT: Duration = Duration::from_secs(7);

/// Starts a cluster. Returns it with its members, the leader first and the others by falling id.
pub(super) async fn started(names: &[&str]) -> (TestCluster, Vec<Member>) {
    let cluster = TestCluster::new(names);
    let mut members = Vec::new();
    for name in names {
        members.push(cluster.start(name).await.member.clone());
    }
    tokio::time::sleep(TIMEOUT).await;
    members.sort_by_key(|member| (!member.status().is_leader, u64::MAX - member.id()));
    (cluster, members)
}

#[tokio::test(start_paused = true)]
async fn writes_do_not_queue_behind_those_for_a_hung_leader() {
    let (cluster, members) = started(&["a", "b", "c"]).await;
    let (_, leader) = members[1].leader_watch().other_leader().unwrap();
    let address = leader.peer_urls[0].trim_start_matches("http://").parse().unwrap();
    members[0].shut_down("hung".to_owned()).await;
    cluster.close_peer_port(members[0].id()).await;
    let _silent = cluster.net().bind(&Address::Tcp(address)).await.unwrap();
    members[0].stop(TIMEOUT).await.unwrap();
    let write = || members[1].propose(vec![Command::Expire], TIMEOUT);
    for _ in 0..8 {
        tokio::time::timeout(Duration::from_millis(10), write()).await.unwrap_err();
    }
    tokio::time::timeout(Duration::from_millis(1_500), write()).await.unwrap().unwrap();
}
