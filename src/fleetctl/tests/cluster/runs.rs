//! Jobs with a schedule, one-off commands, and the verbs of `corebox` on a stack.

use tokio::time::sleep;

use super::events::told;
use super::services::{listed, refuses, succeeds};
use super::*;
use base::clock::Clock as _;
use fleet::daemon::job;
use fleet::daemon::registry::RegistryClient;
use fleet::daemon::services::releases;
use fleet::daemon::view::ClusterView;
use fleet_api::wire::service_api::{Deploy, Service};
use fleet_api::wire::{self, RegistryPaths};

const RUN: &str = "report@run.service";
const MINUTES_2: Duration = Duration::from_mins(2);

fn starts(nodes: &[Node]) -> usize {
    nodes.iter().map(|node| node.calls(&format!("start {RUN}")).len()).sum()
}

/// Waits for the next run, and returns its machine.
async fn runner<'a>(cluster: &Cluster, nodes: &'a [Node]) -> &'a Node {
    cluster.wait_within(MINUTES_2, "a run", || nodes.iter().any(|node| node.runs(RUN))).await;
    nodes.iter().find(|node| node.runs(RUN)).unwrap()
}

/// Lets the next run end in a state of systemd, and returns the job's problem after that.
async fn end_run(cluster: &Cluster, nodes: &[Node], active: &str) -> String {
    let node = runner(cluster, nodes).await;
    sleep(Duration::from_secs(1)).await;
    node.systemd.set_state(&UnitName::parse(RUN).unwrap(), active, "dead");
    sleep(SOON).await;
    node.get::<Service>("/fleet/v1/services/report").await.problem
}

#[tokio::test(start_paused = true)]
async fn job_runs_once_at_each_time_and_never_beside_itself() {
    let (cluster, nodes) = cluster_of(3).await;
    let deploy = |more: &str| {
        let text = format!("[X-Service]\nJob=true\nHealthyWithin=2h\nSchedule=* * * * *{more}");
        format!("deploy {}", nodes[0].file("report@.service", &text))
    };
    refuses(&nodes[0], &deploy(" Mars/Olympus"), "no time zone").await;
    assert!(succeeds(&nodes[0], &deploy("")).await.contains("runs version 1 at `* * * * *`"));
    assert_eq!(starts(&nodes), 0);

    assert!(end_run(&cluster, &nodes, "failed").await.contains("has failed"));
    succeeds(&nodes[0], &deploy("")).await;
    assert_eq!((end_run(&cluster, &nodes, "inactive").await, starts(&nodes)), (String::new(), 2));

    // A deploy does not wait for a long run, and the next ones do not start beside it.
    runner(&cluster, &nodes).await;
    succeeds(&nodes[0], &deploy(" UTC")).await;
    sleep(MINUTES_2).await;
    assert_eq!(starts(&nodes), 3);
    assert!(end_run(&cluster, &nodes, "inactive").await.contains("is missed"));
    let events = told(&cluster, "is missed").await;
    assert!(
        events.iter().any(|it| it.starts_with("report has a problem") && it.contains("has failed")),
        "{events:?}"
    );

    succeeds(&nodes[0], "corebox stop report").await;
    sleep(MINUTES_2).await;
    assert_eq!(starts(&nodes), 3);
    refuses(&nodes[0], "corebox restart report", "it is stopped").await;

    // A command gets a run of its own, after the present one.
    succeeds(&nodes[0], "corebox start report").await;
    runner(&cluster, &nodes).await;
    let ends = async {
        [end_run(&cluster, &nodes, "inactive").await, end_run(&cluster, &nodes, "failed").await]
    };
    tokio::join!(biased; refuses(&nodes[0], "corebox restart report", "has failed"), ends);
}

#[tokio::test(start_paused = true)]
async fn version_fails_if_only_its_client_knows_the_time_zone() {
    let (cluster, nodes) = cluster_of(1).await;
    let (name, text) = ("report@.service", "[X-Service]\nJob=true\nSchedule=* * * * *");
    succeeds(&nodes[0], &format!("deploy {}", nodes[0].file(name, text))).await;

    // A client with a context writes to the store itself.
    let file = Arc::new(UnitFile::parse(&format!("{text} Mars/Olympus")).unwrap());
    let unit = Arc::new(job::Unit::new(wire::UnitName::parse(name).unwrap(), file));
    let (release, index) = nodes[0].daemon.api().view().read(|seen| {
        (
            releases::deploy(seen, &unit, &releases::Intent::default()).unwrap(),
            seen.services().get(name).unwrap().index,
        )
    });

    let (keys, paths) = (cluster.keys.clone(), RegistryPaths::default());
    let view = ClusterView::follow(keys.clone(), &paths, Duration::ZERO, &nodes[0].tasks);
    view.set_present(true);
    sleep(SOON).await;
    let registry = RegistryClient::new(keys, paths, view);
    registry.save_version(name, &unit.file).await.unwrap();
    registry.save_service(name, &release.record, Some(index)).await.unwrap();

    told(&cluster, "there is no time zone `Mars/Olympus`").await;
    assert_eq!(nodes[0].get::<Service>("/fleet/v1/services/report").await.stable, Some(1));
    runner(&cluster, &nodes).await;
}

#[tokio::test(start_paused = true)]
async fn one_off_command_keeps_transfers_away_until_it_has_ended() {
    let (cluster, node) = cluster_of_one().await;
    let name = format!("run.db.app@x{}-1.service", cluster.clock.now().as_secs());
    node.start(&name, "[X-Service]\nJob=true\nHealthyWithin=24h\nData=app_db").await;
    let path = format!("/fleet/v1/locks/{}", wire::lock::of_data("app_db"));
    let lock = async || node.ask("PUT", &path, r#"{"holder": "a", "by": "b"}"#).await.status;

    sleep(MINUTES_2).await;
    assert_eq!(lock().await, 409);
    node.systemd.set_state(&UnitName::parse(&name).unwrap(), "inactive", "dead");
    sleep(SOON).await;
    assert_eq!(lock().await, 204);
}

/// Deploys versions of a stack's services as one command at a time.
async fn deploy(node: &Node, time: u32, versions: &[(&str, &str)]) {
    for (key, check) in versions {
        let text = format!(
            "[Unit]\nX-Stack=app\n[X-Service]\nHealthyAfter=0\nHealthyWithin=3s\nHealthCheck=exec:{check}"
        );
        let body = serde_json::json!(Deploy::of(&UnitFile::parse(&text).unwrap())).to_string();
        let answer = node
            .ask("PUT", &format!("/fleet/v1/services/{key}.app@.service?at={time}"), &body)
            .await;
        assert_eq!(answer.status, 200, "{answer:?}");
    }
    sleep(Duration::from_secs(30)).await;
}

#[tokio::test(start_paused = true)]
async fn rollback_of_a_stack_undoes_only_its_last_deploy() {
    let (_cluster, node) = cluster_of_one().await;
    let versions = async || {
        let all = node.get::<Vec<Service>>("/fleet/v1/services").await;
        all.iter().map(|it| it.stable.unwrap()).collect::<Vec<_>>()
    };
    deploy(&node, 1, &[("db", "one"), ("web", "one"), ("worker", "one")]).await;
    deploy(&node, 2, &[("db", "two")]).await;
    deploy(&node, 3, &[("web", "two"), ("worker", "two")]).await;
    deploy(&node, 4, &[("web", "fail")]).await;

    for expected in [[2, 2, 2], [2, 1, 1], [1, 1, 1]] {
        succeeds(&node, "corebox rollback app").await;
        assert_eq!(versions().await, expected);
    }
    refuses(&node, "corebox rollback app", "Nothing is rolled back").await;
    refuses(&node, "corebox rollback app 99", "has no release 99").await;
}

#[tokio::test(start_paused = true)]
async fn stopped_stack_returns_with_its_numbers_of_instances() {
    let (_cluster, node) = cluster_of_one().await;
    deploy(&node, 1, &[("db", "one"), ("web", "one")]).await;
    succeeds(&node, "corebox scale web.app=3").await;

    for _ in 0..2 {
        succeeds(&node, "corebox stop app").await;
        assert_eq!(node.running(), [""; 0]);
    }
    assert_eq!(succeeds(&node, "corebox ps app").await.matches("it is stopped").count(), 2);
    succeeds(&node, "corebox start app").await;
    assert_eq!(listed(&node).len(), 4);

    succeeds(&node, "corebox stop web.app@1").await;
    succeeds(&node, "corebox start app").await;
    refuses(&node, "corebox stop web.app@7", "There is no").await;
    succeeds(&node, "corebox stop web.app").await;
    deploy(&node, 2, &[("web", "two")]).await;
    assert_eq!(listed(&node).len(), 4);
    refuses(&node, "corebox stop ap", "There is no service, stack or unit ap").await;

    deploy(&node, 3, &[("db", "one\nInstances=1")]).await;
    deploy(&node, 4, &[("db", "one\nInstances=2")]).await;
    assert_eq!(listed(&node).len(), 5);
    succeeds(&node, "corebox rollback app").await;
    assert_eq!(listed(&node).len(), 4);
}
