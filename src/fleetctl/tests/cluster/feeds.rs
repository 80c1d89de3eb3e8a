//! A cluster that counts as large: most daemons follow only their own units.

use super::*;
use crate::tests::cluster::services::{deploy_shop, serving, shop, succeeds, watched};

const FEEDS: [(&str, &str); 1] = [("FLEET_FEEDS_ABOVE", "2")];

fn is_whole(node: &Node) -> bool {
    node.daemon.api().view().health().borrow().is_whole
}

async fn large() -> (Cluster, Vec<Node>) {
    let cluster = Cluster::new();
    let nodes: Vec<_> = (1..=7).map(|at| cluster.node_with(&format!("m{at}"), &FEEDS)).collect();
    cluster
        .wait_within(SOON * 2, "feeds", || {
            nodes.iter().all(Node::live) && nodes.iter().filter(|node| is_whole(node)).count() == 3
        })
        .await;
    (cluster, nodes)
}

#[tokio::test(start_paused = true)]
async fn fed_machines_run_units_and_services_and_answer_clients() {
    let (cluster, mut nodes) = large().await;
    nodes.push(cluster.node_with("m8", &FEEDS));
    nodes[0].start("all.service", "[X-Fleet]\nGlobal=true\n").await;
    for number in 1..=8 {
        nodes[0].start(&format!("web@{number}.service"), PLAIN).await;
    }
    cluster.wait("all", || all_running(&nodes).len() == 16).await;
    assert_eq!(nodes[7].daemon.api().view().read(|seen| seen.jobs().count()), 0);
    succeeds(&nodes[0], &deploy_shop(&nodes[0], "one", "")).await;
    for typed in [
        format!("deploy --blue-green {}", shop(&nodes[0], "two", "")),
        "drain m6".to_owned(),
        "promote shop".to_owned(),
    ] {
        let (exit, said, fewest) = watched(&nodes, &typed).await;
        assert_eq!((exit, fewest), (0, 3), "{typed}: {said}");
    }
    assert_eq!(serving(&nodes), ["two"; 3]);
    assert_eq!(succeeds(&nodes[6], "list-units --no-legend").await.lines().count(), 19);
    cluster.wait_within(Duration::from_mins(6), "its feed", || !is_whole(&nodes[6])).await;
}

#[tokio::test(start_paused = true)]
async fn fed_machines_outlive_the_store_and_all_engines() {
    let (cluster, mut nodes) = large().await;
    for number in 1..=7 {
        nodes[0].start(&format!("web@{number}.service"), PLAIN).await;
    }
    cluster.wait("all", || all_running(&nodes).len() == 7).await;
    cluster.keys.set_reachable(false);
    tokio::time::sleep(Duration::from_mins(10)).await;
    cluster.keys.set_reachable(true);
    tokio::time::sleep(SOON * 3).await;
    assert_eq!(nodes[0].get::<StatePage>("/fleet/v1/state").await.states.len(), 7);
    assert_eq!(nodes.iter().filter(|node| is_whole(node)).count(), 3);
    for engine in nodes.extract_if(.., |node| is_whole(node)).collect::<Vec<_>>() {
        engine.daemon.halt().await;
    }
    cluster
        .wait_within(Duration::from_mins(6), "a new leader", || all_running(&nodes).len() == 7)
        .await;
    assert!(nodes.iter().all(|node| node.calls("stop").is_empty()));
}
