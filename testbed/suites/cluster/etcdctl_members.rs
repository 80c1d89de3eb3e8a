//! Our `etcdctl` changes the members of real etcds: 3.5.1 over the v3 API, 3.4.23 over the v2
//! API.

use std::path::{Path, PathBuf};

use testbed::etcd::{ANSWER, Member, START, TestEnv};
use testbed::process::Program;
use testbed::wait;

/// Returns the path of a real etcd.
fn peer(name: &str) -> PathBuf {
    testbed::peers().join(name).join("etcd")
}

/// Starts a cluster of one, and makes a second member that has not joined yet.
fn one_and_another(test_env: &TestEnv, program: &Path) -> (Member, Member) {
    // The check refuses to remove a member that joined less than five seconds ago.
    let set = |member: Member| {
        member.by(program).flag("enable-v2", "true").flag("strict-reconfig-check", "false")
    };
    let mut one = set(super::unstarted(test_env, "one"));
    one.start_healthy().unwrap();
    (one, set(Member::new(test_env, "two").unwrap()))
}

fn etcdctl(api: &str, member: &Member, words: &[&str]) -> Program {
    crate::own_etcdctl(api)
        .env("ETCDCTL_ENDPOINTS", format!("http://{}", member.client))
        .args(words)
}

fn output_of(api: &str, member: &Member, words: &[&str]) -> String {
    etcdctl(api, member, words).run(ANSWER).unwrap()
}

/// Returns the value of a setting that `member add` has printed.
fn setting<'a>(printed: &'a str, name: &str) -> &'a str {
    let line = printed.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix("=\""));
    line.and_then(|value| value.strip_suffix('"')).unwrap_or_else(|| panic!("{name}: {printed}"))
}

/// Starts a member with the settings that `member add` has printed.
fn join(member: Member, printed: &str) -> Member {
    assert_eq!(setting(printed, "ETCD_NAME"), member.name);
    let mut member = member
        .flag("initial-cluster", setting(printed, "ETCD_INITIAL_CLUSTER"))
        .flag("initial-cluster-state", setting(printed, "ETCD_INITIAL_CLUSTER_STATE"));
    member.start().unwrap();
    member
}

/// Waits for a write. etcd answers a change of members before its Raft counts it as applied, and drops
/// a next change that comes in between.
fn settle(member: &Member) {
    member.set("/settled", "").unwrap();
}

#[test]
fn learner_is_added_promoted_and_removed_over_v3() {
    let test_env = super::test_env("ctl-change-v3");
    let (one, two) = one_and_another(&test_env, &peer("pypi"));
    let urls = format!("--peer-urls=http://{}", two.peer);
    let added = output_of("3", &one, &["member", "add", "two", "--learner", &urls]);
    let id = added.split_whitespace().nth(1).unwrap();
    let cluster = added.lines().next().unwrap().split_whitespace().next_back().unwrap();
    let first = format!("Member {id:>16} added to cluster {cluster:>16}\n\nETCD_NAME=\"two\"\n");
    assert!(added.starts_with(&first), "{added}");
    let peer_url = format!("http://{}", two.peer);
    assert_eq!(setting(&added, "ETCD_INITIAL_ADVERTISE_PEER_URLS"), peer_url);
    let listed = output_of("3", &one, &["member", "list"]);
    assert!(listed.contains(&format!("{id}, unstarted, , {peer_url}, , true\n")), "{listed}");

    let _two = join(two, &added);
    wait::until("the learner to be promoted", START, || {
        let outcome = etcdctl("3", &one, &["member", "promote", id]).finish(ANSWER);
        let outcome = outcome.map_err(|error| error.to_string())?;
        let promoted = format!("Member {id:>16} promoted in cluster {cluster:>16}\n");
        if outcome.stdout == promoted { Ok(()) } else { Err(outcome.stderr) }
    })
    .unwrap();
    settle(&one);
    let updated = output_of("3", &one, &["member", "update", id, &urls]);
    assert_eq!(updated, format!("Member {id:>16} updated in cluster {cluster:>16}\n"));
    settle(&one);
    let removed = output_of("3", &one, &["member", "remove", id, "-w", "table"]);
    assert_eq!(removed.lines().count(), 5, "{removed}");
    settle(&one);
    let outcome = etcdctl("3", &one, &["member", "remove", id]).finish(ANSWER).unwrap();
    let refused = (outcome.status.code(), outcome.stderr.as_str());
    assert_eq!(refused, (Some(1), "Error: etcdserver: member not found\n"));
}

#[test]
fn member_is_added_updated_and_removed_over_v2() {
    let test_env = super::test_env("ctl-change-v2");
    let (one, two) = one_and_another(&test_env, &peer("debian"));
    let peer_url = format!("http://{}", two.peer);
    let added = output_of("2", &one, &["member", "add", "two", &peer_url]);
    let id = added.split_whitespace().nth(6).unwrap();
    let first = format!("Added member named two with ID {id} to cluster\n\nETCD_NAME=\"two\"\n");
    assert!(added.starts_with(&first), "{added}");
    let mut two = join(two, &added);
    two.healthy().unwrap();
    settle(&one);
    let updated = output_of("2", &one, &["member", "update", id, &peer_url]);
    assert_eq!(updated, format!("Updated member with ID {id} in cluster\n"));
    settle(&one);
    let removed = output_of("2", &one, &["member", "remove", id]);
    assert_eq!(removed, format!("Removed member {id} from cluster\n"));
    settle(&one);
    let outcome = etcdctl("2", &one, &["member", "remove", id]).finish(ANSWER).unwrap();
    let refused = format!("Couldn't find a member in the cluster with an ID of {id}.\n");
    assert_eq!((outcome.status.code(), outcome.stderr), (Some(1), refused));
}
