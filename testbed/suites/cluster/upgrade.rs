//! Rolling updates from the previous release.

use testbed::etcd::{Member, START};
use testbed::wait;
use testbed::writer::Writer;

use super::members::leader;

/// The release before this one.
const PREVIOUS: &str = "00fe681e";

/// Updates three members one after the other in this order, while a client writes.
fn update_in_order(name: &str, order: [usize; 3]) {
    let test_env = super::test_env(name);
    let released = testbed::from_xtask("COREBOX_RELEASED").unwrap().join(PREVIOUS).join("corebox");
    let as_released = |member: Member| member.by_corebox(Some(&released));
    let mut members = super::started_with(&test_env, &["a", "b", "c"], as_released);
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
