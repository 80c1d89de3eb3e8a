//! Services with data, jobs, and stacks of both.

use super::services::{listed, refuses, succeeds};
use super::*;
use fleet_api::wire::registry::DRAIN;

const DB: &str = "db@1.service";

fn db(node: &Node, check: &str, more: &str) -> String {
    let options = format!("HealthyAfter=2s\nHealthyWithin=9s\nHealthCheck=exec:{check}");
    node.file("db@.service", &format!("[X-Service]\n{options}\n{more}"))
}

fn deploy_db(node: &Node, check: &str, more: &str) -> String {
    format!("deploy {}", db(node, check, more))
}

fn home(nodes: &[Node], unit: &str) -> Option<usize> {
    nodes.iter().position(|node| node.runs(unit))
}

#[tokio::test(start_paused = true)]
async fn instance_stays_with_its_data_until_that_is_forgotten() {
    let (cluster, mut nodes) = cluster_of(3).await;
    let [first, other, _] = &nodes[..] else { unreachable!() };
    succeeds(other, &deploy_db(other, "one", "Data=/srv/db")).await;
    first.start("busy.service", &format!("{PLAIN}[X-Fleet]\nMachineID=m1")).await;
    succeeds(other, &deploy_db(other, "two", "Data=/srv/db")).await;
    refuses(other, &deploy_db(other, "fail", "Data=/srv/db"), "runs version 2: 1 of 1").await;
    refuses(
        other,
        &format!("deploy --blue-green {}", db(other, "x", "Data=/srv/db")),
        "two versions would write",
    )
    .await;
    refuses(other, "scale db 2", "all instances would write to the data `/srv/db`").await;
    refuses(other, "data forget --yes /srv/db", "db@1.service runs with this data").await;
    succeeds(other, "stop db@1").await;
    refuses(other, &deploy_db(other, "x", "Data=/srv/db"), "db@1.service is stopped").await;
    succeeds(other, "start db@1").await;
    other.start("near.service", "[X-Service]\nData=/srv").await;
    cluster.wait("the directory above", || home(&nodes, "near.service") == Some(0)).await;
    succeeds(other, "destroy near").await;
    refuses(other, "stop db", "`fleetctl scale db 0`").await;
    succeeds(other, "destroy busy").await;
    assert!(succeeds(other, "drain m1").await.contains("Unit db@1.service is stopped"));
    assert_eq!(home(&nodes, DB), None);
    succeeds(other, "undrain m1").await;
    cluster.wait("its return", || home(&nodes, DB) == Some(0)).await;
    succeeds(other, "destroy db").await;
    first.start("busy.service", &format!("{PLAIN}[X-Fleet]\nMachineID=m1")).await;
    succeeds(other, &deploy_db(other, "one", "Data=/srv/db")).await;
    assert!(succeeds(other, "data list").await.contains("/srv/db"));
    nodes.remove(0).daemon.halt().await;
    tokio::time::sleep(SOON).await;
    let other = &nodes[0];
    let away = "the data `/srv/db` is on the machine m1, which is offline";
    refuses(other, &deploy_db(other, "two", "Data=/srv/db"), away).await;
    assert!(succeeds(other, "why db@1").await.contains(away));
    assert!(nodes.iter().all(|node| node.calls("start").is_empty()));
    succeeds(other, "data forget --yes /srv").await;
    succeeds(other, "data forget --yes /srv/db").await;
    cluster.wait("a new home", || home(&nodes, DB).is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn peers_are_listed_early_and_stop_one_at_a_time() {
    let (cluster, nodes) = cluster_of(3).await;
    let [first, second, third] = &nodes[..] else { unreachable!() };
    let deploy = |check| deploy_db(first, check, "Instances=3\nPeers=true\nData=/srv/db%i");

    let failing = deploy("fail");
    let all_listed = cluster.wait("all instances", || listed(first).len() == 3);
    tokio::join!(refuses(first, &failing, "is given up"), all_listed);
    succeeds(first, &deploy("one")).await;

    let (one, other) = tokio::join!(second.fleetctl("drain m2"), third.fleetctl("drain m3"));
    assert!(one.0 + other.0 > 0, "{one:?} {other:?}");
    for line in ["undrain m2", "undrain m3", &deploy("two"), "drain m2"] {
        succeeds(first, line).await;
    }
    refuses(first, "drain m3", "needs the instance here while its peer").await;
    succeeds(first, "undrain m2").await;

    // A deploy waits for a machine that reboots.
    let mark = r#"[{"op": "add", "path": "/m3/metadata/drain", "value": "restart-1"}]"#
        .replace("drain", DRAIN);
    first.ask("PATCH", "/fleet/v1/machines", &mark).await;
    refuses(first, &deploy("three"), "no progress").await;
    succeeds(first, "undrain m3").await;
    succeeds(first, &deploy("three")).await;
}

#[tokio::test(start_paused = true)]
async fn state_directory_is_left_only_with_its_machine() {
    let (cluster, mut nodes) = cluster_of(2).await;
    let state = "Port=5432\n[Service]\nStateDirectory=db\nHealthCheck=x";
    for check in ["one", "two"] {
        let said = succeeds(&nodes[1], &deploy_db(&nodes[1], check, state)).await;
        assert!(
            said.contains("`Data=/var/lib/NAME`") && said.contains("`HealthCheck=` has no effect"),
            "{said}"
        );
    }
    refuses(&nodes[1], "drain m1", "No other machine runs db@1.service").await;
    assert_eq!((home(&nodes, DB), nodes[1].calls("start").len()), (Some(0), 0));
    nodes.remove(0).daemon.halt().await;
    cluster.wait("a new home", || home(&nodes, DB).is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn instance_in_place_serves_as_soon_as_it_passes() {
    let (cluster, nodes) = cluster_of(1).await;
    let node = &nodes[0];
    succeeds(node, &deploy_db(node, "one", "Data=db\nStopAfter=0")).await;
    succeeds(node, &format!("deploy --no-block {}", db(node, "two", "Data=db\nStopAfter=0"))).await;
    cluster.wait("the stop", || !node.calls("stop").is_empty()).await;
    let away = cluster
        .wait("its return", || node.calls("start").len() == 2 && !listed(node).is_empty())
        .await;
    assert!(away < Duration::from_millis(500), "{away:?}");
}

/// Runs a command while each job that starts ends with success, unless its text has the word `broken`.
async fn with_jobs(nodes: &[Node], typed: &str) -> (u8, String) {
    let end_jobs = async {
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            for (node, unit) in nodes
                .iter()
                .flat_map(|node| node.running().into_iter().map(move |unit| (node, unit)))
            {
                let unit = UnitName::parse(&unit).unwrap();
                match node.systemd.content(&unit).filter(|text| text.contains("Job=true")) {
                    Some(text) if text.contains("broken") => {
                        node.systemd.set_state(&unit, "failed", "failed");
                    }
                    Some(_) => node.systemd.set_state(&unit, "inactive", "dead"),
                    None => {}
                }
            }
        }
    };
    tokio::select! {
        biased;
        ran = nodes[0].fleetctl(typed) => ran,
        never = end_jobs => never,
    }
}

#[tokio::test(start_paused = true)]
async fn stack_migrates_once_for_each_version_and_stops_at_a_failure() {
    let (cluster, nodes) = cluster_of(2).await;
    let starts = |name: &str| {
        let all = nodes.iter().flat_map(|node| node.calls("start"));
        all.filter(|call| call.starts_with(&format!("start {name}.shop@"))).count()
    };
    let deploy = async |flags: &str, image: &str, step: &str, more: &str| {
        let text = format!(
            "name: shop\nvolumes: {{data: }}\nservices:\n  db: {{image: db, volumes: [data:/data]}}\n  \
             migrate: {{image: '{image}', command: {step}, depends_on: [db]}}\n  \
             web: {{image: '{image}', scale: 3, depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}\n{more}"
        );
        let (exit, said) =
            with_jobs(&nodes, &format!("{flags} {}", nodes[0].file("c.yaml", &text))).await;
        ((exit, ["db", "migrate", "web"].map(starts)), said)
    };
    for (flags, image, step, more, expected, line) in [
        (
            "deploy",
            "app:1",
            "up",
            "  old: {image: old}",
            (0, [1, 1, 3]),
            "migrate.shop@.service has done the work of version 1",
        ),
        ("deploy", "app:1", "up", "", (0, [1, 1, 3]), "old.shop@.service is not in the file"),
        (
            "deploy",
            "app:broken",
            "up",
            "",
            (1, [1, 1, 3]),
            "the image `app:broken` of migrate cannot be pulled",
        ),
        (
            "deploy",
            "app:2",
            "broken",
            "",
            (1, [1, 2, 3]),
            "Version 2 is given up: release 2 has failed",
        ),
        ("deploy --prune", "app:2", "up", "", (0, [1, 3, 6]), "Destroyed old.shop@.service"),
    ] {
        let (result, said) = deploy(flags, image, step, more).await;
        assert!(result == expected && said.contains(line), "{result:?} {said}");
    }
    let renamed = nodes[0].file(
        "d.yaml",
        "name: shop\nvolumes: {data: }\nservices: {pg: {image: db, volumes: [data:/data]}}",
    );
    refuses(
        &nodes[0],
        &format!("deploy {renamed}"),
        "db.shop@.service has left the file, and another",
    )
    .await;
    succeeds(&nodes[0], "rollback migrate.shop").await;
    assert_eq!(listed(&nodes[1]).len(), 4);
    let entry = rpc::document::read(&*cluster.keys, "/services/db.shop/1").await.unwrap();
    assert!(entry.unwrap().0.contains("10.42.0.2"));
    assert_eq!(deploy("destroy", "app:2", "up", "").await.0, (0, [1, 3, 6]));
    assert_eq!(all_running(&nodes), [""; 0]);
    assert!(succeeds(&nodes[0], "data list").await.contains("shop_data"));
}

#[tokio::test(start_paused = true)]
async fn taken_port_is_refused_before_anything_stops() {
    let (_cluster, nodes) = cluster_of(1).await;
    let deploy = async |name: &str, ports: &str| {
        let text = format!("name: {name}\nservices: {{web: {{image: app, ports: [{ports}]}}}}");
        with_jobs(&nodes, &format!("deploy {}", nodes[0].file("c.yaml", &text))).await
    };
    for ports in ["8000-8001:80-81", "8001:80, 9000:90"] {
        let (exit, said) = deploy("shop", ports).await;
        assert_eq!(exit, 0, "{said}");
    }
    let (exit, said) = deploy("blog", "9000:80").await;
    assert!(exit == 1 && said.contains("9000") && said.contains("web.shop@1"), "{said}");
    assert_eq!(all_running(&nodes), ["web.shop@1.service"]);
}

#[tokio::test(start_paused = true)]
async fn deploy_of_a_stack_outlasts_the_store_at_any_step() {
    for start_ms in (50..1500).step_by(240) {
        let (cluster, nodes) = cluster_of(1).await;
        let file =
            nodes[0].file("c.yaml", "name: shop\nservices: {web: {image: app, ports: [80:80]}}");
        let outage = async {
            tokio::time::sleep(Duration::from_millis(start_ms)).await;
            cluster.keys.set_reachable(false);
            tokio::time::sleep(Duration::from_secs(40)).await;
            cluster.keys.set_reachable(true);
        };
        let typed = format!("deploy {file}");
        let ((exit, said), ()) = tokio::join!(biased; with_jobs(&nodes, &typed), outage);
        assert_eq!(
            (exit, all_running(&nodes)),
            (0, vec!["web.shop@1.service".to_owned()]),
            "{start_ms}: {said}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn deploy_of_a_stack_warns_once() {
    let (_cluster, nodes) = cluster_of(1).await;
    let file =
        nodes[0].file("c.yaml", "name: shop\nservices: {web: {image: app, volumes: [/cache]}}");
    let (exit, said) = with_jobs(&nodes, &format!("deploy {file}")).await;
    assert_eq!((exit, said.matches("is empty at each start").count()), (0, 1), "{said}");
}

#[tokio::test(start_paused = true)]
async fn oneshot_counts_as_done_on_a_machine_of_fleet_1() {
    let (cluster, nodes) = cluster_of(1).await;
    cluster.set("machines/m0/object", Write::set(r#"{"ID":"m0"}"#)).await;
    let state = r#"{"loadState":"loaded","activeState":"inactive","subState":"dead","machineState":{"ID":"m0"}}"#;
    cluster.set("states/a.service/m0", Write::set(state)).await;
    cluster.set("job/a.service/job-state", Write::set("m0")).await;
    let file = nodes[0].file("a.service", "[Service]\nType=oneshot\n[X-Fleet]\nMachineID=m0");
    succeeds(&nodes[0], &format!("start --block-attempts 9 {file}")).await;
}
