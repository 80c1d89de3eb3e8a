//! Machines that no longer answer the probes of the others. The simulation has partitions and pauses.

use super::services::succeeds;
use super::*;

const SILENCE: Duration = Duration::from_secs(6);

/// Returns three machines that probe each other, each with an instance of a service.
async fn deployed(more: &str) -> (Cluster, Vec<Node>) {
    let cluster = Cluster::new();
    let settings = [("FLEET_AGENT_TTL", "30s"), ("FLEET_FAILOVER_AFTER", "6s")];
    let nodes = Vec::from(["m1", "m2", "m3"].map(|id| cluster.node_with(id, &settings)));
    cluster.wait("a cluster", || nodes.iter().all(Node::live)).await;

    let file = nodes[0].file("web@.service", &format!("[X-Service]\nInstances=3\n{more}"));
    succeeds(&nodes[0], &format!("deploy {file}")).await;
    assert!(nodes[2].running().iter().any(|unit| unit.starts_with("web@")));
    (cluster, nodes)
}

#[tokio::test(start_paused = true)]
async fn silent_instance_is_replaced_and_the_surplus_goes() {
    let (cluster, nodes) = deployed("").await;
    cluster.checks.set_silent(Some("10.0.0.3"));
    let took = cluster.wait("a replacement", || all_running(&nodes).len() == 4).await;
    assert!(took > Duration::from_secs(5) && took < SILENCE + Duration::from_secs(1), "{took:?}");

    cluster.checks.set_silent(None);
    tokio::time::sleep(SOON * 2).await;
    assert_eq!(nodes.iter().map(|node| node.running().len()).collect::<Vec<_>>(), [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn slow_replacement_outlasts_the_registration_of_the_lost_machine() {
    let (cluster, mut nodes) = deployed("HealthyAfter=1min").await;
    nodes.pop().unwrap().daemon.halt().await;
    cluster.checks.set_silent(Some("10.0.0.3"));
    cluster.wait("a replacement", || all_running(&nodes).len() == 3).await;

    let state = || nodes.iter().map(|node| (node.running(), node.calls("start")));
    let before: Vec<_> = state().collect();
    tokio::time::sleep(Duration::from_mins(2)).await;
    assert_eq!(Vec::from_iter(state()), before);
    assert_eq!(nodes[0].daemon.api().view().read(|seen| seen.machines().len()), 2);
}

#[tokio::test(start_paused = true)]
async fn silent_instance_stays_and_is_named_while_no_other_fits() {
    let (cluster, nodes) = deployed("Port=80").await;
    cluster.checks.set_silent(Some("10.0.0.3"));
    tokio::time::sleep(SOON * 2).await;

    let (_, said) = nodes[0].fleetctl("corebox ps web").await;
    assert!(said.contains("its machine does not answer"), "{said}");
    assert_eq!(nodes[2].running().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn units_that_may_not_overlap_wait_for_the_registration() {
    for more in ["Data=d%i", "Peers=true", "[Unit]\nX-StopFirst=true", "[X-Fleet]\nFence=true"] {
        let (cluster, nodes) = deployed(more).await;
        let before = all_running(&nodes);
        cluster.checks.set_silent(Some("10.0.0.3"));

        tokio::time::sleep(SOON * 2).await;
        assert!(nodes[0].daemon.api().view().read(|seen| seen.is_silent("m3")));
        assert_eq!(all_running(&nodes), before, "{more}");
    }
}
