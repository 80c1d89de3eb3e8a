//! Repairs and moves that the daemons carry out by themselves.

use super::*;
use base::host::conditions::DiskUse;
use fleet::daemon::engine::vanished::ABSENCE_MAX;
use fleet_api::wire::api::{MachineConditions, Rebalance};

#[tokio::test(start_paused = true)]
async fn removed_unit_file_is_written_again() {
    let (cluster, node) = cluster_of_one().await;
    node.start("web.service", PLAIN).await;
    cluster.wait("web", || node.running() == ["web.service"]).await;
    base::file_tree::remove(&node.config.units_directory).unwrap();
    cluster.wait("the file", || node.config.units_directory.join("web.service").exists()).await;
    assert_eq!(node.calls("stop"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn write_without_an_answer_is_repeated() {
    let (cluster, node) = cluster_of_one().await;
    cluster.keys.drop_responses(3);
    assert_eq!(node.put("web.service", Some(PLAIN), None).await, 201);
    cluster.keys.drop_responses(3);
    assert_eq!(node.ask("DELETE", "/fleet/v1/units/web.service", "").await.status, 204);
    cluster.keys.drop_responses(usize::MAX);
    assert_eq!(node.put("web.service", Some(PLAIN), None).await, 500, "but not for ever");
}

#[tokio::test(start_paused = true)]
async fn states_of_dead_machines_and_earlier_boots_are_removed() {
    let cluster = Cluster::new();
    for machine in ["m1", "dead"] {
        cluster
            .set(&format!("states/a.service/{machine}"), Write::set(r#"{"activeState":"active"}"#))
            .await;
    }
    let node = nodes(&cluster, 1).await.remove(0);
    cluster
        .wait("no states", || {
            node.daemon.api().view().read(|cluster| cluster.states().count() == 0)
        })
        .await;
    cluster.keys.get("/_coreos.com/fleet/states/a.service", Read::QUORUM).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn rebalance_makes_the_planned_moves_one_at_a_time() {
    const PATH: &str = "/fleet/v1/rebalance";
    let (cluster, mut nodes) = cluster_of(1).await;
    for number in 1..=6 {
        nodes[0].start(&format!("web@{number}.service"), PLAIN).await;
    }
    cluster.wait("six", || nodes[0].running().len() == 6).await;
    nodes.extend(["m2", "m3"].map(|id| cluster.node(id)));
    tokio::time::sleep(SOON).await;
    let plan: Rebalance = nodes[1].get(PATH).await;
    tokio::time::sleep(SOON).await;
    assert_eq!((plan.moves.len(), nodes[0].running().len()), (4, 6), "a plan moves nothing");
    for node in &nodes {
        node.systemd.set_job_time(Duration::from_millis(300));
    }
    assert_eq!(nodes[1].ask("POST", PATH, "").await.status, 200);
    let is_done = || {
        assert!((5..=6).contains(&all_running(&nodes).len()), "{:?}", all_running(&nodes));
        nodes[1].daemon.api().view().read(|seen| seen.moves().is_empty())
    };
    cluster.wait("the moves", is_done).await;
    for planned in plan.moves {
        assert_eq!(nodes[0].sees_running(&planned.unit), [planned.to]);
    }
    assert_eq!(nodes[2].get::<Rebalance>(PATH).await, Rebalance::default());
    let metrics = nodes[0].daemon.api().metrics();
    assert!(metrics.contains("task_count_total{type=\"UnscheduleUnit\"} 4\n"), "{metrics}");
}

#[tokio::test(start_paused = true)]
async fn daemon_leaves_while_the_store_is_away() {
    let (cluster, node) = cluster_of_one().await;
    node.start("web.service", PLAIN).await;
    cluster.wait("web", || node.running() == ["web.service"]).await;
    cluster.keys.set_reachable(false);
    tokio::time::timeout(SOON, node.daemon.leave()).await.unwrap();
    assert!(node.systemd.log().contains(&"stop web.service".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn full_machine_is_named_and_gets_no_new_instance() {
    let (cluster, nodes) = cluster_of(3).await;
    let disk = DiskUse { path: "/".into(), bytes_percent: 97, ..DiskUse::default() };
    nodes[0].conditions.send_modify(|conditions| conditions.full_disks = vec![disk.clone()]);
    let is_known = || nodes[2].daemon.api().view().read(|seen| seen.machines()["m1"].is_full());
    cluster.wait("the full disk", is_known).await;
    let listed: Vec<MachineConditions> = nodes[2].get("/fleet/v1/conditions").await;
    let listed: Vec<_> = listed
        .into_iter()
        .map(|machine| (machine.primary_ip, machine.conditions.full_disks))
        .collect();
    assert_eq!(listed, [("10.0.0.1".to_owned(), vec![disk])]);

    let file = nodes[1].file("web@.service", &format!("{PLAIN}[X-Service]\nInstances=4\n"));
    services::succeeds(&nodes[1], &format!("deploy {file}")).await;
    assert_eq!(nodes.iter().map(|node| node.running().len()).collect::<Vec<_>>(), [0, 2, 2]);
    assert_eq!(nodes[1].get::<Rebalance>("/fleet/v1/rebalance").await.moves, []);
    let why = services::succeeds(&nodes[1], "why web@1.service").await;
    assert!(why.contains("the disk of / is 97 % full, so it runs here only if no other"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn vanished_machine_keeps_its_metadata_for_a_while_and_then_leaves_nothing() {
    let cluster = Cluster::new();
    for key in ["bare/object", "recent/metadata/rack", "old/metadata/rack", "m1/metadata/rack"] {
        cluster.set(&format!("machines/{key}"), Write::set("{}")).await;
    }
    cluster.remove("machines/bare/object").await;
    for machine in ["old", "m1"] {
        let due = Write::set("").with_ttl(ABSENCE_MAX);
        cluster.set(&format!("machines/{machine}/absent"), due).await;
    }
    let _node = cluster.node_with("m1", &[("FLEET_AGENT_TTL", "60s")]);
    tokio::time::sleep(Duration::from_mins(35)).await;
    let left = cluster.keys.list("/_coreos.com/fleet/machines").await.unwrap().event.node.unwrap();
    let paths: Vec<_> =
        leaves(&left).into_iter().map(|(path, _)| &path[left.key.len()..]).collect();
    assert_eq!(
        paths,
        ["/m1/metadata/rack", "/m1/object", "/recent/absent", "/recent/metadata/rack"]
    );
    assert_eq!(left.nodes.len(), 2);
}
