//! Units that end: services with `restart: on-failure`, and jobs.

use tokio::time::sleep;

use super::services::{listed, refuses, succeeds};
use super::*;

const OF_STACK: &str = "[Unit]\nX-Stack=app\n";

/// Writes a service that systemd restarts only after a failure. Returns the command that deploys it.
fn seed(node: &Node, head: &str) -> String {
    let text = format!("{head}[Service]\nRestart=on-failure\n[X-Service]\nHealthyAfter=5s");
    format!("deploy {}", node.file("seed@.service", &text))
}

/// Waits until a unit runs, and then takes it through these states of systemd.
async fn ends(cluster: &Cluster, node: &Node, unit: &str, states: &[(&str, &str)]) {
    cluster.wait(unit, || node.runs(unit)).await;

    for (active, sub) in states {
        sleep(Duration::from_millis(500)).await;
        node.systemd.set_state(&UnitName::parse(unit).unwrap(), active, sub);
    }
}

const SUCCESS: [(&str, &str); 2] = [("deactivating", "stop-post"), ("inactive", "dead")];
const FAILURE: [(&str, &str); 2] = [("deactivating", "stop-post"), ("failed", "failed")];

#[tokio::test(start_paused = true)]
async fn service_of_a_stack_is_done_after_an_exit_with_0() {
    let (cluster, node) = cluster_of_one().await;
    let web = node.file("web@.service", "[X-Service]\nNeeds=seed");
    succeeds(&node, &format!("{} --no-block", seed(&node, OF_STACK))).await;
    let typed = format!("deploy {web}");
    let end = ends(&cluster, &node, "seed@1.service", &SUCCESS);
    tokio::join!(biased; succeeds(&node, &typed), end);

    let node = node.restart().await;
    sleep(Duration::from_mins(5)).await;
    assert_eq!((node.calls("start seed").len(), node.calls("restart").len()), (1, 0));
    assert_eq!(listed(&node), [("web@1.service".to_owned(), "m1".to_owned())]);
    let services = succeeds(&node, "list-services").await;
    assert_eq!(services.matches("healthy").count(), 2, "{services}");
}

#[tokio::test(start_paused = true)]
async fn service_that_may_end_still_fails_by_another_status() {
    let (cluster, node) = cluster_of_one().await;
    let typed = seed(&node, OF_STACK);
    let end = ends(&cluster, &node, "seed@1.service", &FAILURE);
    tokio::join!(biased; refuses(&node, &typed, "seed@1.service has failed"), end);
}

#[tokio::test(start_paused = true)]
async fn unit_is_restarted_unless_it_may_end_and_has_succeeded() {
    let prevented = [("activating", "auto-restart"), ("inactive", "dead")];
    for (head, states) in [("", SUCCESS), (OF_STACK, FAILURE), (OF_STACK, prevented)] {
        let (cluster, node) = cluster_of_one().await;
        succeeds(&node, &seed(&node, head)).await;

        ends(&cluster, &node, "seed@1.service", &states).await;
        cluster.wait_within(SOON * 2, "a restart", || node.running().len() == 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn service_that_stops_with_docker_is_not_done() {
    for (stops_first, restarts) in [(true, 1), (false, 0)] {
        let (_cluster, node) = cluster_of_one().await;
        succeeds(&node, &format!("start {}", node.file("docker.service", PLAIN))).await;
        succeeds(&node, &seed(&node, &format!("{OF_STACK}Requires=docker.service\n"))).await;

        let mut order = ["seed@1.service", "docker.service"];
        order.rotate_left(stops_first.into());
        for unit in order {
            node.systemd.set_state(&UnitName::parse(unit).unwrap(), "inactive", "dead");
            sleep(SOON * 2).await;
        }
        assert_eq!(node.calls("restart seed").len(), restarts);
    }
}

#[tokio::test(start_paused = true)]
async fn restart_runs_a_job_again_and_has_its_result() {
    let (cluster, node) = cluster_of_one().await;
    let deploy = format!("deploy {}", node.file("job@.service", "[X-Service]\nJob=true"));
    let (done, failed) =
        ("has done the work of version", "has not done the work of version 1 again");

    for (typed, states, exit, line) in [
        (&*deploy, FAILURE, 1, "No version of job@.service runs"),
        ("restart job", SUCCESS, 0, done),
        ("restart job@.service", SUCCESS, 0, done),
        ("restart job", FAILURE, 1, failed),
        ("restart job", SUCCESS, 0, done),
        ("restart job", FAILURE, 1, failed),
        (&deploy, SUCCESS, 0, "Deploying version 2"),
    ] {
        let end = ends(&cluster, &node, "job@1.service", &states);
        let ((code, said), ()) = tokio::join!(biased; node.fleetctl(typed), end);
        assert!(code == exit && said.contains(line), "{typed}: {code} {said}");
    }
    assert!(succeeds(&node, &deploy).await.contains("has this file already"));
    assert_eq!(node.calls("start").len(), 7);

    refuses(&node, "scale job 2", "cannot be scaled").await;
    refuses(&node, "restart --block-attempts 1 job", "timed out").await;
    refuses(&node, "restart job", "version 2 is being deployed").await;
}

#[tokio::test(start_paused = true)]
async fn deploy_fails_with_the_repeated_job_that_it_needs() {
    let (cluster, node) = cluster_of_one().await;
    let job = format!("deploy {}", node.file("job@.service", "[X-Service]\nJob=true"));
    tokio::join!(biased; succeeds(&node, &job), ends(&cluster, &node, "job@1.service", &SUCCESS));

    succeeds(&node, "scale --no-block job 1").await;
    let web = format!("deploy {}", node.file("web@.service", "[X-Service]\nNeeds=job"));
    let end = ends(&cluster, &node, "job@1.service", &FAILURE);
    tokio::join!(biased; refuses(&node, &web, "it needs version 1 of job@.service"), end);
}
