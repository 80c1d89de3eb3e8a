//! Our daemons beside other writers: daemons of CoreOS, as recorded, and people.

use super::*;
use fleet::daemon::engine::collector::FILE_GRACE;
use fleet_api::wire::registry::JobObject;

#[tokio::test(start_paused = true)]
async fn slow_daemon_keeps_its_units_after_an_outage() {
    let cluster = Cluster::new();
    let presence = || Write::set(r#"{"ID":"m0"}"#).with_ttl(Duration::from_secs(10));
    cluster.set("machines/m0/object", presence()).await;
    let node = cluster.node("m1");
    cluster.wait("live", || node.live()).await;
    node.start("web.service", PLAIN).await;
    tokio::time::sleep(TTL).await;
    cluster.keys.set_reachable(false);
    tokio::time::sleep(Duration::from_secs(20)).await;
    cluster.keys.set_reachable(true);
    tokio::time::sleep(Duration::from_secs(16)).await;
    assert_eq!(cluster.registry().await["job/web.service/target"], "m0");
    cluster.wait("the end of the grace", || node.running() == ["web.service"]).await;
}

#[tokio::test(start_paused = true)]
async fn deleted_keys_are_published_again_at_once() {
    let cluster = Cluster::new();
    let nodes = ["m1", "m2"].map(|id| cluster.node_with(id, &[("FLEET_AGENT_TTL", "30s")]));
    tokio::time::sleep(SOON).await;
    for unit in ["a.service", "b.service"] {
        nodes[0].start(unit, PLAIN).await;
    }
    tokio::time::sleep(TTL).await;
    let before = cluster.registry().await;
    for key in ["states/a.service", "job/b.service/job-state", "machines"] {
        cluster.remove(key).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_eq!(cluster.registry().await, before, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_values_disturb_no_unit() {
    let (cluster, nodes) = cluster_of(2).await;
    nodes[0].start("a.service", PLAIN).await;
    cluster.wait("a", || nodes[0].running() == ["a.service"]).await;
    let file = format!("unit/{}", UnitFile::parse(PLAIN).unwrap().hash());
    for key in [
        "job/a.service/object",
        "job/no name/object",
        "machines/m1/object",
        "machines/m9/object",
        "states/b.service/m9",
        &file,
    ] {
        for value in ["{", "{}", "[1]", r#"{"Raw":"[A]\nb"}"#] {
            cluster.set(key, Write::set(value)).await;
        }
    }
    nodes[1].start("b.service", "[Service]\nExecStart=/b\n").await;
    tokio::time::sleep(SOON).await;
    assert_eq!(all_running(&nodes), ["a.service", "b.service"]);
    assert_eq!(nodes[0].calls("stop"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn unused_files_are_removed_and_return_if_needed() {
    let (cluster, node) = cluster_of_one().await;
    let files =
        async || cluster.registry().await.keys().filter(|key| key.starts_with("unit/")).count();
    node.put("a.service", Some(PLAIN), None).await;
    for version in 0..624 {
        node.put("a.service", Some(&format!("{PLAIN}Nice={version}\n")), None).await;
    }
    tokio::time::sleep(FILE_GRACE / 2).await;
    assert_eq!(files().await, 625);
    tokio::time::sleep(FILE_GRACE).await;
    assert_eq!(files().await, 1);
    // A daemon of CoreOS has seen the file just before its removal.
    let job =
        JobObject { name: "b.service".into(), unit_hash: UnitFile::parse(PLAIN).unwrap().hash() };
    cluster.set("job/b.service/object", Write::set(serde_json::to_string(&job).unwrap())).await;
    cluster.set("job/b.service/target-state", Write::set("launched")).await;
    cluster.wait("b", || node.running() == ["b.service"]).await;
    assert_eq!(files().await, 2);
}
