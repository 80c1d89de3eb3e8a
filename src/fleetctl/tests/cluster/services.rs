//! Deploys by `fleetctl`, and the health of their instances.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::*;
use fleet::daemon::job;
use fleet::daemon::services::checks::{Checker, Container};
use fleet_api::wire::service::Check;

/// Checks by their command: `fail` fails, `hang` hangs, and others pass unless the test has broken their unit.
#[derive(Debug, Default)]
pub(super) struct Checks {
    broken: Mutex<BTreeSet<String>>,
    docker_hangs: Mutex<bool>,
    /// Address of a machine that answers no probe.
    silent: Mutex<Option<&'static str>>,
}

impl Checks {
    pub(super) fn set_silent(&self, address: Option<&'static str>) {
        *self.silent.lock() = address;
    }

    pub(super) fn set_broken(&self, units: &[&str]) {
        *self.broken.lock() = units.iter().map(|&unit| unit.to_owned()).collect();
    }
}

impl Checker for Checks {
    fn reaches<'a>(&'a self, address: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(std::future::ready(*self.silent.lock() != Some(address)))
    }

    fn container<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Container, String>> {
        if *self.docker_hangs.lock() {
            return Box::pin(std::future::pending());
        }
        Box::pin(async { Ok(Container { address: [10, 42, 0, 2].into(), passes: true }) })
    }

    fn run<'a>(
        &'a self,
        unit: &'a job::Unit,
        check: &'a Check,
        _: Option<std::net::IpAddr>,
    ) -> BoxFuture<'a, Result<(), String>> {
        let is_broken = self.broken.lock().contains(unit.name.as_str());
        match check {
            Check::Exec(line) if line == "hang" => Box::pin(std::future::pending()),
            Check::Exec(line) if line != "fail" && !is_broken => Box::pin(async { Ok(()) }),
            Check::Exec(_) | Check::Http(_) | Check::Tcp(_) => {
                Box::pin(async { Err("503".to_owned()) })
            }
        }
    }
}

/// Writes a version of a service with three instances, and returns its path.
pub(super) fn shop(node: &Node, check: &str, more: &str) -> String {
    let options = "Instances=3\nPort=80\nHealthyAfter=2s\nHealthyWithin=20s";
    node.file("shop@.service", &format!("[X-Service]\n{options}\nHealthCheck=exec:{check}\n{more}"))
}

pub(super) fn deploy_shop(node: &Node, check: &str, more: &str) -> String {
    format!("deploy {}", shop(node, check, more))
}

/// Returns the units that the lists of a machine name.
pub(super) fn listed(node: &Node) -> Vec<(String, String)> {
    let read = node.context.directory.read(|all| {
        all.values()
            .flat_map(BTreeMap::values)
            .map(|entry| (entry.unit.clone(), entry.machine.clone()))
            .collect()
    });
    read.unwrap_or_default()
}

/// Returns the checks of the listed instances, which tell their versions. Each of them must run.
pub(super) fn serving(nodes: &[Node]) -> Vec<String> {
    let check = |(unit, machine): (String, String)| {
        let host = nodes.iter().find(|node| node.context.machine_id == machine)?;
        assert!(host.running().contains(&unit), "{unit} is listed, and does not run");
        let text = host.systemd.content(&UnitName::parse(&unit).unwrap()).unwrap();
        text.split("exec:").nth(1)?.lines().next().map(str::to_owned)
    };
    let mut all: Vec<_> = listed(&nodes[0]).into_iter().filter_map(check).collect();
    all.sort();
    all
}

/// Runs a command, and returns its result and the fewest instances that served meanwhile.
pub(super) async fn watched(nodes: &[Node], typed: &str) -> (u8, String, usize) {
    let mut fewest = usize::MAX;
    let watch = async {
        loop {
            fewest = fewest.min(serving(nodes).len());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let (exit, said) = tokio::select! {
        biased;
        ran = nodes[0].fleetctl(typed) => ran,
        never = watch => never,
    };
    (exit, said, fewest)
}

pub(super) async fn succeeds(node: &Node, typed: &str) -> String {
    let (exit, said) = node.fleetctl(typed).await;
    assert_eq!(exit, 0, "{typed}: {said}");
    said
}

pub(super) async fn refuses(node: &Node, typed: &str, why: &str) {
    let (exit, said) = node.fleetctl(typed).await;
    assert!(exit == 1 && said.contains(why), "{typed}: {exit} {said}");
}

/// Returns a cluster on which version `one` runs.
pub(super) async fn deployed(count: usize) -> (Cluster, Vec<Node>) {
    let (cluster, nodes) = cluster_of(count).await;
    let said = succeeds(&nodes[0], &deploy_shop(&nodes[0], "one", "")).await;
    assert!(
        said.ends_with("shop@.service runs version 1: 3 of 3 instances are healthy\n"),
        "{said}"
    );
    (cluster, nodes)
}

#[tokio::test(start_paused = true)]
async fn instances_keep_their_clients_while_docker_is_busy() {
    let (cluster, nodes) = cluster_of(1).await;
    succeeds(&nodes[0], &deploy_shop(&nodes[0], "one", "Container=shop-%i")).await;
    *cluster.checks.docker_hangs.lock() = true;
    tokio::time::sleep(SOON).await;
    assert_eq!(serving(&nodes), ["one"; 3]);
    cluster.checks.set_broken(&["shop@1.service"]);
    cluster.wait("a failed check to count", || serving(&nodes).len() == 2).await;
}

#[tokio::test(start_paused = true)]
async fn new_version_replaces_the_old_one_and_a_broken_one_does_not() {
    for (machines, promise) in [(4, 3), (3, 2)] {
        let (_cluster, nodes) = deployed(machines).await;
        let (exit, said, fewest) = watched(&nodes, &deploy_shop(&nodes[0], "two", "")).await;
        assert!(said.contains("-HealthCheck=exec:one\n+HealthCheck=exec:two\n"), "{said}");
        assert_eq!(
            (exit, fewest, serving(&nodes)),
            (0, promise, vec!["two".to_owned(); 3]),
            "{said}"
        );
        for (check, why) in
            [("fail", "has failed on 10.0.0."), ("hang", "the check has no result after 2s")]
        {
            let (exit, said, fewest) = watched(&nodes, &deploy_shop(&nodes[0], check, "")).await;
            assert!(
                said.contains(why) && said.ends_with("version 2: 3 of 3 instances are healthy\n"),
                "{said}"
            );
            assert_eq!((exit, fewest, serving(&nodes)), (1, promise, vec!["two".to_owned(); 3]));
        }
        let said = succeeds(&nodes[0], "rollback shop").await;
        assert!(said.starts_with("Returning shop@.service to version 2\n"), "{said}");
        let (exit, said, fewest) = watched(&nodes, "rollback shop").await;
        assert_eq!(
            (exit, fewest, serving(&nodes)),
            (0, promise, vec!["one".to_owned(); 3]),
            "{said}"
        );
        refuses(&nodes[0], "rollback shop", "there is no earlier version").await;
        let history = succeeds(&nodes[0], "history shop").await;
        assert!(
            history.contains("runs\n") && history.contains("rolled back to version 1\n"),
            "{history}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn canary_and_blue_green_wait_for_their_promotion() {
    let (_cluster, nodes) = deployed(6).await;
    for (typed, check, exit, expected) in [
        ("deploy --canary 1", "two", 0, "one one two"),
        ("deploy", "three", 1, "one one two"),
        ("rollback shop", "", 0, "one one one"),
        ("deploy --canary 2", "two", 0, "one two two"),
        ("promote shop", "", 0, "two two two"),
        ("promote shop", "", 1, "two two two"),
        ("deploy --blue-green", "three", 0, "two two two"),
        ("rollback shop", "", 0, "two two two"),
        ("deploy --blue-green", "three", 0, "two two two"),
        ("promote shop", "", 0, "three three three"),
    ] {
        let file = if check.is_empty() { String::new() } else { shop(&nodes[0], check, "") };
        let (code, said, fewest) = watched(&nodes, &format!("{typed} {file}")).await;
        assert_eq!(
            (code, fewest, &*serving(&nodes).join(" ")),
            (exit, 3, expected),
            "{typed}: {said}"
        );
        assert_eq!(all_running(&nodes).len(), if typed.ends_with("green") { 6 } else { 3 });
    }
}

#[tokio::test(start_paused = true)]
async fn instances_follow_the_number_with_their_companions() {
    let (cluster, nodes) = deployed(4).await;
    let node = &nodes[0];
    let side = node.file("side@.service", "[X-Fleet]\nMachineOf=shop@%i.service\n");
    succeeds(node, &format!("submit {side}")).await;
    for (typed, count) in
        [("scale shop 4", 4), ("scale shop@.service 2", 2), (&deploy_shop(node, "two", ""), 2)]
    {
        succeeds(node, typed).await;
        cluster.wait("companions", || all_running(&nodes).len() == 2 * count).await;
        for running in nodes.iter().map(Node::running).filter(|units| !units.is_empty()) {
            assert_eq!(running[0].replace("shop", "side"), running[1]);
        }
    }
    refuses(node, "scale shop 5", "only 4 of 5 instances fit: on 10.0.0.1, `shop@").await;
    refuses(
        node,
        &deploy_shop(node, "big", "Memory=2G"),
        "needs 2048 MiB of memory, and 1024 MiB are free",
    )
    .await;
    refuses(node, &deploy_shop(node, "two", "Replicas=2"), "has no key `Replicas`").await;
    refuses(
        node,
        &format!("submit --replace {}", shop(node, "three", "")),
        "change it by `corebox deploy`",
    )
    .await;
    let ports = shop(node, "two", "Port=6553%i\nInstances=5");
    refuses(node, &format!("deploy {ports}"), "for shop@6.service, `Port=65536`").await;
    refuses(node, "start shop@77", "use `corebox scale`").await;
    refuses(node, "scale shpo 1", "Service shpo not found").await;
    assert_eq!(serving(&nodes), ["two", "two"]);
    for (host, number) in nodes.iter().flat_map(|host| (1..=5).map(move |number| (host, number))) {
        host.systemd
            .fail_on_start(&UnitName::parse(&format!("side@{number}.service")).unwrap(), true);
    }
    refuses(node, &deploy_shop(node, "three", ""), "a companion does not work").await;
    succeeds(node, "destroy shop").await;
    cluster.wait("nothing", || all_running(&nodes).is_empty() && listed(node).is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn fix_is_deployed_while_a_machine_is_down() {
    let (cluster, mut nodes) = deployed(3).await;
    nodes.remove(2).daemon.halt().await;
    tokio::time::sleep(SOON).await;
    let (exit, said, fewest) = watched(&nodes, &deploy_shop(&nodes[0], "two", "")).await;
    assert_eq!((exit, fewest, &*serving(&nodes).join(" ")), (0, 1, "two two"), "{said}");
    nodes.push(cluster.node("m3"));
    cluster.wait("the third", || serving(&nodes) == ["two"; 3]).await;
}

#[tokio::test(start_paused = true)]
async fn number_changes_without_a_replacement_and_keeps_the_machines() {
    let (cluster, mut nodes) = cluster_of(1).await;
    let web = |node: &Node, lines: &str| {
        format!("deploy {}", node.file("web@.service", &format!("[X-Service]\n{lines}")))
    };
    succeeds(&nodes[0], &web(&nodes[0], "Instances=2")).await;
    nodes.push(cluster.node("m2"));
    cluster.wait("the machine", || nodes[1].live()).await;
    succeeds(&nodes[0], &web(&nodes[0], "Instances=3")).await;
    assert_eq!(nodes[0].calls("stop").len(), 0);
    succeeds(&nodes[0], "scale web 2").await;
    assert_eq!(nodes.iter().map(|node| node.running().len()).collect::<Vec<_>>(), [1, 1]);
    succeeds(&nodes[0], "scale web 0").await;
    refuses(&nodes[0], &web(&nodes[0], "Port=1"), "no instance would prove this version").await;
}

#[tokio::test(start_paused = true)]
async fn deploy_outlives_its_client_and_its_leader() {
    let (cluster, mut nodes) = deployed(5).await;
    succeeds(&nodes[0], &format!("deploy --no-block {}", shop(&nodes[0], "two", ""))).await;
    cluster.wait("a new instance", || serving(&nodes).contains(&"two".to_owned())).await;
    let leader =
        nodes[0].daemon.api().view().read(|seen| seen.leader().unwrap().machine_id.clone());
    let dead =
        nodes.remove(nodes.iter().position(|node| node.context.machine_id == leader).unwrap());
    dead.daemon.halt().await;
    let is_done = || serving(&nodes) == ["two"; 3] && listed(&nodes[0]).len() == 3;
    cluster.wait_within(SOON * 3, "the end", is_done).await;
}

#[tokio::test(start_paused = true)]
async fn broken_instance_leaves_the_lists_is_restarted_and_moves() {
    let (cluster, nodes) = deployed(4).await;
    let home = nodes.iter().find(|node| node.running() == ["shop@1.service"]).unwrap();
    cluster.checks.set_broken(&["shop@1.service"]);
    let took = cluster.wait("two", || nodes.iter().all(|node| listed(node).len() == 2)).await;
    assert!(took <= Duration::from_millis(1_100), "{took:?}");
    tokio::time::sleep(TTL).await;
    assert!(succeeds(home, "list-units").await.contains("unhealthy: 503\n"));
    assert!(
        succeeds(home, "why --lines 0 shop@1")
            .await
            .starts_with("Unit shop@1.service runs, but is not healthy")
    );
    cluster.wait_within(Duration::from_mins(3), "the move", || home.running().is_empty()).await;
    assert_eq!(home.calls("restart").len(), 3);
    cluster.checks.set_broken(&[]);
    cluster.wait("three", || serving(&nodes).len() == 3).await;
}

#[tokio::test(start_paused = true)]
async fn login_that_is_started_by_hand_needs_https_too() {
    let (_cluster, nodes) = cluster_of(1).await;
    let login = "Login=ada:$2y$04$abcdefghijklmnopqrstuvwxyzabcdefghijklmnopqrstuvwxyz0";
    let text = format!("[X-Service]\nPort=80\nRoute=Host(`a`)\n{login}");
    let start = format!("start {}", nodes[0].file("dash.service", &text));

    succeeds(&nodes[0], &start).await;
    assert!(succeeds(&nodes[0], "cat dash").await.contains("HTTPS=auto"));
    assert!(!succeeds(&nodes[0], &start).await.contains("differs"));
}

#[tokio::test(start_paused = true)]
async fn route_belongs_to_its_service_until_that_is_destroyed() {
    let (cluster, nodes) = cluster_of(3).await;
    let node = &nodes[0];
    succeeds(node, &deploy_shop(node, "one", "Route=Host(`a`)\nAllow=10.0.0.1")).await;
    let entry = node.context.directory.get(&("shop".into(), "1".into())).unwrap();
    assert_eq!(
        (entry.route, entry.frontend.unwrap().allow),
        (None, vec!["10.0.0.1/32".to_owned()])
    );
    let wiki = |more| {
        node.file("wiki@.service", &format!("[X-Service]\nPort=81\nRoute=Host(`b`, `A`)\n{more}"))
    };
    refuses(node, &format!("deploy {}", wiki("")), "shop@.service has the same route").await;
    succeeds(node, &format!("deploy {}", wiki("RoutePriority=-1"))).await;
    let routes = async || {
        tokio::time::sleep(Duration::from_secs(5)).await;
        let folder = fleet_api::wire::RegistryPaths::default().routes();
        rpc::document::list(&*cluster.keys, &folder).await.unwrap().into_keys().collect::<Vec<_>>()
    };
    succeeds(node, "scale shop 0").await;
    assert_eq!(routes().await, ["shop", "wiki"]);
    succeeds(node, "destroy shop@.service").await;
    assert_eq!(routes().await, ["wiki"]);
}

#[tokio::test(start_paused = true)]
async fn leaving_instance_runs_while_a_balancer_uses_it() {
    let (cluster, nodes) = cluster_of(3).await;
    succeeds(&nodes[0], &deploy_shop(&nodes[0], "one", "Route=Host(`%p`)")).await;
    let entry = |number: u8| {
        let entry = nodes[0].context.directory.get(&("shop".into(), number.to_string())).unwrap();
        assert_eq!(entry.route.as_deref(), Some("Host(`shop`)"));
        format!("{}:80", entry.host)
    };
    let second = entry(2);
    let third = entry(3);
    let use_only = async |all: serde_json::Value| {
        cluster.keys.put("/balancers/one", Write::set(all.to_string())).await.unwrap();
    };
    use_only(serde_json::json!([second, third])).await;
    let running = || nodes.iter().map(|node| node.running().len()).sum::<usize>();
    succeeds(&nodes[0], "scale --no-block shop 2").await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!((listed(&nodes[0]).len(), running()), (2, 3));
    use_only(serde_json::json!([second])).await;
    assert!(cluster.wait("two", || running() == 2).await < Duration::from_secs(1));
    // A request that never ends holds up nothing for good.
    succeeds(&nodes[0], "scale --no-block shop 1").await;
    let took = cluster.wait_within(Duration::from_secs(70), "one", || running() == 1).await;
    assert!(took >= Duration::from_mins(1), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn lists_outlive_an_outage_and_a_restart_of_the_daemon() {
    let (cluster, mut nodes) = deployed(3).await;
    cluster.keys.put("/services/shop/other", Write::set(r#"{"host":"10.0.0.9"}"#)).await.unwrap();
    let restarted = nodes.remove(1).restart().await;
    nodes.push(restarted);
    for is_reachable in [true, false, true] {
        cluster.keys.set_reachable(is_reachable);
        for _ in 0..600 {
            tokio::time::sleep(Duration::from_millis(100)).await;
            assert_eq!(listed(&nodes[0]).len(), 4);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn global_unit_rolls_from_machine_to_machine_and_back() {
    let (_cluster, nodes) = cluster_of(3).await;
    let file = |check: &str| {
        let options = format!("HealthyAfter=2s\nHealthyWithin=5s\nHealthCheck=exec:{check}");
        nodes[0].file("mon.service", &format!("[X-Fleet]\nGlobal=true\n[X-Service]\n{options}"))
    };
    for (typed, check, exit, promise, expected) in [
        ("deploy", "fail", 1, 0, ""),
        ("deploy", "one", 0, 0, "one one one"),
        ("deploy", "fail", 1, 2, "one one one"),
        ("deploy --canary 2", "two", 0, 2, "one two two"),
        ("rollback mon", "", 0, 2, "one one one"),
        ("deploy", "two", 0, 2, "two two two"),
    ] {
        let file = if check.is_empty() { String::new() } else { file(check) };
        let (code, said, fewest) = watched(&nodes, &format!("{typed} {file}")).await;
        assert_eq!(
            (code, fewest, &*serving(&nodes).join(" ")),
            (exit, promise, expected),
            "{typed}: {said}"
        );
    }
    assert!(succeeds(&nodes[0], "cat mon").await.contains("exec:two"));
}

#[tokio::test(start_paused = true)]
async fn older_daemon_loses_the_lease_and_gets_no_instance() {
    let cluster = Cluster::new();
    cluster.set("machines/m0/object", Write::set(r#"{"ID":"m0"}"#)).await;
    let lease = Write::set(r#"{"MachineID":"m0","Version":1}"#).with_ttl(Duration::from_secs(100));
    cluster.set("lease/engine-leader", lease).await;
    let nodes = ["m1", "m2", "m3"].map(|id| cluster.node(id));
    tokio::time::sleep(SOON).await;
    assert!(cluster.registry().await["lease/engine-leader"].contains("m0"));
    succeeds(&nodes[0], &format!("deploy --no-block {}", shop(&nodes[0], "one", ""))).await;
    tokio::time::sleep(SOON).await;
    assert!(!cluster.registry().await["lease/engine-leader"].contains("m0"));
    cluster.wait_within(SOON * 10, "three", || serving(&nodes).len() == 3).await;
    assert!(succeeds(&nodes[0], "why shop@1").await.contains("its fleetd knows no [X-Service]"));
}

#[tokio::test(start_paused = true)]
async fn units_that_were_started_by_hand_are_the_first_version() {
    let (cluster, nodes) = cluster_of(4).await;
    for number in 1..=3 {
        nodes[0].start(&format!("shop@{number}.service"), PLAIN).await;
    }
    cluster.wait("three", || all_running(&nodes).len() == 3).await;
    let fewer = shop(&nodes[0], "fail", "Instances=1");
    refuses(&nodes[0], &format!("deploy {fewer}"), "starting: 503").await;
    assert_eq!(
        nodes.iter().flat_map(|node| node.calls("stop")).collect::<Vec<_>>(),
        ["stop shop@4.service"]
    );
    succeeds(&nodes[0], &deploy_shop(&nodes[0], "two", "")).await;
    assert_eq!((serving(&nodes).len(), all_running(&nodes).len()), (3, 3));
}
