//! A rolling update from the released version.

use std::path::PathBuf;

use testbed::etcd::{Member, START};
use testbed::wait;
use testbed::writer::Writer;

use super::members::leader;

/// Returns the path of the released program.
fn released() -> PathBuf {
    let program = std::env::var_os("COREBOX_RELEASED");
    program.expect("run the suites through `cargo xtask test`").into()
}

/// Updates three members one after the other in this order, while a client writes.
fn update_in_order(name: &str, order: [usize; 3]) {
    let old = |member: Member| member.by_corebox(Some(&released()));
    let mut members = super::started_with(&super::test_env(name), &["a", "b", "c"], old);
    let writer = Writer::start(&members);
    for at in order {
        // The leader changes with the updates, so its place in the order is arbitrary.
        leader(&members, None);
        members[at].terminate().unwrap();
        members[at].ended(START).unwrap();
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
