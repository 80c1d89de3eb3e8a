//! Requests of kube-apiservers to real members: the store keeps every guarantee of the API.
//! Latencies are not checked, since other suites run at the same time. `cargo xtask trace kube`
//! measures them.

use std::time::Duration;

use testbed::etcd::Member;
use testbed::etcd_v3;
use testbed::trace::report::RequestKind;
use testbed::trace::{self, Plan, Report, ToleratedFaults};

use super::v3::{clients, leader_position};

const NAMES: &[&str] = &["a", "b", "c"];

fn plan(members: &[Member]) -> Plan {
    Plan {
        members: members.iter().map(|member| member.client).collect(),
        seed: 1,
        rate: 200,
        time: Duration::from_secs(5),
        compact_every: Duration::from_millis(800),
        tolerated: ToleratedFaults::None,
    }
}

fn check_guarantees(report: &Report) {
    if let Some(violation) = &report.violation {
        panic!("{violation}\n{}", report.table());
    }
}

#[test]
fn timed_apiserver_requests_keep_every_guarantee() {
    let members = super::three_members("trace");
    let report = etcd_v3::run(trace::run(&plan(&members), || {})).unwrap().unwrap();
    check_guarantees(&report);
    assert_eq!(report.errors(), 0);
    assert!(report.answers() >= 1000, "{}", report.table());
    // Each of the three apiservers watches all writes, and reopens its watches.
    assert!(report.events >= 1500, "{} events", report.events);
    assert!(report.bookmarks > 0 && report.conflicts > 0 && report.resumed > 0, "{report:?}");
    assert!(report.answers_of(RequestKind::Compact) > 0, "{}", report.table());
}

#[test]
fn timed_no_event_is_lost_when_the_leader_is_killed() {
    let mut members = super::started_quick(&super::test_env("trace-kill"), NAMES);
    let leads = etcd_v3::run(async { leader_position(&clients(&members)).await }).unwrap();
    // An apiserver keeps minutes of history; here it must only outlast an election.
    let compact_every = Duration::from_secs(4);
    let time = Duration::from_secs(8);
    let plan =
        Plan { tolerated: ToleratedFaults::MemberLoss, compact_every, time, ..plan(&members) };
    let report = etcd_v3::run(trace::run(&plan, || members[leads].kill())).unwrap().unwrap();
    check_guarantees(&report);
    assert!(report.errors() > 0, "no request failed without a leader:\n{}", report.table());
    assert!(report.answers() >= 1000, "{}", report.table());
    assert!(report.events >= 1000 && report.resumed > 0, "{report:?}");
}
