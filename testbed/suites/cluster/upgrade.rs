//! Rolling updates from the released versions.

use std::path::PathBuf;

use testbed::etcd::{Member, START};
use testbed::wait;
use testbed::writer::Writer;

use super::members::leader;

const FIRST: &str = "c0911ce";
const SECOND: &str = "149ad78";
const THIRD: &str = "0af66495";
const FOURTH: &str = "2a8c068a";
const FIFTH: &str = "db96b76d";
const SIXTH: &str = "00fe681e";

/// Returns the path of a released program.
fn released(commit: &str) -> PathBuf {
    testbed::from_xtask("COREBOX_RELEASED").unwrap().join(commit).join("corebox")
}

/// Updates clusters of each release, and mixed ones.
fn update_in_order(name: &str, order: [usize; 3]) {
    let mixed = [[FIRST, FIRST, SECOND], [FIRST, SECOND, SECOND], [FIRST, SECOND, THIRD]];
    let uniform = [FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH].map(|commit| [commit; 3]);
    for (number, commits) in uniform.into_iter().chain(mixed).enumerate() {
        testbed::progress::say(&format!("members of {commits:?}"));
        update(&format!("{name}{number}"), commits, order);
    }
}

/// Updates three members one after the other in this order, while a client writes.
fn update(name: &str, commits: [&str; 3], order: [usize; 3]) {
    let test_env = super::test_env(name);
    let members = test_env.cluster(&["a", "b", "c"]).unwrap().into_iter().zip(commits);
    let old = |(member, commit): (Member, &str)| member.by_corebox(Some(&released(commit)));
    let mut members: Vec<_> = members.map(old).collect();
    super::start_all(&mut members);
    let writer = Writer::start(&members);
    for at in order {
        // The leader changes with the updates, so its place in the order is arbitrary.
        leader(&members, None);
        members[at].stop().unwrap();
        let updated = members.remove(at).by_corebox(None);
        members.insert(at, updated);
        members[at].start_healthy().unwrap();
    }
    let written = writer.stop();
    assert!(written.acknowledged.len() > 50, "{} writes", written.acknowledged.len());
    for member in &members {
        written.check(member).unwrap();
    }
    // The cluster uses its new version once every member has it.
    wait::until("the cluster's version to rise", START, || {
        let metrics = members[0].get("/metrics").map_err(|error| error.to_string())?.body;
        let risen = metrics.lines().any(|line| line == "corebox_cluster_version 3");
        if risen { Ok(()) } else { Err("it is lower".to_owned()) }
    })
    .unwrap();
}

#[test]
fn soak_members_are_updated_in_the_order_abc() {
    update_in_order("abc", [0, 1, 2]);
}

#[test]
fn soak_members_are_updated_in_the_order_acb() {
    update_in_order("acb", [0, 2, 1]);
}

#[test]
fn soak_members_are_updated_in_the_order_bac() {
    update_in_order("bac", [1, 0, 2]);
}

#[test]
fn soak_members_are_updated_in_the_order_bca() {
    update_in_order("bca", [1, 2, 0]);
}

#[test]
fn soak_members_are_updated_in_the_order_cab() {
    update_in_order("cab", [2, 0, 1]);
}

#[test]
fn soak_members_are_updated_in_the_order_cba() {
    update_in_order("cba", [2, 1, 0]);
}
