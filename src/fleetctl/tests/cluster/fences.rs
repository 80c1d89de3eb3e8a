//! Units with `Fence=true`. systemd in memory has no dependencies, so the tests fail the fences.

use super::services::{deploy_shop, deployed, refuses, serving, succeeds};
use super::*;
use fleet::daemon::agent::fence;

const UNIT: &str = "one.service";
const FENCED: &str = "[Service]\nExecStart=/one\n[X-Fleet]\nFence=true\n";

/// Returns two machines. The first one runs the unit.
async fn started() -> (Cluster, Vec<Node>) {
    let (cluster, nodes) = cluster_of(2).await;
    nodes[0].start(UNIT, FENCED).await;
    cluster.wait("the unit", || nodes[0].runs(UNIT)).await;
    (cluster, nodes)
}

#[tokio::test(start_paused = true)]
async fn unit_of_a_silent_machine_starts_elsewhere_only_after_its_deadline() {
    let (cluster, mut nodes) = started().await;
    tokio::time::sleep(Duration::from_mins(1)).await;
    let Node { daemon, context, folder: _folder, .. } = nodes.remove(0);
    daemon.halt().await;
    cluster.wait_within(Duration::from_mins(1), "the second copy", || nodes[0].runs(UNIT)).await;
    let deadline = fence::deadline(&fence::deadline_file(&context.run_folder, UNIT)).unwrap();
    assert!(deadline > Duration::from_mins(1), "the lease was renewed");
    assert!((context.uptime)().unwrap() > deadline + fence::KILL_DELAY);
}

#[tokio::test(start_paused = true)]
async fn planned_move_hands_over_the_lease_and_leaves_no_files() {
    let (cluster, nodes) = started().await;
    let units = nodes[0].context.run_folder.join("systemd/system");
    let drop_in = std::fs::read_to_string(units.join("one.service.d/10-fleet-fence.conf")).unwrap();
    assert!(drop_in.contains(&format!("BindsTo={}\n", fence::name(UNIT).unwrap())), "{drop_in}");
    cluster.set("machines/m1/metadata/corebox.drain", Write::set("test")).await;
    cluster.wait("the move", || nodes[1].runs(UNIT) && nodes[0].running().is_empty()).await;
    assert_eq!(std::fs::read_dir(units).unwrap().count(), 0);
}

#[tokio::test(start_paused = true)]
async fn fenced_unit_returns_also_after_a_restart_of_the_daemon() {
    let (cluster, mut nodes) = started().await;
    let node = nodes.remove(0).restart().await;
    drop(nodes);
    cluster.wait("the daemon", || node.live()).await;
    tokio::time::sleep(Duration::from_mins(1)).await;
    node.systemd.set_state(&fence::name(UNIT).unwrap(), "failed", "failed");
    node.systemd.set_state(&UnitName::parse(UNIT).unwrap(), "inactive", "dead");
    cluster.wait("the unit", || node.runs(UNIT)).await;
}

#[tokio::test(start_paused = true)]
async fn fenced_service_never_has_a_further_instance() {
    let (cluster, nodes) = deployed(4).await;
    let count = || all_running(&nodes).iter().filter(|unit| unit.starts_with("shop@")).count();
    let work = async {
        succeeds(&nodes[0], &deploy_shop(&nodes[0], "two", "[X-Fleet]\nFence=true")).await;
        succeeds(&nodes[0], "drain m2").await;
    };
    tokio::select! {
        biased;
        _ = cluster.wait_within(Duration::from_hours(1), "nothing", || count() > 3) => panic!("there are four"),
        () = work => {}
    }
    cluster.wait("all instances", || serving(&nodes) == ["two"; 3]).await;
}

#[tokio::test(start_paused = true)]
async fn fence_is_refused_where_it_would_not_hold() {
    let (cluster, nodes) = cluster_of(1).await;
    let submit = |name, more| format!("submit {}", nodes[0].file(name, &format!("{FENCED}{more}")));
    refuses(&nodes[0], &submit("a.timer", ""), "only a service").await;
    refuses(&nodes[0], &submit("a.service", "[X-Service]\nJob=true"), "only a service").await;
    refuses(&nodes[0], &submit("a.service", "Global=true"), "Global cannot be used with Fence")
        .await;
    cluster.set("machines/old/object", Write::set(r#"{"ID":"old"}"#)).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    refuses(&nodes[0], &submit("a.service", ""), "old may lead").await;
}
