//! Names of services and stacks, given to the commands for units.

use super::services::{refuses, succeeds};
use super::*;

/// Returns a machine that runs two instances of `web` in the stack `app`.
async fn with_stack() -> (Cluster, Node) {
    let (cluster, node) = cluster_of_one().await;
    let file = node.file("web.app@.service", "[Unit]\nX-Stack=app\n[X-Service]\nInstances=2");
    succeeds(&node, &format!("deploy {file}")).await;
    (cluster, node)
}

#[tokio::test(start_paused = true)]
async fn commands_for_units_refuse_a_stack_before_they_act() {
    let (cluster, node) = with_stack().await;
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
    let (_cluster, node) = with_stack().await;
    succeeds(&node, &format!("start {}", node.file("app.service", PLAIN))).await;
    for typed in ["restart app", "stop app", "unload app", "destroy app"] {
        assert!(succeeds(&node, typed).await.contains("app.service"), "{typed}");
    }

    for typed in ["stop ap", "destroy ap", "destroy missing.yaml"] {
        assert_eq!(succeeds(&node, typed).await, "Units not found in registry\n");
    }
    assert_eq!(node.running().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn commands_for_units_take_a_service() {
    let (_cluster, node) = with_stack().await;
    assert!(succeeds(&node, "cat web.app").await.contains("Instances=2"));
    for typed in ["why web.app", "why app"] {
        let said = succeeds(&node, typed).await;
        assert!(said.starts_with("Unit web.app@1.service runs\n"), "{said}");
        assert!(said.contains("\n\nUnit web.app@2.service runs\n"), "{said}");
    }

    // The test has no ssh, so each login fails.
    let (exit, said) = node.fleetctl("status web.app").await;
    assert_eq!((exit, said.matches("Unable to SSH").count()), (255, 2), "{said}");
    refuses(&node, "ssh web.app true", "Failed building SSH client").await;

    succeeds(&node, "scale web.app 0").await;
    let empty = "Service web.app@.service has no instances: it is scaled to 0\n";
    assert_eq!(succeeds(&node, "why web.app").await, empty);
    for typed in ["status web.app", "ssh web.app"] {
        refuses(&node, typed, empty).await;
    }
    refuses(&node, "why db.app", "Unit db.app.service does not exist").await;
}

#[tokio::test(start_paused = true)]
async fn journal_looks_for_an_instance_that_was_given_up() {
    let (_cluster, node) = with_stack().await;
    let broken =
        node.file("web.app@.service", "[X-Service]\nHealthCheck=exec:fail\nHealthyWithin=2s");
    refuses(&node, &format!("deploy {broken}"), "\nhint: `corebox logs web.app` shows").await;

    // The test has no ssh, so the search ends at the login.
    for (typed, code) in [("journal web.app", 255), ("journal app", 255), ("journal web.app@3", 1)]
    {
        let (exit, said) = node.fleetctl(typed).await;
        let warning = "WARNING: no journal of replaced instances from m1.../10.0.0.1: ";
        assert!(exit == code && said.contains(warning), "{typed}: {exit} {said}");
    }
}
