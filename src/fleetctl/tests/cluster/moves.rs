//! `drain`, `rebalance`, `restart` and `start` beside units that fail or end.

use super::*;
use crate::tests::cluster::services::{deployed, serving, succeeds, watched};

fn unit(name: &str) -> UnitName {
    UnitName::parse(name).unwrap()
}

#[tokio::test(start_paused = true)]
async fn move_stops_at_the_first_failure_and_the_unit_returns() {
    for typed in ["drain m1", "rebalance"] {
        let (cluster, mut nodes) = cluster_of(1).await;
        let names = [1, 2, 3, 4].map(|number| format!("web@{number}.service"));
        for name in &names {
            nodes[0].start(name, PLAIN).await;
        }
        cluster.wait("four", || nodes[0].running() == names).await;
        nodes.push(cluster.node("m2"));
        for name in &names {
            nodes[1].systemd.fail_on_start(&unit(name), true);
        }
        tokio::time::sleep(SOON).await;
        let (exit, said) = nodes[0].fleetctl(typed).await;
        assert!(
            exit == 1 && said.contains("because web@1.service has failed on 10.0.0.2"),
            "{said}"
        );
        tokio::time::sleep(SOON).await;
        assert_eq!((nodes[0].running(), nodes[0].calls("stop").len()), (names.to_vec(), 1));
        assert!(!succeeds(&nodes[0], "list-machines").await.contains("corebox."));
    }
}

#[tokio::test(start_paused = true)]
async fn drain_replaces_an_instance_before_it_stops_it() {
    let (cluster, nodes) = deployed(4).await;
    cluster.checks.set_broken(&["shop@4.service"]);
    let (exit, said, fewest) = watched(&nodes, "drain m2").await;
    assert!((exit, fewest) == (1, 3) && said.contains("shop@4.service has failed"), "{said}");
    cluster.checks.set_broken(&[]);
    let (exit, said, fewest) = watched(&nodes, "drain m2").await;
    assert_eq!((exit, fewest, nodes[1].running().len()), (0, 3, 0), "{said}");
    let (exit, said, fewest) = watched(&nodes, "drain m3").await;
    assert!((exit, fewest) == (1, 3) && said.contains("Machine m3 gets units again"), "{said}");
}

#[tokio::test(start_paused = true)]
async fn restart_waits_for_each_instance() {
    let (cluster, nodes) = deployed(3).await;
    let (exit, said, fewest) = watched(&nodes, "restart shop").await;
    assert_eq!((exit, fewest, serving(&nodes).len()), (0, 2, 3), "{said}");
    cluster.checks.set_broken(&["shop@1.service"]);
    let (exit, said, fewest) = watched(&nodes, "restart shop@1 shop@2").await;
    assert!(
        (exit, fewest) == (1, 2) && said.contains("shop@1.service is not healthy: 503"),
        "{said}"
    );
}

#[tokio::test(start_paused = true)]
async fn unit_that_has_done_its_work_is_started_and_does_not_move() {
    let (cluster, nodes) = cluster_of(2).await;
    nodes[0].start("once.service", PLAIN).await;
    cluster.wait("it runs", || nodes[0].running().len() == 1).await;
    nodes[0].systemd.set_state(&unit("once.service"), "inactive", "dead");
    tokio::time::sleep(TTL).await;
    succeeds(&nodes[0], "drain m1").await;
    tokio::time::sleep(SOON).await;
    assert_eq!(nodes[1].calls("start"), [""; 0]);
    let [unit, states] = ["units/once.service", "state"].map(|path| format!("/fleet/v1/{path}"));
    let unit: Unit = nodes[0].get(&unit).await;
    let page: StatePage = nodes[0].get(&states).await;
    assert!(crate::units::waiting::reached(JobState::Launched, &unit, &page.states));
}

#[tokio::test(start_paused = true)]
async fn global_unit_yields_to_a_unit_that_it_conflicts_with() {
    let (cluster, nodes) = cluster_of(2).await;
    nodes[0].start("db.service", PLAIN).await;
    cluster.wait("db", || nodes[0].running() == ["db.service"]).await;
    nodes[0].start("a.service", "[X-Fleet]\nGlobal=true\nConflicts=db.service\n").await;
    tokio::time::sleep(SOON).await;
    assert_eq!(
        nodes.iter().map(Node::running).collect::<Vec<_>>(),
        [["db.service"], ["a.service"]]
    );
}

#[tokio::test(start_paused = true)]
async fn edited_template_replaces_an_instance_and_an_invalid_job_can_be_destroyed() {
    let (cluster, node) = cluster_of_one().await;
    let template = node.file("web@.service", PLAIN);
    succeeds(&node, &format!("submit {template}")).await;
    succeeds(&node, "start web@1").await;
    node.file("web@.service", "[Service]\nExecStart=/two\n[X-Fleet]\nMachineMetadata=role\n");
    let said = succeeds(&node, &format!("start --replace {}", template.replace('@', "@1"))).await;
    assert!(said.contains("`MachineMetadata=role` has no effect"), "{said}");
    assert!(node.systemd.content(&unit("web@1.service")).unwrap().contains("/two"));
    cluster.set("job/bad.service/object", Write::set("{")).await;
    assert_eq!(succeeds(&node, "destroy bad").await, "Destroyed bad.service\n");
    let patch = r#"[{"Op":"add","Path":"/m1/metadata/rack","Value":{"value":"r7"}}]"#;
    assert_eq!(node.ask("PATCH", "/fleet/v1/machines", patch).await.status, 204);
}

#[tokio::test(start_paused = true)]
async fn rebalance_and_deploy_keep_instances_apart() {
    let (cluster, mut nodes) = cluster_of(2).await;
    let deploy = async |node: &Node, name: &str, lines: &str| {
        let file = node.file(&format!("{name}@.service"), &format!("[X-Service]\n{lines}"));
        succeeds(node, &format!("deploy {file}")).await;
    };
    deploy(&nodes[0], "queue", "Instances=6").await;
    nodes.push(cluster.node("m3"));
    cluster.wait("the machine", || nodes[2].live()).await;
    deploy(&nodes[0], "api", "Instances=3").await;

    let counts = |prefix: &str| {
        let count = |node: &Node| node.running().iter().filter(|it| it.starts_with(prefix)).count();
        nodes.iter().map(count).collect::<Vec<_>>()
    };
    succeeds(&nodes[0], "rebalance").await;
    tokio::time::sleep(SOON).await;
    assert_eq!((counts("api"), counts("queue")), (vec![1; 3], vec![2; 3]));
    deploy(&nodes[0], "api", "Instances=3\nMemory=1M").await;
    assert_eq!(counts("api"), [1; 3]);
}
