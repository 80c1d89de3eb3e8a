//! Deploys whose new instances answer with 5xx.

use super::services::{listed, succeeds};
use super::*;
use rpc::wire::requests::{Answers, COMPLAINTS, Complaint, Share};

fn web(node: &Node, check: &str, unit: &str) -> String {
    let options = format!("Port=80%i\nStopAfter=2s\nRoute=Host(`a`)\nHealthCheck=exec:{check}");
    format!(
        "deploy {}",
        node.file("web@.service", &format!("[Unit]\n{unit}\n[X-Service]\n{options}"))
    )
}

/// Runs a command, while a balancer says that each instance but the present one fails a fifth of its requests.
async fn beside_failures(cluster: &Cluster, node: &Node, typed: &str) -> (u8, String) {
    let (old, _) = listed(node).remove(0);
    let complain = async {
        loop {
            let instances = node.context.directory.read(|all| {
                let new = all.values().flat_map(BTreeMap::values).filter(|it| it.unit != old);
                let share = Share { failed: 20, total: 100 };
                let addresses = new.map(|it| rpc::balancers::address(&it.host, it.port.unwrap()));
                addresses.map(|address| Answers { address, lately: share, now: share }).collect()
            });
            let lately = Share { failed: 20, total: 1_100 };
            let complaint = Complaint { lately, instances: instances.unwrap_or_default() };

            let path = format!("{}/b{COMPLAINTS}", rpc::balancers::PREFIX);
            cluster
                .keys
                .put(&path, Write::json(&BTreeMap::from([("web", complaint)])))
                .await
                .unwrap();
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    };
    tokio::select! {
        biased;
        ran = node.fleetctl(typed) => ran,
        never = complain => never,
    }
}

#[tokio::test(start_paused = true)]
async fn worse_version_is_given_up_unless_it_is_allowed_or_a_rollback() {
    let (cluster, node) = cluster_of_one().await;
    succeeds(&node, &web(&node, "one", "")).await;

    let (exit, said) = beside_failures(&cluster, &node, &web(&node, "two", "")).await;
    assert!(
        exit == 1 && said.contains("20 of 100 requests with 5xx, and the old ones 0 of 1000"),
        "{said}"
    );

    for typed in [&web(&node, "three", "X-UpdateAllowErrors=true"), "rollback web"] {
        let (exit, said) = beside_failures(&cluster, &node, typed).await;
        assert_eq!(exit, 0, "{typed}: {said}");
    }
}
