//! Names of services and stacks, given to the commands for units.

use super::services::{refuses, succeeds};
use super::*;

/// Returns a machine that runs two instances of `web` in the stack `app`.
async fn with_stack(cluster: &Cluster) -> Node {
    let node = nodes(cluster, 1).await.remove(0);
    let file = node.file("web.app@.service", "[Unit]\nX-Stack=app\n[X-Service]\nInstances=2");
    succeeds(&node, &format!("deploy {file}")).await;
    node
}

#[tokio::test(start_paused = true)]
async fn commands_for_units_refuse_a_stack_before_they_act() {
    let cluster = Cluster::new();
    let node = with_stack(&cluster).await;
    node.start("other.service", PLAIN).await;
    cluster.wait("three", || node.running().len() == 3).await;

    let file = node.file("compose.yaml", "name: app");
    for verb in ["stop", "unload", "restart", "start", "load", "submit"] {
        refuses(&node, &format!("{verb} {file}"), "which is a Compose file\nhint: `fleetctl").await;
        refuses(&node, &format!("{verb} app other"), "; this stack has web.app\n").await;
    }
    refuses(&node, "destroy other app/", "which is a stack\nhint: `fleetctl destroy FILE`").await;
    assert_eq!((node.running().len(), node.calls("stop").len()), (3, 0));
}

#[tokio::test(start_paused = true)]
async fn name_of_a_unit_wins_and_an_unknown_name_is_no_error() {
    let cluster = Cluster::new();
    let node = with_stack(&cluster).await;
    succeeds(&node, &format!("start {}", node.file("app.service", PLAIN))).await;
    for typed in ["restart app", "stop app", "unload app", "destroy app"] {
        assert!(succeeds(&node, typed).await.contains("app.service"), "{typed}");
    }

    for typed in ["stop ap", "destroy ap", "destroy missing.yaml"] {
        assert_eq!(succeeds(&node, typed).await, "Units not found in registry\n");
    }
    assert_eq!(node.running().len(), 2);
}
