//! Members that lose their data, are replaced, added and removed while the cluster runs.

use std::assert_matches;
use std::fs;
use std::time::Duration;

use serde_json::{Value, json};
use testbed::etcd::{Member, START, TestEnv};
use testbed::http::{HttpResponse, Request};
use testbed::process::Program;
use testbed::wait;
use testbed::writer::Writer;

use super::members::leader;

/// Returns the member list of one member.
pub(super) fn listed(member: &Member) -> Vec<Value> {
    member.json("/v2/members").unwrap()["members"].as_array().unwrap().clone()
}

fn id_of(member: &Member, name: &str) -> String {
    let found = listed(member).into_iter().find(|listed| listed["name"] == name);
    found.unwrap()["id"].as_str().unwrap().to_owned()
}

fn delete(through: &Member, id: &str) -> HttpResponse {
    let path = format!("/v2/members/{id}");
    through.ask(&Request { method: "DELETE", path: &path, body: None }).unwrap()
}

/// Removes a member through another one.
fn remove(through: &Member, id: &str) {
    let answer = delete(through, id);
    assert_eq!(answer.status, 204, "{}", answer.body);
}

/// Adds a member through the first running one, without starting it.
fn add(running: &[Member], joins: Member) -> Member {
    let wanted = json!({ "peerURLs": [format!("http://{}", joins.peer)] }).to_string();
    // Right after a change a member may not have answered its leader yet.
    wait::until("the member to be added", START, || {
        let answer = super::ask_json(&running[0], "POST", "/v2/members", &wanted);
        if answer.status == 201 { Ok(()) } else { Err(answer.body) }
    })
    .unwrap();
    let all = super::initial_cluster(running.iter().chain([&joins]));
    joins.flag("initial-cluster", all).flag("initial-cluster-state", "existing")
}

/// Waits until a member is a voter.
pub(super) fn wait_until_voter(member: &Member) {
    wait::until("the member to vote", START, || {
        let text = member.log().map_err(|error| error.to_string())?;
        let metrics = member.get("/metrics").map_err(|error| error.to_string())?.body;
        let learner = metrics.lines().any(|line| line == "etcd_server_is_learner 0");
        if learner { Ok(()) } else { Err(text) }
    })
    .unwrap();
}

#[test]
fn member_without_its_data_does_not_start_and_can_be_replaced() {
    let test_env = super::test_env("lost-disk");
    let mut members = super::started(&test_env, &["a", "b", "c"]);
    let leads = leader(&members, None);
    let (victim, away) = ((leads + 1) % 3, (leads + 2) % 3);
    members[away].kill();
    members[leads].set("/paid", "yes").unwrap();
    members[victim].kill();
    fs::remove_dir_all(&members[victim].data).unwrap();

    members[victim].start().unwrap();
    let ended = members[victim].ended(START).unwrap();
    assert_eq!(ended.code(), Some(1));
    let text = members[victim].log().unwrap();
    assert!(text.contains("has already been bootstrapped"), "{text}");
    let id = id_of(&members[leads], &members[victim].name);
    assert!(
        text.contains(&format!(
            "hint: replace it: on another member run `etcdctl member remove {id}`"
        )),
        "{text}"
    );

    members[away].start_healthy().unwrap();
    remove(&members[leads], &id);
    fs::remove_dir_all(&members[victim].data).ok();
    let old = members.remove(victim);
    let again = Member::at(&test_env.dir, &old.name, old.client, old.peer);
    let mut again = add(&members, again);
    again.start_healthy().unwrap();
    assert_eq!(again.value("/paid").unwrap(), "yes");
    // The test needs its vote below, once another member is killed.
    wait::until("the new member to count", START, || {
        let listed = listed(&again);
        if listed.iter().all(|one| one["name"] != "") { Ok(()) } else { Err(format!("{listed:?}")) }
    })
    .unwrap();
    wait_until_voter(&again);
    members[0].kill();
    members[1].set("/after", "1").unwrap();
    assert_eq!(again.value("/after").unwrap(), "1");
    assert_eq!(again.value("/paid").unwrap(), "yes");
}

#[test]
fn uncommitted_change_is_no_reason_for_a_refusal() {
    let unchecked = |member: Member| member.flag("strict-reconfig-check", "false");
    let mut members = super::started_with(&super::test_env("uncommitted"), &["a", "b"], unchecked);
    let leads = members.remove(leader(&members, None));
    let wanted = json!({ "peerURLs": ["http://127.0.0.1:1"] }).to_string();
    let add = || super::ask_json(&leads, "POST", "/v2/members", &wanted).status;
    members[0].kill();
    assert_eq!([add(), add()], [500, 500]);
    members[0].start_healthy().unwrap();
    // The first request was committed meanwhile, or dropped.
    let status = add();
    assert_matches!(status, 409 | 201, "{status}");
    assert_eq!(add(), 409);
    assert_eq!(listed(&leads).len(), 3);
}

#[test]
fn removed_member_exits_with_an_error() {
    let mut members = super::three_members("removed");
    let id = id_of(&members[0], "c");
    remove(&members[0], &id);
    let ended = members[2].ended(START).unwrap();
    assert_eq!(ended.code(), Some(1));
    let text = members[2].log().unwrap();
    assert!(text.contains("this member was removed from the cluster"), "{text}");
    members[2].start().unwrap();
    members[2].ended(START).unwrap();
    let again = delete(&members[0], &id);
    assert_eq!(again.status, 410, "{}", again.body);
    members[0].set("/rest", "1").unwrap();
    assert_eq!(listed(&members[1]).len(), 2);
}

#[test]
fn older_copy_of_a_data_directory_catches_up() {
    let mut members = super::three_members("older-copy");
    let leads = leader(&members, None);
    let restored = (leads + 1) % 3;
    let copy = |from: &str, to: &str| {
        Program::new("cp").args(["-a", from, to]).run(START).unwrap();
    };
    let data = members[restored].data.to_str().unwrap().to_owned();
    members[restored].stop().unwrap();
    copy(&data, &format!("{data}.old"));
    members[restored].start_healthy().unwrap();
    for number in 0..100 {
        members[leads].set("/newer", &number.to_string()).unwrap();
    }
    assert_eq!(members[restored].value("/newer").unwrap(), "99");
    members[restored].kill();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(format!("{data}.old"), &data).unwrap();
    members[restored].start_healthy().unwrap();
    assert_eq!(members[restored].value("/newer").unwrap(), "99");
    // It has the entries itself, and its vote counts.
    members[leads].kill();
    let other = (leads + 2) % 3;
    members[other].set("/last", "1").unwrap();
    assert_eq!(members[restored].value("/newer").unwrap(), "99");
    let message = "has lost entries that it had acknowledged";
    assert!(members[leads].log().unwrap().contains(message), "{}", members[leads].log().unwrap());
}

#[test]
fn bootstrap_flags_have_no_effect_on_existing_data() {
    let mut member = super::one_member("flags");
    member.set("/x", "1").unwrap();
    let with = |member: Member, flags: &[(&str, &str)]| {
        flags.iter().fold(member, |member, (name, value)| member.flag(name, *value))
    };
    for flags in [
        &[("initial-cluster-state", "existing")][..],
        &[("initial-cluster-token", "other")],
        &[("initial-cluster", ""), ("discovery", "http://127.0.0.1:9/none")],
        &[("discovery", ""), ("initial-cluster", "z=http://127.0.0.1:9")],
    ] {
        member.stop().unwrap();
        member = with(member, flags);
        member.start_healthy().unwrap();
        assert_eq!(member.value("/x").unwrap(), "1", "{flags:?}");
    }
    assert!(member.log().unwrap().contains("flags for a new member have no effect"));
}

/// Replaces a lost member, shrinks the cluster to one and grows it to five, while a client writes.
#[test]
fn timed_cluster_shrinks_and_grows_under_load_without_losing_a_write() {
    let test_env = super::test_env("reshape");
    let mut members = super::started(&test_env, &["a", "b", "c"]);
    let writer = Writer::start(&members);
    let lost = members.pop().unwrap();
    writer.use_members(&members.iter().collect::<Vec<_>>());
    let id = id_of(&members[0], &lost.name);
    drop(lost);
    remove(&members[0], &id);
    members.push(add_and_start(&test_env, &members, "d"));
    while members.len() > 1 {
        let gone = members.remove(0);
        writer.use_members(&members.iter().collect::<Vec<_>>());
        remove(&members[0], &id_of(&members[0], &gone.name));
    }
    for name in ["e", "f", "g", "h"] {
        members.push(add_and_start(&test_env, &members, name));
        writer.use_members(&members.iter().collect::<Vec<_>>());
    }
    let written = writer.stop();
    assert!(written.acknowledged.len() > 100, "{} writes", written.acknowledged.len());
    assert!(written.longest_pause < Duration::from_secs(5), "{:?}", written.longest_pause);
    for member in &members {
        written.check(member).unwrap();
        assert_eq!(listed(member).len(), 5);
    }
}

/// Adds a member and waits until it serves and is a voter.
fn add_and_start(test_env: &TestEnv, running: &[Member], name: &str) -> Member {
    let mut member = add(running, Member::new(test_env, name).unwrap());
    member.start_healthy().unwrap();
    wait_until_voter(&member);
    member
}
