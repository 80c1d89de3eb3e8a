//! Events of a cluster, and the vitals of its machines.

use super::*;
use fleet_api::wire::events::Event;
use fleet_api::wire::vitals::{Usage, Vitals};

/// Returns all events as sentences, once the last one has `part`.
pub(super) async fn told(cluster: &Cluster, part: &str) -> Vec<String> {
    let read = || {
        let list = rpc::document::list(&*cluster.keys, "/_coreos.com/fleet/_events");
        let keys = list.now_or_never().unwrap().unwrap();
        let events = Event::sorted(keys.values().filter_map(|node| node.value.as_deref()));
        events.iter().map(|event| format!("{} {}", event.subject, event.text)).collect::<Vec<_>>()
    };
    let has_it = || read().last().is_some_and(|last| last.contains(part));
    cluster.wait_within(SOON * 6, part, has_it).await;
    read()
}

#[tokio::test(start_paused = true)]
async fn loss_of_the_leader_is_told_once_by_the_next_one() {
    let (cluster, first) = cluster_of_one().await;
    first.start("web.service", PLAIN).await;
    cluster.wait("the unit", || !first.running().is_empty()).await;
    let [second, third] = ["m2", "m3"].map(|id| cluster.node(id));
    told(&cluster, "10.0.0.3 has joined").await;
    third.daemon.leave().await;
    told(&cluster, "has left").await;
    first.daemon.halt().await;
    let expected = [
        "10.0.0.3 has left the cluster",
        "10.0.0.1 is lost: it has stopped reporting",
        "web.service moves from 10.0.0.1 to 10.0.0.2: its machine is gone",
    ];
    assert_eq!(told(&cluster, "moves").await[3..], expected);
    drop(second);
}

#[tokio::test(start_paused = true)]
async fn reinstalled_machine_is_told_from_the_one_before_it() {
    let cluster = Cluster::new();
    let named = |id| {
        let node = cluster.node(id);
        node.vitals.send_replace(Some(Vitals { hostname: "node2".into(), ..Vitals::default() }));
        node
    };
    let old = named("m1");
    old.start("web.service", PLAIN).await;
    cluster.wait("the unit", || !old.running().is_empty()).await;
    let _new = named("m2");
    tokio::time::sleep(SOON).await;

    old.daemon.halt().await;
    let expected = "web.service moves to another machine with the name node2: its machine is gone";
    assert_eq!(told(&cluster, "moves").await.last().unwrap(), expected);
}

#[tokio::test(start_paused = true)]
async fn deploy_is_told_with_its_author() {
    let (cluster, node) = cluster_of_one().await;
    let file = UnitFile::parse(&format!("{PLAIN}[X-Service]\nHealthyAfter=1s\n")).unwrap();
    let body = serde_json::json!(fleet_api::wire::service_api::Deploy::of(&file)).to_string();
    // The first one is a step of a deploy, and no event of its own.
    for name in ["pull.web.shop", "shop"] {
        let path = format!("/fleet/v1/services/{name}@.service?by=ci%1b");
        let answer = node.ask("PUT", &path, &body).await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    let events = told(&cluster, "runs").await;
    assert_eq!(events[1..], ["shop deploys version 1, asked by ci ", "shop runs version 1"]);
}

#[tokio::test(start_paused = true)]
async fn error_at_a_planned_stop_is_no_failure() {
    let (cluster, node) = cluster_of_one().await;
    let units = ["stopped.service", "wanted.service"];
    for unit in units {
        node.start(unit, PLAIN).await;
    }
    cluster.wait("both units", || node.running().len() == 2).await;
    node.put(units[0], None, Some(JobState::Loaded)).await;
    cluster.wait("the stop", || node.running().len() == 1).await;
    for unit in units {
        node.systemd.set_state(&UnitName::parse(unit).unwrap(), "failed", "failed");
    }
    let events = told(&cluster, "wanted.service has failed").await;
    assert_eq!(events[..events.len() - 1], ["10.0.0.1 has joined"]);
}

#[tokio::test(start_paused = true)]
async fn usage_is_published_seldom_in_a_large_cluster() {
    for (feeds_above, expected) in [("32", 2), ("0", 1)] {
        let cluster = Cluster::new();
        let node = cluster.node_with("m1", &[("FLEET_FEEDS_ABOVE", feeds_above)]);
        let report = async |hostname: &str, cpu| {
            let usage = Usage { cpu, ..Usage::default() };
            let vitals = Vitals { hostname: hostname.into(), usage, ..Vitals::default() };
            node.vitals.send_replace(Some(vitals));
            tokio::time::sleep(SOON).await;
            node.daemon.api().view().read(|seen| seen.vitals("m1").unwrap().usage.cpu)
        };
        assert_eq!([report("a", 1).await, report("a", 2).await], [1, expected]);
        assert_eq!(report("b", 3).await, 3, "other changes do not wait");
    }
}
